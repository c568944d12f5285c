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

use std::{mem, sync::Arc};

use super::position::ReadPosition;
use crate::{
    base::lock::Mutex,
    net::{
        Interrupt,
        signals::{BY_OPERATOR, REBUILD, WAKE},
    },
    wire::{Ordinal, ResetMarker, StreamId},
};

/// A reset marker with its raw value, which is compared on deletion so that a newer marker
/// survives.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct StoredMarker {
    pub(crate) reset: ResetMarker,
    pub(crate) value: Box<[u8]>,
    /// The ordinal of the target, if it was loaded.
    ordinal: Option<u64>,
    /// Whether the poll that found the marker has seen that it belongs to a forward reset.
    pub(crate) is_known_forward: bool,
}

impl StoredMarker {
    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        Some(Self {
            reset: ResetMarker::parse(value)?,
            value: value.into(),
            ordinal: None,
            is_known_forward: false,
        })
    }

    /// Adds the partition's stored ordinal, if it belongs to the target.
    pub(crate) fn with_ordinal(mut self, stored: Option<Ordinal>) -> Self {
        self.ordinal = stored.and_then(|o| o.at(self.reset.target));
        self
    }

    /// Returns the target position.
    pub(crate) fn start(&self) -> ReadPosition {
        ReadPosition {
            id: self.reset.target,
            ordinal: self.ordinal,
        }
    }
}

/// The reset state of one partition.
#[derive(Debug, Default)]
pub(crate) struct Resets(Mutex<State>);

#[derive(Debug, Default)]
struct State {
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

impl Stage {
    fn has_marker(&self, value: &[u8]) -> bool {
        match self {
            Self::None => false,
            Self::Found(m) | Self::Applied(m) | Self::Committed(m) => *m.value == *value,
        }
    }
}

// The calls of the flusher, and of the check at the end of a pause.
impl Resets {
    /// Returns `true` if the partition should be polled. Call before sending each poll.
    pub(crate) fn begin_poll(&self) -> bool {
        let mut state = self.0.lock();
        if matches!(state.stage, Stage::Committed(_)) {
            state.stage = Stage::None;
        }
        state.lane.is_some()
    }

    /// Parses a polled marker, unless it is already known. Each poll returns the marker of a paused lane again.
    pub(crate) fn parse_new(&self, value: &[u8]) -> Option<StoredMarker> {
        if self.0.lock().stage.has_marker(value) {
            return None;
        }
        StoredMarker::parse(value)
    }

    /// Passes a new marker to the lane and returns it. Ignores a marker that is already known.
    pub(crate) fn offer(&self, marker: StoredMarker) -> Option<ResetMarker> {
        let state = &mut *self.0.lock();
        let lane = state.lane.as_ref()?;
        if state.stage.has_marker(&marker.value) {
            return None;
        }

        let reset = marker.reset;
        state.stage = Stage::Found(marker);
        lane.abort(REBUILD | BY_OPERATOR);
        Some(reset)
    }

    /// Ends the idle read of the lane.
    pub(crate) fn wake(&self) {
        if let Some(lane) = &self.0.lock().lane {
            lane.set(WAKE);
        }
    }

    pub(crate) fn has_lane(&self) -> bool {
        self.0.lock().lane.is_some()
    }

    /// Returns `true` if a reset is in progress, during which the flusher must not commit.
    pub(crate) fn is_in_progress(&self) -> bool {
        matches!(self.0.lock().stage, Stage::Found(_) | Stage::Applied(_))
    }

    /// Returns the last position that the lane may have committed itself.
    pub(crate) fn lane_commit(&self) -> StreamId {
        self.0.lock().lane_commit
    }
}

// The calls of the lane.
impl Resets {
    /// Registers a new lane. The old state can be dropped, because that lane loads the marker with its position.
    pub(crate) fn join(&self, interrupt: &Arc<Interrupt>) {
        *self.0.lock() = State {
            lane: Some(Arc::clone(interrupt)),
            ..State::default()
        };
    }

    /// Keeps the stage, so that the final flush does not overwrite an uncommitted reset.
    pub(crate) fn leave(&self) {
        self.0.lock().lane = None;
    }

    /// Takes the pending reset and clears the signal, so that the lane can reconnect.
    pub(crate) fn take(&self) -> Option<StoredMarker> {
        let mut state = self.0.lock();
        if let Some(lane) = &state.lane {
            lane.clear(REBUILD | BY_OPERATOR);
        }

        let Stage::Found(marker) = &state.stage else {
            return None;
        };
        let marker = marker.clone();
        state.stage = Stage::Applied(marker.clone());
        Some(marker)
    }

    /// Sets the initial state from the marker that the lane loaded, if any.
    pub(crate) fn init(&self, marker: Option<&StoredMarker>) {
        self.0.lock().stage = marker.map_or(Stage::None, |m| Stage::Applied(m.clone()));
    }

    /// Returns the reset that is applied but not committed.
    pub(crate) fn applied(&self) -> Option<StoredMarker> {
        match &self.0.lock().stage {
            Stage::Applied(marker) => Some(marker.clone()),
            _ => None,
        }
    }

    /// Records that the lane is about to commit `position` itself.
    pub(crate) fn record_commit(&self, position: StreamId) {
        self.0.lock().lane_commit = position;
    }

    /// Records that the applied reset is committed, unless a newer one was found.
    pub(crate) fn set_committed(&self) {
        let mut state = self.0.lock();
        state.lane_commit = StreamId::MIN;
        state.stage = match mem::take(&mut state.stage) {
            Stage::Applied(marker) => Stage::Committed(marker),
            other => other,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_lane() -> (Resets, Arc<Interrupt>) {
        let resets = Resets::default();
        let interrupt = Arc::default();
        resets.join(&interrupt);
        (resets, interrupt)
    }

    fn marker(value: &[u8]) -> StoredMarker {
        StoredMarker::parse(value).unwrap()
    }

    fn target(marker: Option<StoredMarker>) -> Option<StreamId> {
        marker.map(|m| m.reset.target)
    }

    #[test]
    fn marker_is_applied_once_and_cleared_on_commit() {
        let (resets, interrupt) = with_lane();
        assert!(resets.begin_poll() && !resets.is_in_progress());
        assert!(resets.offer(marker(b"5-0|when")).is_some());
        assert!(interrupt.is_aborted() && resets.is_in_progress());
        assert!(
            resets.offer(marker(b"5-0|when")).is_none(),
            "the marker is already known"
        );
        assert_eq!(target(resets.take()), Some(StreamId::new(5, 0)));
        assert!(!interrupt.is_aborted() && resets.is_in_progress());
        assert!(resets.take().is_none() && resets.offer(marker(b"5-0|when")).is_none());
        assert_eq!(target(resets.applied()), Some(StreamId::new(5, 0)));
        assert!(resets.parse_new(b"5-0|when").is_none());

        resets.set_committed();
        assert!(!resets.is_in_progress() && resets.applied().is_none());
    }

    #[test]
    fn committed_marker_is_ignored_until_next_poll() {
        let (resets, _) = with_lane();
        resets.offer(marker(b"5-0"));
        resets.take();
        resets.set_committed();
        assert!(
            resets.offer(marker(b"5-0")).is_none(),
            "the poll started before the commit"
        );
        assert!(resets.begin_poll());

        // In a new poll, an identical marker without a timestamp is a new reset.
        assert!(resets.offer(marker(b"5-0")).is_some());
    }

    #[test]
    fn newer_marker_replaces_reset_in_progress() {
        let (resets, interrupt) = with_lane();
        resets.offer(marker(b"5-0|a"));
        resets.offer(marker(b"5-0|b"));
        assert_eq!(*resets.take().unwrap().value, *b"5-0|b");
        assert!(resets.offer(marker(b"3-0")).is_some() && interrupt.is_aborted());

        resets.set_committed();
        assert!(
            resets.is_in_progress(),
            "the newer reset must still be pending"
        );
        assert_eq!(target(resets.take()), Some(StreamId::new(3, 0)));
    }

    #[test]
    fn only_partitions_with_a_lane_are_polled() {
        let (resets, interrupt) = with_lane();
        for unreadable in [&b""[..], b"5", b"not-an-id"] {
            assert!(resets.parse_new(unreadable).is_none());
        }

        resets.offer(marker(b"5-0"));
        resets.take();
        resets.leave();
        assert!(!resets.begin_poll() && resets.offer(marker(b"7-0")).is_none());
        assert!(
            resets.is_in_progress(),
            "the final flush must not undo the reset"
        );

        resets.join(&interrupt);
        assert!(!resets.is_in_progress() && resets.begin_poll());
    }
}
