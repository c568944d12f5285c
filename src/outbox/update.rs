//! One attempt of a read-decide-commit cycle.

use std::fmt;

use super::{
    CommitResult, Outbox,
    command::{Command, Reply},
    condition::Condition,
    transaction::TransactionParts,
};
use crate::{error::Result, producer::Record};

/// Collects the reads, commands and messages of one attempt of [`Outbox::update`].
pub struct Update {
    outbox: Outbox,
    parts: TransactionParts,
}

impl Update {
    pub(super) fn new(outbox: Outbox) -> Self {
        Self {
            outbox,
            parts: TransactionParts::default(),
        }
    }

    /// Like [`Outbox::read`], but the update commits only if the reply is unchanged at that time.
    ///
    /// The reply does not reflect commands added to this update.
    ///
    /// # Errors
    ///
    /// See [`Outbox::read`].
    pub fn read(&mut self, command: &Command) -> Result<Reply> {
        let reply = self.outbox.read(command)?;
        let unchanged = Condition::unchanged(command.clone(), reply.clone());
        self.parts.conditions.push(unchanged);
        Ok(reply)
    }

    /// Adds a command to run at the commit.
    pub fn command(&mut self, command: Command) -> &mut Self {
        self.parts.commands.push(command);
        self
    }

    /// Copies a message to publish at the commit.
    pub fn send(&mut self, record: &Record<'_>) -> &mut Self {
        self.parts.add_record(record);
        self
    }

    /// Returns `false` on a conflict. Commits even without writes, to check that the reads were
    /// consistent with each other.
    pub(super) fn commit(self) -> Result<bool> {
        let mut transaction = self.outbox.transaction();
        transaction.parts = self.parts;
        Ok(transaction.parts.is_empty() || transaction.commit()? != CommitResult::ConditionFailed)
    }
}

impl fmt::Debug for Update {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Update")
            .field("conditions", &self.parts.conditions)
            .field("commands", &self.parts.commands)
            .finish_non_exhaustive()
    }
}
