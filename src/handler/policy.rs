//! Decides how to handle a failed handler call. The decision is a pure function of the error
//! policy, the requested action and the handler's progress; the lane executes it.

use std::time::Duration;

use super::failure::Action;
use crate::{config::OnError, metrics::ErrorAction, wire::DeadLetterReason};

/// What the library knows about the cause of a failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FailureCause {
    /// The cause is unknown. It can be the message or a dependency of the handler.
    Handler,
    /// A request of this library had no effect, and may succeed at any moment.
    Outage,
    /// Another error of this library that the message has not caused, such as a missing permission.
    Environment,
    /// The entry is malformed or lacks its payload.
    InvalidEntry,
    /// A request of this library has failed after taking effect, so a retry would repeat the effect.
    Applied,
    /// The message has reached `max_deliveries`.
    Crashes,
}

/// A failed handler call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedCall {
    pub(crate) policy: OnError,
    /// Whether the consumer is a live reader.
    pub(crate) is_live: bool,
    pub(crate) cause: FailureCause,
    /// The action requested by the failure or by the `classify` hook.
    pub(crate) action: Option<Action>,
    /// Number of messages passed to the handler.
    pub(crate) delivered: usize,
    /// Number of messages the handler marked as done, if it marked any. Always `None` for message
    /// handlers.
    pub(crate) done: Option<usize>,
    /// Whether one mark has covered several messages, so that the failed step may have had several too.
    pub(crate) is_chunked: bool,
    /// Retries of the failed message so far, under the dead-letter or retry policy.
    pub(crate) attempts: u32,
    /// The limit for `attempts`.
    pub(crate) max_retries: u32,
    /// Whether the message may be deferred out of order.
    pub(crate) out_of_order: bool,
}

impl FailedCall {
    /// Returns the action that applies.
    fn effective_action(&self) -> Action {
        use FailureCause::{Applied, Environment, InvalidEntry, Outage};

        let requested = match self.action {
            // A live reader cannot store a dead letter, and no operator can move it past an invalid entry.
            Some(Action::DeadLetter) if self.is_live => None,
            Some(Action::NeverSkip) if self.is_live && self.cause == InvalidEntry => None,
            action => action,
        };
        let policy_stops = matches!(self.policy, OnError::StopPartition | OnError::Fail);
        match (requested, self.cause) {
            (None | Some(Action::NeverSkip), Outage | Environment) => Action::Block,
            (Some(Action::NeverSkip), _) if policy_stops => Action::ApplyPolicy,
            // Stopping also keeps the message, but does not call the handler again.
            (Some(Action::Block | Action::NeverSkip), Applied) => Action::Stop,
            (Some(Action::NeverSkip), _) => Action::Block,
            (None, _) => Action::ApplyPolicy,
            (Some(action), _) => action,
        }
    }

    /// Returns `true` if a retry is pointless or harmful.
    fn is_permanent(&self) -> bool {
        matches!(
            self.cause,
            FailureCause::InvalidEntry | FailureCause::Applied | FailureCause::Crashes
        )
    }

    /// Returns `true` if any of several messages may have caused the failure.
    fn is_ambiguous(&self) -> bool {
        match self.done {
            None => self.delivered > 1,
            Some(done) => self.is_chunked && self.delivered > done + 1,
        }
    }

    /// Returns `true` if a blocked message is retried at a fixed interval, to resume soon after back pressure ends.
    pub(crate) fn skips_backoff(&self) -> bool {
        self.cause == FailureCause::Outage && self.action != Some(Action::Block)
    }

    pub(crate) fn dead_letter_reason(&self) -> DeadLetterReason {
        match (self.cause, self.action) {
            (FailureCause::Crashes, _) => DeadLetterReason::Deliveries,
            (_, Some(Action::DeadLetter)) => DeadLetterReason::Handler,
            _ => DeadLetterReason::Retries,
        }
    }
}

/// The decision for a failure. The position advances past the first `finished` messages; the rest
/// are redelivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FailureDecision {
    pub(crate) finished: usize,
    pub(crate) next: NextAction,
}

/// The action to take after advancing the position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NextAction {
    /// Skip the failed messages, which `finished` includes, and continue.
    Continue,
    /// Redeliver the failed messages one at a time, without a delay.
    Split,
    /// Block the partition and redeliver the remaining messages with backoff.
    Block,
    /// Redeliver the remaining messages after this delay, without using an attempt.
    Defer(Duration),
    /// Redeliver the remaining messages after the dead-letter policy's backoff.
    RetryWithBackoff,
    /// Schedule the next `n` messages for retry and continue. Without a delay, the retry policy's
    /// backoff applies and an attempt is used.
    ScheduleRetry(usize, Option<Duration>),
    /// Dead-letter the next `n` messages and continue. Only [`FailureCause::Applied`] can reject several.
    DeadLetter(usize),
    /// Stop this lane.
    StopPartition,
    /// Stop every consumer and report the error.
    Fail,
}

impl NextAction {
    /// Returns `true` if the message stays unprocessed for an unlimited time.
    pub(crate) fn holds_partition(self) -> bool {
        matches!(self, Self::Block | Self::StopPartition | Self::Fail)
    }

    /// Returns `true` if this lane or another delivers the message again by itself.
    pub(crate) fn retries(self) -> bool {
        !matches!(
            self,
            Self::Continue | Self::DeadLetter(_) | Self::StopPartition | Self::Fail
        )
    }

    /// Returns the metric label for this action.
    pub(crate) fn error_action(self) -> ErrorAction {
        match self {
            Self::Continue => ErrorAction::BestEffort,
            Self::Block => ErrorAction::Block,
            Self::Split | Self::Defer(_) | Self::ScheduleRetry(..) => ErrorAction::Retry,
            Self::RetryWithBackoff | Self::DeadLetter(_) => ErrorAction::DeadLetter,
            Self::StopPartition => ErrorAction::StopPartition,
            Self::Fail => ErrorAction::Fail,
        }
    }
}

pub(crate) fn decide(call: &FailedCall) -> FailureDecision {
    let done = call.done.unwrap_or(0).min(call.delivered);
    let next = match call.effective_action() {
        Action::Block => NextAction::Block,
        Action::Stop => NextAction::StopPartition,
        Action::DeadLetter => dead_letter(call, done),
        Action::RetryAfter(delay) if !call.is_permanent() => defer(call, done, delay),
        Action::RetryAfter(_) | Action::ApplyPolicy | Action::NeverSkip => match call.policy {
            OnError::Discard => NextAction::Continue,
            OnError::StopPartition => NextAction::StopPartition,
            OnError::Fail => NextAction::Fail,
            OnError::DeadLetter if done == call.delivered => NextAction::Continue,
            OnError::DeadLetter if call.attempts < call.max_retries && !call.is_permanent() => {
                NextAction::RetryWithBackoff
            }
            OnError::DeadLetter => dead_letter(call, done),
            OnError::Retry => retry(call, done),
        },
    };

    // Good messages must not be rejected with a bad one, but an effect that was applied must not be repeated either.
    let rejects = matches!(next, NextAction::Continue | NextAction::DeadLetter(_));
    if rejects && call.is_ambiguous() && call.cause != FailureCause::Applied {
        return FailureDecision {
            finished: done,
            next: NextAction::Split,
        };
    }

    let finished = match (next, call.done) {
        // The handler reported no progress, so the whole batch failed.
        (NextAction::Continue, None) => call.delivered,
        (NextAction::Continue, Some(_)) => (done + 1).min(call.delivered),
        _ => done,
    };

    FailureDecision { finished, next }
}

fn defer(call: &FailedCall, done: usize, delay: Duration) -> NextAction {
    if call.out_of_order {
        return for_failed_messages(call, done, |n| NextAction::ScheduleRetry(n, Some(delay)));
    }
    NextAction::Defer(delay)
}

/// Schedules a retry of the failed messages, or dead-letters them if no attempts remain.
fn retry(call: &FailedCall, done: usize) -> NextAction {
    if call.attempts < call.max_retries && !call.is_permanent() {
        return for_failed_messages(call, done, |n| NextAction::ScheduleRetry(n, None));
    }
    dead_letter(call, done)
}

fn dead_letter(call: &FailedCall, done: usize) -> NextAction {
    for_failed_messages(call, done, NextAction::DeadLetter)
}

/// Builds an action from the number of failed messages. Continues if all were marked done.
fn for_failed_messages(
    call: &FailedCall,
    done: usize,
    next: impl FnOnce(usize) -> NextAction,
) -> NextAction {
    match call.done {
        None => next(call.delivered),
        Some(_) if done < call.delivered => next(1),
        Some(_) => NextAction::Continue,
    }
}

#[cfg(test)]
mod tests {
    use super::{NextAction::Split, *};

    const DELAY: Duration = Duration::from_millis(20);

    const CALL: FailedCall = FailedCall {
        policy: OnError::DeadLetter,
        is_live: false,
        cause: FailureCause::Handler,
        action: None,
        delivered: 1,
        done: None,
        is_chunked: false,
        attempts: 0,
        max_retries: 1,
        out_of_order: false,
    };

    fn permanent_if(is_permanent: bool) -> FailedCall {
        let mut call = CALL;
        if is_permanent {
            call.cause = FailureCause::InvalidEntry;
        }
        call
    }

    #[test]
    fn decides_by_cause_and_kind_of_consumer() {
        use Action::{ApplyPolicy, DeadLetter as Dead, NeverSkip};
        use FailureCause::{Applied, Crashes, Environment, Handler, InvalidEntry, Outage};
        use NextAction::{Block, Continue, DeadLetter as Letters, RetryWithBackoff as Again};

        let stopping = FailedCall {
            policy: OnError::StopPartition,
            ..CALL
        };
        let skip = FailedCall {
            policy: OnError::Discard,
            ..CALL
        };
        let live = FailedCall {
            is_live: true,
            ..skip
        };

        #[rustfmt::skip]
        let table = [
            // Columns: consumer, cause, action -> next action.
            // An error of this library blocks, unless an action was requested.
            (CALL,  Outage,       None,              Block),
            (skip,  Environment,  None,              Block),
            (CALL,  Environment,  Some(NeverSkip),   Block),
            (CALL,  Outage,       Some(ApplyPolicy), Again),
            (CALL,  Environment,  Some(Dead),        Letters(1)),
            // An operation that has taken effect is never repeated.
            (CALL,  Applied,      None,              Letters(1)),
            (CALL,  Applied,      Some(Action::RetryAfter(DELAY)), Letters(1)),
            (CALL,  Applied,      Some(Action::Block), NextAction::StopPartition),
            // NeverSkip blocks under every policy that would continue without the message.
            (CALL,  Handler,      Some(NeverSkip),   Block),
            (stopping, Handler,   Some(NeverSkip),   NextAction::StopPartition),
            (skip,  InvalidEntry, Some(NeverSkip),   Block),
            // A live reader has no dead letters and no operator.
            (live,  Handler,      Some(Dead),        Continue),
            (live,  Outage,       Some(Dead),        Block),
            (live,  InvalidEntry, Some(NeverSkip),   Continue),
            (live,  Handler,      Some(NeverSkip),   Block),
            // A poison message is not retried.
            (CALL,  Crashes,      None,              Letters(1)),
            (skip,  Crashes,      None,              Continue),
        ];

        for (consumer, cause, action, next) in table {
            let call = FailedCall {
                cause,
                action,
                ..consumer
            };
            assert_eq!(decide(&call).next, next, "{call:?}");
        }
    }

    #[test]
    fn splits_only_if_the_failed_message_is_unknown() {
        use FailureCause::{Applied, Handler};
        use NextAction::{Continue, DeadLetter as Letters};

        #[rustfmt::skip]
        let table = [
            // Columns: cause, done of 5, chunked -> next action.
            (Handler, None,    false, Split),
            (Handler, Some(2), true,  Split),
            (Handler, Some(2), false, Letters(1)),
            (Handler, Some(4), true,  Letters(1)),
            (Handler, Some(5), true,  Continue),
            (Applied, None,    false, Letters(5)),
        ];

        for (cause, done, is_chunked, next) in table {
            let call = FailedCall {
                cause,
                delivered: 5,
                done,
                is_chunked,
                max_retries: 0,
                ..CALL
            };
            let finished = done.unwrap_or(0);
            assert_eq!(
                decide(&call),
                FailureDecision { finished, next },
                "{call:?}"
            );
        }
    }

    /// Covers every combination of policy, action, progress and handler kind.
    #[test]
    fn decides_skip_block_stop_and_fail() {
        use Action::{ApplyPolicy as Pol, Block as Blk, RetryAfter, Stop};
        use NextAction::{Block, Continue, Defer, Fail, StopPartition as End};
        use OnError::{Discard, Fail as Fl, StopPartition as StopP};

        let m = 1;
        let b = 5; // Messages per call: message handler, batch handler.
        let again = Some(RetryAfter(DELAY));

        #[rustfmt::skip]
        let table = [
            // Columns: policy, action, delivered, done -> finished, next action.
            // The policy decides for a bare `?` and for an explicit skip.
            (Discard,  None,         m, None,    1, Continue),
            (Discard,  Some(Pol),    m, None,    1, Continue),
            (StopP, None,         m, None,    0, End),
            (StopP, Some(Pol),    m, None,    0, End),
            (Fl,    None,         m, None,    0, Fail),
            (Fl,    Some(Pol),    m, None,    0, Fail),
            // Without progress marks, the whole batch fails.
            (Discard,  None,         b, None,    0, Split),
            (StopP, None,         b, None,    0, End),
            (Fl,    None,         b, None,    0, Fail),
            // With progress marks, only the first unfinished message fails.
            (Discard,  None,         b, Some(0), 1, Continue),
            (Discard,  Some(Pol),    b, Some(2), 3, Continue),
            (Discard,  None,         b, Some(4), 5, Continue),
            (Discard,  None,         b, Some(5), 5, Continue),
            (StopP, None,         b, Some(0), 0, End),
            (StopP, None,         b, Some(2), 2, End),
            (StopP, Some(Pol),    b, Some(5), 5, End),
            (Fl,    None,         b, Some(0), 0, Fail),
            (Fl,    None,         b, Some(2), 2, Fail),
            (Fl,    Some(Pol),    b, Some(5), 5, Fail),
            // Block overrides every policy and never skips.
            (Discard,  Some(Blk),    m, None,    0, Block),
            (StopP, Some(Blk),    m, None,    0, Block),
            (Fl,    Some(Blk),    m, None,    0, Block),
            (Discard,  Some(Blk),    b, None,    0, Block),
            (StopP, Some(Blk),    b, Some(0), 0, Block),
            (Discard,  Some(Blk),    b, Some(2), 2, Block),
            (Fl,    Some(Blk),    b, Some(4), 4, Block),
            // RetryAfter overrides every policy.
            (Discard,  again,        m, None,    0, Defer(DELAY)),
            (StopP, again,        m, None,    0, Defer(DELAY)),
            (Fl,    again,        m, None,    0, Defer(DELAY)),
            (Discard,  again,        b, None,    0, Defer(DELAY)),
            (Discard,  again,        b, Some(2), 2, Defer(DELAY)),
            // Stop ends the lane under every policy.
            (Discard,  Some(Stop),   m, None,    0, End),
            (StopP, Some(Stop),   m, None,    0, End),
            (Fl,    Some(Stop),   m, None,    0, End),
            (Discard,  Some(Stop),   b, None,    0, End),
            (Fl,    Some(Stop),   b, Some(3), 3, End),
        ];

        for (policy, action, delivered, done, finished, next) in table {
            let f = FailedCall {
                policy,
                action,
                delivered,
                done,
                attempts: 0,
                max_retries: 0,
                out_of_order: false,
                ..CALL
            };
            assert_eq!(decide(&f), FailureDecision { finished, next }, "{f:?}");
        }
    }

    #[test]
    fn decides_dead_lettering() {
        use Action::{ApplyPolicy as Pol, Block as Blk, DeadLetter as Dead, RetryAfter, Stop};
        use NextAction::{
            Block, Continue, DeadLetter as Letters, Defer, RetryWithBackoff as Again,
            StopPartition as End,
        };
        use OnError::{DeadLetter as Dlq, Discard, Fail as Fl, StopPartition as StopP};

        let m = 1;
        let b = 5;
        let later = Some(RetryAfter(DELAY));
        let max_retries = 2;

        #[rustfmt::skip]
        let table = [
            // Columns: policy, action, delivered, done, attempts, malformed -> finished,
            // next action.
            // A message is retried up to the limit, then dead-lettered.
            (Dlq,   None,         m, None,    0, false, 0, Again),
            (Dlq,   None,         m, None,    1, false, 0, Again),
            (Dlq,   None,         m, None,    2, false, 0, Letters(1)),
            (Dlq,   None,         m, None,    3, false, 0, Letters(1)),
            (Dlq,   Some(Pol),    m, None,    1, false, 0, Again),
            (Dlq,   Some(Pol),    m, None,    2, false, 0, Letters(1)),
            // Malformed entries are not retried.
            (Dlq,   None,         m, None,    0, true,  0, Letters(1)),
            (Dlq,   Some(Pol),    m, None,    0, true,  0, Letters(1)),
            // Without progress marks, the whole batch is retried and then split.
            (Dlq,   None,         b, None,    1, false, 0, Again),
            (Dlq,   None,         b, None,    2, false, 0, Split),
            // With progress marks, only the first unfinished message fails.
            (Dlq,   None,         b, Some(0), 1, false, 0, Again),
            (Dlq,   None,         b, Some(0), 2, false, 0, Letters(1)),
            (Dlq,   None,         b, Some(3), 0, false, 3, Again),
            (Dlq,   None,         b, Some(3), 2, false, 3, Letters(1)),
            (Dlq,   None,         b, Some(3), 0, true,  3, Letters(1)),
            (Dlq,   None,         b, Some(4), 2, false, 4, Letters(1)),
            // If all messages are done, none is dead-lettered.
            (Dlq,   None,         b, Some(5), 0, false, 5, Continue),
            (Dlq,   None,         b, Some(5), 2, false, 5, Continue),
            // An explicit action overrides the policy.
            (Dlq,   Some(Blk),    m, None,    2, false, 0, Block),
            (Dlq,   Some(Blk),    b, Some(2), 2, true,  2, Block),
            (Dlq,   Some(Stop),   m, None,    2, false, 0, End),
            (Dlq,   Some(Stop),   b, Some(2), 0, false, 2, End),
            (Dlq,   later,        m, None,    2, false, 0, Defer(DELAY)),
            (Dlq,   Some(Dead),   m, None,    0, false, 0, Letters(1)),
            (Dlq,   Some(Dead),   b, Some(1), 0, false, 1, Letters(1)),
            // The DeadLetter action applies under every policy.
            (Discard,  Some(Dead),   m, None,    0, false, 0, Letters(1)),
            (StopP, Some(Dead),   m, None,    0, false, 0, Letters(1)),
            (Fl,    Some(Dead),   m, None,    0, true,  0, Letters(1)),
            (Discard,  Some(Dead),   b, None,    0, false, 0, Split),
            (StopP, Some(Dead),   b, Some(0), 0, false, 0, Letters(1)),
            (Fl,    Some(Dead),   b, Some(4), 0, false, 4, Letters(1)),
            (Discard,  Some(Dead),   b, Some(5), 0, false, 5, Continue),
            // Other policies treat a malformed entry as an ordinary failure.
            (Discard,  None,         m, None,    0, true,  1, Continue),
            (StopP, None,         m, None,    0, true,  0, End),
        ];

        for (policy, action, delivered, done, attempts, malformed, finished, next) in table {
            let f = FailedCall {
                policy,
                action,
                delivered,
                done,
                attempts,
                max_retries,
                out_of_order: false,
                ..permanent_if(malformed)
            };
            assert_eq!(decide(&f), FailureDecision { finished, next }, "{f:?}");
        }
    }

    #[test]
    fn decides_out_of_order_retries() {
        use Action::{ApplyPolicy as Pol, Block as Blk, DeadLetter as Dead, RetryAfter, Stop};
        use NextAction::{
            Block, Continue, DeadLetter as Letters, Defer as InPlace, RetryWithBackoff as Again,
            ScheduleRetry, StopPartition as End,
        };
        use OnError::{
            DeadLetter as Dlq, Discard, Fail as Fl, Retry as Ret, StopPartition as StopP,
        };

        let m = 1;
        let b = 5;
        let after = Some(RetryAfter(DELAY));
        let own = Some(DELAY);
        let max_retries = 2;

        #[rustfmt::skip]
        let table = [
            // Columns: policy, action, delivered, done, attempts, permanent, out of order
            // -> finished, next action.
            // A message is rescheduled up to the limit, then dead-lettered.
            (Ret,   None,         m, None,    0, false, true,  0, ScheduleRetry(1, None)),
            (Ret,   None,         m, None,    1, false, true,  0, ScheduleRetry(1, None)),
            (Ret,   None,         m, None,    2, false, true,  0, Letters(1)),
            (Ret,   None,         m, None,    3, false, true,  0, Letters(1)),
            (Ret,   None,         m, None,    0, false, false, 0, ScheduleRetry(1, None)),
            (Ret,   Some(Pol),    m, None,    1, false, false, 0, ScheduleRetry(1, None)),
            (Ret,   Some(Pol),    m, None,    2, false, false, 0, Letters(1)),
            // Permanent failures are not retried.
            (Ret,   None,         m, None,    0, true,  true,  0, Letters(1)),
            (Ret,   after,        m, None,    0, true,  true,  0, Letters(1)),
            (Ret,   None,         b, Some(3), 0, true,  true,  3, Letters(1)),
            // Without progress marks, the whole batch is retried and then split.
            (Ret,   None,         b, None,    0, false, true,  0, ScheduleRetry(5, None)),
            (Ret,   None,         b, None,    2, false, true,  0, Split),
            // With progress marks, only the first unfinished message fails, if there is one.
            (Ret,   None,         b, Some(0), 0, false, true,  0, ScheduleRetry(1, None)),
            (Ret,   None,         b, Some(3), 0, false, true,  3, ScheduleRetry(1, None)),
            (Ret,   None,         b, Some(3), 2, false, true,  3, Letters(1)),
            (Ret,   None,         b, Some(5), 0, false, true,  5, Continue),
            (Ret,   after,        b, Some(5), 2, false, true,  5, Continue),
            // A deferral needs no attempt.
            (Ret,   after,        m, None,    0, false, true,  0, ScheduleRetry(1, own)),
            (Ret,   after,        m, None,    2, false, true,  0, ScheduleRetry(1, own)),
            (Ret,   after,        b, None,    1, false, true,  0, ScheduleRetry(5, own)),
            (Ret,   after,        b, Some(2), 1, false, true,  2, ScheduleRetry(1, own)),
            // An explicit action overrides the policy.
            (Ret,   Some(Blk),    m, None,    2, true,  true,  0, Block),
            (Ret,   Some(Blk),    b, Some(2), 0, false, true,  2, Block),
            (Ret,   Some(Stop),   m, None,    0, false, true,  0, End),
            (Ret,   Some(Dead),   m, None,    0, false, true,  0, Letters(1)),
            (Ret,   Some(Dead),   b, Some(1), 0, false, true,  1, Letters(1)),
            // Other policies also defer out of order.
            (Discard,  after,        m, None,    0, false, true,  0, ScheduleRetry(1, own)),
            (StopP, after,        m, None,    0, false, true,  0, ScheduleRetry(1, own)),
            (Fl,    after,        m, None,    0, false, true,  0, ScheduleRetry(1, own)),
            (Dlq,   after,        m, None,    0, false, true,  0, ScheduleRetry(1, own)),
            (Discard,  after,        b, None,    0, false, true,  0, ScheduleRetry(5, own)),
            (Discard,  after,        b, Some(2), 0, false, true,  2, ScheduleRetry(1, own)),
            (Discard,  after,        b, Some(5), 0, false, true,  5, Continue),
            // If order must be kept, the retry happens in place.
            (Discard,  after,        m, None,    0, false, false, 0, InPlace(DELAY)),
            // Allowing out-of-order retries does not by itself cause one.
            (Discard,  None,         m, None,    0, false, true,  1, Continue),
            (Dlq,   None,         m, None,    0, false, true,  0, Again),
            (Discard,  Some(Blk),    m, None,    0, false, true,  0, Block),
        ];

        for (
            policy,
            action,
            delivered,
            done,
            attempts,
            is_permanent,
            out_of_order,
            finished,
            next,
        ) in table
        {
            let f = FailedCall {
                policy,
                action,
                delivered,
                done,
                attempts,
                max_retries,
                out_of_order,
                ..permanent_if(is_permanent)
            };
            assert_eq!(decide(&f), FailureDecision { finished, next }, "{f:?}");
        }
    }

    #[test]
    fn progress_is_kept_and_only_skip_advances_further() {
        for policy in [
            OnError::Discard,
            OnError::StopPartition,
            OnError::Fail,
            OnError::DeadLetter,
            OnError::Retry,
        ] {
            for action in [
                None,
                Some(Action::ApplyPolicy),
                Some(Action::Block),
                Some(Action::Stop),
                Some(Action::DeadLetter),
                Some(Action::RetryAfter(DELAY)),
            ] {
                for delivered in 1..6 {
                    for done in (0..=delivered).map(Some).chain([None]) {
                        for n in 0..12 {
                            let malformed = n % 2 == 1;
                            let out_of_order = n % 4 > 1;
                            let attempts = n / 4;
                            let f = FailedCall {
                                policy,
                                action,
                                delivered,
                                done,
                                attempts,
                                max_retries: 2,
                                out_of_order,
                                ..permanent_if(malformed)
                            };
                            let s = decide(&f);
                            if let NextAction::DeadLetter(n) | NextAction::ScheduleRetry(n, _) =
                                s.next
                            {
                                assert!(n > 0 && s.finished + n <= delivered, "{f:?} {s:?}");
                            }

                            let retries = policy == OnError::Retry;
                            let requested = matches!(action, Some(Action::RetryAfter(_)));
                            if let NextAction::ScheduleRetry(_, delay) = s.next {
                                let can_retry = retries && attempts < 2;
                                let is_allowed = if requested { out_of_order } else { can_retry };
                                assert!(is_allowed && !malformed, "{f:?} {s:?}");
                                assert_eq!(delay.is_some(), requested, "{f:?} {s:?}");
                            }

                            // The Retry policy never retries in place and never drops a failed
                            // message.
                            let in_place = s.next == NextAction::RetryWithBackoff;
                            assert!(!retries || !in_place, "{f:?} {s:?}");
                            let none_left = s.finished == done.unwrap_or(0);
                            assert!(!retries || none_left, "{f:?} {s:?}");
                            assert!(
                                !in_place || attempts < 2 && !malformed && s.finished < delivered
                            );
                            assert!(s.finished >= done.unwrap_or(0) && s.finished <= delivered);
                            let moved = s.finished > done.unwrap_or(0);
                            assert!(!moved || s.next == NextAction::Continue, "{f:?} {s:?}");

                            // Continuing must make progress, or the lane would spin.
                            assert!(s.next != NextAction::Continue || s.finished > 0);
                        }
                    }
                }
            }
        }
    }
}
