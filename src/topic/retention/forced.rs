//! Decides how far to trim a partition by age. Pure logic, with no I/O.

use crate::wire::StreamId;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct TrimLimits {
    /// `max_len`.
    pub(crate) max_len: u64,
    /// `clamp_release_threshold`, or `None` if unprocessed entries are never deleted.
    pub(crate) threshold: Option<f64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TrimDecision {
    /// Trim all expired entries. None is unread.
    TrimExpired,
    /// Keep the expired entries that are unread.
    KeepUnread,
    /// Trim expired entries even if unread, then trim to this length if one is given.
    ForceTrim(Option<u64>),
}

impl TrimLimits {
    /// Returns the ID after which entries count as unprocessed, given the low watermark.
    pub(crate) fn protected_after(&self, low: Option<StreamId>) -> Option<StreamId> {
        low.or(self.threshold.is_none().then_some(StreamId::MIN))
    }

    /// Predicts how many of `length` messages a sweep deletes, given how many of the oldest are processed and expired.
    pub(crate) fn deletable(&self, length: u64, processed: u64, expired: u64) -> u64 {
        let backlog = length.saturating_sub(processed);
        if expired <= processed || backlog < self.release_at() {
            return expired.min(processed);
        }
        expired.max(self.target(backlog).map_or(0, |kept| length - kept))
    }

    /// Decides about a partition that has `length` entries, of which some are expired and unread.
    pub(crate) fn decide(&self, length: u64) -> TrimDecision {
        if length < self.release_at() {
            return TrimDecision::KeepUnread;
        }
        TrimDecision::ForceTrim(self.target(length))
    }

    /// Returns the length at which unread entries are no longer protected.
    fn release_at(&self) -> u64 {
        let Some(threshold) = self.threshold else {
            return u64::MAX;
        };
        if threshold.is_nan() || threshold <= 0.0 {
            return 0;
        }

        #[expect(
            clippy::cast_precision_loss,
            clippy::cast_sign_loss,
            reason = "RedisEvents computes this with the same precision loss"
        )]
        let share = (self.max_len as f64 * threshold.min(1.0)) as u64;
        share.max(1)
    }

    /// Returns the length to trim to once the threshold is reached. It leaves headroom for new
    /// entries.
    fn target(&self, length: u64) -> Option<u64> {
        let release_at = self.release_at();
        if release_at == 0 {
            return None; // Trim by age only.
        }
        let headroom = self.max_len.saturating_sub(release_at).max(1);
        Some(length.saturating_sub(headroom).min(release_at).max(1))
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HELD: TrimDecision = TrimDecision::KeepUnread;

    fn released(target: u64) -> TrimDecision {
        TrimDecision::ForceTrim(Some(target))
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
            (10_000, 0.0, 1, TrimDecision::ForceTrim(None)),
            (10_000, -1.0, 9000, TrimDecision::ForceTrim(None)),
            (10_000, f64::NAN, 1, TrimDecision::ForceTrim(None)),
        ];
        for (i, (max_len, threshold, length, want)) in rows.into_iter().enumerate() {
            let limits = TrimLimits {
                max_len,
                threshold: Some(threshold),
            };
            assert_eq!(limits.decide(length), want, "row {i}");
        }
    }

    proptest! {
        /// Simulates a sweep on an in-memory stream.
        #[test]
        fn unread_entries_are_trimmed_only_past_threshold(
            gaps in prop::collection::vec(1u64..5, 0..200),
            readers in prop::collection::vec(0u64..500, 0..4),
            cutoff in 0u64..500,
            max_len in 1u64..250,
            threshold in 0.0f64..1.2,
        ) {
            let mut at = 0;
            let stream: Vec<u64> = gaps.iter().map(|gap| { at += gap; at }).collect();
            let low = readers.iter().min().copied();
            let finished = |e: &&u64| low.is_none_or(|low| **e <= low);

            // Remove the expired entries that all readers have processed.
            let rest: Vec<u64> =
                stream.iter().filter(|e| !(finished(e) && **e < cutoff)).copied().collect();
            let length = rest.len() as u64;
            let is_held = rest.iter().any(|e| *e < cutoff && !finished(&e));
            let limits = TrimLimits { max_len, threshold: Some(threshold) };
            let decision = if is_held { limits.decide(length) } else { TrimDecision::TrimExpired };

            let young = rest.iter().filter(|e| **e >= cutoff).count() as u64;
            let left: Vec<u64> = match decision {
                TrimDecision::KeepUnread => rest.clone(),
                TrimDecision::TrimExpired => rest.iter().filter(|e| **e >= cutoff).copied().collect(),
                TrimDecision::ForceTrim(target) => {
                    let max = target.unwrap_or(u64::MAX).min(young);
                    rest[rest.len() - max as usize..].to_vec()
                }
            };

            let unread_gone = stream.iter().filter(|e| !finished(e) && !left.contains(e)).count();
            match decision {
                TrimDecision::TrimExpired => {
                    prop_assert_eq!(unread_gone, 0);
                    prop_assert_eq!(left.len() as u64, young);
                }
                TrimDecision::KeepUnread => {
                    prop_assert_eq!(unread_gone, 0);
                    prop_assert!((rest.len() as u64) < limits.release_at());
                    prop_assert!(young < length, "an expired entry must be kept");
                }
                TrimDecision::ForceTrim(target) => {
                    prop_assert!(unread_gone > 0, "a forced trim must delete an unread entry");
                    prop_assert!(length >= limits.release_at());
                    if let Some(target) = target {
                        prop_assert!(left.len() as u64 <= target && 1 <= target);
                        prop_assert!(target <= limits.release_at().max(1));
                        prop_assert!(target < length || length == 1);
                        prop_assert!(left.len() as u64 <= limits.max_len);
                    } else {
                        prop_assert_eq!(left.len() as u64, young);
                    }
                }
            }
        }
    }
}
