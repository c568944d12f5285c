//! The failures of a transactional handler that do not end its transaction.
//!
//! If the policy skips or dead-letters a message at once, the failure *joins* the transaction, which continues with the
//! next message. It is counted and logged only after the commit, because a conflict repeats the call.

use std::sync::atomic::Ordering::Relaxed;

use super::{
    dead_letter::{FailedMessage, FailureSummary, StoredDeadLetter},
    failure_log::{SharedFailureLog, record_failure},
};
use crate::{
    consumer::lane::{control::Control, read::batch::FetchedBatch},
    handler::{Failure, FailureDecision},
    message::{Message, MessageContext},
    net::signals::{LOST, REBUILD},
};

/// The attempts of a transaction's first message.
pub(super) trait Attempts {
    /// Returns the decision for the failure of the message at `index`, and the summary for its dead letter. Returns `None`
    /// unless the message is skipped or dead-lettered.
    fn decide_final(
        &self,
        policy: &JoinPolicy<'_>,
        index: usize,
        failure: &mut Failure,
    ) -> Option<(FailureDecision, Option<FailureSummary>)>;
}

/// A failure after which its message is not called again.
pub(crate) struct FinalFailure {
    index: usize,
    attempt: u32,
    pub(crate) failure: Failure,
    decision: FailureDecision,
    /// Set if the message is dead-lettered.
    summary: Option<FailureSummary>,
}

/// Applies the error policy during a transaction.
pub(crate) struct JoinPolicy<'a> {
    pub(crate) batch: &'a FetchedBatch,
    pub(crate) control: &'a Control,
    pub(super) context: &'a MessageContext,
    pub(super) log: &'a SharedFailureLog,
    /// The index of the transaction's first message.
    pub(super) first: usize,
    pub(super) attempts: &'a dyn Attempts,
}

impl JoinPolicy<'_> {
    /// Applies the policy to the failure of the message at `index`. Returns the failure if it must end the transaction.
    pub(crate) fn judge(
        &self,
        index: usize,
        mut failure: Failure,
    ) -> Result<FinalFailure, Failure> {
        let Self {
            control, context, ..
        } = *self;
        if control.has_signal(REBUILD | LOST) || context.is_interrupted() || context.was_suspended()
        {
            return Err(failure);
        }

        let Some((decision, summary)) = self.attempts.decide_final(self, index, &mut failure)
        else {
            return Err(failure);
        };
        Ok(FinalFailure {
            index,
            attempt: context.attempt.load(Relaxed),
            failure,
            decision,
            summary,
        })
    }

    /// Returns the message of `failed`, if it is dead-lettered.
    pub(crate) fn dead_message<'a>(&self, failed: &'a FinalFailure) -> Option<FailedMessage<'a>> {
        let Self { batch, context, .. } = *self;
        let summary = failed.summary.as_ref()?;
        Some(FailedMessage::new(
            batch,
            self.control,
            context,
            failed.index,
            summary,
            None,
        ))
    }

    /// Counts and logs the failures of a committed transaction. `stored` has their dead letters, in order.
    pub(crate) fn report(
        &self,
        failures: &[FinalFailure],
        mut stored: impl Iterator<Item = StoredDeadLetter>,
    ) {
        let control = self.control;
        let bytes = self.batch.bytes();
        for failed in failures {
            let FinalFailure {
                attempt, decision, ..
            } = *failed;
            let records = &self.batch.records()[failed.index..][..1];
            if let Some(replier) = control.resources().replier() {
                let message = Message::new(bytes, &records[0], self.context);
                replier
                    .failures()
                    .report(&message, &failed.failure, decision.next);
            }

            let log = &mut self.log.lock();
            record_failure(
                control,
                records.len(),
                &failed.failure,
                decision.next,
                decision.finished,
            );
            log.report_failure(
                control,
                &failed.failure,
                bytes,
                records,
                decision.next,
                attempt,
            );

            if let Some(message) = self.dead_message(failed)
                && let Some(stored) = stored.next()
            {
                log.report_dead_letter(control, bytes, &message, stored, attempt);
            }
            control.report_recovery();
        }
    }
}
