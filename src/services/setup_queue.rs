//! Sets up a handle when it is created, or in the background after an outage.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;

use crate::{
    base::{
        Deadline, LogThrottle, jittered, log,
        thread::{ThreadRole, spawn},
        unwind,
    },
    error::{Error, ErrorKind, Result},
    net::{Interrupt, Target, follow_redirects},
};

/// A set-up takes many round trips, so it might never finish within a short `connect_timeout`.
const MIN_BACKGROUND_TIMEOUT: Duration = Duration::from_secs(5);

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Returns the deadline of a set-up on a background thread.
pub(crate) fn background_setup_deadline(connect_timeout: Duration) -> Deadline {
    Deadline::after(connect_timeout.max(MIN_BACKGROUND_TIMEOUT))
}

/// The shared part of a handle.
pub(crate) trait SetUp: Send + Sync + 'static {
    fn target(&self) -> &Arc<Target>;

    /// Makes all round trips that must precede the first call. Safe to repeat.
    fn set_up(self: Arc<Self>, deadline: Deadline) -> Result<()>;
}

/// The handles whose set-up is unfinished. One thread runs for as long as there are any.
pub(crate) struct SetupQueue {
    connect_timeout: Duration,
    /// The first stays in the queue during its attempt.
    pending: Mutex<VecDeque<PendingSetup>>,
    log_throttle: Mutex<LogThrottle>,
}

#[derive(Clone)]
struct PendingSetup {
    handle: Weak<dyn SetUp>,
    target: Arc<Target>,
    /// Whether the last attempt was slow to fail, as others on that server would be.
    was_slow: bool,
}

impl SetupQueue {
    pub(super) fn new(connect_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            connect_timeout,
            pending: Mutex::default(),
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

        let deadline = Deadline::after(self.connect_timeout);
        if !self.is_unavailable(target) {
            match follow_redirects(target, deadline, || first_attempt(deadline)) {
                Ok(()) => return Ok(()),
                Err(e) if e.kind() == ErrorKind::Config || e.is_denied() => return Err(e),
                Err(e) => {
                    self.log_failure(&e);
                    if !e.is_retryable() {
                        return Ok(());
                    }
                }
            }
        }

        self.push(PendingSetup {
            handle: Arc::<H>::downgrade(handle),
            target: Arc::clone(target),
            was_slow: is_half_over(deadline),
        });
        Ok(())
    }

    fn is_unavailable(&self, target: &Target) -> bool {
        let is_stalled = |other: &PendingSetup| other.was_slow && other.target.same_node(target);
        target.outage().is_some() || self.pending.lock().iter().any(is_stalled)
    }

    fn push(self: &Arc<Self>, setup: PendingSetup) {
        let mut pending = self.pending.lock();
        if pending.is_empty() {
            let queue = Arc::clone(self);
            if let Err(e) = spawn(ThreadRole::Background("setup"), move || queue.run()) {
                self.log_failure(&Error::io("start a thread", e));
                return;
            }
        }
        pending.push_back(setup);
    }

    fn run(&self) {
        let mut next = self.pending.lock().front().cloned();
        while let Some(setup) = next {
            let retry = unwind::catch(|| self.attempt(setup)).unwrap_or(None);
            if retry.is_some() {
                Interrupt::default().pause(jittered(RETRY_DELAY));
            }

            let mut pending = self.pending.lock();
            pending.pop_front();
            pending.extend(retry);
            pending.retain(|setup| setup.handle.strong_count() > 0);
            next = pending.front().cloned();
        }
    }

    /// Returns the set-up if it should be retried. After a permanent error, only the handle's calls try again.
    fn attempt(&self, mut setup: PendingSetup) -> Option<PendingSetup> {
        let deadline = background_setup_deadline(self.connect_timeout);
        let e = setup.handle.upgrade()?.set_up(deadline).err()?;
        self.log_failure(&e);

        setup.was_slow = is_half_over(deadline);
        e.is_retryable().then_some(setup)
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
