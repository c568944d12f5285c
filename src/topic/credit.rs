//! Enforces the backlog and memory limits without adding a command to each publish.
//!
//! A process may append to a partition while it has *credit* for it. Each measurement of the backlog replaces the
//! credit with a small part of the remaining room. Processes do not coordinate, so the backlog can exceed its limit
//! by the sum of their credit.
//!
//! Such a soft limit costs memory, but no messages. An exact one would need a script, which costs the server several
//! times as much as `XADD`.

use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use smallvec::SmallVec;

use super::limits::RetentionLimits;
use crate::{
    base::{
        clock,
        lock::{Condvar, Mutex},
    },
    error::Error,
    metrics::Backlog,
    net::{Interrupt, Target, signals::WAKE},
    wire::{Keys, hash_of},
};

/// The approximate memory that Redis uses for an entry besides its contents.
const ENTRY_OVERHEAD: u64 = 32;

/// How often a wait for a renewal checks its interrupt, which cannot notify the condition variable.
const ABORT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A number of messages and their size.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Size {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl Size {
    #[inline]
    pub(crate) fn of_messages(messages: u32, bytes: usize) -> Self {
        let messages = messages.into();
        let bytes = bytes as u64 + messages * ENTRY_OVERHEAD;
        Self { messages, bytes }
    }

    /// Returns the used share of the backlog limit that is closer to being reached.
    pub(crate) fn percent(self, limits: &RetentionLimits) -> u64 {
        let share = |n: u64, limit: u64| n.saturating_mul(100) / limit;
        share(self.messages, limits.max_backlog).max(share(self.bytes, limits.max_backlog_bytes))
    }

    /// Returns the size of one message on average, and at least 1.
    pub(crate) fn mean(self) -> u64 {
        (self.bytes / self.messages.max(1)).max(1)
    }

    /// Returns how many messages of the mean size fit in `bytes`. The rounded [`mean`](Self::mean) is too inexact for
    /// packed messages of a few bytes.
    pub(crate) fn messages_in(self, bytes: u64) -> u64 {
        let scaled = u128::from(bytes) * u128::from(self.messages.max(1));
        u64::try_from(scaled / u128::from(self.bytes.max(1))).unwrap_or(u64::MAX)
    }
}

/// Credit for one quantity. Relaxed, because the limits are soft and it synchronizes no other memory.
#[derive(Debug, Default)]
pub(crate) struct Credit {
    /// The sum of all debits.
    debited: AtomicU64,
    /// The sum at which half of the credit is used.
    half: AtomicU64,
    /// The sum at which all of it is used.
    end: AtomicU64,
}

impl Credit {
    #[inline]
    pub(crate) fn debited(&self) -> u64 {
        self.debited.load(Relaxed)
    }

    #[inline]
    pub(crate) fn is_available(&self) -> bool {
        self.debited() < self.end.load(Relaxed)
    }

    /// Returns `true` if this debit has used up the first half of the credit.
    #[inline]
    pub(crate) fn debit(&self, amount: u64) -> bool {
        let before = self.debited.fetch_add(amount, Relaxed);
        (before..before + amount).contains(&self.half.load(Relaxed))
    }

    fn is_low(&self) -> bool {
        self.debited() > self.half.load(Relaxed)
    }

    /// Replaces the credit. `debited` is from before the measurement, which may have missed the later debits.
    pub(crate) fn renew(&self, debited: u64, amount: u64) {
        self.half.store(debited + amount / 2, Relaxed);
        self.end.store(debited + amount, Relaxed);
    }
}

/// Wakes the task that renews the credit of a topic's partitions on one server.
#[derive(Debug, Default)]
pub(crate) struct RenewalSignal {
    pub(crate) interrupt: Arc<Interrupt>,
    pub(crate) has_task: Mutex<bool>,
}

/// This process's credit for one partition, and its latest measurement.
#[derive(Debug)]
pub(crate) struct PartitionCredit {
    messages: Credit,
    bytes: Credit,
    /// The bytes that may be scheduled as delayed messages.
    pub(crate) delayed: Credit,
    is_renewal_requested: AtomicBool,
    pub(crate) signal: Arc<RenewalSignal>,
    /// Never held across a round trip.
    renewals: Mutex<Renewals>,
    renewed: Condvar,
}

#[derive(Debug, Default)]
struct Renewals {
    /// The number of attempts that have ended.
    count: u64,
    /// The number of callers that wait for the next attempt.
    waiting: usize,
    /// Set if the last attempt failed.
    failure: Option<FailedRenewal>,
    latest: Option<Measurement>,
    /// The debits before that measurement.
    debited: Size,
}

#[derive(Debug)]
struct FailedRenewal {
    started: Instant,
    error: Error,
}

#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    pub(crate) backlog: Backlog,
    pub(crate) is_delay_queue_full: bool,
    /// On the coarse clock.
    pub(crate) at_ms: u64,
}

impl PartitionCredit {
    pub(super) fn new(signal: Arc<RenewalSignal>) -> Self {
        Self {
            messages: Credit::default(),
            bytes: Credit::default(),
            delayed: Credit::default(),
            is_renewal_requested: AtomicBool::new(false),
            signal,
            renewals: Mutex::default(),
            renewed: Condvar::new(),
        }
    }

    /// Any credit admits a message, batch or transaction of any size.
    #[inline]
    pub(crate) fn is_available(&self) -> bool {
        self.messages.is_available() && self.bytes.is_available()
    }

    /// Returns the sum of all debits.
    pub(crate) fn debited(&self) -> Size {
        Size {
            messages: self.messages.debited(),
            bytes: self.bytes.debited(),
        }
    }

    /// Once half of the credit is used, a background task renews it, so that publishers need not wait.
    #[inline]
    pub(crate) fn debit(&self, size: Size) {
        let is_low_on_messages = self.messages.debit(size.messages);
        let is_low_on_bytes = self.bytes.debit(size.bytes);
        if is_low_on_messages || is_low_on_bytes {
            self.request_renewal();
        }
    }

    #[cold]
    pub(crate) fn request_renewal(&self) {
        self.is_renewal_requested.store(true, Relaxed);
        self.signal.interrupt.set(WAKE);
    }

    pub(crate) fn is_renewal_requested(&self) -> bool {
        self.is_renewal_requested.load(Relaxed)
    }

    pub(crate) fn clear_renewal_request(&self) {
        self.is_renewal_requested.store(false, Relaxed);
    }

    /// Stores a measurement and replaces the credit; see [`Credit::renew`].
    pub(crate) fn renew(
        &self,
        debited: Size,
        amount: Size,
        backlog: Backlog,
        is_delay_queue_full: bool,
    ) {
        let is_full = backlog.is_full();
        let mut renewals = self.renewals.lock();
        renewals.count += 1;
        renewals.failure = None;

        // Another thread's measurement may have started later and ended earlier.
        if debited.bytes >= renewals.debited.bytes {
            self.messages.renew(debited.messages, amount.messages);
            self.bytes.renew(debited.bytes, amount.bytes);
            renewals.debited = debited;
            let previous = renewals.latest.as_ref();
            let has_rejected = is_full && previous.is_some_and(|m| m.backlog.has_rejected);
            renewals.latest = Some(Measurement {
                backlog: Backlog {
                    has_rejected,
                    ..backlog
                },
                is_delay_queue_full,
                at_ms: clock::coarse_ms(),
            });
        }
        drop(renewals);
        self.renewed.notify_all();

        // Half of the new credit can be used during the measurement.
        if !is_full && (self.messages.is_low() || self.bytes.is_low()) {
            self.request_renewal();
        }
    }

    /// Passes the error of a renewal to the callers that wait for it.
    pub(crate) fn fail_renewal(&self, started: Instant, error: Error) {
        let mut renewals = self.renewals.lock();
        renewals.count += 1;
        renewals.failure = Some(FailedRenewal { started, error });
        drop(renewals);
        self.renewed.notify_all();
    }

    /// Returns the number of renewals that have ended.
    pub(crate) fn renewals(&self) -> u64 {
        self.renewals.lock().count
    }

    /// Requests a renewal, and waits up to `timeout` until more than `seen` have ended. Returns the error of the last
    /// one if it started at or after `since`. The cause of an older error may be gone.
    pub(crate) fn wait_for_renewal(
        &self,
        seen: u64,
        since: Instant,
        timeout: Duration,
        interrupt: Option<&Interrupt>,
    ) -> Option<Error> {
        self.renewals.lock().waiting += 1;
        self.request_renewal();

        let until = clock::after(timeout);
        let step = interrupt.map_or(timeout, |_| ABORT_POLL_INTERVAL);
        let is_aborted = || interrupt.is_some_and(Interrupt::is_aborted);

        let mut renewals = self.renewals.lock();
        while renewals.count == seen && clock::now() < until && !is_aborted() {
            self.renewed
                .wait_for(&mut renewals, clock::until(until).min(step));
        }
        renewals.waiting -= 1;

        let failure = renewals.failure.as_ref()?;
        (failure.started >= since).then(|| failure.error.clone())
    }

    /// Returns whether a caller waits for a renewal.
    pub(crate) fn is_awaited(&self) -> bool {
        self.renewals.lock().waiting > 0
    }

    pub(crate) fn latest(&self) -> Option<Measurement> {
        self.renewals.lock().latest.clone()
    }

    pub(crate) fn forget_measurement(&self) {
        self.renewals.lock().latest = None;
    }

    pub(crate) fn note_rejection(&self) {
        if let Some(latest) = &mut self.renewals.lock().latest {
            latest.backlog.has_rejected = true;
        }
    }
}

/// Identifies a topic across the clients of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TopicId(u64);

/// The topics whose messages a thread is handling. Shared, because a polled batch can be dropped on another thread.
type HandledTopics = Arc<Mutex<SmallVec<TopicId, 4>>>;

thread_local! {
    static HANDLED: ThreadTopics = ThreadTopics(Arc::default());
    /// Outlives `HANDLED`, which `process::exit` in a handler destroys before the buffered publishers are flushed.
    static HANDLED_AT_EXIT: Cell<Option<TopicId>> = const { Cell::new(None) };
}

struct ThreadTopics(HandledTopics);

impl Drop for ThreadTopics {
    fn drop(&mut self) {
        HANDLED_AT_EXIT.set(self.0.lock().last().copied());
    }
}

impl TopicId {
    pub(crate) fn new(keys: &Keys, topic: &str, target: &Target) -> Self {
        let options = target.options();
        let meta = keys.topic_meta(topic);
        let service = &options.sentinel.service;
        let name = format!("{meta}{:?}{service:?}{}", options.addresses, options.db);
        Self(hash_of(name.as_bytes()))
    }

    /// Exempts this thread from the topic's backlog limits until the result is dropped. A handler that waited for
    /// room in its own topic would wait for itself.
    pub(crate) fn enter_handler(self) -> HandlerScope {
        let handled = HANDLED
            .try_with(|all| Arc::clone(&all.0))
            .unwrap_or_default();
        handled.lock().push(self);
        HandlerScope {
            topic: self,
            handled,
        }
    }

    /// Returns whether this thread handles messages of any topic.
    pub(crate) fn is_handler_thread() -> bool {
        HANDLED.try_with(|all| !all.0.lock().is_empty()) == Ok(true)
    }

    pub(crate) fn is_handled_by_this_thread(self) -> bool {
        let is_handled = HANDLED.try_with(|all| all.0.lock().contains(&self));
        is_handled.unwrap_or_else(|_| HANDLED_AT_EXIT.get() == Some(self))
    }
}

/// See [`TopicId::enter_handler`].
#[must_use]
pub(crate) struct HandlerScope {
    topic: TopicId,
    handled: HandledTopics,
}

impl Drop for HandlerScope {
    fn drop(&mut self) {
        let mut all = self.handled.lock();
        if let Some(i) = all.iter().position(|id| *id == self.topic) {
            all.swap_remove(i);
        }
    }
}
