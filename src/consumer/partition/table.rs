//! A lock-free table of a consumer's partitions.
//!
//! It grows by adding segments that double in size. A partition never moves, so growth disturbs no lane.

use std::{
    array,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
};

use super::Partition;
use crate::{client::ConsumerEnv, metrics::LaneId, topic::TopicTails};

const FIRST_SEGMENT_LEN: u64 = 16;
/// Enough segments for any `u32` partition number.
const SEGMENTS: usize = 33 - FIRST_SEGMENT_LEN.ilog2() as usize;

type Slot = OnceLock<Arc<Partition>>;

/// The partitions of a consumer. Each is created on first use.
#[derive(Debug)]
pub(crate) struct Partitions {
    env: Arc<ConsumerEnv>,
    tails: Arc<TopicTails>,
    segments: [OnceLock<Box<[Slot]>>; SEGMENTS],
    retries: Slot,
    len: AtomicU32,
}

impl Partitions {
    pub(crate) fn new(env: &Arc<ConsumerEnv>, tails: Arc<TopicTails>) -> Arc<Self> {
        Arc::new(Self {
            env: Arc::clone(env),
            tails,
            segments: array::from_fn(|_| OnceLock::new()),
            retries: OnceLock::new(),
            len: AtomicU32::new(0),
        })
    }

    pub(crate) fn env(&self) -> &Arc<ConsumerEnv> {
        &self.env
    }

    /// Returns the number of partitions that the consumer reads. Later ones can exist while they are prepared.
    pub(crate) fn len(&self) -> u32 {
        self.len.load(Ordering::Acquire)
    }

    /// Raises [`len`](Self::len). The start of each new partition must be prepared.
    pub(crate) fn grow(&self, len: u32) {
        self.len.fetch_max(len, Ordering::Release);
    }

    /// Returns a partition of the topic, or the retry stream. Use [`find`](Self::find) for a number from a message.
    pub(crate) fn get(&self, id: impl Into<LaneId>) -> &Arc<Partition> {
        let id = id.into();
        let slot = match id.partition().map(locate) {
            Some((segment, index)) => {
                let new = || {
                    (0..FIRST_SEGMENT_LEN << segment)
                        .map(|_| Slot::new())
                        .collect()
                };
                &self.segments[segment].get_or_init(new)[index]
            }
            None => &self.retries,
        };
        slot.get_or_init(|| Arc::new(Partition::new(&self.env, &self.tails, id)))
    }

    /// Returns a partition if it has been used.
    pub(crate) fn find(&self, partition: u32) -> Option<&Arc<Partition>> {
        let (segment, index) = locate(partition);
        self.segments[segment].get()?[index].get()
    }

    /// Returns the partitions that have been used, and then the retry stream if it has.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Partition>> {
        let slots = self.segments.iter().filter_map(OnceLock::get).flatten();
        slots.chain([&self.retries]).filter_map(OnceLock::get)
    }

    /// Returns `true` if the position of any partition is not committed.
    pub(crate) fn has_uncommitted(&self) -> bool {
        self.iter().any(|p| p.position.uncommitted().is_some())
    }

    /// Returns `true` if a retry of a leased queue may run for this partition.
    pub(crate) fn is_available(&self, partition: u32) -> bool {
        self.find(partition).is_some_and(|p| p.calls.is_available())
    }

    pub(crate) fn is_any_available(&self) -> bool {
        self.iter().any(|p| p.calls.is_available())
    }
}

/// Returns the segment of a partition, and its index there.
fn locate(partition: u32) -> (usize, usize) {
    let n = u64::from(partition) + FIRST_SEGMENT_LEN;
    let segment = n.ilog2() - FIRST_SEGMENT_LEN.ilog2();
    (
        segment as usize,
        (n - (FIRST_SEGMENT_LEN << segment)) as usize,
    )
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::config::ConsumerSettings;

    #[test]
    fn each_partition_has_its_own_slot_and_stays_there() {
        let env = ConsumerEnv::for_test("redis://127.0.0.1:1", ConsumerSettings::new("t"));
        let table = Partitions::new(&Arc::new(env), Arc::default());
        let first = Arc::clone(table.get(2));
        assert!(table.find(3).is_none() && table.find(u32::MAX).is_none());

        let ids: Vec<_> = (0..500).map(LaneId::from).chain([LaneId::Retry]).collect();
        for id in ids.iter().rev() {
            assert_eq!(table.get(*id).id, *id);
        }
        assert_eq!(table.iter().map(|p| p.id).collect::<Vec<_>>(), ids);
        assert!(Arc::ptr_eq(&first, table.find(2).unwrap()));

        for (to, len) in [(100, 100), (50, 100), (101, 101)] {
            table.grow(to);
            assert_eq!(table.len(), len);
        }
    }
}
