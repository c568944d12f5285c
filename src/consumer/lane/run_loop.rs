//! The lane loop: fetches, delivers and commits one partition, and recovers from errors.

use std::{sync::Arc, time::Duration};

use super::{
    context::LaneContext,
    control::Control,
    deliver::{delivery::fetch_payloads, dispatcher::Dispatcher},
    handlers::rebalance_hooks::{RebalanceNotifier, RevokeCause},
    interruption::{Interruption, LaneExit, Step},
    outage::RETRY_DELAY,
    read::{batch::FetchedBatch, io::LaneIo},
    replica_wait::wait_for_replicas,
    resources::LaneResources,
    source::{Fetched, Source},
    spec::LaneSpec,
    stream_faults::{explain_wrong_type, report_history_change},
};
use crate::{
    base::{IdleBackoff, LogThrottle, clock, jittered, log, unwind},
    client::MAX_BRIEF_BLOCK,
    consumer::partition::may_call,
    error::{Error, ErrorKind},
    metrics::{LaneCounter, LaneState},
    net::{STOP, signals::LOST},
};

/// The maximum polling delay if the server ignores `BLOCK`. It limits the added latency after an idle period.
const POLL_CAP: Duration = Duration::from_millis(100);

/// Reads one stream. `S` decides what to read, and commits the progress.
struct Lane<'a, S> {
    cx: LaneContext<'a>,
    batch: FetchedBatch,
    dispatcher: Dispatcher,
    source: S,
    rebalance: RebalanceNotifier,
    idle: IdleBackoff,
}

/// Runs a lane on this thread until it is stopped by a signal or its error policy.
///
/// After a panic outside the handler, the lane restarts with a new source.
pub(crate) fn run_lane<S: Source>(
    resources: &Arc<LaneResources>,
    spec: &LaneSpec,
    mut new_source: impl FnMut(&LaneContext<'_>) -> S,
) -> LaneExit {
    let _scope = resources.env.topic_id.enter_handler();
    let mut log_throttle = LogThrottle::default();
    let mut run = || {
        let control = &Control::new(resources, spec.clone());
        let io = &mut new_io(control);
        let cx = LaneContext { control, io };
        let mut lane = Lane::new(new_source(&cx), cx);

        let end = unwind::catch(|| lane.run_loop());
        lane.rebalance.revoke(spec, || {
            if may_call(&resources.fence, &spec.interrupt, LOST) {
                RevokeCause::Released
            } else {
                RevokeCause::Lost
            }
        });

        // Dropping the source waits for its workers. Dropping the handler runs user code, whose panic must not restart the lane.
        lane.cx.io.disconnect();
        let _ = unwind::catch(|| drop(lane));
        end
    };

    loop {
        let description = match unwind::catch(&mut run).flatten() {
            Ok(end) => return end,
            Err(reason) => format!("the lane panicked: {reason}"),
        };
        spec.stats.set_state(LaneState::Refused, &description);
        log::error_throttled!(
            log_throttle,
            "{description} (event=panicked {spec}){suppressed}; the lane restarts"
        );

        if spec.interrupt.sleep(RETRY_DELAY, STOP) {
            return LaneExit::Stopped;
        }
    }
}

impl<'a, S: Source> Lane<'a, S> {
    fn new(source: S, cx: LaneContext<'a>) -> Self {
        let resources = cx.control.resources();
        let env = &resources.env;
        Self {
            batch: FetchedBatch::new(env, &resources.arenas),
            dispatcher: Dispatcher::new(cx.control),
            rebalance: resources.rebalance_notifier(),
            idle: IdleBackoff::new(env.settings.poll_interval.unwrap_or(POLL_CAP)),
            cx,
            source,
        }
    }

    fn run_loop(&mut self) -> LaneExit {
        let control = self.cx.control;
        let spec = control.spec();
        control
            .history()
            .on_lane_start(&spec.interrupt, &spec.stats);
        self.dispatcher.wait_for_first_poll(control);
        let exit = loop {
            let Err(cause) = self.fetch_and_deliver() else {
                continue;
            };

            if matches!(cause, Interruption::LeaseExpired) {
                let reason = "the lease may have expired and has not been renewed yet";
                control.stats().set_state(LaneState::LeaseExpired, reason);
            }

            self.source.close(&mut self.cx, &self.batch, &cause);
            match cause {
                Interruption::Exit(exit) => break exit,
                Interruption::LeaseExpired => {
                    self.rebuild();
                    self.rebalance.revoke(spec, || RevokeCause::Lost);
                    control.wait_for_lease();
                }
                Interruption::MarkLost(e) => {
                    self.rebuild();
                    self.back_off(*e, None);
                }
                // Each attempt starts with a successful read, so `back_off` would never see a lasting failure.
                Interruption::TransactionFailing(e) => {
                    self.rebuild();
                    control.report_failure(&self.source.fetcher().with_default_context(*e));
                    control.sleep(jittered(RETRY_DELAY));
                }
                _ => self.rebuild(),
            }
        };

        if control.history().divergence().is_some() {
            self.rebuild(); // The final commit must not store progress from the old server.
            self.source.close_rebuilt(&self.cx, &self.batch);
        }

        control
            .history()
            .on_lane_exit(spec.id, &control.env().target);
        self.dispatcher.close(control);
        exit
    }

    /// Discards the connection and the source's session. The next fetch resumes from the state in Redis.
    /// A [suspended](LaneIo::suspend) connection is kept.
    #[cold]
    fn rebuild(&mut self) {
        let control = self.cx.control;
        let divergence = control.history().divergence();
        self.cx.io.disconnect();
        self.source
            .rebuild(&self.cx, &self.batch, divergence.map(|d| d.common));
        if let Some(divergence) = divergence {
            control.history().accept(divergence);
            report_history_change(control, divergence.lost, divergence.common);
        }

        control.stats().set_failed_calls(0);
        control.stats().end_read(false);
        control.clear_interruption();
    }

    /// Reads one batch and delivers it. The next read carries its commit.
    fn fetch_and_deliver(&mut self) -> Step {
        let control = self.cx.control;
        self.poll_signals()?;
        if !self.rebalance.is_assigned() {
            self.rebalance.assign(control.spec());
            self.poll_signals()?;
        }
        if !self.source.prepare(&mut self.cx, &mut self.dispatcher)? {
            return Ok(());
        }

        let requested_ms = clock::coarse_ms();
        control.stats().start_read(requested_ms);
        let fetched = self.source.fetch(&mut self.cx, &mut self.batch);
        let was_idle = self.cx.io.is_idle();
        let is_cancelled = self.cx.io.end_idle();
        let is_caught_up = matches!(
            fetched,
            Ok(Fetched::Empty {
                is_caught_up: true,
                ..
            })
        );
        control.stats().end_read(is_caught_up);

        match fetched {
            Ok(Fetched::Batch { prefetch }) => {
                if was_idle {
                    control.stats().restart_lag();
                }
                control.report_recovery();
                self.idle.reset();
                self.accept_read()?;
                if prefetch {
                    self.prefetch()?;
                }
                self.deliver()?;
            }
            Ok(Fetched::Empty { is_busy, .. }) => {
                control
                    .stats()
                    .add(LaneCounter::EmptyReads, is_caught_up.into());
                control.report_recovery(); // A running lane that is not caught up reports lag.
                if !is_busy {
                    self.wait_unless_blocked(requested_ms);
                }
                self.source.fetcher().randomize_block();
            }
            Err(_) if is_cancelled => {}
            // Proxies close idle connections. If the server is down, the next read reports it.
            Err(e) if was_idle && e.kind() == ErrorKind::Io => self.cx.io.disconnect(),
            Err(e) => {
                let state = self.source.on_fetch_error(control, &e);
                self.back_off(e, state);
            }
        }

        Ok(())
    }

    /// Records the entries that were read, and blocks until the replicas have them.
    #[inline]
    fn accept_read(&mut self) -> Step {
        let Self {
            cx, batch, source, ..
        } = self;
        let history = cx.control.history();
        if source.fetcher().must_wait(batch) {
            source.on_read(cx, batch);
            wait_for_replicas(source, cx, batch)?;
            history.record_read(batch.index(), batch.bytes());
        } else {
            history.record_read(batch.index(), batch.bytes());
            source.on_read(cx, batch);
        }
        Ok(())
    }

    /// Sleeps after an empty read. Some servers ignore `BLOCK` and reply immediately, which would be a busy loop.
    fn wait_unless_blocked(&mut self, requested_ms: u64) {
        let has_blocked = self.source.fetcher().block_timeout().is_some_and(|block| {
            let min_ms = block.min(MAX_BRIEF_BLOCK).as_millis() as u64 / 2;
            clock::coarse_ms().saturating_sub(requested_ms) >= min_ms
        });
        if has_blocked {
            return self.idle.reset();
        }

        let wait = self.idle.next_delay();
        if !wait.is_zero() {
            self.cx.control.stats().allow_delay(wait);
            self.cx.control.sleep(wait);
        }
    }

    /// Reports a failed read, and sleeps before the next one. `state` overrides the state that the error implies.
    #[cold]
    fn back_off(&mut self, e: Error, state: Option<LaneState>) {
        let e = self.source.fetcher().with_default_context(e);
        let e = explain_wrong_type(&mut self.cx, e);
        self.cx.control.back_off(self.cx.io, &e, state);
    }

    /// Sends the next read early, unless payload requests would have to queue behind it.
    fn prefetch(&mut self) -> Step {
        let Self {
            cx, batch, source, ..
        } = self;
        if !batch.is_ready() {
            fetch_payloads(source.tracker(), cx, batch, 0)?;
        }
        if batch.is_ready() && cx.io.is_connected() {
            // The next receive reports any failure.
            let _ = source.fetcher().request(cx.io, true, |_| {});
        }
        Ok(())
    }

    fn deliver(&mut self) -> Step {
        self.poll_signals()?;
        let filtered = self.batch.index().filtered();
        self.cx
            .control
            .stats()
            .add(LaneCounter::Filtered, filtered.into());
        self.source
            .deliver(&mut self.cx, &mut self.batch, &mut self.dispatcher)
    }

    /// Checks the signals and the fence, and blocks while the lane is paused.
    #[inline]
    fn poll_signals(&mut self) -> Step {
        let control = self.cx.control;
        control.poll(|| self.source.before_pause(&mut self.cx))
    }
}

fn new_io(control: &Control) -> LaneIo {
    let env = &control.resources().env;
    let spec = control.spec();
    let mut target = env.target.for_key(&spec.key).with_history();
    if let Some(durability) = control.read_durability() {
        target = target.for_waits(durability);
    }
    let name = spec.client_name.clone();
    LaneIo::new(env, &target, name, Arc::clone(&spec.interrupt))
}
