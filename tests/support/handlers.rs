//! Handlers that record, block or fail.

use std::{
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use streamlane::{
    consumer::ConsumerBuilder,
    idempotency::{Claim, ClaimResult},
    testing::eventually,
    *,
};

use super::{NEVER, WAIT_TIMEOUT, wait_until};

/// A shared list that handlers append to and tests inspect.
#[derive(Clone, Debug)]
pub struct Seen<T>(Arc<Mutex<Vec<T>>>);

impl<T> Default for Seen<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone> Seen<T> {
    pub fn push(&self, item: T) {
        self.0.lock().unwrap().push(item);
    }

    pub fn all(&self) -> Vec<T> {
        self.0.lock().unwrap().clone()
    }

    pub fn len(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    /// Waits for at least `n` items and returns them all. Panics on timeout.
    #[track_caller]
    pub fn wait_for(&self, n: usize) -> Vec<T>
    where
        T: std::fmt::Debug,
    {
        let there = eventually(WAIT_TIMEOUT, || self.len() >= n);
        assert!(
            there,
            "waited for {n}, got {}: {:.300?}",
            self.len(),
            self.all()
        );
        self.all()
    }
}

/// Adds a handler that records each message body as a string.
pub fn recording(builder: ConsumerBuilder, seen: &Seen<String>) -> ConsumerBuilder {
    let seen = seen.clone();
    builder.handler_factory(move |_| {
        let seen = seen.clone();
        move |m: &Message<'_>| -> HandlerResult {
            seen.push(String::from_utf8_lossy(m.body()).into_owned());
            Ok(())
        }
    })
}

pub fn body_text(m: &Message<'_>) -> String {
    String::from_utf8_lossy(m.body()).into_owned()
}

/// A user-defined error type.
#[derive(Debug)]
pub struct LedgerDown;

impl fmt::Display for LedgerDown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the ledger is down")
    }
}

impl std::error::Error for LedgerDown {}

pub fn numbers(range: std::ops::Range<u32>) -> Vec<String> {
    range.map(|n| n.to_string()).collect()
}

pub fn sorted<T: Ord>(mut all: Vec<T>) -> Vec<T> {
    all.sort();
    all
}

/// Sorts bodies numerically.
pub fn sort_numeric(mut bodies: Vec<String>) -> Vec<String> {
    bodies.sort_by_key(|n| n.parse::<u32>().unwrap());
    bodies
}

/// Shortens tests that expect a claim.
pub trait Acquired {
    fn acquired(self) -> Option<Claim>;
}

impl Acquired for ClaimResult {
    fn acquired(self) -> Option<Claim> {
        match self {
            Self::Acquired(claim) => Some(claim),
            Self::Completed => None,
        }
    }
}

/// A flag shared with handlers.
#[derive(Clone, Default)]
pub struct Switch(Arc<AtomicBool>);

impl Switch {
    pub fn turn_on(&self) {
        self.0.store(true, SeqCst);
    }

    pub fn is_on(&self) -> bool {
        self.0.load(SeqCst)
    }
}

/// Blocks handler calls until the test releases them.
#[derive(Clone, Default)]
pub struct HandlerGate {
    allowed: Arc<AtomicUsize>,
    entered: Arc<AtomicUsize>,
}

impl HandlerGate {
    /// Releases `n` more calls.
    pub fn release(&self, n: usize) {
        self.allowed.fetch_add(n, SeqCst);
    }

    /// Releases all current and future calls.
    pub fn open(&self) {
        self.allowed.store(usize::MAX / 2, SeqCst);
    }

    /// Waits until more than `n` calls have entered.
    #[track_caller]
    pub fn wait_for(&self, n: usize) {
        wait_until("a handler to be called", || self.entered.load(SeqCst) > n);
    }

    pub fn on(&self, builder: ConsumerBuilder) -> ConsumerBuilder {
        let gate = self.clone();
        builder.handler(move |m: &Message<'_>| gate.enter(m))
    }

    /// Blocks until the call is released or cancelled.
    pub fn enter(&self, m: &Message<'_>) -> HandlerResult {
        let turn = self.entered.fetch_add(1, SeqCst);
        eventually(NEVER, || {
            self.allowed.load(SeqCst) > turn || m.check_cancelled().is_err()
        });
        Ok(m.check_cancelled()?)
    }

    /// Blocks until the call is released, like a handler that never checks for a cancellation.
    pub fn enter_without_checks(&self) {
        let turn = self.entered.fetch_add(1, SeqCst);
        eventually(WAIT_TIMEOUT, || self.allowed.load(SeqCst) > turn);
    }
}

/// A batch handler that does nothing.
#[allow(clippy::unnecessary_wraps, reason = "must match the handler signature")]
pub fn mark_all(batch: &Batch<'_>) -> HandlerResult {
    batch.done_all();
    Ok(())
}

/// Handles and marks one message after another, until the first error or a cancellation.
pub fn mark_each(
    batch: &Batch<'_>,
    mut handle: impl FnMut(&Message<'_>) -> HandlerResult,
) -> HandlerResult {
    batch.done(0);
    for (i, message) in batch.iter().enumerate() {
        if batch.check_cancelled().is_err() {
            break;
        }
        handle(&message)?;
        batch.done(i + 1);
    }
    Ok(())
}

/// Marks the messages only after all have succeeded, so an error applies to the whole batch.
pub fn mark_together(
    batch: &Batch<'_>,
    mut handle: impl FnMut(&Message<'_>) -> HandlerResult,
) -> HandlerResult {
    for message in batch {
        handle(&message)?;
    }
    mark_all(batch)
}
