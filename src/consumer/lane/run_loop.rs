//! The lane loop: fetches, delivers and commits one partition, and recovers from errors.

use std::sync::Arc;

use super::{
    config::LaneConfig,
    control::{Control, Interruption, LOST, LaneExit, RETRY_DELAY, Step},
    dispatcher::{Dispatcher, fetch_payloads},
    fetcher::Fetcher,
    rebalance_hooks::{RebalanceNotifier, RevokeCause},
    spec::{LaneId, LaneSpec},
    tracker::{Fetched, LaneEvent, Tracker, poll_signals},
};
use crate::{
    metrics::{LaneCounter, LaneState},
    net::STOP,
    runtime::{LogThrottle, clock, log, unwind},
};

/// Reads one stream. `T` tracks and commits its progress.
pub(crate) struct Lane<T> {
    control: Control,
    fetcher: Fetcher,
    dispatcher: Dispatcher,
    tracker: T,
    rebalance: RebalanceNotifier,
}

impl<T: Tracker> Lane<T> {
    /// Runs a lane on this thread until it is stopped by a signal or its error policy.
    ///
    /// After a panic outside the handler, the lane restarts with a new tracker. It exits if none is
    /// available because another lane has taken over.
    pub(crate) fn run(
        config: &Arc<LaneConfig>,
        spec: &LaneSpec,
        mut make_tracker: impl FnMut() -> Option<T>,
    ) -> LaneExit {
        let mut log_throttle = LogThrottle::default();
        let mut run = || {
            let new = |tracker| Self::new(config, spec, tracker);
            let Some(mut lane) = unwind::catch(|| make_tracker().map(new))? else {
                return Ok(LaneExit::Stopped);
            };
            let end = unwind::catch(|| lane.run_loop());
            let is_lost = lane.control.has_signal(LOST) || !config.fence.is_valid_strict();
            let cause = if is_lost {
                RevokeCause::Lost
            } else {
                RevokeCause::Released
            };
            lane.rebalance.revoke(spec, cause);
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
            log::error_throttled!(
                log_throttle,
                "{description} (event=lane_panicked {spec}){suppressed}; the lane restarts"
            );
            if spec.interrupt.sleep(RETRY_DELAY, STOP) {
                return LaneExit::Stopped;
            }
        }
    }

    pub(crate) fn new(config: &Arc<LaneConfig>, spec: &LaneSpec, tracker: T) -> Self {
        if let Some(on_start) = &config.on_start
            && let LaneId::Partition(partition) = spec.id
        {
            on_start(partition);
        }
        let fetcher = Fetcher::new(
            Arc::clone(&config.read),
            config.target.for_key(&spec.key),
            spec.client_name.clone(),
            Arc::clone(&spec.interrupt),
            config.pool.clone(),
            spec.key.clone(),
        );
        Self {
            control: Control::new(Arc::clone(config), spec.clone()),
            fetcher: fetcher.with_payload_prefix(spec.payload_prefix.clone()),
            dispatcher: Dispatcher::new(config, spec),
            rebalance: RebalanceNotifier::new(config),
            tracker,
        }
    }

    fn run_loop(&mut self) -> LaneExit {
        self.control.spec().history.on_lane_start();
        self.notify(LaneEvent::Started);
        self.dispatcher.wait_for_first_poll(&self.control);
        let exit = loop {
            match self.fetch_and_deliver() {
                Ok(()) => {}
                Err(Interruption::Reset) => {
                    self.control.stats().reset_in_flight();
                    self.notify(LaneEvent::Reset);
                    self.resolve_history();
                }
                Err(Interruption::LeaseExpired) => {
                    let (tracker, fetcher, control) =
                        (&mut self.tracker, &mut self.fetcher, &self.control);
                    control.stats().reset_in_flight();
                    control.wait_for_lease(|| {
                        tracker.on_event(fetcher, control, LaneEvent::LeaseExpired);
                        self.rebalance.revoke(control.spec(), RevokeCause::Lost);
                    });
                }
                Err(Interruption::Exit(exit)) => break exit,
            }
        };
        let lost = self.control.has_signal(LOST);
        self.notify(if lost {
            LaneEvent::Lost
        } else {
            LaneEvent::Stopped
        });
        self.resolve_history();
        let spec = self.control.spec();
        if let Some(partition) = spec.id.partition() {
            spec.history
                .on_lane_exit(partition, &self.control.config().target);
        }
        self.dispatcher.close(&self.control);
        exit
    }

    /// Reads one batch and delivers it. The next read carries its commit.
    fn fetch_and_deliver(&mut self) -> Step {
        let (tracker, fetcher, control) = (&mut self.tracker, &mut self.fetcher, &mut self.control);
        poll_signals(tracker, fetcher, control)?;
        if !self.rebalance.is_assigned() {
            self.rebalance.assign(control.spec());
            poll_signals(tracker, fetcher, control)?;
        }
        tracker.wait_for_capacity(fetcher, control, self.dispatcher.takes_batches())?;
        let requested_ms = clock::coarse_ms();
        match tracker.fetch(fetcher, control) {
            Ok(Fetched::Batch { prefetch }) => {
                control.on_entries();
                control.spec().history.record_read(fetcher);
                if prefetch {
                    send_prefetch(tracker, fetcher, control)?;
                }
                poll_signals(tracker, fetcher, control)?;
                control
                    .stats()
                    .add(LaneCounter::Filtered, fetcher.index().filtered().into());
                tracker.on_event(fetcher, control, LaneEvent::BatchStarted);
                if !tracker.offer_to_workers(fetcher, control)? {
                    self.dispatcher.deliver(tracker, fetcher, control)?;
                }
                tracker.on_event(fetcher, control, LaneEvent::BatchDone);
            }
            Ok(Fetched::Empty { caught_up }) => {
                control.on_empty_read(fetcher, requested_ms, caught_up);
                fetcher.randomize_block();
            }
            Err(e) => {
                let e = fetcher.with_default_context(e);
                let e = control.explain_wrong_type(fetcher, e);
                control.back_off(fetcher, &e, tracker.error_state());
            }
        }
        Ok(())
    }

    /// Delivers one batch with a new tracker. Returns the tracker, and whether the lane can continue.
    #[cfg(feature = "testing")]
    pub(crate) fn run_once(&mut self, tracker: T) -> (&mut T, bool) {
        self.tracker = tracker;
        self.control.spec().interrupt.clear(STOP);
        let is_running = self.fetch_and_deliver().is_ok();
        (&mut self.tracker, is_running)
    }

    fn resolve_history(&mut self) {
        let (tracker, fetcher, control) = (&mut self.tracker, &mut self.fetcher, &self.control);
        control.resolve_history(|id| {
            tracker.on_event(fetcher, control, LaneEvent::HistoryChanged(id));
        });
    }

    fn notify(&mut self, event: LaneEvent) {
        self.tracker
            .on_event(&mut self.fetcher, &self.control, event);
    }
}

/// Sends the next read early, unless payload requests would have to queue behind it.
fn send_prefetch(tracker: &mut impl Tracker, fetcher: &mut Fetcher, control: &Control) -> Step {
    if !fetcher.is_ready() {
        fetch_payloads(tracker, fetcher, control, 0)?;
    }
    if fetcher.is_ready() && fetcher.is_connected() {
        // The next receive reports any failure.
        let _ = fetcher.request(false, |_| {});
    }
    Ok(())
}
