//! Creates a lane's handlers and replaces them after a panic.

use std::{collections::BTreeMap, mem, sync::Arc};

use super::{loan::Lender, spec::LaneSpec};
use crate::{
    handler::{BatchHandler, HandlerResult, MessageHandler},
    message::Message,
    outbox::TransactionBackend,
    runtime::{log, unwind},
};

pub(crate) type TransactionalHandler =
    dyn Fn(&Message<'_>, &mut dyn TransactionBackend) -> HandlerResult + Send;

/// A lane's handler.
pub(crate) enum Handler {
    Batches(Box<dyn BatchHandler>),
    Messages(Box<dyn MessageHandler>),
    Transactional(Box<TransactionalHandler>),
    /// The application polls for batches.
    Polled(Lender),
}

impl Handler {
    /// A placeholder handler that fails every message with the given reason.
    fn missing(cause: String) -> Self {
        let fail = move |_: &Message<'_>| -> HandlerResult { Err(cause.clone().into()) };
        Self::Messages(Box::new(fail))
    }
}

/// Creates a partition's handler. Called on the lane's thread.
pub(crate) type HandlerFactory = Arc<dyn Fn(u32) -> Handler + Send + Sync>;

/// A lane's handlers. Only the retry lane has several, because it receives messages of all partitions.
pub(super) struct Handlers {
    factory: HandlerFactory,
    active: Handler,
    /// The partition of the active handler; `None` if it is a placeholder.
    partition: Option<u32>,
    idle: BTreeMap<u32, Handler>,
}

impl Handlers {
    /// Creates the handler of `partition`. With `None`, handlers are created on first use.
    pub(super) fn new(factory: HandlerFactory, partition: Option<u32>) -> Self {
        let placeholder = || Handler::missing("the handler has not been created yet".into());
        Self {
            active: partition.map_or_else(placeholder, &*factory),
            factory,
            partition,
            idle: BTreeMap::new(),
        }
    }

    #[inline]
    pub(super) fn active(&mut self) -> &mut Handler {
        &mut self.active
    }

    /// Activates the handler of `partition`, creating it if needed.
    pub(super) fn activate(&mut self, partition: u32) {
        if self.partition == Some(partition) {
            return;
        }
        let cached = self.idle.remove(&partition).map(Ok);
        let created = cached.unwrap_or_else(|| unwind::catch(|| (self.factory)(partition)));
        let previous = mem::replace(&mut self.partition, created.is_ok().then_some(partition));
        let handler = created.unwrap_or_else(|cause| {
            Handler::missing(format!(
                "the handler factory panicked for partition {partition}: {cause}"
            ))
        });
        let replaced = mem::replace(&mut self.active, handler);
        if let Some(previous) = previous {
            self.idle.insert(previous, replaced);
        }
    }

    /// Replaces the active handler after it panicked.
    #[cold]
    pub(super) fn recreate(&mut self, partition: u32, lane: &LaneSpec) {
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
