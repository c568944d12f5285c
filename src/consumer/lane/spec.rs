//! A lane's identity: its stream, keys and client name.

use std::{
    fmt,
    sync::{Arc, atomic::AtomicU64},
};

use super::retry_budget::RetryBudget;
use crate::{
    client::ConsumerEnv,
    consumer::{observe::FailureRate, partition::Partition},
    metrics::{LaneId, LaneStats},
    net::Interrupt,
    wire::client_name,
};

/// The identity and shared handles of one lane.
#[derive(Clone, Debug)]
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
    pub(crate) partition: Arc<Partition>,
    /// How many messages were already trimmed when the lane started at the beginning, until a projector reports them.
    pub(crate) missing_history: Arc<AtomicU64>,
    pub(crate) failure_rate: Arc<FailureRate>,
    pub(super) retry_budget: Arc<RetryBudget>,
}

impl fmt::Display for LaneSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let topic = &self.topic;
        let id = self.id;
        let consumer = &self.consumer;
        write!(f, "topic={topic} partition={id} consumer={consumer}")
    }
}

impl LaneSpec {
    pub(crate) fn new(env: &ConsumerEnv, partition: &Arc<Partition>) -> Self {
        let id = partition.id;
        let topic = &env.topic;
        let consumer = &env.name;
        let keys = &env.key_names;
        let (key, name) = match id {
            LaneId::Partition(partition) => (env.stream_key(partition), format!("p{partition}")),
            LaneId::Retry => (env.keys.retries.clone(), "retries".into()),
        };
        let is_co_located = env.topic_settings.co_locate_partitions || id == LaneId::Retry;
        let tag = if is_co_located { topic } else { &*key };
        let stats = Arc::<LaneStats>::default();

        Self {
            topic: Arc::clone(topic),
            consumer: Arc::clone(consumer),
            id,
            key: key.as_bytes().into(),
            payload_prefix: keys.payload(tag).into_bytes().into(),
            checkpoints_key: keys.checkpoints(topic, consumer, key.as_bytes()).into(),
            client_name: client_name(&["streams-rd", topic, consumer, &name, &env.member]),
            interrupt: Arc::default(),
            stats: Arc::clone(&stats),
            partition: Arc::clone(partition),
            missing_history: Arc::default(),
            retry_budget: Arc::new(RetryBudget::new(Arc::clone(&stats))),
            failure_rate: Arc::new(FailureRate::new(stats)),
        }
    }

    /// Returns `true` if many of the lane's handler calls fail.
    pub(crate) fn is_failing(&self) -> bool {
        match self.id {
            LaneId::Partition(_) => self.failure_rate.is_failing(),
            // It receives only jobs that have failed before, so most of its calls can fail in a healthy queue.
            LaneId::Retry => self.failure_rate.is_failing_without_progress(),
        }
    }
}
