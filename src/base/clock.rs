//! All clock access. Values from different clocks are never compared.
//!
//! - Wall clock: timestamps and stream IDs.
//! - Monotonic clock: deadlines and backoff.
//! - Coarse monotonic clock: monitoring. Takes nanoseconds to read and has a resolution of a few
//!   milliseconds.
//! - Boot clock: leases and the deadlines of requests. Keeps running while the machine is suspended.

use std::{
    fmt,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use jiff::{Timestamp, tz::Offset};
#[cfg(not(all(test, loom)))]
use rustix::time::clock_gettime;

/// Reads the monotonic clock.
#[cfg(not(all(test, loom)))]
#[allow(clippy::disallowed_methods)]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Returns a constant, because loom models must be deterministic.
#[cfg(all(test, loom))]
#[allow(clippy::disallowed_methods)]
pub(crate) fn now() -> Instant {
    static STILL: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    *STILL
}

/// Reads the coarse monotonic clock, in milliseconds from an arbitrary origin.
#[cfg(not(all(test, loom)))]
pub(crate) fn coarse_ms() -> u64 {
    let t = clock_gettime(super::os::COARSE_CLOCK);
    t.tv_sec.cast_unsigned() * 1000 + t.tv_nsec.cast_unsigned() / 1_000_000
}

/// Reads the monotonic clock, in microseconds from an arbitrary origin.
#[cfg(not(all(test, loom)))]
pub(crate) fn precise_us() -> u64 {
    let t = clock_gettime(rustix::time::ClockId::Monotonic);
    t.tv_sec.cast_unsigned() * 1_000_000 + t.tv_nsec.cast_unsigned() / 1000
}

/// Constant under loom, like [`now`].
#[cfg(all(test, loom))]
pub(crate) fn precise_us() -> u64 {
    coarse_ms() * 1000
}

/// Returns the milliseconds since boot, including time spent suspended.
#[cfg(not(all(test, loom)))]
pub(crate) fn boot_ms() -> u64 {
    let t = clock_gettime(super::os::BOOT_CLOCK);
    t.tv_sec.cast_unsigned() * 1000 + t.tv_nsec.cast_unsigned() / 1_000_000
}

/// Like [`boot_ms`], in microseconds.
#[cfg(not(all(test, loom)))]
pub(crate) fn boot_us() -> u64 {
    let t = clock_gettime(super::os::BOOT_CLOCK);
    t.tv_sec.cast_unsigned() * 1_000_000 + t.tv_nsec.cast_unsigned() / 1000
}

/// Constant under loom, like [`now`].
#[cfg(all(test, loom))]
pub(crate) fn boot_us() -> u64 {
    precise_us()
}

/// Constant under loom, like [`now`].
#[cfg(all(test, loom))]
pub(crate) fn boot_ms() -> u64 {
    coarse_ms()
}

/// Constant under loom, like [`now`].
#[cfg(all(test, loom))]
pub(crate) fn coarse_ms() -> u64 {
    1 << 32
}

/// Reads the wall clock.
#[allow(clippy::disallowed_methods)]
pub(crate) fn wall() -> SystemTime {
    SystemTime::now()
}

/// Returns milliseconds since the Unix epoch, or 0 for earlier times.
pub(crate) fn unix_ms(t: SystemTime) -> u64 {
    t.duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64)
}

/// Converts to milliseconds, rounding up so that a timeout never becomes 0 or fires early.
pub(crate) fn ceil_ms(d: Duration) -> u64 {
    let ms = u64::from(d.subsec_nanos().div_ceil(1_000_000));
    d.as_secs().saturating_mul(1000).saturating_add(ms)
}

/// Displays a UTC timestamp in the RedisEvents format, with seven fractional digits:
/// `2026-11-29T20:21:00.1945215+00:00`. Does not allocate.
pub(crate) struct IsoTimestamp(pub(crate) SystemTime);

impl fmt::Display for IsoTimestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let t = Timestamp::try_from(self.0).unwrap_or(Timestamp::MAX);
        write!(f, "{:.7}+00:00", Offset::UTC.to_datetime(t))
    }
}

/// Displays a timestamp with milliseconds, as in `2026-01-31T08:00:00.000Z`. The latest time is in the year 9999.
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) struct DisplayTime(pub(crate) SystemTime);

impl fmt::Display for DisplayTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.3}",
            Timestamp::try_from(self.0).unwrap_or(Timestamp::MAX)
        )
    }
}

/// Parses a timestamp with a UTC offset, such as `2026-01-31T08:00:00Z`.
pub(crate) fn parse_timestamp(text: &str) -> Result<SystemTime, String> {
    text.parse::<Timestamp>()
        .and_then(SystemTime::try_from)
        .map_err(|e| e.to_string())
}

/// Returns the instant `time` from now, or a year from now on overflow.
pub(crate) fn after(time: Duration) -> Instant {
    let now = now();
    now.checked_add(time)
        .unwrap_or_else(|| now + Duration::from_hours(365 * 24))
}

/// Returns the time left until `instant`, or zero if it has passed.
pub(crate) fn until(instant: Instant) -> Duration {
    instant.saturating_duration_since(now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_use_redis_events_format() {
        for text in [
            "2026-11-29T20:21:00.1945215+00:00",
            "1970-01-01T00:00:00.0000000+00:00",
            "2024-02-29T23:59:59.9999999+00:00",
        ] {
            let t = parse_timestamp(text).unwrap();
            assert_eq!(IsoTimestamp(t).to_string(), text);
        }

        assert_eq!(
            parse_timestamp("2026-01-31T10:00:00+02:00").unwrap(),
            parse_timestamp("2026-01-31T08:00:00Z").unwrap()
        );
        assert!(parse_timestamp("2026-01-31").is_err());
    }

    #[test]
    fn ceil_ms_rounds_up() {
        for (d, ms) in [
            (0, 0),
            (1, 1),
            (999, 1),
            (1000, 1),
            (1001, 2),
            (250_000, 250),
        ] {
            assert_eq!(ceil_ms(Duration::from_micros(d)), ms);
        }
    }

    #[test]
    fn coarse_clock_advances() {
        let fine = now();
        let coarse = coarse_ms();
        while coarse_ms() == coarse {
            assert!(fine.elapsed() < Duration::from_secs(5));
        }
    }
}
