//! One attempt of a read-decide-commit cycle.

use super::{
    CommitResult, Transaction,
    command::{Command, Reply},
    condition::Condition,
};
use crate::{error::Result, publisher::Record};

/// Collects the reads, commands and messages of one attempt of [`Outbox::update`](super::Outbox::update).
#[derive(Debug)]
pub struct Update(pub(super) Transaction);

impl Update {
    /// Like [`Outbox::read`](super::Outbox::read), but the update commits only if the reply is unchanged at that time.
    ///
    /// The reply does not reflect commands added to this update.
    ///
    /// # Errors
    ///
    /// See [`Outbox::read`](super::Outbox::read).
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

    /// Returns `false` on a conflict. Commits even without writes, to check that the reads were
    /// consistent with each other.
    pub(super) fn commit(self) -> Result<bool> {
        Ok(self.0.parts.is_empty() || self.0.commit()? != CommitResult::ConditionFailed)
    }
}
