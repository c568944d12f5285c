//! Counts the messages that a handler call has enqueued, so that its input is not committed before they are stored.
//!
//! A thread [registers](PendingOutputs::register) the outputs of a lane, and a buffered publisher [adds](track_output)
//! each message to those that are open. An output has the *index* of the first input that was unprocessed when it was
//! enqueued.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use smallvec::SmallVec;

use crate::{
    base::{
        clock,
        fence::Fence,
        lock::{Condvar, Mutex},
    },
    error::{Error, ErrorKind, Outcome, Result},
    metrics::{Cause, Fault, LaneState, LaneStats},
    net::{
        Interrupt, STOP,
        signals::{LOST, REBUILD},
    },
};

/// The index between two calls.
const CLOSED: usize = usize::MAX;

/// How often a wait checks the lane's signals, which cannot notify the condition variable.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A lane that waits for this long is reported as blocked.
const MIN_REPORTED_WAIT: Duration = Duration::from_secs(1);

/// How long a wait continues after a stop. Ending it at once would repeat messages at every stop and rebalance.
const MAX_STOP_WAIT: Duration = Duration::from_secs(2);

/// The queue of a buffered publisher.
pub(crate) trait OutputQueue: Send + Sync {
    /// Sends the queued messages without waiting for more. Does not block.
    fn send_now(&self);

    /// Returns the error that delays the queued messages, if one is known.
    fn delay_cause(&self) -> Option<Error>;
}

/// The outputs of a lane's current call that are not stored yet.
///
/// The atomics are relaxed, because a call moves between threads only through a lock or a channel.
pub(crate) struct PendingOutputs {
    /// The index of new outputs, or [`CLOSED`].
    index: AtomicUsize,
    /// The number of registrations. Only the last one is in effect.
    registrations: AtomicU64,
    /// Whether the call has any output.
    is_used: AtomicBool,
    state: Mutex<State>,
    /// Notified when the last output has its result.
    emptied: Condvar,
    stats: Arc<LaneStats>,
    /// The lane's own signals. The retry of a leased queue follows those of its partition instead.
    interrupt: Arc<Interrupt>,
    fence: Arc<Fence>,
    stop_wait: Duration,
}

#[derive(Default)]
struct State {
    /// Each index and its number of outputs without a result, in ascending order. The first number is not 0.
    queued: VecDeque<(usize, usize)>,
    /// The lost output with the lowest index.
    lost: Option<Unstored>,
    queues: SmallVec<Arc<dyn OutputQueue>, 2>,
    /// Set when a wait first sees a stop.
    stop_deadline: Option<Instant>,
}

/// An output that is lost, or was still queued at the end of a wait.
#[derive(Clone)]
pub(crate) struct Unstored {
    pub(crate) index: usize,
    pub(crate) error: Error,
}

impl State {
    fn first_unstored(&self) -> Option<usize> {
        let queued = self.queued.front().map(|(index, _)| *index);
        let lost = self.lost.as_ref().map(|lost| lost.index);
        queued.into_iter().chain(lost).min()
    }
}

thread_local! {
    /// The outputs that this thread has registered, with the number of each registration.
    static REGISTERED: RefCell<SmallVec<(Arc<PendingOutputs>, u64), 2>> = RefCell::default();
    /// Keeps `enqueue` cheap on other threads.
    static HAS_REGISTERED: Cell<bool> = const { Cell::new(false) };
}

impl PendingOutputs {
    pub(crate) fn new(
        stats: &Arc<LaneStats>,
        interrupt: &Arc<Interrupt>,
        fence: &Arc<Fence>,
        shutdown_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            index: AtomicUsize::new(CLOSED),
            registrations: AtomicU64::new(0),
            is_used: AtomicBool::new(false),
            state: Mutex::default(),
            emptied: Condvar::new(),
            stats: Arc::clone(stats),
            interrupt: Arc::clone(interrupt),
            fence: Arc::clone(fence),
            stop_wait: MAX_STOP_WAIT.min(shutdown_timeout / 2),
        })
    }

    /// Makes this thread the one whose messages count, in place of any other.
    pub(crate) fn register(self: &Arc<Self>) {
        let number = self.registrations.fetch_add(1, Relaxed) + 1;
        HAS_REGISTERED.set(true);
        let _ = REGISTERED.try_with(|all| {
            let mut all = all.borrow_mut();
            all.retain(|(outputs, number)| outputs.is_open(*number));
            all.push((Arc::clone(self), number));
        });
    }

    fn is_open(&self, registration: u64) -> bool {
        self.index.load(Relaxed) != CLOSED && self.registrations.load(Relaxed) == registration
    }

    /// Counts the following outputs for the input at `index`.
    #[inline]
    pub(crate) fn open(&self, index: usize) {
        self.index.store(index, Relaxed);
    }

    /// Stops counting outputs.
    #[inline]
    pub(crate) fn close(&self) {
        self.open(CLOSED);
    }

    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Relaxed)
    }

    /// Returns how many of the first `inputs` have only stored outputs.
    #[inline]
    pub(crate) fn confirmed(&self, inputs: usize) -> usize {
        if !self.is_used() {
            return inputs;
        }
        inputs.min(self.state.lock().first_unstored().unwrap_or(inputs))
    }

    /// Returns `true` if an output is still queued, and none is lost.
    pub(crate) fn is_sending(&self) -> bool {
        let state = self.state.lock();
        !state.queued.is_empty() && state.lost.is_none()
    }

    /// Ends a call. Blocks like [`wait`](Self::wait) if it has outputs.
    #[inline]
    pub(crate) fn finish(&self, interrupt: &Interrupt, partition: u32) -> Result<(), Unstored> {
        self.close();
        if !self.is_used() {
            return Ok(());
        }
        self.wait_and_reset(interrupt, partition)
    }

    #[inline(never)]
    fn wait_and_reset(&self, interrupt: &Interrupt, partition: u32) -> Result<(), Unstored> {
        let result = self.wait(interrupt, partition);
        self.is_used.store(false, Relaxed);
        let mut state = self.state.lock();
        state.lost = None;
        state.stop_deadline = None;
        state.queues.clear();
        result
    }

    /// Blocks until every output has its result, or the lane is interrupted.
    ///
    /// An outage does not end the wait, because another call would enqueue the same messages again.
    pub(crate) fn wait(&self, interrupt: &Interrupt, partition: u32) -> Result<(), Unstored> {
        let start = clock::now();
        let mut is_reported = false;
        let result = self.wait_until(|| {
            if start.elapsed() >= MIN_REPORTED_WAIT
                && let Some(e) = self.delay_cause()
            {
                let reason = format!("a message that the handler has enqueued is not stored: {e}");
                let fault = Fault::new(Cause::of(&e), None, reason);
                self.stats.end_call(); // The handler is not stalled.
                self.stats.block(fault.in_partition(partition));
                is_reported = true;
            }
            self.is_interrupted(interrupt)
        });

        if is_reported {
            self.stats.set_state(LaneState::Running, "");
            self.stats.start_call(clock::coarse_ms());
        }
        result
    }

    fn is_interrupted(&self, interrupt: &Interrupt) -> bool {
        let has_expired = !self.fence.is_valid_at(clock::coarse_ms());
        let signals = interrupt.bits();
        if has_expired || signals & LOST != 0 {
            return true;
        }

        let deadline = || clock::after(self.stop_wait);
        signals & (STOP | REBUILD) != 0
            && clock::now() >= *self.state.lock().stop_deadline.get_or_insert_with(deadline)
    }

    fn wait_until(&self, mut must_end: impl FnMut() -> bool) -> Result<(), Unstored> {
        // A queue is never called under the lock, because it reports results under its own.
        let queues = self.state.lock().queues.clone();
        for queue in &queues {
            queue.send_now();
        }

        loop {
            let mut state = self.state.lock();
            if !state.queued.is_empty() {
                self.emptied.wait_for(&mut state, CHECK_INTERVAL);
            }
            if state.queued.is_empty() {
                return state.lost.clone().map_or(Ok(()), Err);
            }

            let first = state.first_unstored();
            drop(state);
            if let Some(index) = first.filter(|_| must_end()) {
                let error = self.still_queued();
                return Err(Unstored { index, error });
            }
        }
    }

    fn delay_cause(&self) -> Option<Error> {
        let queues = self.state.lock().queues.clone();
        queues.iter().find_map(|queue| queue.delay_cause())
    }

    #[cold]
    fn still_queued(&self) -> Error {
        let reason = "a message that the handler has enqueued is still queued";
        let e = Error::new(ErrorKind::Timeout, "enqueue", reason).with_outcome(Outcome::Unknown);
        match self.delay_cause() {
            Some(cause) => e.with_source(cause),
            None => e,
        }
    }

    fn add<Q: OutputQueue + 'static>(self: &Arc<Self>, queue: &Arc<Q>) -> Output {
        let index = self.index.load(Relaxed);
        self.is_used.store(true, Relaxed);

        let mut state = self.state.lock();
        match state.queued.binary_search_by_key(&index, |(i, _)| *i) {
            Ok(at) => state.queued[at].1 += 1,
            Err(at) => state.queued.insert(at, (index, 1)),
        }
        let is_same = |known| std::ptr::addr_eq(Arc::as_ptr(known), Arc::as_ptr(queue));
        if !state.queues.iter().any(is_same) {
            state.queues.push(Arc::<Q>::clone(queue));
        }

        Output {
            outputs: Some(Arc::clone(self)),
            index,
        }
    }

    fn remove(&self, index: usize, loss: Option<&Error>) {
        let mut state = self.state.lock();
        if let Ok(at) = state.queued.binary_search_by_key(&index, |(i, _)| *i) {
            state.queued[at].1 -= 1;
        }
        while state.queued.pop_front_if(|(_, n)| *n == 0).is_some() {}

        if let Some(error) = loss
            && state.lost.as_ref().is_none_or(|lost| index < lost.index)
        {
            let error = error.clone();
            state.lost = Some(Unstored { index, error });
        }

        let is_empty = state.queued.is_empty();
        drop(state);
        if is_empty {
            self.emptied.notify_all();
        }
    }
}

impl fmt::Debug for PendingOutputs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingOutputs").finish_non_exhaustive()
    }
}

/// One message in [`PendingOutputs`]. Dropping it without a result counts as a loss.
#[derive(Debug)]
pub(crate) struct Output {
    outputs: Option<Arc<PendingOutputs>>,
    index: usize,
}

impl Output {
    /// `loss` is `None` if the message is stored, or if the application has received its error.
    pub(crate) fn complete(mut self, loss: Option<&Error>) {
        if let Some(outputs) = self.outputs.take() {
            outputs.remove(self.index, loss);
        }
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if let Some(outputs) = self.outputs.take() {
            let reason = "the publisher stopped without reporting a result";
            let e = Error::new(ErrorKind::Stopped, "enqueue", reason);
            outputs.remove(self.index, Some(&e.with_outcome(Outcome::Unknown)));
        }
    }
}

/// A message's entry in each call that its thread was running. A polling thread can hold several batches.
pub(crate) type TrackedOutput = SmallVec<Output, 1>;

/// Adds a message of `queue` to the calls that this thread is running, if there are any.
#[inline]
pub(crate) fn track_output<Q: OutputQueue + 'static>(queue: &Arc<Q>, tracked: &mut TrackedOutput) {
    if HAS_REGISTERED.get() {
        for_each_open(|outputs| tracked.push(outputs.add(queue)));
    }
}

/// Blocks for up to `timeout` until the outputs of the calls that this thread is running are stored, or their lane is
/// interrupted.
pub(crate) fn wait_for_own_outputs(timeout: Duration) -> Result<()> {
    let mut used = SmallVec::<_, 2>::new();
    for_each_open(|outputs| used.extend(outputs.is_used().then(|| Arc::clone(outputs))));

    let deadline = clock::after(timeout);
    let wait = |outputs: &Arc<PendingOutputs>| {
        outputs
            .wait_until(|| clock::now() >= deadline || outputs.is_interrupted(&outputs.interrupt))
    };
    used.iter().try_for_each(wait).map_err(|e| e.error)
}

#[inline(never)]
fn for_each_open(mut f: impl FnMut(&Arc<PendingOutputs>)) {
    let _ = REGISTERED.try_with(|all| {
        for (outputs, number) in &*all.borrow() {
            if outputs.is_open(*number) {
                f(outputs);
            }
        }
    });
}
