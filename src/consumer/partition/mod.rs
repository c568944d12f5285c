//! The state of a partition that outlives its lanes.
//!
//! - `table`: finds a [`Partition`] without a lock.
//! - `position`: the position in memory, which the lane writes and the flusher reads. `processed` lists the messages
//!   that workers have processed after it.
//! - `resets`: passes an operator's reset to the lane.
//! - `history`: checks that the progress is valid on a new server, by the rules in `comparison`.
//! - `group`: what a queue knows about its consumer group.
//! - `call_lock`: allows one call at a time in a leased queue.
//! - `signals`: the signals of its lane, and the check before a call.
//! - `counters`: the counters of earlier lanes.

mod call_lock;
mod comparison;
mod counters;
mod group;
mod history;
mod position;
mod processed;
mod resets;
mod signals;
mod table;

use std::sync::Arc;

use crossbeam_utils::CachePadded;

use self::call_lock::CallSlot;
use crate::{
    base::lock::Mutex, client::ConsumerEnv, config::Commit, metrics::LaneId, topic::TopicTails,
    wire::Position,
};

pub(crate) use self::{
    call_lock::{CallGuard, CallLock},
    counters::Counters,
    group::{GroupCheckpoint, GroupState},
    history::ReadHistory,
    position::{PositionSlot, ReadPosition},
    processed::{ProcessedRanges, RangeAnchor},
    resets::{Resets, StoredMarker},
    signals::{CHECK_INTERVAL, INTERRUPTS, PAUSE, may_call, may_call_at},
    table::Partitions,
};

/// One partition of a running consumer, or the retry stream of a queue. It has at most one lane at a time.
#[derive(Debug)]
pub(crate) struct Partition {
    pub(crate) id: LaneId,
    /// Where the first lane of an ordered consumer starts.
    pub(crate) start: Mutex<ReadPosition>,
    pub(crate) position: CachePadded<PositionSlot>,
    /// The ranges that each commit includes, under `concurrency`. Update them before the position.
    pub(crate) processed: Mutex<Option<ProcessedRanges>>,
    pub(crate) resets: Resets,
    pub(crate) history: ReadHistory,
    pub(crate) group: Mutex<GroupState>,
    pub(crate) calls: CallSlot,
    /// Unset until a lane has been removed.
    pub(crate) counters: Mutex<Option<Box<Counters>>>,
}

impl Partition {
    fn new(env: &ConsumerEnv, tails: &Arc<TopicTails>, id: LaneId) -> Self {
        let key = match id {
            LaneId::Partition(partition) => env.stream_key(partition),
            LaneId::Retry => env.keys.retries.clone(),
        };
        let commits = env.settings.commit != Commit::Never;

        Self {
            id,
            start: Mutex::default(),
            position: CachePadded::default(),
            processed: Mutex::default(),
            resets: Resets::default(),
            history: ReadHistory::new(key.as_bytes(), tails, commits),
            group: Mutex::default(),
            calls: CallSlot::default(),
            counters: Mutex::default(),
        }
    }

    /// Gives a new lane of an ordered consumer the position of the previous one, or else the start. If positions are
    /// stored, the lane replaces it with the stored one.
    pub(crate) fn prepare_position(&self) {
        let last = self.position.load();
        let start = match last.version {
            0 => *self.start.lock(),
            _ => last.into(),
        };
        self.position.store_committed(start.id, start.ordinal);
    }

    /// Returns the position if the flusher must commit it. During a reset it need not, because Redis has the marker.
    pub(crate) fn pending_commit(&self) -> Option<Position> {
        let position = self.position.uncommitted()?;
        (!self.resets.is_in_progress()).then_some(position)
    }
}
