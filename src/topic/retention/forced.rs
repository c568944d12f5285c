//! The only rule that deletes unprocessed messages in the background: a `drop_oldest` topic stops waiting for a consumer
//! that keeps expired messages and nears `max_len`. It is that of RedisEvents. Pure logic, with no I/O.

use super::plan::{Cut, Reason};
use crate::{topic::RetentionLimits, wire::StreamId};

/// Returns the cuts for a partition of `length` messages, of which some are unprocessed and older than `cutoff`. There
/// are none below `clamp_release_threshold`.
pub(super) fn forced_cuts(limits: &RetentionLimits, length: u64, cutoff: StreamId) -> Vec<Cut> {
    if length < release_at(limits) {
        return Vec::new();
    }

    let expired = Cut {
        before: cutoff,
        keep: 0,
        reason: Reason::Age,
    };
    let headroom = target(limits, length).map(|keep| Cut {
        before: StreamId::MAX,
        keep,
        reason: Reason::Headroom,
    });
    [expired].into_iter().chain(headroom).collect()
}

/// Predicts how many of `length` messages a sweep deletes, given how many of the oldest are processed and expired.
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) fn deletable_by_age(
    limits: &RetentionLimits,
    length: u64,
    processed: u64,
    expired: u64,
) -> u64 {
    let backlog = length.saturating_sub(processed);
    if expired <= processed || backlog < release_at(limits) {
        return expired.min(processed);
    }
    expired.max(target(limits, backlog).map_or(0, |kept| length - kept))
}

/// Returns the length at which unread entries are no longer protected.
fn release_at(limits: &RetentionLimits) -> u64 {
    if limits.rejects() {
        return u64::MAX;
    }
    let threshold = limits.clamp_release_threshold;
    if threshold.is_nan() || threshold <= 0.0 {
        return 0;
    }

    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_sign_loss,
        reason = "RedisEvents computes this with the same precision loss"
    )]
    let share = (limits.max_len as f64 * threshold.min(1.0)) as u64;
    share.max(1)
}

/// Returns the length to trim to once the threshold is reached. It leaves headroom for new entries.
fn target(limits: &RetentionLimits, length: u64) -> Option<u64> {
    let release_at = release_at(limits);
    if release_at == 0 {
        return None; // Trim by age only.
    }
    let headroom = limits.max_len.saturating_sub(release_at).max(1);
    Some(length.saturating_sub(headroom).min(release_at).max(1))
}

#[cfg(all(test, not(loom)))]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{config::WhenFull, topic::RetentionRecord};

    const CUTOFF: StreamId = StreamId::new(5, 0);
    const HELD: Vec<(StreamId, u64)> = Vec::new();

    fn by_age() -> Vec<(StreamId, u64)> {
        vec![(CUTOFF, 0)]
    }

    fn released(target: u64) -> Vec<(StreamId, u64)> {
        vec![(CUTOFF, 0), (StreamId::MAX, target)]
    }

    fn limits(max_len: u64, clamp_release_threshold: f64) -> RetentionLimits {
        RetentionLimits {
            max_len,
            clamp_release_threshold,
            ..RetentionRecord::default().limits()
        }
    }

    #[test]
    fn decision_depends_on_length_and_threshold() {
        // Columns: max_len, threshold, length, decision.
        let rows = [
            // As in RedisEvents: at 8000 of 10,000 entries, 2000 are trimmed.
            (10_000, 0.8, 7999, HELD),
            (10_000, 0.8, 8000, released(6000)),
            (10_000, 0.8, 8001, released(6001)),
            (10_000, 0.8, 9000, released(7000)),
            (10_000, 0.8, 10_000, released(8000)),
            (10_000, 0.8, 12_000, released(8000)),
            (10_000, 0.8, u64::MAX, released(8000)),
            (10_000, 0.8, 0, HELD),
            // A threshold of 1 or more protects entries until max_len.
            (10_000, 1.0, 9999, HELD),
            (10_000, 1.0, 10_000, released(9999)),
            (10_000, 7.0, 9999, HELD),
            // The threshold is rounded down.
            (9, 0.5, 3, HELD),
            (9, 0.5, 4, released(1)),
            (9, 0.5, 6, released(1)),
            (9, 0.5, 8, released(3)),
            (9, 0.5, 9, released(4)),
            // At least one entry remains.
            (1, 0.8, 1, released(1)),
            (1, 0.8, 5, released(1)),
            (1, 0.0001, 0, HELD),
            (100, 0.0001, 1, released(1)),
            // A threshold of 0 or less disables the protection.
            (10_000, 0.0, 1, by_age()),
            (10_000, -1.0, 9000, by_age()),
            (10_000, f64::NAN, 1, by_age()),
        ];
        for (i, (max_len, threshold, length, want)) in rows.into_iter().enumerate() {
            let cuts = forced_cuts(&limits(max_len, threshold), length, CUTOFF);
            let cuts: Vec<_> = cuts.iter().map(|cut| (cut.before, cut.keep)).collect();
            assert_eq!(cuts, want, "row {i}");
        }
    }

    proptest! {
        #[test]
        fn unread_entries_are_trimmed_only_past_threshold(
            length in 1u64..500,
            max_len in 1u64..250,
            threshold in 0.0f64..1.2,
        ) {
            let mut limits = limits(max_len, threshold);
            let cuts = forced_cuts(&limits, length, CUTOFF);
            prop_assert_eq!(cuts.is_empty(), length < release_at(&limits));
            if let Some(Cut { keep, .. }) = cuts.get(1) {
                prop_assert!((1..=max_len.min(release_at(&limits))).contains(keep));
                prop_assert!(*keep < length || length == 1);
            }

            limits.when_full = WhenFull::Reject;
            prop_assert!(forced_cuts(&limits, length, CUTOFF).is_empty());
        }
    }
}
