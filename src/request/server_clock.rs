//! Bounds the time of a server without a request, and decides whether a deadline has passed. Pure logic.
//!
//! A caller starts its timeout at the earliest time that the server can have, and a handler runs only if the latest
//! time is before the deadline. Both errors therefore shorten a timeout, and the wall clocks of the clients play no part.

use std::{ops::Range, time::Duration};

use crate::wire::{RequestHeader, StreamId};

/// Two clocks drift apart by at most one part in this many. That is the most that NTP corrects.
const DRIFT_DIVISOR: u64 = 2000;

/// A start that is further ahead was taken from another clock, such as that of a former primary.
const MAX_START_AHEAD_US: u64 = 100_000;

/// The bounds of a server's Unix time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TimeRange {
    pub(crate) earliest_us: u64,
    pub(crate) latest_us: u64,
}

impl TimeRange {
    /// Returns the time that a request certainly has left, or `None` if it may have expired.
    pub(crate) fn time_left(self, request: &RequestHeader, id: StreamId) -> Option<Duration> {
        let left_us = self
            .deadline_us(request, id)?
            .saturating_sub(self.latest_us);
        (left_us > 0).then(|| Duration::from_micros(left_us))
    }

    /// Returns `None` if the request was started on another clock.
    pub(super) fn deadline_us(self, request: &RequestHeader, id: StreamId) -> Option<u64> {
        let horizon_us = self.latest_us.saturating_add(MAX_START_AHEAD_US);
        let start_us = match request.start_us {
            Some(start_us) if start_us > horizon_us => return None,
            Some(start_us) => start_us,
            None => id.ms().saturating_mul(1000),
        };

        Some(start_us.saturating_add(request.timeout_us))
    }
}

/// The bounds of a server's time at one local time. Local times are on the boot clock, which counts a suspension.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServerClock {
    /// When the last `TIME` was sent.
    local_us: u64,
    range: TimeRange,
    /// Whether two readings have agreed. One alone may have been slow.
    pub(super) is_settled: bool,
}

impl ServerClock {
    /// Adds the reply to a `TIME` that took place during `local_us`. Earlier readings narrow the bounds of a slow one.
    /// If they contradict it, the server or its clock has changed, and they are discarded.
    pub(super) fn update(earlier: Option<Self>, server_us: u64, local_us: Range<u64>) -> Self {
        let mut range = TimeRange {
            earliest_us: server_us.saturating_sub(local_us.end.saturating_sub(local_us.start)),
            latest_us: server_us,
        };

        let mut is_settled = false;
        if let Some(known) = earlier.filter(|known| known.local_us <= local_us.start) {
            let known = known.at(local_us.start);
            let both = TimeRange {
                earliest_us: known.earliest_us.max(range.earliest_us),
                latest_us: known.latest_us.min(range.latest_us),
            };
            is_settled = both.earliest_us <= both.latest_us;
            if is_settled {
                range = both;
            }
        }

        Self {
            local_us: local_us.start,
            range,
            is_settled,
        }
    }

    pub(super) fn age(self, local_us: u64) -> Duration {
        Duration::from_micros(local_us.saturating_sub(self.local_us))
    }

    pub(super) fn at(self, local_us: u64) -> TimeRange {
        let elapsed = local_us.saturating_sub(self.local_us);
        let drift = elapsed.div_ceil(DRIFT_DIVISOR);
        TimeRange {
            earliest_us: self.range.earliest_us.saturating_add(elapsed - drift),
            latest_us: self.range.latest_us.saturating_add(elapsed + drift),
        }
    }
}

/// Returns the microseconds of the reply to `TIME`.
pub(super) fn join_time(seconds: u64, micros: u64) -> u64 {
    seconds.saturating_mul(1_000_000).saturating_add(micros)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::ReplyStreamName;

    #[test]
    fn request_has_time_left_only_before_its_deadline_on_this_clock() {
        let now = TimeRange {
            earliest_us: 999_000,
            latest_us: 1_000_000,
        };
        let cases = [
            (Some(990_000), 0, Some(40_000)),
            (Some(950_001), 0, Some(1)),
            (Some(950_000), 0, None),
            // A request that was stored late gains no time.
            (Some(900_000), 1000, None),
            (Some(1_000_500), 0, Some(50_500)),
            (Some(5_000_000), 0, None),
            (Some(u64::MAX), 0, None),
            (None, 990, Some(40_000)),
            (None, 950, None),
        ];

        for (start_us, entry_ms, left_us) in cases {
            let request = RequestHeader {
                stream: ReplyStreamName::new([0; 16]),
                call: 1,
                timeout_us: 50_000,
                start_us,
                is_fenced: false,
            };
            let left = now.time_left(&request, StreamId::new(entry_ms, 0));
            assert_eq!(left, left_us.map(Duration::from_micros), "{request:?}");
        }
    }

    #[test]
    fn slow_reading_keeps_the_bounds_and_a_jump_replaces_them() {
        let first = ServerClock::update(None, 7_000_050, 0..100);
        let width = |clock: ServerClock| clock.range.latest_us - clock.range.earliest_us;

        let slow = ServerClock::update(Some(first), 7_030_000, 2000..42_000);
        assert_eq!(width(slow), 102);

        for server_us in [1_002_050, 9_002_050] {
            let jumped = ServerClock::update(Some(first), server_us, 2000..2100);
            assert_eq!((jumped.range.latest_us, width(jumped)), (server_us, 100));
        }
    }

    proptest! {
        #[test]
        fn bounds_contain_the_time_of_a_drifting_server(
            offset in 1_000_000_000..2_000_000_000_u64,
            drift_ppm in -490..490_i64,
            readings in prop::collection::vec((10_000..3_000_000_u64, 2..50_000_u64, 2..50_000_u64), 1..20),
        ) {
            let server = |local: u64| (offset + local).saturating_add_signed(local.cast_signed() * drift_ppm / 1_000_000);
            let (mut local, mut clock) = (0, None);

            for (pause, there, back) in readings {
                let next = ServerClock::update(clock, server(local + there), local..local + there + back);
                clock = Some(next);
                local += there + back + pause;

                let range = next.at(local);
                prop_assert!((range.earliest_us - 2..=range.latest_us + 2).contains(&server(local)));
            }
        }
    }
}
