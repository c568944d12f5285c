//! Checks that a lane's progress is valid on the server behind a new connection.
//!
//! After a failover, the new primary may lack entries that the lane has read, and may have unread
//! entries below its cursor. It may also lack what the handler has written. A consumer that commits therefore returns to
//! its stored progress, which was replicated after those writes. Others keep their progress if the new server provably
//! has the same entries. The check looks up *anchors*, a sample of the entries that the lane has read.
//!
//! A lane compares the server's history ID on every new connection, and an active ordered lane repeats that about
//! every 2 s. `comparison.rs` has the rules for a changed ID. With `commit = "never"`, or if another cluster node
//! stores the position, the lane goes back to an anchor that both servers have.

use std::{
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, Release},
        },
    },
    time::Duration,
};

use super::comparison::{Anchor, Comparison, Finding, Verdict};
use crate::{
    base::lock::Mutex,
    error::Result,
    message::Index,
    metrics::{LaneId, LaneStats},
    net::{
        Connection, HistoryId, Interrupt, Target,
        commands::{
            Presence, StreamInfo, find_entry, fingerprint, history_id, if_available,
            may_have_resynced_replica, refresh_history_id, xinfo_groups,
        },
        signals::REBUILD,
    },
    topic::{PartitionTail, TopicTails},
    wire::StreamId,
};

/// When this many anchors exist, every other one is dropped, so older anchors are further apart.
const MAX_ANCHORS: usize = 64;
/// The minimum distance between anchors, by entry ID.
/// Without it, the anchors of a busy stream would soon exceed `MAX_ANCHORS`.
const ANCHOR_INTERVAL_MS: u64 = 250;

/// The server that a lane's progress came from, and a sample of the entries read from it.
#[derive(Debug)]
pub(crate) struct ReadHistory {
    key: Box<[u8]>,
    tails: Arc<TopicTails>,
    /// The flusher or reclaimer has reached a different server.
    must_reconnect: AtomicBool,
    generation: AtomicU64,
    /// Above the generation from the detection of a failover until the lane has accepted the new server.
    valid_from: Arc<AtomicU64>,
    /// Whether the consumer stores its progress.
    commits: bool,
    /// Never held across a round trip.
    state: Mutex<HistoryState>,
}

#[derive(Debug, Default)]
struct HistoryState {
    server: Option<HistoryId>,
    /// The furthest point that the lane has reached.
    last: Option<Anchor>,
    /// Ascending.
    older: Vec<Anchor>,
    /// Detected but not applied yet.
    divergence: Option<Divergence>,
    /// Without `INFO`: the flusher connection that was last checked.
    flusher: Option<HistoryId>,
    /// The server that last caused `must_reconnect`.
    requested: Option<HistoryId>,
    /// A server that must not interrupt the lane: the one that the lane has left, or one that has done so already.
    ignored: Option<HistoryId>,
    /// The signals and the stats of the running lane.
    lane: Option<(Arc<Interrupt>, Arc<LaneStats>)>,
    /// Keeps the topic watcher checking while the partition has no lane.
    watched: Option<Arc<PartitionTail>>,
    /// The server and the position at which this process created the high-water mark.
    mark_origin: Option<(HistoryId, StreamId)>,
}

/// A change to a server on which the lane's progress may be invalid.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Divergence {
    server: HistoryId,
    /// The newest entry read that the new server never had.
    pub(crate) lost: Option<StreamId>,
    /// The newest ID up to which no difference was found.
    pub(crate) common: StreamId,
}

impl HistoryState {
    /// Returns all anchors, newest first.
    fn anchors(&self) -> Vec<Anchor> {
        self.older.iter().copied().chain(self.last).rev().collect()
    }

    #[inline]
    fn advance(&mut self, anchor: Anchor) {
        match self.last {
            Some(last) if last.was_read && last.id >= anchor.id => return,
            Some(last) if last.id < anchor.id => {
                let is_close =
                    |older: &Anchor| anchor.id.ms().abs_diff(older.id.ms()) < ANCHOR_INTERVAL_MS;
                if !self.older.last().is_some_and(is_close) {
                    self.keep(last);
                }
            }
            _ => {}
        }
        self.last = Some(anchor);
    }

    #[cold]
    fn keep(&mut self, anchor: Anchor) {
        self.older.retain(|older| older.id < anchor.id);
        if self.older.len() == MAX_ANCHORS {
            let mut keep = false;
            self.older.retain(|_| {
                keep = !keep;
                keep
            });
        }
        self.older.push(anchor);
    }

    fn truncate(&mut self, id: StreamId) {
        self.older.retain(|anchor| anchor.id <= id);
        self.last = self
            .last
            .filter(|last| last.id <= id)
            .or_else(|| self.older.pop());
    }
}

impl ReadHistory {
    pub(super) fn new(key: &[u8], tails: &Arc<TopicTails>, commits: bool) -> Self {
        Self {
            key: key.into(),
            tails: Arc::clone(tails),
            must_reconnect: AtomicBool::new(false),
            generation: AtomicU64::new(0),
            valid_from: Arc::default(),
            commits,
            state: Mutex::default(),
        }
    }

    pub(crate) fn key(&self) -> &[u8] {
        &self.key
    }

    pub(crate) fn tails(&self) -> &TopicTails {
        &self.tails
    }

    /// Returns how often the lane has discarded its progress.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Relaxed)
    }

    /// Returns the lowest generation whose results can still be committed. Calls of an earlier one are cancelled.
    pub(crate) fn valid_from(&self) -> &Arc<AtomicU64> {
        &self.valid_from
    }

    /// Records the last entry of a read, whose reply is `bytes`.
    #[inline]
    pub(crate) fn record_read(&self, read: &Index, bytes: &[u8]) {
        if let Some(id) = read.last() {
            self.record_entry(id, read.last_fields(bytes).map(fingerprint));
        }
    }

    /// Records an entry on which the lane's progress depends.
    #[inline]
    pub(crate) fn record_entry(&self, id: StreamId, fingerprint: Option<u64>) {
        self.state.lock().advance(Anchor {
            id,
            fingerprint,
            was_read: true,
        });
    }

    /// Records an entry that the lane has received from elsewhere, unless its progress already depends on a later one.
    pub(crate) fn record_if_newer(&self, id: StreamId) {
        if self.last_id() <= Some(id) {
            self.record_entry(id, None);
        }
    }

    /// Records a position that the lane did not reach by reading.
    pub(crate) fn record_seek(&self, id: StreamId) {
        self.state.lock().advance(Anchor {
            id,
            fingerprint: None,
            was_read: false,
        });
    }

    /// Returns where a missing high-water mark starts, if this process created it and a failover has lost it.
    pub(crate) fn lost_mark_origin(&self, server: HistoryId) -> Option<StreamId> {
        let (earlier, start) = self.state.lock().mark_origin?;
        server.has_changed_from(earlier).then_some(start)
    }

    pub(crate) fn set_mark_origin(&self, server: HistoryId, start: StreamId) {
        self.state.lock().mark_origin = Some((server, start));
    }

    /// Returns the furthest ID that the lane has reached.
    pub(crate) fn last_id(&self) -> Option<StreamId> {
        self.state.lock().last.map(|anchor| anchor.id)
    }

    /// Forgets the entries after `id`, once their loss has been reported.
    pub(crate) fn truncate(&self, id: StreamId) {
        self.state.lock().truncate(id);
    }

    #[inline]
    pub(crate) fn must_reconnect(&self) -> bool {
        self.must_reconnect.load(Relaxed)
    }

    #[inline]
    pub(crate) fn take_reconnect_request(&self) -> bool {
        self.must_reconnect() && self.must_reconnect.swap(false, Relaxed)
    }

    /// Checks a lane's new connection. After `false`, the lane must [`accept`](Self::accept) the
    /// divergence before it uses any connection. `ordinal` is that of an ordered lane's cursor.
    pub(crate) fn verify(
        &self,
        c: &mut Connection,
        group: Option<&str>,
        ordinal: Option<u64>,
        timeout: Duration,
    ) -> Result<bool> {
        let server = history_id(c, timeout)?;
        let mut state = self.state.lock();
        if state.divergence.is_some() {
            return Ok(false);
        }

        let earlier = *state.server.get_or_insert(server);
        let anchors = state.anchors();
        drop(state);
        let divergence = self.compare(c, earlier, &anchors, group, ordinal, timeout)?;
        let mut state = self.state.lock();
        if divergence.is_some() {
            state.divergence = divergence;
            self.valid_from.store(self.generation() + 1, Relaxed);
        } else {
            self.valid_from.store(self.generation(), Relaxed);
            self.set_server(&mut state, server);
        }

        Ok(divergence.is_none())
    }

    fn set_server(&self, state: &mut HistoryState, server: HistoryId) {
        let earlier = state.server.replace(server);
        state.ignored = earlier.filter(|e| *e != server).or(state.ignored);
        state.flusher = None;

        // The flusher often reaches a new primary while the lane is still connecting to it.
        if state.requested == Some(server) {
            self.must_reconnect.store(false, Relaxed);
        }
    }

    /// Makes the lane reconnect, unless it has reached `server` meanwhile.
    fn request_reconnect(&self, server: HistoryId) {
        let mut state = self.state.lock();
        if state.server != Some(server) {
            state.requested = Some(server);
            self.must_reconnect.store(true, Relaxed);
        }
    }

    /// Interrupts the lane and cancels its calls, because `server` does not continue the `earlier` history. A lane that is
    /// in a call would otherwise find that out only when it commits.
    fn interrupt_lane(&self, earlier: HistoryId, server: HistoryId) {
        let mut state = self.state.lock();
        let is_news = state.server == Some(earlier) && state.divergence.is_none();
        if is_news
            && state.ignored != Some(server)
            && let Some((interrupt, stats)) = &state.lane
            && stats.running_calls() > 0
        {
            // In this order, a cancelled call finds the signal.
            interrupt.set(REBUILD);
            self.valid_from.store(self.generation() + 1, Release);
            state.ignored = Some(server);
        }
    }

    /// Returns `true` if calls are running that a failover has not cancelled. [`load_if_valid`](Self::load_if_valid)
    /// cancels them if it finds one.
    pub(crate) fn has_calls_to_cancel(&self) -> bool {
        let is_in_call = |(_, stats): &(_, Arc<LaneStats>)| stats.running_calls() > 0;
        let is_valid = self.valid_from.load(Relaxed) <= self.generation();
        is_valid && self.state.lock().lane.as_ref().is_some_and(is_in_call)
    }

    /// Lets the topic watcher check the last entry read, because no other owner can detect its loss.
    pub(crate) fn on_lane_exit(&self, id: LaneId, target: &Target) {
        let mut state = self.state.lock();
        state.lane = None;
        let Some(partition) = id.partition() else {
            return;
        };
        let last = state.anchors().into_iter().find(|anchor| anchor.was_read);
        state.watched = last.map(|last| {
            self.tails
                .watch(partition, &self.key, target, state.server, last.id)
        });
    }

    pub(crate) fn on_lane_start(&self, interrupt: &Arc<Interrupt>, stats: &Arc<LaneStats>) {
        let mut state = self.state.lock();
        state.lane = Some((Arc::clone(interrupt), Arc::clone(stats)));
        state.watched = None;

        let missing = MAX_ANCHORS - state.older.len();
        state.older.reserve_exact(missing);
    }

    /// Returns the change of server that a new connection has revealed, until it is accepted.
    pub(crate) fn divergence(&self) -> Option<Divergence> {
        self.state.lock().divergence
    }

    /// Accepts the new server. The lane must have discarded its progress, or the flusher could commit it there.
    pub(crate) fn accept(&self, divergence: Divergence) {
        let mut state = self.state.lock();
        state.truncate(divergence.common);
        self.set_server(&mut state, divergence.server);
        self.generation.fetch_add(1, Relaxed);
        state.divergence = None;
    }

    /// Returns the result of `load`, or `None` if that progress may be invalid on the connection of the flusher
    /// or reclaimer. Takes no round trip in steady state.
    pub(crate) fn load_if_valid<T>(
        &self,
        c: &mut Connection,
        timeout: Duration,
        load: impl FnOnce() -> T,
    ) -> Result<Option<T>> {
        // A primary without replicas can replace its ID after `repl-backlog-ttl`, so the lane may have the newer one.
        let mut server = history_id(c, timeout)?;
        let of_lane = self.state.lock().server;
        if of_lane.is_some_and(|of_lane| server.has_changed_from(of_lane)) {
            server = refresh_history_id(c, timeout)?;
        }

        let state = self.state.lock();
        let position = load();
        let earlier = state.server.unwrap_or(server);
        if server == earlier || state.flusher == Some(server) {
            return Ok(Some(position));
        }

        let anchors = state.anchors();
        drop(state);
        let is_valid = self
            .compare(c, earlier, &anchors, None, None, timeout)?
            .is_none();
        if !is_valid {
            self.interrupt_lane(earlier, server);
        }
        if !is_valid || server.has_changed_from(earlier) {
            self.request_reconnect(server);
        } else {
            self.state.lock().flusher = Some(server);
        }
        Ok(is_valid.then_some(position))
    }

    /// Looks up `anchors`, newest first, unless the server has the `earlier` history.
    fn compare(
        &self,
        c: &mut Connection,
        earlier: HistoryId,
        anchors: &[Anchor],
        group: Option<&str>,
        ordinal: Option<u64>,
        timeout: Duration,
    ) -> Result<Option<Divergence>> {
        let server = history_id(c, timeout)?;
        if server == earlier {
            return Ok(None);
        }

        let has_changed = server.has_changed_from(earlier);
        let comparison = Comparison {
            has_changed,
            commits: self.commits,
        };
        let verdict = comparison.judge(anchors, |i| {
            let Anchor {
                id, fingerprint, ..
            } = anchors[i];
            let presence = find_entry(c, &self.key, id, fingerprint, has_changed, timeout)?;
            let mut finding = Finding::from(presence);
            match presence {
                Presence::Identical if i == 0 => {
                    finding.may_have_resynced = may_have_resynced_replica(c, timeout)?;
                }
                // A server that has removed fewer entries than the lane has read cannot have trimmed the last one.
                Presence::Trimmed if has_changed && i == 0 && ordinal.is_some() => {
                    let info = StreamInfo::without_bodies(c, &self.key, timeout)?;
                    finding.is_undelivered = Some(info.removed) < ordinal;
                }
                Presence::Trimmed if has_changed => {
                    finding.is_undelivered = self.is_undelivered(c, group, id, timeout)?;
                }
                _ => {}
            }
            Ok(finding)
        })?;

        Ok(match verdict {
            Verdict::Keep => None,
            Verdict::Rewind { common, lost } => Some(Divergence {
                server,
                lost,
                common,
            }),
        })
    }

    /// Returns `true` if `group` exists and has not delivered `id`.
    fn is_undelivered(
        &self,
        c: &mut Connection,
        group: Option<&str>,
        id: StreamId,
        timeout: Duration,
    ) -> Result<bool> {
        let Some(group) = group else { return Ok(false) };
        let groups = if_available(xinfo_groups(&self.key).run(c, timeout))?.unwrap_or_default();
        Ok(groups
            .iter()
            .any(|g| *g.name == *group.as_bytes() && g.delivered < id))
    }
}
