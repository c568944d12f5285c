//! The positions and reset markers that the store loads.

use crate::{
    consumer::ordered::{gap_check::ReadPosition, processed::ProcessedRanges},
    wire::{Ordinal, ResetMarker},
};

/// The result of loading one partition's position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LoadedPosition {
    At(ReadPosition),
    /// A position was stored before, but is now missing or corrupt.
    Lost,
    /// No position was ever stored.
    Never,
}

pub(crate) struct LoadedPositions {
    /// One element per requested partition.
    pub(crate) positions: Vec<LoadedPosition>,
    /// The number of partitions the consumer has seen; `None` before its first start.
    pub(crate) known_partitions: Option<u32>,
    /// Whether the last owner of the first requested partition stored a high-water mark.
    pub(crate) has_mark: bool,
    /// The ranges that were committed with the position of the first requested partition.
    pub(crate) processed: Option<ProcessedRanges>,
    /// The pending reset of the first requested partition.
    pub(crate) marker: Option<StoredMarker>,
    /// The crash record of the first requested partition.
    pub(crate) crash_record: Option<Vec<u8>>,
}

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
    pub(super) fn with_ordinal(mut self, stored: Option<Ordinal>) -> Self {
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
