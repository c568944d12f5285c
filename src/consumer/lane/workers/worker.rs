//! A worker thread: delivers messages for the lanes of a [`WorkerPool`].
//!
//! A worker has a connection, and a dispatcher for each lane, but no source.

use std::{collections::BTreeMap, sync::Arc};

use super::pool::{LaneWork, PooledLane, WorkerPool};
use crate::{
    base::{LogThrottle, log, unwind},
    consumer::lane::{
        context::LaneContext,
        control::Control,
        deliver::dispatcher::Dispatcher,
        outage::RETRY_DELAY,
        read::{batch::FetchedBatch, io::LaneIo},
        resources::LaneResources,
        spec::LaneSpec,
    },
    error::Error,
    metrics::LaneState,
    net::STOP,
    wire::client_name,
};

/// Runs worker number `index` on this thread until the pool is closed.
///
/// Calls `on_failure` after a failure under `on_error = "fail"`, because the lane first waits for its other calls.
pub(crate) fn run_worker(
    pool: &WorkerPool,
    index: u32,
    resources: &Arc<LaneResources>,
    on_failure: impl Fn(Error),
) {
    // A stop does not interrupt this connection, because it sends the final acknowledgements.
    let env = &resources.env;
    let client_name = client_name(&["streams-worker", &env.topic, &env.name, &env.member]);
    let mut io = LaneIo::new(env, &env.target, client_name, Arc::default());
    let mut batch = FetchedBatch::new(env, &resources.arenas);
    let _scope = env.topic_id.enter_handler();

    let mut lanes = BTreeMap::new();
    let mut log_throttle = LogThrottle::default();
    while let Some(checkout) = pool.checkout() {
        let lane = Arc::clone(&checkout.0);
        let spec = &lane.spec;
        let result = unwind::catch(|| {
            let new = || LaneWorker::new(resources, &lane, index);
            let worker = lanes.entry(spec.id).or_insert_with(new);
            if !Arc::ptr_eq(&worker.lane, &lane) {
                worker.dispatcher.close(&worker.control);
                *worker = new(); // The partition has a new lane.
            }
            let cx = &mut LaneContext {
                control: &worker.control,
                io: &mut io,
            };
            worker
                .work
                .run(&lane, &mut worker.dispatcher, cx, &mut batch);
        });
        if spec.interrupt.bits() & STOP != 0
            && let Some(e) = pool.failure(spec.id)
        {
            on_failure(e);
        }
        let Err(cause) = result else { continue };

        // Usually the handler factory. The dispatcher catches the panics of handlers.
        let description = format!("a worker panicked: {cause}");
        let stats = spec.stats.for_worker(index);
        log::error_throttled!(
            log_throttle,
            "{description} (event=panicked {spec}){suppressed}; the worker restarts"
        );

        let _ = unwind::catch(|| drop(lanes.remove(&spec.id)));
        drop(checkout);
        lane.wake_next_worker();
        io.disconnect();
        stats.end_call();
        stats.set_state(LaneState::Refused, &description);
        spec.interrupt.sleep(RETRY_DELAY, STOP);
        stats.set_state(LaneState::Running, "");
    }

    for worker in lanes.into_values() {
        worker.dispatcher.close(&worker.control);
        let _ = unwind::catch(|| drop(worker)); // Dropping the handler runs user code.
    }
}

/// A worker's state for one lane. It shares the lane's signals, but has its own counters.
struct LaneWorker {
    lane: Arc<PooledLane>,
    control: Control,
    dispatcher: Dispatcher,
    work: Box<dyn LaneWork>,
}

impl LaneWorker {
    fn new(resources: &Arc<LaneResources>, lane: &Arc<PooledLane>, index: u32) -> Self {
        let spec = LaneSpec {
            stats: lane.spec.stats.for_worker(index),
            ..lane.spec.clone()
        };
        let control = Control::new(resources, spec);

        Self {
            lane: Arc::clone(lane),
            dispatcher: Dispatcher::for_worker(&control, Arc::clone(&lane.failure_log)),
            work: (lane.new_work)(),
            control,
        }
    }
}
