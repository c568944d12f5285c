//! A lane's identity: its stream, keys and client name.

use std::{fmt, sync::Arc};

use crate::{
    metrics::LaneStats,
    net::Interrupt,
    wire::{Keys, client_name},
};

/// The pseudo partition number of the retry lane.
pub(crate) const RETRIES: u32 = u32::MAX;

/// The identity and shared handles of one lane.
#[derive(Clone)]
pub(crate) struct LaneSpec {
    pub(crate) topic: Arc<str>,
    pub(crate) consumer: Arc<str>,
    pub(crate) partition: u32,
    pub(crate) key: Box<[u8]>,
    /// The key prefix of external payloads.
    pub(crate) payload_prefix: Box<[u8]>,
    pub(crate) client_name: String,
    pub(crate) interrupt: Arc<Interrupt>,
    pub(crate) stats: Arc<LaneStats>,
}

impl fmt::Display for LaneSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (topic, consumer) = (&self.topic, &self.consumer);
        match self.partition {
            RETRIES => write!(f, "topic={topic} partition=retry consumer={consumer}"),
            partition => write!(f, "topic={topic} partition={partition} consumer={consumer}"),
        }
    }
}

pub(crate) struct LaneSpecFactory {
    pub(crate) topic: Arc<str>,
    pub(crate) consumer: Arc<str>,
    pub(crate) keys: Keys,
    pub(crate) co_located: bool,
    /// The pod name used in Redis client names.
    pub(crate) pod: String,
}

impl LaneSpecFactory {
    /// Builds the spec of a lane that reads `key`. `name` becomes part of its client name.
    pub(crate) fn for_stream(&self, lane: u32, key: &str, name: &str) -> LaneSpec {
        let (topic, consumer) = (&self.topic, &self.consumer);
        let tag = if self.co_located { topic } else { key };
        LaneSpec {
            topic: Arc::clone(topic),
            consumer: Arc::clone(consumer),
            partition: lane,
            key: key.as_bytes().into(),
            payload_prefix: self.keys.payload(tag).into_bytes().into(),
            client_name: client_name(&["streams-rd", topic, consumer, name, &self.pod]),
            interrupt: Arc::default(),
            stats: Arc::default(),
        }
    }

    pub(crate) fn for_partition(&self, partition: u32) -> LaneSpec {
        let key = self.keys.stream(&self.topic, partition, self.co_located);
        self.for_stream(partition, &key, &format!("p{partition}"))
    }
}
