//! Tells a caller that the handler has failed, once the error policy has decided what follows.

use std::time::Duration;

use super::{EXPIRY_MARGIN, Replier, first_id, reason_record};
use crate::{
    base::unwind,
    handler::{Failure, NextAction},
    message::Message,
    request::answers::Answer,
    wire::{ReplyStatus, RequestHeader},
};

impl Replier {
    /// Sends a failure to the caller, unless the retry after `delay` is in time. `None` means that there is no retry.
    ///
    /// Returns the time after which a retry is skipped, or `None` if the message is not a request or the time is unknown.
    #[cold]
    pub(crate) fn report_failure(
        &self,
        message: &Message<'_>,
        failure: &Failure,
        next: NextAction,
        delay: Option<Duration>,
    ) -> Option<Duration> {
        let request = RequestHeader::find(message.headers()).ok()??;
        // An old reading is enough here, and the failure may be an outage.
        let now = self.backend.now(message.id(), Duration::MAX).ok()?;
        let Some(time_left) = now.time_left(&request, first_id(message, &request)) else {
            return Some(EXPIRY_MARGIN);
        };

        if delay.is_none_or(|delay| delay >= time_left) {
            let record = reason_record(unwind::safe_to_string(failure));
            let answer = Answer::Failure {
                retry: message.retry_id(),
                has_dead_letter: matches!(next, NextAction::DeadLetter(_)),
            };
            let _ = self.with_entry(message, &request, ReplyStatus::Failed, &record, |reply| {
                self.send(message, &request, &reply, answer, None, time_left);
                Ok(())
            });
        }
        Some(time_left.saturating_add(EXPIRY_MARGIN))
    }
}
