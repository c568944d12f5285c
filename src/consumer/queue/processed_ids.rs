//! Remembers entries that were processed but not acknowledged when the group was lost or the lane panicked. They are
//! skipped on redelivery.

use crate::{base::clock, message::IndexEntry, net::commands::StreamInfo, wire::StreamId};

/// Limits on the number and age of processed IDs remembered after a group is lost. Any redelivery
/// happens soon.
const MAX_REMEMBERED_IDS: usize = 10_000;
const REMEMBERED_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct ProcessedIds {
    ids: Vec<StreamId>,
    /// When the IDs expire, on the coarse clock.
    until_ms: u64,
}

impl ProcessedIds {
    pub(super) fn extend(&mut self, ids: Vec<StreamId>) {
        self.ids.extend(ids);
        self.until_ms = clock::coarse_ms() + REMEMBERED_MS;
    }

    /// Applies the size limit, and forgets all IDs if the stream may have reused them.
    pub(super) fn prune(&mut self, stream: &StreamInfo) {
        if may_be_recreated(stream, &self.ids) {
            self.ids.clear(); // Prefer duplicates to skipping a new message with a reused ID.
        }
        let surplus = self.ids.len().saturating_sub(MAX_REMEMBERED_IDS);
        self.ids.drain(..surplus);
    }

    /// Removes the remembered entries from `records` and passes each ID to `on_skipped`.
    pub(super) fn filter(
        &mut self,
        records: &mut Vec<IndexEntry>,
        mut on_skipped: impl FnMut(StreamId),
    ) {
        if self.ids.is_empty() {
            return;
        }
        if clock::coarse_ms() > self.until_ms {
            self.ids = Vec::new();
        }

        records.retain(|record| {
            let found = self.ids.iter().position(|id| *id == record.id);
            if let Some(at) = found {
                on_skipped(self.ids.swap_remove(at));
            }
            found.is_none()
        });
    }
}

/// Returns `true` if the stream may have been recreated and reused these IDs: it shows no sign of
/// an entry older than the earliest of them.
fn may_be_recreated(info: &StreamInfo, processed: &[StreamId]) -> bool {
    let earliest = processed.iter().min();
    earliest.is_some_and(|earliest| {
        info.first
            .is_none_or(|first| info.removed == 0 && first >= *earliest)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processed_ids_are_trusted_only_in_same_stream() {
        let id = StreamId::new;
        let holds = |first: Option<StreamId>, removed| StreamInfo {
            first,
            removed,
            ..StreamInfo::default()
        };

        let processed = [id(7, 0), id(5, 1), id(9, 0)];
        for (info, another) in [
            (holds(None, 0), true),
            (holds(None, 3), true),
            (holds(Some(id(5, 0)), 0), false),
            (holds(Some(id(5, 1)), 0), true),
            (holds(Some(id(9, 0)), 0), true),
            (holds(Some(id(9, 0)), 1), false),
        ] {
            assert_eq!(may_be_recreated(&info, &processed), another, "{info:?}");
        }
        assert!(!may_be_recreated(&StreamInfo::default(), &[]));
    }
}
