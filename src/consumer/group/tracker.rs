//! Progress tracking for queue consumers, using consumer group acknowledgements.

use std::{
    cell::RefCell,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    acks::{AckBuffer, AckResult},
    context::GroupContext,
    deliveries::Deliveries,
    gap_check::{CheckScope, GapCheckSchedule, apply_check, check_group, encode_check},
    in_flight::{InFlight, LaneIdentity},
    pool::{PoolSender, WorkerPool},
    processed_ids::ProcessedIds,
    read_limit::ReadLimit,
    recovery::{recover_group, resolve_ahead},
    reject::{RejectResult, send_reject},
    retry_router::RetryRouter,
    retry_stream::move_due_retries,
    xclaim::{ClaimedEntries, claim_pending},
};
use crate::{
    commands::is_group_missing,
    config::OnError,
    consumer::lane::{
        Control, Delivery, FailedMessage, FetchResult, Fetched, Fetcher, INTERRUPTS, LaneConfig,
        LaneEvent, LaneId, LaneSpec, PAUSE, PartitionLocks, RESET, Step, StoredDeadLetter, Tracker,
        poll_signals, retry,
    },
    error::{Error, ErrorKind, Outcome, Result},
    message::{IndexEntry, SkipReason},
    metrics::{LaneCounter, LaneState, Loss},
    net::STOP,
    runtime::{LogThrottle, clock, log},
    scripts::EvalMode,
    wire::StreamId,
};

/// Delay between acknowledgement retries while paused.
const ACK_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Limits how often an idle retry lane checks for retries that were scheduled during its read.
const MIN_RETRY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Tracks the in-flight entries and acknowledgements of one lane.
pub(crate) struct AckTracker {
    group: Arc<GroupContext>,
    lane: LaneId,
    in_flight: Arc<InFlight>,
    acks: AckBuffer,
    deliveries: Deliveries,
    gap_checks: GapCheckSchedule,
    processed: Rc<RefCell<ProcessedIds>>,
    /// Whether this member's pending entries must be read before new ones.
    must_read_pending: bool,
    /// Under leases: whether the previous owners' pending entries have been claimed.
    has_claimed: bool,
    retry_move_throttle: LogThrottle,
    retry_router: RetryRouter,
    read_limit: Arc<ReadLimit>,
    batch_started: Instant,
    /// Set for a lane whose messages are processed by workers.
    pool: Option<PoolSender>,
}

impl AckTracker {
    /// Returns a factory that creates the tracker at lane start and after each panic.
    pub(crate) fn factory(
        group: &Arc<GroupContext>,
        spec: &LaneSpec,
        pool: Option<&Arc<WorkerPool>>,
    ) -> impl FnMut() -> Option<Self> {
        let identity = LaneIdentity::new(spec, &group.member.name);
        // Survives restarts, so that processed messages are not handled twice.
        let processed = Rc::default();
        move || {
            let in_flight = group.lanes.join(spec.id, &spec.key, &identity);
            let mut tracker = Self::new(group, spec.id, in_flight, Rc::clone(&processed));
            tracker.pool = pool
                .map(|pool| PoolSender::new(pool, spec, &tracker.in_flight, &tracker.read_limit));
            Some(tracker)
        }
    }

    /// Creates a tracker that only acknowledges. The lane's own tracker reads and registers the in-flight entries.
    pub(super) fn for_worker(group: &Arc<GroupContext>, spec: &LaneSpec) -> Self {
        let in_flight = InFlight::new(LaneIdentity::new(spec, &group.member.name));
        Self::new(group, spec.id, Arc::new(in_flight), Rc::default())
    }

    fn new(
        group: &Arc<GroupContext>,
        lane: LaneId,
        in_flight: Arc<InFlight>,
        processed: Rc<RefCell<ProcessedIds>>,
    ) -> Self {
        Self {
            group: Arc::clone(group),
            lane,
            in_flight,
            acks: AckBuffer::new(Arc::clone(group), lane),
            deliveries: Deliveries::new(Arc::clone(group)),
            gap_checks: GapCheckSchedule::default(),
            processed,
            must_read_pending: true,
            has_claimed: false,
            retry_move_throttle: LogThrottle::default(),
            retry_router: RetryRouter::default(),
            read_limit: Arc::default(),
            batch_started: clock::now(),
            pool: None,
        }
    }

    pub(super) fn deliveries_mut(&mut self) -> &mut Deliveries {
        &mut self.deliveries
    }

    /// Sends a worker's acknowledgements, and retries until that succeeds. Returns `false` if the lane stops first,
    /// or if they were discarded after a failover.
    pub(super) fn flush_until_stopped(&mut self, fetcher: &mut Fetcher, control: &Control) -> bool {
        if !control.has_stale_ids() {
            // The server may have closed the connection while the worker was idle, which is not an outage.
            self.acks.try_flush(fetcher, control);
        }
        while !self.acks.is_empty() {
            if control.has_stale_ids() {
                self.acks.take_all();
                return false;
            }
            if control.has_signal(STOP) {
                return false;
            }
            let connected = self.connect(fetcher, control);
            match connected.and_then(|()| self.acks.flush(fetcher, control)) {
                Ok(()) => {}
                // The lane recreates the group, which redelivers the entries.
                Err(e) if is_group_missing(&e) => drop(self.acks.take_all()),
                Err(e) => control.back_off(fetcher, &e, None),
            }
        }
        !control.has_stale_ids()
    }

    fn release_worker(&mut self) {
        if let Some(pool) = &mut self.pool {
            pool.release_reservation();
        }
    }

    /// Reads this member's pending entries if there may be any, otherwise new ones.
    fn read(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<FetchResult> {
        self.connect(fetcher, control)?;
        if !fetcher.is_outstanding() {
            self.prepare_read(fetcher, control)?;
            self.ack_and_request(fetcher, control)?;
        }
        let was_reading_pending = fetcher.is_reading_pending();
        let (sent_acks, sent_check) = (self.acks.is_in_flight(), self.gap_checks.sent);
        let before = usize::from(sent_acks) + usize::from(sent_check);
        let (mut acked, acks) = (AckResult::default(), &mut self.acks);

        let fetched = fetcher.receive(before, None, |nth, reply| {
            if !sent_acks || nth > 0 {
                return apply_check(&self.group, (self.lane, &self.in_flight), reply);
            }
            acked = acks.apply_reply(reply)?;
            Ok(())
        });
        self.acks.record(control, acked);
        self.report_gap(control);
        match fetched {
            // The server rejected a command before the read.
            Err(e)
                if !fetcher.is_confirmed()
                    && e.kind() == ErrorKind::Server
                    && !e.is_node_failure() =>
            {
                // If the gap check was the command that failed, the acknowledgement may have
                // succeeded.
                let outcome = if sent_check {
                    Outcome::Unknown
                } else {
                    e.outcome()
                };
                self.acks.abort_request(outcome);
                Err(e)
            }
            // No pending entries remain, so read new ones.
            Ok(FetchResult::Empty) if was_reading_pending => self.read(fetcher, control),
            fetched => fetched,
        }
    }

    /// Makes the requests that need their own round trip before a read. Usually there are none.
    fn prepare_read(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<()> {
        self.has_claimed &= !self.in_flight.take_strays();
        if self.deliveries.has_abandoned() {
            let connection = fetcher.connection("set delivery counts")?;
            self.deliveries.store_abandoned(connection, control)?;
        }
        if !self.gap_checks.has_checkpoint || self.in_flight.ahead().is_some() {
            self.initial_check(fetcher, control)?;
        }
        let mut max_block = Duration::MAX;
        if self.lane == LaneId::Retry {
            let throttle = &mut self.retry_move_throttle;
            let next_due = move_due_retries(&self.group.keys, fetcher, control, throttle)?;
            max_block = next_due.unwrap_or(max_block).max(Duration::from_millis(1));
            if control.config().on_error == OnError::Retry {
                // A retry that is scheduled during the read is then not due before the read ends.
                max_block =
                    max_block.min(control.config().retry.base.max(MIN_RETRY_CHECK_INTERVAL));
            }
            if let Some(locks) = &control.config().partition_locks {
                max_block = max_block.min(self.claim_retries(fetcher, control, locks)?);
                self.retry_router.set_next_due(next_due);
            }
        } else if !self.has_claimed && self.group.lease.is_some() {
            self.claim_partition_pending(fetcher, control)?;
        }
        if self.pool.as_ref().is_some_and(PoolSender::has_reservation) {
            max_block = Duration::ZERO;
        }
        fetcher.set_max_block(max_block);
        self.must_read_pending |= self.in_flight.take_claimed();
        if self.must_read_pending || !self.acks.can_pipeline() {
            // Acknowledge first, so that processed entries are not reread as pending.
            self.acks.flush(fetcher, control)?;
        }
        if self.must_read_pending && !fetcher.is_reading_pending() {
            self.must_read_pending = false;
            fetcher.reread_pending();
        }
        if fetcher.is_reading_pending() {
            return self
                .deliveries
                .prepare_reread(fetcher, control, &self.in_flight.checked_out());
        }
        let idle_workers = self.pool.as_ref().map_or(0, PoolSender::share);
        fetcher.set_max_count(self.read_limit.get().max(idle_workers));
        Ok(())
    }

    /// Sends the buffered acknowledgements, a gap check if one is due, and the read, in one write.
    fn ack_and_request(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<()> {
        let average_size = fetcher.bytes().len() / fetcher.records().len().max(1);
        self.gap_checks.next(average_size);
        fetcher.request(control.stats().state() != LaneState::Running, |out| {
            if !self.acks.is_empty() {
                self.acks.encode(EvalMode::EvalSha, out, control.key());
            }
            if self.gap_checks.sent {
                let lane = (control.key(), &*self.in_flight);
                encode_check(&self.group, EvalMode::EvalSha, out, lane, CheckScope::Gaps);
            }
        })
    }

    /// Writes a checkpoint once per connection, which also caches the script for pipelined gap checks.
    fn initial_check(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<()> {
        let connection = fetcher.connection("check the group")?;
        let lane = (self.lane, control.key(), &*self.in_flight);
        check_group(&self.group, connection, lane, CheckScope::All)?;
        self.gap_checks.has_checkpoint = true;
        if let Some(delivered) = self.in_flight.ahead() {
            let connection = fetcher.connection("check the group")?;
            resolve_ahead(&self.group, connection, control, &self.in_flight, delivered)?;
        }
        Ok(())
    }

    /// After acquiring a partition's lease, claims all other members' pending entries in it.
    fn claim_partition_pending(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<()> {
        let source = (self.lane, control.key());
        let connection = fetcher.connection("claim pending messages")?;
        let mut all = ClaimedEntries::default();
        let taken = claim_pending(connection, &self.group, source, ("", usize::MAX), &mut all);
        if all.entries > 0 {
            log::info!(
                "claimed pending messages of previous owners (event=pending_claimed {control} \
                 count={})",
                all.entries
            );
        }
        control.report_loss(Loss::Pending(&all.deleted));
        self.must_read_pending = true;
        taken?;
        self.has_claimed = true;
        Ok(())
    }

    /// Claims retries that wait for this instance. Returns how long the next read may block.
    fn claim_retries(
        &mut self,
        fetcher: &mut Fetcher,
        control: &Control,
        locks: &PartitionLocks,
    ) -> Result<Duration> {
        if self.must_read_pending || fetcher.is_reading_pending() {
            return Ok(Duration::ZERO);
        }
        let (router, mut claimed) = (&mut self.retry_router, ClaimedEntries::default());
        let max_block = router.claim(&self.group, fetcher, control, locks, &mut claimed);
        self.must_read_pending = router.has_claimed(); // Even a failed request may have claimed entries.
        control.report_loss(Loss::Pending(&claimed.deleted));
        max_block
    }

    /// Recreates the group after `e` showed that it is missing.
    #[cold]
    fn recover(&mut self, fetcher: &mut Fetcher, control: &Control, e: &Error) -> Result<()> {
        fetcher.cancel_read();
        fetcher.disconnect_if_broken(e);
        self.connect(fetcher, control)?;
        let connection = fetcher.connection("recreate the consumer group")?;
        recover_group(&self.group, connection, control, e, |stream| {
            let mut processed = self.processed.borrow_mut();
            processed.extend(self.acks.take_all());
            processed.prune(stream);
            control.spec().history.truncate(StreamId::MIN);
            self.must_read_pending = true;
        })
    }

    /// Passes any detected gap to the `on_gap` hook.
    fn report_gap(&self, control: &Control) {
        if let Some(gap) = self.in_flight.take_gap() {
            control.call_gap_hook(&gap);
        }
    }

    /// Buffers acknowledgements for the entries that need no delivery, and registers the others as in flight.
    fn start_batch(&mut self, fetcher: &mut Fetcher, control: &Control) {
        let mut deleted = Vec::new(); // Usually stays empty and does not allocate.
        for (id, reason) in fetcher.index().skipped() {
            self.acks.add(*id);
            if *reason == SkipReason::Deleted {
                deleted.push(*id);
            }
        }
        self.processed
            .borrow_mut()
            .filter(fetcher.records_mut().1, |id| self.acks.add(id));
        if fetcher.is_reading_pending()
            && self.deliveries.truncate_at_unknown_count(fetcher, control)
        {
            self.must_read_pending = true; // Flushes the acknowledgements before the next read.
            fetcher.reread_pending();
        }
        self.deliveries.start_batch(fetcher, self.lane);
        if self.lane == LaneId::Retry
            && let Some(locks) = &control.config().partition_locks
            && !(self.deliveries.history().iter()).all(|i| locks.is_available(i.origin.partition))
        {
            // Forward the whole batch, so that the other instances do not wait for this one's handler.
            self.deliveries.end_batch(fetcher.records(), control);
            fetcher.records_mut().1.clear();
        }
        let records = fetcher.records();
        self.in_flight
            .set((0..records.len()).map(|i| self.deliveries.entry_id(records, i)));
        control.report_loss(Loss::Pending(&deleted));
        self.batch_started = clock::now();
    }

    fn end_batch(&mut self, fetcher: &Fetcher, control: &Control) {
        self.in_flight.clear();
        self.deliveries.end_batch(fetcher.records(), control);
    }

    /// Counts or uncounts the current delivery of the unprocessed entries. A failure does not hold up the handler.
    #[cold]
    fn set_counted(&mut self, fetcher: &mut Fetcher, control: &Control, is_counted: bool) {
        let stored = (self.connect(fetcher, control))
            .and_then(|()| self.deliveries.set_counted(fetcher, control, is_counted));
        if let Err(e) = stored {
            log::debug!("cannot update delivery counts: {e} ({control})");
            fetcher.disconnect_if_broken(&e);
        }
    }

    /// Flushes acknowledgements. No read will carry them during the pause, and another member would claim the idle
    /// entries.
    #[cold]
    fn on_pause(&mut self, fetcher: &mut Fetcher, control: &Control) {
        while !self.acks.is_empty()
            && control.has_signal(PAUSE)
            && !control.has_signal(INTERRUPTS)
            && control.config().fence.is_valid_strict()
        {
            if self.connect(fetcher, control).is_ok() {
                self.acks.try_flush(fetcher, control);
            }
            if !self.acks.is_empty() {
                control.sleep(ACK_RETRY_DELAY);
            }
        }
    }

    /// Uncounts the delivery of the unprocessed entries, which stay pending for another member. The stop signal has
    /// closed the lane's own connection.
    fn abandon_on_exit(&mut self, fetcher: &Fetcher, control: &Control) {
        self.deliveries.end_batch(fetcher.records(), control);
        let timeout = control.config().read.connect_timeout;
        if self.deliveries.has_abandoned()
            && let Err(e) = (control.dial_separate(fetcher, timeout))
                .and_then(|mut c| self.deliveries.store_abandoned(&mut c, control))
        {
            log::debug!("cannot update delivery counts: {e} ({control})");
            self.deliveries.discard();
        }
    }
}

impl Tracker for AckTracker {
    fn connect(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<()> {
        if control.connect(fetcher)? {
            // Entries in a lost reply are pending for this member but were never received.
            self.must_read_pending = true;
            self.gap_checks = GapCheckSchedule::default();
            self.acks.on_reconnect();
        }
        Ok(())
    }

    fn wait_for_capacity(
        &mut self,
        fetcher: &mut Fetcher,
        control: &Control,
        takes_batches: bool,
    ) -> Step {
        // No other member can read a leased partition.
        if takes_batches || self.group.lease.is_some() {
            self.read_limit.disable();
        }
        // A starting or failing lane reads at once, because only a read can update its state.
        while let Some(pool) = &mut self.pool
            && control.stats().state() == LaneState::Running
        {
            self.acks.try_flush(fetcher, control); // Filtered entries must not stay pending during the wait.
            if pool.wait_for_worker(control) {
                break;
            }
            poll_signals(self, fetcher, control)?;
        }
        Ok(())
    }

    fn offer_to_workers(&mut self, fetcher: &mut Fetcher, control: &Control) -> Step<bool> {
        let Some(pool) = &self.pool else {
            return Ok(false);
        };
        pool.load(fetcher, &self.deliveries, control);
        self.deliveries.mark_acked(fetcher.records().len()); // The workers track these entries.
        while self.pool.as_mut().is_some_and(|pool| !pool.offer(control)) {
            poll_signals(self, fetcher, control)?;
        }
        Ok(true)
    }

    fn fetch(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<Fetched> {
        let result = self.read(fetcher, control);

        let is_full = matches!(result, Ok(FetchResult::Entries { full: true }));
        self.read_limit.record_read(fetcher.index().read(), is_full);
        if let Some(pool) = &mut self.pool {
            pool.set_backlog(is_full);
        }
        if !matches!(result, Ok(FetchResult::Entries { .. })) {
            self.release_worker();
        }
        match result {
            // Prefetched entries would accumulate idle time and could be claimed.
            Ok(FetchResult::Entries { .. }) => return Ok(Fetched::Batch { prefetch: false }),
            Ok(FetchResult::Empty) => {}
            Err(e) if is_group_missing(&e) => self.recover(fetcher, control, &e)?,
            Err(e) => {
                self.group.check_lease_error(&e);
                return Err(e);
            }
        }
        let caught_up = !self.must_read_pending && self.in_flight.ahead().is_none();
        Ok(Fetched::Empty { caught_up })
    }

    #[inline]
    fn needs_admission(&self) -> bool {
        self.deliveries.is_reread()
    }

    fn suspicion(&self, _: &Fetcher, config: &LaneConfig, index: usize) -> Option<u32> {
        self.deliveries.suspicion(config, index)
    }

    fn admit(&mut self, fetcher: &mut Fetcher, control: &Control, _: usize) -> Step {
        if !self.deliveries.is_counted() {
            self.set_counted(fetcher, control, true);
        }
        Ok(())
    }

    #[inline]
    fn delivery(&self, config: &LaneConfig, index: usize) -> Delivery {
        self.deliveries.delivery(config, index)
    }

    /// Does nothing: entries are acknowledged after the call, to save round trips.
    fn mark_done(&mut self, _: &IndexEntry) {}

    #[inline]
    fn mark_processed(&mut self, fetcher: &Fetcher, end: usize) {
        let records = fetcher.records();
        for index in self.deliveries.mark_acked(end) {
            self.acks.add(self.deliveries.entry_id(records, index));
        }
    }

    #[inline]
    fn commit(&mut self, fetcher: &mut Fetcher, control: &Control) -> Step {
        if self.acks.is_due() {
            self.acks.try_flush(fetcher, control);
        }
        Ok(())
    }

    fn reject(
        &mut self,
        fetcher: &mut Fetcher,
        control: &Control,
        message: &FailedMessage<'_>,
    ) -> Step<Option<StoredDeadLetter>> {
        self.mark_processed(fetcher, message.index);
        let info = self.deliveries.info(self.lane, message);
        let mut maybe_applied = false;
        // After a server restart, buffered acknowledgements are valid only if the last entry still exists.
        let must_flush =
            self.group.deletes_from(self.lane) && message.index + 1 == fetcher.records().len();
        let result = retry(self, fetcher, control, |tracker, fetcher| {
            if must_flush
                && let Err(e) = tracker.acks.flush(fetcher, control)
                && !e.is_connection_reusable()
            {
                return Err(e);
            }
            send_reject(&tracker.group, fetcher, control, message, &info)
                .inspect_err(|e| maybe_applied |= e.outcome() != Outcome::NotApplied)
        })?;
        self.deliveries.mark_acked(message.index + 1);
        if !matches!(result, RejectResult::GroupMissing) {
            control.mark_recovered();
        }
        match result {
            RejectResult::Done(stored) => {
                if self.group.is_spread(self.lane) {
                    self.acks.add(info.entry);
                    self.acks.try_flush(fetcher, control);
                } else {
                    self.acks.count_deleted(1);
                }
                control
                    .stats()
                    .add(LaneCounter::Retried, message.retry_after.is_some().into());
                return Ok(stored);
            }
            RejectResult::NotOwner if maybe_applied => log::info!(
                "reply lost: the failed message was either stored as a retry or dead letter, or \
                 claimed by another member (event=reject_unconfirmed {control})"
            ),
            RejectResult::NotOwner => self.acks.report_late(control, 1, Some(message.record.id)),
            RejectResult::GroupMissing => {}
        }
        Ok(None)
    }

    #[inline]
    fn on_event(&mut self, fetcher: &mut Fetcher, control: &Control, event: LaneEvent) {
        if !matches!(event, LaneEvent::BatchStarted) {
            self.release_worker();
        }
        match event {
            LaneEvent::Started => {}
            LaneEvent::BatchStarted => self.start_batch(fetcher, control),
            LaneEvent::BatchDone => {
                // Workers record their own time.
                if self.pool.is_none() || fetcher.records().is_empty() {
                    self.read_limit
                        .record_work(fetcher.index().read(), self.batch_started.elapsed());
                }
                self.end_batch(fetcher, control);
            }
            LaneEvent::LongDelay => self.set_counted(fetcher, control, false),
            LaneEvent::Paused => self.on_pause(fetcher, control),
            // Reset markers do not apply to consumer groups.
            LaneEvent::Reset => {
                control.spec().interrupt.clear(RESET);
                self.end_batch(fetcher, control);
                self.must_read_pending = true;
            }
            LaneEvent::LeaseExpired => {
                // Shared streams are not fenced, so processed entries can still be acknowledged.
                let is_shared = self.group.lease.is_none() || self.lane == LaneId::Retry;
                if is_shared && !self.acks.is_empty() && self.connect(fetcher, control).is_ok() {
                    self.acks.try_flush(fetcher, control);
                }
                self.end_batch(fetcher, control);
                fetcher.seek(StreamId::MIN);
                self.has_claimed = false;
            }
            LaneEvent::HistoryChanged(common) => {
                // The new server may have assigned these IDs to other messages.
                self.acks.take_all();
                self.processed.take();
                self.group.limit_checkpoint(self.lane, common);
                self.deliveries.discard();
                self.end_batch(fetcher, control);
                fetcher.seek(StreamId::MIN);
                self.has_claimed = false;
            }
            LaneEvent::Lost => {
                self.acks.take_all();
                self.abandon_on_exit(fetcher, control);
            }
            LaneEvent::Stopped => {
                self.report_gap(control);
                self.acks.flush_on_stop(fetcher, control);
                self.abandon_on_exit(fetcher, control);
            }
        }
    }

    fn error_state(&self) -> Option<LaneState> {
        self.in_flight.ahead().map(|_| LaneState::Ahead)
    }
}

impl Drop for AckTracker {
    fn drop(&mut self) {
        // Waits for the workers, whose entries the reclaimer must keep refreshing.
        drop(self.pool.take());
        self.processed.borrow_mut().extend(self.acks.take_all());
        self.group.lanes.leave(&self.in_flight);
    }
}
