//! The identity of a lane within its consumer.

use std::fmt;

/// Identifies a lane by the stream that it reads. Displays as the partition number, or as `retry`.
///
/// A partition number converts to a `LaneId` and can be compared with one. The retry lane sorts last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum LaneId {
    /// The lane of a partition.
    Partition(u32),
    /// The lane of a [queue](crate::config::Delivery) that redelivers messages of all partitions.
    Retry,
}

impl LaneId {
    /// The number of the retry lane in stored reports and internal tables. No topic has that many partitions.
    const RETRY_NUMBER: u32 = u32::MAX;

    /// Returns the partition, or `None` for the retry lane.
    #[inline]
    pub fn partition(self) -> Option<u32> {
        match self {
            Self::Partition(partition) => Some(partition),
            Self::Retry => None,
        }
    }

    /// The inverse of [`number`](Self::number).
    pub(crate) fn from_number(number: u32) -> Self {
        match number {
            Self::RETRY_NUMBER => Self::Retry,
            partition => Self::Partition(partition),
        }
    }

    /// Returns a number that is unique among the lanes of a consumer.
    #[inline]
    pub(crate) fn number(self) -> u32 {
        self.partition().unwrap_or(Self::RETRY_NUMBER)
    }
}

/// The lane of partition 0.
impl Default for LaneId {
    fn default() -> Self {
        Self::Partition(0)
    }
}

impl From<u32> for LaneId {
    fn from(partition: u32) -> Self {
        Self::Partition(partition)
    }
}

impl PartialEq<u32> for LaneId {
    fn eq(&self, partition: &u32) -> bool {
        self.partition() == Some(*partition)
    }
}

impl fmt::Display for LaneId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Partition(partition) => partition.fmt(f),
            Self::Retry => f.pad("retry"),
        }
    }
}
