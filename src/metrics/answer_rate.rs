//! Detects that most requests time out or fail, for requesters and for reply handlers. Pure logic, in [`Window`].

use std::fmt;

use crate::base::{clock, lock::Mutex};

/// A problem needs this many unanswered requests, in this many different seconds. One stall times out all concurrent
/// calls at once, and a consumer skips an expired backlog at once.
const MIN_UNANSWERED: usize = 10;
const MIN_SECONDS: usize = 5;

/// An incident ends this long after its last unanswered request, if a request was answered.
const QUIET_SECONDS: u64 = 15;
/// Older requests do not count. Equals `EVENT_WINDOW`, because the calls on a quiet topic can be minutes apart.
const MAX_AGE_SECONDS: u64 = 600;

/// Numbers of requests that have ended.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct RequestTotals {
    /// With a reply or a rejection, in time.
    pub(super) answered: u64,
    /// With a timeout or a failure of the handler.
    pub(super) unanswered: u64,
}

impl fmt::Display for RequestTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unanswered = self.unanswered;
        let all = self.answered + unanswered;
        write!(
            f,
            "{unanswered} of the last {all} requests have timed out or failed"
        )
    }
}

#[derive(Default, Debug)]
pub(super) struct AnswerRate(Mutex<Window>);

impl AnswerRate {
    /// Returns the recent requests if most are unanswered. Call within about a second of each unanswered request.
    pub(super) fn check(&self, totals: impl FnOnce() -> RequestTotals) -> Option<RequestTotals> {
        let mut window = self.0.lock();
        window.update(clock::coarse_ms() / 1000, totals())
    }
}

/// A second in which requests were unanswered.
#[derive(Clone, Copy, Default, Debug)]
struct BadSecond {
    at: u64,
    unanswered: u64,
    /// The total at its first unanswered request.
    answered_before: u64,
}

#[derive(Default, Debug)]
struct Window {
    /// Newest first. Only the first `len` belong to the current incident.
    seconds: [BadSecond; MIN_UNANSWERED],
    len: usize,
    /// The totals at the last update.
    seen: RequestTotals,
    /// The total at the update before the last unanswered request. Later answers may have followed that request.
    answered_earlier: u64,
}

impl Window {
    /// Records the totals at the second `now`. Returns the recent requests if most are unanswered.
    fn update(&mut self, now: u64, totals: RequestTotals) -> Option<RequestTotals> {
        let is_quiet = now.saturating_sub(self.seconds[0].at) >= QUIET_SECONDS;
        if is_quiet && totals.answered > self.answered_earlier {
            self.len = 0;
        }

        let unanswered = totals.unanswered.saturating_sub(self.seen.unanswered);
        if unanswered > 0 {
            if self.len == 0 || self.seconds[0].at != now {
                self.seconds.rotate_right(1);
                self.seconds[0] = BadSecond {
                    at: now,
                    unanswered: 0,
                    answered_before: totals.answered,
                };
                self.len = (self.len + 1).min(MIN_UNANSWERED);
            }
            self.seconds[0].unanswered += unanswered;
            self.answered_earlier = self.seen.answered;
        }

        self.seen = totals;
        self.evaluate(now)
    }

    /// Considers the shortest period that reaches both minimums.
    fn evaluate(&self, now: u64) -> Option<RequestTotals> {
        let sum = |seconds: &[BadSecond]| seconds.iter().map(|s| s.unanswered).sum::<u64>();
        let mut periods = (MIN_SECONDS..=self.len).map(|len| &self.seconds[..len]);
        let period = periods.find(|period| sum(period) >= MIN_UNANSWERED as u64)?;
        let oldest = period.last()?;
        let answered = self.seen.answered.saturating_sub(oldest.answered_before);

        // With the median, one burst does not outweigh the answers of the other seconds.
        let mut counts = self.seconds.map(|s| s.unanswered);
        let (_, median, _) = counts[..period.len()].select_nth_unstable(period.len() / 2);
        let is_most = *median * period.len() as u64 > answered;
        let is_recent = now.saturating_sub(oldest.at) <= MAX_AGE_SECONDS;
        (is_most && is_recent).then(|| RequestTotals {
            answered,
            unanswered: sum(period),
        })
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    /// A number of steps, the seconds of each, and its answered and unanswered requests.
    type Phase = (u64, u64, u64, u64);

    const OVERLOAD: Phase = (30, 1, 0, 640);
    const BACKLOG: Phase = (2, 1, 0, 100_000);

    #[test]
    fn problem_lasts_while_most_requests_are_unanswered() {
        // Each phase has the result at its end. If that and the previous one agree, so do all results between them.
        let cases: [(&str, &[(Phase, bool)]); _] = [
            (
                "overload",
                &[((4, 1, 1, 640), false), ((1, 1, 1, 640), true)],
            ),
            (
                "a majority",
                &[((60, 1, 40, 60), true), ((60, 1, 40, 60), true)],
            ),
            ("a minority", &[((60, 1, 60, 40), false)]),
            (
                "one stall",
                &[((1, 1, 0, 500), false), ((60, 1, 0, 0), false)],
            ),
            ("a backlog", &[(BACKLOG, false), ((60, 1, 99, 1), false)]),
            (
                "a quiet topic",
                &[((9, 60, 0, 1), false), ((1, 60, 0, 1), true)],
            ),
            ("rare timeouts", &[((60, 60, 1, 1), false)]),
            ("old timeouts", &[((60, 3600, 0, 5), false)]),
            (
                "a busy recovery",
                &[(OVERLOAD, true), ((5, 1, 700, 7), false)],
            ),
            (
                "a quiet recovery, and one more timeout",
                &[
                    (OVERLOAD, true),
                    ((1, 1, 1, 0), true),
                    ((14, 1, 0, 0), false),
                    ((1, 1, 0, 1), false),
                ],
            ),
            (
                "no more calls",
                &[
                    (OVERLOAD, true),
                    ((9, 60, 0, 0), true),
                    ((1, 60, 0, 0), false),
                ],
            ),
        ];

        for (name, phases) in cases {
            let mut window = Window::default();
            let (mut now, mut totals, mut previous) = (0, RequestTotals::default(), false);
            for &((steps, seconds, answered, unanswered), expected) in phases {
                for step in 1..=steps {
                    now += seconds;
                    totals.answered += answered;
                    totals.unanswered += unanswered;
                    let is_problem = window.update(now, totals).is_some();
                    if step == steps || previous == expected {
                        assert_eq!(is_problem, expected, "{name} at {now} s");
                    }
                }
                previous = expected;
            }
        }
    }
}
