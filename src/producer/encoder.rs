//! Encodes the commands that append to a topic.

use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use super::{claim_check::ClaimCheckConfig, config::PublishConfig, message::Record};
use crate::{
    config::Trim,
    error::{Error, ErrorKind, Outcome, Result},
    metrics::PublishCounter,
    resp,
    resp::Head,
    topic::{RetentionLimits, StreamKeys},
    wire::{Entry, Keys, StreamId, partition_of, partition_of_hash},
};

/// Encodes messages as commands. Immutable; replaced when the topic gains partitions.
#[derive(Debug)]
pub(crate) struct Encoder {
    config: Arc<PublishConfig>,
    streams: StreamKeys,
    pub(crate) limits: RetentionLimits,
    pub(crate) limits_generation: u32,
    /// The encoded `XADD` arguments after the key, up to and including `*`.
    trim: Vec<u8>,
    trim_args: usize,
    /// The encoded `XADD <key> … *` prefix for each partition.
    heads: Vec<Vec<u8>>,
    /// The dedupe marker key prefix for each partition.
    markers: Vec<Box<[u8]>>,
    payloads: ClaimCheckConfig,
    /// Stored-message counters by partition.
    stored: Vec<Arc<AtomicU64>>,
}

impl Encoder {
    pub(crate) fn new(config: &Arc<PublishConfig>, streams: StreamKeys) -> Self {
        // Read first, so that a concurrent change causes another rebuild.
        let limits_generation = config.partitions.limits.generation();
        let limits = config.partitions.limits.current();
        let mut trim = Vec::new();
        let mut trim_args = 1;
        if limits.trim != Trim::None {
            resp::arg(&mut trim, b"MAXLEN");
            if limits.trim == Trim::Approx {
                resp::arg(&mut trim, b"~");
                trim_args += 1;
            }
            resp::arg_number(&mut trim, limits.max_len);
            trim_args += 2;
        }
        resp::arg(&mut trim, b"*");
        let head = |key: &[u8]| {
            let mut head = Vec::new();
            resp::arg(&mut head, b"XADD");
            resp::arg(&mut head, key);
            head.extend_from_slice(&trim);
            head
        };
        let prefixes = |prefix: fn(&Keys, &str) -> String| {
            let of = |key: &[u8]| {
                prefix(&config.keys, &hash_tag(config, key))
                    .into_bytes()
                    .into()
            };
            streams.iter().map(|key| of(key)).collect()
        };
        let (max_inline, ttl) = (config.settings.max_inline(), config.settings.payload_ttl);
        // An external body must not expire before its message does.
        let ttl = ttl.max(limits.retention.unwrap_or_default());
        Self {
            markers: prefixes(Keys::dedupe_marker_prefix),
            payloads: ClaimCheckConfig::new(max_inline, ttl, || prefixes(Keys::payload)),
            heads: streams.iter().map(|key| head(key)).collect(),
            stored: config.counts.stored(streams.len()),
            config: Arc::clone(config),
            streams,
            limits,
            limits_generation,
            trim,
            trim_args,
        }
    }

    pub(crate) fn config(&self) -> &PublishConfig {
        &self.config
    }

    /// Returns the hash tag that places a key in the same slot as the partition's stream.
    pub(crate) fn hash_tag(&self, partition: u32) -> Cow<'_, str> {
        hash_tag(&self.config, self.stream(partition))
    }

    pub(crate) fn partitions(&self) -> u32 {
        self.streams.len() as u32
    }

    pub(crate) fn stream(&self, partition: u32) -> &[u8] {
        &self.streams[partition as usize]
    }

    pub(crate) fn marker_prefix(&self, partition: u32) -> &[u8] {
        &self.markers[partition as usize]
    }

    pub(crate) fn payloads(&self) -> &ClaimCheckConfig {
        &self.payloads
    }

    /// Returns the key prefix shared by all external payloads.
    pub(crate) fn payload_key_prefix(&self) -> String {
        format!("{}x:", self.config.keys.prefix())
    }

    /// Returns the key prefix shared by all dedupe markers.
    pub(crate) fn marker_key_prefix(&self) -> String {
        format!("{}once:", self.config.keys.prefix())
    }

    /// Returns the next round-robin partition.
    pub(crate) fn next_partition(&self) -> u32 {
        self.config.counts.round_robin.next(self.partitions())
    }

    /// Selects the partition. Calls `keyless` if the message has no partition, key or dedupe ID.
    #[inline]
    pub(crate) fn route(&self, m: &Record<'_>, keyless: impl FnOnce() -> u32) -> Result<u32> {
        let partitions = self.partitions();
        match m.partition {
            Some(p) => self.check_partition(p),
            // Route by dedupe ID so that a retry finds the marker.
            None if m.key.is_empty() => Ok(match m.dedupe {
                Some(dedupe) => partition_of(dedupe.id, partitions),
                None => keyless(),
            }),
            None => Ok(partition_of(m.key, partitions)),
        }
    }

    pub(crate) fn partition_for_hash(&self, hash: u64) -> u32 {
        partition_of_hash(hash, self.partitions())
    }

    pub(crate) fn check_partition(&self, partition: u32) -> Result<u32> {
        self.config.check_partition(partition, self.partitions())?;
        Ok(partition)
    }

    #[inline]
    pub(crate) fn xadd(&self, out: &mut Vec<u8>, entry: &Entry<'_>, partition: u32) {
        self.head(out, entry.pair_count(), partition);
        encode_fields(out, entry);
    }

    /// Encodes the part of an `XADD` that precedes its `pairs` fields.
    #[inline]
    pub(crate) fn head(&self, out: &mut Vec<u8>, pairs: usize, partition: u32) {
        resp::command(out, 2 + self.trim_args + 2 * pairs);
        out.extend_from_slice(&self.heads[partition as usize]);
    }

    /// Returns the encoded `XADD` arguments after the key, up to and including `*`.
    pub(crate) fn trim(&self) -> &[u8] {
        &self.trim
    }

    /// Returns the number of arguments in [`trim`](Self::trim).
    pub(crate) fn trim_args(&self) -> usize {
        self.trim_args
    }

    /// How many arguments [`after_key`](Self::after_key) adds.
    pub(crate) fn args_after_key(&self, entry: &Entry<'_>) -> usize {
        self.trim_args + 2 * entry.pair_count()
    }

    /// Encodes the `XADD` arguments after the key, for passing to a script.
    pub(crate) fn after_key(&self, out: &mut Vec<u8>, entry: &Entry<'_>) {
        out.extend_from_slice(&self.trim);
        encode_fields(out, entry);
    }

    /// Parses an `XADD` reply and counts the stored message.
    #[inline]
    pub(crate) fn parse_id(&self, head: Head, text: &[u8], partition: u32) -> Result<StreamId> {
        let id = match head {
            Head::Text(_) => StreamId::parse(text).ok_or("the reply is not a valid stream id"),
            Head::Error(_) => {
                let e = self.with_acl_hint(Error::server("publish", text));
                return Err(self.add_context(e, partition));
            }
            _ => Err("unexpected reply type, expected a stream id"),
        };
        match id {
            Ok(id) => {
                self.count_stored(partition);
                Ok(id)
            }
            Err(reason) => {
                let e = Error::new(ErrorKind::Protocol, "publish", reason);
                Err(self.add_context(e.with_outcome(Outcome::Unknown), partition))
            }
        }
    }

    #[inline]
    pub(crate) fn count_stored(&self, partition: u32) {
        // Relaxed: the counter does not synchronize other memory.
        self.stored[partition as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_repeated(&self) {
        self.config.counts.add(PublishCounter::Repeated, 1);
    }

    pub(crate) fn add_context(&self, e: Error, partition: u32) -> Error {
        self.config.add_context(e).with_key(self.stream(partition))
    }
}

/// Returns the hash tag that places a key in the same slot as `stream`.
fn hash_tag<'a>(config: &'a PublishConfig, stream: &'a [u8]) -> Cow<'a, str> {
    if config.settings.co_locate_partitions {
        Cow::from(&config.topic)
    } else {
        String::from_utf8_lossy(stream)
    }
}

#[inline]
pub(crate) fn encode_fields(out: &mut Vec<u8>, entry: &Entry<'_>) {
    entry.each_pair(|name, value| resp::pair(out, *name, value));
}
