//! The lane loop: fetches, delivers and commits one partition, and recovers from errors.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use crate::{
    LaneState, OnError, Persist, PositionAhead, Result,
    backoff::{IdleLadder, jittered},
    batch::{ArenaPool, Context},
    clock,
    error::{Error, ErrorKind},
    fence::Fence,
    foreign, log,
    monitor::{Meters, Monitor, Remedy, count},
    net::{Inbox, Interrupt, STOP, Target},
    quiet::{HeldBack, Quiet},
    trims::AllTrims,
};

use super::{
    deliver::{Classify, Handler, HandlerFactory},
    deliveries::Suspicion,
    park::Parking,
    permits::Permits,
    progress::Progress,
    reader::{Brought, ReadPlan, Reader},
    resets::{RESET, Resets},
    store::PositionStore,
    stretch::Stretch,
    watch::GapHook,
};

/// Set while the lane is paused.
pub(crate) const PAUSE: u32 = 1 << 1;
/// Set with [`STOP`] when this instance lost the partition. In-flight results are discarded.
pub(crate) const LOST: u32 = 1 << 4;
/// The pseudo partition number of the retry lane.
pub(crate) const RETRIES: u32 = u32::MAX;

/// The signals that interrupt a lane's waits.
pub(crate) const CALLED: u32 = STOP | RESET;

/// Delay before retrying a failed request.
const RETRY: Duration = Duration::from_secs(1);
/// If connections keep failing within this time, the lane backs off before reconnecting.
const SHORT_LIVED_MS: u64 = 1000;
/// The maximum polling delay if the server ignores `BLOCK`.
const POLL_CAP: Duration = Duration::from_millis(100);

/// Immutable configuration shared by a consumer's lanes.
pub(crate) struct Plan {
    pub(crate) read: Arc<ReadPlan>,
    pub(crate) read_ahead: bool,
    pub(crate) idle_cap: Duration,
    pub(crate) persist: Persist,
    pub(crate) on_error: OnError,
    pub(crate) classify: Option<Classify>,
    pub(crate) parking: Parking,
    /// Deliveries without a result after which a message fails; 0 means no limit.
    pub(crate) max_deliveries: u32,
    pub(crate) suspicion: Suspicion,
    /// Whether messages may be retried out of order.
    pub(crate) out_of_place: bool,
    /// Limits concurrent handler calls. `None` allows one per lane.
    pub(crate) permits: Option<Arc<Permits>>,
    pub(crate) meters: Arc<Meters>,
    pub(crate) factory: HandlerFactory,
    pub(crate) on_start: Option<Arc<dyn Fn(u32) + Send + Sync>>,
    pub(crate) on_gap: Option<GapHook>,
    pub(crate) trims: Arc<AllTrims>,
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
pub(crate) enum LaneEnd {
    /// A stop was requested.
    Stopped,
    /// The error policy or the handler stopped this partition.
    ByPolicy(String),
    /// A handler failed under `OnError: Fail`.
    Failed(Error),
}

/// How the lane loop proceeds after a step.
pub(crate) enum Flow {
    On,
    /// Discard the fetched messages and read again, for example after a reset.
    Anew,
    End(LaneEnd),
}

/// Reads one partition. `P` tracks and commits its progress.
pub(crate) struct Lane<P> {
    pub(crate) plan: Arc<Plan>,
    /// The `key=value` context for logs.
    name: Box<str>,
    pub(crate) reader: Reader,
    pub(crate) handler: Handler,
    pub(crate) context: Context,
    pub(crate) monitor: Arc<Monitor>,
    pub(super) stretch: Stretch,
    pub(crate) quiet_failures: Quiet,
    pub(crate) quiet_skips: Quiet,
    pub(crate) quiet_parked: Quiet,
    pub(crate) quiet_trimmed: Quiet,
    pub(crate) progress: P,
    pub(crate) commands: Vec<u8>,
    pub(crate) inbox: Inbox,
    pub(super) trouble: Option<Trouble>,
    quiet_trouble: Quiet,
    idle: IdleLadder,
    connected_ms: u64,
    short_lived: bool,
}

/// An ongoing failure that prevents the lane from reading.
pub(super) struct Trouble {
    since: Instant,
    /// Whether the failure was logged, in which case the recovery is logged too.
    announced: bool,
}

/// The identity and shared handles of one lane.
pub(crate) struct Seat {
    pub(crate) topic: Arc<str>,
    pub(crate) consumer: Arc<str>,
    pub(crate) partition: u32,
    pub(crate) key: Box<[u8]>,
    /// The key prefix of external payloads.
    pub(crate) payloads: Box<[u8]>,
    pub(crate) client_name: String,
    pub(crate) interrupt: Arc<Interrupt>,
    pub(crate) monitor: Arc<Monitor>,
}

impl fmt::Display for Seat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (topic, consumer) = (&self.topic, &self.consumer);
        match self.partition {
            RETRIES => write!(f, "topic={topic} partition=retry consumer={consumer}"),
            partition => write!(f, "topic={topic} partition={partition} consumer={consumer}"),
        }
    }
}

impl<P: Progress> Lane<P> {
    /// Runs a lane on this thread until it is stopped by a signal or its error policy.
    ///
    /// After a panic outside the handler, the lane restarts with a new tracker. It exits if none is
    /// available because another lane has taken over.
    pub(crate) fn run(
        plan: &Arc<Plan>,
        seat: &Seat,
        mut keep: impl FnMut() -> Option<P>,
    ) -> LaneEnd {
        let mut quiet = Quiet::default();
        let mut run = || {
            let new = |progress| Self::new(Arc::clone(plan), seat, progress);
            let Some(mut lane) = foreign::call(|| keep().map(new))? else {
                return Ok(LaneEnd::Stopped);
            };
            let end = foreign::call(|| lane.turns());
            // Dropping the handler runs user code. A panic there must not restart the lane.
            let _ = foreign::call(|| drop(lane));
            end
        };
        loop {
            let what = match run() {
                Ok(end) => return end,
                Err(why) => format!("the lane panicked: {why}"),
            };
            seat.monitor.enter(LaneState::Refused, &what);
            if let Some(more) = quiet.permit() {
                let more = HeldBack(more);
                log::error!("{what} (event=lane_panicked {seat}){more}; the lane restarts");
            }
            if seat.interrupt.sleep(RETRY, STOP) {
                return LaneEnd::Stopped;
            }
        }
    }

    fn new(plan: Arc<Plan>, seat: &Seat, progress: P) -> Self {
        if let Some(f) = plan.on_start.as_ref().filter(|_| seat.partition != RETRIES) {
            f(seat.partition);
        }
        // The retry lane serves all partitions and starts with partition 0.
        let partition = if seat.partition == RETRIES {
            0
        } else {
            seat.partition
        };
        let reader = Reader::new(
            Arc::clone(&plan.read),
            Arc::clone(&plan.target),
            seat.client_name.clone(),
            Arc::clone(&seat.interrupt),
            plan.pool.clone(),
            seat.key.clone(),
            progress.start(),
        )
        .with_payloads(seat.payloads.clone());
        Self {
            name: seat.to_string().into(),
            handler: match seat.partition {
                RETRIES => Handler::missing("the handler has not been created yet".into()), // Created on first use.
                partition => (plan.factory)(partition),
            },
            reader,
            context: Context {
                topic: Arc::clone(&seat.topic),
                consumer: Arc::clone(&seat.consumer),
                partition,
                interrupt: Arc::clone(&seat.interrupt),
                fence: Arc::clone(&plan.fence),
                attempt: AtomicU32::new(1),
                in_order: plan.read.group.is_none(),
            },
            monitor: Arc::clone(&seat.monitor),
            stretch: Stretch::default(),
            quiet_failures: Quiet::default(),
            quiet_skips: Quiet::default(),
            quiet_parked: Quiet::default(),
            quiet_trimmed: Quiet::default(),
            progress,
            commands: Vec::with_capacity(256),
            inbox: Inbox::default(),
            trouble: None,
            quiet_trouble: Quiet::default(),
            idle: IdleLadder::new(if plan.read.block.is_some() {
                POLL_CAP
            } else {
                plan.idle_cap
            }),
            connected_ms: 0,
            short_lived: false,
            plan,
        }
    }

    /// Runs the lane loop, then cleans up.
    fn turns(&mut self) -> LaneEnd {
        let end = self.until_it_ends();
        if self.context.interrupt.bits() & LOST != 0 {
            self.progress.forget(); // Only the new owner may commit.
        } else {
            P::ended(self);
        }
        let untold = self.quiet_skips.held_back();
        if untold > 0 {
            log::warn!(
                "more failed handler calls were skipped since the last report \
             (event=skips_suppressed {self} count={untold})"
            );
        }
        let untold = self.quiet_parked.held_back();
        if untold > 0 {
            log::warn!(
                "more messages were dead-lettered since the last report \
             (event=dead_letters_suppressed {self} count={untold})"
            );
        }
        end
    }

    fn until_it_ends(&mut self) -> LaneEnd {
        loop {
            if let Flow::End(end) = self.heed_signals() {
                return end;
            }
            let asked_ms = clock::coarse_ms();
            match P::read(self) {
                Ok(Brought::Entries { full }) => {
                    self.monitor.falls_behind();
                    self.reads_again();
                    self.idle.reset();
                    if let Flow::End(end) = self.take(full) {
                        return end;
                    }
                }
                Ok(Brought::Nothing) => {
                    self.reads_again();
                    self.caught_up(asked_ms);
                }
                Err(e) => self.wait_out(&e),
            }
        }
    }

    /// Delivers the fetched messages, prefetching the next batch if this one was full.
    fn take(&mut self, full: bool) -> Flow {
        let mut ahead = self.plan.read_ahead && full && self.progress.may_read_ahead();
        if ahead && !self.reader.is_ready() {
            match self.fetch(0) {
                Flow::On => {}
                away => return away,
            }
            ahead = self.reader.is_ready(); // Payload requests must not queue behind the prefetch.
        }
        if ahead && self.reader.is_connected() {
            // The next receive reports any failure.
            let _ = self.reader.request(&[], false);
        }
        match self.heed_signals() {
            Flow::On => {}
            away => return away,
        }
        let filtered = self.reader.index().filtered();
        count(&self.monitor.filtered, u64::from(filtered));
        P::arrived(self);
        let flow = if self.reader.records().is_empty() {
            P::pass_over(self);
            Flow::On
        } else {
            self.deliver()
        };
        if matches!(flow, Flow::On) {
            P::passed(self);
        }
        flow
    }

    pub(crate) fn connect(&mut self) -> Result<()> {
        self.reader.leave_replica();
        if !self.reader.is_connected() {
            self.monitor.is_connecting.store(true, Relaxed);
            self.reader.connect()?;
            self.monitor.is_connecting.store(false, Relaxed);
            count(&self.monitor.connects, 1);
            self.monitor.falls_behind();
            self.connected_ms = clock::coarse_ms();
            self.progress.reconnected();
        }
        Ok(())
    }

    /// Handles stop, lease expiry, reset and pause. Blocks while paused or without a lease.
    pub(crate) fn heed_signals(&mut self) -> Flow {
        let mut flow = Flow::On;
        loop {
            let bits = self.context.interrupt.bits();
            if bits & STOP != 0 {
                return Flow::End(LaneEnd::Stopped);
            }
            if !self.plan.fence.holds_for_certain() {
                self.monitor.begins_anew();
                P::wait_for_claim(self);
                flow = Flow::Anew;
                continue;
            }
            if bits & RESET != 0 {
                self.monitor.begins_anew();
                P::take_reset(self);
                flow = Flow::Anew;
            }
            if bits & PAUSE == 0 {
                return flow;
            }
            // An error state takes precedence over Paused.
            let runs = self.monitor.state() == LaneState::Running;
            if runs {
                self.monitor.enter(LaneState::Paused, "");
            }
            P::holds_still(self);
            self.context.interrupt.wait_clear(PAUSE, CALLED);
            if runs {
                self.monitor.enter(LaneState::Running, "");
            }
        }
    }

    /// Handles an empty read.
    fn caught_up(&mut self, asked_ms: u64) {
        count(&self.monitor.empty_reads, 1);
        if self.progress.knows_the_end() {
            self.monitor.caught_up();
        }
        // Some servers ignore BLOCK and reply immediately; back off to avoid a busy loop.
        let held = self.plan.read.block.is_some_and(|block| {
            clock::coarse_ms().saturating_sub(asked_ms) >= block.as_millis() as u64 / 2
        });
        if held {
            self.idle.reset();
        } else {
            let wait = self.idle.next_wait();
            if !wait.is_zero() {
                self.context.interrupt.sleep(wait, CALLED);
            }
        }
    }

    pub(crate) fn reads_again(&mut self) {
        self.monitor.enter(LaneState::Running, "");
        self.short_lived = false;
        if let Some(trouble) = self.trouble.take() {
            // Do not reset the throttle, or a flapping server would flood the log.
            let level = if trouble.announced {
                log::Level::Info
            } else {
                log::Level::Debug
            };
            let seconds = trouble.since.elapsed().as_secs_f64();
            log::log!(
                level,
                "reading resumed after {seconds:.1} s (event=read_recovered {self})"
            );
        }
    }

    pub(super) fn is_in_trouble(&self) -> bool {
        self.trouble.is_some()
    }

    /// Reports a failed request and sleeps before the retry, if appropriate.
    pub(crate) fn wait_out(&mut self, e: &Error) {
        if self.context.interrupt.bits() & CALLED != 0 {
            return;
        }
        let lived = clock::coarse_ms().saturating_sub(self.connected_ms);
        let short = lived < SHORT_LIVED_MS;
        let is_news = matches!(e.server_code(), Some("MOVED" | "NOSCRIPT"));
        if is_news && !short && !self.is_in_trouble() {
            // Not an outage: the slot moved or the script cache was flushed. Reconnecting fixes
            // both.
            log::debug!("reconnecting: {e} ({self})");
            self.reader.disconnect();
            return;
        }
        let trouble = self.trouble.get_or_insert_with(|| Trouble {
            since: clock::now(),
            announced: false,
        });
        let state = match e.kind() {
            _ if self.progress.waits_for_a_person() => LaneState::Ahead,
            _ if self.progress.owes() => LaneState::Blocked,
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout => LaneState::Disconnected,
            _ => LaneState::Refused,
        };
        self.monitor.enter(state, &e.to_string());
        let errors = &self.plan.meters.errors;
        errors.count(Remedy::Transport, e.kind().name());
        if let Some(more) = self.quiet_trouble.permit() {
            trouble.announced = true;
            log::error!(
                "request failed, retrying: {e} (event=read_failed {self}){}",
                HeldBack(more)
            );
        }
        let keeps = e.keeps_connection() || self.progress.waits_for_a_person();
        if !keeps || self.reader.is_outstanding() {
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
            self.context.interrupt.sleep(jittered(RETRY), CALLED);
        }
    }
}

impl<P> fmt::Display for Lane<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}
