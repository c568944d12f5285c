//! The claim check pattern: stores a large body under its own key and appends an entry that
//! references it. See `wire::payload` for the format.

use std::time::Duration;

use crate::{
    clock,
    error::Error,
    net::{
        resp,
        script::{Form, Script},
    },
    wire::{Entry, REFERENCE, REFERENCE_MAX, Reference},
};

use super::{
    Encoder,
    encoder::fields,
    once::{Dedupe, ONCE},
};

/// Stores a payload and appends its entry. Deletes the payload if `XADD` fails.
///
/// Keys: the stream and the payload. Arguments: the payload TTL (ms), the body, then the `XADD`
/// arguments after the key.
pub(super) const APART: Script = Script {
    text: "#!lua
redis.call('SET', KEYS[2], ARGV[2], 'PX', ARGV[1])
local id = redis.pcall('XADD', KEYS[1], unpack(ARGV, 3))
if type(id) == 'table' then redis.pcall('DEL', KEYS[2]) end
return id",
    sha1: "2a49604f374914c80d83cc90e5b1b6cce78f3081",
    commands: "+eval +evalsha +set +del +xadd",
};

/// Extra `XADD` arguments for the reference field.
const REFERENCE_ARGS: usize = 2;

/// A topic's claim check configuration.
#[derive(Debug)]
pub(super) struct Payloads {
    /// Larger bodies are stored externally.
    most_inline: usize,
    ttl_ms: u64,
    /// Payload key prefix by partition. Empty if the claim check is disabled.
    prefixes: Vec<Box<[u8]>>,
}

impl Payloads {
    /// Calls `prefixes` only if the claim check is enabled.
    pub(super) fn new(
        most_inline: usize,
        ttl: Duration,
        prefixes: impl FnOnce() -> Vec<Box<[u8]>>,
    ) -> Self {
        Self {
            most_inline,
            ttl_ms: clock::ceil_ms(ttl),
            prefixes: if most_inline == usize::MAX {
                Vec::new()
            } else {
                prefixes()
            },
        }
    }

    #[inline]
    pub(super) fn takes(&self, bytes: usize) -> bool {
        bytes > self.most_inline
    }

    pub(super) fn ttl_ms(&self) -> u64 {
        self.ttl_ms
    }

    fn takes_any(&self) -> bool {
        !self.prefixes.is_empty()
    }
}

impl Encoder {
    /// Encodes an `XADD`, or the claim check script for a large body.
    #[inline(never)]
    pub(super) fn append(&self, out: &mut Vec<u8>, entry: &Entry<'_>, partition: u32) {
        if self.payloads().takes(entry.body.len()) {
            self.append_apart(out, entry, partition);
        } else {
            self.xadd(out, entry, partition);
        }
    }

    #[cold]
    #[inline(never)]
    fn append_apart(&self, out: &mut Vec<u8>, entry: &Entry<'_>, partition: u32) {
        let apart = Apart::new(entry.body.len());
        self.begin_apart(out, &apart, self.args_after_key(entry), partition);
        resp::arg(out, entry.body);
        self.after_key_apart(out, entry, &apart);
    }

    /// Encodes the claim check script from fields that are already RESP-encoded. `pairs` includes
    /// the body field.
    #[cold]
    #[inline(never)]
    pub(super) fn append_written(
        &self,
        out: &mut Vec<u8>,
        len: usize,
        (body, rest): (&[u8], &[u8]),
        pairs: usize,
        partition: u32,
    ) {
        let apart = Apart::new(len);
        self.begin_apart(out, &apart, self.trim_args() + 2 * pairs, partition);
        out.extend_from_slice(body);
        out.extend_from_slice(self.trim());
        resp::pair(out, *b"b", b"");
        out.extend_from_slice(rest);
        apart.refer(out);
    }

    /// Like [`append_apart`](Self::append_apart), with deduplication.
    #[cold]
    #[inline(never)]
    pub(super) fn once_apart(
        &self,
        out: &mut Vec<u8>,
        entry: &Entry<'_>,
        dedupe: Dedupe<'_>,
        partition: u32,
        form: Form,
    ) {
        let apart = Apart::new(entry.body.len());
        let args = self.args_after_key(entry) + REFERENCE_ARGS;
        ONCE.begin(out, form, 3, 3 + args);
        self.once_keys(out, dedupe, partition);
        self.payload_key(out, &apart, partition);
        resp::arg_number(out, clock::ceil_ms(dedupe.ttl));
        resp::arg_number(out, self.payloads().ttl_ms);
        resp::arg(out, entry.body);
        self.after_key_apart(out, entry, &apart);
    }

    /// Encodes an argument count and the `XADD` arguments after the key, for a script that appends
    /// several entries. Collects external bodies separately and returns the count.
    pub(super) fn numbered(
        &self,
        out: &mut Vec<u8>,
        apart: &mut KeptApart,
        entry: &Entry<'_>,
        partition: u32,
    ) -> usize {
        let mut n = self.args_after_key(entry);
        if self.payloads().takes(entry.body.len()) {
            n += REFERENCE_ARGS;
            resp::arg_number(out, n as u64);
            let body = Apart::new(entry.body.len());
            self.after_key_apart(out, entry, &body);
            self.payload_key(&mut apart.keys, &body, partition);
            resp::arg(&mut apart.bodies, entry.body);
            apart.n += 1;
        } else {
            resp::arg_number(out, n as u64);
            self.after_key(out, entry);
        }
        n
    }

    /// Always uses `EVAL`: the script is small compared with the body, and a `NOSCRIPT` retry would
    /// reorder a pipeline.
    fn begin_apart(&self, out: &mut Vec<u8>, apart: &Apart, args: usize, partition: u32) {
        APART.begin(out, Form::Whole, 2, 2 + args + REFERENCE_ARGS);
        resp::arg(out, self.stream(partition));
        self.payload_key(out, apart, partition);
        resp::arg_number(out, self.payloads().ttl_ms);
    }

    /// Encodes the `XADD` arguments after the key, with an empty body and a payload reference.
    #[cold]
    #[inline(never)]
    fn after_key_apart(&self, out: &mut Vec<u8>, entry: &Entry<'_>, apart: &Apart) {
        out.extend_from_slice(self.trim());
        let without = Entry {
            body: b"",
            ..*entry
        };
        fields(out, &without);
        apart.refer(out);
    }

    fn payload_key(&self, out: &mut Vec<u8>, apart: &Apart, partition: u32) {
        let prefix = &self.payloads().prefixes[partition as usize];
        resp::arg_joined(out, prefix, apart.reference.id());
    }

    /// Adds the claim check's required ACL permissions to a permission error.
    #[cold]
    #[inline(never)]
    pub(super) fn refused(&self, e: Error) -> Error {
        if self.payloads().takes_any() {
            APART.saying_what_to_grant(e, &[&self.payload_family()])
        } else {
            e
        }
    }
}

/// The external payloads of several entries.
#[derive(Default)]
pub(super) struct KeptApart {
    pub(super) n: usize,
    /// RESP-encoded.
    pub(super) keys: Vec<u8>,
    /// RESP-encoded.
    pub(super) bodies: Vec<u8>,
}

struct Apart {
    reference: Reference,
}

impl Apart {
    fn new(len: usize) -> Self {
        Self {
            reference: Reference::mint(len),
        }
    }

    fn refer(&self, out: &mut Vec<u8>) {
        resp::pair(
            out,
            *REFERENCE,
            self.reference.encode(&mut [0; REFERENCE_MAX]),
        );
    }
}
