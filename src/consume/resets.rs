//! Position resets for a running consumer.
//!
//! A reset marker passes through three stages:
//!
//! 1. Found: the flusher has read it and signalled the lane.
//! 2. Applied: the lane has discarded its unprocessed messages and moved its cursor.
//! 3. Committed: before its next read, the lane has stored the new position and deleted the marker.
//!
//! In the first two stages the flusher does not commit the partition, so that an old position
//! cannot overwrite the reset.

use std::{collections::BTreeMap, mem, sync::Arc};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::{
    Persist, Result, StreamId,
    error::{Error, ErrorKind},
    log,
    net::Interrupt,
    wire::ResetMarker,
};

use super::{fenced::Fate, lane::Lane, positions::Positions, store::Stored};

/// Set while a reset is pending for the lane.
pub(crate) const RESET: u32 = 1 << 3;

/// A reset marker with its raw value, which is compared on deletion so that a newer marker
/// survives.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Marker {
    pub(crate) reset: ResetMarker,
    pub(crate) value: Box<[u8]>,
}

impl Marker {
    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        Some(Self {
            reset: ResetMarker::parse(value)?,
            value: value.into(),
        })
    }

    /// Returns the target position.
    pub(crate) fn start(&self) -> Stored {
        Stored {
            id: self.reset.target,
            // The ordinal is unknown. This also keeps a reset to the start from reporting trimmed
            // entries as a gap.
            ordinal: None,
        }
    }
}

/// The reset state of each partition of a consumer.
#[derive(Debug, Default)]
pub(crate) struct Resets(Mutex<BTreeMap<u32, Slot>>);

#[derive(Debug, Default)]
struct Slot {
    /// Signals the lane. If `None`, the partition is not polled for markers.
    lane: Option<Arc<Interrupt>>,
    stage: Stage,
    /// The last position that the lane may have committed itself, for example with a dead letter.
    stored: StreamId,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    None,
    Found(Marker),
    Taken(Marker),
    /// Kept until the next poll starts, because a reply in flight may still contain the marker.
    Settled(Marker),
}

impl Resets {
    /// Registers a lane until the returned handle is dropped.
    pub(super) fn join(self: &Arc<Self>, partition: u32, interrupt: &Arc<Interrupt>) -> LaneResets {
        // Old state can be dropped, because a new lane reloads the marker with its position.
        *self.slot(partition) = Slot {
            lane: Some(Arc::clone(interrupt)),
            stage: Stage::None,
            stored: StreamId::MIN,
        };
        LaneResets {
            resets: Arc::clone(self),
            partition,
            interrupt: Arc::clone(interrupt),
        }
    }

    /// Returns `true` if the partition should be polled. Call before sending each poll.
    pub(super) fn is_owned(&self, partition: u32) -> bool {
        let mut slot = self.slot(partition);
        if matches!(slot.stage, Stage::Settled(_)) {
            slot.stage = Stage::None;
        }
        slot.lane.is_some()
    }

    /// Passes a new marker to the lane and returns it. Ignores a marker that is already known.
    pub(super) fn found(&self, partition: u32, value: &[u8]) -> Option<ResetMarker> {
        let mut slot = self.slot(partition);
        let slot = &mut *slot;
        let lane = slot.lane.as_ref()?;
        if slot.stage.marker().is_some_and(|m| *m.value == *value) {
            return None;
        }
        let marker = Marker::parse(value)?;
        let reset = marker.reset;
        slot.stage = Stage::Found(marker);
        lane.cut(RESET);
        Some(reset)
    }

    /// Returns `true` if a reset is in progress, during which the flusher must not commit.
    pub(crate) fn is_under_way(&self, partition: u32) -> bool {
        let stage = &self.slot(partition).stage;
        matches!(stage, Stage::Found(_) | Stage::Taken(_))
    }

    /// Returns the last position that the lane may have committed itself.
    pub(super) fn stored(&self, partition: u32) -> StreamId {
        self.slot(partition).stored
    }

    fn slot(&self, partition: u32) -> MappedMutexGuard<'_, Slot> {
        MutexGuard::map(self.0.lock(), |slots| slots.entry(partition).or_default())
    }
}

impl Stage {
    fn marker(&self) -> Option<&Marker> {
        match self {
            Self::None => None,
            Self::Found(m) | Self::Taken(m) | Self::Settled(m) => Some(m),
        }
    }
}

/// A lane's handle to its reset state.
#[derive(Debug)]
pub(super) struct LaneResets {
    resets: Arc<Resets>,
    partition: u32,
    interrupt: Arc<Interrupt>,
}

impl LaneResets {
    /// Takes the pending reset and clears the signal, so that the lane can reconnect.
    pub(super) fn take(&self) -> Option<Marker> {
        let mut slot = self.resets.slot(self.partition);
        if let Some(lane) = &slot.lane {
            lane.clear(RESET);
        }
        match mem::take(&mut slot.stage) {
            Stage::Found(marker) => {
                slot.stage = Stage::Taken(marker.clone());
                Some(marker)
            }
            other => {
                slot.stage = other;
                None
            }
        }
    }

    /// Sets the initial state from the marker that the lane loaded, if any.
    pub(super) fn begin_with(&self, marker: Option<&Marker>) {
        let stage = marker.map_or(Stage::None, |m| Stage::Taken(m.clone()));
        self.resets.slot(self.partition).stage = stage;
    }

    /// Returns the reset that is applied but not committed.
    pub(super) fn taken(&self) -> Option<Marker> {
        match &self.resets.slot(self.partition).stage {
            Stage::Taken(marker) => Some(marker.clone()),
            _ => None,
        }
    }

    /// Records that the lane is about to commit `position` itself.
    pub(super) fn stores(&self, position: StreamId) {
        self.resets.slot(self.partition).stored = position;
    }

    /// Marks the applied reset as committed, unless a newer one was found.
    pub(super) fn settled(&self) {
        let mut slot = self.resets.slot(self.partition);
        slot.stored = StreamId::MIN;
        slot.stage = match mem::take(&mut slot.stage) {
            Stage::Taken(marker) => Stage::Settled(marker),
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

impl Lane<Positions> {
    /// Applies the pending reset and discards fetched messages. The new position is committed
    /// before the next read.
    pub(super) fn take_reset(&mut self) {
        let Some(marker) = self.progress.resets.take() else {
            return;
        };
        let from = self.progress.writer.load().id;
        let to = marker.start().id;
        let start = Stored {
            // If the target is in flight, its ordinal is known and later gaps can be sized.
            ordinal: self.ordinal_of(to),
            ..marker.start()
        };
        self.reader.seek(to);
        self.progress.deliveries.forgive();
        self.begin_at(start);
        self.progress.unsettled = Some(marker);
        log::warn!("position reset (event=position_reset {self} from={from} to={to})");
    }

    /// Commits the applied reset, if any, and deletes its marker.
    pub(super) fn settle_reset(&mut self) -> Result<()> {
        let Some(marker) = &self.progress.unsettled else {
            return Ok(());
        };
        let (marker, position) = (marker.clone(), self.progress.writer.load());
        if self.relocate(Some(&marker), position.id)? {
            self.progress.writer.stored(position.version);
            log::info!(
                "reset committed and marker cleared (event=reset_committed {self} \
                 position={})",
                position.id
            );
        } else {
            log::info!(
                "a newer reset is pending and will be applied next (event=reset_superseded \
             {self})"
            );
        }
        self.progress.unsettled = None;
        self.progress.resets.settled();
        Ok(())
    }

    /// Overwrites the stored position and deletes `marker`. Returns `false` if a different marker
    /// is present.
    pub(super) fn relocate(&mut self, marker: Option<&Marker>, to: StreamId) -> Result<bool> {
        if self.plan.persist == Persist::None {
            return Ok(true);
        }
        let (partition, slack) = (self.context.partition, self.plan.read.slack);
        let Some(connection) = self.reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "move the position",
                "not connected",
            ));
        };
        let fate = self
            .progress
            .store
            .relocate(connection, partition, marker, to, slack)?;
        match fate {
            Fate::Stored => Ok(true),
            Fate::Reset => Ok(false),
            fate => Err(self.unstored(fate)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StreamId;

    fn slot() -> (Arc<Resets>, Arc<Interrupt>, LaneResets) {
        let (resets, interrupt) = (Arc::<Resets>::default(), Arc::default());
        let lane = resets.join(1, &interrupt);
        (resets, interrupt, lane)
    }

    fn target(marker: Option<Marker>) -> Option<StreamId> {
        marker.map(|m| m.reset.target)
    }

    #[test]
    fn marker_is_applied_once_and_cleared_on_commit() {
        let (resets, interrupt, lane) = slot();
        assert!(resets.is_owned(1) && !resets.is_under_way(1));
        assert!(resets.found(1, b"5-0|when").is_some());
        assert!(interrupt.is_cut() && resets.is_under_way(1));
        assert!(
            resets.found(1, b"the marker is already known").is_none(),
            "no news"
        );
        assert_eq!(target(lane.take()), Some(StreamId::new(5, 0)));
        assert!(!interrupt.is_cut() && resets.is_under_way(1));
        assert!(lane.take().is_none() && resets.found(1, b"5-0|when").is_none());
        assert_eq!(target(lane.taken()), Some(StreamId::new(5, 0)));
        lane.settled();
        assert!(!resets.is_under_way(1) && lane.taken().is_none());
    }

    #[test]
    fn committed_marker_is_ignored_until_next_poll() {
        let (resets, _, lane) = slot();
        resets.found(1, b"5-0");
        lane.take();
        lane.settled();
        assert!(
            resets.found(1, b"5-0").is_none(),
            "the poll started before the commit"
        );
        assert!(resets.is_owned(1));
        // In a new poll, an identical marker without a timestamp is a new reset.
        assert!(resets.found(1, b"5-0").is_some());
    }

    #[test]
    fn newer_marker_replaces_reset_in_progress() {
        let (resets, interrupt, lane) = slot();
        resets.found(1, b"5-0|a");
        resets.found(1, b"5-0|b");
        assert_eq!(*lane.take().unwrap().value, *b"5-0|b");
        assert!(resets.found(1, b"3-0").is_some() && interrupt.is_cut());
        lane.settled();
        assert!(
            resets.is_under_way(1),
            "the newer reset must still be pending"
        );
        assert_eq!(target(lane.take()), Some(StreamId::new(3, 0)));
    }

    #[test]
    fn only_partitions_with_a_lane_are_polled() {
        let (resets, interrupt, lane) = slot();
        assert!(!resets.is_owned(0) && resets.found(0, b"5-0").is_none());
        for unreadable in [&b""[..], b"5", b"not-an-id"] {
            assert!(resets.found(1, unreadable).is_none());
        }
        resets.found(1, b"5-0");
        lane.take();
        drop(lane);
        assert!(!resets.is_owned(1) && resets.found(1, b"7-0").is_none());
        assert!(
            resets.is_under_way(1),
            "the final flush must not undo the reset"
        );
        let last = resets.join(1, &interrupt);
        assert!(!resets.is_under_way(1));
        let _next = resets.join(1, &Arc::default());
        drop(last);
        assert!(
            resets.is_owned(1),
            "dropping the old handle must not unregister the new lane"
        );
    }
}
