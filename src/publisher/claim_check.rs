//! The claim check pattern: stores a large body under its own key and appends an entry that
//! references it. See `wire::payload` for the format.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::{
    base::clock,
    config::Trim,
    topic::{RetentionLimits, Topic},
    wire::{PayloadKeys, PayloadRef, resp},
};

/// If appends trim a partition, its unused payloads are deleted each time that this much was stored.
const SWEEP_BYTES: usize = 1 << 20;

/// Decides which bodies of a topic are stored externally, and names their keys.
#[derive(Debug)]
pub(crate) struct ClaimCheck {
    /// Larger bodies are stored externally.
    max_inline: usize,
    ttl_ms: u64,
    partitions: Vec<PartitionPayloads>,
    /// Set if appends trim the topic. Such a topic has no credit, whose renewals would notify the janitor.
    self_trimming: Option<Arc<Topic>>,
}

#[derive(Debug)]
struct PartitionPayloads {
    keys: PayloadKeys,
    /// The bytes stored since the janitor was last notified.
    unswept: AtomicUsize,
}

impl ClaimCheck {
    pub(super) fn new(
        topic: &Arc<Topic>,
        limits: &RetentionLimits,
        max_inline: usize,
        partitions: u32,
    ) -> Self {
        // An external body must not expire before its message does.
        let min_ttl = limits.retention.unwrap_or_default();
        let ttl = topic.settings.claim_check_ttl.map(|ttl| ttl.max(min_ttl));

        // The first payload also notifies the janitor, so that short-lived processes delete too.
        let partition = |p| PartitionPayloads {
            keys: topic.payload_keys(p),
            unswept: AtomicUsize::new(SWEEP_BYTES),
        };
        // A topic that stores every body inline needs no payload keys.
        let in_use = if max_inline == usize::MAX {
            0
        } else {
            partitions
        };

        Self {
            max_inline,
            ttl_ms: ttl.map_or(0, clock::ceil_ms),
            partitions: (0..in_use).map(partition).collect(),
            self_trimming: (limits.append_trim() != Trim::None).then(|| Arc::clone(topic)),
        }
    }

    #[inline]
    pub(crate) fn is_external(&self, body_len: usize) -> bool {
        body_len > self.max_inline
    }

    /// Returns 0 if payloads do not expire.
    pub(crate) fn ttl_ms(&self) -> u64 {
        self.ttl_ms
    }

    /// Returns a new location for `body`, or `None` if it is stored inline.
    #[inline]
    pub(crate) fn payload(&self, body: &[u8], partition: u32) -> Option<ExternalPayload<'_>> {
        self.is_external(body.len())
            .then(|| self.new_payload(body, partition))
    }

    #[cold]
    pub(super) fn new_payload(&self, body: &[u8], partition: u32) -> ExternalPayload<'_> {
        let PartitionPayloads { keys, unswept } = &self.partitions[partition as usize];
        if let Some(topic) = &self.self_trimming
            && unswept.fetch_add(body.len(), Relaxed) >= SWEEP_BYTES
        {
            unswept.store(body.len(), Relaxed);
            topic.request_trim(partition);
        }

        ExternalPayload {
            keys,
            reference: PayloadRef::generate(body.len()),
        }
    }
}

/// The location of an externally stored body.
pub(crate) struct ExternalPayload<'a> {
    keys: &'a PayloadKeys,
    reference: PayloadRef,
}

impl ExternalPayload<'_> {
    /// Encodes the two keys of `prelude/payload.lua`: the payload and the index.
    pub(crate) fn encode_keys(&self, out: &mut Vec<u8>) {
        resp::arg_joined(out, self.keys.prefix.as_bytes(), self.reference.id());
        resp::arg(out, self.keys.index.as_bytes());
    }

    pub(super) fn reference(&self) -> &PayloadRef {
        &self.reference
    }
}
