//! A lock-free table of partition positions, written by lanes and read by the flusher.

mod table;

pub use table::Position;
pub(crate) use table::{PositionTable, PositionWriter};
