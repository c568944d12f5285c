//! Lends a lane's arena to the thread that polls.
//!
//! A loan takes the place of a handler call: the lane moves its arena into the [`LoanQueue`] and blocks until it is
//! returned. Message bytes are not copied.
//!
//! A suspected poison message is announced with an empty loan. The poll that takes it waits while the lane counts the
//! delivery, so a crash is not attributed to a message that the application never received.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use crate::{
    base::{
        Deadline, LogThrottle, clock,
        lock::{Condvar, Mutex},
        log, unwind,
    },
    consumer::partition::may_call,
    handler::Failure,
    message::{Arena, Batch, Cancellation, IndexEntry, MessageContext},
    net::STOP,
};

/// How often a waiting lane checks its signals and its lease.
/// A returned loan wakes the lane directly, so this does not limit throughput.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// How long a poll waits for an announced message. After that, a later poll returns it.
/// It should cover the request in which the lane counts the delivery.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(100);

/// A loop may drop a batch now and then. After this many drops without progress, it has probably forgotten to commit.
const DROPS_BEFORE_WARNING: u32 = 3;

/// The batches that are ready to be polled, oldest first. Each lane has at most one.
#[derive(Default)]
pub(crate) struct LoanQueue {
    loans: Mutex<VecDeque<Box<Loan>>>,
    changed: Condvar,
    /// Lets an empty poll skip the lock. Like the other flags, it is only changed under the lock.
    has_loans: AtomicBool,
    is_closed: AtomicBool,
    was_polled: AtomicBool,
    on_ready: Mutex<Option<Arc<dyn Fn() + Send + Sync>>>,
    panic_throttle: Mutex<LogThrottle>,
    drop_throttle: Mutex<LogThrottle>,
}

impl LoanQueue {
    /// Replaces the function that requests a poll, and calls it. That call covers all earlier events, and the lanes
    /// that wait for the first poll.
    pub(crate) fn set_on_ready(&self, on_ready: Arc<dyn Fn() + Send + Sync>) {
        let _previous = self.on_ready.lock().replace(on_ready); // Dropped without the lock.
        self.request_poll();
    }

    /// Calls the application's function. No lock may be held.
    fn request_poll(&self) {
        let Some(on_ready) = self.on_ready.lock().clone() else {
            return;
        };

        if let Err(reason) = unwind::catch(move || on_ready()) {
            let mut throttle = self.panic_throttle.lock();
            log::error_throttled!(
                throttle,
                "on_ready hook panicked, batches wait for the next poll: {reason} (event=panicked){suppressed}"
            );
        }
    }

    /// Takes the oldest loan. If there is none, takes no lock and makes no system call, except in the first call.
    #[inline]
    pub(crate) fn try_take(&self) -> Option<Box<Loan>> {
        if !self.was_polled.load(Relaxed) {
            self.set(&self.was_polled);
        }

        while self.has_loans.load(Relaxed) {
            let loan = self.remove(|_| true)?;
            if loan.is_deliverable() {
                if loan.records.is_empty() {
                    return self.take_announced(loan);
                }
                return Some(loan);
            }
            loan.give_back(0, None);
        }

        None
    }

    /// Returns an empty loan to its lane and waits for the message that it announced.
    #[cold]
    fn take_announced(&self, mut announcement: Box<Loan>) -> Option<Box<Loan>> {
        let slot = Arc::clone(&announcement.slot);
        let deadline = Deadline::after(ANNOUNCEMENT_TIMEOUT);
        announcement.is_requested = true;
        announcement.give_back(0, None);
        let is_next = |loan: &Loan| Arc::ptr_eq(&loan.slot, &slot);
        let mut loans = self.loans.lock();
        while !loans.iter().any(|loan| is_next(loan)) && !deadline.remaining().is_zero() {
            self.changed.wait_for(&mut loans, deadline.remaining());
        }

        drop(loans);
        let loan =
            self.remove(|loan| is_next(loan) && !loan.records.is_empty() && loan.is_deliverable());
        if loan.is_none() && self.has_loans.load(Relaxed) {
            self.request_poll(); // An event loop stops polling at `None`.
        }
        loan
    }

    /// Blocks until a loan may be available, the queue is closed or the deadline passes.
    pub(crate) fn wait(&self, deadline: Deadline) {
        let mut loans = self.loans.lock();
        if loans.is_empty() && !self.is_closed() {
            self.changed.wait_for(&mut loans, deadline.remaining());
        }
    }

    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Relaxed)
    }

    pub(crate) fn close(&self) {
        self.set(&self.is_closed);
        self.request_poll();
    }

    #[cold]
    fn set(&self, flag: &AtomicBool) {
        let _loans = self.loans.lock();
        flag.store(true, Relaxed);
        self.changed.notify_all();
    }

    fn push(&self, loan: Box<Loan>) {
        let mut loans = self.loans.lock();
        loans.push_back(loan);
        self.has_loans.store(true, Relaxed);
        drop(loans);
        self.changed.notify_all();
        self.request_poll();
    }

    fn remove(&self, matches: impl Fn(&Loan) -> bool) -> Option<Box<Loan>> {
        let mut loans = self.loans.lock();
        let at = loans.iter().position(|loan| matches(loan))?;
        self.has_loans.store(loans.len() > 1, Relaxed);
        loans.remove(at)
    }
}

/// A batch and the arena that holds it. The lane is blocked until [`give_back`](Self::give_back).
pub(crate) struct Loan {
    arena: Arena,
    records: Vec<IndexEntry>,
    context: MessageContext,
    /// The signals under which the batch must not be polled.
    signals: u32,
    slot: Arc<ReturnSlot>,
    /// Whether a poll took this empty loan.
    is_requested: bool,
    /// How often the application has dropped the lane's batch since its last commit or failure.
    drops: u32,
    /// When a poll returned the batch.
    polled_at: Option<SystemTime>,
    processed: usize,
    failure: Option<Failure>,
}

#[derive(Default)]
struct ReturnSlot {
    loan: Mutex<Option<Box<Loan>>>,
    filled: Condvar,
}

impl Loan {
    #[inline]
    pub(crate) fn batch(&self) -> Batch<'_> {
        Batch::new(self.arena.received(), &self.records, &self.context, &|_| {})
    }

    /// Records the poll, and starts `handler_timeout`. The wait for a poll does not count towards it.
    #[inline]
    pub(crate) fn mark_polled(&mut self) {
        self.polled_at = Some(clock::wall());
        self.context.start_timeout(self.records[0].id);
        self.context.register_outputs();
        self.context.open_outputs(0);
    }

    /// Records that the application has neither committed nor failed the batch.
    pub(crate) fn count_drop(&mut self) {
        self.drops = self.drops.saturating_add(1);
    }

    /// Returns the arena to the lane, with the number of processed messages and the failure of the next one.
    pub(crate) fn give_back(mut self: Box<Self>, processed: usize, failure: Option<Failure>) {
        self.processed = processed.min(self.records.len());
        self.failure = failure;
        if let Some(outputs) = &self.context.outputs {
            outputs.close();
        }
        let slot = Arc::clone(&self.slot);
        *slot.loan.lock() = Some(self);
        slot.filled.notify_one();
    }

    /// Returns the number of processed messages and the failure of the next one.
    fn take_result(&mut self) -> (usize, Option<Failure>) {
        let failure = self.failure.take();
        let failure = match self.context.cancellation.get() {
            // Earlier messages have used the time, so the next one gets a new timeout.
            Some(Cancellation::TimedOut) if self.processed > 0 => None,
            _ => failure,
        };
        (self.processed, failure)
    }

    fn is_deliverable(&self) -> bool {
        may_call(&self.context.fence, &self.context.interrupt, self.signals)
    }
}

/// The handler of a polled lane.
pub(crate) struct Lender {
    queue: Arc<LoanQueue>,
    /// The previous loan, whose allocations are reused.
    spare: Option<Box<Loan>>,
}

impl Lender {
    pub(crate) fn new(queue: Arc<LoanQueue>) -> Self {
        Self { queue, spare: None }
    }

    /// Blocks until the first poll or a stop. A crash before it must not count towards `max_deliveries`.
    pub(crate) fn wait_for_first_poll(&self, context: &MessageContext) {
        let mut loans = self.queue.loans.lock();
        while !self.queue.was_polled.load(Relaxed) && context.interrupt.bits() & STOP == 0 {
            self.queue.changed.wait_for(&mut loans, CHECK_INTERVAL);
        }
    }

    /// Blocks until a poll waits for the next loan. Returns `false` if one of `signals` is set or the fence ends first.
    pub(crate) fn wait_for_poll(&mut self, context: &MessageContext, signals: u32) -> bool {
        self.lend(&mut Arena::with_capacity(0), &[], context, signals);
        match &mut self.spare {
            Some(loan) => std::mem::take(&mut loan.is_requested),
            None => false,
        }
    }

    /// Returns when the last loan was polled, or `None` if it was withdrawn.
    pub(crate) fn take_poll_time(&mut self) -> Option<SystemTime> {
        self.spare.as_mut()?.polled_at.take()
    }

    /// Lends `arena` and blocks until it is returned. See [`Loan::take_result`].
    ///
    /// A loan that has not been polled is withdrawn if one of `signals` is set or the fence ends.
    pub(crate) fn lend(
        &mut self,
        arena: &mut Arena,
        records: &[IndexEntry],
        context: &MessageContext,
        signals: u32,
    ) -> (usize, Option<Failure>) {
        let mut loan = self.spare.take().unwrap_or_else(|| {
            Box::new(Loan {
                arena: Arena::with_capacity(0),
                records: Vec::new(),
                context: context.clone(),
                signals,
                slot: Arc::default(),
                is_requested: false,
                drops: 0,
                polled_at: None,
                processed: 0,
                failure: None,
            })
        });

        // The retry lane has one lender per partition, which can outlive the partition's lane.
        if !Arc::ptr_eq(&loan.context.interrupt, &context.interrupt) {
            loan.context = context.clone();
        }

        loan.context.start_call(context.attempt.load(Relaxed));
        loan.context.generation.number = context.generation.number;
        loan.context.replay_id = context.replay_id;
        loan.context.outputs.clone_from(&context.outputs);
        records.clone_into(&mut loan.records);
        loan.processed = 0;
        std::mem::swap(arena, &mut loan.arena);
        let slot = Arc::clone(&loan.slot);
        self.queue.push(loan);

        let is_withdrawn = |loan: &Loan| Arc::ptr_eq(&loan.slot, &slot) && !loan.is_deliverable();
        let mut loan = loop {
            let mut returned = slot.loan.lock();
            if returned.is_none() {
                slot.filled.wait_for(&mut returned, CHECK_INTERVAL);
            }
            if let Some(loan) = returned.take().or_else(|| self.queue.remove(is_withdrawn)) {
                break loan;
            }
        };

        std::mem::swap(arena, &mut loan.arena);
        context.cancellation.record(loan.context.cancellation.get());
        self.check_drops(&mut loan);

        let result = loan.take_result();
        self.spare = Some(loan);
        result
    }

    /// Warns of repeated drops. The lane does this, so that the polling thread never waits for the logger.
    fn check_drops(&self, loan: &mut Loan) {
        if loan.processed > 0 || loan.failure.is_some() {
            loan.drops = 0;
        }

        if loan.drops >= DROPS_BEFORE_WARNING {
            log::warn_throttled!(
                self.queue.drop_throttle.lock(),
                "a polled batch was dropped {} times in a row, so its messages repeat (event=batch_not_committed \
                 topic={} partition={} consumer={}){suppressed}; call `commit` after processing it",
                loan.drops,
                loan.context.topic,
                loan.context.partition,
                loan.context.consumer
            );
        }
    }
}
