//! Configures consumers and describes their state.
//!
//! [`Streams::consumer`](crate::Streams::consumer) returns a [`ConsumerBuilder`], which starts a
//! [`Consumer`](crate::Consumer). Each assigned partition is read by its own thread, called a lane.
//! A [`PollingConsumer`] delivers to the application's own loop instead of a handler.
//!
//! [`Ownership`] shows which instance reads each partition, and [`Position`] how far it has read. A
//! [`Gap`] reports messages that were deleted before they were read. See
//! [consuming](crate::guide::consuming) and [work queues](crate::guide::work_queues).

// Lifecycle: `builder` collects the options, `startup` prepares Redis and assembles the `state`, and
// the `supervisor` runs the threads in its `lane_set`. `handle` and `drain` implement `Consumer`.
// Reading: `lane` fetches and dispatches. `progress` is stored as positions (`ordered`) or in a Redis
// consumer group (`queue`). `position_table` has the positions in memory, and `polling` replaces the handler.
// Ownership: `leases` assigns partitions to instances, and `name_guard` keeps names unique in a process.

mod builder;
mod drain;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
pub(crate) mod handle;
pub(crate) mod lane;
mod lane_set;
mod late_start;
mod leases;
mod name_guard;
mod ordered;
mod polling;
mod position_table;
mod progress;
mod queue;
mod start_checks;
mod startup;
mod state;
mod supervisor;

pub use self::{
    builder::ConsumerBuilder,
    handle::ShutdownReport,
    lane::{Gap, GapCause, RevokeCause},
    polling::{PolledBatch, PollingConsumer},
};
#[cfg(feature = "admin")]
pub(crate) use self::{
    lane::RetryMetadata,
    ordered::{
        ADD_DEAD_LETTERS, DETECT_ERRORS, KNOWN_PARTITIONS_FIELD, PartialCommit, ProcessedRanges,
    },
    queue::{GroupCheckpoint, GroupStart, checkpoint_fields, create_group, is_streamlane_member},
};
pub use crate::{
    metrics::{lane_id::LaneId, lane_stats::LaneState},
    topic::{LeaseState, Member, Ownership},
    wire::Position,
};
