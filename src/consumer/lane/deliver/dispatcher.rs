//! Delivers fetched messages to the handler, in three steps: [admit](super::admit), [call](super::call) and
//! [settle](super::settle).

use super::{
    admit::{Admit, Gates},
    call::Caller,
    delivery::Delivery,
    failure_log::SharedFailureLog,
    handler_timer::HandlerTimer,
    settle::RetryState,
    tracker::Tracker,
};
use crate::{
    consumer::lane::{
        context::LaneContext, control::Control, interruption::Step, read::batch::FetchedBatch,
    },
    wire::StreamId,
};

/// Calls a lane's handler and acts on the results.
pub(crate) struct Dispatcher {
    gates: Gates,
    caller: Caller,
    log: SharedFailureLog,
}

impl Dispatcher {
    /// Creates the dispatcher of a lane. With a worker pool, it creates no handler.
    pub(crate) fn new(control: &Control) -> Self {
        let has_pool = control.settings().concurrency.is_some();
        let partition = control.spec().id.partition().filter(|_| !has_pool);
        Self {
            gates: Gates::new(control),
            caller: Caller::new(partition, control),
            log: SharedFailureLog::default(),
        }
    }

    /// Creates a dispatcher that calls the handler even if the consumer has a worker pool.
    pub(crate) fn for_worker(control: &Control, log: SharedFailureLog) -> Self {
        Self {
            gates: Gates::new(control),
            caller: Caller::new(control.spec().id.partition(), control),
            log,
        }
    }

    /// Returns `true` if one handler call can cover several messages.
    pub(crate) fn takes_batches(&mut self) -> bool {
        self.caller.takes_batches()
    }

    /// Sets the [`replay_id`](crate::Message::replay_id) of the following calls.
    pub(crate) fn set_replay_id(&mut self, id: Option<StreamId>) {
        self.caller.context.replay_id = id;
    }

    /// Blocks a polled lane until the application starts polling. A long wait is reported as a stalled handler.
    pub(crate) fn wait_for_first_poll(&mut self, control: &Control) {
        self.caller.wait_for_first_poll(control);
    }

    /// Delivers the fetched messages until all are processed or the lane is interrupted. The retry lane of a leased
    /// queue also stops at a message whose partition is unavailable.
    pub(crate) fn deliver(
        &mut self,
        tracker: &mut impl Tracker,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
    ) -> Step {
        let mut attempts = RetryState::default();
        let result = self.resume(&mut attempts, tracker, cx, batch);
        if result.is_ok() && attempts.calls > 0 {
            attempts.reset(cx.control);
        }
        attempts.clear_note(cx.control);
        result
    }

    /// Like [`deliver`](Self::deliver), but continues the attempts of an interrupted delivery, and updates them.
    pub(crate) fn resume(
        &mut self,
        attempts: &mut RetryState,
        tracker: &mut impl Tracker,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
    ) -> Step {
        let control = cx.control;
        let _acknowledgements = control.resources().replier().map(|replier| {
            self.caller.context.is_in_burst = batch.records().len() > 1;
            replier.start_burst()
        });
        if batch.records().is_empty() {
            tracker.record_processed(batch, 0); // All entries were filtered out.
        }

        let Self { gates, caller, log } = self;
        let d = &mut Delivery {
            tracker,
            cx: cx.reborrow(),
            batch,
            log,
            timer: HandlerTimer::default(),
            next: 0,
            split_end: 0,
        };
        gates.start_batch(control);
        caller.context.generation.number = control.generation();
        caller.context.register_outputs();
        attempts.resume_rejection(d, &mut caller.context)?;

        while !d.is_done() {
            match gates.admit(d, caller, attempts)? {
                Admit::Call(ticket) => {
                    let outcome = caller.call(d, ticket, attempts);
                    attempts.settle(d, &caller.context, outcome)?;
                }
                Admit::Refuse(crashes) => attempts.refuse(d, &mut caller.context, crashes)?,
                Admit::Skip => attempts.skip(d, &caller.context)?,
                Admit::Again => {}
                Admit::Leave => break,
            }
        }

        Ok(())
    }

    /// Logs the failures that were suppressed so far. Call when the lane exits.
    pub(crate) fn close(&self, control: &Control) {
        self.log.lock().flush(control);
    }
}
