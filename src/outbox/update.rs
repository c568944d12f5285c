//! One attempt of a read-decide-commit cycle.

use std::{fmt, time::Duration};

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
    conditions: Vec<Condition>,
    commands: Vec<Command>,
    messages: Vec<OwnedRecord>,
}

impl Update {
    pub(super) fn new(outbox: Outbox) -> Self {
        Self {
            outbox,
            conditions: Vec::new(),
            commands: Vec::new(),
            messages: Vec::new(),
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
        let expected = reply.clone();
        let unchanged = Condition::check(command.clone(), move |reply| *reply == expected);
        self.conditions.push(unchanged);
        Ok(reply)
    }

    /// Adds a command to run at the commit.
    pub fn command(&mut self, command: Command) -> &mut Self {
        self.commands.push(command);
        self
    }

    /// Copies a message to publish at the commit.
    pub fn publish(&mut self, message: &Record<'_>) -> &mut Self {
        self.messages.push(OwnedRecord::new(message));
        self
    }

    /// Returns `false` on a conflict. Commits even without writes, to check that the reads were
    /// consistent with each other.
    pub(super) fn commit(self) -> Result<bool> {
        let mut transaction = self.outbox.transaction();
        transaction.parts = TransactionParts {
            conditions: self.conditions,
            commands: self.commands,
            messages: self.messages.iter().map(OwnedRecord::as_record).collect(),
        };
        Ok(transaction.parts.is_empty() || transaction.commit()? != CommitResult::ConditionFailed)
    }
}

impl fmt::Debug for Update {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Update")
            .field("conditions", &self.conditions)
            .field("commands", &self.commands)
            .finish_non_exhaustive()
    }
}

/// A copy of a record, which outlives the local variables of the caller's closure.
struct OwnedRecord {
    key: Vec<u8>,
    message_type: Vec<u8>,
    body: Vec<u8>,
    correlation_id: Vec<u8>,
    traceparent: Option<Vec<u8>>,
    headers: Vec<(Vec<u8>, Vec<u8>)>,
    partition: Option<u32>,
    dedupe: Option<(Vec<u8>, Duration)>,
    max_attempts: Option<u32>,
}

impl OwnedRecord {
    fn new(m: &Record<'_>) -> Self {
        Self {
            key: m.key.into(),
            message_type: m.message_type.into(),
            body: m.body.into(),
            correlation_id: m.correlation_id.into(),
            traceparent: m.traceparent.map(Vec::from),
            headers: m
                .headers
                .iter()
                .map(|&(n, v)| (n.into(), v.into()))
                .collect(),
            partition: m.partition,
            dedupe: m.dedupe.map(|dedupe| (dedupe.id.into(), dedupe.ttl)),
            max_attempts: m.max_attempts,
        }
    }

    fn as_record(&self) -> Record<'_> {
        let record = Record {
            key: &self.key,
            message_type: &self.message_type,
            body: &self.body,
            correlation_id: &self.correlation_id,
            traceparent: self.traceparent.as_deref(),
            headers: self.headers.iter().map(|(n, v)| (&n[..], &v[..])).collect(),
            partition: self.partition,
            dedupe: None,
            max_attempts: self.max_attempts,
        };
        match &self.dedupe {
            Some((id, ttl)) => record.dedupe(id, *ttl),
            None => record,
        }
    }
}
