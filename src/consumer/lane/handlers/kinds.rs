//! Creates a lane's handlers and replaces them after a panic.

use std::{collections::BTreeMap, mem, sync::Arc};

use super::loan::Lender;
use crate::{
    base::{log, unwind},
    consumer::lane::spec::LaneSpec,
    error::Error,
    handler::{Action, BatchHandler, Failure, HandlerResult, MessageHandler},
    idempotency::ForwardingHandler,
    message::{Batch, Message, MessageContext},
    state::TransactionBackend,
};

pub(crate) type TransactionalHandler =
    dyn Fn(&Message<'_>, &mut dyn TransactionBackend) -> HandlerResult + Send;

/// A lane's handler.
pub(crate) enum Handler {
    Batches(Box<dyn BatchHandler>),
    Messages(Box<dyn MessageHandler>),
    Transactional(Box<TransactionalHandler>),
    Forwarding(Box<dyn ForwardingHandler>),
    /// The application polls for batches.
    Polled(Lender),
}

impl Handler {
    /// A placeholder for a handler that the factory has not created.
    fn missing(cause: String) -> Self {
        let fail = move |m: &Message<'_>| Err(factory_failure(m.partition(), &cause));
        Self::Messages(Box::new(fail))
    }
}

/// Returns the result of a call for one message. `Ok` does not count after the call has seen a cancellation.
#[inline(always)]
pub(crate) fn unless_cancelled(result: HandlerResult, context: &MessageContext) -> HandlerResult {
    result?;
    Ok(context.cancellation.require_none()?)
}

/// Calls a batch handler. `Ok` covers only the messages that are done.
#[inline]
pub(crate) fn handle_batch(handler: &mut dyn BatchHandler, batch: &Batch<'_>) -> HandlerResult {
    match handler.handle(batch) {
        Ok(()) if batch.progress() != Some(batch.len()) => end_early(batch),
        Err(_) if batch.end_at_timeout() => Ok(()),
        result => result,
    }
}

/// Leaves the messages that are not done to the next call.
///
/// Blocks if none is done, because that call could do the same. The error policy would dead-letter good messages while
/// the application shuts down.
#[cold]
fn end_early(batch: &Batch<'_>) -> HandlerResult {
    let done = batch.progress().unwrap_or(0);
    if done == 0 || batch.context.is_interrupted() {
        batch.context.cancellation.require_none()?;
    }
    if done == 0 {
        let reason = "the batch handler returned Ok without marking a message as processed; \
                      mark only finished messages, with `batch.done(n)`, or `batch.done_all()` if all are finished";
        return Err(Failure::new(Action::Block, reason));
    }

    batch.truncate(done);
    Ok(())
}

/// Blocks a message that has no handler. Each retry calls the factory again.
pub(crate) fn factory_failure(partition: u32, cause: &str) -> Failure {
    let reason = format!("the handler factory panicked for partition {partition}: {cause}");
    Failure::new(Action::Block, Error::config(reason).with_operation("start"))
}

/// Creates a partition's handler. Called on the lane's thread.
pub(crate) type HandlerFactory = Arc<dyn Fn(u32) -> Handler + Send + Sync>;

/// A lane's handlers. Only the retry lane has several, because it receives messages of all partitions.
pub(crate) struct Handlers {
    factory: HandlerFactory,
    active: Handler,
    /// The partition of the active handler; `None` if it is a placeholder.
    partition: Option<u32>,
    idle: BTreeMap<u32, Handler>,
}

impl Handlers {
    /// Creates the handler of `partition`. With `None`, handlers are created on first use.
    pub(crate) fn new(factory: HandlerFactory, partition: Option<u32>) -> Self {
        let placeholder = || Handler::missing(String::new());
        Self {
            active: partition.map_or_else(placeholder, &*factory),
            factory,
            partition,
            idle: BTreeMap::new(),
        }
    }

    #[inline]
    pub(crate) fn active(&mut self) -> &mut Handler {
        &mut self.active
    }

    /// Activates the handler of `partition`, creating it if needed.
    pub(crate) fn activate(&mut self, partition: u32) {
        if self.partition == Some(partition) {
            return;
        }

        let created = match self.idle.remove(&partition) {
            Some(handler) => Ok(handler),
            None => unwind::catch(|| (self.factory)(partition)),
        };

        let previous = mem::replace(&mut self.partition, created.is_ok().then_some(partition));
        let handler = created.unwrap_or_else(Handler::missing);
        let replaced = mem::replace(&mut self.active, handler);
        if let Some(previous) = previous {
            self.idle.insert(previous, replaced);
        }
    }

    /// Replaces the active handler after it panicked.
    #[cold]
    pub(crate) fn recreate(&mut self, partition: u32, lane: &LaneSpec) {
        match unwind::catch(|| (self.factory)(partition)) {
            Ok(handler) => {
                let old = mem::replace(&mut self.active, handler);
                // Dropping the handler runs user code on state left behind by a panic.
                if let Err(cause) = unwind::catch(|| drop(old)) {
                    log::warn!(
                        "handler panicked again while being dropped: {cause} \
                         (event=panicked {lane})"
                    );
                }
            }
            Err(cause) => {
                log::error!(
                    "handler factory panicked, keeping the old handler: {cause} \
                 (event=panicked {lane})"
                );
            }
        }
    }
}
