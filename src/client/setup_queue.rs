//! Sets up a handle when it is created, or in the background after an outage.
//!
//! A call that arrives earlier moves its topic to the front and waits, so only a running attempt precedes it. A set-up
//! that fails permanently stays in the queue, where health finds its error.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use crate::{
    base::{
        Deadline, LogThrottle, clock, jittered,
        lock::{Condvar, Mutex, MutexGuard},
        log,
        thread::{ThreadRole, spawn},
        unwind,
    },
    error::{Error, ErrorKind, Result},
    net::{Target, follow_redirects},
    topic::Topic,
};

/// A set-up takes many round trips, so it might never finish within a short `connect_timeout`.
const MIN_BACKGROUND_TIMEOUT: Duration = Duration::from_secs(5);

/// Avoids a busy loop during an outage. It does not apply while a call waits for a set-up.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The delay after an error that only an operator can fix.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns the deadline of a set-up on a background thread.
pub(crate) fn background_setup_deadline(connect_timeout: Duration) -> Deadline {
    Deadline::after(connect_timeout.max(MIN_BACKGROUND_TIMEOUT))
}

/// The shared part of a handle.
pub(crate) trait SetUp: Send + Sync + 'static {
    fn target(&self) -> &Arc<Target>;

    /// Returns the topic that the handle publishes to. A handle without one has no settings to check.
    fn topic(&self) -> Option<&str>;

    /// Makes all round trips that must precede the first call. Safe to repeat.
    ///
    /// It must not need one of the handle's call slots, because the calls that wait for it can hold them all.
    fn set_up(self: Arc<Self>, deadline: Deadline) -> Result<()>;
}

/// The handles whose set-up is unfinished. One thread runs for as long as there are any.
#[derive(Debug)]
pub(crate) struct SetupQueue {
    connect_timeout: Duration,
    /// A set-up stays in the queue during its attempt.
    pending: Mutex<Vec<PendingSetup>>,
    /// Ends the pause between attempts when a call starts to wait.
    awaited: Condvar,
    log_throttle: Mutex<LogThrottle>,
}

#[derive(Clone, Debug)]
struct PendingSetup {
    handle: Weak<dyn SetUp>,
    target: Arc<Target>,
    /// Whether the last attempt was slow to fail, as others on that server would be.
    was_slow: bool,
    topic: Option<String>,
    /// The error of the last attempt, if it is permanent.
    refusal: Option<Error>,
    due: Instant,
    /// The topic whose calls wait for the next attempt, which then precedes all others.
    awaited_by: Option<Arc<Topic>>,
}

impl PendingSetup {
    fn new<H: SetUp>(handle: &Arc<H>) -> Self {
        Self {
            handle: Arc::<H>::downgrade(handle),
            target: Arc::clone(handle.target()),
            was_slow: false,
            topic: handle.topic().map(str::to_owned),
            refusal: None,
            due: clock::now(),
            awaited_by: None,
        }
    }

    /// Records a failed attempt, and returns the set-up if it should be retried.
    fn after_failure(mut self, e: Error, deadline: Deadline) -> Option<Self> {
        if e.is_retryable() {
            self.was_slow = is_half_over(deadline);
            self.refusal = None;
            return Some(self);
        }

        self.was_slow = false;
        self.refusal = Some(e);
        self.due = clock::after(REFUSED_RETRY_DELAY);
        self.topic.is_some().then_some(self)
    }

    fn has_handle(&self) -> bool {
        self.handle.strong_count() > 0
    }
}

impl SetupQueue {
    pub(crate) fn new(connect_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            connect_timeout,
            pending: Mutex::default(),
            awaited: Condvar::new(),
            log_throttle: Mutex::default(),
        })
    }

    /// Sets up a new handle within `connect_timeout`, or queues it. Fails only for wrong settings or permissions.
    pub(crate) fn set_up<H: SetUp>(self: &Arc<Self>, handle: &Arc<H>) -> Result<()> {
        self.set_up_with(handle, |deadline| Arc::clone(handle).set_up(deadline))
    }

    /// Like [`Self::set_up`], with another function for the first attempt.
    pub(crate) fn set_up_with<H: SetUp>(
        self: &Arc<Self>,
        handle: &Arc<H>,
        mut first_attempt: impl FnMut(Deadline) -> Result<()>,
    ) -> Result<()> {
        let target = handle.target();
        target.process().check()?;

        if !self.is_available(target) {
            self.defer(handle);
            return Ok(());
        }

        let deadline = Deadline::after(self.connect_timeout);
        let Err(e) = follow_redirects(target, deadline, || first_attempt(deadline)) else {
            return Ok(());
        };
        if e.kind() == ErrorKind::Config || e.is_denied() {
            return Err(e);
        }

        self.log_failure(&e);
        if let Some(retry) = PendingSetup::new(handle).after_failure(e, deadline) {
            self.push(&mut self.pending.lock(), retry);
        }
        Ok(())
    }

    /// Queues a handle without a first attempt.
    pub(crate) fn defer<H: SetUp>(self: &Arc<Self>, handle: &Arc<H>) {
        self.push(&mut self.pending.lock(), PendingSetup::new(handle));
    }

    /// Moves a set-up of `topic` to the front, and waits for its result. Queues `handle` if the topic has none.
    pub(crate) fn wait_for<H: SetUp>(
        self: &Arc<Self>,
        topic: &Arc<Topic>,
        handle: &Arc<H>,
        deadline: Deadline,
    ) -> Result<()> {
        let is_of_topic =
            |setup: &PendingSetup| setup.has_handle() && setup.topic.as_deref() == handle.topic();

        topic.setup.wait(deadline, || {
            let mut pending = self.pending.lock();
            if !pending.iter().any(is_of_topic) {
                self.push(&mut pending, PendingSetup::new(handle));
            }

            if let Some(setup) = pending.iter_mut().find(|setup| is_of_topic(setup)) {
                setup.awaited_by = Some(Arc::clone(topic));
                self.awaited.notify_all();
            }
        })
    }

    /// Returns the permanent errors of the handles that still exist, by topic.
    pub(crate) fn refusals(&self) -> BTreeMap<String, Error> {
        let pending = self.pending.lock();
        let alive = pending.iter().filter(|setup| setup.has_handle());
        alive
            .filter_map(|setup| setup.topic.clone().zip(setup.refusal.clone()))
            .collect()
    }

    /// Returns `false` if a set-up would probably wait for its whole timeout.
    pub(crate) fn is_available(&self, target: &Target) -> bool {
        let is_stalled = |other: &PendingSetup| other.was_slow && other.target.same_node(target);
        target.outage().is_none() && !self.pending.lock().iter().any(is_stalled)
    }

    fn push(self: &Arc<Self>, pending: &mut Vec<PendingSetup>, setup: PendingSetup) {
        if pending
            .iter()
            .any(|other| other.handle.ptr_eq(&setup.handle))
        {
            return;
        }

        if pending.is_empty() {
            let queue = Arc::clone(self);
            if let Err(e) = spawn(ThreadRole::Background("setup"), move || queue.run()) {
                self.log_failure(&e);
                return;
            }
        }
        pending.push(setup);
    }

    fn run(&self) {
        let is_awaited = |setup: &PendingSetup| setup.awaited_by.is_some();

        let mut pending = self.pending.lock();
        while !pending.is_empty() {
            let now = clock::now();
            let first_due = || pending.iter().position(|setup| setup.due <= now);
            let next = pending.iter().position(is_awaited).or_else(first_due);

            let mut needs_pause = true;
            if let Some(index) = next {
                // Other threads only append, so the index stays valid.
                let setup = pending[index].clone();
                pending[index].awaited_by = None;
                let attempt = || unwind::catch(|| self.attempt(setup)).unwrap_or(None);
                let retry = MutexGuard::unlocked(&mut pending, attempt);
                needs_pause = retry.is_some();

                // A call may have started to wait during the attempt.
                let awaited_by = pending.remove(index).awaited_by;
                pending.extend(retry.map(|retry| PendingSetup {
                    awaited_by,
                    ..retry
                }));
            }

            if needs_pause && !pending.iter().any(is_awaited) {
                self.awaited.wait_for(&mut pending, jittered(RETRY_DELAY));
            }
            pending.retain(PendingSetup::has_handle);
        }
    }

    /// Returns the set-up if it should be retried.
    fn attempt(&self, setup: PendingSetup) -> Option<PendingSetup> {
        let deadline = background_setup_deadline(self.connect_timeout);
        let e = setup.handle.upgrade()?.set_up(deadline).err()?;
        self.log_failure(&e);

        if let Some(topic) = &setup.awaited_by {
            topic.setup.mark_failed(e.clone());
        }
        setup.after_failure(e, deadline)
    }

    fn log_failure(&self, e: &Error) {
        log::warn_throttled!(
            self.log_throttle.lock(),
            "a new handle is not ready: {e} (event=server_not_ready){suppressed}"
        );
    }
}

fn is_half_over(deadline: Deadline) -> bool {
    deadline.remaining() < deadline.timeout() / 2
}
