//! Holds the messages for full partitions and unreachable cluster nodes, so that the sender can continue with the
//! other partitions.

use std::collections::BTreeSet;

use super::queued_message::{BoxedMessage, QueuedMessage};
use crate::{error::Result, producer::encoder::Encoder, runtime::clock};

const RETRY_INTERVAL_MS: u64 = 250;

#[derive(Default)]
pub(super) struct DeferredMessages {
    /// The partitions that accept no messages.
    partitions: BTreeSet<u32>,
    /// In queue order within each partition.
    messages: Vec<BoxedMessage>,
    retry_ms: u64,
}

impl DeferredMessages {
    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn is_active(&self) -> bool {
        !self.partitions.is_empty()
    }

    pub(super) fn is_retry_due(&self) -> bool {
        self.is_active() && clock::coarse_ms() >= self.retry_ms
    }

    pub(super) fn add_partition(&mut self, partition: u32) {
        self.partitions.insert(partition);
        self.retry_ms = clock::coarse_ms() + RETRY_INTERVAL_MS;
    }

    /// Selects the partition of a message. A keyless message gets one that is not deferred if there is any.
    #[cold]
    pub(super) fn route(&self, message: &QueuedMessage, encoder: &Encoder) -> Result<u32> {
        let first = message.partition(encoder)?;
        if !message.is_keyless() {
            return Ok(first);
        }
        let mut all = (first..encoder.partitions()).chain(0..first);
        Ok(all.find(|p| !self.partitions.contains(p)).unwrap_or(first))
    }

    /// Takes the messages for deferred partitions out of the batch.
    #[cold]
    pub(super) fn take_from(&mut self, batch: &mut Vec<BoxedMessage>, encoder: &Encoder) {
        let partitions = &self.partitions;
        self.messages.extend(batch.extract_if(.., |message| {
            if message.is_keyless() {
                return partitions.len() == encoder.partitions() as usize;
            }
            message
                .partition(encoder)
                .is_ok_and(|p| partitions.contains(&p))
        }));
    }

    /// Moves all messages to the front of the batch.
    pub(super) fn return_to(&mut self, batch: &mut Vec<BoxedMessage>) {
        self.partitions.clear();
        batch.splice(0..0, self.messages.drain(..));
    }
}
