//! The position of a consumer in a partition.

use super::StreamId;

/// A snapshot of a partition's position.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Position {
    /// All messages up to and including this ID are processed.
    pub id: StreamId,
    /// The number of entries ever added to the stream up to and including `id`, if known.
    pub ordinal: Option<u64>,
    /// Increases with every update; 0 before the first.
    pub version: u64,
}
