//! A lock-free table of partition positions, written by lanes and read by the flusher.
//!
//! One slot per partition, each with a single writer and any number of readers.
//!
//! A slot is a seqlock: the version is odd during a write, and a reader retries if the version is
//! odd or has changed. Writes take a few nanoseconds and never wait for readers.
//!
//! The table grows by adding segments that double in size. Slots never move, so growth does not
//! disturb readers or writers.

use std::{array, sync::Arc};

use crossbeam_utils::CachePadded;

use crate::{
    base::sync::{AtomicBool, AtomicU32, AtomicU64, OnceLock, Ordering, fence, spin_or_sleep},
    wire::{Position, StreamId},
};

/// Sentinel for an unknown ordinal.
const UNKNOWN: u64 = u64::MAX;

/// The size of the first segment. Small under loom to keep the models fast.
const FIRST_SEGMENT_LEN: u64 = if cfg!(all(test, loom)) { 1 } else { 16 };
/// Enough segments for any `u32` partition number.
const SEGMENTS: usize = if cfg!(all(test, loom)) {
    2
} else {
    33 - FIRST_SEGMENT_LEN.ilog2() as usize
};

/// The positions of a consumer, by partition.
#[derive(Debug)]
pub(crate) struct PositionTable {
    segments: [OnceLock<Box<[CachePadded<PositionSlot>]>>; SEGMENTS],
    len: AtomicU32,
}

#[derive(Debug)]
struct PositionSlot {
    version: AtomicU64,
    ms: AtomicU64,
    seq: AtomicU64,
    ordinal: AtomicU64,
    /// The latest version committed to Redis.
    committed: AtomicU64,
    has_writer: AtomicBool,
}

impl Default for PositionSlot {
    fn default() -> Self {
        Self {
            version: AtomicU64::new(0),
            ms: AtomicU64::new(0),
            seq: AtomicU64::new(0),
            ordinal: AtomicU64::new(UNKNOWN),
            committed: AtomicU64::new(0),
            has_writer: AtomicBool::new(false),
        }
    }
}

/// A slot's segment, and its index within the segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct SlotLocation {
    segment: usize,
    index: usize,
}

fn locate(partition: u32) -> SlotLocation {
    let n = u64::from(partition) + FIRST_SEGMENT_LEN;
    let segment = n.ilog2() - FIRST_SEGMENT_LEN.ilog2();
    SlotLocation {
        segment: segment as usize,
        index: (n - (FIRST_SEGMENT_LEN << segment)) as usize,
    }
}

impl PositionTable {
    pub(crate) fn new(partitions: u32) -> Self {
        let table = Self {
            segments: array::from_fn(|_| OnceLock::new()),
            len: AtomicU32::new(0),
        };
        table.grow(partitions);
        table
    }

    pub(crate) fn len(&self) -> u32 {
        // Acquire pairs with the Release in `grow`, so all these slots are initialized.
        self.len.load(Ordering::Acquire)
    }

    /// Grows the table to at least `partitions` slots. Safe during concurrent reads and writes.
    pub(crate) fn grow(&self, partitions: u32) {
        let Some(last) = partitions.checked_sub(1) else {
            return;
        };

        for (i, segment) in self
            .segments
            .iter()
            .enumerate()
            .take(locate(last).segment + 1)
        {
            segment.get_or_init(|| {
                (0..FIRST_SEGMENT_LEN << i)
                    .map(|_| CachePadded::default())
                    .collect()
            });
        }

        // Release pairs with the Acquire of `len`.
        self.len.fetch_max(partitions, Ordering::Release);
    }

    fn get(&self, partition: u32) -> Option<&PositionSlot> {
        let SlotLocation { segment, index } = locate(partition);
        let slots = self.segments[segment].get()?;
        (partition < self.len()).then(|| &*slots[index])
    }

    /// Panics if the partition's segment is not allocated.
    fn slot(&self, partition: u32) -> &PositionSlot {
        self.slot_at(locate(partition))
    }

    #[inline]
    fn slot_at(&self, location: SlotLocation) -> &PositionSlot {
        let slots = self.segments[location.segment].get();
        &slots.expect("partition out of range")[location.index]
    }

    /// Returns the partition's exclusive writer, or `None` if it is taken or out of range.
    pub(crate) fn writer(self: &Arc<Self>, partition: u32) -> Option<PositionWriter> {
        let slot = self.get(partition)?;
        let location = locate(partition);
        // Acquire makes the previous writer's stores visible.
        let taken = slot.has_writer.swap(true, Ordering::Acquire);
        (!taken).then(|| PositionWriter {
            table: Arc::clone(self),
            partition,
            location,
        })
    }

    /// Returns a consistent snapshot of a partition's position. Sleeps while its writer is preempted in a write.
    ///
    /// # Panics
    ///
    /// May panic if the partition is out of range.
    pub(crate) fn load(&self, partition: u32) -> Position {
        let slot = self.slot(partition);
        let mut attempts = 0;
        loop {
            if let Some(snapshot) = slot.try_load() {
                return snapshot;
            }
            spin_or_sleep(attempts);
            attempts = attempts.saturating_add(1);
        }
    }

    /// Returns the partition's position if it has not been committed.
    pub(crate) fn uncommitted(&self, partition: u32) -> Option<Position> {
        let now = self.load(partition);
        // Relaxed is enough: `load` synchronized with any mark set before that position was
        // written.
        let committed = self.slot(partition).committed.load(Ordering::Relaxed);
        (now.version > committed).then_some(now)
    }

    /// Marks this version of the position as committed.
    pub(crate) fn mark_committed(&self, partition: u32, version: u64) {
        let slot = self.slot(partition);
        slot.committed.fetch_max(version, Ordering::Relaxed);
    }
}

impl PositionSlot {
    /// Returns `None` if a write was in progress.
    fn try_load(&self) -> Option<Position> {
        // Acquire pairs with the Release of the last store of `PositionWriter::store`: an even version shows
        // everything stored before it.
        let version = self.version.load(Ordering::Acquire);
        if version & 1 == 1 {
            return None;
        }

        let id = StreamId::new(
            self.ms.load(Ordering::Relaxed),
            self.seq.load(Ordering::Relaxed),
        );
        let ordinal = self.ordinal.load(Ordering::Relaxed);

        // Pairs with the Release fence of `PositionWriter::store`: if any of the loads above saw a newer value,
        // the load below sees at least the odd version stored before it.
        fence(Ordering::Acquire);
        (self.version.load(Ordering::Relaxed) == version).then_some(Position {
            id,
            ordinal: (ordinal != UNKNOWN).then_some(ordinal),
            version,
        })
    }
}

/// Exclusive write access to one partition's position.
#[derive(Debug)]
pub(crate) struct PositionWriter {
    table: Arc<PositionTable>,
    partition: u32,
    /// The cached segment and index of the slot.
    location: SlotLocation,
}

impl PositionWriter {
    /// Sets the position loaded from Redis and marks it as committed.
    pub(crate) fn store_committed(&mut self, id: StreamId, ordinal: Option<u64>) {
        // Mark first: the Release in `store` then publishes the mark with the position.
        let version = self
            .table
            .slot(self.partition)
            .version
            .load(Ordering::Relaxed)
            + 2;
        self.mark_committed(version);
        self.store(id, ordinal);
    }

    /// Sets the position. It must not move backwards, except in a reset.
    #[inline]
    pub(crate) fn store(&mut self, id: StreamId, ordinal: Option<u64>) {
        let slot = self.table.slot_at(self.location);
        // Relaxed is enough for the only writer.
        let version = slot.version.load(Ordering::Relaxed);
        slot.version.store(version + 1, Ordering::Relaxed);

        // Orders the odd version before the stores below; pairs with the Acquire fence of `try_load`.
        fence(Ordering::Release);
        slot.ms.store(id.ms(), Ordering::Relaxed);
        slot.seq.store(id.seq(), Ordering::Relaxed);
        slot.ordinal
            .store(ordinal.unwrap_or(UNKNOWN), Ordering::Relaxed);

        // Release: a reader that loads this even version sees the stores above.
        slot.version.store(version + 2, Ordering::Release);
    }

    pub(crate) fn load(&self) -> Position {
        self.table.load(self.partition)
    }

    /// Marks this version of the position as committed.
    pub(crate) fn mark_committed(&self, version: u64) {
        self.table.mark_committed(self.partition, version);
    }

    /// Returns a function that reacquires the writer after this one is dropped.
    pub(crate) fn reacquirer(&self) -> impl Fn() -> Option<PositionWriter> + use<> {
        let table = Arc::clone(&self.table);
        let partition = self.partition;
        move || table.writer(partition)
    }
}

impl Drop for PositionWriter {
    fn drop(&mut self) {
        // Release pairs with the Acquire of `PositionTable::writer`.
        self.table
            .slot(self.partition)
            .has_writer
            .store(false, Ordering::Release);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn load_returns_stored_position() {
        let table = Arc::new(PositionTable::new(2));
        let mut w = table.writer(1).unwrap();
        assert_eq!(table.load(1).version, 0);

        w.store(StreamId::new(5, 7), Some(12));
        let s = table.load(1);
        assert_eq!((s.id, s.ordinal), (StreamId::new(5, 7), Some(12)));
        assert_eq!(
            table.load(0).version,
            0,
            "other partitions must be unaffected"
        );

        w.store(StreamId::new(6, 0), None);
        assert_eq!(table.load(1).ordinal, None);
        assert!(table.load(1).version > s.version);
    }

    #[test]
    fn writer_is_exclusive() {
        let table = Arc::new(PositionTable::new(1));
        let w = table.writer(0).unwrap();
        assert!(table.writer(0).is_none());
        drop(w);
        assert!(table.writer(0).is_some());
        assert!(table.writer(1).is_none(), "there is no partition 1");
    }

    #[test]
    fn partitions_map_to_consecutive_slots() {
        let mut next = SlotLocation {
            segment: 0,
            index: 0,
        };
        for p in 0..5000 {
            assert_eq!(locate(p), next, "{p}");
            next.index += 1;
            if next.index as u64 == FIRST_SEGMENT_LEN << next.segment {
                next.segment += 1;
                next.index = 0;
            }
        }
        assert_eq!(locate(u32::MAX).segment, SEGMENTS - 1);
    }

    #[test]
    fn table_grows_with_active_writers_and_never_shrinks() {
        let table = Arc::new(PositionTable::new(0));
        assert_eq!((table.len(), table.writer(0).is_none()), (0, true));
        table.grow(3);
        let mut w = table.writer(2).unwrap();
        assert!(table.writer(3).is_none());

        w.store(StreamId::new(1, 0), None);
        for (to, len) in [(100, 100), (50, 100), (0, 100), (101, 101)] {
            table.grow(to);
            assert_eq!(table.len(), len);
        }

        w.store(StreamId::new(2, 0), None);
        assert_eq!(table.load(2).id, StreamId::new(2, 0));
        assert!(table.writer(2).is_none() && table.writer(100).is_some());
        assert_eq!(table.load(100).version, 0);
    }

    #[test]
    fn initial_position_counts_as_committed() {
        let table = Arc::new(PositionTable::new(1));
        let mut w = table.writer(0).unwrap();
        w.store_committed(StreamId::new(9, 0), Some(4));
        assert_eq!(table.load(0).id, StreamId::new(9, 0));
        assert_eq!(table.uncommitted(0), None);

        w.store(StreamId::new(10, 0), Some(5));
        let pending = table.uncommitted(0).unwrap();
        drop(w);

        // Another instance owned the partition in between, so the uncommitted position is stale.
        let mut w = table.writer(0).unwrap();
        w.store_committed(StreamId::new(7, 0), None);
        assert_eq!(table.uncommitted(0), None);

        table.mark_committed(0, pending.version);
        w.store(StreamId::new(8, 0), None);
        assert!(table.uncommitted(0).is_some());
    }

    /// A real-time reader that only spins would keep a writer on its core from finishing.
    #[cfg(target_os = "linux")]
    #[test]
    fn reader_sleeps_during_an_interrupted_write() {
        use std::{fs, time::Duration};

        use crate::testing::eventually;

        let table = PositionTable::new(1);
        let version = &table.slot(0).version;
        version.store(1, Ordering::Release);

        let (sender, directory) = std::sync::mpsc::channel();
        std::thread::scope(|s| {
            let reader = s.spawn(|| {
                sender.send(fs::canonicalize("/proc/thread-self")).unwrap();
                table.load(0)
            });

            let status = directory.recv().unwrap().unwrap().join("status");
            let has_slept_often = eventually(Duration::from_secs(10), || {
                let status = fs::read_to_string(&status).unwrap();
                let mut lines = status.lines();
                let sleeps = lines.find_map(|l| l.strip_prefix("voluntary_ctxt_switches:"));
                sleeps.unwrap().trim().parse::<u64>().unwrap() > 20
            });

            version.store(2, Ordering::Release);
            assert_eq!(reader.join().unwrap().version, 2);
            assert!(has_slept_often);
        });
    }

    #[test]
    fn concurrent_reads_are_consistent_and_monotonic() {
        let table = Arc::new(PositionTable::new(1));
        let mut w = table.writer(0).unwrap();
        std::thread::scope(|s| {
            for _ in 0..2 {
                s.spawn(|| {
                    let mut last = StreamId::MIN;
                    while last.ms() < 200_000 {
                        let now = table.load(0);
                        assert!(now.id.seq() == now.id.ms() * 3);
                        assert!(now.version == 0 || now.ordinal == Some(now.id.ms()));
                        assert!(now.id >= last);
                        last = now.id;
                    }
                });
            }

            for n in 1..=200_000 {
                w.store(StreamId::new(n, n * 3), Some(n));
            }
        });
    }
}

#[cfg(all(test, loom))]
mod model {
    use loom::thread;

    use super::*;

    /// Two writes race with two reads. A single read would not detect incorrect orderings.
    #[test]
    fn snapshots_are_consistent_and_monotonic() {
        loom::model(|| {
            let table = Arc::new(PositionTable::new(1));
            let mut w = table.writer(0).unwrap();
            let writer = thread::spawn(move || {
                w.store(StreamId::new(1, 101), Some(201));
                w.store(StreamId::new(2, 102), Some(202));
            });

            let mut last = StreamId::MIN;
            for _ in 0..2 {
                let Some(now) = table.slot(0).try_load() else {
                    continue;
                };
                if now.version > 0 {
                    assert_eq!(now.id.seq(), now.id.ms() + 100, "torn read");
                    assert_eq!(now.ordinal, Some(now.id.ms() + 200), "torn read");
                }
                assert!(now.id >= last, "the position moved backwards");
                last = now.id;
            }

            writer.join().unwrap();
            assert_eq!(table.load(0).id, StreamId::new(2, 102));
        });
    }

    #[test]
    fn concurrently_added_slot_is_consistent() {
        loom::model(|| {
            let table = Arc::new(PositionTable::new(1));
            let own = Arc::clone(&table);
            let grower = thread::spawn(move || {
                own.grow(2);
                let mut w = own.writer(1).expect("there is no other writer");
                w.store(StreamId::new(1, 101), Some(201));
            });
            table.grow(2); // Races with the other thread's grow.

            if let Some(now) = table.slot(1).try_load() {
                let seen = (now.id, now.ordinal);
                let expected = (StreamId::new(1, 101), Some(201));
                assert!(now.version == 0 || seen == expected, "torn read: {now:?}");
            }

            grower.join().unwrap();
            assert_eq!((table.len(), table.load(1).version), (2, 2));
        });
    }

    /// The flusher must not commit a lane's initial position, which may be stale by then.
    #[test]
    fn initial_position_never_appears_uncommitted() {
        loom::model(|| {
            let table = Arc::new(PositionTable::new(1));
            let mut w = table.writer(0).unwrap();
            let lane = thread::spawn(move || {
                w.store_committed(StreamId::new(1, 101), Some(201));
                w.store(StreamId::new(2, 102), Some(202));
            });
            let beginning = table.uncommitted(0).filter(|now| now.id.ms() == 1);
            assert_eq!(beginning, None);

            lane.join().unwrap();
            let pending = table.uncommitted(0).map(|now| now.id);
            assert_eq!(pending, Some(StreamId::new(2, 102)));
        });
    }

    #[test]
    fn new_writer_sees_previous_writers_stores() {
        loom::model(|| {
            let table = Arc::new(PositionTable::new(1));
            let mut first = table.writer(0).unwrap();
            let t = thread::spawn(move || {
                first.store(StreamId::new(1, 101), Some(201));
            });

            if let Some(mut second) = table.writer(0) {
                // Do not load first: that would synchronize and hide a missing Acquire.
                second.store(StreamId::new(2, 102), Some(202));
                let now = second.load();
                assert_eq!((now.id, now.version), (StreamId::new(2, 102), 4));
            }
            t.join().unwrap();
        });
    }
}
