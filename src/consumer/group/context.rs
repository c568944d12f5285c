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
    config::AckDelete,
    consumer::lane::{GroupIdentity, RETRIES},
    error::{Error, Result},
    metrics::{PartitionTrims, TrimCounters},
    net::Connection,
    resp,
    scripts::{COUNT_RETRIES, EvalMode, NO_ARGS, Script},
    wire::{Keys, StreamId},
};

/// The stream that a lane reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LaneSource {
    Partition(u32),
    /// The retry stream, with messages of all partitions.
    Retries,
}

impl LaneSource {
    pub(crate) fn from_lane(lane: u32) -> Self {
        match lane {
            RETRIES => Self::Retries,
            partition => Self::Partition(partition),
        }
    }
}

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
    /// Set under [`AckDelete::Immediate`] while the topic is known to have no other consumer.
    pub(crate) deletes_on_ack: AtomicBool,
    /// How often to flush acknowledgements in the middle of a batch.
    pub(crate) ack_interval: Duration,
    pub(crate) keys: GroupKeys,
    pub(crate) lanes: GroupLanes,
    /// The latest checkpoint of each lane.
    pub(crate) checkpoints: Mutex<BTreeMap<u32, GroupCheckpoint>>,
    /// The number of lost messages already reported for each lane.
    pub(crate) missed: Mutex<BTreeMap<u32, u64>>,
    pub(crate) topic: Arc<str>,
    pub(crate) key_names: Keys,
    /// The timeout of one request.
    pub(crate) timeout: Duration,
    pub(crate) trims: Arc<TrimCounters>,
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
pub(crate) struct GroupLanes(Mutex<BTreeMap<u32, JoinedLane>>);

/// A lane's number, stream key and in-flight entries.
pub(super) type JoinedLane = (u32, Arc<[u8]>, Arc<InFlight>);

impl GroupLanes {
    /// Registers a started or restarted lane.
    pub(super) fn join(&self, lane: u32, stream: &[u8], identity: &LaneIdentity) -> Arc<InFlight> {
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
    /// Returns the last known number of pending entries in a lane's stream.
    pub(crate) fn pending(&self, lane: u32) -> Option<u64> {
        self.checkpoints
            .lock()
            .get(&lane)
            .map(|checkpoint| checkpoint.pending_count)
    }

    /// Updates the pending count with a sampled value.
    pub(crate) fn set_pending(&self, lane: u32, count: u64) {
        if let Some(checkpoint) = self.checkpoints.lock().get_mut(&lane) {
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
        Ok(!has_pending && last >= tail)
    }

    /// Counts the retries that are scheduled, due or in flight. A script reads both keys atomically, because
    /// retries move between them in both directions. Without the `ZCARD` permission it counts up to 1000.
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
            && matches!(e.server_code(), Some("UNCLAIMED" | "CLAIMED"))
        {
            lease.mailbox().request_renewal();
        }
    }

    pub(super) fn ack_ms(&self) -> u64 {
        self.ack_interval.as_millis() as u64
    }

    /// Encodes a lane script call with the common arguments. The caller appends `more_args` more.
    pub(super) fn begin_script(
        &self,
        (script, eval): (&Script, EvalMode),
        out: &mut Vec<u8>,
        (source, stream): (LaneSource, &[u8]),
        more_keys: &[&str],
        more_args: usize,
    ) {
        script.begin(out, eval, 3 + more_keys.len(), 6 + more_args);
        resp::arg(out, stream);
        resp::arg(out, self.keys.ownership.as_bytes());
        resp::arg(out, self.keys.expiries.as_bytes());
        for key in more_keys {
            resp::arg(out, key.as_bytes());
        }
        resp::arg(out, self.member.group.as_bytes());
        resp::arg(out, self.member.name.as_bytes());
        let (token, mode, p) = self.lease_args(source);
        resp::arg(out, token.as_bytes());
        resp::arg(out, mode.as_bytes());
        resp::arg_number(out, u64::from(p));
        resp::arg(out, self.deletes(source).as_bytes());
    }

    /// Builds a lane script call. Allocates, so avoid it on the hot path.
    pub(super) fn command(
        &self,
        (script, eval): (&Script, EvalMode),
        (source, stream): (LaneSource, &[u8]),
        more_args: &[&str],
    ) -> Cmd {
        let keys = (stream, &self.keys.ownership, &self.keys.expiries);
        let member = (&*self.member.group, &*self.member.name);
        let args = (member, self.lease_args(source), self.deletes(source));
        script.command(eval, keys, (args, more_args))
    }

    /// Returns the lease token, expiry mode and partition, as script arguments.
    fn lease_args(&self, source: LaneSource) -> (&str, &'static str, u32) {
        match (&self.lease, source) {
            (Some(lease), LaneSource::Partition(p)) => {
                (lease.token().as_str(), lease.expiry_mode(), p)
            }
            // Shared streams are not fenced.
            _ => ("", "s", 0),
        }
    }

    /// Returns the script flag that selects whether acknowledged entries are deleted.
    fn deletes(&self, source: LaneSource) -> &'static str {
        let deletes = source == LaneSource::Retries || self.deletes_on_ack.load(Relaxed);
        if deletes { "x" } else { "k" }
    }

    /// Returns the trim counters if acknowledging deletes entries. The retry stream is not counted.
    pub(super) fn trim_counters(&self, source: LaneSource) -> Option<Arc<PartitionTrims>> {
        match source {
            LaneSource::Partition(p) if self.ack_delete == AckDelete::Immediate => {
                Some(self.trims.for_partition(&self.topic, p))
            }
            _ => None,
        }
    }
}
