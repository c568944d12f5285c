//! Delivers batches that do not come from Redis, for the test consumer.

use std::sync::Arc;

use super::{dispatcher::Dispatcher, failure_log::SharedFailureLog, tracker::Tracker};
use crate::{
    consumer::lane::{
        context::LaneContext,
        control::Control,
        read::{batch::FetchedBatch, io::LaneIo},
        resources::LaneResources,
        spec::LaneSpec,
    },
    message::IndexEntry,
    metrics::LaneId,
    net::STOP,
    wire::StreamId,
};

/// A dispatcher and a batch, which run on the caller's thread.
pub(crate) struct OfflineLane {
    control: Control,
    /// Never connects.
    io: LaneIo,
    batch: FetchedBatch,
    dispatcher: Dispatcher,
}

impl OfflineLane {
    /// Calls the hooks and the handler factory, as a starting lane does.
    pub(crate) fn new(resources: &Arc<LaneResources>, id: LaneId) -> Self {
        let env = &resources.env;
        let control = Control::new(resources, LaneSpec::new(env, resources.partitions.get(id)));
        let dispatcher = Dispatcher::for_worker(&control, SharedFailureLog::default());
        resources.rebalance_notifier().assign(control.spec());
        let mut batch = FetchedBatch::new(env, &resources.arenas);
        batch.payloads.is_offline = true;

        Self {
            io: LaneIo::new(env, &env.target, String::new(), Arc::default()),
            batch,
            dispatcher,
            control,
        }
    }

    pub(crate) fn takes_batches(&mut self) -> bool {
        self.dispatcher.takes_batches()
    }

    /// Loads the reply to a read. Returns the messages that pass the filter.
    pub(crate) fn load(&mut self, reply: &[u8]) -> &[IndexEntry] {
        let batch = &mut self.batch;
        let filter = &self.control.env().filter;
        batch.copy_reply(reply);
        batch
            .index
            .advance(reply, StreamId::MIN, filter)
            .expect("the caller encodes a valid reply");
        batch.finish_reply();
        self.batch.records()
    }

    /// Delivers the loaded messages. Returns `false` if the lane has stopped.
    pub(crate) fn deliver(&mut self, tracker: &mut impl Tracker) -> bool {
        self.control.spec().interrupt.clear(STOP);
        let cx = &mut LaneContext {
            control: &self.control,
            io: &mut self.io,
        };
        self.dispatcher
            .deliver(tracker, cx, &mut self.batch)
            .is_ok()
    }
}
