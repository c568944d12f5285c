//! State shared by the lanes of a queue consumer.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use redis::Cmd;

use super::{
    checkpoint::{GroupCheckpoint, GroupStart},
    in_flight::{InFlight, LaneIdentity},
    member::is_streamlane_member,
};
use crate::{
    assignment::Lease,
    commands,
    config::{AckDelete, TopicSettings},
    consumer::lane::{GroupIdentity, LaneId},
    error::{Error, Result},
    metrics::{PartitionTrims, TrimCounters},
    net::Connection,
    resp,
    scripts::{COUNT_RETRIES, EvalMode, NO_ARGS, Script},
    wire::{Keys, StreamId, slot_of},
};

/// The script arguments that skip the lease check.
const NO_LEASE: (&str, &str, u32) = ("", "s", 0);

/// Configuration and state shared by the lanes of a queue consumer.
#[derive(Debug)]
pub(crate) struct GroupContext {
    /// The group name equals the consumer name.
    pub(crate) member: GroupIdentity,
    /// The lease that fences writes; `None` if every member reads every partition.
    pub(crate) lease: Option<Arc<Lease>>,
    /// Where new groups start.
    pub(crate) start: GroupStart,
    pub(crate) ack_delete: AckDelete,

    /// How often to flush acknowledgements in the middle of a batch.
    pub(crate) ack_interval: Duration,
    pub(crate) keys: GroupKeys,
    pub(crate) lanes: GroupLanes,
    pub(crate) state: GroupState,
    pub(crate) topic: Arc<str>,
    pub(crate) topic_settings: TopicSettings,
    pub(crate) key_names: Keys,
    /// The timeout of one request.
    pub(crate) timeout: Duration,
    pub(crate) trims: Arc<TrimCounters>,
}

/// The mutable part of a [`GroupContext`].
#[derive(Debug, Default)]
pub(crate) struct GroupState {
    /// Set under [`AckDelete::Immediate`] while the topic is known to have no other consumer.
    deletes_on_ack: AtomicBool,
    /// Set if a stream is outside the topic's slot in a cluster.
    crosses_slots: AtomicBool,
    /// The latest checkpoint of each lane.
    checkpoints: Mutex<BTreeMap<LaneId, GroupCheckpoint>>,
    /// The number of lost messages already reported for each lane.
    reported_losses: Mutex<BTreeMap<LaneId, u64>>,
}

/// A queue consumer's Redis keys, other than the topic's streams.
#[derive(Debug)]
pub(crate) struct GroupKeys {
    pub(super) ownership: String,
    pub(super) expiries: String,
    pub(super) meta: String,
    pub(super) dead_letters: String,
    pub(crate) retries: String,
    pub(super) delay_queue: String,
    pub(super) items: String,
}

impl GroupKeys {
    pub(crate) fn new(keys: &Keys, topic: &str, consumer: &str) -> Self {
        Self {
            ownership: keys.ownership(topic, consumer),
            expiries: keys.expiries(topic, consumer),
            meta: keys.positions_meta(topic, consumer),
            dead_letters: keys.dead_letters(topic, consumer),
            retries: keys.retries(topic, consumer),
            delay_queue: keys.retry_queue(topic, consumer),
            items: keys.retry_items(topic, consumer),
        }
    }
}

/// The running lanes, as seen by the reclaimer.
#[derive(Debug, Default)]
pub(crate) struct GroupLanes(Mutex<BTreeMap<LaneId, JoinedLane>>);

/// A lane's ID, stream key and in-flight entries.
pub(super) type JoinedLane = (LaneId, Arc<[u8]>, Arc<InFlight>);

impl GroupLanes {
    /// Registers a started or restarted lane.
    pub(super) fn join(
        &self,
        lane: LaneId,
        stream: &[u8],
        identity: &LaneIdentity,
    ) -> Arc<InFlight> {
        let mut all = self.0.lock();
        let in_flight = Arc::new(InFlight::new(identity.clone()));
        all.insert(lane, (lane, stream.into(), Arc::clone(&in_flight)));
        in_flight
    }

    /// Unregisters a lane, unless it has been replaced.
    pub(super) fn leave(&self, in_flight: &Arc<InFlight>) {
        let mut all = self.0.lock();
        all.retain(|_, (.., joined)| !Arc::ptr_eq(joined, in_flight));
    }

    pub(super) fn all(&self) -> Vec<JoinedLane> {
        self.0.lock().values().cloned().collect()
    }
}

impl GroupContext {
    /// Returns whether acknowledging an entry of a partition also deletes it.
    pub(super) fn deletes_on_ack(&self) -> bool {
        self.state.deletes_on_ack.load(Relaxed)
    }

    /// Returns the previous value.
    pub(super) fn set_deletes_on_ack(&self, deletes: bool) -> bool {
        self.state.deletes_on_ack.swap(deletes, Relaxed)
    }

    pub(super) fn checkpoint(&self, lane: LaneId) -> Option<GroupCheckpoint> {
        self.state.checkpoints.lock().get(&lane).copied()
    }

    /// Returns the last delivered ID of each partition at its latest checkpoint.
    pub(super) fn delivered(&self) -> BTreeMap<u32, StreamId> {
        let checkpoints = self.state.checkpoints.lock();
        checkpoints
            .iter()
            .filter_map(|(lane, c)| Some((lane.partition()?, c.delivered)))
            .collect()
    }

    /// Records a checkpoint and the total number of lost messages. Returns the number of new losses.
    pub(super) fn record_checkpoint(
        &self,
        lane: LaneId,
        checkpoint: GroupCheckpoint,
        total_lost: u64,
    ) -> u64 {
        self.state.checkpoints.lock().insert(lane, checkpoint);
        let mut reported = self.state.reported_losses.lock();
        let reported = reported.entry(lane).or_default();
        let lost = total_lost.saturating_sub(*reported);
        *reported += lost;
        lost
    }

    /// Moves the in-memory checkpoint back to `id`, so that a recreated group does not start later.
    pub(super) fn limit_checkpoint(&self, lane: LaneId, id: StreamId) {
        if let Some(checkpoint) = self.state.checkpoints.lock().get_mut(&lane) {
            checkpoint.delivered = checkpoint.delivered.min(id);
        }
    }

    pub(super) fn reset_reported_losses(&self, lane: LaneId) {
        self.state.reported_losses.lock().remove(&lane);
    }

    /// Returns the last known number of pending entries in a lane's stream.
    pub(crate) fn pending(&self, lane: LaneId) -> Option<u64> {
        self.checkpoint(lane)
            .map(|checkpoint| checkpoint.pending_count)
    }

    /// Updates the pending count with a sampled value.
    pub(crate) fn set_pending(&self, lane: LaneId, count: u64) {
        if let Some(checkpoint) = self.state.checkpoints.lock().get_mut(&lane) {
            checkpoint.pending_count = count;
        }
    }

    /// Returns `true` if the group has read up to `tail` and this member has no pending entries.
    /// Pending entries that it is about to take over count too; `members` are the live instances.
    /// Blocks for two round trips.
    pub(crate) fn is_drained(
        &self,
        connection: &mut Connection,
        stream: &[u8],
        tail: StreamId,
        members: &[crate::assignment::Member],
        timeout: Duration,
    ) -> Result<bool> {
        let summary = commands::xpending_summary(stream, &*self.member.group);
        // Query in this order, so that an entry delivered in between shows up as pending.
        let groups = commands::xinfo_groups(stream).run(connection, timeout)?;
        let holders = summary.run(connection, timeout)?.members;
        let is_exclusive = self.lease.is_some() && stream != self.keys.retries.as_bytes();
        let is_live = |name: &str| {
            members
                .iter()
                .any(|m| name.rsplit_once('#') == Some((&m.pod, &m.epoch)))
        };
        let has_pending = holders.iter().any(|name| {
            is_exclusive
                || **name == *self.member.name
                || is_streamlane_member(name) && !is_live(name)
        });
        let own_group = groups
            .iter()
            .find(|g| *g.name == *self.member.group.as_bytes());
        let last = own_group.map_or(StreamId::MIN, |g| g.delivered);
        Ok(!has_pending && commands::has_reached(connection, stream, last, tail, timeout)?)
    }

    /// Counts the retries that are scheduled, due or in flight. A script reads both keys atomically, because
    /// retries move between them in both directions.
    pub(crate) fn count_retries(
        &self,
        connection: &mut Connection,
        timeout: Duration,
    ) -> Result<u64> {
        let keys = (&self.keys.delay_queue, &self.keys.retries);
        let cmd = COUNT_RETRIES.command(EvalMode::Eval, keys, NO_ARGS);
        connection.query(&cmd, timeout)
    }

    /// Triggers a lease renewal if the error shows that the lease was lost.
    pub(super) fn check_lease_error(&self, e: &Error) {
        if let Some(lease) = &self.lease
            && matches!(e.server_code(), Some("NOLEASE" | "NOTOWNER"))
        {
            lease.mailbox().request_renewal();
        }
    }

    /// Returns `true` if the lane must leave retries to the owners of their partitions.
    pub(super) fn routes_retries(&self, lane: LaneId) -> bool {
        lane == LaneId::Retry && self.lease.is_some()
    }

    pub(super) fn ack_ms(&self) -> u64 {
        self.ack_interval.as_millis() as u64
    }

    /// Returns whether a lane's stream is outside the slot of the consumer's other keys.
    pub(super) fn is_spread(&self, lane: LaneId) -> bool {
        (!self.topic_settings.co_locate_partitions || self.state.crosses_slots.load(Relaxed))
            && lane != LaneId::Retry
    }

    /// Checks the slots of the streams in a cluster. Existing streams can be in any slot.
    pub(super) fn detect_spread(&self, streams: &[Box<[u8]>]) {
        let slot = self.key_names.slot(&self.topic);
        let crosses_slots = streams.iter().any(|key| slot_of(key) != slot);
        self.state.crosses_slots.store(crosses_slots, Relaxed);
    }

    pub(super) fn checkpoints_key(&self, stream: &[u8]) -> String {
        self.key_names
            .checkpoints(&self.topic, &self.member.group, stream)
    }

    /// Returns the common keys and lease arguments of a lane script; see `prelude/group.lua`.
    #[inline]
    fn script_scope<'a>(
        &'a self,
        (lane, stream): (LaneId, &'a [u8]),
        stores_copy: bool,
    ) -> ([&'a [u8]; 3], (&'a str, &'static str, u32)) {
        let ownership = self.keys.ownership.as_bytes();
        let expiries = self.keys.expiries.as_bytes();
        match (self.is_spread(lane), stores_copy) {
            (false, _) => ([stream, ownership, expiries], self.lease_args(lane)),
            (true, true) => ([ownership, ownership, expiries], self.lease_args(lane)),
            (true, false) => ([stream; 3], NO_LEASE),
        }
    }

    /// Encodes a lane script call with the common arguments. The caller appends `more_args` more.
    pub(super) fn begin_script(
        &self,
        (script, eval): (&Script, EvalMode),
        out: &mut Vec<u8>,
        (lane, stream): (LaneId, &[u8]),
        more_keys: &[&str],
        more_args: usize,
    ) {
        script.begin(out, eval, 3 + more_keys.len(), 6 + more_args);
        let (keys, (token, mode, p)) = self.script_scope((lane, stream), !more_keys.is_empty());
        for key in keys {
            resp::arg(out, key);
        }
        for key in more_keys {
            resp::arg(out, key.as_bytes());
        }
        resp::arg(out, self.member.group.as_bytes());
        resp::arg(out, self.member.name.as_bytes());
        resp::arg(out, token.as_bytes());
        resp::arg(out, mode.as_bytes());
        resp::arg_number(out, u64::from(p));
        resp::arg(out, self.deletes(lane).as_bytes());
    }

    /// Builds a lane script call. Allocates, so avoid it on the hot path.
    pub(super) fn command(
        &self,
        (script, eval): (&Script, EvalMode),
        (lane, stream): (LaneId, &[u8]),
        more_args: &[&str],
    ) -> Cmd {
        let (keys, lease) = self.script_scope((lane, stream), false);
        let member = (&*self.member.group, &*self.member.name);
        let args = (member, lease, self.deletes(lane));
        script.command(eval, &keys[..], (args, more_args))
    }

    /// Returns the lease token, expiry mode and partition, as script arguments.
    fn lease_args(&self, lane: LaneId) -> (&str, &'static str, u32) {
        match (&self.lease, lane) {
            (Some(lease), LaneId::Partition(p)) => (lease.token().as_str(), lease.expiry_mode(), p),
            // Shared streams are not fenced.
            _ => NO_LEASE,
        }
    }

    /// Returns the script flag that selects whether acknowledged entries are deleted.
    fn deletes(&self, lane: LaneId) -> &'static str {
        if self.deletes_from(lane) { "x" } else { "k" }
    }

    /// Returns whether acknowledged entries are deleted from the lane's stream.
    pub(super) fn deletes_from(&self, lane: LaneId) -> bool {
        lane == LaneId::Retry || self.deletes_on_ack()
    }

    /// Returns the trim counters if acknowledging deletes entries. The retry stream is not counted.
    pub(super) fn trim_counters(&self, lane: LaneId) -> Option<Arc<PartitionTrims>> {
        match lane {
            LaneId::Partition(p) if self.ack_delete == AckDelete::Immediate => {
                Some(self.trims.for_partition(&self.topic, p))
            }
            _ => None,
        }
    }
}
