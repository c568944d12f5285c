//! Progress tracking for queue consumers, using consumer group acknowledgements.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    mem,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use crate::{
    LaneState, Result, StreamId,
    batch::{Aside, Record},
    clock,
    consume::{
        Before, Brought, CALLED, Failures, Flow, Handler, Lane, PAUSE, Plan, Progress, RESET,
        RETRIES, Seat,
    },
    error::{Error, Outcome},
    foreign, log,
    monitor::count,
    net::{Connection, STOP},
    quiet::{HeldBack, Quiet},
    trims::PartitionTrims,
    wire::MOST_FIELDS,
};

use super::{
    acks::Debts,
    birth,
    delivery_count::Redelivery,
    hand::{Hand, Whose},
    look::Looks,
    origin::Origin,
    plan::{GroupPlan, Source},
    take::shown,
};

/// An entry with this many deliveries is delivered alone, so that a crash is not attributed to
/// other entries.
const SUSPECT: u32 = 3;

/// The delivery count from which an entry is dispatched alone. It is below `MaxDeliveries`, so an entry is never
/// failed only because another entry of its batch crashed the process.
pub(super) fn isolation_threshold(plan: &Plan) -> u32 {
    match plan.max_deliveries {
        0 => SUSPECT,
        max => SUSPECT.min(max - 1),
    }
}
/// How often a lane checks whether an expired lease was reacquired.
const LOOK: Duration = Duration::from_millis(20);
/// Delay between acknowledgement retries while paused.
const PAY_AGAIN: Duration = Duration::from_millis(500);

/// Tracks the in-flight entries and acknowledgements of one lane.
pub(crate) struct Group {
    pub(super) plan: Arc<GroupPlan>,
    pub(super) source: Source,
    pub(super) lane: u32,
    pub(super) hand: Arc<Hand>,
    /// Whether this member's pending entries must be read before new ones.
    pub(super) behind: bool,
    /// Under leases: whether the previous owners' pending entries have been claimed.
    pub(super) acquired: bool,
    pub(super) debts: Debts,
    /// Trim counters, if acknowledging deletes entries.
    pub(super) deleted: Option<Arc<PartitionTrims>>,
    /// IDs that were processed but not acknowledged before the group was lost. They are skipped on
    /// redelivery.
    pub(super) finished: Vec<StreamId>,
    /// When those IDs expire, on the coarse clock.
    pub(super) finished_until_ms: u64,
    /// Passes those IDs to the next tracker after a panic.
    left: Rc<RefCell<Vec<StreamId>>>,
    pub(super) next_ack_ms: u64,
    pub(super) looks: Looks,
    /// Whether an acknowledgement succeeded on this connection, which implies that the script is
    /// cached.
    pub(super) has_acked: bool,
    /// Delivery info for each in-flight record. Empty for first deliveries.
    pub(super) known: Vec<Known>,
    /// `None` unless the current batch was reread from the pending list.
    pub(super) redelivery: Option<Redelivery>,
    /// This member's pending IDs and their delivery counts, from `XPENDING` before the read.
    pub(super) given: Vec<(StreamId, u32)>,
    /// Records before this index are acknowledged or buffered for it.
    pub(super) settled: usize,
    handlers: Handlers,
    pub(super) quiet_late: Quiet,
    pub(super) quiet_gone: Quiet,
}

/// Per-partition handlers for the retry lane, which receives messages of all partitions.
struct Handlers {
    /// All handlers except the active one.
    idle: BTreeMap<u32, Handler>,
    /// Whether the active handler is real and not a placeholder.
    has_one: bool,
}

/// An entry's origin and delivery history.
#[derive(Clone, Copy, Debug)]
pub(super) struct Known {
    /// The entry's ID in the pending list.
    pub(super) entry: StreamId,
    pub(super) origin: Origin,
    /// Earlier deliveries of this entry.
    pub(super) before: u32,
}

impl Known {
    /// Returns the total deliveries across all retries.
    pub(super) fn deliveries(&self, failures: &Failures<'_>) -> u32 {
        let earlier = self.origin.deliveries.saturating_add(self.before);
        earlier.saturating_add(failures.deliveries)
    }

    /// Returns the time of the first failure, in Unix milliseconds on the client's clock.
    pub(super) fn failed_since_ms(&self, failures: &Failures<'_>) -> u64 {
        match self.origin.since_ms {
            0 => {
                let ago = clock::now().duration_since(failures.since).as_millis() as u64;
                clock::unix_ms(clock::wall()).saturating_sub(ago)
            }
            ms => ms,
        }
    }
}

impl Group {
    /// Returns a factory that creates the tracker at lane start and after each panic.
    pub(crate) fn keep(plan: &Arc<GroupPlan>, seat: &Seat) -> impl FnMut() -> Option<Self> + use<> {
        let (plan, lane) = (Arc::clone(plan), seat.partition);
        let stream: Box<[u8]> = seat.key.clone();
        let whose = Whose::of(seat, &plan.member.name);
        // Survives restarts, so that processed messages are not handled twice.
        let left = Rc::<RefCell<Vec<StreamId>>>::default();
        move || {
            Some(Self {
                finished: left.take(),
                finished_until_ms: clock::coarse_ms() + birth::REMEMBERED_MS,
                left: Rc::clone(&left),
                source: Source::of(lane),
                lane,
                hand: plan.lanes.join(lane, &stream, &whose),
                plan: Arc::clone(&plan),
                behind: true,
                acquired: false,
                debts: Debts::default(),
                deleted: plan.counts_deleted(Source::of(lane)),
                given: Vec::new(),
                next_ack_ms: 0,
                looks: Looks::default(),
                has_acked: false,
                known: Vec::new(),
                redelivery: None,
                settled: 0,
                handlers: Handlers {
                    idle: BTreeMap::new(),
                    has_one: lane != RETRIES,
                },
                quiet_late: Quiet::default(),
                quiet_gone: Quiet::default(),
            })
        }
    }

    pub(super) fn known(&self, index: usize, record: &Record) -> Known {
        let known = self.known.get(index).copied();
        known.unwrap_or_else(|| self.unknown(record))
    }

    fn unknown(&self, record: &Record) -> Known {
        Known {
            entry: record.id,
            origin: Origin {
                partition: self.lane,
                first: record.id,
                since_ms: 0,
                attempts: 0,
                deliveries: 0,
            },
            before: 0,
        }
    }

    /// Triggers a lease renewal if the error shows that the lease was lost.
    pub(super) fn heed_refusal(&self, e: &Error) {
        if let Some(lease) = &self.plan.lease
            && matches!(e.server_code(), Some("UNCLAIMED" | "CLAIMED"))
        {
            lease.desk().look_again();
        }
    }

    /// Buffers acknowledgements for all records before `end`.
    pub(super) fn owe(&mut self, records: &[Record], end: usize) {
        for (i, record) in records.iter().enumerate().take(end).skip(self.settled) {
            let entry = self.known.get(i).map_or(record.id, |known| known.entry);
            self.debts.add(entry);
        }
        self.settled = self.settled.max(end);
    }
}

impl Progress for Group {
    fn start(&self) -> StreamId {
        StreamId::MIN
    }

    fn reconnected(&mut self) {
        // Entries in a lost reply are pending for this member but were never received.
        self.behind = true;
        self.has_acked = false;
        self.looks = Looks::default();
        self.debts.unasked(Outcome::Unknown);
    }

    fn read(lane: &mut Lane<Self>) -> Result<Brought> {
        match Self::try_read(lane) {
            Err(e) if birth::is_gone(&e) => {
                Self::heal(lane, &e)?;
                Ok(Brought::Nothing)
            }
            Err(e) => {
                lane.progress.heed_refusal(&e);
                Err(e)
            }
            read => read,
        }
    }

    /// After the group is recreated, the lane reports an empty read without having read anything.
    fn knows_the_end(&self) -> bool {
        !self.behind
    }

    /// Prefetched entries would accumulate idle time and could be claimed.
    fn may_read_ahead(&self) -> bool {
        false
    }

    fn arrived(lane: &mut Lane<Self>) {
        let Lane {
            progress, reader, ..
        } = lane;
        progress.settled = 0;
        let mut gone = Vec::new(); // Usually stays empty and does not allocate.
        for (id, why) in reader.index().aside() {
            progress.debts.add(*id);
            if *why == Aside::Gone {
                gone.push(*id);
            }
        }
        let given_before = reader.is_given_before();
        progress.redelivery = given_before.then_some(Redelivery::Uncounted);
        let (bytes, records) = reader.records_mut();
        if !progress.finished.is_empty() && clock::coarse_ms() > progress.finished_until_ms {
            progress.finished = Vec::new();
        }
        if !progress.finished.is_empty() {
            records.retain(
                |r| match progress.finished.iter().position(|id| *id == r.id) {
                    None => true,
                    Some(at) => {
                        progress.finished.swap_remove(at);
                        progress.debts.add(r.id);
                        false
                    }
                },
            );
        }
        progress.known.clear();
        if given_before || progress.source == Source::Retries {
            let given = mem::take(&mut progress.given);
            for record in records.iter_mut() {
                let mut known = progress.unknown(record);
                let before = given.binary_search_by_key(&record.id, |(id, _)| *id);
                known.before = before.map_or(0, |at| given[at].1);
                if progress.source == Source::Retries {
                    known.origin = Origin::take_off(bytes, record).unwrap_or(Origin {
                        partition: 0,
                        ..known.origin
                    });
                    record.id = known.origin.first;
                }
                progress.known.push(known);
            }
        }
        progress.hand.take(
            (0..)
                .zip(&*records)
                .map(|(i, r)| progress.known(i, r).entry),
        );
        Self::tell_of_gone(lane, &gone);
    }

    fn passed(lane: &mut Lane<Self>) {
        lane.progress.hand.open();
        lane.progress.known.clear();
    }

    fn is_calm(&self) -> bool {
        self.redelivery.is_none()
    }

    fn admit(lane: &mut Lane<Self>, _: usize) -> Flow {
        Self::set_redelivery(lane, Redelivery::Counted);
        lane.heed_signals()
    }

    fn came_back(lane: &mut Lane<Self>) {
        Self::set_redelivery(lane, Redelivery::Uncounted);
    }

    fn together(&self, plan: &Plan, start: usize, records: usize) -> usize {
        let Some(first) = self.known.get(start) else {
            return records;
        };
        let threshold = isolation_threshold(plan);
        if first.before >= threshold {
            return 1;
        }
        let like = |k: &&Known| {
            k.origin.partition == first.origin.partition
                && k.origin.attempts == first.origin.attempts
                && k.before < threshold
        };
        self.known[start..]
            .iter()
            .take_while(like)
            .count()
            .clamp(1, records)
    }

    fn about(lane: &mut Lane<Self>, start: usize, made: u32) {
        let Some(known) = lane.progress.known.get(start) else {
            lane.context.attempt.store(made, Relaxed);
            return;
        };
        let partition = known.origin.partition;
        let attempt = known
            .origin
            .deliveries
            .saturating_add(known.before)
            .saturating_add(made);
        lane.context.attempt.store(attempt, Relaxed);
        if partition != lane.context.partition || !lane.progress.handlers.has_one {
            lane.change_to(partition);
        }
    }

    fn before(&self, start: usize) -> Before {
        self.known
            .get(start)
            .map_or(Before::default(), |known| Before {
                deliveries: known.before,
                attempts: known.origin.attempts,
            })
    }

    /// Flushes acknowledgements. No read will carry them during the pause, and another member would
    /// claim the idle entries.
    fn holds_still(lane: &mut Lane<Self>) {
        let is_held = |lane: &Lane<Self>| {
            let bits = lane.context.interrupt.bits();
            bits & PAUSE != 0 && bits & CALLED == 0 && lane.plan.fence.holds_for_certain()
        };
        while !lane.progress.debts.is_empty() && is_held(lane) {
            if lane.connect().is_ok() {
                Self::pay_meanwhile(lane);
            }
            if !lane.progress.debts.is_empty() {
                lane.context.interrupt.sleep(PAY_AGAIN, CALLED);
            }
        }
    }

    /// Does nothing: entries are acknowledged after the call, to save round trips.
    fn done(&mut self, _: &Record) {}

    fn finished(lane: &mut Lane<Self>, end: usize, total: usize) -> Flow {
        let Lane {
            progress, reader, ..
        } = lane;
        progress.owe(reader.records(), end);
        if end < total && clock::coarse_ms() >= progress.next_ack_ms {
            Self::pay_meanwhile(lane);
        }
        Flow::On
    }

    fn finished_at_the_end(lane: &mut Lane<Self>, end: usize) {
        lane.progress.owe(lane.reader.records(), end);
    }

    fn pass_over(lane: &mut Lane<Self>) {
        let end = lane.reader.records().len();
        lane.progress.owe(lane.reader.records(), end);
    }

    fn park(lane: &mut Lane<Self>, index: usize, failures: &Failures<'_>) -> Flow {
        let record = lane.reader.records()[index];
        let reason = failures.reason_for(&record);
        let told = |lane: &mut Lane<Self>, letter| lane.parked(&record, reason, failures, letter);
        Self::succeed(
            lane,
            index,
            |lane| lane.try_park(index, reason, failures),
            told,
        )
    }

    fn retry_later(
        lane: &mut Lane<Self>,
        index: usize,
        pause: Duration,
        failures: &Failures<'_>,
    ) -> Flow {
        if lane.reader.records()[index].pairs as usize > MOST_FIELDS {
            // Too many fields for a script. A dead letter records that some were omitted.
            return Self::park(lane, index, failures);
        }
        let told = |lane: &mut Lane<Self>, _| count(&lane.monitor.retried, 1);
        Self::succeed(
            lane,
            index,
            |lane| lane.try_retry(index, pause, failures),
            told,
        )
    }

    /// Reset markers do not apply to consumer groups.
    fn take_reset(lane: &mut Lane<Self>) {
        lane.context.interrupt.clear(RESET);
    }

    fn wait_for_claim(lane: &mut Lane<Self>) {
        let why = "the lease may have expired and has not been renewed yet";
        lane.monitor.enter(LaneState::Lapsed, why);
        lane.reader.seek(StreamId::MIN);
        lane.progress.hand.open();
        lane.progress.known.clear();
        lane.progress.acquired = false;
        let fence = &lane.plan.fence;
        while !fence.holds_for_certain() && !lane.context.interrupt.sleep(LOOK, STOP) {}
    }

    fn owes(&self) -> bool {
        false
    }

    fn waits_for_a_person(&self) -> bool {
        false
    }

    fn forget(&mut self) {
        drop(self.debts.forget());
    }

    /// Acknowledges processed entries. Unprocessed ones stay pending for another member.
    fn ended(lane: &mut Lane<Self>) {
        Self::tell_of_missed(lane);
        Self::uncount_on_stop(lane);
        let owed = lane.progress.debts.len();
        if owed == 0 {
            return;
        }
        // The stop signal has closed the lane's own connection.
        let timeout = lane.plan.read.connect_timeout;
        let dialled = Connection::dial(&lane.plan.target, lane.reader.client_name(), None, timeout);
        let paid = dialled.and_then(|mut connection| {
            let Lane {
                progress,
                reader,
                inbox,
                commands,
                ..
            } = lane;
            progress.pay(&mut connection, reader.key(), (commands, inbox), timeout)
        });
        match paid {
            Ok(settled) => Self::heed_settled(lane, settled),
            Err(e) => log::warn!(
                "cannot acknowledge processed messages, they will be redelivered: {e} \
                 (event=final_ack_failed {lane} count={owed})"
            ),
        }
    }
}

impl Group {
    /// Reports entries that were deleted while pending.
    pub(super) fn tell_of_gone(lane: &mut Lane<Self>, ids: &[StreamId]) {
        if ids.is_empty() {
            return;
        }
        let many = ids.len();
        lane.monitor.note_gap(Some(many as u64), true);
        if let Some(held) = lane.progress.quiet_gone.permit() {
            log::error!(
                "pending messages were deleted from the stream and are lost \
                 (event=pending_deleted {lane} count={many} ids=[{}]){}; raise MaxLen or \
                 find what deletes them",
                shown(ids),
                HeldBack(held)
            );
        }
    }
}

impl Lane<Group> {
    /// Activates the handler of `partition`, creating it if needed.
    fn change_to(&mut self, partition: u32) {
        let there = self.progress.handlers.idle.remove(&partition).map(Ok);
        let factory = &self.plan.factory;
        let made = there.unwrap_or_else(|| foreign::call(|| factory(partition)));
        let has_one = made.is_ok();
        let other = made.unwrap_or_else(|why| {
            Handler::missing(format!(
                "the handler factory panicked for partition {partition}: {why}"
            ))
        });
        let before = mem::replace(&mut self.handler, other);
        let of = mem::replace(&mut self.context.partition, partition);
        if mem::replace(&mut self.progress.handlers.has_one, has_one) {
            self.progress.handlers.idle.insert(of, before);
        }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let mut left = self.left.borrow_mut();
        left.append(&mut self.debts.forget());
        left.append(&mut self.finished);
        self.plan.lanes.leave(self.lane, &self.hand);
    }
}
