//! The signals that a lane reacts to, besides [`STOP`].

use std::time::Duration;

use crate::net::signals::{LOCAL_PAUSE, REBUILD, STORED_PAUSE};
use crate::{
    base::fence::Fence,
    net::{Interrupt, STOP},
};

/// How often a lane that waits for workers checks for a pause or an expired lease.
/// It limits how late the lane reacts to them.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The signals that pause a lane.
pub(crate) const PAUSE: u32 = LOCAL_PAUSE | STORED_PAUSE;

/// The signals that interrupt a lane's waits.
pub(crate) const INTERRUPTS: u32 = STOP | REBUILD;

/// Returns `true` if the fence allows a handler call, and none of `signals` is set. The order matters; see `base::fence`.
pub(crate) fn may_call(fence: &Fence, interrupt: &Interrupt, signals: u32) -> bool {
    fence.allows_calls() && interrupt.bits() & signals == 0
}

/// Like [`may_call`], but reads no clock. See [`Fence::allows_calls_at`].
#[inline(always)]
pub(crate) fn may_call_at(fence: &Fence, interrupt: &Interrupt, signals: u32, now_ms: u64) -> bool {
    fence.allows_calls_at(now_ms) && interrupt.bits() & signals == 0
}

#[cfg(all(test, loom))]
mod model {
    use std::sync::Arc;

    use loom::thread;

    use super::*;
    use crate::{
        base::{clock, fence::RenewalTime},
        net::signals::LOST,
    };

    const TTL: Duration = Duration::from_secs(30);

    /// A renewal stops a lost lane, and then extends the fence that has kept the lane from making calls.
    fn assert_lost_lane_makes_no_call(suspend: fn(&Fence), check: fn(&Fence, &Interrupt) -> bool) {
        loom::model(move || {
            let shared = Arc::new((Fence::expired(), Interrupt::default()));
            let (fence, interrupt) = &*shared;
            suspend(fence);

            let lane = Arc::clone(&shared);
            let lane = thread::spawn(move || check(&lane.0, &lane.1));
            interrupt.abort(STOP | LOST);
            fence.extend(RenewalTime::now(), TTL, None);

            assert!(!lane.join().unwrap(), "the lost lane made a call");
            assert!(
                check(fence, &Interrupt::default()),
                "other lanes must resume"
            );
        });
    }

    #[test]
    fn lost_lane_makes_no_call_for_its_next_message() {
        assert_lost_lane_makes_no_call(Fence::expire, |fence, interrupt| {
            may_call_at(fence, interrupt, INTERRUPTS, clock::coarse_ms())
        });
    }

    #[test]
    fn lost_lane_makes_no_call_after_a_wait() {
        for suspend in [Fence::expire, Fence::simulate_sleep] {
            assert_lost_lane_makes_no_call(suspend, |fence, interrupt| {
                may_call(fence, interrupt, INTERRUPTS)
            });
        }
    }
}
