//! The user's callbacks, and the objects that a consumer's lanes share.

use std::{sync::Arc, time::Duration};

use super::{
    gates::{isolation::IsolationLock, semaphore::Semaphore, skips::Skips},
    handlers::{
        call_thread::on_call_threads,
        kinds::HandlerFactory,
        rebalance_hooks::{RebalanceHooks, RebalanceNotifier},
        span::traced,
    },
};
use crate::{
    base::fence::Fence,
    client::{ConsumerEnv, Context},
    config::Delivery,
    consumer::partition::Partitions,
    error::Error,
    handler::{Action, DecodedTypes, Failure},
    idempotency::Forwarder,
    message::{ArenaPool, Message, SourceId},
    metrics::gap::Gap,
    request::{Replier, ReplierSlot},
    state::TransactionScope,
    wire::RequestHeader,
};

/// The user's callbacks, other than the handler. `ConsumerBuilder` describes them.
#[derive(Default)]
#[expect(clippy::type_complexity, reason = "each type is used only here")]
pub(crate) struct Hooks {
    pub(crate) classify: Option<Arc<dyn Fn(&Failure) -> Option<Action> + Send + Sync>>,
    pub(crate) backoff: Option<Arc<dyn Fn(u32) -> Duration + Send + Sync>>,
    pub(crate) on_gap: Option<Arc<dyn Fn(&Gap) + Send + Sync>>,
    pub(crate) on_fail: Option<Arc<dyn Fn(&Error) + Send + Sync>>,
    pub(crate) rebalance: RebalanceHooks,
    /// Set if the handler is transactional.
    pub(crate) transactions: Option<TransactionScope>,
    /// Set if the handler forwards.
    pub(crate) forwarder: Option<Forwarder>,
    /// Set if the handler fails on other message types.
    pub(crate) decoded_types: Option<DecodedTypes>,
    /// Set if the handler replies to requests.
    pub(crate) replier: Option<ReplierSlot>,
}

impl Hooks {
    /// Returns the kind of the handler, if it takes effect exactly once for each consumer name.
    pub(crate) fn exactly_once_kind(&self) -> Option<&'static str> {
        let transactional = self.transactions.as_ref().map(|_| "transactional");
        transactional.or(self.forwarder.as_ref().map(|_| "forwarding"))
    }
}

/// Everything that starting a lane requires. It is dropped when the consumer has stopped, because the callbacks may
/// hold a handle to the consumer.
pub(crate) struct LaneResources {
    pub(crate) env: Arc<ConsumerEnv>,
    pub(crate) source_id: SourceId,
    pub(crate) factory: HandlerFactory,
    pub(crate) hooks: Hooks,
    /// Messages are delivered only while the fence is valid.
    pub(crate) fence: Arc<Fence>,
    /// Limits concurrent handler calls. `None` allows one per lane.
    pub(crate) permits: Option<Arc<Semaphore>>,
    /// The number of handler calls per period, for all instances.
    pub(crate) rate_limit: Option<(u32, Duration)>,
    /// Whether each call needs the lock of its partition, as in a leased queue.
    pub(crate) locks_calls: bool,
    pub(crate) isolation: Arc<IsolationLock>,
    pub(crate) skips: Arc<Skips>,
    pub(crate) arenas: ArenaPool,
    pub(crate) partitions: Arc<Partitions>,
}

impl LaneResources {
    pub(crate) fn new(
        context: &Context,
        isolation: &Arc<IsolationLock>,
        factory: HandlerFactory,
        hooks: Hooks,
        fence: Arc<Fence>,
        partitions: Arc<Partitions>,
        source_id: SourceId,
    ) -> Self {
        let env = Arc::clone(partitions.env());
        let settings = &env.settings;
        Self {
            source_id,
            factory: on_call_threads(traced(factory, context.trace.clone()), &env),
            hooks,
            fence,
            permits: settings.max_in_flight.map(Semaphore::new).map(Arc::new),
            rate_limit: settings.rate_limit,
            locks_calls: settings.delivery == Delivery::LeasedQueue,
            isolation: Arc::clone(isolation),
            skips: Arc::default(),
            arenas: ArenaPool::new(env.arena_bytes()),
            partitions,
            env,
        }
    }

    pub(crate) fn replier(&self) -> Option<&Replier> {
        self.hooks.replier.as_ref().map(ReplierSlot::get)
    }

    /// Returns `true` if `message` is a request, and the consumer has a reply handler.
    pub(super) fn replies_to(&self, message: &Message<'_>) -> bool {
        self.hooks.replier.is_some()
            && matches!(RequestHeader::find(message.headers()), Ok(Some(_)))
    }

    pub(super) fn rebalance_notifier(&self) -> RebalanceNotifier {
        RebalanceNotifier::new(self.hooks.rebalance.clone(), self.locks_calls)
    }
}
