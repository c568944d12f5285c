//! Topic metadata: creation, partition counts, and the topic and consumer registries.

mod consumer_registry;
mod consumer_scan;
pub(crate) mod create;
mod extra_partitions;
pub(crate) mod limits;
mod partitions;
mod registry;
mod shrink_check;

pub use self::limits::RetentionLimits;
pub(crate) use self::{
    consumer_registry::{CommitMode, register, registered},
    consumer_scan::ConsumerScan,
    create::{
        ClientRole, MAX_PARTITIONS, StreamKeys, TopicRef, ensure_topic, infer_partition_count,
        restore_metadata,
    },
    extra_partitions::{StreamProbe, count_streams},
    limits::{LimitsCache, RetentionRecord},
    partitions::{GROWN, PartitionCount},
    registry::TopicRegistry,
    shrink_check::PartitionList,
};
