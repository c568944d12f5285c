//! The claim check pattern: stores a large body under its own key and appends an entry that
//! references it. See `wire::payload` for the format.

use std::time::Duration;

use crate::{
    base::clock,
    wire::{MAX_REFERENCE_BYTES, PayloadRef, REFERENCE, resp},
};

/// Decides which bodies of a topic are stored externally, and names their keys.
#[derive(Debug)]
pub(crate) struct ClaimCheck {
    /// Larger bodies are stored externally.
    max_inline: usize,
    ttl_ms: u64,
    /// Payload key prefix by partition.
    prefixes: Vec<String>,
}

impl ClaimCheck {
    pub(super) fn new(max_inline: usize, ttl: Duration, prefixes: Vec<String>) -> Self {
        Self {
            max_inline,
            ttl_ms: clock::ceil_ms(ttl),
            prefixes,
        }
    }

    #[inline]
    pub(super) fn is_external(&self, body_len: usize) -> bool {
        body_len > self.max_inline
    }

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
        ExternalPayload {
            prefix: &self.prefixes[partition as usize],
            reference: PayloadRef::generate(body.len()),
        }
    }
}

/// The location of an externally stored body.
pub(crate) struct ExternalPayload<'a> {
    prefix: &'a str,
    reference: PayloadRef,
}

impl ExternalPayload<'_> {
    pub(crate) fn encode_key(&self, out: &mut Vec<u8>) {
        resp::arg_joined(out, self.prefix.as_bytes(), self.reference.id());
    }

    /// Encodes the entry field that references the payload.
    pub(super) fn encode_reference(&self, out: &mut Vec<u8>) {
        let mut buf = [0; MAX_REFERENCE_BYTES];
        resp::pair(out, *REFERENCE, self.reference.encode(&mut buf));
    }
}
