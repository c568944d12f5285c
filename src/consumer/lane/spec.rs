//! A lane's identity: its stream, keys and client name.

use std::{fmt, sync::Arc};

use super::history::{ReadHistories, ReadHistory};
use crate::{
    health::PartitionStatus,
    metrics::LaneStats,
    net::Interrupt,
    wire::{Keys, client_name},
};

/// Identifies a lane by the stream that it reads. The retry lane sorts last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum LaneId {
    Partition(u32),
    /// The retry stream of a queue consumer, with messages of all partitions.
    Retry,
}

impl LaneId {
    /// Converts a partition number of the public API.
    pub(crate) fn from_number(number: u32) -> Self {
        match number {
            PartitionStatus::RETRIES => Self::Retry,
            partition => Self::Partition(partition),
        }
    }

    /// Returns the partition number that the public API reports.
    pub(crate) fn number(self) -> u32 {
        self.partition().unwrap_or(PartitionStatus::RETRIES)
    }

    pub(crate) fn partition(self) -> Option<u32> {
        match self {
            Self::Partition(partition) => Some(partition),
            Self::Retry => None,
        }
    }
}

impl fmt::Display for LaneId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Partition(partition) => partition.fmt(f),
            Self::Retry => f.write_str("retry"),
        }
    }
}

/// The identity and shared handles of one lane.
#[derive(Clone)]
pub(crate) struct LaneSpec {
    pub(crate) topic: Arc<str>,
    pub(crate) consumer: Arc<str>,
    pub(crate) id: LaneId,
    pub(crate) key: Box<[u8]>,
    /// The key prefix of external payloads.
    pub(crate) payload_prefix: Box<[u8]>,
    /// The hash of checkpoints, in the stream's cluster slot.
    pub(crate) checkpoints_key: Arc<str>,
    pub(crate) client_name: String,
    pub(crate) interrupt: Arc<Interrupt>,
    pub(crate) stats: Arc<LaneStats>,
    pub(crate) history: Arc<ReadHistory>,
}

impl fmt::Display for LaneSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (topic, id, consumer) = (&self.topic, self.id, &self.consumer);
        write!(f, "topic={topic} partition={id} consumer={consumer}")
    }
}

pub(crate) struct LaneSpecFactory {
    pub(crate) topic: Arc<str>,
    pub(crate) consumer: Arc<str>,
    pub(crate) keys: Keys,
    pub(crate) co_located: bool,
    /// The pod name used in Redis client names.
    pub(crate) pod: String,
    pub(crate) histories: Arc<ReadHistories>,
}

impl LaneSpecFactory {
    /// Builds the spec of a lane that reads `key`. `name` becomes part of its client name.
    pub(crate) fn for_stream(&self, id: LaneId, key: &str, name: &str) -> LaneSpec {
        let (topic, consumer) = (&self.topic, &self.consumer);
        let tag = if self.co_located || id == LaneId::Retry {
            topic
        } else {
            key
        };
        LaneSpec {
            topic: Arc::clone(topic),
            consumer: Arc::clone(consumer),
            id,
            key: key.as_bytes().into(),
            payload_prefix: self.keys.payload(tag).into_bytes().into(),
            checkpoints_key: self
                .keys
                .checkpoints(topic, consumer, key.as_bytes())
                .into(),
            client_name: client_name(&["streams-rd", topic, consumer, name, &self.pod]),
            interrupt: Arc::default(),
            stats: Arc::default(),
            history: self.histories.get_or_create(id.number(), key.as_bytes()),
        }
    }

    pub(crate) fn for_partition(&self, partition: u32) -> LaneSpec {
        let key = self.keys.stream(&self.topic, partition, self.co_located);
        self.for_stream(LaneId::Partition(partition), &key, &format!("p{partition}"))
    }
}
