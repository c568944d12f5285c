//! The lane loop: fetches, delivers and commits one partition, and recovers from errors.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::{
    dead_letter::RetryConfig,
    dispatcher::{Classify, Handler, HandlerFactory},
    handler_timer::HandlerTimer,
    reader::{FetchResult, ReadConfig, Reader},
    semaphore::Semaphore,
    tracker::Tracker,
};
use crate::{
    assignment::Fence,
    config::{OnError, Persist, PositionAhead},
    consumer::ordered::{GapHook, PoisonConfig, PositionStore, RESET, Resets},
    error::{Error, ErrorKind, Result},
    message::{ArenaPool, MessageContext},
    metrics::{ConsumerCounters, ErrorAction, LaneState, LaneStats, TrimCounters, count},
    net::{Interrupt, STOP, ShortReplyReader, Target},
    runtime::{IdleBackoff, LogThrottle, Suppressed, clock, jittered, log, unwind},
};

/// Set while the lane is paused.
pub(crate) const PAUSE: u32 = 1 << 1;
/// Set with [`STOP`] when this instance lost the partition. In-flight results are discarded.
pub(crate) const LOST: u32 = 1 << 4;
/// The pseudo partition number of the retry lane.
pub(crate) const RETRIES: u32 = u32::MAX;

/// The signals that interrupt a lane's waits.
pub(crate) const INTERRUPTS: u32 = STOP | RESET;

/// Delay before retrying a failed request.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// If connections keep failing within this time, the lane backs off before reconnecting.
const SHORT_LIVED_MS: u64 = 1000;
/// The maximum polling delay if the server ignores `BLOCK`.
const POLL_CAP: Duration = Duration::from_millis(100);

/// Immutable configuration shared by a consumer's lanes.
pub(crate) struct LaneConfig {
    pub(crate) read: Arc<ReadConfig>,
    pub(crate) read_ahead: bool,
    pub(crate) idle_cap: Duration,
    pub(crate) persist: Persist,
    pub(crate) on_error: OnError,
    pub(crate) classify: Option<Classify>,
    pub(crate) retry: RetryConfig,
    /// Deliveries without a result after which a message fails; 0 means no limit.
    pub(crate) max_deliveries: u32,
    pub(crate) poison: PoisonConfig,
    /// Whether messages may be retried out of order.
    pub(crate) out_of_order: bool,
    /// Limits concurrent handler calls. `None` allows one per lane.
    pub(crate) permits: Option<Arc<Semaphore>>,
    pub(crate) counters: Arc<ConsumerCounters>,
    pub(crate) factory: HandlerFactory,
    pub(crate) on_start: Option<Arc<dyn Fn(u32) + Send + Sync>>,
    pub(crate) on_gap: Option<GapHook>,
    pub(crate) trims: Arc<TrimCounters>,
    pub(crate) position_ahead: PositionAhead,
    pub(crate) pool: ArenaPool,
    pub(crate) target: Arc<Target>,
    /// Messages are delivered only while the fence is valid.
    pub(crate) fence: Arc<Fence>,
    pub(crate) store: PositionStore,
    pub(crate) resets: Arc<Resets>,
}

/// Why a lane exited.
#[derive(Debug)]
pub(crate) enum LaneExit {
    /// A stop was requested.
    Stopped,
    /// The error policy or the handler stopped this partition.
    ByPolicy(String),
    /// A handler failed under `OnError: Fail`.
    Failed(Error),
}

/// How the lane loop proceeds after a step.
pub(crate) enum Flow {
    Continue,
    /// Discard the fetched messages and read again, for example after a reset.
    Refetch,
    Exit(LaneExit),
}

/// Reads one partition. `P` tracks and commits its progress.
pub(crate) struct Lane<P> {
    pub(crate) config: Arc<LaneConfig>,
    /// The `key=value` context for logs.
    name: Box<str>,
    pub(crate) reader: Reader,
    pub(crate) handler: Handler,
    pub(crate) context: MessageContext,
    pub(crate) stats: Arc<LaneStats>,
    pub(crate) timer: HandlerTimer,
    pub(crate) failure_throttle: LogThrottle,
    pub(crate) skip_throttle: LogThrottle,
    pub(crate) dead_letter_throttle: LogThrottle,
    pub(crate) eviction_throttle: LogThrottle,
    pub(crate) tracker: P,
    pub(crate) commands: Vec<u8>,
    pub(crate) replies: ShortReplyReader,
    pub(crate) outage: Option<Outage>,
    outage_throttle: LogThrottle,
    idle: IdleBackoff,
    connected_ms: u64,
    short_lived: bool,
}

/// An ongoing failure that prevents the lane from reading.
pub(crate) struct Outage {
    since: Instant,
    /// Whether the failure was logged, in which case the recovery is logged too.
    logged: bool,
}

/// The identity and shared handles of one lane.
pub(crate) struct LaneSpec {
    pub(crate) topic: Arc<str>,
    pub(crate) consumer: Arc<str>,
    pub(crate) partition: u32,
    pub(crate) key: Box<[u8]>,
    /// The key prefix of external payloads.
    pub(crate) payload_prefix: Box<[u8]>,
    pub(crate) client_name: String,
    pub(crate) interrupt: Arc<Interrupt>,
    pub(crate) stats: Arc<LaneStats>,
}

impl fmt::Display for LaneSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (topic, consumer) = (&self.topic, &self.consumer);
        match self.partition {
            RETRIES => write!(f, "topic={topic} partition=retry consumer={consumer}"),
            partition => write!(f, "topic={topic} partition={partition} consumer={consumer}"),
        }
    }
}

impl<P: Tracker> Lane<P> {
    /// Runs a lane on this thread until it is stopped by a signal or its error policy.
    ///
    /// After a panic outside the handler, the lane restarts with a new tracker. It exits if none is
    /// available because another lane has taken over.
    pub(crate) fn run(
        config: &Arc<LaneConfig>,
        spec: &LaneSpec,
        mut make_tracker: impl FnMut() -> Option<P>,
    ) -> LaneExit {
        let mut log_throttle = LogThrottle::default();
        let mut run = || {
            let new = |tracker| Self::new(Arc::clone(config), spec, tracker);
            let Some(mut lane) = unwind::catch(|| make_tracker().map(new))? else {
                return Ok(LaneExit::Stopped);
            };
            let end = unwind::catch(|| lane.run_loop());
            // Dropping the handler runs user code. A panic there must not restart the lane.
            let _ = unwind::catch(|| drop(lane));
            end
        };
        loop {
            let description = match run() {
                Ok(end) => return end,
                Err(reason) => format!("the lane panicked: {reason}"),
            };
            spec.stats.set_state(LaneState::Refused, &description);
            if let Some(suppressed) = log_throttle.permit() {
                let suppressed = Suppressed(suppressed);
                log::error!(
                    "{description} (event=lane_panicked {spec}){suppressed}; the lane restarts"
                );
            }
            if spec.interrupt.sleep(RETRY_DELAY, STOP) {
                return LaneExit::Stopped;
            }
        }
    }

    fn new(config: Arc<LaneConfig>, spec: &LaneSpec, tracker: P) -> Self {
        if let Some(f) = config
            .on_start
            .as_ref()
            .filter(|_| spec.partition != RETRIES)
        {
            f(spec.partition);
        }
        // The retry lane serves all partitions and starts with partition 0.
        let partition = if spec.partition == RETRIES {
            0
        } else {
            spec.partition
        };
        let reader = Reader::new(
            Arc::clone(&config.read),
            Arc::clone(&config.target),
            spec.client_name.clone(),
            Arc::clone(&spec.interrupt),
            config.pool.clone(),
            spec.key.clone(),
            tracker.start(),
        )
        .with_payload_prefix(spec.payload_prefix.clone());
        Self {
            name: spec.to_string().into(),
            handler: match spec.partition {
                RETRIES => Handler::missing("the handler has not been created yet".into()), // Created on first use.
                partition => (config.factory)(partition),
            },
            reader,
            context: MessageContext {
                topic: Arc::clone(&spec.topic),
                consumer: Arc::clone(&spec.consumer),
                partition,
                interrupt: Arc::clone(&spec.interrupt),
                fence: Arc::clone(&config.fence),
                attempt: AtomicU32::new(1),
                in_order: config.read.group.is_none(),
            },
            stats: Arc::clone(&spec.stats),
            timer: HandlerTimer::default(),
            failure_throttle: LogThrottle::default(),
            skip_throttle: LogThrottle::default(),
            dead_letter_throttle: LogThrottle::default(),
            eviction_throttle: LogThrottle::default(),
            tracker,
            commands: Vec::with_capacity(256),
            replies: ShortReplyReader::default(),
            outage: None,
            outage_throttle: LogThrottle::default(),
            idle: IdleBackoff::new(if config.read.block.is_some() {
                POLL_CAP
            } else {
                config.idle_cap
            }),
            connected_ms: 0,
            short_lived: false,
            config,
        }
    }

    /// Runs the lane loop, then cleans up.
    fn run_loop(&mut self) -> LaneExit {
        let end = self.fetch_and_deliver();
        if self.context.interrupt.bits() & LOST != 0 {
            self.tracker.discard_uncommitted(); // Only the new owner may commit.
        } else {
            P::on_exit(self);
        }
        let suppressed = self.skip_throttle.suppressed();
        if suppressed > 0 {
            log::warn!(
                "more failed handler calls were skipped since the last report \
             (event=skips_suppressed {self} count={suppressed})"
            );
        }
        let suppressed = self.dead_letter_throttle.suppressed();
        if suppressed > 0 {
            log::warn!(
                "more messages were dead-lettered since the last report \
             (event=dead_letters_suppressed {self} count={suppressed})"
            );
        }
        end
    }

    fn fetch_and_deliver(&mut self) -> LaneExit {
        loop {
            if let Flow::Exit(end) = self.poll_signals() {
                return end;
            }
            let requested_ms = clock::coarse_ms();
            match P::fetch(self) {
                Ok(FetchResult::Entries { full }) => {
                    self.stats.mark_behind();
                    self.mark_recovered();
                    self.idle.reset();
                    if let Flow::Exit(end) = self.process_batch(full) {
                        return end;
                    }
                }
                Ok(FetchResult::Empty) => {
                    self.mark_recovered();
                    self.on_empty_read(requested_ms);
                }
                Err(e) => self.back_off(&e),
            }
        }
    }

    /// Delivers the fetched messages, prefetching the next batch if this one was full.
    fn process_batch(&mut self, full: bool) -> Flow {
        let mut ahead = self.config.read_ahead && full && self.tracker.may_read_ahead();
        if ahead && !self.reader.is_ready() {
            match self.fetch_payloads(0) {
                Flow::Continue => {}
                other => return other,
            }
            ahead = self.reader.is_ready(); // Payload requests must not queue behind the prefetch.
        }
        if ahead && self.reader.is_connected() {
            // The next receive reports any failure.
            let _ = self.reader.request(&[], false);
        }
        match self.poll_signals() {
            Flow::Continue => {}
            other => return other,
        }
        let filtered = self.reader.index().filtered();
        count(&self.stats.filtered, u64::from(filtered));
        P::on_fetched(self);
        let flow = if self.reader.records().is_empty() {
            P::mark_all_processed(self);
            Flow::Continue
        } else {
            self.deliver()
        };
        if matches!(flow, Flow::Continue) {
            P::on_batch_done(self);
        }
        flow
    }

    pub(crate) fn connect(&mut self) -> Result<()> {
        self.reader.disconnect_if_replica();
        if !self.reader.is_connected() {
            self.stats.is_connecting.store(true, Relaxed);
            self.reader.connect()?;
            self.stats.is_connecting.store(false, Relaxed);
            count(&self.stats.connects, 1);
            self.stats.mark_behind();
            self.connected_ms = clock::coarse_ms();
            self.tracker.on_reconnect();
        }
        Ok(())
    }

    /// Handles stop, lease expiry, reset and pause. Blocks while paused or without a lease.
    pub(crate) fn poll_signals(&mut self) -> Flow {
        let mut flow = Flow::Continue;
        loop {
            let bits = self.context.interrupt.bits();
            if bits & STOP != 0 {
                return Flow::Exit(LaneExit::Stopped);
            }
            if !self.config.fence.is_valid_strict() {
                self.stats.reset_in_flight();
                P::wait_for_lease(self);
                flow = Flow::Refetch;
                continue;
            }
            if bits & RESET != 0 {
                self.stats.reset_in_flight();
                P::apply_reset(self);
                flow = Flow::Refetch;
            }
            if bits & PAUSE == 0 {
                return flow;
            }
            // An error state takes precedence over Paused.
            let runs = self.stats.state() == LaneState::Running;
            if runs {
                self.stats.set_state(LaneState::Paused, "");
            }
            P::on_pause(self);
            self.context.interrupt.wait_clear(PAUSE, INTERRUPTS);
            if runs {
                self.stats.set_state(LaneState::Running, "");
            }
        }
    }

    /// Handles an empty read.
    fn on_empty_read(&mut self, requested_ms: u64) {
        count(&self.stats.empty_reads, 1);
        if self.tracker.empty_read_is_conclusive() {
            self.stats.mark_caught_up();
        }
        // Some servers ignore BLOCK and reply immediately; back off to avoid a busy loop.
        let blocked = self.config.read.block.is_some_and(|block| {
            clock::coarse_ms().saturating_sub(requested_ms) >= block.as_millis() as u64 / 2
        });
        if blocked {
            self.idle.reset();
        } else {
            let wait = self.idle.next_delay();
            if !wait.is_zero() {
                self.context.interrupt.sleep(wait, INTERRUPTS);
            }
        }
    }

    pub(crate) fn mark_recovered(&mut self) {
        self.stats.set_state(LaneState::Running, "");
        self.short_lived = false;
        if let Some(outage) = self.outage.take() {
            // Do not reset the throttle, or a flapping server would flood the log.
            let level = if outage.logged {
                log::Level::Info
            } else {
                log::Level::Debug
            };
            let seconds = outage.since.elapsed().as_secs_f64();
            log::log!(
                level,
                "reading resumed after {seconds:.1} s (event=read_recovered {self})"
            );
        }
    }

    pub(crate) fn has_outage(&self) -> bool {
        self.outage.is_some()
    }

    /// Reports a failed request and sleeps before the retry, if appropriate.
    pub(crate) fn back_off(&mut self, e: &Error) {
        if self.context.interrupt.bits() & INTERRUPTS != 0 {
            return;
        }
        let lived = clock::coarse_ms().saturating_sub(self.connected_ms);
        let short = lived < SHORT_LIVED_MS;
        let is_routine = matches!(e.server_code(), Some("MOVED" | "NOSCRIPT"));
        if is_routine && !short && !self.has_outage() {
            // Not an outage: the slot moved or the script cache was flushed. Reconnecting fixes
            // both.
            log::debug!("reconnecting: {e} ({self})");
            self.reader.disconnect();
            return;
        }
        let outage = self.outage.get_or_insert_with(|| Outage {
            since: clock::now(),
            logged: false,
        });
        let state = match e.kind() {
            _ if self.tracker.needs_operator() => LaneState::Ahead,
            _ if self.tracker.has_pending_commit() => LaneState::Blocked,
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout => LaneState::Disconnected,
            _ => LaneState::Refused,
        };
        self.stats.set_state(state, &e.to_string());
        let errors = &self.config.counters.errors;
        errors.count(ErrorAction::Transport, e.kind().name());
        if let Some(suppressed) = self.outage_throttle.permit() {
            outage.logged = true;
            log::error!(
                "request failed, retrying: {e} (event=read_failed {self}){}",
                Suppressed(suppressed)
            );
        }
        let reusable = e.is_connection_reusable() || self.tracker.needs_operator();
        if !reusable || self.reader.is_outstanding() {
            self.reader.disconnect();
        }
        // The circuit breaker already delays failed connects. A long-lived connection is replaced
        // immediately.
        let at_once = match e.kind() {
            ErrorKind::Connect => true,
            ErrorKind::Io | ErrorKind::Timeout => {
                !(short && std::mem::replace(&mut self.short_lived, true))
            }
            _ => false,
        };
        if !at_once {
            self.context
                .interrupt
                .sleep(jittered(RETRY_DELAY), INTERRUPTS);
        }
    }
}

impl<P> fmt::Display for Lane<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}
