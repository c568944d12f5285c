//! The positions that the store loads.

use crate::consumer::partition::{ProcessedRanges, ReadPosition, StoredMarker};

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
