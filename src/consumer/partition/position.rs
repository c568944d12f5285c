//! The position of a partition in memory, written by its lane and read by the flusher.
//!
//! It is a seqlock: the version is odd during a write, and a reader retries if the version is odd or has changed. Writes
//! take a few nanoseconds and never wait for readers.

use crate::{
    base::sync::{AtomicU64, Ordering, fence, spin_or_sleep},
    wire::{Position, StreamId},
};

/// Sentinel for an unknown ordinal.
const UNKNOWN: u64 = u64::MAX;

/// A read position and its ordinal.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct ReadPosition {
    /// The last ID read.
    pub(crate) id: StreamId,
    /// The number of entries ever added up to and including `id`, if known.
    pub(crate) ordinal: Option<u64>,
}

impl From<Position> for ReadPosition {
    fn from(Position { id, ordinal, .. }: Position) -> Self {
        Self { id, ordinal }
    }
}

/// The position of one partition. Only its lane may write it, or the supervisor before that lane starts.
#[derive(Debug)]
pub(crate) struct PositionSlot {
    version: AtomicU64,
    ms: AtomicU64,
    seq: AtomicU64,
    ordinal: AtomicU64,
    /// The latest version committed to Redis.
    committed: AtomicU64,
}

impl Default for PositionSlot {
    fn default() -> Self {
        Self {
            version: AtomicU64::new(0),
            ms: AtomicU64::new(0),
            seq: AtomicU64::new(0),
            ordinal: AtomicU64::new(UNKNOWN),
            committed: AtomicU64::new(0),
        }
    }
}

impl PositionSlot {
    /// Returns a consistent snapshot. Sleeps while the writer is preempted in a write.
    pub(crate) fn load(&self) -> Position {
        let mut attempts = 0;
        loop {
            if let Some(snapshot) = self.try_load() {
                return snapshot;
            }
            spin_or_sleep(attempts);
            attempts = attempts.saturating_add(1);
        }
    }

    /// Returns `None` if a write was in progress.
    fn try_load(&self) -> Option<Position> {
        // Acquire pairs with the Release of the last store of `store`: an even version shows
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

        // Pairs with the Release fence of `store`: if any of the loads above saw a newer value,
        // the load below sees at least the odd version stored before it.
        fence(Ordering::Acquire);
        (self.version.load(Ordering::Relaxed) == version).then_some(Position {
            id,
            ordinal: (ordinal != UNKNOWN).then_some(ordinal),
            version,
        })
    }

    /// Returns the position if it has not been committed.
    pub(crate) fn uncommitted(&self) -> Option<Position> {
        let now = self.load();
        // Relaxed is enough: `load` synchronized with any commit recorded before that position was written.
        (now.version > self.committed.load(Ordering::Relaxed)).then_some(now)
    }

    /// Records that this version of the position needs no commit. Any thread may call this.
    pub(crate) fn set_committed(&self, version: u64) {
        self.committed.fetch_max(version, Ordering::Relaxed);
    }

    /// Gives up the commit of the current position. Any thread may call this.
    pub(crate) fn discard_uncommitted(&self) {
        self.set_committed(self.load().version);
    }

    /// Sets a position that needs no commit, such as one that was loaded from Redis.
    pub(crate) fn store_committed(&self, id: StreamId, ordinal: Option<u64>) {
        // In this order, the Release in `store` publishes both.
        self.set_committed(self.version.load(Ordering::Relaxed) + 2);
        self.store(id, ordinal);
    }

    /// Sets the position. It must not move backwards, except in a reset.
    #[inline]
    pub(crate) fn store(&self, id: StreamId, ordinal: Option<u64>) {
        // Relaxed is enough for the only writer.
        let version = self.version.load(Ordering::Relaxed);
        self.version.store(version + 1, Ordering::Relaxed);

        // Orders the odd version before the stores below; pairs with the Acquire fence of `try_load`.
        fence(Ordering::Release);
        self.ms.store(id.ms(), Ordering::Relaxed);
        self.seq.store(id.seq(), Ordering::Relaxed);
        self.ordinal
            .store(ordinal.unwrap_or(UNKNOWN), Ordering::Relaxed);

        // Release: a reader that loads this even version sees the stores above.
        self.version.store(version + 2, Ordering::Release);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn load_returns_stored_position() {
        let slot = PositionSlot::default();
        assert_eq!(slot.load().version, 0);

        slot.store(StreamId::new(5, 7), Some(12));
        let first = slot.load();
        assert_eq!((first.id, first.ordinal), (StreamId::new(5, 7), Some(12)));

        slot.store(StreamId::new(6, 0), None);
        assert_eq!(slot.load().ordinal, None);
        assert!(slot.load().version > first.version);
    }

    #[test]
    fn initial_position_counts_as_committed() {
        let slot = PositionSlot::default();
        slot.store_committed(StreamId::new(9, 0), Some(4));
        assert_eq!(slot.load().id, StreamId::new(9, 0));
        assert_eq!(slot.uncommitted(), None);

        slot.store(StreamId::new(10, 0), Some(5));
        let pending = slot.uncommitted().unwrap();

        // Another instance owned the partition in between, so the uncommitted position is stale.
        slot.store_committed(StreamId::new(7, 0), None);
        assert_eq!(slot.uncommitted(), None);

        slot.set_committed(pending.version);
        slot.store(StreamId::new(8, 0), None);
        assert!(slot.uncommitted().is_some());
    }

    /// A real-time reader that only spins would keep a writer on its core from finishing.
    #[cfg(target_os = "linux")]
    #[test]
    fn reader_sleeps_during_an_interrupted_write() {
        use std::{fs, time::Duration};

        use crate::testing::eventually;

        let slot = PositionSlot::default();
        let version = &slot.version;
        version.store(1, Ordering::Release);

        let (sender, directory) = std::sync::mpsc::channel();
        std::thread::scope(|s| {
            let reader = s.spawn(|| {
                sender.send(fs::canonicalize("/proc/thread-self")).unwrap();
                slot.load()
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
        let slot = PositionSlot::default();
        std::thread::scope(|s| {
            for _ in 0..2 {
                s.spawn(|| {
                    let mut last = StreamId::MIN;
                    while last.ms() < 200_000 {
                        let now = slot.load();
                        assert!(now.id.seq() == now.id.ms() * 3);
                        assert!(now.version == 0 || now.ordinal == Some(now.id.ms()));
                        assert!(now.id >= last);
                        last = now.id;
                    }
                });
            }

            for n in 1..=200_000 {
                slot.store(StreamId::new(n, n * 3), Some(n));
            }
        });
    }
}

#[cfg(all(test, loom))]
mod model {
    use std::sync::Arc;

    use loom::thread;

    use super::*;

    /// Two writes race with two reads. A single read would not detect incorrect orderings.
    #[test]
    fn snapshots_are_consistent_and_monotonic() {
        loom::model(|| {
            let slot = Arc::new(PositionSlot::default());
            let w = Arc::clone(&slot);
            let writer = thread::spawn(move || {
                w.store(StreamId::new(1, 101), Some(201));
                w.store(StreamId::new(2, 102), Some(202));
            });

            let mut last = StreamId::MIN;
            for _ in 0..2 {
                let Some(now) = slot.try_load() else {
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
            assert_eq!(slot.load().id, StreamId::new(2, 102));
        });
    }

    /// The flusher must not commit a lane's initial position, which may be stale by then.
    #[test]
    fn initial_position_never_appears_uncommitted() {
        loom::model(|| {
            let slot = Arc::new(PositionSlot::default());
            let w = Arc::clone(&slot);
            let lane = thread::spawn(move || {
                w.store_committed(StreamId::new(1, 101), Some(201));
                w.store(StreamId::new(2, 102), Some(202));
            });
            let beginning = slot.uncommitted().filter(|now| now.id.ms() == 1);
            assert_eq!(beginning, None);

            lane.join().unwrap();
            let pending = slot.uncommitted().map(|now| now.id);
            assert_eq!(pending, Some(StreamId::new(2, 102)));
        });
    }
}
