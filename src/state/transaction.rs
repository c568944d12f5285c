//! Runs an outbox transaction in two round trips: `WATCH`, condition reads and `MULTI`, then the commands and `EXEC`.
//!
//! A transaction without conditions or script checks omits the first if the previous one has left a `MULTI` open.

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
    net::{Connection, Repeat, commands, requires_reconnect, retry_write, scripts::EvalMode},
    publisher::{
        AtomicWriter, DelayChange, DeliveryTime, Encoder, PublishContext, QueueUpdate, Record,
        RoutedMessage, ScheduledMessage, exchange_write,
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

    /// Returns the method of a handler's transaction that replaces the first message or timer, if there is one.
    pub(super) fn handler_method(&self) -> Option<&'static str> {
        if !self.messages.is_empty() {
            return Some("send");
        }
        self.timers.iter().find_map(|timer| match timer {
            Timer::Schedule(None, ..) => Some("schedule"),
            Timer::Schedule(Some(_), ..) => Some("schedule_named"),
            Timer::CancelNamed(_) => Some("cancel_named"),
            Timer::Cancel(_) => None,
        })
    }

    /// Returns the number of messages to schedule.
    pub(super) fn scheduled(&self) -> usize {
        let is_new = |timer: &&Timer| matches!(timer, Timer::Schedule(..));
        self.timers.iter().filter(is_new).count()
    }

    /// Returns the messages to publish, and then those to schedule.
    pub(super) fn records(&self) -> impl Iterator<Item = &Record<'_>> {
        let scheduled = self.timers.iter().filter_map(|timer| match timer {
            Timer::Schedule(_, record, _) => Some(&**record),
            Timer::Cancel(_) | Timer::CancelNamed(_) => None,
        });
        self.messages.iter().chain(scheduled)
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
        let has_keys = !self.commands.is_empty() || !self.conditions.is_empty();
        if has_keys && context.topic.settings.co_locate_partitions {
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

    pub(super) fn commit(
        &self,
        context: &PublishContext,
        writer: &mut AtomicWriter,
        deadline: Deadline,
    ) -> Result<CommitResult> {
        retry_write(&context.target, deadline, || {
            let mut attempt = Attempt::encode(self, writer, deadline)?;
            match attempt.commit(writer) {
                // The connection has failed between the two round trips. The first has its own retry.
                Err(e)
                    if attempt.has_begun
                        && e.kind() == ErrorKind::Io
                        && e.outcome() == Outcome::NotApplied =>
                {
                    Attempt::encode(self, writer, deadline)?.commit(writer)
                }
                commit => commit,
            }
        })
    }
}

#[cold]
fn invalid_argument(reason: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::Argument, "outbox", reason)
}

/// One attempt of a commit. Its writer has the routed messages, and the commands of the second round trip.
struct Attempt<'a> {
    parts: &'a TransactionParts,
    encoder: Arc<Encoder>,
    /// A partition in the slot of the messages and timers.
    home: u32,
    /// The commands for the timers, which follow the messages.
    updates: Vec<QueueUpdate>,
    deadline: Deadline,
    /// Whether the first round trip has succeeded.
    has_begun: bool,
}

impl<'a> Attempt<'a> {
    /// Connects, and encodes the user commands, the messages, the timers and `EXEC`.
    fn encode(
        parts: &'a TransactionParts,
        writer: &mut AtomicWriter,
        deadline: Deadline,
    ) -> Result<Self> {
        let encoder = writer.connection.ensure_ready(deadline)?;
        encoder.context().check_transactions()?; // The server may have been unreachable at the start.
        encoder.check_server(0, deadline)?; // A commit without messages also writes state.

        let (out, buffers) = (&mut writer.out, &mut writer.buffers);
        out.clear();
        for command in &parts.commands {
            command.encode(out);
        }

        let spread = !encoder.context().topic.settings.co_locate_partitions;
        let keyless = |home| match home {
            // One transaction cannot span slots.
            Some(p) if spread => p,
            _ => encoder.next_partition(),
        };

        let mut home = None;
        let mut mode = EvalMode::Eval;
        writer.messages.clear();
        for record in &parts.messages {
            let message =
                RoutedMessage::encode(out, &encoder, record, buffers, || keyless(home), mode)?;
            if message.script_count.is_some() {
                mode = EvalMode::EvalSha;
            }
            home.get_or_insert(message.partition);
            writer.messages.push(message);
        }

        let mut changes = Vec::with_capacity(parts.timers.len());
        for timer in &parts.timers {
            let change = timer.prepare(&encoder, || keyless(home), deadline)?;
            home.get_or_insert(change.partition());
            changes.push(change);
        }

        if spread && let Some(first) = home {
            let of_messages = writer.messages.iter().map(|m| m.partition);
            let mut partitions = of_messages.chain(changes.iter().map(DelayChange::partition));
            if let Some(other) = partitions.find(|p| *p != first) {
                let reason = format!(
                    "the messages go to partitions {first} and {other}, which co_locate_partitions=false \
                     spreads over slots: a transaction cannot span slots, so give them one key or one \
                     partition"
                );
                return Err(invalid_argument(reason));
            }
            parts.check_slot(encoder.stream(first))?;
        }

        let updates = QueueUpdate::encode_all(&changes, out);
        resp::encode_command(out, &[b"EXEC"]);
        Ok(Self {
            parts,
            encoder,
            home: home.unwrap_or(0),
            updates,
            deadline,
            has_begun: false,
        })
    }

    fn commit(&mut self, writer: &mut AtomicWriter) -> Result<CommitResult> {
        let (encoder, home, deadline) = (Arc::clone(&self.encoder), self.home, self.deadline);

        // A result without new messages may depend on an earlier attempt that is not durable yet.
        let has_messages =
            !writer.messages.is_empty() || self.updates.iter().any(QueueUpdate::schedules);
        let repeated_in = |result: &CommitResult| match result {
            CommitResult::Committed(_) if has_messages => None,
            _ => Some(home),
        };

        let execute = |writer: &mut AtomicWriter| {
            let end = writer.out.len();
            let mut result = self.execute(writer)?;
            if result.is_none() && encoder.latest_index(0).is_some() {
                // A growth also aborts the transaction. The checks of another attempt detect that.
                writer.out.truncate(end);
                result = self.execute(writer)?;
            }
            Ok(result.unwrap_or(CommitResult::ConditionFailed))
        };
        writer.write(&encoder, deadline, execute, repeated_in)
    }

    /// Returns `None` if a watched key has changed.
    fn execute(&mut self, writer: &mut AtomicWriter) -> Result<Option<CommitResult>> {
        let (parts, deadline) = (self.parts, self.deadline);
        let messages = writer.messages.iter().map(|m| (&*self.encoder, *m));
        let checks = ScriptCheck::list(&self.updates, messages);

        let used_ms = writer.connection.used_ms();
        let has_reads = !parts.conditions.is_empty() || !checks.is_empty();

        // Nothing is written before `EXEC`, so this step can be repeated.
        let begun = writer
            .connection
            .request(Repeat::Always, deadline, |c, by| {
                if !has_reads && c.take_open_multi() {
                    return Ok(BeginResult {
                        holds: Ok(true),
                        in_multi: true,
                    });
                }
                begin(c, &parts.conditions, &checks, by)
            });
        let first_wait = writer.connection.append_wait(&mut writer.out, deadline);

        // On an early return or a panic, dropping the connection discards its `WATCH` and `MULTI`
        // state.
        let taken = writer.connection.take_connection();
        let begun = begun?;
        let mut c = taken?;
        self.has_begun = true;

        if !matches!(begun.holds, Ok(true)) {
            if !begun.holds.as_ref().is_err_and(requires_reconnect) {
                let discarded = discard(&mut c, begun.in_multi, deadline);
                if discarded.is_ok() {
                    writer.connection.return_connection(c);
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
        let queued = parts.commands.len() + parts.messages.len() + self.updates.len();
        // Another step of the wait, or the barrier of a commit without messages, would discard the next `MULTI`.
        let is_last_request =
            first_wait.is_none_or(|wait| wait.is_last_step && !writer.messages.is_empty());
        let opens_next =
            !has_reads && is_last_request && c.append_next_multi(&mut writer.out, used_ms);
        let replies = exchange_write(
            &mut c,
            &writer.out,
            queued + 1,
            first_wait,
            opens_next,
            deadline,
        )?;
        let executed = parse_exec_replies(replies);
        if !matches!(&executed, ExecResult::Failed(_, e) if requires_reconnect(e)) {
            writer.connection.return_connection(c);
            writer.wait = writer.connection.read_wait(deadline);
            if opens_next && let Ok(c) = writer.connection.connection_mut() {
                c.read_next_multi(deadline);
            }
        }

        match executed {
            ExecResult::Done(values) => self.split_exec_reply(writer, values).map(Some),
            ExecResult::WatchFailed => Ok(None),
            ExecResult::Failed(Some(i), e) => Err(self.add_command_context(e, i, writer)),
            ExecResult::Failed(None, e) => Err(e),
        }
    }

    /// Splits the `EXEC` reply into command replies and message IDs, and reports the first failure.
    fn split_exec_reply(
        &self,
        writer: &mut AtomicWriter,
        values: Vec<Value>,
    ) -> Result<CommitResult> {
        let parts = self.parts;
        let mut replies: Vec<_> = values.into_iter().map(Reply::from_value).collect();
        let failed = replies
            .iter()
            .enumerate()
            .find_map(|(i, reply)| match reply {
                Reply::Failed(text) => Some((i, Error::server("outbox", text.as_bytes()))),
                _ => None,
            });

        let updated = replies.split_off(parts.commands.len() + parts.messages.len());
        for (reply, update) in updated.iter().zip(&self.updates) {
            if let Reply::Int(took_lock) = reply {
                update.finish(*took_lock == 1);
            }
        }

        for id in replies.drain(parts.commands.len()..) {
            writer.ids.push(parse_xadd_reply(&id)?);
        }
        let ids: Vec<_> = writer.ids.iter().flatten().copied().collect();
        let Some((command, e)) = failed else {
            return Ok(CommitResult::Committed(Committed { ids, replies }));
        };

        let e = self.add_command_context(e, command, writer);
        if parts.commands.is_empty() && updated.is_empty() && ids.is_empty() {
            return Err(e);
        }

        let published = writer.ids.clone();
        let partial = PartialFailure { command, published };
        Err(e.with_outcome(Outcome::Applied).with_source(partial))
    }

    /// Adds the index, name and key of command `i` to an error.
    fn add_command_context(&self, e: Error, i: usize, writer: &AtomicWriter) -> Error {
        let commands = &self.parts.commands;
        let first_update = commands.len() + writer.messages.len();
        let (name, key) = match commands.get(i) {
            Some(c) => (c.name(), c.keys().next()),
            None if let Some(message) = writer.messages.get(i - commands.len()) => {
                ("XADD".into(), Some(self.encoder.stream(message.partition)))
            }
            None => ("EVAL".into(), Some(self.updates[i - first_update].key())),
        };
        let e = in_step(&format!("command {i} of the transaction, {name}"), e);
        match key {
            Some(key) => e.with_key(key),
            None => e,
        }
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
