//! The state that a lane shares with its workers and the reclaimer: its [jobs](super::jobs), and the signals about them.

use std::{
    collections::BTreeSet,
    ops::DerefMut,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{
    checkpoint::{checkpoint_fields, missed_field},
    jobs::{Confirmed, JobKey, JobTable},
};
use crate::{
    base::{
        LogThrottle, clock,
        lock::{Mutex, MutexGuard},
        log,
    },
    client::ConsumerEnv,
    consumer::{
        lane::{Gap, LaneId, LaneSpec},
        partition::{PAUSE, ReadHistory},
    },
    metrics::{LaneCounter, LaneState, Loss, PartitionTrims, TrimReason, report_loss},
    net::{
        STOP,
        signals::{DRAINED, WAKE},
    },
    wire::StreamId,
};

/// The entries a lane is processing, shared with the [`Reclaimer`](super::reclaimer::Reclaimer).
#[derive(Debug)]
pub(crate) struct InFlight {
    spec: LaneSpec,
    /// The metadata fields for the checkpoint, the ordinal and this member's loss counter.
    fields: [String; 3],
    entries: Mutex<InFlightEntries>,
    /// Counts the dropped jobs, so that a thread needs no lock to find that it has none.
    drops: AtomicU64,
    /// Trim counters, if acknowledging deletes entries.
    deleted: Option<Arc<PartitionTrims>>,
    late_throttle: Mutex<LogThrottle>,
    dropped_throttle: Mutex<LogThrottle>,
    /// Entries were claimed for this member and the lane has not read them yet.
    has_claimed: AtomicBool,
    /// A partition that this instance owns has pending entries that its lane has not received.
    strays: AtomicBool,
    /// A gap is waiting to be passed to the `on_gap` hook.
    has_missed: AtomicBool,
    missed: Mutex<Option<Gap>>,
    /// The group's last delivered ID, if the last check found it beyond the end of the stream.
    ahead: Mutex<Option<StreamId>>,
    /// The number of checkpoints still to write for the latest activity.
    checkpoints_due: AtomicU8,
}

/// No entries are claimed for a lane that has been busy with one batch for this long.
/// They would wait behind that batch while another member may be free.
const BUSY_MS: u64 = 2000;

/// Checkpoint up to twice, because acknowledgements reach the server after the in-flight set changes.
const CHECKPOINTS_PER_CHANGE: u8 = 2;

#[derive(Debug, Default)]
struct InFlightEntries {
    jobs: JobTable,
    /// Whether the lane has jobs that it has neither finished nor passed to workers.
    has_batch: bool,
    /// Whether the lane waits for an idle worker.
    is_waiting: bool,
    /// When the lane's batch was read. All times are on the coarse clock.
    since_ms: u64,
    /// When the idle time of the jobs was last reset.
    refreshed_ms: u64,
    /// When an acknowledgement was last sent.
    acked_ms: u64,
}

impl InFlightEntries {
    fn is_busy(&self) -> bool {
        self.is_waiting || self.has_batch
    }
}

impl InFlight {
    pub(super) fn new(
        env: &ConsumerEnv,
        spec: &LaneSpec,
        deleted: Option<Arc<PartitionTrims>>,
    ) -> Self {
        let [checkpoint, ordinal] = checkpoint_fields(spec.id);
        Self {
            spec: spec.clone(),
            fields: [checkpoint, ordinal, missed_field(spec.id, &env.member)],
            entries: Mutex::new(InFlightEntries {
                jobs: JobTable::new(env.settings.batch_size),
                ..InFlightEntries::default()
            }),
            drops: AtomicU64::default(),
            deleted,
            late_throttle: Mutex::default(),
            dropped_throttle: Mutex::default(),
            has_claimed: AtomicBool::default(),
            strays: AtomicBool::default(),
            has_missed: AtomicBool::default(),
            missed: Mutex::default(),
            ahead: Mutex::default(),
            checkpoints_due: AtomicU8::default(),
        }
    }

    pub(super) fn lane(&self) -> LaneId {
        self.spec.id
    }

    pub(super) fn stream(&self) -> &[u8] {
        &self.spec.key
    }

    pub(super) fn history(&self) -> &ReadHistory {
        &self.spec.partition.history
    }

    pub(super) fn checkpoints_key(&self) -> &str {
        &self.spec.checkpoints_key
    }

    pub(super) fn spec(&self) -> &LaneSpec {
        &self.spec
    }

    pub(super) fn fields(&self) -> &[String; 3] {
        &self.fields
    }

    pub(super) fn has_signal(&self, signals: u32) -> bool {
        self.spec.interrupt.bits() & signals != 0
    }

    pub(super) fn can_read(&self) -> bool {
        !self.spec.stats.cannot_read()
    }

    /// Returns `true` if the lane could process claimed entries now. Otherwise they are left for other members.
    pub(super) fn can_take_more(&self) -> bool {
        if self.has_signal(PAUSE | STOP | DRAINED) || !self.can_read() {
            return false;
        }
        let entries = self.entries.lock();
        !entries.is_busy() || clock::coarse_ms().saturating_sub(entries.since_ms) < BUSY_MS
    }

    /// Locks the table.
    #[inline]
    pub(super) fn jobs(&self) -> impl DerefMut<Target = JobTable> {
        MutexGuard::map(self.entries.lock(), |all| &all.jobs, |all| &mut all.jobs)
    }

    /// Starts the lane's batch; see [`JobTable::register`].
    pub(super) fn start_batch(
        &self,
        open: impl ExactSizeIterator<Item = StreamId>,
        done: impl Iterator<Item = StreamId>,
    ) -> u64 {
        let mut entries = self.entries.lock();
        entries.has_batch = open.len() > 0;
        entries.since_ms = clock::coarse_ms();
        // With older jobs in the table, steady reads would otherwise postpone their keep-alive indefinitely.
        if entries.jobs.is_empty() {
            entries.refreshed_ms = entries.since_ms;
        }

        self.checkpoints_due.store(CHECKPOINTS_PER_CHANGE, Relaxed);
        let read = entries.jobs.register(open, done);
        if entries.jobs.take_has_replaced() {
            self.drops.fetch_add(1, Relaxed);
        }
        read
    }

    pub(super) fn end_batch(&self) {
        self.entries.lock().has_batch = false;
    }

    pub(super) fn set_waiting(&self, is_waiting: bool) {
        self.entries.lock().is_waiting = is_waiting;
    }

    /// Returns how long ago the lane read its batch, if jobs of it are waiting. A single job may be in a long call.
    pub(super) fn waiting_for(&self) -> Option<Duration> {
        let is_paused = self.spec.stats.state() == LaneState::Paused;
        let entries = self.entries.lock();
        let has_waiting = entries.has_batch && (is_paused || entries.jobs.count_open() > 1);
        let age_ms = clock::coarse_ms().saturating_sub(entries.since_ms);
        has_waiting.then(|| Duration::from_millis(age_ms))
    }

    /// Returns the IDs of all jobs.
    pub(super) fn ids(&self) -> BTreeSet<StreamId> {
        self.jobs().keys().map(|job| job.id).collect()
    }

    /// See [`JobTable::release`].
    pub(super) fn release(&self, jobs: impl Iterator<Item = JobKey>) {
        self.jobs().release(jobs);
        self.checkpoints_due.store(CHECKPOINTS_PER_CHANGE, Relaxed);
    }

    /// Returns `true` if jobs are done, and no acknowledgement was sent for `interval_ms`.
    pub(super) fn is_ack_due(&self, interval_ms: u64) -> bool {
        let entries = self.entries.lock();
        clock::coarse_ms() >= entries.acked_ms + interval_ms && entries.jobs.count_done() > 0
    }

    /// See [`JobTable::start_ack`].
    pub(super) fn start_ack(&self, sent: &mut Vec<JobKey>, max: usize) {
        let mut entries = self.entries.lock();
        entries.jobs.start_ack(sent, max);
        if !sent.is_empty() {
            entries.acked_ms = clock::coarse_ms();
        }
    }

    pub(super) fn confirm_ack(&self, sent: &[JobKey]) -> Confirmed {
        self.checkpoints_due.store(CHECKPOINTS_PER_CHANGE, Relaxed);
        self.jobs().confirm_ack(sent)
    }

    /// Counts acknowledged entries, also as trimmed under `AckDelete::Immediate`.
    pub(super) fn count_acked(&self, env: &ConsumerEnv, acked: u64) {
        self.spec.stats.add_shared(LaneCounter::Acked, acked);
        if let Some(deleted) = &self.deleted
            && acked > 0
            && env.cleanup.deletes_on_ack()
        {
            deleted.add(TrimReason::Ack, acked);
        }
    }

    /// Counts and logs processed entries that this member no longer owned.
    #[cold]
    pub(super) fn report_late(&self, late: u64, first: Option<StreamId>) {
        let first = first.map_or("unknown".into(), |id| id.to_string());
        self.spec.stats.add_shared(LaneCounter::LateAcks, late);
        log::warn_throttled!(
            self.late_throttle.lock(),
            "another member claimed messages that were processed here, so they are \
                 processed twice (event=ack_too_late {} count={late} first={first}){suppressed}; \
                 check for pauses of this process and for network faults",
            self.spec
        );
    }

    /// Prevents further calls for a job that this member no longer owns.
    pub(super) fn drop_job(&self, job: JobKey) {
        self.jobs().record_dropped(job);
        self.drops.fetch_add(1, Relaxed);
    }

    /// Returns a number that grows whenever a job is [dropped](Self::drop_job), or replaced by a later read.
    #[inline]
    pub(super) fn drops(&self) -> u64 {
        self.drops.load(Relaxed)
    }

    #[cold]
    pub(super) fn report_dropped(&self, first: StreamId) {
        log::throttled!(
            log::Level::Info,
            self.dropped_throttle.lock(),
            "abandoned messages that were dropped by a reset or claimed by another member \
             ({} first={first}){suppressed}",
            self.spec
        );
    }

    /// Returns `true` if the lane is waiting for new entries, and so cannot miss any.
    pub(super) fn is_idle(&self) -> bool {
        self.spec.stats.state() == LaneState::Running && !self.entries.lock().is_busy()
    }

    /// Returns all jobs in ascending order, if their idle time has not been reset for `ms`.
    pub(super) fn older_than(&self, ms: u64) -> Vec<JobKey> {
        let entries = self.entries.lock();
        if clock::coarse_ms() < entries.refreshed_ms + ms {
            return Vec::new();
        }
        entries.jobs.keys().collect()
    }

    /// Records that the idle time was reset at `at_ms` on the coarse clock.
    pub(super) fn record_refresh(&self, at_ms: u64) {
        let mut entries = self.entries.lock();
        entries.refreshed_ms = entries.refreshed_ms.max(at_ms);
    }

    pub(super) fn ahead(&self) -> Option<StreamId> {
        *self.ahead.lock()
    }

    pub(super) fn set_ahead(&self, delivered: Option<StreamId>) {
        *self.ahead.lock() = delivered;
        if delivered.is_some() {
            self.wake();
        }
    }

    /// Ends the lane's idle read.
    pub(super) fn wake(&self) {
        self.spec.interrupt.set(WAKE);
    }

    /// Returns and clears the number of checkpoints to write. Later activity sets it again.
    pub(super) fn take_due_checkpoints(&self) -> u8 {
        self.checkpoints_due.swap(0, Relaxed)
    }

    /// Keeps at least `count` checkpoints due.
    pub(super) fn require_checkpoints(&self, count: u8) {
        self.checkpoints_due.fetch_max(count, Relaxed);
    }

    /// Makes the lane read its pending entries before new ones.
    pub(super) fn signal_claimed(&self) {
        self.has_claimed.store(true, Relaxed);
        self.wake();
    }

    /// Counts and logs a loss in the lane's stream.
    pub(super) fn report_loss(&self, loss: Loss<'_>) {
        report_loss(loss, Some(&self.spec.stats), &self.spec);
    }

    /// Counts and logs messages trimmed before delivery, even while the lane is busy.
    #[cold]
    pub(super) fn record_gap(&self, gap: Gap) {
        self.report_loss(Loss::Gap(&gap));
        let mut missed = self.missed.lock();
        // Merge gaps that the busy lane has not collected yet.
        let earlier = missed.take();
        *missed = Some(earlier.map_or(gap.clone(), |earlier| earlier.merge(gap)));
        self.has_missed.store(true, Relaxed);
        self.wake();
    }

    /// Takes the gap to pass to the `on_gap` hook.
    pub(super) fn take_gap(&self) -> Option<Gap> {
        if !self.has_missed.load(Relaxed) || !self.has_missed.swap(false, Relaxed) {
            return None;
        }
        self.missed.lock().take()
    }

    /// Returns and clears the flag set by [`signal_claimed`](Self::signal_claimed).
    pub(super) fn take_claimed(&self) -> bool {
        self.has_claimed.load(Relaxed) && self.has_claimed.swap(false, Relaxed)
    }

    /// Makes the lane claim other members' pending entries in its partition, and reread its own.
    pub(super) fn signal_strays(&self) {
        self.strays.store(true, Relaxed);
        self.wake();
    }

    /// Returns and clears the flag set by [`signal_strays`](Self::signal_strays).
    pub(super) fn take_strays(&self) -> bool {
        self.strays.load(Relaxed) && self.strays.swap(false, Relaxed)
    }
}
