//! A lane's signals, fence, reconnect backoff and reported state.

use std::{
    cell::{Cell, RefCell},
    fmt,
    sync::Arc,
    time::Duration,
};

use super::{
    read::{io::LaneIo, payloads::Oversized},
    resources::LaneResources,
    signals::{BY_OPERATOR, INTERRUPTS, LOST, PAUSE, RESET, may_call},
    spec::LaneSpec,
};
use crate::{
    base::{IdleBackoff, OutageLog, clock, fence::FENCE_POLL_INTERVAL, jittered, log, unwind},
    config::ResolvedSettings,
    error::{Error, ErrorKind, Result},
    metrics::{
        Cause, ErrorAction, Fault, LaneCounter, LaneState, LaneStats, Loss,
        gap::{Gap, GapCause},
        report_loss,
    },
    net::{Connection, RedirectState, STOP, commands},
    services::{ConsumerEnv, MAX_BRIEF_BLOCK, STOP_RETRY_DELAY},
    wire::StreamId,
};

/// Delay before a retry, unless the cause is an outage.
/// Such errors rarely end at once, so faster retries would mostly add load.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum polling delay if the server ignores `BLOCK`. It limits the added latency after an idle period.
const POLL_CAP: Duration = Duration::from_millis(100);

/// Why a lane exited.
#[derive(Debug)]
pub(crate) enum LaneExit {
    /// A stop was requested.
    Stopped,
    /// The error policy or the handler stopped this partition.
    ByPolicy(String),
    /// A handler failed under `on_error = "fail"`.
    Failed(Error),
}

/// Why a lane or a worker abandons its messages. A lane then exits or rebuilds its reader.
pub(crate) enum Interruption {
    /// Another instance may have processed the messages.
    LeaseExpired,
    /// An operator has moved the position.
    Reset,
    /// The server has changed in a failover or restart, so the IDs may belong to other messages.
    HistoryChanged,
    /// The stream was replaced by a shorter one while workers had its messages.
    StreamReplaced,
    /// A queue no longer owns one of the messages, because of a reset or another member's claim. Or the next message
    /// was deleted with its external payload after the read.
    Dropped,
    /// A transactional lane must claim its high-water mark again, because of this error.
    MarkLost(Box<Error>),
    /// Like `MarkLost`, but the same transaction has failed before.
    TransactionFailing(Box<Error>),
    /// A worker leaves a paused lane.
    Paused,
    /// A worker leaves a lane whose server is unreachable.
    Unreachable,
    /// Under `concurrency`, a message waits for this delay without occupying a thread.
    RetryAfter(Duration),
    Exit(LaneExit),
}

/// The result of an operation that can be interrupted.
pub(crate) type Step<T = ()> = Result<T, Interruption>;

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

/// Consecutive failed requests.
struct Failures {
    /// The time of the first, on the coarse clock.
    since_ms: u64,
    backoff: RedirectState,
}

/// Decides whether a lane may proceed and how long it waits. Displays as the lane's `key=value` log context.
pub(crate) struct Control {
    env: Arc<ConsumerEnv>,
    resources: Arc<LaneResources>,
    spec: LaneSpec,
    outage: RefCell<OutageLog>,
    idle: IdleBackoff,
    failures: RefCell<Option<Failures>>,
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
            idle: IdleBackoff::new(env.settings.poll_interval.unwrap_or(POLL_CAP)),
            env,
            resources: Arc::clone(resources),
            spec,
            outage: RefCell::default(),
            failures: RefCell::default(),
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

    /// Returns `true` if the last read was empty and has just ended. Otherwise reads are brief, so that the lane's
    /// state is reported soon, and no commit or backlog is part of a read that may be cancelled.
    pub(crate) fn has_just_caught_up(&self) -> bool {
        let stats = self.stats();
        let is_recent = |at| clock::coarse_ms() < at + clock::ceil_ms(MAX_BRIEF_BLOCK);
        stats.is_caught_up()
            && stats.state() == LaneState::Running
            && stats.caught_up_ms().is_some_and(is_recent)
    }

    /// Makes this the control of a pool worker, which leaves the verification of the history to its lane.
    pub(crate) fn set_worker_generation(&self, generation: u64) {
        self.role.set(Role::Worker {
            generation,
            is_unreachable: false,
        });
    }

    pub(crate) fn worker_generation(&self) -> u64 {
        match self.role.get() {
            Role::Lane => 0,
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
            } => is_unreachable || generation != self.spec.history.generation(),
        }
    }

    /// Interrupts the lane at its next check of the signals, and its workers too. For code that cannot return a [`Step`].
    pub(crate) fn interrupt(&self, cause: Interruption) {
        self.cause.set(self.cause.take().or(Some(cause)));
        self.spec.interrupt.set(RESET);
    }

    /// Returns `true` if the results of handler calls must not move the position, even in memory.
    pub(crate) fn discards_results(&self) -> bool {
        let bits = self.spec.interrupt.bits();
        bits & LOST != 0 || bits & (RESET | BY_OPERATOR) == RESET
    }

    /// Call after the lane has rebuilt its reader.
    pub(super) fn clear_interruption(&self) {
        self.cause.set(None);
        self.spec.interrupt.clear(RESET | BY_OPERATOR);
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
            _ => Interruption::Reset,
        }
    }

    /// Sleeps for `delay`, or until a stop or reset.
    pub(crate) fn sleep(&self, delay: Duration) {
        self.spec.interrupt.sleep(delay, INTERRUPTS);
    }

    /// Checks for stop, lease expiry and reset. Blocks while the lane is paused, after calling `on_pause`.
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
            if bits & RESET != 0 || self.has_stale_ids() {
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

    /// Connects if needed. Returns `true` if the connection is new.
    pub(crate) fn connect(&self, io: &mut LaneIo) -> Result<bool> {
        io.disconnect_if_replica();
        if self.spec.history.take_reconnect_request() {
            io.discard_suspended();
            io.disconnect();
        }
        if io.is_connected() {
            return Ok(false);
        }

        let has_resumed = io.resume();
        if !has_resumed {
            self.dial(io)?;
        }

        let timeout = self.env.settings.read_timeout.max(self.env.timeout);
        let Err(e) = self.verify_history(io.connection("connect")?, timeout) else {
            return Ok(true);
        };

        let must_rewind = !self.is_worker() && self.spec.history.divergence().is_some();
        if must_rewind {
            io.suspend();
        } else {
            io.disconnect();
        }
        Err(e)
    }

    fn dial(&self, io: &mut LaneIo) -> Result<()> {
        self.stats().set_waiting_for_turn(true);
        let turn = io.wait_for_turn();
        self.stats().set_waiting_for_turn(false);
        let turn = turn?;

        self.stats().set_connecting(true);
        io.connect()?;
        drop(turn);
        self.stats().set_connecting(false);
        self.stats().add(LaneCounter::Connects, 1);
        Ok(())
    }

    /// Opens a connection that signals do not interrupt. Fails if the lane's progress is invalid on its server.
    pub(crate) fn dial_separate(&self, io: &LaneIo, timeout: Duration) -> Result<Connection> {
        let mut connection = io.dial_separate(timeout)?;
        self.verify_history(&mut connection, timeout)?;
        Ok(connection)
    }

    /// Commits the progress of an exiting lane on a [separate](Self::dial_separate) connection. `write` receives the
    /// timeout of its requests. In a stop or a revocation, temporary errors are retried within `shutdown_timeout`.
    ///
    /// A failure is recorded for the report of the stop.
    pub(crate) fn commit_on_exit(
        &self,
        io: &LaneIo,
        mut write: impl FnMut(&mut Connection, Duration) -> Result<()>,
    ) -> Result<()> {
        let env = self.env();
        let deadline = env.stop_deadline_at(clock::now());
        loop {
            // A call that has outlasted the stop still gets one attempt.
            let timeout = match clock::until(deadline) {
                Duration::ZERO => env.timeout,
                remaining => remaining.min(env.timeout),
            };
            let connection = self.dial_separate(io, timeout);
            let Err(e) = connection.and_then(|mut c| write(&mut c, timeout)) else {
                return Ok(());
            };

            // Progress from another history stays invalid, so a retry cannot help.
            let is_invalid = self.spec.history.divergence().is_some() || self.has_stale_ids();
            let has_time = self.has_signal(STOP) && clock::now() + STOP_RETRY_DELAY < deadline;
            let may_retry = e.is_retryable() && !is_invalid && has_time;
            if !may_retry || self.spec.interrupt.sleep(STOP_RETRY_DELAY, LOST) {
                env.counters.record_uncommitted(self.spec.id.number());
                return Err(e);
            }
        }
    }

    /// Fails and interrupts the current batch if the lane's progress is invalid on this server.
    #[cold]
    fn verify_history(&self, connection: &mut Connection, timeout: Duration) -> Result<()> {
        let is_worker = self.is_worker();
        let is_valid = if is_worker {
            !self.has_stale_ids()
        } else {
            let ordinal = self.stats().read_ordinal();
            self.spec
                .history
                .verify(connection, self.env.group(), ordinal, timeout)?
        };

        if is_valid {
            return Ok(());
        }
        if !is_worker {
            self.interrupt(Interruption::HistoryChanged);
        }

        let e = Error::new(
            ErrorKind::Connect,
            "connect",
            "the server changed in a failover or restart",
        );
        Err(self.error_at(self.key(), e))
    }

    /// Reports that the lane resumes on another server, which lacks the entry `lost`.
    pub(crate) fn report_history_change(&self, lost: Option<StreamId>, resumes_after: StreamId) {
        let spec = &self.spec;
        // A lost retry is not a lost message, because its acknowledgement was lost with it.
        let Some((position, partition)) = lost.zip(spec.id.partition()) else {
            log::info!("the server changed, messages may be redelivered ({self})");
            return;
        };

        let gap = Gap {
            topic: Arc::clone(&spec.topic),
            consumer: Arc::clone(&spec.consumer),
            partition: spec.id,
            position,
            first: None,
            lost: None,
            cause: GapCause::Failover,
            resumes_after,
        };

        spec.history
            .tails()
            .record_loss(&spec.topic, partition, position);
        self.report_loss(Loss::Gap(&gap));
        self.call_gap_hook(&gap);
    }

    /// Counts and logs a loss in the lane's stream.
    pub(crate) fn report_loss(&self, loss: Loss<'_>) {
        report_loss(loss, Some(self.stats()), self);
    }

    /// Records a read that returned entries.
    pub(super) fn on_entries(&mut self) {
        self.mark_recovered();
        self.idle.reset();
    }

    /// Records an empty read, and sleeps unless the server has blocked.
    pub(super) fn on_empty_read(&mut self, block: Option<Duration>, requested_ms: u64) {
        self.mark_recovered(); // A running lane that is not caught up reports lag.
        // Some servers ignore BLOCK and reply immediately; back off to avoid a busy loop.
        let blocked = block.is_some_and(|block| {
            let min_ms = block.min(MAX_BRIEF_BLOCK).as_millis() as u64 / 2;
            clock::coarse_ms().saturating_sub(requested_ms) >= min_ms
        });
        if blocked {
            self.idle.reset();
        } else {
            let wait = self.idle.next_delay();
            if !wait.is_zero() {
                self.stats().allow_delay(wait);
                self.sleep(wait);
            }
        }
    }

    pub(crate) fn mark_recovered(&self) {
        self.stats().set_state(LaneState::Running, "");
        self.failures.take();
        let ended = self.outage.borrow_mut().end();
        if let Some(outage) = ended {
            log::log!(
                outage.recovery_level(),
                "reading resumed after {outage} ({self})"
            );
        }
    }

    pub(crate) fn has_outage(&self) -> bool {
        self.failures.borrow().is_some() || self.outage.borrow().is_failing()
    }

    /// Reports a failed request and sleeps before the retry, if appropriate. `state` overrides the state that
    /// the error implies.
    pub(crate) fn back_off(&self, io: &mut LaneIo, e: &Error, state: Option<LaneState>) {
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

        let is_first = !self.has_outage();
        let mut failures = self.failures.take().unwrap_or_else(|| Failures {
            since_ms: clock::coarse_ms(),
            backoff: RedirectState::default(),
        });
        // A new primary lacks the scripts. The read that follows the script is outstanding, so the lane reconnects.
        let is_outage = e.is_outage() || e.server_code() == Some("NOSCRIPT");

        // A single redirect does not affect health.
        if !(is_outage && is_first && e.kind() == ErrorKind::Server) {
            self.record_failure(e, state);
        }

        // An outage is logged once it has lasted as long as a timeout, so a planned failover is not.
        let lasted = Duration::from_millis(clock::coarse_ms().saturating_sub(failures.since_ms));
        if is_outage && e.kind() != ErrorKind::Timeout && lasted < self.settings().read_timeout {
            log::debug!("request failed, retrying: {e} ({self})");
        } else {
            self.log_failure(e);
        }

        let is_reusable = e.is_connection_reusable() || state == Some(LaneState::Ahead);
        if !is_reusable || io.is_outstanding() {
            io.disconnect();
        }

        let delay = match e.kind() {
            // The circuit breaker already delays failed connects.
            ErrorKind::Connect if !e.is_node_failure() => Duration::ZERO,
            _ if is_outage => failures.backoff.next_delay_without_deadline(e),
            _ => jittered(RETRY_DELAY),
        };
        self.failures.replace(Some(failures));
        self.sleep(delay);
    }

    /// Logs and counts a failed request, and reports the state that the error implies.
    pub(crate) fn report_failure(&self, e: &Error) {
        self.record_failure(e, None);
        self.log_failure(e);
    }

    /// Counts a failed request. Reports `state`, or else the state that the error implies.
    fn record_failure(&self, e: &Error, state: Option<LaneState>) {
        let cause = Cause::of(e);
        let state = state.unwrap_or(match cause {
            Cause::DeadLetters => LaneState::Blocked,
            Cause::Unreachable => LaneState::Disconnected,
            // The primary works, so the process stays ready.
            _ if e.kind() == ErrorKind::NotDurable => LaneState::Blocked,
            _ => LaneState::Refused,
        });
        if let Some(Oversized { message, .. }) = e.details::<Oversized>() {
            let fault = Fault::new(Cause::Blocked, Some(message.id), e);
            self.stats()
                .enter(state, fault.in_partition(message.partition));
        } else if state == LaneState::Blocked || cause == Cause::Migrating {
            self.stats().enter(state, Fault::new(cause, None, e));
        } else {
            self.stats().set_state(state, &e.to_string());
        }

        let errors = &self.env.counters.errors;
        errors.count(ErrorAction::Transport, e.kind().name());
    }

    fn log_failure(&self, e: &Error) {
        log::error_throttled!(
            self.outage.borrow_mut(),
            "request failed, retrying: {e} (event=read_failed {self}){suppressed}"
        );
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

    /// Describes a position that is beyond the `last` ID of the stream.
    pub(crate) fn position_ahead_error(&self, position: StreamId, last: StreamId) -> Error {
        let remedy = if self.env.is_live() {
            "start a new reader, with other IDs or without `start_after`"
        } else {
            "run `streamlane status` for a preview of its reset"
        };
        let description = format!(
            "the stored position {position} is ahead of the stream (last ID {last}) and does not belong \
             to it, so nothing would be read; {remedy}",
        );
        let operation = "resume from the stored position";

        self.error_at(
            self.key(),
            Error::new(ErrorKind::Config, operation, description),
        )
    }

    /// Adds the type of the value to a `WRONGTYPE` error, if the lane's stream was replaced.
    #[cold]
    pub(super) fn explain_wrong_type(&self, io: &mut LaneIo, e: Error) -> Error {
        if !e.is_wrong_type() || io.is_outstanding() {
            return e;
        }

        let found = io
            .connection("read")
            .and_then(|c| commands::key_type(self.key()).run(c, self.env.settings.read_timeout))
            .inspect_err(|e| io.disconnect_if_broken(e));
        match found.as_deref() {
            Ok("stream" | "none") | Err(_) => e,
            Ok(found) => self.error_at(self.key(), e).with_message(format!(
                "WRONGTYPE the key holds a {found}, not a stream; rename it"
            )),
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
