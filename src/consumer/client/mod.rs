//! What all consumers of one client share.
//!
//! - `set`: the started consumers and the shutdown signal.
//! - `topic_events`: the topic watcher's work for them, which includes their `registrations`.
//! - `state_exchange`: reads stored pauses and stores the state of lanes, after each round of lag sampling.

mod registrations;
mod set;
mod state_exchange;
mod topic_events;

use std::sync::Arc;

use self::state_exchange::StateExchange;
use crate::{
    background::{ServiceHandle, TaskPool},
    client::Context,
    config::Settings,
    consumer::{
        lane::IsolationLock,
        leases::Wakeups,
        observe::Sampler,
        supervisor::{ConsumerState, NameGuard, Supervisor},
        transactional::Reservations,
    },
    error::{Error, ErrorKind, Result},
    server::AddressTest,
    wire::client_name,
};

pub(crate) use self::set::ConsumerSet;

/// A client's context, and the services for its consumers. Each service starts its thread on first use.
pub(crate) struct ConsumerClient {
    pub(crate) context: Arc<Context>,
    pub(crate) set: Arc<ConsumerSet>,
    pub(super) isolation: Arc<IsolationLock>,
    pub(super) reservations: Arc<Reservations>,
    pub(super) renewers: Arc<TaskPool>,
    pub(super) wakeups: Arc<Wakeups>,
    flushers: Arc<TaskPool>,
    reclaimers: Arc<TaskPool>,
    sampler: ServiceHandle,
}

impl ConsumerClient {
    /// Validates the settings, without connecting.
    pub(crate) fn new(settings: Settings, is_loopback: AddressTest) -> Result<Arc<Self>> {
        let set = Arc::<ConsumerSet>::default();
        let context = Context::new(settings, is_loopback, set.clone())?;
        let pod = &context.pod;
        let pool = |thread, role| TaskPool::new(thread, &client_name(&[role, pod]));
        let timeout = context.settings.effective_connect_timeout();

        Ok(Arc::new(Self {
            set,
            isolation: Arc::default(),
            reservations: Arc::default(),
            renewers: pool("leases", "streams-leases"),
            wakeups: Wakeups::new(pod),
            flushers: pool("positions", "streams-positions"),
            reclaimers: pool("claims", "streams-claims"),
            sampler: ServiceHandle::new("sampler", pod, &context.target, timeout),
            context: Arc::new(context),
        }))
    }

    /// Creates the supervisor of a consumer, which starts no thread yet.
    pub(super) fn supervise(&self, state: ConsumerState, name_guard: NameGuard) -> Arc<Supervisor> {
        let set = Arc::clone(&self.set);
        let stop_all = Box::new(move |e| set.fail(e));
        Supervisor::new(state, name_guard, self.sampler.interrupt(), stop_all)
    }

    /// Starts a consumer's threads, and includes it in topic growth, lag sampling, health checks and shutdown. Fails
    /// if the client has had more than `earlier_stops` stops.
    pub(super) fn start(&self, consumer: &Arc<Supervisor>, earlier_stops: u64) -> Result<()> {
        consumer.start_helpers(&self.flushers, &self.reclaimers)?;
        self.set.add(Arc::downgrade(consumer));
        let set = Arc::clone(&self.set);
        let targets = move || set.all().iter().flat_map(|c| c.state().sample()).collect();
        self.sampler.start(|| {
            let sampler = Sampler::new(self.context.settings.sample_interval, targets);
            StateExchange::new(&self.set, sampler)
        });

        if self.set.stops() != earlier_stops {
            let message = format!("Streams::stop was called during the start ({consumer})");
            return Err(Error::new(ErrorKind::Stopped, "start", message));
        }
        consumer.start_lanes()
    }
}
