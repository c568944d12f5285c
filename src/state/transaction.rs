//! Runs an outbox transaction in two round trips: `WATCH`, condition reads and `MULTI`, then the
//! commands and `EXEC`.

use std::{borrow::Cow, collections::BTreeSet, sync::Arc};

use redis::Value;

use super::{
    command::{Command, Reply},
    commit_result::{CommitResult, Committed, PartialFailure},
    condition::Condition,
    exec_reply::{
        BeginResult, ExecResult, in_step, parse_begin_replies, parse_exec_replies, protocol_error,
    },
    script_check::ScriptCheck,
};
use crate::{
    base::Deadline,
    error::{Error, ErrorKind, Outcome, Result},
    net::{Connection, Pool, Repeat, commands, follow_redirects, retry_write, scripts::EvalMode},
    publisher::{
        CallSlot, DelayChange, DeliveryTime, EncodeBuffers, Encoder, FirstWait, PublishContext,
        QueueUpdate, Record, ScheduledMessage, TopicConnection, exchange_write, not_durable,
        release_if_large, requires_reconnect,
    },
    wire::{StreamId, hash_tag, resp},
};

#[derive(Debug, Default)]
pub(super) struct TransactionParts {
    pub(super) conditions: Vec<Condition>,
    pub(super) commands: Vec<Command>,
    pub(super) messages: Vec<Record<'static>>,
    pub(super) timers: Vec<Timer>,
}

/// A change of a delayed message, before it is validated.
#[derive(Debug)]
pub(super) enum Timer {
    /// With the name, if there is one.
    Schedule(Option<String>, Box<Record<'static>>, DeliveryTime),
    Cancel(ScheduledMessage),
    CancelNamed(String),
}

impl Timer {
    pub(super) fn schedule(name: Option<&str>, record: &Record<'_>, when: DeliveryTime) -> Self {
        let record = Box::new(record.clone().into_owned());
        Self::Schedule(name.map(str::to_owned), record, when)
    }

    fn prepare(
        &self,
        encoder: &Arc<Encoder>,
        keyless: impl FnOnce() -> u32,
        deadline: Deadline,
    ) -> Result<DelayChange> {
        match self {
            Self::Schedule(name, record, when) => {
                DelayChange::schedule(encoder, name.as_deref(), record, *when, keyless, deadline)
            }
            Self::Cancel(message) => DelayChange::cancel(encoder, message),
            Self::CancelNamed(name) => DelayChange::cancel_named(encoder, name),
        }
    }
}

impl TransactionParts {
    pub(super) fn add_record(&mut self, record: &Record<'_>) {
        self.messages.push(record.clone().into_owned());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.conditions.is_empty()
            && self.commands.is_empty()
            && self.messages.is_empty()
            && self.timers.is_empty()
    }

    /// Returns the number of messages to schedule.
    pub(super) fn scheduled(&self) -> usize {
        let is_new = |timer: &&Timer| matches!(timer, Timer::Schedule(..));
        self.timers.iter().filter(is_new).count()
    }

    /// Runs the checks that need no server.
    pub(super) fn check(&self, context: &PublishContext) -> Result<()> {
        if self.is_empty() {
            return Err(invalid_argument(
                "the transaction is empty; add a command or at least one message",
            ));
        }

        self.conditions.iter().try_for_each(Condition::check_read)?;
        self.commands.iter().try_for_each(Command::check)?;
        if context.topic.settings.co_locate_partitions {
            let any = context.topic.keys.stream(&context.topic.name, 0, true);
            self.check_slot(any.as_bytes())?;
        }
        Ok(())
    }

    /// Rejects keys whose hash tag differs from the stream's. Also checked on standalone servers,
    /// so that working code still works in a cluster.
    fn check_slot(&self, stream: &[u8]) -> Result<()> {
        let reads = self.conditions.iter().map(Condition::read);
        let mut keys = self.commands.iter().chain(reads).flat_map(Command::keys);
        match keys.find(|key| hash_tag(key) != hash_tag(stream)) {
            None => Ok(()),
            Some(key) => {
                let reason = format!(
                    "key {} has the hash tag {}, and the stream {} has {}: a transaction cannot span \
                     slots, so name the key with Outbox::state_key, or give it the same tag in braces",
                    key.escape_ascii(),
                    hash_tag(key).escape_ascii(),
                    stream.escape_ascii(),
                    hash_tag(stream).escape_ascii(),
                );
                Err(invalid_argument(reason).with_key(key))
            }
        }
    }

    /// Adds the index, name and key of command `i` to an error.
    fn add_command_context(&self, e: Error, i: usize, routes: &TransactionRoutes<'_>) -> Error {
        let first_update = self.commands.len() + self.messages.len();
        let (name, key) = match self.commands.get(i) {
            Some(c) => (c.name(), c.keys().next()),
            None if i < first_update => {
                ("XADD".into(), Some(routes.stream(i - self.commands.len())))
            }
            None => ("EVAL".into(), Some(routes.updates[i - first_update].key())),
        };
        let e = in_step(&format!("command {i} of the transaction, {name}"), e);
        match key {
            Some(key) => e.with_key(key),
            None => e,
        }
    }
}

#[cold]
fn invalid_argument(reason: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::Argument, "outbox", reason)
}

struct TransactionRoutes<'a> {
    encoder: &'a Encoder,
    /// The partition of each message.
    partitions: Vec<u32>,
    /// A partition in the slot of the messages and timers.
    home: u32,
    /// The commands for the timers, which follow the messages.
    updates: Vec<QueueUpdate>,
    encoded_updates: Vec<u8>,
}

impl TransactionRoutes<'_> {
    fn stream(&self, message: usize) -> &[u8] {
        self.encoder.stream(self.partitions[message])
    }

    fn script_checks(&self, messages: &[Record<'_>]) -> Vec<ScriptCheck<'_>> {
        let appends = messages
            .iter()
            .zip(&self.partitions)
            .filter(|(m, _)| self.encoder.appends_with_script(m.body().len()))
            .map(|(_, partition)| (self.encoder, *partition, self.encoder.partitions()));
        ScriptCheck::list(&self.updates, appends)
    }
}

/// A connection that runs one transaction at a time.
#[derive(Debug)]
pub(super) struct TransactionConnection {
    context: Arc<PublishContext>,
    connection: TopicConnection,
    /// The commands of the second round trip.
    out: Vec<u8>,
    /// Whether the first round trip of the last attempt has succeeded.
    has_begun: bool,
    encode_buffers: EncodeBuffers,
}

impl CallSlot for TransactionConnection {
    fn check_out(&mut self) {
        self.connection.check_out();
    }

    fn check_in(&mut self) {
        self.connection.check_in();
    }
}

impl TransactionConnection {
    pub(super) fn new(context: &Arc<PublishContext>, pool: &Arc<Pool>) -> Self {
        Self {
            connection: TopicConnection::pooled(context, pool),
            out: Vec::new(),
            has_begun: false,
            context: Arc::clone(context),
            encode_buffers: EncodeBuffers::default(),
        }
    }

    /// Runs read-only commands.
    pub(super) fn read<T>(
        &mut self,
        deadline: Deadline,
        mut f: impl FnMut(&mut Connection, Deadline) -> Result<T>,
    ) -> Result<T> {
        let target = Arc::clone(&self.context.target);
        follow_redirects(&target, deadline, || {
            self.connection.ensure_ready(deadline)?;
            let reply = self.connection.request(Repeat::Always, deadline, &mut f);
            reply.map_err(|e| e.with_outcome(Outcome::NotApplied))
        })
    }

    pub(super) fn commit(
        &mut self,
        parts: &TransactionParts,
        deadline: Deadline,
    ) -> Result<CommitResult> {
        let target = Arc::clone(&self.context.target);
        let commit = retry_write(&target, deadline, || {
            match self.try_commit(parts, deadline) {
                // The connection has failed between the two round trips. The first has its own retry.
                Err(e)
                    if self.has_begun
                        && e.kind() == ErrorKind::Io
                        && e.outcome() == Outcome::NotApplied =>
                {
                    self.try_commit(parts, deadline)
                }
                commit => commit,
            }
        });
        self.connection.mark_idle();
        release_if_large(&mut self.out);
        commit
    }

    fn try_commit(&mut self, parts: &TransactionParts, deadline: Deadline) -> Result<CommitResult> {
        self.has_begun = false;
        let encoder = self.connection.ensure_ready(deadline)?;
        self.context.check_transactions()?; // The server may have been unreachable at the start.
        encoder.check_server(0, deadline)?; // A commit without messages also writes state.
        let routes = self.route(parts, &encoder, deadline)?;
        encoder.admit_all(&routes.partitions, deadline)?;
        let mut wait = FirstWait::default();
        let mut result = self.execute(parts, &routes, &mut wait, deadline);
        if matches!(result, Ok(None)) && encoder.latest_index(0).is_some() {
            // A growth also aborts the transaction. The checks of another attempt detect that.
            result = self.execute(parts, &routes, &mut wait, deadline);
        }
        let result = result.map(|done| done.unwrap_or(CommitResult::ConditionFailed));
        encoder.debit_all(
            &routes.partitions,
            &parts.messages,
            &mut self.encode_buffers,
        );

        // A result without new messages may depend on an earlier attempt that is not durable yet.
        let has_messages =
            !parts.messages.is_empty() || routes.updates.iter().any(QueueUpdate::schedules);
        let (ids, repeated_in) = match &result {
            Ok(CommitResult::Committed(done)) if has_messages => (&done.ids[..], None),
            Ok(_) => (&[][..], Some(routes.home)),
            Err(_) => return result,
        };
        let connection = &mut self.connection;
        let last = routes.partitions.iter().zip(ids).next_back();
        connection
            .confirm(wait, repeated_in, deadline)
            .or_else(|e| connection.confirm_after_demotion(e, last, &self.out, deadline))
            .map_err(|e| not_durable(&e, ids, None))?;

        for (partition, id) in routes.partitions.iter().zip(ids) {
            encoder.record_durable(*partition, *id);
        }
        result
    }

    /// Sets `wait` if the transaction was sent. Returns `None` if a watched key has changed.
    fn execute(
        &mut self,
        parts: &TransactionParts,
        routes: &TransactionRoutes<'_>,
        wait: &mut FirstWait,
        deadline: Deadline,
    ) -> Result<Option<CommitResult>> {
        self.encode(parts, routes)?;
        let checks = routes.script_checks(&parts.messages);

        // Nothing is written before `EXEC`, so this step can be repeated.
        let begun = self.connection.request(Repeat::Always, deadline, |c, by| {
            begin(c, &parts.conditions, &checks, by)
        });
        let first_wait = self.connection.append_wait(&mut self.out, deadline);

        // On an early return or a panic, dropping the connection discards its `WATCH` and `MULTI`
        // state.
        let taken = self.connection.take_connection();
        let begun = begun?;
        let mut c = taken?;
        self.has_begun = true;

        if !matches!(begun.holds, Ok(true)) {
            if !begun.holds.as_ref().is_err_and(requires_reconnect) {
                let discarded = discard(&mut c, begun.in_multi, deadline);
                if discarded.is_ok() {
                    self.connection.return_connection(c);
                }
            }
            return begun.holds.map(|_| Some(CommitResult::ConditionFailed));
        }

        if deadline.remaining().is_zero() {
            let reason = format!(
                "timed out after {} ms before the commands were sent",
                deadline.timeout().as_millis()
            );
            return Err(Error::new(ErrorKind::Timeout, "outbox", reason));
        }

        c.check_idle()
            .map_err(|e| e.with_outcome(Outcome::NotApplied))?;
        let queued = parts.commands.len() + parts.messages.len() + routes.updates.len();
        let replies = exchange_write(&mut c, &self.out, queued + 1, first_wait, deadline)?;
        let executed = parse_exec_replies(replies);
        if !matches!(&executed, ExecResult::Failed(_, e) if requires_reconnect(e)) {
            self.connection.return_connection(c);
            *wait = self.connection.read_wait(deadline);
        }

        match executed {
            ExecResult::Done(values) => split_exec_reply(parts, routes, values).map(Some),
            ExecResult::WatchFailed => Ok(None),
            ExecResult::Failed(Some(i), e) => Err(parts.add_command_context(e, i, routes)),
            ExecResult::Failed(None, e) => Err(e),
        }
    }

    fn route<'e>(
        &self,
        parts: &TransactionParts,
        encoder: &'e Arc<Encoder>,
        deadline: Deadline,
    ) -> Result<TransactionRoutes<'e>> {
        let spread = !self.context.topic.settings.co_locate_partitions;
        let keyless = |partitions: &[u32]| match partitions.first() {
            // One transaction cannot span slots.
            Some(p) if spread => *p,
            _ => encoder.next_partition(),
        };

        let mut partitions = Vec::with_capacity(parts.messages.len() + parts.timers.len());
        for m in &parts.messages {
            encoder.require_plain("transactions")?;
            partitions.push(encoder.route(m, || keyless(&partitions))?);
        }

        let mut changes = Vec::with_capacity(parts.timers.len());
        for timer in &parts.timers {
            let change = timer.prepare(encoder, || keyless(&partitions), deadline)?;
            partitions.push(change.partition());
            changes.push(change);
        }

        if spread && let Some(&first) = partitions.first() {
            if let Some(other) = partitions.iter().find(|p| **p != first) {
                let reason = format!(
                    "the messages go to partitions {first} and {other}, which co_locate_partitions=false \
                     spreads over slots: a transaction cannot span slots, so give them one key or one \
                     partition"
                );
                return Err(invalid_argument(reason));
            }
            parts.check_slot(encoder.stream(first))?;
        }

        let home = partitions.first().copied().unwrap_or(0);
        // The timers' partitions only had to share the slot. Admission and the replies expect one for each message.
        partitions.truncate(parts.messages.len());
        let mut encoded_updates = Vec::new();
        Ok(TransactionRoutes {
            encoder,
            partitions,
            home,
            updates: QueueUpdate::encode_all(&changes, &mut encoded_updates),
            encoded_updates,
        })
    }

    /// Encodes the user commands, the messages, the timers and `EXEC`.
    fn encode(&mut self, parts: &TransactionParts, routes: &TransactionRoutes<'_>) -> Result<()> {
        let out = &mut self.out;
        out.clear();
        for command in &parts.commands {
            command.encode(out);
        }

        let mut mode = EvalMode::Eval;
        for (m, partition) in parts.messages.iter().zip(&routes.partitions) {
            let entry = self.context.entry(m, &mut self.encode_buffers)?;
            routes.encoder.append(out, &entry, *partition, mode);
            if routes.encoder.appends_with_script(entry.body.len()) {
                mode = EvalMode::EvalSha;
            }
        }

        out.extend_from_slice(&routes.encoded_updates);
        resp::encode_command(out, &[b"EXEC"]);
        Ok(())
    }
}

/// Sends the conditions' set-ups, `WATCH`, the condition reads, `checks` and `MULTI`.
///
/// This needs its own round trip: after a rejected `MULTI`, pipelined commands would run
/// outside a transaction.
pub(super) fn begin(
    c: &mut Connection,
    conditions: &[Condition],
    checks: &[ScriptCheck<'_>],
    deadline: Deadline,
) -> Result<BeginResult> {
    let growth_keys: BTreeSet<_> = checks.iter().filter_map(ScriptCheck::watched_key).collect();
    let read_keys = conditions.iter().flat_map(|c| c.read().keys());
    let keys: Vec<&[u8]> = read_keys
        .chain(growth_keys.iter().map(String::as_bytes))
        .collect();
    let setups = || conditions.iter().filter_map(|c| c.setup.as_deref());
    let setup_count = setups().count();
    let sent = c.send_commands(deadline, |out| {
        for setup in setups() {
            setup.encode(out);
        }
        if !keys.is_empty() {
            resp::command(out, 1 + keys.len());
            resp::arg(out, b"WATCH");
            for key in &keys {
                resp::arg(out, key);
            }
        }

        for condition in conditions {
            condition.read().encode(out);
        }
        for check in checks {
            check.encode(out);
        }

        resp::encode_command(out, &[b"MULTI"]);
        setup_count + usize::from(!keys.is_empty()) + conditions.len() + checks.len() + 1
    });
    let values = sent.and_then(|n| c.read_replies(n, deadline.io_timeout()));
    let mut values = values.map_err(|e| e.with_outcome(Outcome::NotApplied))?;
    c.defer_reauthentication();

    let failed_setup = values.drain(..setup_count).find_map(Result::err);

    // The replies to the checks precede that of `MULTI`. A refusal matters only if the transaction would run.
    let multi = values.len() - 1;
    let refusal = values
        .drain(multi - checks.len()..multi)
        .zip(checks)
        .find_map(|(reply, check)| Some(check.explain(reply.err()?)));
    let mut begun = parse_begin_replies(conditions, !keys.is_empty(), values);
    if let (Ok(true), Some(e)) = (&begun.holds, refusal) {
        begun.holds = Err(e);
    }
    if let Some(e) = failed_setup {
        begun.holds = Err(in_step("SET", e));
    }
    Ok(begun)
}

/// Discards a transaction that has no queued commands. After an error, dropping the connection has the same effect.
pub(super) fn discard(c: &mut Connection, in_multi: bool, deadline: Deadline) -> Result<()> {
    let cmd = if in_multi {
        commands::discard()
    } else {
        commands::unwatch()
    };
    cmd.run(c, deadline.io_timeout())
}

/// Splits the `EXEC` reply into command replies and message IDs, and reports the first failure.
fn split_exec_reply(
    parts: &TransactionParts,
    routes: &TransactionRoutes<'_>,
    values: Vec<Value>,
) -> Result<CommitResult> {
    let mut replies: Vec<_> = values.into_iter().map(Reply::from_value).collect();
    let failed = replies
        .iter()
        .enumerate()
        .find_map(|(i, reply)| match reply {
            Reply::Failed(text) => Some((i, Error::server("outbox", text.as_bytes()))),
            _ => None,
        });

    let updated = replies.split_off(parts.commands.len() + parts.messages.len());
    for (reply, update) in updated.iter().zip(&routes.updates) {
        if let Reply::Int(took_lock) = reply {
            update.finish(*took_lock == 1);
        }
    }

    let ids = replies.drain(parts.commands.len()..);
    let published: Vec<_> = ids.map(|id| parse_xadd_reply(&id)).collect::<Result<_>>()?;
    for (id, partition) in published.iter().zip(&routes.partitions) {
        if id.is_some() {
            routes.encoder.count_stored(*partition);
        }
    }

    let Some((command, e)) = failed else {
        let ids: Vec<_> = published.into_iter().flatten().collect();
        if let (Some(p), Some(id)) = (routes.partitions.last(), ids.last()) {
            routes.encoder.context().trace.record_stored(*p, *id);
        }
        return Ok(CommitResult::Committed(Committed { ids, replies }));
    };

    let e = parts.add_command_context(e, command, routes);
    if parts.commands.is_empty() && updated.is_empty() && published.iter().all(Option::is_none) {
        return Err(e);
    }

    let partial = PartialFailure { command, published };
    Err(e.with_outcome(Outcome::Applied).with_source(partial))
}

/// Parses an `XADD` reply. Returns `None` for an error reply.
fn parse_xadd_reply(reply: &Reply) -> Result<Option<StreamId>> {
    match reply {
        Reply::Failed(_) => Ok(None),
        id => match id.text().and_then(StreamId::parse) {
            Some(id) => Ok(Some(id)),
            None => Err(protocol_error("the XADD reply is not a stream id")),
        },
    }
}
