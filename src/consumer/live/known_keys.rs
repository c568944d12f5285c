//! The message that the handler of a live reader has for each key. All lanes share this, because a key can be in several
//! partitions.
//!
//! A message is delivered only if it is newer than that one. After a gap, the keys that an index no longer has are the
//! ones whose deletion the reader has missed.

use std::{
    collections::HashMap,
    hash::{BuildHasher, Hasher},
    time::Duration,
};

use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    base::{
        clock,
        lock::{Condvar, Mutex},
        random,
    },
    wire::StreamId,
};

/// Deleted keys are forgotten after at least this many deletions.
const MIN_PRUNED: usize = 1024;

/// A lane that has not caught up for this long no longer keeps more than this many deleted keys, or as many as there are
/// other keys. All lanes then scan again when it continues.
const MAX_LAG_MS: u64 = 10_000;
const MAX_KEPT_DELETIONS: usize = 16 * MIN_PRUNED;

/// Why a lane loads its index again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Reload {
    /// It may have missed messages. Only newer ones are delivered.
    Changes,
    /// Its messages may be lost or undelivered. Every key is delivered again, even with an older message.
    All,
}

/// A message that a lane is about to deliver.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    key: &'a [u8],
    id: StreamId,
    is_deletion: bool,
    source: Source,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Stream,
    /// Such a deletion is delivered only if the handler may have its key.
    Index,
    /// The deletion of a [missing](KnownKeys::missing) key.
    Missing,
    /// No message, but the index has the key.
    Present,
}

impl<'a> Candidate<'a> {
    pub(super) fn read(key: &'a [u8], id: StreamId, is_deletion: bool) -> Self {
        Self {
            key,
            id,
            is_deletion,
            source: Source::Stream,
        }
    }

    pub(super) fn stored(key: &'a [u8], id: StreamId, is_deletion: bool) -> Self {
        Self {
            key,
            id,
            is_deletion,
            source: Source::Index,
        }
    }

    /// Keeps the key from being [missing](KnownKeys::missing). It is never delivered.
    pub(super) fn present(key: &'a [u8]) -> Self {
        Self {
            key,
            id: StreamId::MIN,
            is_deletion: false,
            source: Source::Present,
        }
    }

    /// The last ID of the key may be from a lost history, so the deletion gets one that hides no other message.
    pub(super) fn missing(key: &'a [u8]) -> Self {
        Self {
            key,
            id: StreamId::MIN,
            is_deletion: true,
            source: Source::Missing,
        }
    }
}

/// The numbers of the batches in other partitions that have a message for a key of this batch.
pub(super) type EarlierBatches = SmallVec<(u32, u64), 2>;

pub(super) struct StartedBatch {
    /// Unique over all lanes.
    pub(super) number: u64,
    pub(super) earlier: EarlierBatches,
}

pub(super) struct KnownKeys {
    table: Mutex<KeyTable>,
    batch_ended: Condvar,
}

/// Short keys need no allocation.
type Key = SmallVec<u8, 24>;

/// Hashes one byte string. Holds a random seed, and then the hash.
#[derive(Clone, Copy)]
struct KeyHasher(u64);

impl Default for KeyHasher {
    fn default() -> Self {
        Self(u64::from_le_bytes(random::bytes()))
    }
}

impl BuildHasher for KeyHasher {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        *self
    }
}

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    /// Ignores the length prefix.
    fn write_usize(&mut self, _: usize) {}

    fn finish(&self) -> u64 {
        self.0
    }
}

#[derive(Default)]
struct KeyTable {
    keys: HashMap<Key, KnownKey, KeyHasher>,
    lanes: Vec<LaneProgress>,
    /// The number of the last batch, over all lanes.
    batches: u64,
    /// The deletions since deleted keys were last forgotten.
    deletions: usize,
    /// `lanes` includes all partitions that the topic had when this batch was the last.
    counted_at: u64,
    has_moved_keys: bool,
}

#[derive(Clone, Copy)]
struct KnownKey {
    id: StreamId,
    partition: u32,
    /// The last load of its lane in which the key was found.
    load: u32,
    batch: u64,
    is_deleted: bool,
    /// Whether the key was found in several partitions.
    has_moved: bool,
}

impl KnownKey {
    fn is_missing(&self, partition: u32, lane: LaneProgress) -> bool {
        let is_known_deleted = self.is_deleted && self.load >= lane.valid_from;
        self.partition == partition && self.load < lane.load && !is_known_deleted
    }
}

#[derive(Clone, Copy, Default)]
struct LaneProgress {
    load: u32,
    /// The last load with [`Reload::All`].
    valid_from: u32,
    in_flight: Option<u64>,
    /// [`KeyTable::batches`] at the lane's last read.
    at_last_read: u64,
    /// The next value of `caught_up_at`.
    covered_by_last_read: u64,
    /// The lane has read all messages that its stream had when this batch was the last.
    caught_up_at: u64,
    /// The time of the last read that has reached the end, or of the start of the first load. On the coarse clock.
    caught_up_ms: u64,
    /// Whether deletions were forgotten although this lane may still find an older message for their keys.
    is_outdated: bool,
}

impl KnownKeys {
    pub(super) fn new(partitions: usize) -> Self {
        Self {
            table: Mutex::new(KeyTable {
                lanes: vec![LaneProgress::default(); partitions],
                ..KeyTable::default()
            }),
            batch_ended: Condvar::default(),
        }
    }

    /// Must precede the other calls for a partition.
    pub(super) fn begin_load(&self, partition: u32, reload: Reload) {
        let mut table = self.table.lock();
        table.add_lanes(partition + 1);

        let lane = &mut table.lanes[partition as usize];
        if lane.load == 0 {
            lane.caught_up_ms = clock::coarse_ms();
        }
        lane.load += 1;
        if reload == Reload::All {
            lane.valid_from = lane.load;
        }
    }

    pub(super) fn last_batch(&self) -> u64 {
        self.table.lock().batches
    }

    /// Records a partition count of the topic that was requested after `last_batch`. It is 0 if unknown.
    pub(super) fn record_partitions(&self, count: u32, last_batch: u64) {
        let mut table = self.table.lock();
        table.add_lanes(count);
        table.counted_at = table.counted_at.max(last_batch);
    }

    pub(super) fn lane_count(&self) -> usize {
        self.table.lock().lanes.len()
    }

    /// Returns whether a lane has begun a load of this partition.
    pub(super) fn has_loaded(&self, partition: u32) -> bool {
        let lanes = &self.table.lock().lanes;
        lanes
            .get(partition as usize)
            .is_some_and(|lane| lane.load > 0)
    }

    /// Starts a batch. `select` receives the function that decides whether to deliver a message.
    ///
    /// Deliver the messages only after [`wait_for`](Self::wait_for), and then call [`end_batch`](Self::end_batch).
    pub(super) fn start_batch(
        &self,
        partition: u32,
        select: impl FnOnce(&mut dyn FnMut(Candidate<'_>) -> bool),
    ) -> StartedBatch {
        let mut table = self.table.lock();
        table.batches += 1;
        table.lanes[partition as usize].in_flight = Some(table.batches);

        let mut earlier = EarlierBatches::new();
        select(&mut |message| table.admit(partition, message, &mut earlier));
        if table.deletions >= MIN_PRUNED.max(table.keys.len() / 2) {
            table.forget_deleted(clock::coarse_ms());
        }
        StartedBatch {
            number: table.batches,
            earlier,
        }
    }

    /// Records that the handler may still have a key, because it has not processed its deletion. A reload then delivers
    /// that again.
    pub(super) fn keep(&self, key: &[u8]) {
        if let Some(known) = self.table.lock().keys.get_mut(key) {
            known.is_deleted = false;
        }
    }

    /// Returns whether another partition has the latest known message of a key.
    pub(super) fn has_left(&self, key: &[u8], partition: u32) -> bool {
        let keys = &self.table.lock().keys;
        keys.get(key)
            .is_some_and(|known| known.partition != partition)
    }

    /// Blocks for at most `timeout`, and returns whether the batches have ended. A batch waits only for earlier ones, so
    /// no lanes can wait for each other.
    pub(super) fn wait_for(&self, earlier: &EarlierBatches, timeout: Duration) -> bool {
        let have_ended = |table: &KeyTable| {
            let is_running =
                |&(p, batch): &(u32, u64)| table.lanes[p as usize].in_flight == Some(batch);
            !earlier.iter().any(is_running)
        };
        let mut table = self.table.lock();
        if !have_ended(&table) {
            self.batch_ended.wait_for(&mut table, timeout);
        }
        have_ended(&table)
    }

    /// Returns `true` if the lane may deliver a value whose deletion is forgotten, until it has caught up.
    pub(super) fn end_batch(&self, partition: u32) -> bool {
        let mut table = self.table.lock();
        if table.has_moved_keys {
            self.batch_ended.notify_all();
        }
        let lane = &mut table.lanes[partition as usize];
        lane.in_flight = None;
        std::mem::take(&mut lane.is_outdated)
    }

    /// Records a read of the stream.
    pub(super) fn record_read(&self, partition: u32, is_caught_up: bool) {
        let mut table = self.table.lock();
        let batches = table.batches;
        let lane = &mut table.lanes[partition as usize];
        // The read was sent after the previous one, and its messages are known by the time of the next.
        lane.caught_up_at = lane.caught_up_at.max(lane.covered_by_last_read);
        lane.covered_by_last_read = if is_caught_up { lane.at_last_read } else { 0 };
        lane.at_last_read = batches;
        if is_caught_up {
            lane.caught_up_ms = clock::coarse_ms();
        }
    }

    /// Returns the keys that the handler may have and that the current load has not found, with their last IDs. Omits
    /// those whose ID is above `up_to`.
    pub(super) fn missing(&self, partition: u32, up_to: StreamId) -> Vec<(Box<[u8]>, StreamId)> {
        let table = self.table.lock();
        let lane = table.lanes[partition as usize];
        if lane.load == 1 {
            return Vec::new();
        }

        let missing = table
            .keys
            .iter()
            .filter(|(_, known)| known.is_missing(partition, lane) && known.id <= up_to);
        missing
            .map(|(key, known)| (key[..].into(), known.id))
            .collect()
    }

    /// Returns `true` if the current load may have found that messages are lost which hid values in other partitions.
    pub(super) fn may_have_uncovered_values(&self, partition: u32) -> bool {
        let table = self.table.lock();
        let LaneProgress {
            load, valid_from, ..
        } = table.lanes[partition as usize];
        table.has_moved_keys && load > 1 && load == valid_from
    }
}

impl KeyTable {
    fn add_lanes(&mut self, count: u32) {
        let len = self.lanes.len().max(count as usize);
        self.lanes.resize(len, LaneProgress::default());
    }

    /// Records the message and returns `true` if it must be delivered.
    fn admit(
        &mut self,
        partition: u32,
        message: Candidate<'_>,
        earlier: &mut EarlierBatches,
    ) -> bool {
        let lane = self.lanes[partition as usize];
        if message.source == Source::Present {
            if let Some(known) = self
                .keys
                .get_mut(message.key)
                .filter(|known| known.partition == partition)
            {
                known.load = lane.load;
            }
            return false;
        }

        let mut new = KnownKey {
            id: message.id,
            partition,
            load: lane.load,
            batch: self.batches,
            is_deleted: message.is_deletion,
            has_moved: false,
        };
        let is_stored_deletion = message.is_deletion && message.source != Source::Stream;
        self.deletions += usize::from(message.is_deletion);

        let Some(known) = self.keys.get_mut(message.key) else {
            self.keys.insert(message.key.into(), new);
            return !is_stored_deletion;
        };

        if message.source == Source::Missing {
            let is_missing = known.is_missing(partition, lane);
            if is_missing {
                *known = KnownKey {
                    has_moved: known.has_moved,
                    ..new
                };
            }
            return is_missing;
        }

        let is_valid = known.partition != partition || known.load >= lane.valid_from;
        if known.partition == partition {
            known.load = lane.load;
        } else {
            known.has_moved = true;
            self.has_moved_keys = true;
        }
        let is_newer = !is_valid || (message.id, partition) > (known.id, known.partition);

        // A newer message must follow the known one. A load must not end before the handler has the key.
        let batch = (known.partition, known.batch);
        let is_in_flight = self.lanes[known.partition as usize].in_flight == Some(known.batch);
        if known.partition != partition && is_in_flight && !earlier.contains(&batch) {
            earlier.push(batch);
        }
        if !is_newer {
            return false;
        }

        let is_repeated = is_stored_deletion && known.is_deleted && is_valid;
        new.has_moved = known.has_moved;
        *known = new;
        !is_repeated
    }

    /// Removes the deleted keys for which no lane can still find an older message.
    #[cold]
    fn forget_deleted(&mut self, now_ms: u64) {
        let is_unmoved_deletion = |known: &KnownKey| known.is_deleted && !known.has_moved;
        let deleted = self
            .keys
            .values()
            .filter(|known| is_unmoved_deletion(known))
            .count();
        let has_too_many = deleted > MAX_KEPT_DELETIONS.max(self.keys.len() - deleted);

        let mut read_by_all = self.counted_at;
        for lane in &mut self.lanes {
            if has_too_many && lane.load > 0 && now_ms >= lane.caught_up_ms + MAX_LAG_MS {
                lane.is_outdated = true;
            } else {
                read_by_all = read_by_all.min(lane.caught_up_at);
            }
        }

        self.keys.retain(|_, known| {
            let is_in_flight =
                || self.lanes[known.partition as usize].in_flight == Some(known.batch);
            !is_unmoved_deletion(known) || known.batch >= read_by_all || is_in_flight()
        });
        self.deletions = 0;
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn message(key: &str, ms: u64, is_deletion: bool) -> Candidate<'_> {
        Candidate::read(key.as_bytes(), StreamId::new(ms, 0), is_deletion)
    }

    fn loading(partitions: u32) -> KnownKeys {
        let keys = KnownKeys::new(partitions as usize);
        for partition in 0..partitions {
            keys.begin_load(partition, Reload::All);
        }
        keys
    }

    /// Starts a batch of one message. Returns whether it is delivered, and the batches that it must follow.
    fn offer(keys: &KnownKeys, partition: u32, message: Candidate<'_>) -> (bool, EarlierBatches) {
        let mut is_delivered = false;
        let started = keys.start_batch(partition, |admit| is_delivered = admit(message));
        (is_delivered, started.earlier)
    }

    #[test]
    fn newer_message_of_a_moved_key_waits_for_the_older_one() {
        let keys = loading(2);
        assert!(offer(&keys, 0, message("a", 1, false)).0);

        let (is_delivered, earlier) = offer(&keys, 1, message("a", 3, false));
        assert!(is_delivered && !keys.wait_for(&earlier, Duration::ZERO));
        keys.end_batch(0);
        assert!(keys.wait_for(&earlier, Duration::ZERO));
        assert!(!offer(&keys, 0, message("a", 2, false)).0);
    }

    #[test]
    fn deleted_keys_are_forgotten_only_after_every_lane_has_caught_up() {
        let keys = loading(2);
        let delete_many = |prefix: &str| {
            for i in 0..4 * MIN_PRUNED {
                offer(&keys, 1, message(&format!("{prefix}{i}"), 5, true));
                keys.record_read(1, true);
                keys.record_partitions(2, keys.last_batch());
            }
        };

        delete_many("a");
        assert!(!offer(&keys, 0, message("a0", 1, false)).0);

        for _ in 0..3 {
            keys.record_read(0, true);
        }
        delete_many("b");
        assert!(keys.table.lock().keys.len() <= 4 * MIN_PRUNED + 2);
        assert!(!offer(&keys, 0, message("a0", 1, false)).0, "it has moved");
    }

    #[test]
    fn deletions_are_bounded_for_a_lagging_lane_but_kept_for_a_partition_without_one() {
        const DELETIONS: usize = 2 * MAX_KEPT_DELETIONS;
        // The lanes, the partitions as far as they are known, and the lag of lane 1.
        for (lanes, partitions, lag_ms, is_forgotten) in [
            (1, Some(1), 0, true),
            (1, None, 0, false),
            (1, Some(2), MAX_LAG_MS, false),
            (2, Some(2), 0, false),
            (2, Some(2), MAX_LAG_MS, true),
        ] {
            let keys = loading(lanes);
            keys.start_batch(0, |admit| {
                for i in 0..DELETIONS {
                    admit(message(&i.to_string(), 5, true));
                }
            });
            offer(&keys, 0, message("later", 6, false));
            if let Some(count) = partitions {
                keys.record_partitions(count, keys.last_batch());
            }
            for _ in 0..3 {
                keys.record_read(0, true);
            }

            let mut table = keys.table.lock();
            let now_ms = table.lanes[lanes as usize - 1].caught_up_ms + lag_ms;
            table.lanes[0].caught_up_ms = now_ms;
            table.forget_deleted(now_ms);
            assert_eq!(
                table.keys.len(),
                if is_forgotten { 1 } else { DELETIONS + 1 }
            );
            drop(table);
            assert_eq!(keys.end_batch(lanes - 1), is_forgotten && lanes == 2);
        }
    }

    #[test]
    fn rescan_finds_only_the_missing_keys_that_the_index_has_had() {
        let keys = loading(1);
        for (key, ms) in [("gone", 1), ("updated", 2), ("not indexed", 4)] {
            offer(&keys, 0, message(key, ms, false));
        }

        keys.begin_load(0, Reload::Changes);
        assert!(!offer(&keys, 0, Candidate::present(b"updated")).0);
        let gone = (b"gone"[..].into(), StreamId::new(1, 0));
        assert_eq!(keys.missing(0, StreamId::new(3, 0)), [gone]);
        assert!(offer(&keys, 0, message("updated", 5, false)).0);
    }

    #[test]
    fn only_a_full_reload_delivers_an_older_message() {
        for (reload, is_delivered) in [(Reload::Changes, false), (Reload::All, true)] {
            let keys = loading(1);
            offer(&keys, 0, message("kept", 5, false));
            offer(&keys, 0, message("gone", 6, false));

            keys.begin_load(0, reload);
            assert_eq!(offer(&keys, 0, message("kept", 4, false)).0, is_delivered);
            let gone = (b"gone"[..].into(), StreamId::new(6, 0));
            assert_eq!(keys.missing(0, StreamId::MAX), [gone]);
        }
    }
}
