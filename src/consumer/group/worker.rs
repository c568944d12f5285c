//! A worker thread: delivers messages from the [`WorkerPool`] and acknowledges them on its own connection.
//!
//! A worker uses the same dispatcher and tracker as a lane, but has no reader.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    context::GroupContext,
    pool::{Checkout, PooledLane, WorkerPool},
    tracker::AckTracker,
};
use crate::{
    consumer::lane::{
        Control, Dispatcher, FetchedBatch, Interruption, LaneIo, LaneResources, LaneSpec,
        RETRY_DELAY, Step, Tracker,
    },
    metrics::LaneState,
    net::STOP,
    runtime::{LogThrottle, clock, log, unwind},
    wire::client_name,
};

/// Runs worker number `index` on this thread until the pool is closed.
pub(crate) fn run_worker(
    pool: &WorkerPool,
    index: u32,
    resources: &Arc<LaneResources>,
    group: &Arc<GroupContext>,
) {
    // A stop does not interrupt this connection, because it sends the final acknowledgements.
    let env = &resources.env;
    let client_name = client_name(&["streams-worker", &env.topic, &env.name, &env.member]);
    let mut io = LaneIo::new(env, Arc::clone(&env.target), client_name, Arc::default());
    let mut batch = FetchedBatch::new(env, &resources.arenas);
    let _scope = env.topic_id.enter_handler();
    let mut lanes = BTreeMap::new();
    let (mut ids, mut log_throttle) = (Vec::new(), LogThrottle::default());
    while let Some(mut checkout) = pool.checkout(&mut ids) {
        let lane = Arc::clone(checkout.lane());
        let spec = lane.spec();
        let result = unwind::catch(|| {
            let new = || LaneWorker::new(resources, group, &lane, index);
            let worker = lanes.entry(spec.id).or_insert_with(new);
            worker.process(pool, &mut checkout, &mut io, &mut batch);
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
            io.disconnect();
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
        resources: &Arc<LaneResources>,
        group: &Arc<GroupContext>,
        lane: &PooledLane,
        index: u32,
    ) -> Self {
        let spec = LaneSpec {
            stats: lane.spec().stats.for_worker(index),
            ..lane.spec().clone()
        };
        let control = Control::new(resources, spec);
        Self {
            dispatcher: Dispatcher::for_worker(&control, lane.failure_log()),
            tracker: AckTracker::new(group, control.spec().id),
            control,
        }
    }

    fn process(
        &mut self,
        pool: &WorkerPool,
        checkout: &mut Checkout<'_>,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
    ) {
        let result = self.deliver(checkout, io, batch);
        let (tracker, control, is_delivered) = (&mut self.tracker, &self.control, result.is_ok());
        if let Err(Interruption::Exit(exit)) = result {
            pool.stop_lane(control.spec(), exit);
        }
        if tracker.flush_until_stopped(io, control) && is_delivered {
            control.mark_recovered();
            checkout.finish();
        } else {
            if !control.has_stale_ids() {
                tracker.on_stop(io, batch, control);
            }
            control.stats().set_state(LaneState::Running, "");
            control.stats().reset_in_flight();
        }
    }

    fn deliver(
        &mut self,
        checkout: &mut Checkout<'_>,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
    ) -> Step {
        let (tracker, control) = (&mut self.tracker, &self.control);
        let takes_batches = self.dispatcher.takes_batches();
        if takes_batches {
            checkout.lane().read_limit().disable();
        }
        let max = if takes_batches { usize::MAX } else { 1 };
        let (started, mut calls) = (clock::now(), 0);
        while checkout.take(max, batch, &mut tracker.deliveries, control) {
            if calls == 1 {
                // A commit between calls needs a connection. The final flush reports any failure.
                let _ = tracker.connect(io, control);
            }
            if calls > 0 {
                tracker.commit(io, control)?;
            }
            self.dispatcher.deliver(tracker, io, batch, control)?;
            calls += 1;
        }
        checkout
            .lane()
            .read_limit()
            .record_work(calls, started.elapsed());
        Ok(())
    }
}
