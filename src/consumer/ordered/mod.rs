//! Ordered delivery: positions, their storage, resets and gap detection.
//!
//! - `tracker`: connects the parts below to a lane.
//! - `committer`: a lane's position and its synchronous commits. `flusher` commits in the background.
//! - `store`: the Redis commands that read and write positions. `checkpoint` copies them to the stream's node.
//! - `start`: the first position of a partition. `resets` passes an operator's reset to the lane.
//! - `gap_detector`: checks the stream for lost entries. `stream_query` has its requests, and `gap_check` interprets them.
//! - `live`: the load of a live reader, and the latest message per key.
//! - `crash_counts`: the deliveries that ended in a crash.
//! - `replays`: delivers replayed dead letters.
//! - `transactions`: runs a transactional handler. `mark` stores its progress with its effects, and
//!   `joined_letters` adds the dead letters. `contention` decides how it reacts to conflicts.
//! - `concurrent`: passes messages to worker threads. `window` keeps them in order per key, `look_ahead` adds the
//!   replays, and `processed` lists those that are processed after the position.
//!
//! Ordered delivery uses no consumer group. One ID describes its progress, so Redis needs no pending entry or
//! acknowledgement per message. The cost is that a crash redelivers the messages since the last commit.

mod checkpoint;
mod committer;
mod concurrent;
mod contention;
mod crash_counts;
mod flusher;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
mod gap_check;
mod gap_detector;
mod joined_letters;
mod live;
mod look_ahead;
mod mark;
#[cfg(feature = "admin")]
mod partial_commit;
mod processed;
mod replays;
mod resets;
mod start;
mod store;
mod stream_query;
mod tracker;
mod transactions;
mod window;

pub(crate) use self::{
    flusher::Flusher,
    gap_check::ReadPosition,
    live::{LoadStatus, run_prober},
    mark::read_mark,
    replays::has_replay,
    start::Positions,
    store::KNOWN_PARTITIONS_FIELD,
    tracker::PositionTracker,
};
#[cfg(feature = "admin")]
pub(crate) use self::{
    joined_letters::ADD_DEAD_LETTERS, mark::DETECT_ERRORS, partial_commit::PartialCommit,
    processed::ProcessedRanges,
};
