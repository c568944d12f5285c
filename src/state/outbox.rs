//! The transactional outbox: updates state and publishes messages in one `MULTI`/`EXEC`.

use std::{fmt, sync::Arc, thread, time::Duration};

use super::{
    command::{Command, Reply},
    commit_result::CommitResult,
    condition::Condition,
    transaction::{Timer, TransactionParts},
};
use crate::{
    base::{Deadline, exponential},
    client::Context,
    error::{Error, ErrorKind, Outcome, Result},
    metrics::{PublishCounter, PublishCounts},
    net::{Connection, Repeat, follow_redirects},
    publisher::{AtomicWriters, DeliveryTime, PublishContext, Record, ScheduledMessage, error_of},
    wire::Keys,
};

/// Returns the delay after a number of consecutive conflicts.
pub(crate) fn conflict_backoff(conflicts: u32) -> Duration {
    let min = Duration::from_micros(250);
    let max = Duration::from_millis(16);
    exponential(conflicts, min, max, 100)
}

/// Updates state in Redis and publishes messages in one `MULTI`/`EXEC` transaction.
///
/// A client crash cannot separate the update from the messages. However, Redis does not roll back:
/// if a command fails during `EXEC`, the others still take effect. See [`Transaction::commit`].
///
/// ```no_run
/// # fn main() -> Result<(), streamlane::Error> {
/// use streamlane::Streams;
/// use streamlane::state::{Command, CommitResult, Condition};
/// use streamlane::Record;
///
/// let outbox = Streams::connect("redis://127.0.0.1:6379")?.outbox("orders")?;
/// let order = outbox.state_key("order-1")?;
/// let commit = outbox
///     .transaction()
///     .when(Condition::hash_equal(&order, "version", 7))
///     .command(Command::new("HSET").key(&order).arg("version").arg(8).arg("paid").arg("yes"))
///     .send(&Record::new("OrderPaid", br#"{"id":1}"#).key("order-1"))
///     .commit()?;
/// match commit {
///     CommitResult::Committed(done) => println!("published as {}", done.ids[0]),
///     CommitResult::ConditionFailed => println!("concurrent update: reload and retry"),
/// }
/// # Ok(()) }
/// ```
///
/// All keys in a transaction must hash to the topic's slot; use [`state_key`](Self::state_key) to build them. With
/// `co_locate_partitions = false`, each partition has its own slot. A transaction can then publish to only one
/// partition, and its keys must use the full stream key as their hash tag. In a cluster, such a topic cannot have an
/// outbox.
///
/// Cloning is cheap. Clones run [up to 64 calls](crate::guide::publishing#sharing-a-handle) at the same time.
///
#[doc = include_str!("../docs/links.txt")]
#[doc = include_str!("outbox.md")]
#[derive(Clone)]
pub struct Outbox {
    writers: Arc<AtomicWriters>,
}

/// Returns the key of the application state `name` in the slot of `topic`.
pub(super) fn state_key(keys: &Keys, topic: &str, name: &str) -> Result<String> {
    if name.trim().is_empty() {
        let description = format!("the state name {name:?} is blank");
        return Err(Error::new(ErrorKind::Argument, "state_key", description).with_key(topic));
    }

    Ok(keys.state(topic, name))
}

impl Outbox {
    pub(crate) fn new(client: &Context, context: PublishContext) -> Result<Self> {
        let writers = AtomicWriters::open(client, context, None)?;
        Ok(Self { writers })
    }

    /// Returns the topic name.
    pub fn topic(&self) -> &str {
        &self.context().topic.name
    }

    /// Returns a key for application state in the topic's slot, such as
    /// `re:{orders}:state:order-1`.
    ///
    /// All services that share the topic derive the same key.
    ///
    /// # Errors
    ///
    /// Fails if the name is blank.
    pub fn state_key(&self, name: impl AsRef<str>) -> Result<String> {
        state_key(&self.context().topic.keys, self.topic(), name.as_ref())
    }

    /// Returns the key of a hash of views (read models) that belongs to the service `owner`, such as
    /// `re:{orders}:view:billing:totals`.
    ///
    /// # Errors
    ///
    /// Fails if `owner` or `name` is blank, or `owner` contains a colon.
    pub fn view_key(&self, owner: &str, name: &str) -> Result<String> {
        if owner.trim().is_empty() || owner.contains(':') || name.trim().is_empty() {
            let reason = "a view needs a name, and an owner without a colon";
            return Err(Error::new(ErrorKind::Argument, "outbox", reason).with_key(self.topic()));
        }
        Ok(self.context().topic.keys.view(self.topic(), owner, name))
    }

    /// Runs a read-only command, such as `GET`, `HGETALL` or `ZRANGE`, and returns its reply.
    ///
    /// Blocks for one round trip, at most `publish_timeout` (default 5 s).
    ///
    /// # Errors
    ///
    /// Fails if the Redis request fails. Returns [`ErrorKind::Argument`] if the command has no key, a
    /// key is in another slot, or the command is not a known repeatable read. For example, `INCR`
    /// and `TTL` are rejected with a list of the supported commands.
    pub fn read(&self, command: &Command) -> Result<Reply> {
        command.check_read_only()?;
        // Validate the keys like those of a condition.
        let condition = Condition::check(command.clone(), |_| true);
        self.transaction()
            .when(condition)
            .parts
            .check(self.context())?;
        let key = command.keys().next().unwrap_or_default();
        self.with_connection(|c, deadline| command.call(c, deadline))
            .map_err(|e| e.with_operation("read state").with_key(key))
    }

    /// Calls `decide`, commits its commands and messages, and returns its result.
    ///
    /// If a value read with [`Update::read`] has changed, nothing is applied and `decide` runs again
    /// after a short backoff. It should therefore have no side effects. See the
    /// [guide](crate::guide::state#outbox) for an example.
    ///
    /// An attempt blocks for one round trip per read, and then like [`Transaction::commit`]. Retries end after
    /// `publish_timeout` (default 5 s), which also limits each read and commit.
    ///
    /// # Errors
    ///
    /// Returns an error from `decide` at once, without checking its reads or applying anything.
    /// Returns [`ErrorKind::Conflict`] if every attempt conflicts. Errors from
    /// [`Transaction::commit`] are not retried.
    pub fn update<T, E: From<Error>>(
        &self,
        mut decide: impl FnMut(&mut Update) -> Result<T, E>,
    ) -> Result<T, E> {
        let deadline = Deadline::after(self.context().timeout);
        let mut attempts = 0;
        loop {
            let mut update = Update(self.transaction());
            let output = decide(&mut update)?;
            if update.commit()? {
                return Ok(output);
            }

            attempts += 1;
            let backoff = conflict_backoff(attempts);
            if backoff >= deadline.remaining() {
                let reason = format!("other writers changed the state in all {attempts} attempts");
                let error = Error::new(ErrorKind::Conflict, "outbox", reason);
                return Err(error.with_key(self.topic()).into());
            }

            #[expect(
                clippy::disallowed_methods,
                reason = "a short wait on the caller's thread"
            )]
            thread::sleep(backoff);
        }
    }

    /// Begins a transaction. Nothing is sent before [`commit`](Transaction::commit).
    pub fn transaction(&self) -> Transaction {
        Transaction {
            outbox: self.clone(),
            parts: TransactionParts::default(),
        }
    }

    pub(crate) fn context(&self) -> &PublishContext {
        &self.writers.context
    }

    /// Runs read-only commands on a connection of the outbox.
    pub(super) fn with_connection<T>(
        &self,
        mut f: impl FnMut(&mut Connection, Deadline) -> Result<T>,
    ) -> Result<T> {
        let deadline = Deadline::after(self.context().timeout);
        let target = &self.context().target;
        let reply = self.writers.acquire(deadline).and_then(|mut writer| {
            follow_redirects(target, deadline, || {
                writer.connection.ensure_ready(deadline)?;
                let reply = writer.connection.request(Repeat::Always, deadline, &mut f);
                reply.map_err(|e| e.with_outcome(Outcome::NotApplied))
            })
        });
        reply.map_err(|e| target.add_context(e))
    }

    fn commit(&self, parts: &TransactionParts) -> Result<CommitResult> {
        let deadline = Deadline::after(self.context().timeout);
        parts.check(self.context())?;
        let mut writer = self.writers.acquire(deadline)?;
        parts.commit(self.context(), &mut writer, deadline)
    }
}

impl fmt::Debug for Outbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outbox")
            .field("topic", &self.context().topic.name)
            .field("endpoint", &self.context().target.endpoint())
            .finish_non_exhaustive()
    }
}

/// A builder for an [`Outbox`] transaction.
#[derive(Debug)]
#[must_use = "nothing is sent before `commit` is called"]
pub struct Transaction {
    outbox: Outbox,
    parts: TransactionParts,
}

impl Transaction {
    /// Adds a precondition. The transaction runs only if all conditions hold.
    pub fn when(mut self, condition: Condition) -> Self {
        self.parts.conditions.push(condition);
        self
    }

    /// Adds a command. Commands run in the order they were added, before the messages are
    /// published.
    pub fn command(mut self, command: Command) -> Self {
        self.parts.commands.push(command);
        self
    }

    /// Copies a message to publish at the commit. Messages are published in the order they were added.
    pub fn send(mut self, record: &Record<'_>) -> Self {
        self.parts.add_record(record);
        self
    }

    /// Copies a message to [schedule](crate::Publisher::schedule) at the commit. See [timers](crate::guide::publishing#timers).
    pub fn schedule(mut self, record: &Record<'_>, when: DeliveryTime) -> Self {
        let timer = Timer::schedule(None, record, when);
        self.parts.timers.push(timer);
        self
    }

    /// Like [`schedule`](Self::schedule), but [replaces](crate::Publisher::schedule_named) the delayed message with this name.
    pub fn schedule_named(mut self, name: &str, record: &Record<'_>, when: DeliveryTime) -> Self {
        let timer = Timer::schedule(Some(name), record, when);
        self.parts.timers.push(timer);
        self
    }

    /// Cancels a delayed message at the commit, unless it is already published.
    pub fn cancel(mut self, delayed: &ScheduledMessage) -> Self {
        let timer = Timer::Cancel(*delayed);
        self.parts.timers.push(timer);
        self
    }

    /// Cancels the delayed message with this name at the commit, if there is one.
    pub fn cancel_named(mut self, name: &str) -> Self {
        let timer = Timer::CancelNamed(name.to_owned());
        self.parts.timers.push(timer);
        self
    }

    /// Executes the transaction if all its conditions hold.
    ///
    /// Blocks for two round trips, or [one](crate::guide::state#outbox) on a busy outbox. The total, including any wait
    /// for an unreachable server, is limited by `publish_timeout` (default 5 s). The transaction is never executed twice.
    ///
    /// # Errors
    ///
    /// - Before sending: [`ErrorKind::Argument`] if the transaction is empty, a command is not allowed, a key is in
    ///   another slot, or a timer has an invalid name or time; [`ErrorKind::TooLarge`] for an oversized message;
    ///   [`ErrorKind::Config`] for a message or timer on a packed topic or
    ///   [in a transactional handler](crate::Publisher#in-a-transactional-handler); [`ErrorKind::TopicFull`] if a
    ///   partition or the server is full.
    /// - [`Outcome::NotApplied`](crate::Outcome::NotApplied): the transaction was not sent,
    ///   or Redis rejected it. A rejection has the code and key of the first rejected command.
    /// - [`Outcome::Unknown`](crate::Outcome::Unknown): the connection failed or timed out after the
    ///   commands had begun to be sent. Read the state to find
    ///   out whether the transaction ran.
    /// - [`ErrorKind::NotDurable`]: the wait for replicas or disk failed.
    /// - [`Outcome::Applied`](crate::Outcome::Applied): a command failed during `EXEC`, for example
    ///   with `WRONGTYPE`, and the others were not rolled back. [`Error::partial_failure`] lists the
    ///   messages that were published.
    pub fn commit(self) -> Result<CommitResult> {
        if let Some(method) = self.parts.handler_method() {
            let context = self.outbox.context();
            let messages = self.parts.messages.len() + self.parts.scheduled();
            let allowed = context.refuse_in_transaction(method);
            allowed.inspect_err(|e| count_failed(&context.counts, e, messages))?;
        }
        self.commit_in_any_handler()
    }

    /// Like [`commit`](Self::commit), for a write that a handler's transaction cannot replace.
    pub(super) fn commit_in_any_handler(self) -> Result<CommitResult> {
        let Self { outbox, parts } = self;
        let context = &outbox.writers.context;
        let messages = parts.messages.len() + parts.scheduled();
        let _timer = (messages > 0).then(|| context.counts.time_call());

        let commit = if messages == 0 {
            outbox.commit(&parts)
        } else {
            context.with_span(parts.records(), || outbox.commit(&parts), error_of)
        };
        let commit = commit.map_err(|e| {
            let e = match e.key() {
                Some(_) => e,
                None => e.with_key(&context.topic.name),
            };
            context.target.add_context(e.with_operation("outbox"))
        });
        if let Err(e) = &commit {
            count_failed(&context.counts, e, messages);
        }
        commit
    }
}

/// Counts the messages of a failed transaction, except those that were published.
fn count_failed(counts: &PublishCounts, e: &Error, messages: usize) {
    match e.partial_failure() {
        None => {
            for _ in 0..messages {
                counts.count_failure(e);
            }
        }
        Some(partial) => {
            let unpublished = partial.published.iter().filter(|id| id.is_none()).count();
            counts.add(PublishCounter::Refused, unpublished as u64);
            if unpublished > 0 {
                counts.record_error(e);
            }
        }
    }
}

/// Collects the reads, commands and messages of one attempt of [`Outbox::update`].
#[derive(Debug)]
pub struct Update(Transaction);

impl Update {
    /// Like [`Outbox::read`], but the update commits only if the reply is unchanged at that time.
    ///
    /// The reply does not reflect commands added to this update.
    ///
    /// A new order of a set or hash is not a change, so use `HGETALL` instead of pairing `HKEYS` with `HVALS`.
    /// A script must sort such a reply itself.
    ///
    /// # Errors
    ///
    /// See [`Outbox::read`].
    pub fn read(&mut self, command: &Command) -> Result<Reply> {
        let reply = self.0.outbox.read(command)?;
        let unchanged = Condition::unchanged(command.clone(), reply.clone());
        self.0.parts.conditions.push(unchanged);
        Ok(reply)
    }

    /// Adds a command to run at the commit.
    pub fn command(&mut self, command: Command) -> &mut Self {
        self.0.parts.commands.push(command);
        self
    }

    /// Copies a message to publish at the commit.
    pub fn send(&mut self, record: &Record<'_>) -> &mut Self {
        self.0.parts.add_record(record);
        self
    }

    /// Copies a message to [schedule](crate::Publisher::schedule) at the commit. See [timers](crate::guide::publishing#timers).
    pub fn schedule(&mut self, record: &Record<'_>, when: DeliveryTime) -> &mut Self {
        let timer = Timer::schedule(None, record, when);
        self.0.parts.timers.push(timer);
        self
    }

    /// Like [`schedule`](Self::schedule), but [replaces](crate::Publisher::schedule_named) the delayed message with this name.
    pub fn schedule_named(
        &mut self,
        name: &str,
        record: &Record<'_>,
        when: DeliveryTime,
    ) -> &mut Self {
        let timer = Timer::schedule(Some(name), record, when);
        self.0.parts.timers.push(timer);
        self
    }

    /// Cancels a delayed message at the commit, unless it is already published.
    pub fn cancel(&mut self, delayed: &ScheduledMessage) -> &mut Self {
        let timer = Timer::Cancel(*delayed);
        self.0.parts.timers.push(timer);
        self
    }

    /// Cancels the delayed message with this name at the commit, if there is one.
    pub fn cancel_named(&mut self, name: &str) -> &mut Self {
        let timer = Timer::CancelNamed(name.to_owned());
        self.0.parts.timers.push(timer);
        self
    }

    /// Returns `false` on a conflict. Commits even without writes, to check that the reads were
    /// consistent with each other.
    fn commit(self) -> Result<bool> {
        if self.0.parts.is_empty() {
            return Ok(true);
        }
        Ok(self.0.commit()? != CommitResult::ConditionFailed)
    }
}
