//! Enforces the backlog limits without adding a command to each publish.
//!
//! A process may append to a partition while it has *credit* for it. Each measurement of the backlog replaces the
//! credit with a small part of the remaining room. Processes do not coordinate, so the backlog can exceed its limit
//! by the sum of their credit.
//!
//! Credit is a share of the limits, so that one atomic covers both the number of messages and their size.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
};

use parking_lot::Mutex;
use smallvec::SmallVec;

use super::{
    backlog_meter::{BacklogMeter, Size},
    limits::RetentionLimits,
};
use crate::{
    background::WAKE,
    config::TopicSettings,
    metrics::Backlog,
    net::{Interrupt, Target},
    runtime::clock,
    wire::{Keys, hash_of},
};

/// The cost of a full backlog.
const FULL: u64 = TopicSettings::HIGHEST_BACKLOG_LIMIT;
const MAX_CREDIT: i64 = FULL.cast_signed() / 32;
/// Below this, the topic watcher renews the credit, so that publishers need not wait.
const LOW_CREDIT: i64 = MAX_CREDIT / 2;

/// Converts message sizes to credit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Price {
    per_message: u64,
    per_byte: u64,
}

impl Price {
    /// Returns `None` if the topic has no backlog limits.
    pub(crate) fn new(limits: &RetentionLimits) -> Option<Self> {
        limits.rejects().then(|| Self {
            per_message: FULL.div_ceil(limits.max_backlog),
            per_byte: FULL.div_ceil(limits.max_backlog_bytes),
        })
    }

    #[inline]
    fn of(self, size: Size) -> i64 {
        let by_count = self.per_message.saturating_mul(size.messages);
        let by_bytes = self.per_byte.saturating_mul(size.bytes);
        by_count.max(by_bytes).min(FULL).cast_signed()
    }
}

/// This process's credit for one partition, and its latest measurement.
#[derive(Debug)]
pub(crate) struct PartitionCredit {
    credit: AtomicI64,
    is_renewal_requested: AtomicBool,
    watcher: Arc<Interrupt>,
    /// Never held across a round trip.
    latest: Mutex<Option<Measurement>>,
    /// Held during a measurement.
    pub(crate) meter: Mutex<BacklogMeter>,
}

#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    pub(crate) backlog: Backlog,
    /// On the coarse clock.
    pub(crate) at_ms: u64,
    /// Whether a publish was rejected since the partition became full.
    pub(crate) has_rejected: bool,
}

impl PartitionCredit {
    pub(super) fn new(watcher: &Arc<Interrupt>) -> Self {
        Self {
            credit: AtomicI64::new(0),
            is_renewal_requested: AtomicBool::new(false),
            watcher: Arc::clone(watcher),
            latest: Mutex::default(),
            meter: Mutex::default(),
        }
    }

    /// Any positive balance admits a message, batch or transaction of any size.
    #[inline]
    pub(crate) fn balance(&self) -> i64 {
        // Relaxed: the limit is soft, and the balance does not synchronize other memory.
        self.credit.load(Relaxed)
    }

    pub(crate) fn has_enough(&self) -> bool {
        self.balance() >= LOW_CREDIT
    }

    #[inline]
    pub(crate) fn debit(&self, price: Price, size: Size) {
        let cost = price.of(size);
        let before = self.credit.fetch_sub(cost, Relaxed);
        if before >= LOW_CREDIT && before - cost < LOW_CREDIT {
            self.request_renewal();
        }
    }

    #[cold]
    fn request_renewal(&self) {
        self.is_renewal_requested.store(true, Relaxed);
        self.watcher.set(WAKE);
    }

    pub(crate) fn take_renewal_request(&self) -> bool {
        self.is_renewal_requested.swap(false, Relaxed)
    }

    /// Stores a measurement and replaces the credit. `before` is the balance from before the measurement, which may
    /// have missed the messages that were debited since.
    pub(crate) fn renew(&self, price: Price, before: i64, backlog: Backlog) {
        let size = Size {
            messages: backlog.messages,
            bytes: backlog.bytes,
        };
        let room = FULL.cast_signed() - price.of(size);
        self.credit
            .fetch_add(room.min(MAX_CREDIT) - before, Relaxed);
        let mut latest = self.latest.lock();
        *latest = Some(Measurement {
            has_rejected: backlog.is_full() && latest.as_ref().is_some_and(|m| m.has_rejected),
            backlog,
            at_ms: clock::coarse_ms(),
        });
    }

    pub(crate) fn latest(&self) -> Option<Measurement> {
        self.latest.lock().clone()
    }

    pub(crate) fn note_rejection(&self) {
        if let Some(latest) = &mut *self.latest.lock() {
            latest.has_rejected = true;
        }
    }
}

/// Identifies a topic across the clients of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TopicId(u64);

/// The topics whose messages a thread is handling. Shared, because a polled batch can be dropped on another thread.
type HandledTopics = Arc<Mutex<SmallVec<[TopicId; 4]>>>;

thread_local! {
    static HANDLED: HandledTopics = Arc::default();
}

impl TopicId {
    pub(crate) fn new(keys: &Keys, topic: &str, target: &Target) -> Self {
        let options = target.options();
        let (meta, service) = (keys.topic_meta(topic), &options.sentinel.service);
        let name = format!("{meta}{:?}{service:?}{}", options.addresses, options.db);
        Self(hash_of(name.as_bytes()))
    }

    /// Exempts this thread from the topic's backlog limits until the result is dropped. A handler that waited for
    /// room in its own topic would wait for itself.
    pub(crate) fn enter_handler(self) -> HandlerScope {
        let handled = HANDLED.try_with(Arc::clone).unwrap_or_default();
        handled.lock().push(self);
        HandlerScope(self, handled)
    }

    pub(crate) fn is_handled_by_this_thread(self) -> bool {
        HANDLED.try_with(|all| all.lock().contains(&self)) == Ok(true)
    }
}

/// See [`TopicId::enter_handler`].
#[must_use]
pub(crate) struct HandlerScope(TopicId, HandledTopics);

impl Drop for HandlerScope {
    fn drop(&mut self) {
        let mut all = self.1.lock();
        if let Some(i) = all.iter().position(|id| *id == self.0) {
            all.swap_remove(i);
        }
    }
}
