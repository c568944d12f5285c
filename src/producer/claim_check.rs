//! The claim check pattern: stores a large body under its own key and appends an entry that
//! references it. See `wire::payload` for the format.

use std::time::Duration;

use super::{
    dedupe::Dedupe,
    encoder::{Encoder, encode_fields},
};
use crate::{
    error::Error,
    resp,
    runtime::clock,
    scripts::{EvalMode, PUBLISH_DEDUPED, PUBLISH_EXTERNAL},
    wire::{Entry, MAX_REFERENCE_BYTES, PayloadRef, REFERENCE},
};

/// Extra `XADD` arguments for the reference field.
const REFERENCE_ARGS: usize = 2;

/// A topic's claim check configuration.
#[derive(Debug)]
pub(crate) struct ClaimCheckConfig {
    /// Larger bodies are stored externally.
    max_inline: usize,
    ttl_ms: u64,
    /// Payload key prefix by partition. Empty if the claim check is disabled.
    prefixes: Vec<Box<[u8]>>,
}

impl ClaimCheckConfig {
    /// Calls `prefixes` only if the claim check is enabled.
    pub(crate) fn new(
        max_inline: usize,
        ttl: Duration,
        prefixes: impl FnOnce() -> Vec<Box<[u8]>>,
    ) -> Self {
        Self {
            max_inline,
            ttl_ms: clock::ceil_ms(ttl),
            prefixes: if max_inline == usize::MAX {
                Vec::new()
            } else {
                prefixes()
            },
        }
    }

    #[inline]
    pub(crate) fn is_external(&self, bytes: usize) -> bool {
        bytes > self.max_inline
    }

    pub(crate) fn ttl_ms(&self) -> u64 {
        self.ttl_ms
    }

    fn is_enabled(&self) -> bool {
        !self.prefixes.is_empty()
    }
}

impl Encoder {
    /// Encodes an `XADD`, or the claim check script for a large body.
    #[inline(never)]
    pub(crate) fn append(&self, out: &mut Vec<u8>, entry: &Entry<'_>, partition: u32) {
        if self.payloads().is_external(entry.body.len()) {
            self.append_external(out, entry, partition);
        } else {
            self.xadd(out, entry, partition);
        }
    }

    #[cold]
    #[inline(never)]
    fn append_external(&self, out: &mut Vec<u8>, entry: &Entry<'_>, partition: u32) {
        let external = ExternalPayload::new(entry.body.len());
        self.begin_external(out, &external, self.args_after_key(entry), partition);
        resp::arg(out, entry.body);
        self.after_key_external(out, entry, &external);
    }

    /// Encodes the claim check script from fields that are already RESP-encoded. `pairs` includes
    /// the body field.
    #[cold]
    #[inline(never)]
    pub(crate) fn append_external_encoded(
        &self,
        out: &mut Vec<u8>,
        len: usize,
        (body, rest): (&[u8], &[u8]),
        pairs: usize,
        partition: u32,
    ) {
        let external = ExternalPayload::new(len);
        self.begin_external(out, &external, self.trim_args() + 2 * pairs, partition);
        out.extend_from_slice(body);
        out.extend_from_slice(self.trim());
        resp::pair(out, *b"b", b"");
        out.extend_from_slice(rest);
        external.encode_reference(out);
    }

    /// Like [`append_external`](Self::append_external), with deduplication.
    #[cold]
    #[inline(never)]
    pub(crate) fn append_external_deduped(
        &self,
        out: &mut Vec<u8>,
        entry: &Entry<'_>,
        dedupe: Dedupe<'_>,
        partition: u32,
        mode: EvalMode,
    ) {
        let external = ExternalPayload::new(entry.body.len());
        let args = self.args_after_key(entry) + REFERENCE_ARGS;
        PUBLISH_DEDUPED.begin(out, mode, 3, 3 + args);
        self.dedupe_keys(out, dedupe, partition);
        self.payload_key(out, &external, partition);
        resp::arg_number(out, clock::ceil_ms(dedupe.ttl));
        resp::arg_number(out, self.payloads().ttl_ms);
        resp::arg(out, entry.body);
        self.after_key_external(out, entry, &external);
    }

    /// Encodes an argument count and the `XADD` arguments after the key, for a script that appends
    /// several entries. Collects external bodies separately and returns the count.
    pub(crate) fn encode_counted_args(
        &self,
        out: &mut Vec<u8>,
        external: &mut ExternalPayloads,
        entry: &Entry<'_>,
        partition: u32,
    ) -> usize {
        let mut n = self.args_after_key(entry);
        if self.payloads().is_external(entry.body.len()) {
            n += REFERENCE_ARGS;
            resp::arg_number(out, n as u64);
            let body = ExternalPayload::new(entry.body.len());
            self.after_key_external(out, entry, &body);
            self.payload_key(&mut external.keys, &body, partition);
            resp::arg(&mut external.bodies, entry.body);
            external.n += 1;
        } else {
            resp::arg_number(out, n as u64);
            self.after_key(out, entry);
        }
        n
    }

    /// Always uses `EVAL`: the script is small compared with the body, and a `NOSCRIPT` retry would
    /// reorder a pipeline.
    fn begin_external(
        &self,
        out: &mut Vec<u8>,
        external: &ExternalPayload,
        args: usize,
        partition: u32,
    ) {
        PUBLISH_EXTERNAL.begin(out, EvalMode::Eval, 2, 2 + args + REFERENCE_ARGS);
        resp::arg(out, self.stream(partition));
        self.payload_key(out, external, partition);
        resp::arg_number(out, self.payloads().ttl_ms);
    }

    /// Encodes the `XADD` arguments after the key, with an empty body and a payload reference.
    #[cold]
    #[inline(never)]
    fn after_key_external(&self, out: &mut Vec<u8>, entry: &Entry<'_>, external: &ExternalPayload) {
        out.extend_from_slice(self.trim());
        let without = Entry {
            body: b"",
            ..*entry
        };
        encode_fields(out, &without);
        external.encode_reference(out);
    }

    fn payload_key(&self, out: &mut Vec<u8>, external: &ExternalPayload, partition: u32) {
        let prefix = &self.payloads().prefixes[partition as usize];
        resp::arg_joined(out, prefix, external.reference.id());
    }

    /// Adds the claim check's required ACL permissions to a permission error.
    #[cold]
    #[inline(never)]
    pub(crate) fn with_acl_hint(&self, e: Error) -> Error {
        if self.payloads().is_enabled() {
            PUBLISH_EXTERNAL.with_acl_hint(e, &[&self.payload_key_prefix()])
        } else {
            e
        }
    }
}

/// The external payloads of several entries.
#[derive(Default)]
pub(crate) struct ExternalPayloads {
    pub(crate) n: usize,
    /// RESP-encoded.
    pub(crate) keys: Vec<u8>,
    /// RESP-encoded.
    pub(crate) bodies: Vec<u8>,
}

struct ExternalPayload {
    reference: PayloadRef,
}

impl ExternalPayload {
    fn new(len: usize) -> Self {
        Self {
            reference: PayloadRef::generate(len),
        }
    }

    fn encode_reference(&self, out: &mut Vec<u8>) {
        resp::pair(
            out,
            *REFERENCE,
            self.reference.encode(&mut [0; MAX_REFERENCE_BYTES]),
        );
    }
}
