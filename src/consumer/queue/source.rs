//! Reads a stream as a member of a consumer group: first its pending entries, then new ones.
//!
//! An idle read is cancelled by closing its socket. If the close does not reach Redis, that read can still receive
//! entries. The lane therefore rereads its pending entries once the read has timed out, and until then a leased queue
//! checks for older ones before each batch.

use std::{
    cell::RefCell,
    mem,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use super::{
    context::{GroupContext, LaneStream},
    deliveries::DeliveryInfo,
    gap_check::{CheckScope, GapCheckSchedule, apply_check, check_group, encode_check},
    in_flight::InFlight,
    pool::JobSender,
    processed_ids::ProcessedIds,
    read_limit::ReadLimit,
    recovery::{recover_group, resolve_ahead},
    retry_router::RetryRouter,
    retry_stream::move_due_retries,
    tracker::AckTracker,
    xclaim::{ClaimedEntries, claim_pending},
};
use crate::{
    base::{LogThrottle, clock, log},
    config::OnError,
    consumer::{
        lane::{
            Control, Dispatcher, FetchResult, Fetched, FetchedBatch, Fetcher, Interruption,
            LaneContext, LaneId, LaneSpec, Source, Step, Tracker, WorkerPool, poll_signals,
        },
        partition::CHECK_INTERVAL,
    },
    error::{Error, Result},
    message::{Prefix, SkipReason},
    metrics::{Cause, Fault, LaneState, Loss},
    net::{
        commands::{self, is_group_missing},
        scripts::EvalMode,
        signals::{DRAINED, LOST},
    },
    wire::StreamId,
};

/// Limits how often an idle retry lane checks for retries that were scheduled during its read.
const MIN_RETRY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Limits how late a retry starts if it is scheduled during a read of the retry lane.
const MAX_RETRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Decides what the lane of a queue reads, and registers the entries as jobs.
pub(crate) struct GroupSource {
    group: Arc<GroupContext>,
    lane: LaneId,
    fetcher: Fetcher,
    tracker: AckTracker,
    in_flight: Arc<InFlight>,
    processed: Rc<RefCell<ProcessedIds>>,
    /// Until this time, the server may still deliver entries to a read on a lost connection.
    lost_read_end: Option<Instant>,
    retry_move_throttle: LogThrottle,
    read_limit: Arc<ReadLimit>,
    /// Set for a lane whose messages are processed by workers. Their jobs continue during a rebuild.
    pool: Option<JobSender>,
    session: Session,
}

/// The state that an interruption invalidates. It starts with a new connection, and therefore with the pending entries.
#[derive(Default)]
struct Session {
    gap_checks: GapCheckSchedule,
    /// Whether this member's pending entries must be read before new ones.
    must_read_pending: bool,
    /// Under leases: whether the next new entries could overtake those of a lost read.
    must_check_order: bool,
    /// Under leases: whether the previous owners' pending entries have been claimed.
    has_claimed: bool,
    retry_router: RetryRouter,
    /// The instance's number of scheduled retries when the waiting ones were last found to be below the limit.
    checked_retries: u64,
}

impl GroupSource {
    /// Returns a factory that creates the source at lane start and after each panic.
    pub(crate) fn factory(
        group: &Arc<GroupContext>,
        spec: &LaneSpec,
        pool: Option<&Arc<WorkerPool>>,
    ) -> impl FnMut(&LaneContext<'_>) -> Self {
        // Survives restarts, so that processed messages are not handled twice.
        let processed = Rc::default();
        move |cx| {
            let in_flight = group.lanes.join(group, spec);
            let read_limit = Arc::default();
            Self {
                fetcher: Fetcher::for_lane(cx),
                group: Arc::clone(group),
                lane: spec.id,
                tracker: AckTracker::new(group, &in_flight),
                pool: pool.map(|pool| JobSender::new(pool, group, spec, &in_flight, &read_limit)),
                in_flight,
                processed: Rc::clone(&processed),
                lost_read_end: None,
                retry_move_throttle: LogThrottle::default(),
                read_limit,
                session: Session::default(),
            }
        }
    }

    fn release_worker(&mut self) {
        if let Some(pool) = &mut self.pool {
            pool.workers.release_reservation();
        }
    }

    /// Blocks while too many retries are waiting. If they cannot be counted, the next read reports the outage.
    #[cold]
    fn wait_for_retries(&mut self, cx: &mut LaneContext<'_>, scheduled: u64) -> Step {
        let control = cx.control;
        let limit = control.settings().retry_max_waiting;
        let timeout = control.env().timeout;
        while cx.io.is_connected() && !cx.io.is_outstanding() {
            let connection = cx.io.connection("count retries");
            match connection.and_then(|c| self.group.count_retries(c, timeout)) {
                Ok((waiting, exceeds_budget)) if waiting >= limit || exceeds_budget => {
                    let reason = format!(
                        "{waiting} retries are waiting; the limit is {limit}, or a tenth of maxmemory"
                    );
                    control
                        .stats()
                        .block(Fault::new(Cause::Failing, None, reason));
                    control.sleep(MIN_RETRY_CHECK_INTERVAL);
                    poll_signals(&mut self.tracker, cx)?;
                }
                Ok(_) => {
                    self.session.checked_retries = scheduled;
                    break;
                }
                Err(e) => {
                    log::debug!("cannot count retries: {e} ({control})");
                    cx.io.disconnect_if_broken(&e);
                    break;
                }
            }
        }

        Ok(())
    }

    /// Reads this member's pending entries if there may be any, otherwise new ones.
    fn read(&mut self, cx: &mut LaneContext<'_>, batch: &mut FetchedBatch) -> Result<FetchResult> {
        self.tracker.connect(cx)?;
        if self.tracker.take_reconnected() {
            // Entries in a lost reply are pending for this member but were never received.
            self.session.must_read_pending = true;
            self.session.must_check_order =
                self.group.lease.is_some() && self.lane != LaneId::Retry;
            self.session.gap_checks = GapCheckSchedule::default();
        }

        if !cx.io.is_outstanding() {
            self.prepare_read(cx)?;
            self.ack_and_request(cx, batch)?;
        }

        let was_reading_pending = self.fetcher.is_reading_pending();
        let sent_acks = self.tracker.acks.is_outstanding();
        let sent_check = self.session.gap_checks.sent;
        let before = usize::from(sent_acks) + usize::from(sent_check);
        let acks = &mut self.tracker.acks;

        let fetched = self
            .fetcher
            .receive(cx.io, batch, before, None, |nth, reply| {
                if !sent_acks || nth > 0 {
                    return apply_check(&self.group, &self.in_flight, reply);
                }
                acks.apply_reply(reply)
            });
        self.report_gap(cx.control);

        match fetched {
            // No pending entries remain, so read new ones.
            Ok(FetchResult::Empty) if was_reading_pending => self.read(cx, batch),
            fetched => fetched,
        }
    }

    /// Makes the requests that need their own round trip before a read. Usually there are none.
    fn prepare_read(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let control = cx.control;
        self.session.has_claimed &= !self.in_flight.take_strays();
        if self.tracker.deliveries.has_abandoned() {
            let connection = cx.io.connection("set delivery counts")?;
            self.tracker
                .deliveries
                .store_abandoned(connection, control)?;
        }

        if !self.session.gap_checks.has_checkpoint || self.in_flight.ahead().is_some() {
            self.initial_check(cx)?;
        }

        let has_ended = self.lost_read_end.take_if(|end| *end <= clock::now());
        let mut max_block = self.lost_read_end.map_or(Duration::MAX, clock::until);
        if self.lane == LaneId::Retry {
            let throttle = &mut self.retry_move_throttle;
            let next_due = move_due_retries(cx, throttle)?;
            max_block = next_due
                .unwrap_or(max_block)
                .clamp(Duration::from_millis(1), MAX_RETRY_CHECK_INTERVAL);

            if control.settings().on_error == OnError::Retry {
                // A retry that is scheduled during the read is then not due before the read ends.
                max_block = max_block.min(
                    control
                        .settings()
                        .retry_backoff
                        .max(MIN_RETRY_CHECK_INTERVAL),
                );
            }

            if control.resources().locks_calls {
                max_block = max_block.min(self.claim_retries(cx)?);
                self.session.retry_router.set_next_due(next_due);
            }
        } else if !self.session.has_claimed && self.group.lease.is_some() {
            self.claim_partition_pending(cx)?;
        }

        if self
            .pool
            .as_ref()
            .is_some_and(|pool| pool.workers.has_reservation())
        {
            max_block = Duration::ZERO;
        }

        self.fetcher.set_max_block(max_block);
        self.session.must_read_pending |= self.in_flight.take_claimed() || has_ended.is_some();
        if self.session.must_read_pending || !self.tracker.acks.can_pipeline() {
            // Acknowledge first, so that processed entries do not split the reread.
            self.tracker.acks.flush(cx)?;
        }
        if self.session.must_read_pending && !self.fetcher.is_reading_pending() {
            self.session.must_read_pending = false;
            self.fetcher.reread_pending();
        }

        if self.fetcher.is_reading_pending() {
            return self.tracker.deliveries.prepare_reread(
                &mut self.fetcher,
                cx,
                &self.in_flight.ids(),
            );
        }
        let idle_workers = self.pool.as_ref().map_or(0, |pool| pool.workers.share());
        self.fetcher
            .set_max_count(self.read_limit.get().max(idle_workers));
        Ok(())
    }

    /// Sends the acknowledgements, a gap check if one is due, and the read, in one write.
    fn ack_and_request(&mut self, cx: &mut LaneContext<'_>, batch: &FetchedBatch) -> Result<()> {
        let average_size = batch.bytes().len() / batch.records().len().max(1);
        self.session.gap_checks.next(cx.control, average_size);
        let acks = &mut self.tracker.acks;
        acks.start_pipelined_request();

        let is_brief = acks.is_outstanding() || !cx.control.has_just_caught_up();
        self.fetcher.request(cx.io, is_brief, |out| {
            if acks.is_outstanding() {
                acks.encode(EvalMode::EvalSha, out);
            }

            if self.session.gap_checks.sent {
                encode_check(
                    &self.group,
                    EvalMode::EvalSha,
                    out,
                    &self.in_flight,
                    CheckScope::Gaps,
                );
            }
        })
    }

    /// Writes a checkpoint once per connection, which also caches the script for pipelined gap checks.
    fn initial_check(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let connection = cx.io.connection("check the group")?;
        check_group(&self.group, connection, &self.in_flight, CheckScope::All)?;
        self.session.gap_checks.has_checkpoint = true;
        let deletion = cx.control.spec().partition.group.lock().deletion.take();
        if let Some(gap) = deletion {
            cx.control.call_gap_hook(&gap);
        }
        if let Some(delivered) = self.in_flight.ahead() {
            let connection = cx.io.connection("check the group")?;
            resolve_ahead(
                &self.group,
                connection,
                cx.control,
                &self.in_flight,
                delivered,
            )?;
        }
        Ok(())
    }

    /// After acquiring a partition's lease, claims all other members' pending entries in it.
    fn claim_partition_pending(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let control = cx.control;
        let source = LaneStream {
            lane: self.lane,
            stream: control.key(),
        };
        let connection = cx.io.connection("claim pending messages")?;
        let mut all = ClaimedEntries::default();
        let taken = claim_pending(connection, &self.group, source, "", usize::MAX, &mut all);

        if all.entries > 0 {
            log::info!(
                "claimed pending messages of previous owners ({control} \
                 count={})",
                all.entries
            );
        }

        control.report_loss(Loss::Pending(&all.deleted));
        self.session.must_read_pending = true;
        taken?;
        self.session.has_claimed = true;
        Ok(())
    }

    /// Claims retries that wait for this instance. Returns how long the next read may block.
    fn claim_retries(&mut self, cx: &mut LaneContext<'_>) -> Result<Duration> {
        if self.session.must_read_pending || self.fetcher.is_reading_pending() {
            return Ok(Duration::ZERO);
        }
        let router = &mut self.session.retry_router;
        let mut claimed = ClaimedEntries::default();
        let max_block = router.claim(&self.group, cx, &mut claimed);
        self.session.must_read_pending = router.has_claimed(); // Even a failed request may have claimed entries.
        cx.control.report_loss(Loss::Pending(&claimed.deleted));
        max_block
    }

    /// Recreates the group after `e` showed that it is missing.
    #[cold]
    fn recover(&mut self, cx: &mut LaneContext<'_>, e: &Error) -> Result<()> {
        cx.io.cancel_read();
        cx.io.disconnect_if_broken(e);
        self.tracker.connect(cx)?;
        let connection = cx.io.connection("recreate the consumer group")?;

        recover_group(&self.group, connection, cx.control, e, |stream| {
            let mut processed = self.processed.borrow_mut();
            processed.extend(self.in_flight.jobs().take_finished());
            processed.prune(stream);
            cx.control.history().truncate(StreamId::MIN);
            self.session.must_read_pending = true;
            self.session.gap_checks = GapCheckSchedule::default();
        })
    }

    /// Passes any detected gap to the `on_gap` hook.
    fn report_gap(&self, control: &Control) {
        if let Some(gap) = self.in_flight.take_gap() {
            control.call_gap_hook(&gap);
        }
    }

    /// Returns `false` if a lost read may have received older entries than `batch`. The lane then rereads both.
    ///
    /// Redis serves blocked reads in order, so the first new entries on a connection are checked. So are all entries until
    /// the lost read would have timed out, because its request can arrive late.
    #[cold]
    fn check_order(&mut self, cx: &mut LaneContext<'_>, batch: &FetchedBatch) -> bool {
        let Some(first) = batch.records().first() else {
            return true;
        };
        if self.fetcher.is_reading_pending() {
            return true;
        }

        let env = cx.control.env();
        let pending = cx
            .io
            .connection("list pending entries")
            .and_then(|c| {
                commands::xpending_summary(cx.control.key(), &*env.name).run(c, env.timeout)
            })
            .inspect_err(|e| cx.io.disconnect_if_broken(e));
        let is_oldest = pending.is_ok_and(|p| p.first.is_none_or(|oldest| oldest >= first.id));
        self.session.has_claimed &= is_oldest;
        self.session.must_check_order = self.lost_read_end.is_some();
        is_oldest
    }

    /// Returns `true` if the batch has a retry whose partition is not available on this instance.
    fn has_retries_to_forward(&self) -> bool {
        let is_elsewhere =
            |info: &DeliveryInfo| !self.group.partitions.is_available(info.origin.partition);
        self.group.routes_retries(self.lane)
            && self
                .tracker
                .deliveries
                .batch_info()
                .iter()
                .any(is_elsewhere)
    }

    /// Counts a reread batch, or empties one that must not be delivered here.
    fn start_batch(&mut self, cx: &mut LaneContext<'_>, batch: &mut FetchedBatch) {
        // Forward the whole batch, so that the other instances do not wait for this one's handler.
        let mut must_abandon = self.has_retries_to_forward();
        if !must_abandon && self.session.must_check_order {
            must_abandon = !self.check_order(cx, batch);
        }
        if must_abandon {
            self.release_batch(batch, cx.control);
            let (_, records) = batch.records_mut();
            records.clear();
        } else if self.tracker.deliveries.is_reread() {
            let deliveries = &mut self.tracker.deliveries;
            deliveries.count_reread(cx, batch.records());
        }
    }

    fn release_batch(&mut self, batch: &FetchedBatch, control: &Control) {
        self.release_worker();
        self.in_flight.end_batch();
        self.tracker.end_batch(batch, control);
    }
}

/// Blocks until workers have taken every job of the batch.
fn offer_to_workers(
    pool: &mut JobSender,
    tracker: &mut AckTracker,
    cx: &mut LaneContext<'_>,
    batch: &FetchedBatch,
) -> Step {
    pool.load(batch, tracker, cx.control);
    loop {
        let taken = pool.offer(cx.control);
        tracker.deliveries.advance(taken); // The workers track these entries.
        if taken == batch.records().len() {
            return Ok(());
        }
        poll_signals(tracker, cx)?;
    }
}

impl Source for GroupSource {
    fn fetcher(&mut self) -> &mut Fetcher {
        &mut self.fetcher
    }

    fn tracker(&mut self) -> &mut impl Tracker {
        &mut self.tracker
    }

    fn prepare(&mut self, cx: &mut LaneContext<'_>, dispatcher: &mut Dispatcher) -> Step<bool> {
        let control = cx.control;
        // No other member can read a leased partition.
        if dispatcher.takes_batches() || self.group.lease.is_some() {
            self.read_limit.disable();
        }

        // Only a read can end another state. The reclaimer acknowledges the finished jobs meanwhile.
        while control.has_signal(DRAINED) && control.stats().state() == LaneState::Running {
            self.release_worker();
            control.sleep(CHECK_INTERVAL);
            poll_signals(&mut self.tracker, cx)?;
        }

        let scheduled = self.group.scheduled_retries.load(Relaxed);
        if scheduled != self.session.checked_retries && self.lane != LaneId::Retry {
            self.wait_for_retries(cx, scheduled)?;
        }

        // A starting or failing lane reads at once, because only a read can update its state.
        while let Some(pool) = &mut self.pool
            && control.stats().state() == LaneState::Running
        {
            if pool.wait_for_worker(control) {
                break;
            }
            poll_signals(&mut self.tracker, cx)?;
        }

        Ok(true)
    }

    fn fetch(&mut self, cx: &mut LaneContext<'_>, batch: &mut FetchedBatch) -> Result<Fetched> {
        let result = self.read(cx, batch);
        // If the reply has not confirmed the acknowledgement, no later request would include its jobs.
        self.tracker.acks.abort_request();

        let is_full = matches!(result, Ok(FetchResult::Entries { full: true }));
        self.read_limit.record_read(batch.index().read(), is_full);
        if let Some(pool) = &mut self.pool {
            pool.has_backlog = is_full;
        }
        if !matches!(result, Ok(FetchResult::Entries { .. })) {
            self.release_worker();
        }

        match result {
            // Prefetched entries would accumulate idle time and could be claimed.
            Ok(FetchResult::Entries { .. }) => return Ok(Fetched::Batch { prefetch: false }),
            Ok(FetchResult::Empty) => {}
            Err(e) if is_group_missing(&e) => self.recover(cx, &e)?,
            Err(e) => {
                self.lost_read_end = Some(clock::after(cx.control.env().idle_timeout()));
                self.group.check_lease_error(&e);
                return Err(e);
            }
        }

        Ok(Fetched::Empty {
            is_caught_up: !self.session.must_read_pending && self.in_flight.ahead().is_none(),
            is_busy: false,
        })
    }

    /// Adds the entries to the table of jobs. Those that need no delivery are done at once.
    fn on_read(&mut self, cx: &mut LaneContext<'_>, batch: &mut FetchedBatch) {
        let mut processed = Vec::new(); // Usually stays empty and does not allocate.
        let (_, records) = batch.records_mut();
        self.processed
            .borrow_mut()
            .filter(records, |id| processed.push(id));

        if self.fetcher.is_reading_pending() {
            let is_truncated = self.tracker.deliveries.truncate_at_unknown_count(cx, batch);
            if is_truncated {
                self.session.must_read_pending = true;
                self.fetcher.reread_pending();
            }
        }

        let deliveries = &mut self.tracker.deliveries;
        deliveries.start_batch(batch, self.lane, self.fetcher.is_reading_pending());
        let records = batch.records();
        let open = (0..records.len()).map(|i| deliveries.entry_id(records, i));
        let skipped = batch.index().skipped().iter();
        let done = skipped.clone().map(|(id, _)| *id).chain(processed);
        let read = self.in_flight.start_batch(open, done);
        self.tracker.start_batch(read, records);
        if self.fetcher.is_reading_pending() {
            self.tracker.record_prior_deliveries();
        }

        let deleted = skipped.filter(|(_, reason)| *reason == SkipReason::Deleted);
        let deleted: Vec<_> = deleted.map(|(id, _)| *id).collect();
        cx.control.report_loss(Loss::Pending(&deleted));
    }

    fn shorten_batch(&mut self, batch: &mut FetchedBatch, kept: Prefix) {
        let records = batch.records();
        let len = records.partition_point(|record| Some(record.id) <= kept.last);
        self.tracker.abandon_from(records, len);
        batch.truncate(kept);

        self.session.must_read_pending = true;
        if self.fetcher.is_reading_pending() {
            self.fetcher.reread_pending();
        }
    }

    fn deliver(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        dispatcher: &mut Dispatcher,
    ) -> Step {
        self.start_batch(cx, batch);
        let started = clock::now();
        match &mut self.pool {
            Some(pool) => offer_to_workers(pool, &mut self.tracker, cx, batch)?,
            None => dispatcher.deliver(&mut self.tracker, cx, batch)?,
        }

        // Workers record their own time.
        if self.pool.is_none() || batch.records().is_empty() {
            self.read_limit
                .record_work(batch.index().read(), started.elapsed());
        }
        self.release_batch(batch, cx.control);
        Ok(())
    }

    fn before_pause(&mut self, _: &mut LaneContext<'_>) {
        self.release_worker();
    }

    fn close(&mut self, cx: &mut LaneContext<'_>, batch: &FetchedBatch, cause: &Interruption) {
        let control = cx.control;
        self.release_batch(batch, control);
        // Shared streams are not fenced, so processed entries can still be acknowledged without a lease.
        let is_shared = self.group.lease.is_none() || self.lane == LaneId::Retry;
        match cause {
            Interruption::Exit(_) if control.has_signal(LOST) => {
                let unacked = self.in_flight.jobs().take_finished();
                if !unacked.is_empty() {
                    control
                        .env()
                        .counters
                        .record_uncommitted(self.lane.number());
                }
                self.tracker.return_jobs(cx, batch);
            }
            Interruption::Exit(_) => {
                self.report_gap(control);
                if let Some(pool) = self.pool.take() {
                    // The running calls can take long. The reclaimer acknowledges until the last one has returned.
                    self.tracker.return_jobs(cx, batch);
                    drop(pool);
                }
                self.tracker.acks.flush_on_stop(cx);
                self.tracker.return_jobs(cx, batch);
            }
            // Other members may be about to claim the jobs, so do not wait for the reclaimer.
            Interruption::LeaseExpired if is_shared && self.in_flight.is_ack_due(0) => {
                let connected = self.tracker.connect(cx);
                if let Err(e) = connected.and_then(|()| self.tracker.acks.flush(cx)) {
                    log::debug!("acknowledgement deferred: {e} ({control})");
                }
            }
            _ => {}
        }
    }

    fn rebuild(&mut self, cx: &LaneContext<'_>, _: &FetchedBatch, common: Option<StreamId>) {
        self.fetcher = Fetcher::for_lane(cx);
        self.session = Session::default();
        if let Some(common) = common {
            // The new server may have assigned the remembered IDs to other messages.
            let discarded = self.in_flight.jobs().invalidate();
            let earlier = mem::replace(
                &mut self.tracker,
                AckTracker::new(&self.group, &self.in_flight),
            );
            self.tracker
                .deliveries
                .rewind(earlier.deliveries, discarded, common);
            self.processed.take();
            cx.control
                .spec()
                .partition
                .group
                .lock()
                .limit_checkpoint(common);
        }
    }

    fn close_rebuilt(&mut self, cx: &LaneContext<'_>, batch: &FetchedBatch) {
        self.tracker.return_jobs(cx, batch);
    }

    fn on_fetch_error(&mut self, _: &Control, _: &Error) -> Option<LaneState> {
        self.in_flight.ahead().map(|_| LaneState::Ahead)
    }
}

impl Drop for GroupSource {
    fn drop(&mut self) {
        // Waits for the workers, whose entries the reclaimer must keep refreshing.
        drop(self.pool.take());
        self.processed
            .borrow_mut()
            .extend(self.in_flight.jobs().take_finished());
        self.group.lanes.leave(&self.in_flight);
    }
}
