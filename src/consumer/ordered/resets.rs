//! Position resets for a running consumer.
//!
//! A reset marker passes through three stages:
//!
//! 1. Found: the flusher, or the check at the end of a stored pause, has read it and signalled the lane.
//! 2. Applied: the lane has discarded its unprocessed messages and moved its cursor.
//! 3. Committed: before its next read, the lane has stored the new position and deleted the marker.
//!
//! In the first two stages the flusher does not commit the partition, so that an old position
//! cannot overwrite the reset. A lane that stops then makes the final commit itself.
//!
//! A *forward* reset, which an operator has requested without `repeat`, keeps all progress beyond its
//! target: the stored position, the lane's own position and processed ranges, and the high-water mark.

use std::{collections::BTreeMap, mem, ops::DerefMut, sync::Arc};

use super::store::StoredMarker;
use crate::{
    base::{
        lock::{Mutex, MutexGuard},
        log,
    },
    consumer::lane::{BY_OPERATOR, RESET, WAKE},
    net::Interrupt,
    services::ConsumerEnv,
    wire::{ResetMarker, StreamId},
};

/// The reset state of each partition of a consumer.
#[derive(Debug, Default)]
pub(crate) struct Resets(Mutex<BTreeMap<u32, PartitionResets>>);

#[derive(Debug, Default)]
struct PartitionResets {
    /// Signals the lane. If `None`, the partition is not polled for markers.
    lane: Option<Arc<Interrupt>>,
    stage: Stage,
    /// The last position that the lane may have committed itself, for example with a dead letter.
    lane_commit: StreamId,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    None,
    Found(StoredMarker),
    Applied(StoredMarker),
    /// Kept until the next poll starts, because a reply in flight may still contain the marker.
    Committed(StoredMarker),
}

impl Resets {
    /// Registers a lane until the returned handle is dropped.
    pub(crate) fn join(self: &Arc<Self>, partition: u32, interrupt: &Arc<Interrupt>) -> LaneResets {
        // Old state can be dropped, because a new lane reloads the marker with its position.
        *self.slot(partition) = PartitionResets {
            lane: Some(Arc::clone(interrupt)),
            stage: Stage::None,
            lane_commit: StreamId::MIN,
        };
        LaneResets {
            resets: Arc::clone(self),
            partition,
            interrupt: Arc::clone(interrupt),
        }
    }

    /// Returns `true` if the partition should be polled. Call before sending each poll.
    pub(crate) fn begin_poll(&self, partition: u32) -> bool {
        let mut slot = self.slot(partition);
        if matches!(slot.stage, Stage::Committed(_)) {
            slot.stage = Stage::None;
        }

        slot.lane.is_some()
    }

    /// Parses a polled marker, unless it is already known. Each poll returns the marker of a paused lane again.
    pub(crate) fn parse_new(&self, partition: u32, value: &[u8]) -> Option<(u32, StoredMarker)> {
        if self.slot(partition).stage.has_marker(value) {
            return None;
        }
        Some((partition, StoredMarker::parse(value)?))
    }

    /// Passes a new marker to the lane and returns it. Ignores a marker that is already known.
    pub(crate) fn offer(&self, partition: u32, marker: StoredMarker) -> Option<ResetMarker> {
        let mut slot = self.slot(partition);
        let slot = &mut *slot;
        let lane = slot.lane.as_ref()?;
        if slot.stage.has_marker(&marker.value) {
            return None;
        }

        let reset = marker.reset;
        slot.stage = Stage::Found(marker);
        lane.abort(RESET | BY_OPERATOR);
        Some(reset)
    }

    /// Ends the idle read of a partition's lane.
    pub(crate) fn wake(&self, partition: u32) {
        if let Some(lane) = &self.slot(partition).lane {
            lane.set(WAKE);
        }
    }

    pub(crate) fn has_lane(&self, partition: u32) -> bool {
        self.slot(partition).lane.is_some()
    }

    /// Returns `true` if a reset is in progress, during which the flusher must not commit.
    pub(crate) fn is_in_progress(&self, partition: u32) -> bool {
        let stage = &self.slot(partition).stage;
        matches!(stage, Stage::Found(_) | Stage::Applied(_))
    }

    /// Returns the last position that the lane may have committed itself.
    pub(crate) fn lane_commit(&self, partition: u32) -> StreamId {
        self.slot(partition).lane_commit
    }

    fn slot(&self, partition: u32) -> impl DerefMut<Target = PartitionResets> {
        let mut all = self.0.lock();
        all.entry(partition).or_default();
        MutexGuard::map(
            all,
            move |all| &all[&partition],
            move |all| all.entry(partition).or_default(),
        )
    }
}

pub(super) fn log_found(env: &ConsumerEnv, partition: u32, target: StreamId) {
    log::warn!("a reset was requested (event=reset_found {env} partition={partition} to={target})");
}

impl Stage {
    fn has_marker(&self, value: &[u8]) -> bool {
        match self {
            Self::None => false,
            Self::Found(m) | Self::Applied(m) | Self::Committed(m) => *m.value == *value,
        }
    }
}

/// A lane's handle to its reset state.
#[derive(Debug)]
pub(crate) struct LaneResets {
    resets: Arc<Resets>,
    partition: u32,
    interrupt: Arc<Interrupt>,
}

impl LaneResets {
    /// Takes the pending reset and clears the signal, so that the lane can reconnect.
    pub(crate) fn take(&self) -> Option<StoredMarker> {
        let mut slot = self.resets.slot(self.partition);
        if let Some(lane) = &slot.lane {
            lane.clear(RESET | BY_OPERATOR);
        }

        match mem::take(&mut slot.stage) {
            Stage::Found(marker) => {
                slot.stage = Stage::Applied(marker.clone());
                Some(marker)
            }
            other => {
                slot.stage = other;
                None
            }
        }
    }

    /// Sets the initial state from the marker that the lane loaded, if any.
    pub(crate) fn init(&self, marker: Option<&StoredMarker>) {
        let stage = marker.map_or(Stage::None, |m| Stage::Applied(m.clone()));
        self.resets.slot(self.partition).stage = stage;
    }

    /// Returns the reset that is applied but not committed.
    pub(crate) fn applied(&self) -> Option<StoredMarker> {
        match &self.resets.slot(self.partition).stage {
            Stage::Applied(marker) => Some(marker.clone()),
            _ => None,
        }
    }

    /// Records that the lane is about to commit `position` itself.
    pub(crate) fn record_commit(&self, position: StreamId) {
        self.resets.slot(self.partition).lane_commit = position;
    }

    /// Marks the applied reset as committed, unless a newer one was found.
    pub(crate) fn mark_committed(&self) {
        let mut slot = self.resets.slot(self.partition);
        slot.lane_commit = StreamId::MIN;
        slot.stage = match mem::take(&mut slot.stage) {
            Stage::Applied(marker) => Stage::Committed(marker),
            other => other,
        };
    }
}

impl Drop for LaneResets {
    fn drop(&mut self) {
        // Keep the stage, so that the final flush does not overwrite an uncommitted reset.
        let mut slot = self.resets.slot(self.partition);
        // The next lane may have joined already.
        slot.lane.take_if(|l| Arc::ptr_eq(l, &self.interrupt));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::StreamId;

    fn slot() -> (Arc<Resets>, Arc<Interrupt>, LaneResets) {
        let resets = Arc::<Resets>::default();
        let interrupt = Arc::default();
        let lane = resets.join(1, &interrupt);
        (resets, interrupt, lane)
    }

    fn marker(value: &[u8]) -> StoredMarker {
        StoredMarker::parse(value).unwrap()
    }

    fn target(marker: Option<StoredMarker>) -> Option<StreamId> {
        marker.map(|m| m.reset.target)
    }

    #[test]
    fn marker_is_applied_once_and_cleared_on_commit() {
        let (resets, interrupt, lane) = slot();
        assert!(resets.begin_poll(1) && !resets.is_in_progress(1));
        assert!(resets.offer(1, marker(b"5-0|when")).is_some());
        assert!(interrupt.is_aborted() && resets.is_in_progress(1));
        assert!(
            resets.offer(1, marker(b"5-0|when")).is_none(),
            "the marker is already known"
        );
        assert_eq!(target(lane.take()), Some(StreamId::new(5, 0)));
        assert!(!interrupt.is_aborted() && resets.is_in_progress(1));
        assert!(lane.take().is_none() && resets.offer(1, marker(b"5-0|when")).is_none());
        assert_eq!(target(lane.applied()), Some(StreamId::new(5, 0)));
        assert!(resets.parse_new(1, b"5-0|when").is_none());

        lane.mark_committed();
        assert!(!resets.is_in_progress(1) && lane.applied().is_none());
    }

    #[test]
    fn committed_marker_is_ignored_until_next_poll() {
        let (resets, _, lane) = slot();
        resets.offer(1, marker(b"5-0"));
        lane.take();
        lane.mark_committed();
        assert!(
            resets.offer(1, marker(b"5-0")).is_none(),
            "the poll started before the commit"
        );
        assert!(resets.begin_poll(1));

        // In a new poll, an identical marker without a timestamp is a new reset.
        assert!(resets.offer(1, marker(b"5-0")).is_some());
    }

    #[test]
    fn newer_marker_replaces_reset_in_progress() {
        let (resets, interrupt, lane) = slot();
        resets.offer(1, marker(b"5-0|a"));
        resets.offer(1, marker(b"5-0|b"));
        assert_eq!(*lane.take().unwrap().value, *b"5-0|b");
        assert!(resets.offer(1, marker(b"3-0")).is_some() && interrupt.is_aborted());

        lane.mark_committed();
        assert!(
            resets.is_in_progress(1),
            "the newer reset must still be pending"
        );
        assert_eq!(target(lane.take()), Some(StreamId::new(3, 0)));
    }

    #[test]
    fn only_partitions_with_a_lane_are_polled() {
        let (resets, interrupt, lane) = slot();
        assert!(!resets.begin_poll(0) && resets.offer(0, marker(b"5-0")).is_none());
        for unreadable in [&b""[..], b"5", b"not-an-id"] {
            assert!(resets.parse_new(1, unreadable).is_none());
        }

        resets.offer(1, marker(b"5-0"));
        lane.take();
        drop(lane);
        assert!(!resets.begin_poll(1) && resets.offer(1, marker(b"7-0")).is_none());
        assert!(
            resets.is_in_progress(1),
            "the final flush must not undo the reset"
        );

        let last = resets.join(1, &interrupt);
        assert!(!resets.is_in_progress(1));
        let _next = resets.join(1, &Arc::default());
        drop(last);
        assert!(
            resets.begin_poll(1),
            "dropping the old handle must not unregister the new lane"
        );
    }
}
