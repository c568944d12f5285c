//! Counts and logs handler failures and dead letters, with one throttle per kind of record.

use std::{
    fmt,
    slice::EscapeAscii,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Instant,
};

use super::dead_letter::{FailedMessage, StoredDeadLetter};
use crate::{
    base::{LogThrottle, Suppressed, lock::Mutex, log, unwind},
    consumer::lane::control::Control,
    error::Error,
    handler::{Failure, NextAction},
    message::{IndexEntry, MAX_LOGGED_TYPE_BYTES},
    metrics::{Cause, ErrorAction, Fault, LaneCounter},
    wire::DeadLetterReason,
};

/// The workers of a lane share its throttles.
pub(crate) type SharedFailureLog = Arc<Mutex<FailureLog>>;

#[derive(Default)]
pub(crate) struct FailureLog {
    failure: LogThrottle,
    failure_at_stop: LogThrottle,
    skip: LogThrottle,
    dead_letter: LogThrottle,
    dropped: LogThrottle,
    eviction: LogThrottle,
    recovery: LogThrottle,
    no_room: LogThrottle,
}

impl FailureLog {
    /// Logs a handler failure and the action taken. Throttled records are logged at debug level.
    pub(crate) fn report_failure(
        &mut self,
        control: &Control,
        failure: &Failure,
        bytes: &[u8],
        records: &[IndexEntry],
        next: NextAction,
        attempt: u32,
    ) {
        let (action_text, event) = match next {
            NextAction::Continue => (
                "skipped (on_error discard does not retry)",
                "event=message_skipped",
            ),
            NextAction::Defer(_) | NextAction::ScheduleRetry(_, Some(_)) => (
                "retrying after the requested delay (if the service is overloaded, set or lower rate_limit)",
                "event=message_deferred",
            ),
            NextAction::RetryWithBackoff => (
                "retrying with backoff (if the message is at fault, return the error with or_dead_letter)",
                "event=message_retrying",
            ),
            NextAction::ScheduleRetry(..) => ("retrying later", "event=message_retrying"),
            NextAction::Split => ("retrying one message at a time", "event=message_retrying"),
            NextAction::DeadLetter(_) => ("dead-lettering", ""),
            NextAction::Block => ("blocked until a retry succeeds", "event=partition_blocked"),
            NextAction::StopPartition => (
                "stopping the partition without advancing the position",
                "event=handler_stops_partition",
            ),
            NextAction::Fail => (
                "stopping the consumer (on_error fail) without advancing the position",
                "event=handler_stops_consumer",
            ),
        };

        // Throttle skips separately so that a retry cannot hide a skipped message.
        let suppressed = match next {
            NextAction::Continue => self.skip.permit(),
            NextAction::DeadLetter(_) => None, // Logged once the dead letter is stored.
            _ => self.failure.permit(),
        };
        let level = match next {
            NextAction::StopPartition | NextAction::Fail => log::Level::Error,
            _ if suppressed.is_none() => log::Level::Debug,
            NextAction::Continue | NextAction::Block => log::Level::Error,
            _ => log::Level::Warn,
        };

        let message_type = logged_type(&records[0], bytes);
        log::log!(
            level,
            "handler failed, {action_text}: {}: {} \
             ({event} {control} id={} type={message_type} attempt={attempt}){}",
            failure.type_name(),
            unwind::safe_to_string(failure),
            Ids(records),
            Suppressed(suppressed.unwrap_or(0)),
        );
    }

    /// Logs a failure to which the error policy does not apply, because the lane is stopping.
    pub(super) fn report_failure_at_stop(
        &mut self,
        control: &Control,
        failure: &Failure,
        records: &[IndexEntry],
    ) {
        log::warn_throttled!(
            self.failure_at_stop,
            "handler failed during a stop or handover, so the error policy does not apply: {} \
             (event=result_discarded {control} id={}){suppressed}; if this repeats, let the consumer run longer",
            unwind::safe_to_string(failure),
            Ids(records)
        );
    }

    /// Counts and logs a stored dead letter. Throttled records are logged at debug level.
    pub(crate) fn report_dead_letter(
        &mut self,
        control: &Control,
        bytes: &[u8],
        message: &FailedMessage<'_>,
        stored: StoredDeadLetter,
        attempt: u32,
    ) {
        if stored.is_dropped() {
            return self.report_dropped(control, bytes, message);
        }

        let letter = stored.id;
        let trimmed = stored.trimmed;
        let record = message.record;
        let failures = message.failures;
        let reason = explain(message.reason(), attempt);
        control.stats().add(LaneCounter::DeadLettered, 1);
        control
            .stats()
            .add(LaneCounter::DeadLettersEvicted, trimmed);

        if trimmed > 0
            && let Some(suppressed) = self.eviction.permit_weighted(trimmed)
        {
            log::error!(
                "oldest dead letters were permanently deleted to make room \
                 (event=dead_letters_evicted {control} count={}); replay or delete the \
                 remaining ones, or raise dead_letters_max_len",
                trimmed + suppressed
            );
        }

        let permit = self.dead_letter.permit();
        let level = match permit {
            Some(_) => log::Level::Error,
            None => log::Level::Debug,
        };
        let message_type = logged_type(&record, bytes);
        let topic = &control.spec().topic;
        let consumer = &control.spec().consumer;
        let commands = &control.env().key_names.commands;
        log::log!(
            level,
            "message dead-lettered {reason}: {} (event=message_dead_lettered {control} id={} \
             type={message_type} dead_letter={letter} attempt={attempt}){}; inspect it with `{}`, then replay or \
             delete it",
            failures.error,
            record.id,
            Suppressed(permit.unwrap_or(0)),
            commands.build(
                &format!("dead-letters show {{T}} {{C}} {letter}"),
                topic,
                consumer
            ),
        );
    }

    /// Counts and logs a failed request for whose dead letter there was no room.
    fn report_dropped(&mut self, control: &Control, bytes: &[u8], message: &FailedMessage<'_>) {
        if let Some(counts) = control.env().counters.replies.get() {
            counts.dropped.fetch_add(1, Relaxed);
        }
        log::error_throttled!(
            self.dropped,
            "request failed, and was dropped because requests have no more room in the dead letters: {} \
             (event=request_dropped {control} id={} type={}){suppressed}; delete dead letters, or raise \
             dead_letters_max_len or maxmemory",
            message.failures.error,
            message.record.id,
            logged_type(&message.record, bytes)
        );
    }

    /// Reports a worker's message whose dead letter does not fit, and which waits without that worker.
    pub(super) fn report_no_room(&mut self, control: &Control, e: &Error) {
        let errors = &control.env().counters.errors;
        errors.count(ErrorAction::Transport, e.kind().name());
        control
            .stats()
            .block(Fault::new(Cause::DeadLetters, None, e));
        log::error_throttled!(
            self.no_room,
            "request failed, retrying: {e} (event=read_failed {control}){suppressed}"
        );
    }

    /// Allows the next failure to be logged at once. This is throttled too, because a flaky dependency recovers often.
    pub(crate) fn report_unblocked(&mut self, control: &Control, attempts: u32, since: Instant) {
        if self.recovery.permit().is_some() {
            self.failure.reset();
            let time = since.elapsed().as_secs_f64();
            log::info!("partition recovered after {attempts} attempts and {time:.1} s ({control})");
        }
    }

    /// Logs how many skips and dead letters the throttles have suppressed since their last record.
    pub(crate) fn flush(&mut self, control: &Control) {
        let suppressed = self.skip.take_suppressed();
        if suppressed > 0 {
            log::warn!(
                "more failed handler calls were skipped since the last report \
             (event=skips_suppressed {control} count={suppressed})"
            );
        }

        let suppressed = self.dead_letter.take_suppressed();
        if suppressed > 0 {
            log::warn!(
                "more messages were dead-lettered since the last report \
             (event=dead_letters_suppressed {control} count={suppressed})"
            );
        }
    }
}

/// Updates the metrics after a failure of this many `messages`.
pub(super) fn record_failure(
    control: &Control,
    messages: usize,
    failure: &Failure,
    next: NextAction,
    skipped: usize,
) {
    let stats = control.stats();
    stats.record_error(|| unwind::safe_to_string(failure));
    count_failure(control, next.error_action(), failure);
    if skipped > 0 {
        stats.record_skipped(skipped as u64);
    }

    // A block is reported by the lane's state, and ends with the first success. After a split, each message counts
    // if it fails alone.
    if !matches!(next, NextAction::Block | NextAction::Split) {
        control.spec().failure_rate.record(messages);
    }
}

#[cold]
pub(super) fn count_failure(control: &Control, error_action: ErrorAction, failure: &Failure) {
    control.stats().add(LaneCounter::Failures, 1);
    let errors = &control.env().counters.errors;
    errors.count(error_action, failure.type_name());
}

/// Returns the message type, shortened because a publisher can make it any length.
fn logged_type<'a>(record: &IndexEntry, bytes: &'a [u8]) -> EscapeAscii<'a> {
    let name = record.message_type.of(bytes);
    name[..name.len().min(MAX_LOGGED_TYPE_BYTES)].escape_ascii()
}

/// Displays a message ID, or `first..last` for several.
pub(crate) struct Ids<'a>(pub(crate) &'a [IndexEntry]);

impl fmt::Display for Ids<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            [only] => write!(f, "{}", only.id),
            [first, .., last] => write!(f, "{}..{}", first.id, last.id),
            [] => Ok(()),
        }
    }
}

/// Completes the phrase "message dead-lettered".
fn explain(reason: DeadLetterReason, attempt: u32) -> &'static str {
    match reason {
        DeadLetterReason::Retries if attempt <= 1 => {
            "after one failure, because no retry is allowed or the retry budget is spent"
        }
        DeadLetterReason::Retries => "after its last retry",
        DeadLetterReason::Deliveries => "at max_deliveries",
        DeadLetterReason::Handler => "because its failure is permanent",
        DeadLetterReason::Malformed | DeadLetterReason::PayloadMissing => {
            "because it cannot be read"
        }
        DeadLetterReason::Operator => "on request",
    }
}
