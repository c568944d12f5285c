//! The positions of an ordered consumer: their storage, and the checks of their streams.
//!
//! - `offsets`: the cursor and the position of a lane, and its synchronous commits. `flusher` commits in the background.
//! - `store`: the Redis commands that read and write positions. `copy` copies them to the stream's node.
//! - `start`: the first position of a partition. `replay_signal` announces replayed dead letters.
//! - `gap_detector`: checks the stream for lost entries. `stream_query` has its requests, and `gap_check` interprets them.
//! - `crash_counts`: the deliveries that ended in a crash.
//!
//! One ID describes the progress of a partition, so Redis needs no pending entry or acknowledgement per message. The cost
//! is that a crash redelivers the messages since the last commit.

mod copy;
mod crash_counts;
mod flusher;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
mod gap_check;
mod gap_detector;
mod offsets;
mod replay_signal;
mod start;
mod store;
mod stream_query;

pub(crate) use self::{
    crash_counts::{CrashCounts, Probation},
    flusher::Flusher,
    gap_detector::GapDetector,
    offsets::{Offsets, commit_error, wait_for_dead_letter},
    replay_signal::ReplaySignal,
    start::Positions,
    store::{KNOWN_PARTITIONS_FIELD, MarkChange, PositionCommit, PositionStore},
};
