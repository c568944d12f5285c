//! Clocks and sleeping.

use std::time::{Duration, SystemTime};

use crossbeam_channel::bounded;
use jiff::Timestamp;
use rustix::time::{ClockId, clock_gettime};

pub(crate) fn now() -> SystemTime {
    SystemTime::try_from(Timestamp::now()).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Returns the monotonic clock in nanoseconds.
pub(crate) fn now_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs()
}

/// Returns the time since a result of [`now_ns`].
pub(crate) fn elapsed(since_ns: u64) -> Duration {
    Duration::from_nanos(now_ns() - since_ns)
}

pub(crate) fn sleep(time: Duration) {
    let (_open, never) = bounded::<()>(0);
    let _ = never.recv_timeout(time);
}

/// Returns the rate of `n` events in `elapsed_ns` nanoseconds.
pub(crate) fn per_second(n: u64, elapsed_ns: u64) -> u64 {
    n * 1_000_000_000 / elapsed_ns.max(1)
}
