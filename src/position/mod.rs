//! A lock-free table of partition positions, written by lanes and read by the flusher.

mod table;

pub use self::table::Position;
pub(crate) use self::table::{PositionTable, PositionWriter};
