//! Encodes the commands that append to a topic.

use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use smallvec::SmallVec;

use super::{
    claim_check::{ClaimCheck, ExternalPayload},
    context::PublishContext,
    durability::Barrier,
    record::Record,
    routing::{check_latest, named_partition_error, route},
};
use crate::{
    base::Deadline,
    config::{AclRole, EntryFormat, Trim},
    error::{Error, ErrorKind, Outcome, Result},
    metrics::PublishCounter,
    net::{
        Connection, Interrupt, Target,
        scripts::{EvalMode, Script, scripts},
    },
    server::{ServerWatch, WriteKind},
    topic::{PartitionCredit, PartitionTail, RetentionLimits, Size, StreamKeys, retention},
    wire::{
        Entry, MAX_REFERENCE_BYTES, REFERENCE, StreamId, TOKEN, entry_arg, packed,
        resp::{self, Head},
        slot_of,
    },
};

scripts! {
    APPEND = "append", [
        "prelude/one_entry", map, permission, work, "../topic/latest/prelude/head", "../topic/latest/prelude/index",
        "../topic/prelude/append", "prelude/payload", "prelude/entries"
    ];
    CHECK_EXTERNAL = "check_external", "allow-oom", [permission, "prelude/payload"];
    CHECK_LATEST = "check_latest", "allow-oom", [map, permission, "../topic/latest/prelude/head"];
    PUBLISH_PACKED = "publish_packed", [
        clock, map, stream_id, work, "../net/commands/prelude/packed", "prelude/packed_id",
        "../net/commands/prelude/packed_trim"
    ];
}

/// Returns the source of the Lua script with which [other languages](crate::guide::formats#publishing-to-a-table)
/// publish to a topic with `keep_latest`.
pub fn append_script() -> &'static str {
    APPEND.text
}

/// The number of arguments that [`Encoder::append_args`] encodes.
pub(crate) const APPEND_ARGS: usize = 3;

/// A script that appends an entry, and the number of its keys and other arguments.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScriptCall {
    pub(super) script: &'static Script,
    pub(super) keys: u8,
    pub(super) args: u16,
}

impl ScriptCall {
    /// Returns the call that appends packed `entries`. It has [`Encoder::packed_args`], and then the count of each entry
    /// and the name and value of its block.
    pub(super) fn packed(entries: u8) -> Self {
        Self {
            script: &PUBLISH_PACKED,
            keys: 1,
            args: 1 + 3 * u16::from(entries),
        }
    }

    /// Returns the call that appends `messages` to a topic with `keep_latest`. It has [`Encoder::latest_args`], and then
    /// an [`entry_arg`] for each.
    pub(super) fn latest(messages: u32) -> Self {
        Self {
            script: &APPEND,
            keys: 2,
            args: (APPEND_ARGS + messages as usize) as u16,
        }
    }

    /// The call that stores a body externally and appends its entry. It has [`Encoder::external_args`].
    pub(super) const EXTERNAL: Self = Self {
        script: &APPEND,
        keys: 3,
        args: APPEND_ARGS as u16 + 3,
    };
}

/// The command that appends a message whose body is stored inline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AppendKind {
    Xadd,
    Packed,
    /// A script that also keeps the latest message of the key.
    Latest,
}

/// Encodes messages as commands. Immutable; replaced when the topic gains partitions.
#[derive(Debug)]
pub(crate) struct Encoder {
    context: Arc<PublishContext>,
    streams: StreamKeys,
    is_spread: bool,
    kind: AppendKind,
    /// By partition, the index of its latest messages. Empty without `keep_latest`.
    indexes: Vec<String>,
    limits: RetentionLimits,
    limits_generation: u32,
    /// By partition.
    credits: Vec<Arc<PartitionCredit>>,
    /// The kinds of writes for which a server had not passed yet, for example because it was down. Usually empty.
    unchecked: Vec<WriteKind>,
    _watch: ServerWatch,
    /// The encoded first arguments of every script that appends; see `topic/prelude/append.lua`.
    append_args: Vec<u8>,
    /// The same during `EXEC`, where a refusal would leave the other commands applied.
    append_args_in_exec: Vec<u8>,
    /// The number of `XADD` arguments after the key, up to and including `*`.
    trim_args: usize,
    /// The encoded `XADD <key> … *` prefix for each partition.
    heads: Vec<Vec<u8>>,
    /// Like `heads`, without `MAXLEN`.
    untrimmed_heads: Vec<Vec<u8>>,
    /// The dedupe marker key prefix for each partition.
    markers: Vec<String>,
    claim_check: ClaimCheck,
    /// Stored-message counters and recent IDs, by partition.
    stored: Vec<(Arc<AtomicU64>, Arc<PartitionTail>)>,
}

impl Encoder {
    /// Creates the topic if necessary and returns an encoder for it.
    pub(crate) fn load(
        context: &Arc<PublishContext>,
        c: &mut Connection,
        deadline: Deadline,
    ) -> Result<Arc<Self>> {
        match context.ensure_topic(c, deadline) {
            Ok(streams) => Ok(Arc::new(Self::new(context, streams))),
            Err(e) => Err(context
                .target
                .add_context(e)
                .with_outcome(Outcome::NotApplied)),
        }
    }

    /// Returns an encoder without a round trip, or `None` if the topic has not been set up.
    #[cold]
    pub(super) fn if_set_up(context: &Arc<PublishContext>) -> Option<Arc<Self>> {
        context
            .topic
            .setup
            .is_done()
            .then(|| Self::current(context))
    }

    #[cold]
    pub(super) fn current(context: &Arc<PublishContext>) -> Arc<Self> {
        let streams = context.topic.to_ref().streams(0..context.topic.count());
        Arc::new(Self::new(context, streams))
    }

    /// Returns whether the topic's partition count, retention limits, layout or format have changed.
    #[inline]
    pub(super) fn is_stale(&self) -> bool {
        let current = &self.context.topic;
        self.partitions() < current.count() || self.limits_generation != current.limits.generation()
    }

    /// Replaces a stale encoder. Fails while the topic has another layout, because no consumer would read the streams.
    #[inline(always)]
    pub(crate) fn refresh(self: &mut Arc<Self>) -> Result<()> {
        if self.is_stale() {
            return self.rebuild();
        }
        Ok(())
    }

    #[cold]
    fn rebuild(self: &mut Arc<Self>) -> Result<()> {
        let checked = self.context.topic.limits.check_layout();
        checked.map_err(|e| self.context.add_context(e))?;

        *self = Self::current(&self.context);
        Ok(())
    }

    fn new(context: &Arc<PublishContext>, streams: StreamKeys) -> Self {
        // Read first, so that a concurrent change causes another rebuild.
        let mut limits_generation = context.topic.limits.generation();
        if context.topic.limits.check_layout().is_err() {
            // Start stale, so that `refresh` fails without a check of its own for each message.
            limits_generation = limits_generation.wrapping_sub(1);
        }
        let limits = context.topic.limits.current();

        let mut trim = Vec::new();
        let mut trim_args = 1;
        if limits.append_trim() != Trim::None {
            resp::arg(&mut trim, b"MAXLEN");
            if limits.trim == Trim::Approx {
                resp::arg(&mut trim, b"~");
                trim_args += 1;
            }
            resp::arg_number(&mut trim, limits.max_len);
            trim_args += 2;
        }
        resp::arg(&mut trim, b"*");

        let head = |key: &[u8], trim: &[u8]| {
            let mut head = Vec::new();
            resp::arg(&mut head, b"XADD");
            resp::arg(&mut head, key);
            head.extend_from_slice(trim);
            head
        };

        let keys = &context.topic.keys;
        let marker = |key: &[u8]| keys.dedupe_marker_prefix(&hash_tag(context, key));

        let kind = match context.topic.limits.format() {
            EntryFormat::Packed => AppendKind::Packed,
            EntryFormat::Plain if context.topic.limits.keeps_latest() => AppendKind::Latest,
            EntryFormat::Plain => AppendKind::Xadd,
        };
        // The settings need not name the format or `keep_latest`, and both can change while a publisher runs.
        let max_inline = match kind {
            AppendKind::Xadd => context.topic.settings.max_inline(),
            AppendKind::Packed | AppendKind::Latest => usize::MAX,
        };
        let topic = context.topic.to_ref();
        let indexed = (0..streams.len() as u32).filter(|_| kind == AppendKind::Latest);
        let tails = context.topic.tails.for_streams(&streams, &context.target);

        let count = i64::from(streams.len() as u32);
        let slots = streams.iter().map(|key| slot_of(key));
        let slots = slots.chain([context.target.slot()]);
        let watch = context.durability.watch(slots, context.write_kinds());

        // The generation has changed after a server lost its pass.
        std::sync::atomic::fence(std::sync::atomic::Ordering::Acquire);
        let has_passed = |kind, key: &[u8]| context.durability.has_passed(kind, slot_of(key));
        let is_unchecked = |kind: &WriteKind| streams.iter().any(|key| !has_passed(*kind, key));

        Self {
            unchecked: context.write_kinds().filter(is_unchecked).collect(),
            _watch: watch,
            append_args: append_args(&limits, count),
            append_args_in_exec: append_args(&limits, -count),
            is_spread: streams.iter().any(|key| context.target.is_cross_slot(key)),
            kind,
            indexes: indexed.map(|p| topic.latest_index(p)).collect(),
            markers: streams.iter().map(|key| marker(key)).collect(),
            claim_check: ClaimCheck::new(&context.topic, &limits, max_inline, streams.len() as u32),
            heads: streams.iter().map(|key| head(key, &trim)).collect(),
            untrimmed_heads: streams
                .iter()
                .map(|key| head(key, b"$1\r\n*\r\n"))
                .collect(),
            stored: context
                .counts
                .stored(streams.len())
                .into_iter()
                .zip(tails)
                .collect(),
            credits: (0..streams.len() as u32)
                .map(|p| context.topic.credit(p))
                .collect(),
            context: Arc::clone(context),
            streams,
            limits,
            limits_generation,
            trim_args,
        }
    }

    pub(crate) fn context(&self) -> &PublishContext {
        &self.context
    }

    #[inline]
    pub(super) fn kind(&self) -> AppendKind {
        self.kind
    }

    pub(super) fn format(&self) -> EntryFormat {
        match self.kind {
            AppendKind::Packed => EntryFormat::Packed,
            AppendKind::Xadd | AppendKind::Latest => EntryFormat::Plain,
        }
    }

    /// Returns the index of a partition's latest messages, if the topic has `keep_latest`.
    pub(crate) fn latest_index(&self, partition: u32) -> Option<&[u8]> {
        self.indexes.get(partition as usize).map(String::as_bytes)
    }

    /// Fails if the topic is packed. `feature` names what needs one entry per message.
    pub(crate) fn require_plain(&self, feature: &str) -> Result<()> {
        let checked = self
            .format()
            .require_plain(&self.context.topic.name, feature);
        checked.map_err(|e| self.context.add_context(e))
    }

    /// Returns the hash tag that places a key in the same slot as the partition's stream.
    pub(super) fn hash_tag(&self, partition: u32) -> Cow<'_, str> {
        hash_tag(&self.context, self.stream(partition))
    }

    /// Returns whether the partitions can be on other cluster nodes than the topic's metadata.
    #[inline]
    pub(super) fn is_spread(&self) -> bool {
        self.is_spread
    }

    pub(super) fn target(&self, partition: u32) -> Arc<Target> {
        self.context.target.for_key(self.stream(partition))
    }

    /// Returns the first partition of each server, and its target. Omits the nodes of a spread topic that are down.
    pub(super) fn reachable_servers(&self) -> Vec<(u32, Arc<Target>)> {
        let mut servers: Vec<(u32, Arc<Target>)> = Vec::new();
        for partition in 0..self.partitions() {
            let target = self.target(partition);
            if !servers.iter().any(|(_, known)| known.same_node(&target)) {
                servers.push((partition, target));
            }
        }
        servers.retain(|(_, target)| !self.is_spread || target.outage().is_none());
        servers
    }

    pub(crate) fn partitions(&self) -> u32 {
        self.streams.len() as u32
    }

    pub(crate) fn stream(&self, partition: u32) -> &[u8] {
        &self.streams[partition as usize]
    }

    pub(super) fn marker_key(&self, id: &[u8], partition: u32) -> Vec<u8> {
        [self.markers[partition as usize].as_bytes(), id].concat()
    }

    /// Encodes [`Self::marker_key`] without allocating.
    pub(super) fn encode_marker_key(&self, out: &mut Vec<u8>, id: &[u8], partition: u32) {
        resp::arg_joined(out, self.markers[partition as usize].as_bytes(), id);
    }

    /// Its key is the marker of the invalid empty dedupe ID.
    pub(super) fn barrier(&self, partition: u32) -> Barrier<'_> {
        Barrier {
            key: self.markers[partition as usize].as_bytes(),
            covered: self.stream(partition),
        }
    }

    pub(crate) fn claim_check(&self) -> &ClaimCheck {
        &self.claim_check
    }

    /// Returns the next round-robin partition.
    pub(crate) fn next_partition(&self) -> u32 {
        self.context.counts.round_robin.next(self.partitions())
    }

    /// Selects the partition. Calls `keyless` if the message has no partition, key or dedupe ID.
    #[inline]
    pub(crate) fn route(&self, m: &Record<'_>, keyless: impl FnOnce() -> u32) -> Result<u32> {
        if m.dedupe_marker().is_some() {
            self.require_plain("dedupe ids")?;
        }
        if m.partition.is_some() && self.kind == AppendKind::Latest {
            check_latest(m).map_err(|e| self.context.add_context(e))?;
        }
        route(m, &self.context.topic.settings, self.partitions(), keyless)
            .map_err(|e| self.context.add_context(e))
    }

    pub(super) fn check_partition(&self, partition: u32) -> Result<u32> {
        // The setting may have been unknown when the message was buffered.
        if self.kind == AppendKind::Latest {
            return Err(self.context.add_context(named_partition_error()));
        }
        self.context.check_partition(partition, self.partitions())?;
        Ok(partition)
    }

    /// Returns whether [`Self::admit`] is known to succeed without a round trip.
    #[inline]
    pub(crate) fn is_admitted(&self, partition: u32) -> bool {
        self.has_credit(partition) && (self.unchecked.is_empty() || self.has_passed(partition))
    }

    #[cold]
    fn has_passed(&self, partition: u32) -> bool {
        let slot = slot_of(self.stream(partition));
        let check = &self.context.durability;
        self.unchecked
            .iter()
            .all(|kind| check.has_passed(*kind, slot))
    }

    #[inline]
    fn has_credit(&self, partition: u32) -> bool {
        !self.limits.rejects() || self.credits[partition as usize].is_available()
    }

    /// Fails if the partition's server would lose the write. Blocks only while that server has not passed.
    pub(crate) fn check_server(&self, partition: u32, deadline: Deadline) -> Result<()> {
        for &kind in &self.unchecked {
            let slot = slot_of(self.stream(partition));
            let check = &self.context.durability;
            if !check.has_passed(kind, slot) {
                let checked = check.connect_and_require(kind, slot, deadline);
                checked.map_err(|e| self.add_context(e, partition))?;
            }
        }
        Ok(())
    }

    /// Fails unless the partition has room for a message, batch or transaction, and its server would keep it. Blocks
    /// only if this process has no credit for it, or has not [checked](Self::check_server) that server.
    #[inline]
    pub(crate) fn admit(&self, partition: u32, deadline: Deadline) -> Result<()> {
        self.admit_interruptibly(partition, deadline, None)
    }

    /// Like [`Self::admit`], but stops waiting when `interrupt` is aborted.
    #[inline(always)]
    pub(super) fn admit_interruptibly(
        &self,
        partition: u32,
        deadline: Deadline,
        interrupt: Option<&Interrupt>,
    ) -> Result<()> {
        if self.is_admitted(partition) {
            return Ok(());
        }
        if !self.has_credit(partition) {
            retention::admit(&self.context().topic, partition, deadline, interrupt)
                .map_err(|e| self.add_context(e, partition))?;
        }
        self.check_server(partition, deadline)
    }

    /// Fails unless the partition's delay queue has room for a message of `bytes`. Blocks like [`Self::admit`].
    pub(super) fn admit_delayed(&self, partition: u32, bytes: usize, by: Deadline) -> Result<()> {
        self.check_server(partition, by)?;
        retention::admit_delayed(&self.context.topic, partition, bytes, by)
            .map_err(|e| self.add_context(e, partition))
    }

    /// Counts a message of `bytes` towards the partition's backlog. For a batch, use `debit_many`.
    #[inline]
    pub(crate) fn debit(&self, partition: u32, bytes: usize) {
        self.debit_many(partition, 1, bytes);
    }

    /// Counts messages of `bytes` in total. Call this after sending them: a debit starts a measurement, which would
    /// otherwise miss them and renew the credit.
    #[inline]
    pub(crate) fn debit_many(&self, partition: u32, messages: u32, bytes: usize) {
        if self.limits.rejects() {
            self.credits[partition as usize].debit(Size::of_messages(messages, bytes));
        }
    }

    /// Encodes the command for a message whose body is not stored externally. `mode` applies to a packed topic.
    #[inline(always)]
    pub(super) fn append_inline(
        &self,
        out: &mut Vec<u8>,
        entry: &Entry<'_>,
        partition: u32,
        token: Option<u64>,
        mode: EvalMode,
    ) {
        let tokens = usize::from(token.is_some());
        if self.kind == AppendKind::Xadd {
            self.head(out, entry.pair_count() + tokens, partition);
            encode_fields(out, entry);
        } else if self.kind == AppendKind::Packed {
            self.append_packed(out, entry, partition, tokens, mode);
        } else {
            self.append_latest(out, entry, partition, tokens, mode);
        }

        if let Some(token) = token {
            resp::number_pair(out, *TOKEN, token);
        }
    }

    #[inline(never)]
    fn append_latest(
        &self,
        out: &mut Vec<u8>,
        entry: &Entry<'_>,
        partition: u32,
        tokens: usize,
        mode: EvalMode,
    ) {
        let ScriptCall { script, keys, args } = ScriptCall::latest(1);
        script.begin(out, mode, keys.into(), usize::from(args) + 2 * tokens);
        self.latest_args(out, partition);
        encode_script_entry(out, entry, None);
    }

    /// Encodes the keys and arguments of [`ScriptCall::latest`] that precede the entries.
    pub(super) fn latest_args(&self, out: &mut Vec<u8>, partition: u32) {
        resp::arg(out, self.stream(partition));
        resp::arg(out, self.indexes[partition as usize].as_bytes());
        self.append_args(out);
    }

    /// Encodes the first arguments of every script that appends.
    pub(crate) fn append_args(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.append_args);
    }

    /// Encodes a packed entry of one message.
    #[inline(never)]
    fn append_packed(
        &self,
        out: &mut Vec<u8>,
        entry: &Entry<'_>,
        partition: u32,
        tokens: usize,
        mode: EvalMode,
    ) {
        let start = out.len();
        resp::command(out, 2 * entry.pair_count());
        encode_fields(out, entry);
        resp::wrap_arg(out, start, |out| {
            let ScriptCall { script, keys, args } = ScriptCall::packed(1);
            script.begin(out, mode, keys.into(), usize::from(args) + 2 * tokens);
            self.packed_args(out, partition);
            resp::arg(out, b"1");
            resp::arg(out, packed::MESSAGES);
        });
    }

    /// Encodes the key and arguments of [`ScriptCall::packed`] that precede the entries.
    pub(super) fn packed_args(&self, out: &mut Vec<u8>, partition: u32) {
        resp::arg(out, self.stream(partition));
        resp::arg_number(out, if self.trims() { self.limits.max_len } else { 0 });
    }

    /// Returns whether an append also deletes the oldest messages.
    pub(super) fn trims(&self) -> bool {
        self.limits.append_trim() != Trim::None
    }

    /// Encodes the part of an `XADD` that precedes its `pairs` fields.
    #[inline(always)]
    pub(super) fn head(&self, out: &mut Vec<u8>, pairs: usize, partition: u32) {
        resp::command(out, 2 + self.trim_args + 2 * pairs);
        out.extend_from_slice(&self.heads[partition as usize]);
    }

    /// Like [`head`](Self::head), without `MAXLEN`.
    #[inline]
    pub(super) fn untrimmed_head(&self, out: &mut Vec<u8>, pairs: usize, partition: u32) {
        resp::command(out, 3 + 2 * pairs);
        out.extend_from_slice(&self.untrimmed_heads[partition as usize]);
    }

    /// Encodes the command for a message of a transaction. If that is [a script](Self::appends_with_script), the first
    /// needs [`EvalMode::Eval`], because `NOSCRIPT` would not stop the other commands. Nothing can then remove the script
    /// from the cache before the others.
    #[inline(never)]
    pub(super) fn append(
        &self,
        out: &mut Vec<u8>,
        entry: &Entry<'_>,
        partition: u32,
        mode: EvalMode,
    ) {
        if let Some(index) = self.latest_index(partition) {
            let ScriptCall { script, keys, args } = ScriptCall::latest(1);
            script.begin(out, mode, keys.into(), args.into());
            resp::arg(out, self.stream(partition));
            resp::arg(out, index);
            out.extend_from_slice(&self.append_args_in_exec);
            encode_script_entry(out, entry, None);
        } else if self.claim_check.is_external(entry.body.len()) {
            let ScriptCall { script, keys, args } = ScriptCall::EXTERNAL;
            script.begin(out, mode, keys.into(), args.into());
            self.external_args(out, entry, partition);
        } else {
            self.append_inline(out, entry, partition, None, mode);
        }
    }

    /// Returns whether [`Self::append`] encodes a script for a body of this length.
    #[inline]
    pub(super) fn appends_with_script(&self, body_len: usize) -> bool {
        self.kind == AppendKind::Latest || self.claim_check.is_external(body_len)
    }

    /// With `keep_latest`, returns a key that changes only when the topic grows beyond `count` partitions.
    pub(crate) fn growth_key(&self, count: u32) -> Option<String> {
        (self.kind == AppendKind::Latest).then(|| self.context.topic.to_ref().latest_index(count))
    }

    /// Encodes a command that fails if that script would, for a message that was routed with `count` partitions. Pass its
    /// error to [`Self::explain_script_check`].
    #[cold]
    pub(crate) fn encode_script_check(&self, out: &mut Vec<u8>, partition: u32, count: u32) {
        if let Some((index, growth_key)) = self.latest_index(partition).zip(self.growth_key(count))
        {
            CHECK_LATEST.begin(out, EvalMode::Eval, 3, 1);
            resp::arg(out, self.stream(partition));
            resp::arg(out, index);
            resp::arg(out, growth_key.as_bytes());
            resp::arg_number(out, count.into());
            return;
        }

        let keys = self.context.topic.payload_keys(partition);
        CHECK_EXTERNAL.begin(out, EvalMode::Eval, 3, 0);
        for key in [keys.stream, keys.prefix, keys.index] {
            resp::arg(out, key.as_bytes());
        }
    }

    /// Adds the remedy to an error of the check. `WRONGTYPE` becomes a configuration error, because a transactional
    /// handler would take it for a conflict and be called again.
    #[cold]
    pub(crate) fn explain_script_check(&self, e: Error, partition: u32) -> Error {
        if let Some(index) = self.indexes.get(partition as usize) {
            if e.is_wrong_type() {
                return Error::config(format!(
                    "{index} must be a hash and its partition a stream (WRONGTYPE); rename the key of another type"
                ));
            }
            return self.add_context(e, partition);
        }

        let keys = self.context.topic.payload_keys(partition);
        if e.is_wrong_type() {
            return Error::config(format!(
                "{} must be a sorted set, to store large bodies (WRONGTYPE); rename the key of another type",
                keys.index
            ));
        }

        let e = e.with_key(keys.stream.as_bytes());
        self.context.target.advise_with(e, AclRole::ClaimCheck)
    }

    /// Encodes the keys and arguments of [`ScriptCall::EXTERNAL`].
    #[cold]
    pub(super) fn external_args(&self, out: &mut Vec<u8>, entry: &Entry<'_>, partition: u32) {
        let payload = self.claim_check.new_payload(entry.body, partition);
        resp::arg(out, self.stream(partition));
        payload.encode_keys(out);
        self.append_args(out);
        resp::arg_number(out, self.claim_check.ttl_ms());
        resp::arg(out, entry.body);
        encode_script_entry(out, entry, Some(&payload));
    }

    /// Parses an `XADD` reply and counts the `messages` of the stored entry.
    #[inline(always)]
    pub(super) fn parse_id(
        &self,
        head: Head,
        text: &[u8],
        partition: u32,
        messages: u32,
    ) -> Result<StreamId> {
        let id = parse_xadd_reply(head, text).map_err(|e| self.add_context(e, partition))?;
        self.count_entry(partition, messages);
        Ok(id)
    }

    #[inline]
    pub(super) fn tail(&self, partition: u32) -> &PartitionTail {
        let (_, tail) = &self.stored[partition as usize];
        tail
    }

    /// Counts a message that the primary has stored. Call [`Self::record_durable`] before it is acknowledged.
    #[inline]
    pub(crate) fn count_stored(&self, partition: u32) {
        self.count_entry(partition, 1);
    }

    /// Like [`Self::count_stored`], and adds the ID to the current span.
    #[inline]
    pub(super) fn record_stored(&self, partition: u32, id: StreamId) {
        self.count_stored(partition);
        self.context.trace.record_stored(partition, id);
    }

    #[inline]
    fn count_entry(&self, partition: u32, messages: u32) {
        let (count, _) = &self.stored[partition as usize];
        // Relaxed: the counter does not synchronize other memory.
        count.fetch_add(messages.into(), Ordering::Relaxed);
    }

    /// Watches an acknowledged message for a loss. An unconfirmed one is resent or returned as an
    /// error, so a report of its loss would lead to a duplicate.
    ///
    /// The outputs of a transactional handler are not watched. A failover that loses one also loses the handler's
    /// progress, so the lane either writes it again or reports the loss of its source.
    #[inline]
    pub(crate) fn record_durable(&self, partition: u32, id: StreamId) {
        self.tail(partition).record(id);
    }

    pub(crate) fn count_repeated(&self) {
        self.context.counts.add(PublishCounter::Repeated, 1);
    }

    pub(crate) fn add_context(&self, e: Error, partition: u32) -> Error {
        let mut e = e.with_operation("publish").with_key(self.stream(partition));
        // The settings need not name the format or `keep_latest`.
        match self.kind {
            AppendKind::Xadd => {}
            AppendKind::Packed => e = self.context.target.advise_with(e, AclRole::Packed),
            AppendKind::Latest => e = self.context.target.advise_with(e, AclRole::KeepLatest),
        }
        self.follow_growth(&e);
        self.target(partition).add_context(e)
    }

    /// If `e` shows that the topic has grown, makes this encoder stale within a few round trips. Does not block.
    pub(crate) fn follow_growth(&self, e: &Error) {
        if e.is_outgrown() && !self.is_stale() {
            self.context.topic.request_refresh();
        }
    }
}

#[inline]
pub(super) fn parse_xadd_reply(head: Head, text: &[u8]) -> Result<StreamId> {
    let id = match head {
        Head::Text(_) => StreamId::parse(text).ok_or("the reply is not a valid stream id"),
        Head::Error(_) => return Err(Error::server("publish", text)),
        _ => Err("unexpected reply type, expected a stream id"),
    };
    id.map_err(|reason| protocol_error("publish", reason))
}

fn append_args(limits: &RetentionLimits, partitions: i64) -> Vec<u8> {
    let mut args = Vec::new();
    resp::arg(&mut args, partitions.to_string().as_bytes());
    resp::arg(&mut args, limits.append_trim().operator().as_bytes());
    resp::arg_number(&mut args, limits.max_len);
    args
}

/// Encodes an entry for a script. `payload` must be the result of [`ClaimCheck::payload`].
pub(crate) fn encode_script_entry(
    out: &mut Vec<u8>,
    entry: &Entry<'_>,
    payload: Option<&ExternalPayload<'_>>,
) {
    let mut buf = [0; MAX_REFERENCE_BYTES];
    let mut strings = SmallVec::<&[u8], 14>::new();
    let body = if payload.is_some() { b"" } else { entry.body };
    Entry { body, ..*entry }.each_pair(|name, value| strings.extend([&name[..], value]));
    if let Some(payload) = payload {
        strings.extend([&REFERENCE[..], payload.reference().encode(&mut buf)]);
    }
    entry_arg(out, strings.iter().copied());
}

/// Returns the hash tag that places a key in the same slot as `stream`.
fn hash_tag<'a>(context: &'a PublishContext, stream: &'a [u8]) -> Cow<'a, str> {
    if context.topic.settings.co_locate_partitions {
        Cow::from(&context.topic.name)
    } else {
        String::from_utf8_lossy(stream)
    }
}

#[inline]
pub(super) fn encode_fields(out: &mut Vec<u8>, entry: &Entry<'_>) {
    entry.each_pair(
        #[inline(always)]
        |name, value| resp::pair(out, *name, value),
    );
}

/// Creates the error for an unexpected reply to a write, whose outcome is therefore unknown.
#[cold]
pub(crate) fn protocol_error(operation: &'static str, reason: &'static str) -> Error {
    Error::new(ErrorKind::Protocol, operation, reason).with_outcome(Outcome::Unknown)
}
