//! Collects the effects of several consumed messages, and commits them in one `MULTI`/`EXEC`.

use std::{collections::HashMap, mem, sync::Arc};

use super::{
    command::{Command, Reply},
    commit_guard::CommitGuard,
    condition::Condition,
    exec_reply::protocol_error,
    keyed_state::StateKey,
    load_plan::ValueSize,
    pending_reply::PendingReply,
    rejection::Rejection,
    script_check::ScriptCheck,
    state_cache::{StateCache, StateValue},
    transaction::{begin, discard},
};
use crate::{
    base::Deadline,
    client::Context,
    config::{AclRole, AclRules, Durability},
    error::{Error, ErrorKind, Result},
    net::{
        Connection, Target, add_encoded_context, commands, requires_reconnect, scripts::EvalMode,
    },
    publisher::{
        APPEND, DelayChange, DeliveryTime, DurableWait, EncodeBuffers, Encoder, MIN_SERVER_LIMIT,
        PublishContext, QueueUpdate, Record, RoutedMessage, release_if_large,
    },
    server::{ServerWatch, WriteKind},
    wire::{
        StreamId, client_name, hash_of,
        resp::{self, Cursor, Head},
    },
};

const OPERATION: &str = "commit a transaction";
const CLIENT_NAME: &str = "streams-txn";
/// Stands for the keys of a command that names none.
const ANY_KEY: u64 = 0;

/// The client of a transactional handler, and its source topic. The transactions run in that topic's cluster slot.
#[derive(Clone)]
pub(crate) struct TransactionScope {
    pub(crate) context: Arc<Context>,
    pub(crate) topic: String,
}

impl TransactionScope {
    /// Fails if a partition of the source is in another slot. Call it after connecting, which detects a cluster.
    pub(crate) fn check_source(&self) -> Result<()> {
        let target = self.target();
        let topic = self.context.settings.topic(&self.topic);
        let is_elsewhere = |key: &String| target.is_cross_slot(key.as_bytes());
        let remedy = if topic.stream_keys.iter().any(is_elsewhere) {
            "use streams with one hash tag, and put that tag into key_prefix"
        } else if target.is_in_cluster() && !topic.co_locate_partitions {
            "use a topic with co_locate_partitions true"
        } else {
            return Ok(());
        };

        Err(Error::config(format!(
            "a transactional handler on a cluster needs all partitions of topic {:?} in one hash slot with \
             its progress; {remedy}",
            self.topic
        )))
    }

    fn target(&self) -> Arc<Target> {
        // The handler can publish to any topic.
        let topics = || self.context.settings.topics.values();
        let waits_for_replicas = self.context.settings.durability().counts_replicas()
            || topics().any(|topic| topic.durability().counts_replicas());
        let waits_for_fsync = topics().any(|topic| topic.wait_for_fsync);

        let rules = AclRules::of(AclRole::TransactionalHandler)
            .with(AclRole::Publisher, true)
            .with(AclRole::WaitForReplicas, waits_for_replicas)
            .with(AclRole::WaitForFsync, waits_for_fsync)
            .any_topic(self.context.keys.prefix());
        self.context.topics.server(&self.topic).with_acl(rules)
    }
}

/// Buffered commands, and the reads that they depend on.
#[derive(Default)]
struct Effects {
    reads: Vec<Condition>,
    encoded: Vec<u8>,
    /// One for each encoded command.
    origins: Vec<Origin>,
    /// The hashes of the written keys.
    keys: Vec<u64>,
    /// The hashes of the other arguments, in case one of them is a key too.
    args: Vec<u64>,
    timers: Vec<DelayChange>,
    timer_bytes: usize,
    /// The consumed messages that have timers.
    with_timers: Vec<StreamId>,
    /// The commands that the commit has encoded for `timers`.
    updates: Vec<QueueUpdate>,
    replies: Vec<PendingReply>,
    reply_bytes: usize,
    /// The offset in `encoded` of the first call of the script that appends. The commit adds the source there.
    first_script: Option<usize>,
}

#[derive(Clone, Copy, Default)]
struct Origin {
    /// The consumed message, unless `update` is set.
    message: StreamId,
    /// Set if the command publishes a message.
    output: Option<Output>,
    /// The index in [`Effects::updates`], if the command changes a delay queue.
    update: Option<usize>,
}

/// A message that a handler publishes.
#[derive(Clone, Copy)]
struct Output {
    /// The index in [`BatchTransaction::topics`].
    topic: usize,
    message: RoutedMessage,
}

impl Effects {
    fn clear_writes(&mut self) {
        self.encoded.clear();
        release_if_large(&mut self.encoded);
        self.origins.clear();
        self.first_script = None;
        self.keys.clear();
        self.args.clear();
        self.timers.clear();
        self.timer_bytes = 0;
        self.with_timers.clear();
        self.updates.clear();
        self.replies.clear();
        self.reply_bytes = 0;
    }

    fn add_timer(&mut self, change: DelayChange) {
        self.timer_bytes += change.size();
        self.timers.push(change);
    }

    /// Turns the timers into commands.
    fn encode_timers(&mut self) {
        if self.with_timers.is_empty() {
            return;
        }

        self.updates = QueueUpdate::encode_all(&self.timers, &mut self.encoded);
        self.timer_bytes = 0; // They now count as part of `encoded`.
        self.origins.extend((0..self.updates.len()).map(|i| Origin {
            update: Some(i),
            ..Origin::default()
        }));
    }

    /// Describes the commands with these indexes, which must be ascending.
    #[cold]
    fn rejections(&self, failed: &[usize]) -> Vec<Rejection> {
        let mut cursor = Cursor::new(&self.encoded, 0);
        let mut rejections = Vec::new();
        let mut has_failed_timers = false;
        for (nth, origin) in self.origins.iter().enumerate() {
            let start = cursor.at();
            let encoded = cursor.skip().map(|()| &self.encoded[start..cursor.at()]);
            if failed.binary_search(&nth).is_err() {
                continue;
            }

            match origin.update {
                Some(_) => has_failed_timers = true,
                None => {
                    rejections.push(Rejection::new(origin.message, encoded.unwrap_or_default()));
                }
            }
        }

        // One command has the timers of several messages.
        if has_failed_timers {
            let unknown = |&message| Rejection {
                message,
                command: None,
            };
            rejections.extend(self.with_timers.iter().map(unknown));
        }
        rejections
    }
}

/// The result of [`BatchTransaction::commit`].
pub(crate) enum BatchResult {
    /// The transaction ran. Contains the replies to the commands after those of the messages.
    Committed(Vec<Reply>),
    /// The transaction ran, but commands of the messages failed. Contains the replies as above, those commands, and the
    /// first error.
    PartlyFailed(Vec<Reply>, Vec<Rejection>, Error),
    /// A condition failed, so nothing ran.
    Conflict,
}

/// The effects of the *current* message, and of the *completed* ones that precede it.
///
/// It never reconnects, because a new connection may reach a server that lacks earlier commits. Drop it after an error
/// that [breaks](Self::is_broken_by) it.
pub(crate) struct BatchTransaction {
    context: Arc<Context>,
    target: Arc<Target>,
    connection: Connection,
    _watch: ServerWatch,
    /// That of the consumed topic.
    durability: Durability,
    topics: Vec<Arc<Encoder>>,
    current: Effects,
    completed: Effects,
    state: StateCache,
    /// By the hash of a table's key prefix.
    value_sizes: HashMap<u64, ValueSize>,
    /// Whether a load may have left keys watched.
    is_watching: bool,
    encode_buffers: EncodeBuffers,
    /// A larger transaction needs a [trial](Self::check_size).
    accepted_bytes: usize,
}

impl BatchTransaction {
    /// Connects. `topics` are those of an earlier connection, whose outputs may not be durable yet.
    pub(crate) fn connect(scope: &TransactionScope, topics: Vec<Arc<Encoder>>) -> Result<Self> {
        let context = &scope.context;
        let target = scope.target();
        let name = client_name(&[CLIENT_NAME, &scope.topic, &context.pod]);
        let timeout = context.settings.effective_connect_timeout();
        let dial_timeout = target.options().add_turn_wait(timeout);
        let mut connection = target.with_history().connect(&name, None, dial_timeout)?;
        connection.time_only_silence();

        Ok(Self {
            connection,
            _watch: context
                .durability
                .watch([target.slot()], std::iter::empty()),
            durability: context.settings.topic(&scope.topic).durability(),
            context: Arc::clone(context),
            target,
            topics,
            current: Effects::default(),
            completed: Effects::default(),
            state: StateCache::default(),
            value_sizes: HashMap::new(),
            is_watching: false,
            encode_buffers: EncodeBuffers::default(),
            accepted_bytes: MIN_SERVER_LIMIT,
        })
    }

    /// Returns `true` if the connection is unusable after `e`. An oversized command is never sent on it.
    pub(crate) fn is_broken_by(e: &Error) -> bool {
        requires_reconnect(e) && e.kind() != ErrorKind::TooLarge
    }

    pub(crate) fn into_topics(self) -> Vec<Arc<Encoder>> {
        self.topics
    }

    /// Returns the connection and the deadline for one request.
    pub(crate) fn connection(&mut self) -> (&mut Connection, Deadline) {
        let deadline = self.deadline();
        (&mut self.connection, deadline)
    }

    fn deadline(&self) -> Deadline {
        Deadline::after(self.context.settings.publish_timeout)
    }

    /// Returns `true` if a completed message may have written a key of `command`.
    pub(crate) fn has_buffered_write(&self, command: &Command) -> bool {
        let written = &self.completed;
        let mut args = command.args().skip(1).map(hash_of).chain([ANY_KEY]);
        args.any(|arg| written.keys.contains(&arg))
            || command
                .keys()
                .map(hash_of)
                .any(|key| written.args.contains(&key))
    }

    /// Returns the hashes of the keys that the completed messages write.
    pub(crate) fn written_keys(&self) -> impl Iterator<Item = u64> {
        let raw = self.completed.keys.iter().copied();
        raw.chain(self.state.written_keys().map(hash_of))
    }

    pub(crate) fn completed_bytes(&self) -> usize {
        let effects = &self.completed;
        effects.encoded.len()
            + effects.timer_bytes
            + effects.reply_bytes
            + self.state.written_bytes()
    }

    /// Runs a read and adds it as a condition, without a commit.
    pub(crate) fn read(&mut self, command: &Command) -> Result<Reply> {
        self.check_keys(command)?;
        let reply = self.call(command)?;
        self.current
            .reads
            .push(Condition::unchanged(command.clone(), reply.clone()));
        Ok(reply)
    }

    /// Runs a command outside the transaction.
    pub(crate) fn call(&mut self, command: &Command) -> Result<Reply> {
        let (c, deadline) = self.connection();
        command.call(c, deadline)
    }

    pub(crate) fn command(&mut self, command: &Command) -> Result<()> {
        self.check_keys(command)?;
        self.check_server(WriteKind::Messages)?;
        let current = &mut self.current;
        command.encode(&mut current.encoded);
        current.origins.push(Origin::default());
        current.keys.extend(command.keys().map(hash_of));
        current.args.extend(command.other_args().map(hash_of));
        if command.keys().next().is_none() {
            current.keys.push(ANY_KEY);
        }
        Ok(())
    }

    pub(crate) fn add_reply(&mut self, reply: PendingReply) -> Result<()> {
        self.check_slot(&reply.stream)?;
        let is_same = |earlier| reply.has_same_request(earlier);
        if self.completed.replies.iter().any(is_same) {
            self.complete(None); // The guard finds only the copies of earlier commits.
        } else {
            self.current.replies.push(reply);
        }
        Ok(())
    }

    /// Returns the number of replies to the completed messages.
    pub(crate) fn reply_count(&self) -> usize {
        self.completed.replies.len()
    }

    /// Returns the guard for those replies, if there are any. `key` must be the lane's own.
    pub(crate) fn guard(&self, key: &str) -> Option<CommitGuard> {
        CommitGuard::new(key, &self.completed.replies)
    }

    /// Returns whether a command of the completed messages can fail inside `EXEC`. Those of keyed state cannot.
    pub(crate) fn can_fail_partly(&self) -> bool {
        !self.completed.origins.is_empty() || !self.completed.timers.is_empty()
    }

    /// Removes the replies to the completed messages. Pass their commands to the next [`commit`](Self::commit).
    pub(crate) fn take_replies(&mut self) -> Vec<PendingReply> {
        mem::take(&mut self.completed.replies)
    }

    /// Loads a value of keyed state unless it is cached. The same round trip can load that state for the first
    /// keys of `others`.
    pub(crate) fn load_state(
        &mut self,
        key: &StateKey,
        others: impl Iterator<Item: AsRef<[u8]>>,
    ) -> Result<()> {
        let index = self.state.index(&key.bytes);
        if self.state.peek(index).is_some() {
            return Ok(());
        }

        self.check_slot(key.prefix())?;
        let deadline = self.deadline();
        let size = self.value_sizes.entry(hash_of(key.prefix())).or_default();
        let plan = size.plan();

        let state = &mut self.state;
        let others = others.take(plan.ahead);
        let others = others.map(|other| state.index(&[key.prefix(), other.as_ref()].concat()));
        let mut missing: Vec<_> = others.chain([index]).collect();
        missing.retain(|index| state.peek(*index).is_none());
        missing.sort_unstable();
        missing.dedup();

        let encode = |out: &mut Vec<u8>| {
            if plan.is_watched {
                resp::encode_command(out, &[b"WATCH", &key.bytes]);
            }
            resp::command(out, 1 + missing.len());
            resp::arg(out, b"MGET");
            for index in &missing {
                resp::arg(out, state.key(*index));
            }
            1 + usize::from(plan.is_watched)
        };
        self.is_watching |= plan.is_watched;
        let c = &mut self.connection;
        c.exchange(deadline, encode, |_, reply| reply.check())?;

        let reply = c.last_reply();
        let mut values: Vec<StateValue> = vec![None; missing.len()];
        reply.for_each_value(missing.len(), |i, value| values[i] = Some(value.into()))?;
        for (loaded, value) in missing.into_iter().zip(values) {
            size.record(value.as_ref().map_or(0, Vec::len));
            state.set_stored(loaded, value, plan.is_watched && loaded == index);
        }
        Ok(())
    }

    /// Stops watching the loaded values. Blocks for a round trip if there are any.
    fn unwatch(&mut self) -> Result<()> {
        if !mem::take(&mut self.is_watching) {
            return Ok(());
        }

        self.state.forget_watches();
        let (c, deadline) = self.connection();
        commands::unwatch().run(c, deadline)
    }

    /// Returns a value after [`load_state`](Self::load_state), and adds it as a condition.
    pub(crate) fn read_state(&mut self, key: &StateKey) -> Option<&[u8]> {
        let index = self.state.index(&key.bytes);
        self.state.read(index)
    }

    pub(crate) fn write_state(&mut self, key: &StateKey, value: StateValue) -> Result<()> {
        self.check_slot(key.prefix())?;
        match (&value, key.ttl) {
            (Some(_), Some(_)) => self.check_server(WriteKind::ExpiringKeys)?,
            (Some(_), None) => self.check_server(WriteKind::Messages)?,
            (None, _) => {}
        }
        let index = self.state.index(&key.bytes);
        self.state.write(index, value, key.ttl);
        Ok(())
    }

    /// Fails if the server would lose the handler's state.
    fn check_server(&mut self, kind: WriteKind) -> Result<()> {
        let slot = self.target.slot();
        let check = &self.context.durability;
        for kind in kind.with_copy(self.durability) {
            if !check.has_passed(kind, slot) {
                let deadline = self.deadline();
                let checked = check.require(kind, slot, &mut self.connection, deadline);
                checked.map_err(|e| e.with_operation("write state"))?;
            }
        }
        Ok(())
    }

    fn check_keys(&self, command: &Command) -> Result<()> {
        command.keys().try_for_each(|key| self.check_slot(key))
    }

    fn check_slot(&self, key: &[u8]) -> Result<()> {
        if !self.target.is_cross_slot(key) {
            return Ok(());
        }

        let remedy = match self.context.keys.tag() {
            Some(_) => "start the key with key_prefix, as state_key does",
            None => {
                "put a hash tag into key_prefix, such as \"{bank}:\" (a new prefix starts empty)"
            }
        };

        let reason =
            format!("the key is in another cluster slot than the consumer's topic; {remedy}");
        Err(Error::new(ErrorKind::Config, OPERATION, reason).with_key(key))
    }

    pub(crate) fn send(&mut self, topic: &str, record: &Record<'_>) -> Result<()> {
        let index = self.topic_index(topic)?;
        let encoder = &self.topics[index];
        let current = &mut self.current;
        let context = encoder.context();
        let start = current.encoded.len();

        let mut add = || {
            let (out, buffers) = (&mut current.encoded, &mut self.encode_buffers);
            let keyless = || encoder.next_partition();
            let message =
                RoutedMessage::encode(out, encoder, record, buffers, keyless, EvalMode::EvalSha)?;
            if !encoder.is_admitted(message.partition) {
                let admitted = encoder.admit(message.partition, Deadline::after(context.timeout));
                admitted.inspect_err(|_| out.truncate(start))?;
            }
            Ok(message)
        };

        let message = add().inspect_err(|e| context.counts.count_failure(e))?;
        current.first_script = current.first_script.or(message.script_count.map(|_| start));
        current
            .keys
            .push(hash_of(encoder.stream(message.partition)));
        current.origins.push(Origin {
            output: Some(Output {
                topic: index,
                message,
            }),
            ..Origin::default()
        });
        Ok(())
    }

    pub(crate) fn schedule(
        &mut self,
        topic: &str,
        name: Option<&str>,
        record: &Record<'_>,
        when: DeliveryTime,
    ) -> Result<()> {
        let index = self.topic_index(topic)?;
        let encoder = &self.topics[index];
        let keyless = || encoder.next_partition();
        let change = DelayChange::schedule(encoder, name, record, when, keyless, self.deadline())
            .inspect_err(|e| encoder.context().counts.count_failure(e))?;

        self.current.add_timer(change);
        Ok(())
    }

    pub(crate) fn cancel_named(&mut self, topic: &str, name: &str) -> Result<()> {
        let index = self.topic_index(topic)?;
        let change = DelayChange::cancel_named(&self.topics[index], name)?;
        self.current.add_timer(change);
        Ok(())
    }

    /// Returns the index of the topic's current encoder. Opens the topic on first use.
    fn topic_index(&mut self, topic: &str) -> Result<usize> {
        let known = self
            .topics
            .iter()
            .position(|t| t.context().topic.name == topic);
        let index = match known {
            Some(index) => index,
            None => self.open_topic(topic)?,
        };
        self.topics[index].refresh()?;
        Ok(index)
    }

    #[cold]
    fn open_topic(&mut self, topic: &str) -> Result<usize> {
        let role = AclRole::TransactionalHandler;
        let context = Arc::new(PublishContext::new(
            &self.context,
            CLIENT_NAME,
            role,
            topic,
        )?);
        context.check_transactions()?;
        self.check_slot(context.topic.stream(0).as_bytes())?;

        // In a cluster, a connection that watches keys does not reach other nodes, such as that of the topic registry.
        self.unwatch()?;

        let (connection, deadline) = self.connection();
        let durability = context.topic.settings.durability();
        DurableWait::new(durability, connection).check_supported(deadline)?;

        let encoder = Encoder::load(&context, connection, deadline)?;
        self.topics.push(encoder);
        Ok(self.topics.len() - 1)
    }

    /// Completes the current message. A failed one (`None`) keeps only its reads, which decided the failure.
    pub(crate) fn complete(&mut self, succeeded: Option<StreamId>) {
        self.state.complete(succeeded.is_some());
        let current = &mut self.current;
        let completed = &mut self.completed;
        completed.reads.append(&mut current.reads);

        if let Some(message) = succeeded {
            let first_script = current.first_script.map(|at| completed.encoded.len() + at);
            completed.first_script = completed.first_script.or(first_script);
            completed.encoded.extend_from_slice(&current.encoded);
            completed.keys.extend_from_slice(&current.keys);
            completed.args.extend_from_slice(&current.args);
            let origins = current.origins.iter().map(|o| Origin { message, ..*o });
            completed.origins.extend(origins);

            if !current.timers.is_empty() {
                completed.with_timers.push(message);
            }
            for change in current.timers.drain(..) {
                completed.add_timer(change);
            }
            if let Some(mut reply) = current.replies.pop() {
                reply.message = message;
                completed.reply_bytes += reply.size();
                completed.replies.push(reply);
            }
        }
        current.clear_writes();
    }

    /// Discards all effects. Drop the transaction after an error.
    pub(crate) fn clear(&mut self) -> Result<()> {
        self.state.clear();
        for effects in [&mut self.current, &mut self.completed] {
            effects.reads.clear();
            effects.clear_writes();
        }
        self.unwatch()
    }

    /// Returns `true` if the completed messages have neither reads nor writes.
    pub(crate) fn is_empty(&self) -> bool {
        self.completed.reads.is_empty()
            && self.completed.origins.is_empty()
            && self.completed.timers.is_empty()
            && self.completed.replies.is_empty()
            && self.state.is_empty()
    }

    /// Runs the commands of the completed messages between `before` and `after`, if their reads and `conditions` hold.
    /// Removes those messages in any case. Blocks for two round trips.
    pub(crate) fn commit(
        &mut self,
        conditions: impl IntoIterator<Item = Condition>,
        before: &[Command],
        after: &[Command],
    ) -> Result<BatchResult> {
        self.completed.encode_timers();
        let bytes = self.completed_bytes();
        let (unchanged, mut writes) = self.state.take_commit();
        self.completed
            .reads
            .extend(conditions.into_iter().chain(unchanged));
        writes.extend_from_slice(before);

        let result = self.check_size(bytes, &[&writes, after]).and_then(|()| {
            self.accepted_bytes = self.accepted_bytes.max(bytes);
            self.execute(&writes, after)
        });
        for Output { topic, message } in self.completed.origins.iter().filter_map(|o| o.output) {
            self.topics[topic].debit(message.partition, message.bytes);
        }

        self.completed.reads.clear();
        self.completed.clear_writes();
        result.map_err(|e| self.target.add_context(e))
    }

    /// Queues an unusually large transaction on a separate connection, and never executes it. Redis closes a
    /// connection that exceeds its limits, which would lose the mark and hide the cause.
    pub(crate) fn check_size(&self, bytes: usize, writes: &[&[Command]]) -> Result<()> {
        if bytes <= self.accepted_bytes {
            return Ok(());
        }

        // A network fault also closes the connection, so one failed trial does not prove the cause.
        match self.run_size_trial(bytes, writes) {
            Err(e) if e.kind() == ErrorKind::TooLarge => self.run_size_trial(bytes, writes),
            result => result,
        }
    }

    #[cold]
    fn run_size_trial(&self, bytes: usize, writes: &[&[Command]]) -> Result<()> {
        let deadline = self.deadline();
        let effects = &self.completed;
        let mut c = self
            .target
            .connect(CLIENT_NAME, None, deadline.remaining())?;
        c.time_only_silence();
        begin(&mut c, &[], &[], deadline)?.holds?;

        let encode = |out: &mut Vec<u8>| {
            let writes = writes.iter().copied().flatten();
            for command in writes.clone() {
                command.encode(out);
            }
            out.extend_from_slice(&effects.encoded);
            writes.count() + effects.origins.len()
        };
        match c.exchange(deadline, encode, |_, reply| reply.check()) {
            Err(e) if e.kind() == ErrorKind::Io || e.reply_contains("Protocol error") => {
                let reason = format!(
                    "Redis closes the connection of this transaction of {bytes} bytes; raise the server's \
                     proto-max-bulk-len and client-query-buffer-limit"
                );
                Err(Error::new(ErrorKind::TooLarge, OPERATION, reason))
            }
            queued => queued,
        }
    }

    fn execute(&mut self, before: &[Command], after: &[Command]) -> Result<BatchResult> {
        let deadline = self.deadline();
        let c = &mut self.connection;
        let effects = &self.completed;
        let outputs = effects.origins.iter().filter_map(|origin| origin.output);
        let messages = outputs.map(|output| (&*self.topics[output.topic], output.message));
        let checks = ScriptCheck::list(&effects.updates, messages);

        let begun = begin(c, &effects.reads, &checks, deadline)?;
        // The conditions can be large reads, so the next round trip has its own timeout.
        let deadline = Deadline::after(deadline.timeout());

        // Both `EXEC` and `DISCARD` end all watches.
        self.is_watching = false;
        self.state.forget_watches();
        if !matches!(begun.holds, Ok(true)) {
            let discarded = discard(c, begun.in_multi, deadline);
            let discarded = discarded.map_err(|e| e.with_kind(ErrorKind::Io));
            return match begun.holds {
                // A read has succeeded before, so its key has been replaced. After a growth, the outputs are routed again.
                Err(e) if !e.is_wrong_type() && !e.is_outgrown() => discarded.and(Err(e)),
                _ => discarded.map(|()| BatchResult::Conflict),
            };
        }

        let queued = before.len() + effects.origins.len() + after.len();
        let encode = |out: &mut Vec<u8>| {
            for command in before {
                command.encode(out);
            }
            match effects.first_script {
                Some(at) => APPEND.copy_with_source(&effects.encoded, at, out),
                None => out.extend_from_slice(&effects.encoded),
            }
            for command in after {
                command.encode(out);
            }
            resp::encode_command(out, &[b"EXEC"]);
            queued + 1
        };

        // The error of a rejected command comes first, and is more specific than `EXECABORT`.
        c.exchange(deadline, encode, |_, reply| reply.check())?;
        let reply = self.connection.last_reply();
        match reply.head() {
            Head::Nil => Ok(BatchResult::Conflict),
            Head::Array(len) if len == queued => self.parse_exec(reply.bytes(), before.len(), len),
            _ => Err(mismatched_reply()),
        }
    }

    /// Counts the stored outputs and finds the failures. The messages' commands start at index `first`.
    fn parse_exec(&self, bytes: &[u8], first: usize, len: usize) -> Result<BatchResult> {
        let effects = &self.completed;
        let mut cursor = Cursor::new(bytes, 0);
        let mut first_error = None;
        let mut failed = Vec::new();
        let mut replies = Vec::new();
        cursor.head().map_err(|_| mismatched_reply())?;

        for i in 0..len {
            let start = cursor.at();
            cursor.skip().map_err(|_| mismatched_reply())?;
            let Some(nth) = i.checked_sub(first) else {
                continue;
            };

            let reply = &bytes[start..cursor.at()];
            let Some(origin) = effects.origins.get(nth) else {
                replies.push(Reply::parse(reply)?);
                continue;
            };

            match (Cursor::new(reply, 0).head(), origin.output) {
                (Ok(Head::Error(text)), _) => {
                    failed.push(nth);
                    first_error.get_or_insert_with(|| {
                        let e = Error::server(OPERATION, text.of(reply));
                        add_encoded_context(e, &effects.encoded, nth)
                    });
                }
                (Ok(Head::Text(text)), Some(output)) => {
                    StreamId::parse(text.of(reply)).ok_or_else(mismatched_reply)?;
                    self.topics[output.topic].count_stored(output.message.partition);
                }
                (Ok(Head::Scalar(took_lock)), _) if let Some(update) = origin.update => {
                    effects.updates[update].finish(took_lock.of(reply) == b"1");
                }
                _ => {}
            }
        }

        Ok(match first_error {
            Some(e) => BatchResult::PartlyFailed(replies, effects.rejections(&failed), e),
            None => BatchResult::Committed(replies),
        })
    }

    /// Waits until the last commit is as durable as the settings of every output topic require.
    pub(crate) fn wait_until_durable(&mut self) -> Result<()> {
        let deadline = self.deadline();
        for context in self.topics.iter().map(|encoder| encoder.context()) {
            if let Some(durability) = context.topic.settings.durability().for_handler() {
                let result = DurableWait::new(durability, &mut self.connection).run(deadline);
                context.counts.count_confirmation(result.is_ok());
                result.map_err(|e| context.add_context(e))?;
            }
        }

        Ok(())
    }
}

#[cold]
fn mismatched_reply() -> Error {
    protocol_error("the EXEC reply does not match the transaction")
}
