//! Encodes the commands that append to a topic.

use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::{
    Error, Result, StreamId, Trim,
    error::{ErrorKind, Outcome},
    net::resp::{self, Head},
    wire::{Entry, Keys, partition_of, partition_of_hash},
};

use super::{Count, Outgoing, PublishPlan, RetentionLimits, StreamKeys, payload::Payloads};

/// Encodes messages as commands. Immutable; replaced when the topic gains partitions.
#[derive(Debug)]
pub(super) struct Encoder {
    plan: Arc<PublishPlan>,
    streams: StreamKeys,
    pub(super) limits: RetentionLimits,
    pub(super) limits_generation: u32,
    /// The encoded `XADD` arguments after the key, up to and including `*`.
    trim: Vec<u8>,
    trim_args: usize,
    /// The encoded `XADD <key> … *` prefix for each partition.
    heads: Vec<Vec<u8>>,
    /// The dedupe marker key prefix for each partition.
    markers: Vec<Box<[u8]>>,
    payloads: Payloads,
    /// Stored-message counters by partition.
    stored: Vec<Arc<AtomicU64>>,
}

impl Encoder {
    pub(super) fn new(plan: &Arc<PublishPlan>, streams: StreamKeys) -> Self {
        // Read first, so that a concurrent change causes another rebuild.
        let limits_generation = plan.partitions.limits.generation();
        let limits = plan.partitions.limits.current();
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
        let beside = |prefix: fn(&Keys, &str) -> String| {
            let of = |key: &[u8]| prefix(&plan.keys, &tag(plan, key)).into_bytes().into();
            streams.iter().map(|key| of(key)).collect()
        };
        let (most_inline, ttl) = (plan.settings.most_inline(), plan.settings.payload_ttl);
        // An external body must not expire before its message does.
        let ttl = ttl.max(limits.retention.unwrap_or_default());
        Self {
            markers: beside(Keys::once),
            payloads: Payloads::new(most_inline, ttl, || beside(Keys::payload)),
            heads: streams.iter().map(|key| head(key)).collect(),
            stored: plan.counts.stored(streams.len()),
            plan: Arc::clone(plan),
            streams,
            limits,
            limits_generation,
            trim,
            trim_args,
        }
    }

    pub(super) fn plan(&self) -> &PublishPlan {
        &self.plan
    }

    /// Returns the hash tag that places a key in the same slot as the partition's stream.
    pub(super) fn tag(&self, partition: u32) -> Cow<'_, str> {
        tag(&self.plan, self.stream(partition))
    }

    pub(super) fn partitions(&self) -> u32 {
        self.streams.len() as u32
    }

    pub(super) fn stream(&self, partition: u32) -> &[u8] {
        &self.streams[partition as usize]
    }

    pub(super) fn marker_prefix(&self, partition: u32) -> &[u8] {
        &self.markers[partition as usize]
    }

    pub(super) fn payloads(&self) -> &Payloads {
        &self.payloads
    }

    /// Returns the key prefix shared by all external payloads.
    pub(super) fn payload_family(&self) -> String {
        format!("{}x:", self.plan.keys.prefix())
    }

    /// Returns the key prefix shared by all dedupe markers.
    pub(super) fn marker_family(&self) -> String {
        format!("{}once:", self.plan.keys.prefix())
    }

    /// Returns the next round-robin partition.
    pub(super) fn turn(&self) -> u32 {
        self.plan.counts.turns.next(self.partitions())
    }

    /// Selects the partition. Calls `keyless` if the message has no partition, key or dedupe ID.
    #[inline]
    pub(super) fn route(&self, m: &Outgoing<'_>, keyless: impl FnOnce() -> u32) -> Result<u32> {
        let partitions = self.partitions();
        match m.partition {
            Some(p) => self.check(p),
            // Route by dedupe ID so that a retry finds the marker.
            None if m.key.is_empty() => Ok(match m.dedupe {
                Some(dedupe) => partition_of(dedupe.id, partitions),
                None => keyless(),
            }),
            None => Ok(partition_of(m.key, partitions)),
        }
    }

    pub(super) fn of_hash(&self, hash: u64) -> u32 {
        partition_of_hash(hash, self.partitions())
    }

    pub(super) fn check(&self, partition: u32) -> Result<u32> {
        self.plan.check_partition(partition, self.partitions())?;
        Ok(partition)
    }

    #[inline]
    pub(super) fn xadd(&self, out: &mut Vec<u8>, entry: &Entry<'_>, partition: u32) {
        self.head(out, entry.pair_count(), partition);
        fields(out, entry);
    }

    /// Encodes the part of an `XADD` that precedes its `pairs` fields.
    #[inline]
    pub(super) fn head(&self, out: &mut Vec<u8>, pairs: usize, partition: u32) {
        resp::command(out, 2 + self.trim_args + 2 * pairs);
        out.extend_from_slice(&self.heads[partition as usize]);
    }

    /// Returns the encoded `XADD` arguments after the key, up to and including `*`.
    pub(super) fn trim(&self) -> &[u8] {
        &self.trim
    }

    /// Returns the number of arguments in [`trim`](Self::trim).
    pub(super) fn trim_args(&self) -> usize {
        self.trim_args
    }

    /// How many arguments [`after_key`](Self::after_key) adds.
    pub(super) fn args_after_key(&self, entry: &Entry<'_>) -> usize {
        self.trim_args + 2 * entry.pair_count()
    }

    /// Encodes the `XADD` arguments after the key, for passing to a script.
    pub(super) fn after_key(&self, out: &mut Vec<u8>, entry: &Entry<'_>) {
        out.extend_from_slice(&self.trim);
        fields(out, entry);
    }

    /// Parses an `XADD` reply and counts the stored message.
    #[inline]
    pub(super) fn id(&self, head: Head, text: &[u8], partition: u32) -> Result<StreamId> {
        let id = match head {
            Head::Text(_) => StreamId::parse(text).ok_or("the reply is not a valid stream id"),
            Head::Error(_) => {
                let e = self.refused(Error::server("publish", text));
                return Err(self.about(e, partition));
            }
            _ => Err("unexpected reply type, expected a stream id"),
        };
        match id {
            Ok(id) => {
                self.count(partition);
                Ok(id)
            }
            Err(why) => {
                let e = Error::new(ErrorKind::Protocol, "publish", why);
                Err(self.about(e.with_outcome(Outcome::Unknown), partition))
            }
        }
    }

    #[inline]
    pub(super) fn count(&self, partition: u32) {
        // Relaxed: the counter does not synchronize other memory.
        self.stored[partition as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_repeated(&self) {
        self.plan.counts.add(Count::Repeated, 1);
    }

    pub(super) fn about(&self, e: Error, partition: u32) -> Error {
        self.plan.about(e).on_key(self.stream(partition))
    }
}

/// Returns the hash tag that places a key in the same slot as `stream`.
fn tag<'a>(plan: &'a PublishPlan, stream: &'a [u8]) -> Cow<'a, str> {
    if plan.settings.co_locate_partitions {
        Cow::from(&plan.topic)
    } else {
        String::from_utf8_lossy(stream)
    }
}

#[inline]
pub(super) fn fields(out: &mut Vec<u8>, entry: &Entry<'_>) {
    entry.each_pair(|name, value| resp::pair(out, *name, value));
}
