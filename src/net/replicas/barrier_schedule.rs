//! Decides when a wait is late for its replication link, and whether a barrier is written then. Has no I/O and no clock.
//!
//! A wait is compared with the fastest recent ones. An average would learn the delay that the barriers must remove.

use std::{
    iter, mem,
    time::{Duration, Instant},
};

/// The first waits of a measurement get their barrier after this time, so that they show the latency of the link
/// even if every acknowledgement is held back. It is also the minimum interval between barriers.
const PROBE_DELAY: Duration = Duration::from_millis(1);
/// The number of those waits. One could be slow by chance.
const PROBES: u32 = 3;
/// No other wait is late sooner.
const MIN_DELAY: Duration = Duration::from_millis(2);
/// A wait is late after twice the time of the fastest, plus this.
const TOLERANCE: Duration = Duration::from_micros(500);
/// The server ends both kinds of delay itself within this time.
const MAX_DELAY: Duration = Duration::from_millis(100);
/// A faster reply had already arrived when its wait was timed.
const MIN_SAMPLE: Duration = Duration::from_micros(30);
/// The link is measured again after this many late waits, because it may have become slower.
const MAX_LATE_WAITS: u32 = 16;
const MAX_WAITS: u32 = 1024;
/// After this many barriers without a confirmed wait, the replica has failed and gets no more.
const MAX_UNCONFIRMED_BARRIERS: u32 = 8;

/// The event from which a wait is timed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WaitStart {
    /// The `WAIT` was sent, so its time includes the round trip to the server.
    Sent,
    /// The reply before it has arrived.
    AfterReplies,
    /// It has been running for an unknown time.
    Unknown,
}

/// The state that the waits of one client for one server share.
#[derive(Debug, Default)]
pub(super) struct BarrierSchedule {
    sent: Measurement,
    after_replies: Measurement,
    /// The last barrier or start of a wait. Both send data to the replicas.
    last_write: Option<Instant>,
    unconfirmed_barriers: u32,
}

#[derive(Debug, Default)]
struct Measurement {
    /// The two shortest times, in order. The first is not used, because its thread may have started the timing late.
    fastest: [Option<Duration>; 2],
    waits: u32,
    late_waits: u32,
}

impl BarrierSchedule {
    /// Starts a wait, and returns the times after which it is late.
    pub(super) fn start(
        &mut self,
        start: WaitStart,
        now: Instant,
    ) -> impl Iterator<Item = Duration> + use<> {
        if start != WaitStart::Unknown {
            self.last_write = Some(now);
        }

        let measurement = self.measurement(start);
        let first = match measurement.fastest[1] {
            Some(fastest) if measurement.waits >= PROBES => MIN_DELAY.max(2 * fastest + TOLERANCE),
            _ => PROBE_DELAY,
        };
        iter::successors(Some(first), |delay| Some(2 * *delay))
            .take_while(|delay| *delay < MAX_DELAY)
    }

    /// Returns whether a late wait must write a barrier now, and counts it.
    pub(super) fn take_turn(&mut self, now: Instant) -> bool {
        let is_quiet = self.last_write.is_none_or(|at| now >= at + PROBE_DELAY);
        let is_due = is_quiet && self.unconfirmed_barriers < MAX_UNCONFIRMED_BARRIERS;
        if is_due {
            self.last_write = Some(now);
            self.unconfirmed_barriers += 1;
        }
        is_due
    }

    /// Records the time until the reply to a wait.
    pub(super) fn finish(&mut self, start: WaitStart, time: Duration, was_late: bool) {
        if start == WaitStart::Unknown || time < MIN_SAMPLE {
            return;
        }

        let measurement = self.measurement(start);
        let mut slower = Some(time);
        for kept in &mut measurement.fastest {
            if slower.is_some_and(|time| kept.is_none_or(|kept| time < kept)) {
                mem::swap(kept, &mut slower);
            }
        }
        measurement.waits += 1;
        measurement.late_waits += u32::from(was_late);
        if measurement.late_waits == MAX_LATE_WAITS || measurement.waits == MAX_WAITS {
            *measurement = Measurement::default();
        }
    }

    /// Records the result of a wait. The time of one that has timed out is not that of the link.
    pub(super) fn on_reply(&mut self, is_confirmed: bool) {
        if is_confirmed {
            self.unconfirmed_barriers = 0;
        } else {
            self.sent = Measurement::default();
            self.after_replies = Measurement::default();
        }
    }

    fn measurement(&mut self, start: WaitStart) -> &mut Measurement {
        match start {
            WaitStart::Sent => &mut self.sent,
            WaitStart::AfterReplies | WaitStart::Unknown => &mut self.after_replies,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::clock;

    const START: WaitStart = WaitStart::AfterReplies;
    const TICK: Duration = Duration::from_millis(100);

    /// A link that takes `us` microseconds, and up to `jitter_us` more.
    #[derive(Clone, Copy, Debug)]
    enum Latency {
        Prompt {
            us: u64,
            jitter_us: u64,
        },
        /// The acknowledgement waits for a barrier, or for the server's tick.
        HeldBack {
            us: u64,
        },
        Frozen,
    }

    /// Runs 200 waits on each link in turn. Returns the barriers and the longest wait of the last, in milliseconds.
    fn simulate(links: &[Latency]) -> (u32, u128) {
        let mut schedule = BarrierSchedule::default();
        let mut random = fastrand::Rng::with_seed(1);
        let mut now = clock::now();
        let mut result = (0, 0);
        for link in links {
            result = (0, 0);
            for _ in 0..200 {
                let mut time = match *link {
                    Latency::Prompt { us, jitter_us } => {
                        Duration::from_micros(us + random.u64(0..=jitter_us))
                    }
                    Latency::HeldBack { .. } => TICK,
                    Latency::Frozen => 5 * TICK,
                };

                let mut was_late = false;
                for delay in schedule.start(START, now) {
                    was_late |= delay < time;
                    if delay < time && schedule.take_turn(now + delay) {
                        result.0 += 1;
                        if let Latency::HeldBack { us } = *link
                            && delay >= Duration::from_micros(us)
                        {
                            time = delay + Duration::from_micros(200);
                        }
                    }
                }

                schedule.finish(START, time, was_late);
                schedule.on_reply(!matches!(link, Latency::Frozen));
                now += time;
                result.1 = result.1.max(time.as_millis());
            }
        }
        result
    }

    #[test]
    fn barriers_follow_the_latency_of_the_link() {
        use Latency::{Frozen, HeldBack};

        let prompt = |us, jitter_us| Latency::Prompt { us, jitter_us };
        let (near, held_back) = (prompt(200, 300), HeldBack { us: 200 });
        for (links, max_barriers, max_ms) in [
            (&[near][..], 0, 0),
            (&[prompt(2500, 0)], 6, 2),
            (&[prompt(20_000, 20_000)], 20, 40),
            (&[prompt(300_000, 0)], 21, 300),
            (&[near, prompt(20_000, 0)], 80, 20),
            (&[held_back], 200, 3),
            (&[near, held_back], 200, 3),
            (&[HeldBack { us: 5000 }], 400, 17),
            (&[near, Frozen], 8, 500),
            (&[held_back, Frozen, near, held_back], 200, 3),
        ] {
            let (barriers, ms) = simulate(links);
            assert!(
                barriers <= max_barriers && ms <= max_ms,
                "{links:?}: {barriers} barriers, {ms} ms"
            );
        }
    }

    #[test]
    fn one_short_time_does_not_make_later_waits_late() {
        let mut schedule = BarrierSchedule::default();
        for ms in [30, 20, 40, 1] {
            schedule.finish(START, Duration::from_millis(ms), false);
        }
        let delay = schedule.start(START, clock::now()).next();
        assert_eq!(delay, Some(Duration::from_millis(40) + TOLERANCE));
    }

    #[test]
    fn simultaneous_waits_share_one_barrier() {
        let mut schedule = BarrierSchedule::default();
        let now = clock::now();
        let delays: Vec<_> = (0..6).map(|_| schedule.start(START, now).next()).collect();
        let is_written = |delay: &Duration| schedule.take_turn(now + *delay);
        assert_eq!(delays.into_iter().flatten().filter(is_written).count(), 1);
    }
}
