//! Progress tracking for queue consumers, using consumer group acknowledgements.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    mem,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use super::{
    acks::AckBuffer,
    checkpoint::GapCheckSchedule,
    delivery_count::Redelivery,
    group_recovery,
    in_flight::{InFlight, LaneIdentity},
    retry_metadata::RetryMetadata,
    shared::{GroupContext, LaneSource},
    xclaim::format_ids,
};
use crate::{
    commands::is_group_missing,
    consumer::{
        lane::{
            DeliveryHistory, FailureHistory, FetchResult, Flow, Handler, INTERRUPTS, Lane,
            LaneConfig, LaneSpec, PAUSE, RETRIES, Tracker,
        },
        ordered::RESET,
    },
    error::{Error, Outcome, Result},
    message::{IndexEntry, SkipReason},
    metrics::{LaneState, PartitionTrims, count},
    net::{Connection, STOP},
    runtime::{LogThrottle, Suppressed, clock, log, unwind},
    wire::{MAX_FIELDS, StreamId},
};

/// An entry with this many deliveries is delivered alone, so that a crash is not attributed to
/// other entries.
const ISOLATION_THRESHOLD: u32 = 3;

/// The delivery count from which an entry is dispatched alone. It is below `MaxDeliveries`, so an entry is never
/// failed only because another entry of its batch crashed the process.
pub(super) fn isolation_threshold(shared: &LaneConfig) -> u32 {
    match shared.max_deliveries {
        0 => ISOLATION_THRESHOLD,
        max => ISOLATION_THRESHOLD.min(max - 1),
    }
}
/// How often a lane checks whether an expired lease was reacquired.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Delay between acknowledgement retries while paused.
const ACK_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Tracks the in-flight entries and acknowledgements of one lane.
pub(crate) struct AckTracker {
    pub(super) shared: Arc<GroupContext>,
    pub(super) source: LaneSource,
    pub(super) lane: u32,
    pub(super) in_flight: Arc<InFlight>,
    /// Whether this member's pending entries must be read before new ones.
    pub(super) must_read_pending: bool,
    /// Under leases: whether the previous owners' pending entries have been claimed.
    pub(super) acquired: bool,
    pub(super) acks: AckBuffer,
    /// Trim counters, if acknowledging deletes entries.
    pub(super) deleted: Option<Arc<PartitionTrims>>,
    /// IDs that were processed but not acknowledged before the group was lost. They are skipped on
    /// redelivery.
    pub(super) processed: Vec<StreamId>,
    /// When those IDs expire, on the coarse clock.
    pub(super) processed_until_ms: u64,
    /// Passes those IDs to the next tracker after a panic.
    carry_over: Rc<RefCell<Vec<StreamId>>>,
    pub(super) next_ack_ms: u64,
    pub(super) gap_checks: GapCheckSchedule,
    /// Whether an acknowledgement succeeded on this connection, which implies that the script is
    /// cached.
    pub(super) has_acked: bool,
    /// Delivery info for each in-flight record. Empty for first deliveries.
    pub(super) info: Vec<DeliveryInfo>,
    /// `None` unless the current batch was reread from the pending list.
    pub(super) redelivery: Option<Redelivery>,
    /// This member's pending IDs and their delivery counts, from `XPENDING` before the read.
    pub(super) pending_counts: Vec<(StreamId, u32)>,
    /// Records before this index are acknowledged or buffered for it.
    pub(super) acked_end: usize,
    handlers: Handlers,
    pub(super) late_throttle: LogThrottle,
    pub(super) deleted_throttle: LogThrottle,
}

/// Per-partition handlers for the retry lane, which receives messages of all partitions.
struct Handlers {
    /// All handlers except the active one.
    idle: BTreeMap<u32, Handler>,
    /// Whether the active handler is real and not a placeholder.
    has_active: bool,
}

/// An entry's origin and delivery history.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeliveryInfo {
    /// The entry's ID in the pending list.
    pub(super) entry: StreamId,
    pub(super) origin: RetryMetadata,
    /// Earlier deliveries of this entry.
    pub(super) prior_deliveries: u32,
}

impl DeliveryInfo {
    /// Returns the total deliveries across all retries.
    pub(super) fn deliveries(&self, failures: &FailureHistory<'_>) -> u32 {
        let earlier = self.origin.deliveries.saturating_add(self.prior_deliveries);
        earlier.saturating_add(failures.deliveries)
    }

    /// Returns the time of the first failure, in Unix milliseconds on the client's clock.
    pub(super) fn failed_since_ms(&self, failures: &FailureHistory<'_>) -> u64 {
        match self.origin.since_ms {
            0 => {
                let ago = clock::now().duration_since(failures.since).as_millis() as u64;
                clock::unix_ms(clock::wall()).saturating_sub(ago)
            }
            ms => ms,
        }
    }
}

impl AckTracker {
    /// Returns a factory that creates the tracker at lane start and after each panic.
    pub(crate) fn factory(
        shared: &Arc<GroupContext>,
        spec: &LaneSpec,
    ) -> impl FnMut() -> Option<Self> + use<> {
        let (shared, lane) = (Arc::clone(shared), spec.partition);
        let stream: Box<[u8]> = spec.key.clone();
        let identity = LaneIdentity::new(spec, &shared.member.name);
        // Survives restarts, so that processed messages are not handled twice.
        let carry_over = Rc::<RefCell<Vec<StreamId>>>::default();
        move || {
            Some(Self {
                processed: carry_over.take(),
                processed_until_ms: clock::coarse_ms() + group_recovery::REMEMBERED_MS,
                carry_over: Rc::clone(&carry_over),
                source: LaneSource::from_lane(lane),
                lane,
                in_flight: shared.lanes.join(lane, &stream, &identity),
                shared: Arc::clone(&shared),
                must_read_pending: true,
                acquired: false,
                acks: AckBuffer::default(),
                deleted: shared.trim_counters(LaneSource::from_lane(lane)),
                pending_counts: Vec::new(),
                next_ack_ms: 0,
                gap_checks: GapCheckSchedule::default(),
                has_acked: false,
                info: Vec::new(),
                redelivery: None,
                acked_end: 0,
                handlers: Handlers {
                    idle: BTreeMap::new(),
                    has_active: lane != RETRIES,
                },
                late_throttle: LogThrottle::default(),
                deleted_throttle: LogThrottle::default(),
            })
        }
    }

    pub(super) fn info(&self, index: usize, record: &IndexEntry) -> DeliveryInfo {
        let info = self.info.get(index).copied();
        info.unwrap_or_else(|| self.first_delivery(record))
    }

    fn first_delivery(&self, record: &IndexEntry) -> DeliveryInfo {
        DeliveryInfo {
            entry: record.id,
            origin: RetryMetadata {
                partition: self.lane,
                first: record.id,
                since_ms: 0,
                attempts: 0,
                deliveries: 0,
            },
            prior_deliveries: 0,
        }
    }

    /// Triggers a lease renewal if the error shows that the lease was lost.
    pub(super) fn check_lease_error(&self, e: &Error) {
        if let Some(lease) = &self.shared.lease
            && matches!(e.server_code(), Some("UNCLAIMED" | "CLAIMED"))
        {
            lease.mailbox().request_renewal();
        }
    }

    /// Buffers acknowledgements for all records before `end`.
    pub(super) fn buffer_acks(&mut self, records: &[IndexEntry], end: usize) {
        for (i, record) in records.iter().enumerate().take(end).skip(self.acked_end) {
            let entry = self.info.get(i).map_or(record.id, |info| info.entry);
            self.acks.add(entry);
        }
        self.acked_end = self.acked_end.max(end);
    }
}

impl Tracker for AckTracker {
    fn start(&self) -> StreamId {
        StreamId::MIN
    }

    fn on_reconnect(&mut self) {
        // Entries in a lost reply are pending for this member but were never received.
        self.must_read_pending = true;
        self.has_acked = false;
        self.gap_checks = GapCheckSchedule::default();
        self.acks.abort_request(Outcome::Unknown);
    }

    fn fetch(lane: &mut Lane<Self>) -> Result<FetchResult> {
        match Self::try_read(lane) {
            Err(e) if is_group_missing(&e) => {
                Self::recover_group(lane, &e)?;
                Ok(FetchResult::Empty)
            }
            Err(e) => {
                lane.tracker.check_lease_error(&e);
                Err(e)
            }
            read => read,
        }
    }

    /// After the group is recreated, the lane reports an empty read without having read anything.
    fn empty_read_is_conclusive(&self) -> bool {
        !self.must_read_pending
    }

    /// Prefetched entries would accumulate idle time and could be claimed.
    fn may_read_ahead(&self) -> bool {
        false
    }

    fn on_fetched(lane: &mut Lane<Self>) {
        let Lane {
            tracker: progress,
            reader,
            ..
        } = lane;
        progress.acked_end = 0;
        let mut gone = Vec::new(); // Usually stays empty and does not allocate.
        for (id, cause) in reader.index().skipped() {
            progress.acks.add(*id);
            if *cause == SkipReason::Deleted {
                gone.push(*id);
            }
        }
        let reading_pending = reader.is_reading_pending();
        progress.redelivery = reading_pending.then_some(Redelivery::Uncounted);
        let (bytes, records) = reader.records_mut();
        if !progress.processed.is_empty() && clock::coarse_ms() > progress.processed_until_ms {
            progress.processed = Vec::new();
        }
        if !progress.processed.is_empty() {
            records.retain(
                |r| match progress.processed.iter().position(|id| *id == r.id) {
                    None => true,
                    Some(at) => {
                        progress.processed.swap_remove(at);
                        progress.acks.add(r.id);
                        false
                    }
                },
            );
        }
        progress.info.clear();
        if reading_pending || progress.source == LaneSource::Retries {
            let pending_counts = mem::take(&mut progress.pending_counts);
            for record in records.iter_mut() {
                let mut info = progress.first_delivery(record);
                let before = pending_counts.binary_search_by_key(&record.id, |(id, _)| *id);
                info.prior_deliveries = before.map_or(0, |at| pending_counts[at].1);
                if progress.source == LaneSource::Retries {
                    info.origin = RetryMetadata::strip(bytes, record).unwrap_or(RetryMetadata {
                        partition: 0,
                        ..info.origin
                    });
                    record.id = info.origin.first;
                }
                progress.info.push(info);
            }
        }
        progress
            .in_flight
            .set((0..).zip(&*records).map(|(i, r)| progress.info(i, r).entry));
        Self::report_deleted(lane, &gone);
    }

    fn on_batch_done(lane: &mut Lane<Self>) {
        lane.tracker.in_flight.clear();
        lane.tracker.info.clear();
    }

    fn is_fast_path(&self) -> bool {
        self.redelivery.is_none()
    }

    fn admit(lane: &mut Lane<Self>, _: usize) -> Flow {
        Self::set_redelivery(lane, Redelivery::Counted);
        lane.poll_signals()
    }

    fn on_long_delay(lane: &mut Lane<Self>) {
        Self::set_redelivery(lane, Redelivery::Uncounted);
    }

    fn max_per_call(&self, shared: &LaneConfig, start: usize, records: usize) -> usize {
        let Some(first) = self.info.get(start) else {
            return records;
        };
        let threshold = isolation_threshold(shared);
        if first.prior_deliveries >= threshold {
            return 1;
        }
        let compatible = |k: &&DeliveryInfo| {
            k.origin.partition == first.origin.partition
                && k.origin.attempts == first.origin.attempts
                && k.prior_deliveries < threshold
        };
        self.info[start..]
            .iter()
            .take_while(compatible)
            .count()
            .clamp(1, records)
    }

    fn set_context(lane: &mut Lane<Self>, start: usize, calls: u32) {
        let Some(info) = lane.tracker.info.get(start) else {
            lane.context.attempt.store(calls, Relaxed);
            return;
        };
        let partition = info.origin.partition;
        let attempt = info
            .origin
            .deliveries
            .saturating_add(info.prior_deliveries)
            .saturating_add(calls);
        lane.context.attempt.store(attempt, Relaxed);
        if partition != lane.context.partition || !lane.tracker.handlers.has_active {
            lane.switch_handler(partition);
        }
    }

    fn history(&self, start: usize) -> DeliveryHistory {
        self.info
            .get(start)
            .map_or(DeliveryHistory::default(), |info| DeliveryHistory {
                deliveries: info.prior_deliveries,
                attempts: info.origin.attempts,
            })
    }

    /// Flushes acknowledgements. No read will carry them during the pause, and another member would
    /// claim the idle entries.
    fn on_pause(lane: &mut Lane<Self>) {
        let is_paused = |lane: &Lane<Self>| {
            let bits = lane.context.interrupt.bits();
            bits & PAUSE != 0 && bits & INTERRUPTS == 0 && lane.config.fence.is_valid_strict()
        };
        while !lane.tracker.acks.is_empty() && is_paused(lane) {
            if lane.connect().is_ok() {
                Self::try_flush_acks(lane);
            }
            if !lane.tracker.acks.is_empty() {
                lane.context.interrupt.sleep(ACK_RETRY_DELAY, INTERRUPTS);
            }
        }
    }

    /// Does nothing: entries are acknowledged after the call, to save round trips.
    fn mark_done(&mut self, _: &IndexEntry) {}

    fn mark_processed(lane: &mut Lane<Self>, end: usize, total: usize) -> Flow {
        let Lane {
            tracker: progress,
            reader,
            ..
        } = lane;
        progress.buffer_acks(reader.records(), end);
        if end < total && clock::coarse_ms() >= progress.next_ack_ms {
            Self::try_flush_acks(lane);
        }
        Flow::Continue
    }

    fn mark_processed_on_exit(lane: &mut Lane<Self>, end: usize) {
        lane.tracker.buffer_acks(lane.reader.records(), end);
    }

    fn mark_all_processed(lane: &mut Lane<Self>) {
        let end = lane.reader.records().len();
        lane.tracker.buffer_acks(lane.reader.records(), end);
    }

    fn dead_letter(lane: &mut Lane<Self>, index: usize, failures: &FailureHistory<'_>) -> Flow {
        let record = lane.reader.records()[index];
        let reason = failures.reason_for(&record);
        let on_stored = |lane: &mut Lane<Self>, letter| {
            lane.report_dead_letter(&record, reason, failures, letter)
        };
        Self::reject(
            lane,
            index,
            |lane| lane.try_dead_letter(index, reason, failures),
            on_stored,
        )
    }

    fn retry_later(
        lane: &mut Lane<Self>,
        index: usize,
        pause: Duration,
        failures: &FailureHistory<'_>,
    ) -> Flow {
        if lane.reader.records()[index].pairs as usize > MAX_FIELDS {
            // Too many fields for a script. A dead letter records that some were omitted.
            return Self::dead_letter(lane, index, failures);
        }
        let on_stored = |lane: &mut Lane<Self>, _| count(&lane.stats.retried, 1);
        Self::reject(
            lane,
            index,
            |lane| lane.try_retry(index, pause, failures),
            on_stored,
        )
    }

    /// Reset markers do not apply to consumer groups.
    fn apply_reset(lane: &mut Lane<Self>) {
        lane.context.interrupt.clear(RESET);
    }

    fn wait_for_lease(lane: &mut Lane<Self>) {
        let cause = "the lease may have expired and has not been renewed yet";
        lane.stats.set_state(LaneState::LeaseExpired, cause);
        lane.reader.seek(StreamId::MIN);
        lane.tracker.in_flight.clear();
        lane.tracker.info.clear();
        lane.tracker.acquired = false;
        let fence = &lane.config.fence;
        while !fence.is_valid_strict() && !lane.context.interrupt.sleep(LEASE_POLL_INTERVAL, STOP) {
        }
    }

    fn has_pending_commit(&self) -> bool {
        false
    }

    fn needs_operator(&self) -> bool {
        false
    }

    fn discard_uncommitted(&mut self) {
        drop(self.acks.take_all());
    }

    /// Acknowledges processed entries. Unprocessed ones stay pending for another member.
    fn on_exit(lane: &mut Lane<Self>) {
        Self::report_gap(lane);
        Self::uncount_on_stop(lane);
        let unacked = lane.tracker.acks.len();
        if unacked == 0 {
            return;
        }
        // The stop signal has closed the lane's own connection.
        let timeout = lane.config.read.connect_timeout;
        let dialled = Connection::dial(
            &lane.config.target,
            lane.reader.client_name(),
            None,
            timeout,
        );
        let sent = dialled.and_then(|mut connection| {
            let Lane {
                tracker: progress,
                reader,
                replies: inbox,
                commands,
                ..
            } = lane;
            progress.send_acks(&mut connection, reader.key(), (commands, inbox), timeout)
        });
        match sent {
            Ok(result) => Self::record_acks(lane, result),
            Err(e) => log::warn!(
                "cannot acknowledge processed messages, they will be redelivered: {e} \
                 (event=final_ack_failed {lane} count={unacked})"
            ),
        }
    }
}

impl AckTracker {
    /// Reports entries that were deleted while pending.
    pub(super) fn report_deleted(lane: &mut Lane<Self>, ids: &[StreamId]) {
        if ids.is_empty() {
            return;
        }
        let lost = ids.len();
        lane.stats.record_gap(Some(lost as u64), true);
        if let Some(suppressed) = lane.tracker.deleted_throttle.permit() {
            log::error!(
                "pending messages were deleted from the stream and are lost \
                 (event=pending_deleted {lane} count={lost} ids=[{}]){}; raise MaxLen or \
                 find what deletes them",
                format_ids(ids),
                Suppressed(suppressed)
            );
        }
    }
}

impl Lane<AckTracker> {
    /// Activates the handler of `partition`, creating it if needed.
    fn switch_handler(&mut self, partition: u32) {
        let cached = self.tracker.handlers.idle.remove(&partition).map(Ok);
        let factory = &self.config.factory;
        let created = cached.unwrap_or_else(|| unwind::catch(|| factory(partition)));
        let has_active = created.is_ok();
        let other = created.unwrap_or_else(|cause| {
            Handler::missing(format!(
                "the handler factory panicked for partition {partition}: {cause}"
            ))
        });
        let before = mem::replace(&mut self.handler, other);
        let previous_partition = mem::replace(&mut self.context.partition, partition);
        if mem::replace(&mut self.tracker.handlers.has_active, has_active) {
            self.tracker
                .handlers
                .idle
                .insert(previous_partition, before);
        }
    }
}

impl Drop for AckTracker {
    fn drop(&mut self) {
        let mut carry_over = self.carry_over.borrow_mut();
        carry_over.append(&mut self.acks.take_all());
        carry_over.append(&mut self.processed);
        self.shared.lanes.leave(self.lane, &self.in_flight);
    }
}
