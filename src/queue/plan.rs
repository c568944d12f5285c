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

use redis::{Cmd, Value};

use crate::{
    AckDelete, Result, StreamId,
    consume::{Member, RETRIES},
    net::{
        Connection, resp,
        script::{Form, Script},
    },
    ownership::Lease,
    trims::{AllTrims, PartitionTrims},
    wire::Keys,
};

use super::{
    birth::{Birth, Mark},
    hand::{Hand, Whose},
    keeper::is_ours,
    low_water::groups,
};

/// The stream that a lane reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Source {
    Partition(u32),
    /// The retry stream, with messages of all partitions.
    Retries,
}

impl Source {
    pub(crate) fn of(lane: u32) -> Self {
        match lane {
            RETRIES => Self::Retries,
            partition => Self::Partition(partition),
        }
    }
}

/// Configuration and state shared by the lanes of a queue consumer.
#[derive(Debug)]
pub(crate) struct GroupPlan {
    /// The group name equals the consumer name.
    pub(crate) member: Member,
    /// The lease that fences writes; `None` if every member reads every partition.
    pub(crate) lease: Option<Arc<Lease>>,
    /// Where new groups start.
    pub(crate) birth: Birth,
    pub(crate) ack_delete: AckDelete,
    /// Set under [`AckDelete::Immediate`] while the topic is known to have no other consumer.
    pub(crate) deletes_on_ack: AtomicBool,
    /// How often to flush acknowledgements in the middle of a batch.
    pub(crate) ack_interval: Duration,
    pub(crate) keys: GroupKeys,
    pub(crate) lanes: Lanes,
    /// The latest checkpoint of each lane.
    pub(crate) marks: Mutex<BTreeMap<u32, Mark>>,
    /// The number of lost messages already reported for each lane.
    pub(crate) missed: Mutex<BTreeMap<u32, u64>>,
    pub(crate) topic: Arc<str>,
    pub(crate) names: Keys,
    /// The timeout of one request.
    pub(crate) timeout: Duration,
    pub(crate) trims: Arc<AllTrims>,
}

/// A queue consumer's Redis keys, other than the topic's streams.
#[derive(Debug)]
pub(crate) struct GroupKeys {
    pub(super) ownership: String,
    pub(super) expiries: String,
    pub(super) meta: String,
    pub(super) letters: String,
    pub(crate) retries: String,
    pub(super) bucket: String,
    pub(super) items: String,
}

impl GroupKeys {
    pub(crate) fn new(keys: &Keys, topic: &str, consumer: &str) -> Self {
        Self {
            ownership: keys.ownership(topic, consumer),
            expiries: keys.expiries(topic, consumer),
            meta: keys.positions_meta(topic, consumer),
            letters: keys.dead_letters(topic, consumer),
            retries: keys.retries(topic, consumer),
            bucket: keys.retry_bucket(topic, consumer),
            items: keys.retry_items(topic, consumer),
        }
    }
}

/// The running lanes, as seen by the reclaimer.
#[derive(Debug, Default)]
pub(crate) struct Lanes(Mutex<BTreeMap<u32, Joined>>);

/// A lane's stream key and in-flight entries.
type Joined = (Arc<[u8]>, Arc<Hand>);

impl Lanes {
    /// Registers a started or restarted lane.
    pub(super) fn join(&self, lane: u32, stream: &[u8], whose: &Whose) -> Arc<Hand> {
        let mut all = self.0.lock();
        let hand = Arc::new(Hand::new(whose.clone()));
        all.insert(lane, (stream.into(), Arc::clone(&hand)));
        hand
    }

    /// Unregisters a lane, unless it has been replaced.
    pub(super) fn leave(&self, lane: u32, hand: &Arc<Hand>) {
        let mut all = self.0.lock();
        if all.get(&lane).is_some_and(|(_, h)| Arc::ptr_eq(h, hand)) {
            all.remove(&lane);
        }
    }

    pub(super) fn all(&self) -> Vec<(u32, Arc<[u8]>, Arc<Hand>)> {
        let all = self.0.lock();
        let each = all.iter();
        each.map(|(n, (key, hand))| (*n, Arc::clone(key), Arc::clone(hand)))
            .collect()
    }
}

impl GroupPlan {
    /// Returns the last known number of pending entries in a lane's stream.
    pub(crate) fn pending(&self, lane: u32) -> Option<u64> {
        self.marks.lock().get(&lane).map(|mark| mark.many)
    }

    /// Updates the pending count with a sampled value.
    pub(crate) fn saw_pending(&self, lane: u32, many: u64) {
        if let Some(mark) = self.marks.lock().get_mut(&lane) {
            mark.many = many;
        }
    }

    /// Returns `true` if the group has read up to `tail` and this member has no pending entries.
    /// Pending entries that it is about to take over count too; `members` are the live instances.
    /// Blocks for two round trips.
    pub(crate) fn is_through(
        &self,
        connection: &mut Connection,
        stream: &[u8],
        tail: StreamId,
        members: &[crate::Member],
        timeout: Duration,
    ) -> Result<bool> {
        let mut summary = redis::cmd("XPENDING");
        summary.arg(stream).arg(&*self.member.group);
        // Query in this order, so that an entry delivered in between shows up as pending.
        let groups = groups(connection, stream, timeout)?;
        let (.., holders): (Value, Value, Value, Vec<Vec<String>>) =
            connection.ask(&summary, timeout)?;
        let is_exclusive = self.lease.is_some() && stream != self.keys.retries.as_bytes();
        let is_live = |name: &str| {
            members
                .iter()
                .any(|m| name.rsplit_once('#') == Some((&m.pod, &m.epoch)))
        };
        let has_pending = holders
            .iter()
            .filter_map(|holder| holder.first())
            .any(|name| {
                is_exclusive || **name == *self.member.name || is_ours(name) && !is_live(name)
            });
        let of_ours = groups
            .iter()
            .find(|g| *g.name == *self.member.group.as_bytes());
        let last = of_ours.map_or(StreamId::MIN, |g| g.delivered);
        Ok(!has_pending && last >= tail)
    }

    /// Counts the retries that are scheduled, due or in flight. A script reads both keys atomically, because
    /// retries move between them in both directions. Without the `ZCARD` permission it counts up to 1000.
    pub(crate) fn count_retries(
        &self,
        connection: &mut Connection,
        timeout: Duration,
    ) -> Result<u64> {
        const SCRIPT: &str = "#!lua flags=no-writes
local scheduled = redis.pcall('ZCARD', KEYS[1])
if type(scheduled) ~= 'number' then scheduled = #redis.call('ZRANGE', KEYS[1], 0, 999) end
return scheduled + redis.call('XLEN', KEYS[2])";
        let mut cmd = redis::cmd("EVAL");
        cmd.arg(SCRIPT)
            .arg(2)
            .arg(&self.keys.bucket)
            .arg(&self.keys.retries);
        connection.ask(&cmd, timeout)
    }

    pub(super) fn ack_ms(&self) -> u64 {
        self.ack_interval.as_millis() as u64
    }

    /// Encodes a lane script call with the common arguments. The caller appends `more_args` more.
    pub(super) fn begin(
        &self,
        (script, form): (&Script, Form),
        out: &mut Vec<u8>,
        (source, stream): (Source, &[u8]),
        more_keys: &[&str],
        more_args: usize,
    ) {
        script.begin(out, form, 3 + more_keys.len(), 6 + more_args);
        resp::arg(out, stream);
        resp::arg(out, self.keys.ownership.as_bytes());
        resp::arg(out, self.keys.expiries.as_bytes());
        for key in more_keys {
            resp::arg(out, key.as_bytes());
        }
        resp::arg(out, self.member.group.as_bytes());
        resp::arg(out, self.member.name.as_bytes());
        let (claim, mode, p) = self.claim(source);
        resp::arg(out, claim.as_bytes());
        resp::arg(out, mode.as_bytes());
        resp::arg_number(out, u64::from(p));
        resp::arg(out, self.deletes(source).as_bytes());
    }

    /// Builds a lane script call. Allocates, so avoid it on the hot path.
    pub(super) fn command(
        &self,
        (script, form): (&Script, Form),
        (source, stream): (Source, &[u8]),
        more_args: &[&str],
    ) -> Cmd {
        let (name, text) = script.named(form);
        let mut cmd = redis::cmd(name);
        cmd.arg(text).arg(3).arg(stream);
        cmd.arg(&self.keys.ownership).arg(&self.keys.expiries);
        cmd.arg(&*self.member.group).arg(&*self.member.name);
        let (claim, mode, p) = self.claim(source);
        cmd.arg(claim)
            .arg(mode)
            .arg(p)
            .arg(self.deletes(source))
            .arg(more_args);
        cmd
    }

    /// Returns the lease token, expiry mode and partition, as script arguments.
    fn claim(&self, source: Source) -> (&str, &'static str, u32) {
        match (&self.lease, source) {
            (Some(lease), Source::Partition(p)) => {
                let mode = if lease.by_field() { "f" } else { "s" };
                (lease.claimant().as_str(), mode, p)
            }
            // Shared streams are not fenced.
            _ => ("", "s", 0),
        }
    }

    /// Returns the script flag that selects whether acknowledged entries are deleted.
    fn deletes(&self, source: Source) -> &'static str {
        let deletes = source == Source::Retries || self.deletes_on_ack.load(Relaxed);
        if deletes { "x" } else { "k" }
    }

    /// Returns the trim counters if acknowledging deletes entries. The retry stream is not counted.
    pub(super) fn counts_deleted(&self, source: Source) -> Option<Arc<PartitionTrims>> {
        match source {
            Source::Partition(p) if self.ack_delete == AckDelete::Immediate => {
                Some(self.trims.of(&self.topic, p))
            }
            _ => None,
        }
    }
}
