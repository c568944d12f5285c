//! The time that large requests get on a slow link.
//!
//! The buffers of the kernel and of proxies accept a request long before the server has it, so a slow upload looks like a
//! silent server. The first attempt therefore has the usual timeout, and each timeout doubles the time of uploads on later connections.

use std::time::{Duration, Instant};

use crate::base::{MIN_SILENCE, clock, lock::Mutex};

/// A smaller request always has the usual timeout.
pub(crate) const MIN_UPLOAD_BYTES: usize = 4096;
/// No upload gets more time than it needs at this rate. A silent server also doubles the allowance, without end.
const MIN_BYTES_PER_SECOND: u64 = 1024;
/// An allowance that no upload has needed for this long is dropped. It outlasts the backoff of a blocked message.
const RETENTION: Duration = Duration::from_mins(1);

/// How long the uploads to one server may go without visible progress, if that exceeds their timeout.
#[derive(Debug, Default)]
pub(in crate::net) struct UploadAllowance {
    /// The allowance, and when it expires.
    current: Mutex<Option<(Duration, Instant)>>,
}

impl UploadAllowance {
    /// Returns the allowance for an upload of this size.
    pub(in crate::net) fn get(&self, bytes: usize) -> Duration {
        let limit = Duration::from_secs(bytes as u64 / MIN_BYTES_PER_SECOND);
        self.longest().min(limit)
    }

    /// Returns the allowance for the largest uploads.
    pub(in crate::net) fn longest(&self) -> Duration {
        self.get_at(clock::now())
    }

    fn get_at(&self, now: Instant) -> Duration {
        match *self.current.lock() {
            Some((allowance, expiry)) if now < expiry => allowance,
            _ => Duration::ZERO,
        }
    }

    /// Records that an upload needs at least `time`.
    pub(in crate::net) fn require(&self, time: Duration) {
        let now = clock::now();
        let mut current = self.current.lock();
        let earlier = current.filter(|(_, expiry)| now < *expiry);
        let allowance = earlier.map_or(time, |(earlier, _)| earlier.max(time));
        *current = Some((allowance, now + allowance + RETENTION));
    }

    /// Records that an upload has timed out after `waited` without progress.
    pub(in crate::net) fn on_timeout(&self, waited: Duration) {
        self.require(MIN_SILENCE.max(2 * waited));
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn concurrent_timeouts_double_the_allowance_once_and_it_expires() {
        let timeout = Duration::from_secs(5);
        let allowance = UploadAllowance::default();
        assert!(allowance.get(1 << 20).is_zero());

        for _ in 0..32 {
            allowance.on_timeout(timeout);
        }
        assert_eq!(allowance.get(1 << 20), 2 * timeout);

        let later = clock::now() + 2 * timeout + RETENTION;
        assert!(allowance.get_at(later).is_zero());
    }

    #[test]
    fn size_of_an_upload_limits_its_allowance() {
        let allowance = UploadAllowance::default();
        allowance.on_timeout(Duration::from_mins(5));

        for (kib, seconds) in [(5, 5), (64, 64), (1024, 600)] {
            assert_eq!(allowance.get(kib * 1024), Duration::from_secs(seconds));
        }
    }
}
