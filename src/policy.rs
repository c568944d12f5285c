//! Decides how to handle a failed handler call. The decision is a pure function of the error
//! policy, the requested action and the handler's progress; the lane executes it.

use std::time::Duration;

use crate::{Action, OnError, monitor::Remedy};

/// A failed handler call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failed {
    pub(crate) policy: OnError,
    /// The action requested by the failure or by the `classify` hook.
    pub(crate) action: Option<Action>,
    /// Number of messages passed to the handler.
    pub(crate) handed: usize,
    /// Number of messages the handler marked as done, if it marked any. Always `None` for message
    /// handlers.
    pub(crate) done: Option<usize>,
    /// Whether the failed message has already used its `RetryAfter`.
    pub(crate) retried: bool,
    /// Retries of the failed message so far, under the dead-letter or retry policy.
    pub(crate) attempts: u32,
    /// The limit for `attempts`.
    pub(crate) most: u32,
    /// Whether retrying is pointless: the entry is malformed or exceeded `MaxDeliveries`.
    pub(crate) hopeless: bool,
    /// Whether the message may be retried out of order.
    pub(crate) out_of_place: bool,
}

/// The decision for a failure. The position advances past the first `finished` messages; the rest
/// are redelivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Step {
    pub(crate) finished: usize,
    pub(crate) then: Then,
}

/// The action to take after advancing the position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Then {
    /// Skip the message at `finished - 1` (or the whole batch) and continue.
    GoOn,
    /// Block the partition and redeliver the remaining messages with backoff.
    Block,
    /// Redeliver the remaining messages after this delay.
    Retry(Duration),
    /// Redeliver the remaining messages after the dead-letter policy's backoff.
    TryAgain,
    /// Schedule the next `n` messages for retry and continue. Without a delay, the retry policy's
    /// backoff applies.
    Later(usize, Option<Duration>),
    /// Dead-letter the next `n` messages and continue.
    Park(usize),
    /// Stop this lane.
    StopPartition,
    /// Stop every consumer and report the error.
    Fail,
}

impl Then {
    /// Returns the metric label for this action.
    pub(crate) fn remedy(self) -> Remedy {
        match self {
            Self::GoOn => Remedy::BestEffort,
            Self::Block => Remedy::Block,
            Self::Retry(_) | Self::Later(..) => Remedy::Retry,
            Self::TryAgain | Self::Park(_) => Remedy::Park,
            Self::StopPartition => Remedy::StopPartition,
            Self::Fail => Remedy::Fail,
        }
    }
}

pub(crate) fn decide(f: &Failed) -> Step {
    let done = f.done.unwrap_or(0).min(f.handed);
    let then = match f.action.unwrap_or(Action::Skip) {
        Action::Block => Then::Block,
        Action::Stop => Then::StopPartition,
        Action::DeadLetter => park(f, done),
        Action::RetryAfter(pause) if f.policy == OnError::Retry => retry(f, done, Some(pause)),
        Action::RetryAfter(pause) if !f.retried && f.out_of_place => {
            concerned(f, done, |n| Then::Later(n, Some(pause)))
        }
        Action::RetryAfter(pause) if !f.retried => Then::Retry(pause),
        Action::RetryAfter(_) | Action::Skip => match f.policy {
            OnError::BestEffort => Then::GoOn,
            OnError::StopPartition => Then::StopPartition,
            OnError::Fail => Then::Fail,
            OnError::Park if done == f.handed => Then::GoOn,
            OnError::Park if f.attempts < f.most && !f.hopeless => Then::TryAgain,
            OnError::Park => park(f, done),
            OnError::Retry => retry(f, done, None),
        },
    };
    let finished = match (then, f.done) {
        // The handler reported no progress, so the whole batch failed.
        (Then::GoOn, None) => f.handed,
        (Then::GoOn, Some(_)) => (done + 1).min(f.handed),
        _ => done,
    };
    Step { finished, then }
}

/// Schedules a retry of the failed messages, or dead-letters them if no attempts remain.
fn retry(f: &Failed, done: usize, pause: Option<Duration>) -> Then {
    if f.attempts < f.most && !f.hopeless {
        return concerned(f, done, |n| Then::Later(n, pause));
    }
    park(f, done)
}

fn park(f: &Failed, done: usize) -> Then {
    concerned(f, done, Then::Park)
}

/// Builds an action from the number of failed messages. Continues if all were marked done.
fn concerned(f: &Failed, done: usize, then: impl FnOnce(usize) -> Then) -> Then {
    match f.done {
        None => then(f.handed),
        Some(_) if done < f.handed => then(1),
        Some(_) => Then::GoOn,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE: Duration = Duration::from_millis(20);

    /// Covers every combination of policy, action, progress and handler kind.
    #[test]
    fn decides_skip_block_stop_and_fail() {
        use Action::{Block as Blk, RetryAfter, Skip, Stop};
        use OnError::{BestEffort as Best, Fail as Fl, StopPartition as StopP};
        use Then::{Block, Fail, GoOn, Retry, StopPartition as End};
        let (m, b) = (1, 5); // Messages per call: message handler, batch handler.
        let again = Some(RetryAfter(PAUSE));
        #[rustfmt::skip]
        let table = [
            // Columns: policy, action, delivered, done, retried -> finished, next action.
            // The policy decides for a bare `?` and for an explicit skip.
            (Best,  None,         m, None,    false, 1, GoOn),
            (Best,  Some(Skip),   m, None,    false, 1, GoOn),
            (StopP, None,         m, None,    false, 0, End),
            (StopP, Some(Skip),   m, None,    false, 0, End),
            (Fl,    None,         m, None,    false, 0, Fail),
            (Fl,    Some(Skip),   m, None,    false, 0, Fail),
            // Without progress marks, the whole batch fails.
            (Best,  None,         b, None,    false, 5, GoOn),
            (StopP, None,         b, None,    false, 0, End),
            (Fl,    None,         b, None,    false, 0, Fail),
            // With progress marks, only the first unfinished message fails.
            (Best,  None,         b, Some(0), false, 1, GoOn),
            (Best,  Some(Skip),   b, Some(2), false, 3, GoOn),
            (Best,  None,         b, Some(4), false, 5, GoOn),
            (Best,  None,         b, Some(5), false, 5, GoOn),
            (StopP, None,         b, Some(0), false, 0, End),
            (StopP, None,         b, Some(2), false, 2, End),
            (StopP, Some(Skip),   b, Some(5), false, 5, End),
            (Fl,    None,         b, Some(0), false, 0, Fail),
            (Fl,    None,         b, Some(2), false, 2, Fail),
            (Fl,    Some(Skip),   b, Some(5), false, 5, Fail),
            // Block overrides every policy and never skips.
            (Best,  Some(Blk),    m, None,    false, 0, Block),
            (StopP, Some(Blk),    m, None,    false, 0, Block),
            (Fl,    Some(Blk),    m, None,    false, 0, Block),
            (Best,  Some(Blk),    m, None,    true,  0, Block),
            (Best,  Some(Blk),    b, None,    false, 0, Block),
            (StopP, Some(Blk),    b, Some(0), false, 0, Block),
            (Best,  Some(Blk),    b, Some(2), false, 2, Block),
            (Fl,    Some(Blk),    b, Some(4), true,  4, Block),
            // RetryAfter retries in place once, then the policy decides.
            (Best,  again,        m, None,    false, 0, Retry(PAUSE)),
            (StopP, again,        m, None,    false, 0, Retry(PAUSE)),
            (Fl,    again,        m, None,    false, 0, Retry(PAUSE)),
            (Best,  again,        m, None,    true,  1, GoOn),
            (StopP, again,        m, None,    true,  0, End),
            (Fl,    again,        m, None,    true,  0, Fail),
            (Best,  again,        b, None,    false, 0, Retry(PAUSE)),
            (Best,  again,        b, None,    true,  5, GoOn),
            (Best,  again,        b, Some(2), false, 2, Retry(PAUSE)),
            (Best,  again,        b, Some(2), true,  3, GoOn),
            (StopP, again,        b, Some(2), true,  2, End),
            (Fl,    again,        b, Some(2), true,  2, Fail),
            // Stop ends the lane under every policy.
            (Best,  Some(Stop),   m, None,    false, 0, End),
            (StopP, Some(Stop),   m, None,    false, 0, End),
            (Fl,    Some(Stop),   m, None,    false, 0, End),
            (Best,  Some(Stop),   b, None,    true,  0, End),
            (Fl,    Some(Stop),   b, Some(3), false, 3, End),
        ];
        for (policy, action, handed, done, retried, finished, then) in table {
            let f = Failed {
                policy,
                action,
                handed,
                done,
                retried,
                attempts: 0,
                most: 0,
                hopeless: false,
                out_of_place: false,
            };
            assert_eq!(decide(&f), Step { finished, then }, "{f:?}");
        }
    }

    #[test]
    fn decides_dead_lettering() {
        use Action::{Block as Blk, DeadLetter as Dead, RetryAfter, Skip, Stop};
        use OnError::{BestEffort as Best, Fail as Fl, Park, StopPartition as StopP};
        use Then::{Block, GoOn, Park as Letters, Retry, StopPartition as End, TryAgain as Again};
        let (m, b) = (1, 5);
        let later = Some(RetryAfter(PAUSE));
        let most = 2;
        #[rustfmt::skip]
        let table = [
            // Columns: policy, action, delivered, done, retried, attempts, malformed -> finished,
            // next action.
            // A message is retried up to the limit, then dead-lettered.
            (Park,  None,         m, None,    false, 0, false, 0, Again),
            (Park,  None,         m, None,    false, 1, false, 0, Again),
            (Park,  None,         m, None,    false, 2, false, 0, Letters(1)),
            (Park,  None,         m, None,    false, 3, false, 0, Letters(1)),
            (Park,  Some(Skip),   m, None,    false, 1, false, 0, Again),
            (Park,  Some(Skip),   m, None,    false, 2, false, 0, Letters(1)),
            // Malformed entries are not retried.
            (Park,  None,         m, None,    false, 0, true,  0, Letters(1)),
            (Park,  Some(Skip),   m, None,    true,  0, true,  0, Letters(1)),
            // Without progress marks, the whole batch is retried and dead-lettered.
            (Park,  None,         b, None,    false, 1, false, 0, Again),
            (Park,  None,         b, None,    false, 2, false, 0, Letters(5)),
            // With progress marks, only the first unfinished message fails.
            (Park,  None,         b, Some(0), false, 1, false, 0, Again),
            (Park,  None,         b, Some(0), false, 2, false, 0, Letters(1)),
            (Park,  None,         b, Some(3), false, 0, false, 3, Again),
            (Park,  None,         b, Some(3), false, 2, false, 3, Letters(1)),
            (Park,  None,         b, Some(3), false, 0, true,  3, Letters(1)),
            (Park,  None,         b, Some(4), false, 2, false, 4, Letters(1)),
            // If all messages are done, none is dead-lettered.
            (Park,  None,         b, Some(5), false, 0, false, 5, GoOn),
            (Park,  None,         b, Some(5), false, 2, false, 5, GoOn),
            // An explicit action overrides the policy.
            (Park,  Some(Blk),    m, None,    false, 2, false, 0, Block),
            (Park,  Some(Blk),    b, Some(2), false, 2, true,  2, Block),
            (Park,  Some(Stop),   m, None,    false, 2, false, 0, End),
            (Park,  Some(Stop),   b, Some(2), true,  0, false, 2, End),
            (Park,  later,        m, None,    false, 2, false, 0, Retry(PAUSE)),
            (Park,  later,        m, None,    true,  0, false, 0, Again),
            (Park,  later,        m, None,    true,  2, false, 0, Letters(1)),
            (Park,  later,        b, Some(2), true,  2, false, 2, Letters(1)),
            (Park,  Some(Dead),   m, None,    false, 0, false, 0, Letters(1)),
            (Park,  Some(Dead),   b, Some(1), false, 0, false, 1, Letters(1)),
            // The DeadLetter action applies under every policy.
            (Best,  Some(Dead),   m, None,    false, 0, false, 0, Letters(1)),
            (StopP, Some(Dead),   m, None,    true,  0, false, 0, Letters(1)),
            (Fl,    Some(Dead),   m, None,    false, 0, true,  0, Letters(1)),
            (Best,  Some(Dead),   b, None,    false, 0, false, 0, Letters(5)),
            (StopP, Some(Dead),   b, Some(0), false, 0, false, 0, Letters(1)),
            (Fl,    Some(Dead),   b, Some(4), false, 0, false, 4, Letters(1)),
            (Best,  Some(Dead),   b, Some(5), false, 0, false, 5, GoOn),
            // Other policies treat a malformed entry as an ordinary failure.
            (Best,  None,         m, None,    false, 0, true,  1, GoOn),
            (StopP, None,         m, None,    false, 0, true,  0, End),
            (Best,  later,        m, None,    true,  9, false, 1, GoOn),
        ];
        for (policy, action, handed, done, retried, attempts, malformed, finished, then) in table {
            let f = Failed {
                policy,
                action,
                handed,
                done,
                retried,
                attempts,
                most,
                hopeless: malformed,
                out_of_place: false,
            };
            assert_eq!(decide(&f), Step { finished, then }, "{f:?}");
        }
    }

    #[test]
    fn decides_out_of_order_retries() {
        use Action::{Block as Blk, DeadLetter as Dead, RetryAfter, Skip, Stop};
        use OnError::{BestEffort as Best, Fail as Fl, Park, Retry as Ret, StopPartition as StopP};
        use Then::{
            Block, Fail, GoOn, Later, Park as Letters, Retry as InPlace, StopPartition as End,
            TryAgain as Again,
        };
        let (m, b) = (1, 5);
        let after = Some(RetryAfter(PAUSE));
        let own = Some(PAUSE);
        let most = 2;
        #[rustfmt::skip]
        let table = [
            // Columns: policy, action, delivered, done, retried, attempts, permanent, out of order
            // -> finished, next action.
            // A message is rescheduled up to the limit, then dead-lettered.
            (Ret,   None,         m, None,    false, 0, false, true,  0, Later(1, None)),
            (Ret,   None,         m, None,    false, 1, false, true,  0, Later(1, None)),
            (Ret,   None,         m, None,    true,  1, false, true,  0, Later(1, None)),
            (Ret,   None,         m, None,    false, 2, false, true,  0, Letters(1)),
            (Ret,   None,         m, None,    false, 3, false, true,  0, Letters(1)),
            (Ret,   None,         m, None,    false, 0, false, false, 0, Later(1, None)),
            (Ret,   Some(Skip),   m, None,    false, 1, false, false, 0, Later(1, None)),
            (Ret,   Some(Skip),   m, None,    false, 2, false, false, 0, Letters(1)),
            // Permanent failures are not retried.
            (Ret,   None,         m, None,    false, 0, true,  true,  0, Letters(1)),
            (Ret,   after,        m, None,    false, 0, true,  true,  0, Letters(1)),
            (Ret,   None,         b, Some(3), false, 0, true,  true,  3, Letters(1)),
            // Without progress marks, the whole batch is retried and dead-lettered.
            (Ret,   None,         b, None,    false, 0, false, true,  0, Later(5, None)),
            (Ret,   None,         b, None,    false, 2, false, true,  0, Letters(5)),
            // With progress marks, only the first unfinished message fails, if there is one.
            (Ret,   None,         b, Some(0), false, 0, false, true,  0, Later(1, None)),
            (Ret,   None,         b, Some(3), false, 0, false, true,  3, Later(1, None)),
            (Ret,   None,         b, Some(3), false, 2, false, true,  3, Letters(1)),
            (Ret,   None,         b, Some(5), false, 0, false, true,  5, GoOn),
            (Ret,   after,        b, Some(5), false, 2, false, true,  5, GoOn),
            // The requested delay applies every time, and each retry counts as an attempt.
            (Ret,   after,        m, None,    false, 0, false, true,  0, Later(1, own)),
            (Ret,   after,        m, None,    true,  1, false, true,  0, Later(1, own)),
            (Ret,   after,        m, None,    false, 0, false, false, 0, Later(1, own)),
            (Ret,   after,        m, None,    true,  2, false, true,  0, Letters(1)),
            (Ret,   after,        b, None,    false, 1, false, true,  0, Later(5, own)),
            (Ret,   after,        b, Some(2), false, 1, false, true,  2, Later(1, own)),
            // An explicit action overrides the policy.
            (Ret,   Some(Blk),    m, None,    false, 2, true,  true,  0, Block),
            (Ret,   Some(Blk),    b, Some(2), false, 0, false, true,  2, Block),
            (Ret,   Some(Stop),   m, None,    false, 0, false, true,  0, End),
            (Ret,   Some(Dead),   m, None,    false, 0, false, true,  0, Letters(1)),
            (Ret,   Some(Dead),   b, Some(1), false, 0, false, true,  1, Letters(1)),
            // Other policies allow one out-of-order retry before they apply.
            (Best,  after,        m, None,    false, 0, false, true,  0, Later(1, own)),
            (StopP, after,        m, None,    false, 0, false, true,  0, Later(1, own)),
            (Fl,    after,        m, None,    false, 0, false, true,  0, Later(1, own)),
            (Park,  after,        m, None,    false, 0, false, true,  0, Later(1, own)),
            (Best,  after,        b, None,    false, 0, false, true,  0, Later(5, own)),
            (Best,  after,        b, Some(2), false, 0, false, true,  2, Later(1, own)),
            (Best,  after,        b, Some(5), false, 0, false, true,  5, GoOn),
            (Best,  after,        m, None,    true,  1, false, true,  1, GoOn),
            (Best,  after,        b, None,    true,  1, false, true,  5, GoOn),
            (Best,  after,        b, Some(2), true,  1, false, true,  3, GoOn),
            (StopP, after,        m, None,    true,  1, false, true,  0, End),
            (Fl,    after,        m, None,    true,  1, false, true,  0, Fail),
            (Park,  after,        m, None,    true,  1, false, true,  0, Again),
            (Park,  after,        m, None,    true,  2, false, true,  0, Letters(1)),
            // If order must be kept, the retry happens in place.
            (Best,  after,        m, None,    false, 0, false, false, 0, InPlace(PAUSE)),
            // Allowing out-of-order retries does not by itself cause one.
            (Best,  None,         m, None,    false, 0, false, true,  1, GoOn),
            (Park,  None,         m, None,    false, 0, false, true,  0, Again),
            (Best,  Some(Blk),    m, None,    false, 0, false, true,  0, Block),
        ];
        for row in table {
            let (policy, action, handed, done, retried, attempts, ..) = row;
            let (.., hopeless, out_of_place, finished, then) = row;
            let f = Failed {
                policy,
                action,
                handed,
                done,
                retried,
                attempts,
                most,
                hopeless,
                out_of_place,
            };
            assert_eq!(decide(&f), Step { finished, then }, "{f:?}");
        }
    }

    #[test]
    fn progress_is_kept_and_only_skip_advances_further() {
        for policy in [
            OnError::BestEffort,
            OnError::StopPartition,
            OnError::Fail,
            OnError::Park,
            OnError::Retry,
        ] {
            for action in [
                None,
                Some(Action::Skip),
                Some(Action::Block),
                Some(Action::Stop),
                Some(Action::DeadLetter),
                Some(Action::RetryAfter(PAUSE)),
            ] {
                for handed in 1..6 {
                    for done in (0..=handed).map(Some).chain([None]) {
                        for n in 0..24 {
                            let (retried, malformed) = (n % 2 == 1, n % 4 > 1);
                            let (out_of_place, attempts) = (n % 8 > 3, n / 8);
                            let f = Failed {
                                policy,
                                action,
                                handed,
                                done,
                                retried,
                                attempts,
                                most: 2,
                                hopeless: malformed,
                                out_of_place,
                            };
                            let s = decide(&f);
                            if let Then::Park(n) | Then::Later(n, _) = s.then {
                                assert!(n > 0 && s.finished + n <= handed, "{f:?} {s:?}");
                            }
                            let retries = policy == OnError::Retry;
                            let asked = matches!(action, Some(Action::RetryAfter(_)));
                            if let Then::Later(_, pause) = s.then {
                                let may = attempts < 2 && !malformed;
                                let once = asked && out_of_place && !retried;
                                assert!(if retries { may } else { once }, "{f:?} {s:?}");
                                assert_eq!(pause.is_some(), asked, "{f:?} {s:?}");
                            }
                            // The Retry policy never retries in place and never drops a failed
                            // message.
                            let in_place = matches!(s.then, Then::TryAgain | Then::Retry(_));
                            assert!(!retries || !in_place, "{f:?} {s:?}");
                            let none_left = s.finished == done.unwrap_or(0);
                            assert!(!retries || none_left, "{f:?} {s:?}");
                            let again = s.then == Then::TryAgain;
                            assert!(!again || attempts < 2 && !malformed && s.finished < handed);
                            assert!(s.finished >= done.unwrap_or(0) && s.finished <= handed);
                            let moved = s.finished > done.unwrap_or(0);
                            assert!(!moved || s.then == Then::GoOn, "{f:?} {s:?}");
                            // Continuing must make progress, or the lane would spin.
                            assert!(s.then != Then::GoOn || s.finished > 0);
                        }
                    }
                }
            }
        }
    }
}
