//! Configures consumers and describes their state.
//!
//! [`Streams::consumer`](crate::Streams::consumer) returns a [`ConsumerBuilder`], which starts a
//! [`Consumer`](crate::Consumer). Each assigned partition is read by its own thread, called a lane.
//! A [`PollingConsumer`] delivers to the application's own loop instead of a handler.
//!
//! [`Ownership`] shows which instance reads each partition, and [`Position`] how far it has read. A
//! [`Gap`] reports messages that were deleted before they were read. See
//! [consuming](crate::guide::consuming) and [work queues](crate::guide::work_queues).

// From the top down:
//
// - `api`: the builder and the handles.
// - `start`: checks the settings and the topic, and assembles a consumer.
// - `client`: what the consumers of one client share.
// - `supervisor`: starts and stops the lanes of one consumer, and reports its status.
// - `ordered` and `queue`: the two sources of a lane. The first has four modes.
// - `transactional` and `live`: the parts of two of those modes.
// - `positions`: stores positions, and finds gaps.
// - `leases`: assigns partitions to instances.
// - `lane`: the thread that fetches and delivers.
// - `partition`: the state that outlives a lane.
// - `observe`: samples the lag, and compares filters.

pub(crate) mod api;
mod client;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
pub(crate) mod lane;
mod leases;
mod live;
mod observe;
mod ordered;
mod partition;
mod positions;
mod queue;
mod start;
mod supervisor;
mod transactional;

pub use self::{
    api::{ConsumerBuilder, PolledBatch, PollingConsumer, ShutdownReport},
    lane::{Gap, GapCause, RevokeCause},
};
pub(crate) use self::{client::ConsumerClient, supervisor::ConsumerState};
#[cfg(feature = "admin")]
pub(crate) use self::{
    lane::RetryMetadata,
    partition::{GroupCheckpoint, ProcessedRanges},
    positions::KNOWN_PARTITIONS_FIELD,
    queue::{GroupStart, checkpoint_fields, create_group, is_streamlane_member},
    transactional::{ADD_DEAD_LETTERS, DETECT_ERRORS, PartialCommit},
};
pub use crate::{
    metrics::{lane_id::LaneId, lane_stats::LaneState},
    topic::{LeaseState, Member, Ownership},
    wire::Position,
};
