//! Holds the messages for full partitions and unreachable cluster nodes, so that the sender can continue with the
//! other partitions.

use std::{collections::BTreeSet, time::Duration};

use super::queued_message::{BoxedMessage, QueuedMessage};
use crate::{base::clock, error::Result, publisher::encoder::Encoder};

/// A retry waits for this multiple of the failed attempt's duration, which leaves most of the time for the other nodes.
const BACKOFF_FACTOR: u64 = 4;
/// The minimum limits the rate of attempts that fail at once. The maximum limits how long a recovered partition waits.
const MIN_BACKOFF_MS: u64 = 250;
const MAX_BACKOFF_MS: u64 = 2000;

#[derive(Default)]
pub(super) struct DeferredMessages {
    /// The partitions that accept no messages.
    partitions: BTreeSet<u32>,
    /// In queue order within each partition.
    messages: Vec<BoxedMessage>,
    retry_ms: u64,
    /// The topic's partition count when the last partition was deferred.
    count: u32,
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

    /// Defers one of `count` partitions after an attempt that `took` this long.
    pub(super) fn add_partition(&mut self, partition: u32, count: u32, took: Duration) {
        self.count = count;
        self.partitions.insert(partition);
        let backoff = (BACKOFF_FACTOR * clock::ceil_ms(took)).clamp(MIN_BACKOFF_MS, MAX_BACKOFF_MS);
        self.retry_ms = self.retry_ms.max(clock::coarse_ms() + backoff);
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
        if self.count != encoder.partitions() {
            // A key that has moved would overtake its deferred messages.
            return self.return_to(batch);
        }

        // So would one whose message is in doubt in its old partition.
        for message in batch.iter().filter(|message| message.has_key()) {
            let in_doubt = message.doubt.as_ref().map(|doubt| doubt.stamp.partition);
            if in_doubt.is_some_and(|p| self.partitions.contains(&p)) {
                self.partitions.extend(message.next_partition(encoder));
            }
        }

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
