//! Reads and writes a consumer's positions in Redis.
//!
//! `values` has the loaded types, and `reply` parses the replies of the commit scripts.

mod reply;
mod values;

use std::{
    fmt::{self, Write as _},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::reply::{invalid_script_reply, parse_dead_letter_reply, parse_single_result};
use crate::{
    base::{
        Deadline,
        clock::{self, IsoTimestamp},
    },
    consumer::{
        lane::{PendingDeadLetter, StoredDeadLetter},
        leases::Lease,
        partition::{Partitions, ProcessedRanges, ReadPosition, StoredMarker},
    },
    error::Result,
    net::{
        Connection, Target,
        commands::{self, RequestTuple, StreamInfo},
        scripts::{EvalMode, eval, scripts, with_eval_fallback, write_despite_oom},
    },
    wire::{
        InstanceId, MAX_ORDINAL_BYTES, MAX_POSITION_BYTES, Ordinal, Position, PositionValue,
        ResetMarker, StreamId, resp, slot_of,
    },
};

pub(crate) use self::{
    reply::PositionCommit,
    values::{LoadedPosition, LoadedPositions},
};

scripts! {
    COMMIT_POSITIONS = "commit_positions", "allow-oom", [clock, stream_id, "../prelude/position"];
    SET_POSITION = "set_position", "allow-oom", [clock, "../../leases/prelude/lease", "../prelude/position"];
    STORE_AS_OWNER = "store_as_owner", "allow-oom", [clock, "../../leases/prelude/lease"];
    DEAD_LETTER_AND_COMMIT = "dead_letter_and_commit", "allow-oom", [
        clock, "../../leases/prelude/lease", stream_id, "../prelude/position", permission, memory,
        "../../lane/deliver/prelude/dead_letter", "../prelude/prune_records"
    ];
}

/// Diagnostic fields are written once per this many commits.
const DIAGNOSTICS_EVERY: u32 = 10;

/// The maximum number of partitions per commit, to avoid blocking the server.
pub(crate) const MAX_PARTITIONS_PER_COMMIT: usize = 8;

/// The metadata field with the number of partitions the consumer has seen. Partitions added later
/// are read from the beginning, regardless of `start_from`.
pub(crate) const KNOWN_PARTITIONS_FIELD: &str = "partitions";

/// The name of a partition's field for [`LoadedPositions::has_mark`].
pub(super) const MARK_FIELD: &str = "mark";

/// A compare-and-set of a high-water mark.
pub(crate) struct MarkChange {
    pub(crate) key: String,
    pub(crate) from: String,
    pub(crate) to: String,
}
/// The name of a partition's field for its crash record.
pub(super) const CRASH_FIELD: &str = "deliveries";

/// The position hashes of one consumer.
#[derive(Clone, Debug)]
pub(crate) struct PositionStore {
    instance: InstanceId,
    /// Fences the writes.
    lease: Arc<Lease>,
    /// Each commit includes the processed ranges of its partition.
    partitions: Arc<Partitions>,
    flushes: u32,
    text: String,
}

impl PositionStore {
    pub(crate) fn new(lease: &Arc<Lease>, partitions: &Arc<Partitions>) -> Self {
        Self {
            instance: lease.token().instance(),
            lease: Arc::clone(lease),
            partitions: Arc::clone(partitions),
            flushes: 0,
            text: String::new(),
        }
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns `true` if a failover rolls back the positions together with `stream`.
    pub(crate) fn shares_history(&self, target: &Target, stream: &[u8]) -> bool {
        !target.is_in_cluster() || slot_of(stream) == slot_of(self.key())
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.lease.env.keys.positions.as_bytes()
    }

    pub(crate) fn dead_letters_key(&self) -> &[u8] {
        self.lease.env.keys.dead_letters.as_bytes()
    }

    pub(crate) fn meta_key(&self) -> &[u8] {
        self.lease.env.keys.meta.as_bytes()
    }

    /// Reads the stored positions of partitions. Blocks for one round trip.
    pub(crate) fn load(
        &self,
        connection: &mut Connection,
        partitions: Range<u32>,
        timeout: Duration,
    ) -> Result<LoadedPositions> {
        let first = partitions.start;
        let meta_fields = partitions.clone().map(Ordinal::field);
        let meta_fields = meta_fields.chain([
            KNOWN_PARTITIONS_FIELD.into(),
            format!("{first}:{MARK_FIELD}"),
            format!("{first}:processed"),
            format!("{first}:{CRASH_FIELD}"),
        ]);
        let fields = partitions.map(|p| p.to_string());
        let fields = fields.chain([format!("{}{first}", ResetMarker::FIELD)]);

        // Read in the reverse of the write order. Otherwise a concurrently starting instance would
        // make positions appear deleted.
        let requests = (
            commands::hmget(self.meta_key(), meta_fields),
            commands::hmget(self.key(), fields),
        );
        let (mut ordinals, mut positions) = requests.run(connection, timeout)?;

        // The last value is not a position, and the last four are not ordinals.
        let marker = positions.pop().flatten();
        let crash_record = ordinals.pop().flatten();
        let processed = ordinals.pop().flatten();
        let processed = processed.and_then(|p| ProcessedRanges::parse(&p, positions[0].as_ref()?));
        let has_mark = ordinals.pop().flatten().is_some_and(|value| value == b"1");
        let known_partitions = ordinals.pop().flatten();

        let first_ordinal = ordinals.first().and_then(|o| Ordinal::parse(o.as_ref()?));
        let marker = marker.and_then(|value| StoredMarker::parse(&value));

        let positions = positions
            .into_iter()
            .zip(ordinals)
            .map(|(value, ordinal)| {
                let counted = ordinal.as_deref().and_then(Ordinal::parse);
                match value.as_deref().and_then(PositionValue::parse) {
                    Some(PositionValue { id, .. }) => {
                        let ordinal = counted.and_then(|o| o.at(id));
                        LoadedPosition::At(ReadPosition { id, ordinal })
                    }
                    None if counted.is_some() => LoadedPosition::Lost,
                    None => LoadedPosition::Never,
                }
            })
            .collect();

        Ok(LoadedPositions {
            marker: marker.map(|marker| marker.with_ordinal(first_ordinal)),
            crash_record,
            has_mark,
            processed,
            positions,
            known_partitions: known_partitions.and_then(|n| str::from_utf8(&n).ok()?.parse().ok()),
        })
    }

    /// Stores the number of partitions that have positions.
    pub(crate) fn store_partition_count(
        &self,
        connection: &mut Connection,
        partitions: u32,
        timeout: Duration,
    ) -> Result<()> {
        let cmd = commands::hset(self.meta_key(), (KNOWN_PARTITIONS_FIELD, partitions)).into_cmd();
        write_despite_oom(connection, self.meta_key(), &[cmd], timeout).map(drop)
    }

    /// Encodes an `HMGET` of these partitions' reset markers.
    pub(crate) fn encode_marker_poll(&mut self, out: &mut Vec<u8>, partitions: &[u32]) {
        resp::command(out, 2 + partitions.len());
        resp::arg(out, b"HMGET");
        resp::arg(out, self.key());
        for p in partitions {
            self.arg(out, format_args!("{}{p}", ResetMarker::FIELD));
        }
    }

    /// Adds their ordinals and directions to the polled markers of partitions. Blocks for one round trip if there are any.
    pub(super) fn complete_markers(
        &self,
        connection: &mut Connection,
        markers: Vec<(u32, StoredMarker)>,
        timeout: Duration,
    ) -> Result<Vec<(u32, StoredMarker)>> {
        if markers.is_empty() {
            return Ok(markers);
        }

        let fields = markers
            .iter()
            .flat_map(|(p, _)| [Ordinal::field(*p), format!("{p}:forward")]);
        let values = commands::hmget(self.meta_key(), fields).run(connection, timeout)?;

        let mut completed = Vec::new();
        for ((partition, mut marker), stored) in markers.into_iter().zip(values.chunks(2)) {
            let ordinal = stored[0].as_deref().and_then(Ordinal::parse);
            marker.is_known_forward = stored[1].as_deref() == Some(&*marker.value);
            completed.push((partition, marker.with_ordinal(ordinal)));
        }
        Ok(completed)
    }

    /// Returns `true` if `marker` belongs to a forward reset. Blocks for one round trip.
    pub(super) fn is_forward(
        &self,
        connection: &mut Connection,
        partition: u32,
        marker: &StoredMarker,
        timeout: Duration,
    ) -> Result<bool> {
        let get = commands::hmget(self.meta_key(), [format!("{partition}:forward")]);
        Ok(get.run(connection, timeout)?[0].as_deref() == Some(&*marker.value))
    }

    /// Encodes an `HEXISTS` of the partition's position.
    pub(crate) fn encode_position_exists(&self, out: &mut Vec<u8>, partition: u32) {
        resp::command(out, 3);
        resp::arg(out, b"HEXISTS");
        resp::arg(out, self.key());
        resp::arg_number(out, u64::from(partition));
    }

    /// Encodes an `HGET` of the partition's saved stream info.
    pub(crate) fn encode_load_stream_info(&mut self, out: &mut Vec<u8>, partition: u32) {
        resp::command(out, 3);
        resp::arg(out, b"HGET");
        self.stream_field(out, partition);
    }

    /// Encodes an `HSET` of the partition's stream info.
    pub(crate) fn encode_save_stream_info(
        &mut self,
        out: &mut Vec<u8>,
        partition: u32,
        now: &StreamInfo,
    ) {
        resp::command(out, 4);
        resp::arg(out, b"HSET");
        self.stream_field(out, partition);
        self.arg(out, format_args!("{now}"));
    }

    fn stream_field(&mut self, out: &mut Vec<u8>, partition: u32) {
        resp::arg(out, self.meta_key());
        self.arg(out, format_args!("{partition}:stream"));
    }

    /// Encodes a position value. Allocates, so avoid it on the hot path.
    pub(crate) fn value_of(&self, id: StreamId) -> Vec<u8> {
        let value = PositionValue {
            id,
            writer: self.instance,
        };
        value.encode(&mut [0; MAX_POSITION_BYTES]).to_vec()
    }

    /// Appends a formatted argument, using a reusable buffer.
    fn arg(&mut self, out: &mut Vec<u8>, text: fmt::Arguments<'_>) {
        // Reserve here, because a clone loses its capacity. The longest stream info has 125 bytes.
        self.text.clear();
        self.text.reserve(128);

        let _ = self.text.write_fmt(text);
        resp::arg(out, self.text.as_bytes());
    }
}

// Commits use a fenced script. Encoding allocates only to grow a reused buffer.
impl PositionStore {
    /// Overwrites a position, even backwards, and deletes its reset marker and processed ranges. Blocks for one or two
    /// round trips.
    pub(crate) fn force_commit(
        &self,
        connection: &mut Connection,
        partition: u32,
        marker: Option<&StoredMarker>,
        position: StreamId,
        timeout: Duration,
    ) -> Result<PositionCommit> {
        let value = &self.value_of(position)[..];
        let (token, mode) = self.lease_args();
        let marker = marker.map_or(&b""[..], |m| &m.value);
        let k = &self.lease.env.keys;
        let keys = (&k.positions, &k.ownership, &k.expiries, &k.meta);
        let args = (token, mode, partition, value, marker);
        let moved = SET_POSITION.invoke::<String>(connection, keys, args, timeout);
        moved
            .and_then(|code| parse_single_result(code.as_bytes()))
            .map_err(|e| e.with_operation("move the position").with_key(self.key()))
    }

    /// Commits positions and calls `each` with the index and result of each one. Blocks for one
    /// round trip, or two if the script is not cached.
    ///
    /// # Errors
    ///
    /// The caller must disconnect after any error other than a server error reply.
    pub(crate) fn commit(
        &mut self,
        connection: &mut Connection,
        positions: &[(u32, Position)],
        timeout: Duration,
        mut each: impl FnMut(usize, PositionCommit),
    ) -> Result<()> {
        with_eval_fallback(|mode| {
            let deadline = Deadline::after(timeout);
            let count = connection
                .send_commands(deadline, |out| self.encode_commit(mode, out, positions))?;
            connection.read_each(deadline, count, |i, reply| {
                let reply = reply.text()?;
                match i {
                    0 => Self::parse_results(reply, positions.len(), &mut each),
                    _ => Ok(()),
                }
            })
        })
    }

    /// Parses the results of `n` positions from the first reply.
    pub(crate) fn parse_results(
        reply: &[u8],
        n: usize,
        mut each: impl FnMut(usize, PositionCommit),
    ) -> Result<()> {
        if reply.len() != n {
            return Err(invalid_script_reply());
        }
        for (i, code) in reply.iter().enumerate() {
            each(
                i,
                PositionCommit::from_code(*code).ok_or_else(invalid_script_reply)?,
            );
        }
        Ok(())
    }

    /// Encodes a commit and returns the number of replies. Pass the first to [`parse_results`](Self::parse_results).
    pub(crate) fn encode_commit(
        &mut self,
        eval: EvalMode,
        out: &mut Vec<u8>,
        positions: &[(u32, Position)],
    ) -> usize {
        let diagnostics = self.flushes.is_multiple_of(DIAGNOSTICS_EVERY);
        self.flushes = self.flushes.wrapping_add(1);
        COMMIT_POSITIONS.begin(out, eval, 4, 2 + 4 * positions.len());
        self.encode_keys(out);
        self.encode_lease(out);

        for (partition, position) in positions {
            resp::arg_number(out, u64::from(*partition));
            self.value(out, *position);
            ordinal(out, *position);

            self.text.clear();
            if let Some(ranges) = &*self.partitions.get(*partition).processed.lock() {
                let _ = write!(self.text, "{ranges}");
            }
            resp::arg(out, self.text.as_bytes());
        }

        if !diagnostics {
            return 1;
        }

        resp::command(out, 2 + 4 * positions.len());
        resp::arg(out, b"HSET");
        resp::arg(out, self.meta_key());
        for (p, _) in positions {
            self.arg(out, format_args!("{p}:updatedUtc"));
            self.arg(out, format_args!("{}", IsoTimestamp(clock::wall())));
            self.arg(out, format_args!("{p}:instanceId"));
            resp::arg(out, &self.instance.encode());
        }

        2
    }

    fn value(&self, out: &mut Vec<u8>, position: Position) {
        let value = PositionValue {
            id: position.id,
            writer: self.instance,
        };
        resp::arg(out, value.encode(&mut [0; MAX_POSITION_BYTES]));
    }

    /// Appends the keys that the commit scripts start with.
    fn encode_keys(&self, out: &mut Vec<u8>) {
        let k = &self.lease.env.keys;
        for key in [&k.positions, &k.meta, &k.ownership, &k.expiries] {
            resp::arg(out, key.as_bytes());
        }
    }

    fn encode_lease(&self, out: &mut Vec<u8>) {
        resp::arg(out, self.lease.token().as_str().as_bytes());
        resp::arg(out, self.lease.expiry_mode().as_bytes());
    }

    /// Returns the lease token and the expiry mode, as script arguments.
    pub(crate) fn lease_args(&self) -> (&str, &'static str) {
        (self.lease.token().as_str(), self.lease.expiry_mode())
    }

    /// Writes the dead letter and commits the position in one script. Allocates, and blocks for one
    /// round trip, and more if the script is not cached or needs a new reading of the memory.
    ///
    /// # Errors
    ///
    /// The caller must disconnect after any error other than a server error reply. Retrying does
    /// not create a duplicate.
    pub(crate) fn dead_letter(
        &self,
        connection: &mut Connection,
        letter: &PendingDeadLetter<'_>,
        position: Option<Position>,
        mark: Option<&MarkChange>,
        timeout: Duration,
    ) -> Result<(PositionCommit, Option<StoredDeadLetter>)> {
        let memory = &self.lease.env.memory;
        memory.with_argument(connection, timeout, |connection, reading| {
            let reply = eval(connection, timeout, |out, mode| {
                self.encode_dead_letter(mode, out, letter, position, mark);
                resp::arg(out, reading.as_bytes());
            });
            parse_dead_letter_reply(reply?.text()?)
        })
    }

    /// Encodes all but the last argument, which is the reading of the memory.
    fn encode_dead_letter(
        &self,
        eval: EvalMode,
        out: &mut Vec<u8>,
        letter: &PendingDeadLetter<'_>,
        position: Option<Position>,
        mark: Option<&MarkChange>,
    ) {
        let args = letter.script_args();
        self.lease.env.memory.debit(&args);
        let keys = if mark.is_some() { 7 } else { 6 };
        DEAD_LETTER_AND_COMMIT.begin(out, eval, keys, 9 + args.len());
        self.encode_keys(out);
        resp::arg(out, self.dead_letters_key());
        resp::arg(out, self.lease.env.keys.dead_letters_meta.as_bytes());
        if let Some(mark) = mark {
            resp::arg(out, mark.key.as_bytes());
        }
        self.encode_lease(out);
        resp::arg_number(out, u64::from(letter.metadata.partition));

        if let Some(position) = position {
            resp::arg(out, &self.value_of(position.id));
            ordinal(out, position);
        } else {
            resp::arg(out, b"");
            resp::arg(out, b"");
        }

        // The hash distinguishes messages that have the same ID in a recreated stream.
        let fields = letter.fields.iter().flat_map(|(name, value)| [name, value]);
        let hash = fields.fold(0, |seed, bytes| xxh3_64_with_seed(bytes, seed));
        let partition = letter.metadata.partition;
        let id = letter.metadata.last;
        resp::arg(out, format!("m{partition}:{id}:{hash:x}").as_bytes());
        resp::arg(out, mark.map_or("", |m| &m.from).as_bytes());
        resp::arg(out, mark.map_or("", |m| &m.to).as_bytes());

        for arg in &args {
            resp::arg(out, arg);
        }
    }

    /// Sets a partition's metadata field, unless its lease is lost. Blocks for one round trip, or two if the script is not
    /// cached.
    pub(crate) fn store_as_owner(
        &self,
        connection: &mut Connection,
        partition: u32,
        name: &str,
        value: &str,
        timeout: Duration,
    ) -> Result<PositionCommit> {
        let (token, mode) = self.lease_args();
        let k = &self.lease.env.keys;
        let keys = (&k.meta, &k.ownership, &k.expiries);
        let args = (token, mode, partition, format!("{partition}:{name}"), value);
        let code: String = STORE_AS_OWNER.invoke(connection, keys, args, timeout)?;
        parse_single_result(code.as_bytes())
    }
}

/// Appends the position's ordinal, or an empty argument if it is unknown.
fn ordinal(out: &mut Vec<u8>, position: Position) {
    match position.ordinal {
        Some(entries) => {
            let id = position.id;
            resp::arg(
                out,
                Ordinal { id, entries }.encode(&mut [0; MAX_ORDINAL_BYTES]),
            );
        }
        None => resp::arg(out, b""),
    }
}

#[cfg(test)]
mod tests;
