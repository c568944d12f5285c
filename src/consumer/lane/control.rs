//! Checks a lane's signals and fence, and waits until the lane may proceed.

use std::{cell::Cell, fmt, sync::Arc, time::Duration};

use super::{
    interruption::{Interruption, LaneExit, Step},
    outage::Outage,
    read::io::LaneIo,
    resources::LaneResources,
    spec::LaneSpec,
};
use crate::{
    base::{clock, fence::FENCE_POLL_INTERVAL, log, unwind},
    client::{ConsumerEnv, MAX_BRIEF_BLOCK},
    config::{Durability, ResolvedSettings},
    consumer::partition::{INTERRUPTS, PAUSE, ReadHistory, may_call},
    error::Error,
    metrics::{LaneState, LaneStats, Loss, gap::Gap, report_loss},
    net::{
        STOP,
        signals::{BY_OPERATOR, LOST, REBUILD},
    },
};

/// The thread that a [`Control`] belongs to.
#[derive(Clone, Copy)]
enum Role {
    Lane,
    Worker {
        /// The history generation in which its messages were read.
        generation: u64,
        /// Whether the lane's server has been unreachable since the worker took those messages.
        is_unreachable: bool,
    },
}

/// Decides whether a lane may proceed and how long it waits. Displays as the lane's `key=value` log context.
pub(crate) struct Control {
    env: Arc<ConsumerEnv>,
    resources: Arc<LaneResources>,
    spec: LaneSpec,
    outage: Outage,
    role: Cell<Role>,
    /// The first cause passed to [`interrupt`](Self::interrupt).
    cause: Cell<Option<Interruption>>,
    /// See [`take_gap`](Self::take_gap).
    gap: Cell<Option<Box<Gap>>>,
}

impl Control {
    pub(crate) fn new(resources: &Arc<LaneResources>, spec: LaneSpec) -> Self {
        let env = Arc::clone(&resources.env);
        Self {
            env,
            resources: Arc::clone(resources),
            spec,
            outage: Outage::default(),
            role: Cell::new(Role::Lane),
            cause: Cell::default(),
            gap: Cell::default(),
        }
    }

    pub(crate) fn env(&self) -> &ConsumerEnv {
        &self.env
    }

    pub(crate) fn settings(&self) -> &ResolvedSettings {
        &self.env.settings
    }

    pub(crate) fn resources(&self) -> &LaneResources {
        &self.resources
    }

    pub(crate) fn spec(&self) -> &LaneSpec {
        &self.spec
    }

    pub(crate) fn partition(&self) -> u32 {
        self.spec.id.number()
    }

    #[inline]
    pub(crate) fn history(&self) -> &ReadHistory {
        &self.spec.partition.history
    }

    /// Returns the key of the lane's stream.
    pub(crate) fn key(&self) -> &[u8] {
        &self.spec.key
    }

    pub(crate) fn stats(&self) -> &LaneStats {
        &self.spec.stats
    }

    /// Returns `true` if any of `signals` is set.
    #[inline]
    pub(crate) fn has_signal(&self, signals: u32) -> bool {
        self.spec.interrupt.bits() & signals != 0
    }

    /// Returns `true` if the lane is not signalled and the fence allows calls.
    pub(crate) fn may_deliver(&self) -> bool {
        may_call(
            &self.resources.fence,
            &self.spec.interrupt,
            INTERRUPTS | PAUSE,
        )
    }

    /// Returns `true` if the lane is paused, and nothing interrupts that.
    pub(crate) fn is_paused(&self) -> bool {
        self.has_signal(PAUSE) && !self.has_signal(INTERRUPTS)
    }

    /// Returns `true` if the last read was empty and has just ended. Otherwise reads are brief, so that the lane's
    /// state is reported soon, and no commit or backlog is part of a read that may be cancelled.
    pub(crate) fn has_just_caught_up(&self) -> bool {
        let stats = self.stats();
        let is_recent = |at| clock::coarse_ms() < at + clock::ceil_ms(MAX_BRIEF_BLOCK);
        stats.is_caught_up()
            && stats.state() == LaneState::Running
            && stats.caught_up_ms().is_some_and(is_recent)
    }

    /// Returns what the lane's reads wait for. A retry is a copy of a message that has already waited.
    pub(super) fn read_durability(&self) -> Option<Durability> {
        self.spec.id.partition()?;
        self.env
            .read_durability(self.resources.hooks.transactions.is_some())
    }

    /// Makes this the control of a pool worker, which leaves the verification of the history to its lane.
    pub(crate) fn set_worker_generation(&self, generation: u64) {
        self.role.set(Role::Worker {
            generation,
            is_unreachable: false,
        });
    }

    /// Returns the history generation in which this thread's messages were read.
    pub(crate) fn generation(&self) -> u64 {
        match self.role.get() {
            Role::Lane => self.history().generation(),
            Role::Worker { generation, .. } => generation,
        }
    }

    pub(crate) fn is_worker(&self) -> bool {
        matches!(self.role.get(), Role::Worker { .. })
    }

    /// Returns `true` if a worker must return its messages without a commit, because a failover may have assigned
    /// their IDs to other messages.
    pub(crate) fn has_stale_ids(&self) -> bool {
        match self.role.get() {
            Role::Lane => false,
            Role::Worker {
                generation,
                is_unreachable,
            } => is_unreachable || generation != self.history().generation(),
        }
    }

    /// Interrupts the lane at its next check of the signals, and its workers too. For code that cannot return a [`Step`].
    pub(crate) fn interrupt(&self, cause: Interruption) {
        self.cause.set(self.cause.take().or(Some(cause)));
        self.spec.interrupt.set(REBUILD);
    }

    /// Returns `true` if the results of handler calls must not move the position, even in memory.
    pub(crate) fn discards_results(&self) -> bool {
        let bits = self.spec.interrupt.bits();
        bits & LOST != 0 || bits & (REBUILD | BY_OPERATOR) == REBUILD
    }

    /// Call after the lane has rebuilt its source.
    pub(super) fn clear_interruption(&self) {
        self.cause.set(None);
        self.spec.interrupt.clear(REBUILD | BY_OPERATOR);
    }

    #[cold]
    fn take_cause(&self) -> Interruption {
        if let Some(cause) = self.cause.take() {
            return cause;
        }
        match self.role.get() {
            Role::Worker {
                is_unreachable: true,
                ..
            } => Interruption::Unreachable,
            _ if self.has_stale_ids() => Interruption::HistoryChanged,
            _ => Interruption::Signalled,
        }
    }

    /// Sleeps for `delay`, or until a stop or a rebuild is signalled.
    pub(crate) fn sleep(&self, delay: Duration) {
        self.spec.interrupt.sleep(delay, INTERRUPTS);
    }

    /// Checks for a stop, an expired lease and a rebuild. Blocks while the lane is paused, after calling `on_pause`.
    /// A worker does not block then; see [`leave_if_paused`](Self::leave_if_paused). Both block while the fence is suspended.
    #[inline]
    pub(super) fn poll(&self, mut on_pause: impl FnMut()) -> Step {
        loop {
            // The order matters; see `base::fence`.
            let allows_calls = self.resources.fence.allows_calls();
            let bits = self.spec.interrupt.bits();
            if bits & STOP != 0 {
                return Err(Interruption::Exit(LaneExit::Stopped));
            }
            if !allows_calls && !self.resources.fence.is_valid_strict() {
                return Err(Interruption::LeaseExpired);
            }
            if bits & REBUILD != 0 || self.has_stale_ids() {
                return Err(self.take_cause());
            }
            if !allows_calls {
                self.sleep(FENCE_POLL_INTERVAL);
                continue;
            }
            if bits & PAUSE == 0 || self.is_worker() {
                return Ok(());
            }

            // An error state takes precedence over Paused.
            let was_running = self.stats().state() == LaneState::Running;
            if was_running {
                self.stats().set_state(LaneState::Paused, "");
            }

            on_pause();
            self.spec.interrupt.wait_clear(PAUSE, INTERRUPTS);
            if was_running {
                self.stats().set_state(LaneState::Running, "");
            }
        }
    }

    /// Makes a worker return its messages to a paused lane, because other partitions need the worker.
    pub(super) fn leave_if_paused(&self) -> Step {
        if self.is_worker() && self.has_signal(PAUSE) {
            return Err(Interruption::Paused);
        }
        Ok(())
    }

    /// Blocks until the lease is valid again or the lane is stopped.
    pub(super) fn wait_for_lease(&self) {
        let fence = &self.resources.fence;
        let interrupt = &self.spec.interrupt;
        while !fence.is_valid_strict() {
            let is_stopped = interrupt.sleep(FENCE_POLL_INTERVAL, STOP);
            if is_stopped {
                break;
            }
        }
    }

    /// Counts and logs a loss in the lane's stream.
    pub(crate) fn report_loss(&self, loss: Loss<'_>) {
        report_loss(loss, Some(self.stats()), self);
    }

    pub(crate) fn report_recovery(&self) {
        self.outage.end(&self.spec);
    }

    pub(crate) fn has_outage(&self) -> bool {
        self.outage.is_ongoing()
    }

    /// Reports a failed request and sleeps before the retry, if appropriate. `state` overrides the state that
    /// the error implies.
    pub(super) fn back_off(&self, io: &mut LaneIo, e: &Error, state: Option<LaneState>) {
        if self.has_signal(INTERRUPTS) {
            return;
        }

        if let Role::Worker { generation, .. } = self.role.get()
            && e.is_node_failure()
            && self.env.target.for_key(self.key()).outage().is_some()
        {
            // Other partitions need the worker. The lane reports the outage and rereads the entries.
            self.role.set(Role::Worker {
                generation,
                is_unreachable: true,
            });
            return;
        }

        let delay = self.outage.on_failure(&self.env, &self.spec, e, state);
        let is_reusable = e.is_connection_reusable() || state == Some(LaneState::Ahead);
        if !is_reusable || io.is_outstanding() {
            io.disconnect();
        }
        self.sleep(delay);
    }

    /// Reports a wait that has timed out, and is repeated at once on the same connection.
    pub(super) fn report_wait(&self, e: &Error) {
        self.outage.on_failure(&self.env, &self.spec, e, None);
    }

    /// Logs and counts a failed request, and reports the state that the error implies.
    pub(crate) fn report_failure(&self, e: &Error) {
        self.outage.report(&self.env, &self.spec, e);
    }

    /// Returns one of the gaps that were reported since the last call. A rollback takes precedence.
    pub(crate) fn take_gap(&self) -> Option<Box<Gap>> {
        self.gap.take()
    }

    /// Calls the `on_gap` hook, if there is one, and keeps the gap for [`take_gap`](Self::take_gap).
    pub(crate) fn call_gap_hook(&self, gap: &Gap) {
        let earlier = self.gap.take().filter(|earlier| earlier.is_rollback());
        self.gap
            .set(earlier.or_else(|| Some(Box::new(gap.clone()))));

        if let Some(hook) = &self.resources.hooks.on_gap
            && let Err(reason) = unwind::catch(|| hook(gap))
        {
            log::error!("on_gap hook panicked: {reason} (event=panicked {self})");
        }
    }

    /// Adds `key` and the server's address to an error.
    pub(crate) fn error_at(&self, key: &[u8], e: Error) -> Error {
        self.env.target.for_key(key).add_context(e.with_key(key))
    }
}

impl fmt::Display for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.spec.fmt(f)
    }
}
