//! Wraps the calls of a transactional reply handler, and decides when their transaction must commit.

use std::{ops::ControlFlow, sync::atomic::Ordering::Relaxed, time::Duration};

use super::{MAX_CLOCK_AGE, Replier, find_request, first_id, to_reply};
use crate::{
    base::log,
    handler::HandlerResult,
    message::Message,
    publisher::Record,
    request::answers::{Answer, RequestKey},
    state::{CommitTerms, HandlerTransaction},
    wire::{ReplyStatus, StreamId},
};

/// The calls that a transactional lane makes.
pub(crate) struct Transactional<'a>(pub(super) &'a Replier);

impl Transactional<'_> {
    /// Like [`Replier::handle`], but adds the reply to the transaction. A rejection replaces the effects of the call.
    ///
    /// Replies are not remembered. One is lost only together with its effects, and the request must then run again.
    pub(crate) fn transact<'r>(
        &self,
        message: &Message<'_>,
        transaction: &mut HandlerTransaction<'_>,
        handle: impl FnOnce(&mut HandlerTransaction<'_>) -> HandlerResult<Record<'r>>,
    ) -> HandlerResult {
        let Some(request) = find_request(message)? else {
            // Nothing shows how long this call takes.
            transaction.backend().commit_replies()?;
            message.set_time_left(None);
            return handle(transaction).map(drop);
        };
        let ControlFlow::Continue(time_left) = self.0.admit(message, &request)? else {
            return Ok(());
        };

        let (result, _) = self
            .0
            .time_call(message.id(), time_left, || to_reply(handle(transaction)));
        let (status, record) = result?;

        // The guard would refuse a late request too, but together with the other messages of its transaction.
        let now = self.0.backend.now(message.id(), Duration::MAX)?;
        let deadline_us = now.deadline_us(&request, first_id(message, &request));
        let deadline_us = deadline_us.filter(|deadline_us| now.latest_us < *deadline_us);
        if status == ReplyStatus::Rejected || deadline_us.is_none() {
            transaction.backend().discard_writes()?;
        }
        let Some(deadline_us) = deadline_us else {
            return self.0.skip(message);
        };

        let terms = CommitTerms {
            request: RequestKey::new(&request).0,
            deadline_us,
        };
        let added = self
            .0
            .with_entry(message, &request, status, &record, |mut reply| {
                reply.is_transactional = true;
                reply.is_sealed = true;
                self.0
                    .backend
                    .add(request.stream, &reply, terms, transaction)
            });
        Ok(added?)
    }

    /// Returns whether a transaction must commit before its next call. `deadline_us` is the first deadline of its
    /// requests, and its first reply has `waited`.
    pub(crate) fn must_commit(&self, id: StreamId, deadline_us: u64, waited: Duration) -> bool {
        let now = self.0.backend.now(id, Duration::MAX);
        let left_us = now.map_or(0, |now| deadline_us.saturating_sub(now.latest_us));
        self.0
            .pace
            .lock()
            .must_commit(Duration::from_micros(left_us), waited)
    }

    /// Records a commit of this many `replies`.
    pub(crate) fn on_commit(&self, replies: usize, took: Duration) {
        self.0.counts().answered.fetch_add(replies as u64, Relaxed);
        self.0.pace.lock().commits.record(took);
    }

    /// Skips the `requests` of a refused commit from now on. A caller can cancel one before its deadline, and this
    /// client's reading of the clock can lag.
    pub(crate) fn on_refused_commit(&self, requests: &[(u64, bool)]) {
        for &(request, is_committed) in requests {
            let answer = if is_committed {
                log::warn_throttled!(
                    self.0.repeat_log.lock(),
                    "skipped a request that is already committed (event=request_repeated {}){suppressed}; if this repeats, \
                     check that only one consumer of the topic has a transactional reply handler",
                    self.0.env
                );
                Answer::Reply
            } else {
                self.0.pace.lock().record_miss();
                Answer::Refused
            };
            let key = RequestKey(request);
            self.0.sending().remember(key, answer, MAX_CLOCK_AGE);
        }
    }
}
