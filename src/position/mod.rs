//! A lock-free table of partition positions, written by lanes and read by the flusher.

mod table;

pub use table::Snapshot;
pub(crate) use table::{Table, Writer};
