//! A worker thread: delivers messages from the [`WorkerPool`] and acknowledges them on its own connection.
//!
//! A worker uses the same dispatcher and tracker as a lane, but never reads a stream.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    context::GroupContext,
    pool::{Checkout, PooledLane, WorkerPool},
    tracker::AckTracker,
};
use crate::{
    consumer::lane::{
        Control, Dispatcher, Fetcher, Interruption, LaneConfig, LaneEvent, LaneSpec, RETRY_DELAY,
        Step, Tracker,
    },
    metrics::LaneState,
    net::STOP,
    runtime::{LogThrottle, clock, log, unwind},
};

/// Runs worker number `index` on this thread until the pool is closed.
pub(crate) fn run_worker(
    pool: &WorkerPool,
    index: u32,
    config: &Arc<LaneConfig>,
    group: &Arc<GroupContext>,
    client_name: String,
) {
    // A stop does not interrupt this connection, because it sends the final acknowledgements.
    let mut fetcher = Fetcher::new(
        Arc::clone(&config.read),
        Arc::clone(&config.target),
        client_name,
        Arc::default(),
        config.pool.clone(),
        Box::default(),
    );
    let mut lanes = BTreeMap::new();
    let (mut ids, mut log_throttle) = (Vec::new(), LogThrottle::default());
    while let Some(mut checkout) = pool.checkout(&mut ids) {
        let lane = Arc::clone(checkout.lane());
        let spec = lane.spec();
        let result = unwind::catch(|| {
            let new = || LaneWorker::new(config, group, &lane, index);
            let worker = lanes.entry(spec.id).or_insert_with(new);
            worker.process(pool, &mut checkout, &mut fetcher);
        });
        drop(checkout);
        if let Err(cause) = result {
            // Usually the handler factory. The dispatcher catches the panics of handlers.
            let description = format!("a worker panicked: {cause}");
            let stats = spec.stats.for_worker(index);
            log::error_throttled!(
                log_throttle,
                "{description} (event=lane_panicked {spec}){suppressed}; the worker restarts"
            );
            let _ = unwind::catch(|| drop(lanes.remove(&spec.id)));
            fetcher.disconnect();
            stats.end_call();
            stats.set_state(LaneState::Refused, &description);
            spec.interrupt.sleep(RETRY_DELAY, STOP);
            stats.set_state(LaneState::Running, "");
        }
    }
    for worker in lanes.into_values() {
        worker.dispatcher.close(&worker.control);
        let _ = unwind::catch(|| drop(worker)); // Dropping the handler runs user code.
    }
}

/// A worker's state for one lane. It shares the lane's signals, but has its own counters.
struct LaneWorker {
    control: Control,
    dispatcher: Dispatcher,
    tracker: AckTracker,
}

impl LaneWorker {
    fn new(
        config: &Arc<LaneConfig>,
        group: &Arc<GroupContext>,
        lane: &PooledLane,
        index: u32,
    ) -> Self {
        let spec = LaneSpec {
            stats: lane.spec().stats.for_worker(index),
            ..lane.spec().clone()
        };
        Self {
            dispatcher: Dispatcher::for_worker(config, &spec, lane.failure_log()),
            tracker: AckTracker::for_worker(group, &spec),
            control: Control::new(Arc::clone(config), spec),
        }
    }

    fn process(&mut self, pool: &WorkerPool, checkout: &mut Checkout<'_>, fetcher: &mut Fetcher) {
        let result = self.deliver(checkout, fetcher);
        let (tracker, control, is_delivered) = (&mut self.tracker, &self.control, result.is_ok());
        if let Err(Interruption::Exit(exit)) = result {
            pool.stop_lane(control.spec(), exit);
        }
        if tracker.flush_until_stopped(fetcher, control) && is_delivered {
            control.mark_recovered();
            checkout.finish();
        } else {
            if !control.has_stale_ids() {
                tracker.on_event(fetcher, control, LaneEvent::Stopped);
            }
            control.stats().set_state(LaneState::Running, "");
            control.stats().reset_in_flight();
        }
    }

    fn deliver(&mut self, checkout: &mut Checkout<'_>, fetcher: &mut Fetcher) -> Step {
        let (tracker, control) = (&mut self.tracker, &self.control);
        let takes_batches = self.dispatcher.takes_batches();
        if takes_batches {
            checkout.lane().read_limit().disable();
        }
        let max = if takes_batches { usize::MAX } else { 1 };
        let (started, mut calls) = (clock::now(), 0);
        while checkout.take(max, fetcher, tracker.deliveries_mut(), control) {
            if calls == 1 {
                // A commit between calls needs a connection. The final flush reports any failure.
                let _ = tracker.connect(fetcher, control);
            }
            if calls > 0 {
                tracker.commit(fetcher, control)?;
            }
            self.dispatcher.deliver(tracker, fetcher, control)?;
            calls += 1;
        }
        checkout
            .lane()
            .read_limit()
            .record_work(calls, started.elapsed());
        Ok(())
    }
}
