//! Topics: their metadata, registries, retention and delayed messages.
//!
//! - `client` carries the connection, keys and time limit of each request.
//! - `metadata` reads a topic's record; `create` writes and repairs it.
//! - `state` has `Topic`, the cached state of a topic in use, and `active` lists those topics.
//! - `extra_partitions` finds streams beyond the partition count.
//! - `existing` records topics that consist of another application's streams, and
//!   `stream_users` lists the consumers of such a stream.
//! - `limits` stores and caches the retention limits. `tail` detects messages lost in a failover.
//! - `credit` limits appends to a partition. `cleanup` has the deletions that a consumer requests.
//! - `registry` lists topics. `consumer_registry` lists a topic's consumers, and `consumer_scan`
//!   finds the unregistered ones.
//! - `ownership` has the owners of a consumer's partitions, and `pauses` its pauses and skip requests.
//! - `progress` loads a consumer's position or group, and computes its ordinal.
//! - `retention` deletes old messages and limits backlogs. `delay` publishes delayed messages.
//! - `latest` keeps the newest message of each key.

mod active;
mod cleanup;
mod client;
mod consumer_registry;
mod consumer_scan;
mod create;
mod credit;
pub(crate) mod delay;
mod existing;
mod extra_partitions;
mod future;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
pub(crate) mod latest;
mod limits;
mod metadata;
mod ownership;
mod pauses;
pub(crate) mod progress;
mod registry;
pub(crate) mod retention;
mod setup;
mod state;
mod stream_users;
mod tail;

pub(crate) use self::{
    active::{ActiveTopics, ServedTopic, TopicStates},
    cleanup::Cleanup,
    client::TopicClient,
    consumer_registry::{CommitMode, Registry, register_found},
    consumer_scan::{ConsumerScan, ScanRecord},
    create::{ensure_topic, inspect_topic, restore_metadata},
    credit::{HandlerScope, Measurement, PartitionCredit, RenewalSignal, Size, TopicId},
    existing::{date_position, has_stream_with_topic_name, read_existing},
    extra_partitions::{count_streams, has_more_streams, may_have_more_streams},
    future::reject_future,
    metadata::{ClientRole, StreamKeys, TopicRef, read_metadata},
    ownership::{OwnerEntries, Ranges},
    pauses::{MessageRef, Pauses},
    state::{RetentionEnv, Topic, read_partition_count},
    stream_users::{register_consumer, stream_users},
    tail::{PartitionTail, Stamp, TopicTails},
};
#[cfg(feature = "admin")]
pub(crate) use self::{
    client::TimeLimit,
    create::infer_partition_count,
    existing::{require_time_ids, verify_existing},
    limits::{LIFTED, RetentionRecord, UNLIMITED},
    stream_users::leave_streams,
};
#[cfg_attr(not(feature = "admin"), allow(unreachable_pub))]
pub use self::{
    limits::RetentionLimits,
    ownership::{LeaseState, Member, Ownership},
};
