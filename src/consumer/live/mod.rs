//! What `ordered::live` adds to a lane: it knows when it is loaded, and can start with the latest message per key.
//!
//! - `status`: whether each partition is loaded. The consumer's handle waits for it.
//! - `backlog`: finds out when a lane has read the messages that its stream held, and whether it got them all.
//! - `snapshot`: delivers the values of a partition's index. `scanner` reads them, and `page` turns them into a batch.
//! - `known_keys`: the message that the handler has for each key, so that it never receives an older one.
//! - `cross_check`: makes a lane scan again if another may have missed a deletion of its keys.
//! - `failed_keys`: the keys whose latest message the handler has not processed.
//! - `freshness`: the time up to which the handler has every message. `prober` supplies its evidence.

mod backlog;
mod cross_check;
mod failed_keys;
mod freshness;
mod known_keys;
mod page;
mod prober;
mod scanner;
mod snapshot;
mod status;

use std::{
    mem,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use self::{
    backlog::Backlog,
    cross_check::CrossCheck,
    failed_keys::FailedMessage,
    freshness::{Freshness, Handled, PartitionFreshness, Probe},
    known_keys::{KnownKeys, Reload},
    snapshot::Snapshot,
};
use crate::{
    base::{clock, lock::Mutex, unwind},
    client::{ConsumerEnv, MAX_BRIEF_BLOCK},
    config::StartFrom,
    consumer::{
        lane::{
            Control, Cursor, FetchResult, FetchedBatch, Gap, Interruption, LaneContext, LaneExit,
            LaneIo, LaneSpec, Oversized,
        },
        partition::{CHECK_INTERVAL, ReadPosition},
        positions::Offsets,
    },
    error::{Error, Result},
    handler::Failure,
    metrics::LaneCounter,
    net::{Connection, commands::StreamInfo},
    wire::Position,
};

pub(crate) use self::{prober::run_prober, status::LoadStatus};

/// How long a read blocks while workers have the last messages of the backlog. The lane follows them between reads.
const WORKERS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A lane that has finished a load waits for the others between its reads, because they cannot end a blocked read.
/// After the maximum, it blocks in its reads again.
const WAIT_FOR_OTHERS: Duration = Duration::from_millis(10);
const MAX_WAIT_FOR_OTHERS_MS: u64 = 1000;

/// The state that the lanes of a live reader share.
pub(crate) struct LiveReader {
    pub(crate) status: LoadStatus,
    /// By partition, the end of its stream when the reader started, if that is known.
    ends: Vec<Option<ReadPosition>>,
    /// Set for [`StartFrom::LatestPerKey`].
    keys: Option<Arc<KnownKeys>>,
    cross_check: Arc<CrossCheck>,
    freshness: Freshness,
}

impl LiveReader {
    /// Reads the ends of the streams, if the reader starts before them.
    pub(super) fn start(
        connection: &mut Connection,
        env: &ConsumerEnv,
        streams: &[Box<[u8]>],
    ) -> Result<Self> {
        let has_backlog =
            env.settings.start_after.is_some() || env.settings.start_from != StartFrom::Now;
        let is_latest = env.settings.start_from == StartFrom::LatestPerKey;

        let mut ends = Vec::new();
        if has_backlog && !is_latest {
            // After an error, the lane tries again and reports it.
            let infos = match StreamInfo::each_without_bodies(connection, streams, env.timeout) {
                Err(e) if e.is_node_failure() => Vec::new(),
                infos => infos?,
            };
            ends.extend(
                infos
                    .iter()
                    .map(|info| info.as_ref().ok().map(backlog::end_of)),
            );
        }
        Ok(Self {
            status: LoadStatus::new(if has_backlog { streams.len() } else { 0 }),
            ends,
            keys: is_latest.then(|| Arc::new(KnownKeys::new(streams.len()))),
            cross_check: Arc::new(CrossCheck::new(streams.len())),
            freshness: Freshness::default(),
        })
    }

    /// See [`Consumer::current_as_of`](crate::Consumer::current_as_of). The first call runs `start_prober`.
    pub(crate) fn current_as_of(
        &self,
        start_prober: impl FnOnce() -> Result<()>,
    ) -> Result<Option<Instant>> {
        if !self.freshness.is_active() && !self.freshness.set_active(true) {
            start_prober().inspect_err(|_| _ = self.freshness.set_active(false))?;
        }

        // A lane records a failure before it passes that message.
        let time = self.freshness.get();
        Ok(time.filter(|_| self.status.is_loaded()))
    }

    fn add_probes(&self, probes: Vec<Probe>) {
        let time = self.freshness.add_probes(probes);
        // After a scan, one lane's time also depends on the others.
        if self.cross_check.is_settled() {
            self.freshness.advance(time);
        }
    }
}

/// What the lane does next.
pub(super) enum LiveStep {
    Read,
    /// Like `Read`, but the cursor has moved, so earlier checks of the stream no longer apply.
    ReadAfterSeek,
    /// The batch has messages that are not from the stream, and must not move the position.
    DeliverPage,
}

/// The part of one lane that only a live reader has.
pub(super) struct LiveLane {
    reader: Arc<LiveReader>,
    partition: u32,
    /// Set during a load.
    backlog: Option<Backlog>,
    /// Why the last load is incomplete.
    problem: Option<String>,
    /// Set while that result awaits the [`CrossCheck`]: the end of the load, on the coarse clock.
    unchecked_since_ms: Option<u64>,
    /// While a failed message holds the partition: the index in the batch after that message.
    held_until: Option<usize>,
    snapshot: Option<Snapshot>,
    freshness: Arc<Mutex<PartitionFreshness>>,
    /// Whether the server has lost messages during the load.
    has_rollback: bool,
    /// Whether no read has followed the end of a load.
    has_just_finished: bool,
}

impl LiveLane {
    pub(super) fn new(reader: &Arc<LiveReader>, env: &ConsumerEnv, spec: &LaneSpec) -> Self {
        let partition = spec.id.number();
        let end = reader.ends.get(partition as usize).copied().flatten();
        if reader.keys.is_some() {
            spec.stats.set_heals_gaps();
        }
        Self {
            reader: Arc::clone(reader),
            partition,
            backlog: reader
                .status
                .is_loading(partition)
                .then(|| Backlog::new(end)),
            problem: None,
            unchecked_since_ms: None,
            held_until: None,
            freshness: reader.freshness.partition(partition),
            has_rollback: false,
            has_just_finished: false,
            snapshot: reader
                .keys
                .as_ref()
                .map(|keys| Snapshot::new(keys, &reader.cross_check, env, partition)),
        }
    }

    /// Returns `true` if the lane must call [`step`](Self::step) before its next read, so it cannot read ahead.
    pub(super) fn has_step(&self) -> bool {
        match &self.snapshot {
            Some(snapshot) => {
                self.backlog.is_some() || self.unchecked_since_ms.is_some() || snapshot.has_step()
            }
            None => self.backlog.as_ref().is_some_and(Backlog::lacks_end),
        }
    }

    /// Returns `true` while a loss of messages would make the load incomplete.
    pub(super) fn is_reading_backlog(&self) -> bool {
        self.backlog.as_ref().is_some_and(|b| !b.is_read())
    }

    /// Returns how often to follow the workers, if they have the last messages of the load.
    pub(super) fn workers_poll_interval(&self) -> Option<Duration> {
        let is_read = self.backlog.as_ref().is_some_and(Backlog::is_read);
        (is_read && self.snapshot.is_none()).then_some(WORKERS_POLL_INTERVAL)
    }

    /// Limits `BLOCK` during a load, which must end without another message.
    pub(super) fn max_block(&self) -> Duration {
        match &self.snapshot {
            _ if self.backlog.is_some() => self.workers_poll_interval().unwrap_or(Duration::ZERO),
            Some(snapshot) if snapshot.is_requested() => Duration::ZERO,
            Some(_) if self.waits_for_others() => Duration::ZERO,
            Some(_) if self.unchecked_since_ms.is_some() => CHECK_INTERVAL,
            // The handler's values are outdated until a check finds the gap.
            Some(_) => MAX_BRIEF_BLOCK,
            // Like the first read of any lane. Until the background services have connected, only it detects silence.
            None if self.has_just_finished => MAX_BRIEF_BLOCK,
            None => Duration::MAX,
        }
    }

    fn waits_for_others(&self) -> bool {
        let is_recent = |since| clock::coarse_ms() < since + MAX_WAIT_FOR_OTHERS_MS;
        self.backlog.is_none() && self.unchecked_since_ms.is_some_and(is_recent)
    }

    /// Returns `true` if the outstanding request is for a page, which [`step`](Self::step) must receive.
    pub(super) fn awaits_page(&mut self, io: &LaneIo) -> bool {
        self.snapshot.as_mut().is_some_and(|s| s.awaits_page(io))
    }

    /// Makes the requests that precede a read. No read may be outstanding.
    #[cold]
    pub(super) fn step(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        offsets: &mut Offsets,
    ) -> Result<LiveStep> {
        if self.waits_for_others() && self.snapshot.as_ref().is_some_and(Snapshot::is_idle) {
            self.reader.cross_check.wait_for_loads(WAIT_FOR_OTHERS);
        }

        if let Some(snapshot) = &mut self.snapshot
            && !snapshot.awaits_page(cx.io)
        {
            snapshot.check_index(cx)?;
            if snapshot.due_load().is_some() {
                // The index has usually passed an end that is read first, so the load waits for no later message.
                let backlog = self.backlog.insert(Backlog::new(None));
                backlog.find_end(cx)?;

                // A reader that only lacks recent changes stays loaded, like one that lags. So does one with a new partition.
                let has_loaded = snapshot.has_loaded();
                let (start, reload) = snapshot.begin(cx)?;
                if reload == Reload::All && has_loaded {
                    self.reader.status.restart(self.partition);
                    self.unchecked_since_ms = None;
                }

                offsets.set(start.id, start.ordinal);
                offsets.seek();
                offsets.report_base(cx.control);
                return Ok(LiveStep::ReadAfterSeek);
            }

            if self.backlog.is_none()
                && let Some(end) = snapshot.begin_rescan(cx)?
            {
                self.backlog = Some(Backlog::new(Some(end)));
            }
        }

        let Some(backlog) = &mut self.backlog else {
            return Ok(LiveStep::Read);
        };
        backlog.find_end(cx)?;
        while let Some(snapshot) = &mut self.snapshot {
            if snapshot.next_page(cx, batch, backlog.is_read())? {
                return Ok(LiveStep::DeliverPage);
            }
            if !snapshot.awaits_page(cx.io) {
                break;
            }
        }
        Ok(LiveStep::Read)
    }

    /// Call after each read of the stream, before its entries are counted. `from` is the cursor before that read. Can
    /// shorten the batch, and returns the result to use.
    pub(super) fn on_read(
        &mut self,
        mut fetched: FetchResult,
        cursor: &mut Cursor,
        is_truncated: bool,
        batch: &mut FetchedBatch,
        from: ReadPosition,
    ) -> FetchResult {
        self.has_just_finished = false;
        self.on_processed(usize::MAX);
        if let Some(snapshot) = &mut self.snapshot {
            let is_full = fetched == FetchResult::Entries { full: true };
            snapshot.on_read(!is_full && !is_truncated);
        }
        if let Some(backlog) = &mut self.backlog
            && backlog.on_read(cursor, batch, from)
        {
            fetched = FetchResult::Entries { full: false };
        }
        fetched
    }

    /// Removes the messages of a read that are not newer than what the handler has for their key. `base` is the lane's ordinal
    /// before that read.
    pub(super) fn filter(
        &mut self,
        batch: &mut FetchedBatch,
        control: &Control,
        base: Option<u64>,
    ) {
        if let Some(base) = base.filter(|_| self.reader.freshness.is_active()) {
            self.freshness.lock().record_read(base, batch.records());
        }
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.filter(batch, control);
        }
    }

    /// Call when the handler has processed or skipped all messages of `batch`.
    pub(super) fn end_batch(&mut self, batch: &FetchedBatch) {
        let Some(snapshot) = &mut self.snapshot else {
            return;
        };
        let status = &self.reader.status;
        if status.has_failed_keys() {
            let id = snapshot.batch_number();
            status
                .update_failed_keys(|keys| keys.remove_handled(id, batch.bytes(), batch.records()));
        }
        snapshot.end_batch();
    }

    /// Acts on the gaps that the lane has reported, and ends the load if it is over.
    pub(super) fn update(&mut self, control: &Control, offsets: &Offsets) {
        if let Some(gap) = control.take_gap() {
            self.on_gap(&gap);
        }
        if self.backlog.is_none() && self.reader.status.needs_reload(self.partition) {
            self.reload_all();
        }

        let is_over = |backlog: &mut Backlog| {
            backlog.is_handled(offsets.position().id)
                && self.snapshot.as_ref().is_none_or(Snapshot::is_complete)
        };
        if let Some(backlog) = self.backlog.take_if(is_over) {
            self.finish(backlog.into_problem(), control);
        }

        if let Some(snapshot) = &self.snapshot {
            let is_checked = |_: &mut u64| self.reader.cross_check.covers_loads(self.partition);
            if self.unchecked_since_ms.take_if(is_checked).is_some() {
                self.reader
                    .status
                    .finish(self.partition, self.problem.clone());
            }

            let Position { id, ordinal, .. } = offsets.position();
            let head = snapshot.settled_head().filter(|_| self.backlog.is_none());
            let handled = ordinal
                .zip(head)
                .map(|(ordinal, head)| Handled { id, ordinal, head });
            self.freshness.lock().set_handled(handled);
        }
    }

    #[cold]
    fn on_gap(&mut self, gap: &Gap) {
        // Unless the server has lost messages, a gap after the backlog is one of later messages.
        // Workers can find a gap among the messages that were read.
        let is_affected = |backlog: &&mut Backlog| {
            !backlog.is_complete() || !backlog.is_handled(gap.position) || gap.is_rollback()
        };
        if let Some(backlog) = self.backlog.as_mut().filter(is_affected) {
            backlog.note_problem(gap.to_string());
            self.has_rollback |= gap.is_rollback();
        } else if gap.is_rollback() {
            self.reload_all();
        } else if let Some(snapshot) = &mut self.snapshot {
            snapshot.request(Reload::Changes);
        }
    }

    /// Ends a load, whose backlog has had this `problem`.
    #[cold]
    fn finish(&mut self, mut problem: Option<String>, control: &Control) {
        if let Some(snapshot) = &mut self.snapshot {
            // The index usually has what the stream has lost.
            let reload = if mem::take(&mut self.has_rollback) {
                Reload::All
            } else {
                Reload::Changes
            };
            if problem.is_some() && snapshot.retry(reload)
                || snapshot.due_load() == Some(Reload::All)
            {
                return;
            }
            let missed = snapshot.problem(control);
            if problem.is_some() && missed.is_none() && reload == Reload::Changes {
                snapshot.report_loss(control, None); // Neither the stream nor the index has these messages.
            }

            // A rescan does not replace the result of the load before it.
            let earlier = self.problem.take().filter(|_| snapshot.is_rescan());
            self.problem = missed.or(problem).or(earlier);
            self.unchecked_since_ms = Some(clock::coarse_ms());
            self.reader.cross_check.end_load(self.partition);
        } else {
            let skipped = control.stats().get(LaneCounter::Skipped);
            let skips =
                || format!("{skipped} messages were skipped after a failure; fix the handler");
            problem = problem.or_else(|| (skipped > 0).then(skips));
            self.reader.status.finish(self.partition, problem);
        }
        self.has_just_finished = true;
    }

    fn reload_all(&mut self) {
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.request(Reload::All);
            self.unchecked_since_ms = None;
            self.reader.status.restart(self.partition);
        }
    }

    /// Call when the lane abandons its messages. Unless it exits, it reads them again.
    pub(super) fn close(&mut self, cause: &Interruption) {
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.end_batch();
        }
        self.freshness.lock().set_handled(None);
        if let Interruption::Exit(exit) = cause {
            if self.snapshot.is_some() && !matches!(exit, LaneExit::Stopped) {
                self.reader.status.resume(self.partition); // Its keys no longer follow the topic.
            }
            self.reader.status.stop(self.partition);
            return;
        }

        if let Some(backlog) = &mut self.backlog {
            backlog.rewind();
        }
        self.reload_all();
    }
}

// A reader of the latest messages is not loaded while one of them has failed.
impl LiveLane {
    /// Records the failed messages in `range`. Unless they are skipped, they hold the partition.
    #[cold]
    pub(super) fn on_unhandled(
        &mut self,
        batch: &FetchedBatch,
        range: Range<usize>,
        failure: &Failure,
        is_skipped: bool,
    ) {
        let Some(snapshot) = &self.snapshot else {
            return;
        };
        let cause = unwind::safe_to_string(failure);
        let records = &batch.records()[range.clone()];
        if !is_skipped {
            let message = FailedMessage::new(self.partition, records[0].id, records.len(), &cause);
            return self.hold(message, range.end);
        }

        // A message without a key is not part of the table, and no later one could replace it.
        let id = snapshot.batch_number();
        for record in records.iter().filter(|record| record.key.len > 0) {
            let key = record.key.of(batch.bytes());
            let message = FailedMessage::new(self.partition, record.id, 1, &cause);
            snapshot.on_unhandled(batch.bytes(), record);
            let status = &self.reader.status;
            status.update_failed_keys(|keys| keys.insert(key, message, id, record.nth));
        }
    }

    /// A message above `max_message_bytes` holds the partition until a read succeeds.
    #[cold]
    pub(super) fn on_fetch_error(&mut self, error: &Error) {
        if let Some(Oversized { message, .. }) = error.details().filter(|_| self.snapshot.is_some())
        {
            let message = FailedMessage::new(self.partition, message.id, 1, error.message());
            self.hold(message, 0);
        }
    }

    fn hold(&mut self, message: FailedMessage, until: usize) {
        self.held_until = Some(until);
        self.reader.status.set_held(self.partition, Some(message));
    }

    /// Call when the messages before the index `end` are processed or skipped.
    pub(super) fn on_processed(&mut self, end: usize) {
        if self.held_until.take_if(|until| end >= *until).is_some() {
            self.reader.status.set_held(self.partition, None);
        }
    }

    /// Removes the messages in `range` of a page that are no longer the latest of their key. A load promises only those,
    /// unlike a read of the stream. Returns `true` if there were any.
    #[cold]
    pub(super) fn remove_obsolete(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        range: Range<usize>,
    ) -> Result<bool> {
        let Some(snapshot) = &self.snapshot else {
            return Ok(false);
        };
        if !snapshot.remove_obsolete(cx, batch, range)? {
            return Ok(false);
        }

        if let Some(backlog) = &mut self.backlog {
            backlog.forget_end(); // The load must include the newer messages.
            self.reader.status.resume(self.partition);
            self.unchecked_since_ms = None;
        }
        self.on_processed(usize::MAX);
        Ok(true)
    }
}
