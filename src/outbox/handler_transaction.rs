//! The transaction that a transactional handler receives.

use std::fmt;

use super::command::{Command, Reply};
use crate::{error::Result, producer::Record};

/// Executes the calls of a [`HandlerTransaction`]: a lane, or the test consumer.
pub(crate) trait TransactionBackend {
    fn read(&mut self, command: &Command) -> Result<Reply>;
    fn command(&mut self, command: &Command) -> Result<()>;
    fn send(&mut self, topic: &str, record: &Record<'_>) -> Result<()>;
}

/// The reads, commands and outputs of one message in a
/// [transactional handler](crate::consumer::ConsumerBuilder::transactional_handler).
///
/// Commands and outputs are buffered. If the handler succeeds, they are committed in order, together with the consumer's
/// progress. If it fails or panics, they are discarded.
///
/// If a call fails because of a conflict, an outage, a missing permission, a full or unsupported topic, or a key in
/// another cluster slot, the handler's result is ignored and the message is delivered again without using an attempt.
pub struct HandlerTransaction<'a> {
    backend: &'a mut dyn TransactionBackend,
    state_prefix: &'a str,
}

impl<'a> HandlerTransaction<'a> {
    pub(crate) fn new(backend: &'a mut dyn TransactionBackend, state_prefix: &'a str) -> Self {
        Self {
            backend,
            state_prefix,
        }
    }

    /// Returns a key in the transaction's cluster slot. It equals the [`state_key`](super::Outbox::state_key) of the
    /// consumer's topic.
    pub fn state_key(&self, name: impl AsRef<[u8]>) -> Vec<u8> {
        [self.state_prefix.as_bytes(), name.as_ref()].concat()
    }

    /// Runs a read-only command. If its reply changes before the commit, the handler is called again.
    ///
    /// The reply includes the writes of earlier messages, but not those of this message. Blocks for one round trip,
    /// and for a commit if an earlier message of the batch has written the key. Each takes at most `publish_timeout`.
    /// Name every key with [`Command::key`], because only those are watched for other writers.
    ///
    /// # Errors
    ///
    /// Fails like [`Outbox::read`](super::Outbox::read), except that any key is allowed outside a cluster.
    pub fn read(&mut self, command: &Command) -> Result<Reply> {
        command.check_read_only()?;
        command.check_watchable()?;
        self.backend.read(command)
    }

    /// Adds a command. Name every key that it writes with [`Command::key`], so that later reads see the write.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`](crate::ErrorKind::Argument) if the command blocks or changes the connection.
    /// Also fails if a key is in another cluster slot.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "the same signature as in `Transaction` and `Update`"
    )]
    pub fn command(&mut self, command: Command) -> Result<()> {
        command.check()?;
        self.backend.command(&command)
    }

    /// Adds a message to publish to `topic`.
    ///
    /// Blocks only to create the topic on first use and to measure its backlog, for at most `publish_timeout`.
    ///
    /// # Errors
    ///
    /// Fails if the message is invalid or has a dedupe ID, or if the topic is full or in another cluster slot.
    pub fn send(&mut self, topic: &str, record: &Record<'_>) -> Result<()> {
        self.backend.send(topic, record)
    }
}

impl fmt::Debug for HandlerTransaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandlerTransaction").finish_non_exhaustive()
    }
}
