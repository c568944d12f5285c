//! The [`Context`] of a client, and the services that all its handles share.
//!
//! - `topic_watcher`: the service that detects new partitions and changed retention limits, and runs the janitor.
//! - `setup_queue`: sets up new handles, in the background after an outage.
//! - `counters`: per-topic metrics.
//! - `consumer_env`: the names, settings and keys of a consumer, which the publishers and the replier of its handler
//!   also need. It includes a `memory_reading`.

mod consumer_env;
mod counters;
mod memory_reading;
mod setup_queue;
mod topic_watcher;

use std::{
    env,
    sync::{Arc, Weak},
    time::Duration,
};

pub(crate) use self::{
    consumer_env::{ConsumerEnv, MAX_BRIEF_BLOCK, STOP_RETRY_DELAY},
    setup_queue::{SetUp, SetupQueue, background_setup_deadline},
    topic_watcher::ConsumerHooks,
};
use self::{counters::TopicCounters, topic_watcher::TopicWatcher};
use crate::{
    background::{ServiceHandle, TaskPool},
    base::{clock, jittered, lock::Mutex, log, random},
    config::{AclRole, AclRules, ConsumerSettings, Settings, TopicSettings, command_builder},
    error::{Error, ErrorKind, Result},
    net::{Connection, Pool, Target, commands},
    server::{AddressTest, DurabilityCheck, poll_replicas},
    topic::{
        ActiveTopics, RetentionEnv, Topic, TopicStates, delay::DelayScheduler, retention::Janitor,
    },
    trace::Tracing,
    wire::{InstanceId, Keys, client_name, pod_name, slot_of},
};

/// Delay between startup attempts. It avoids a busy loop, and adds little to the startup time once the server is ready.
const START_RETRY: Duration = Duration::from_millis(250);

/// The settings, identity and background services of one client. Each service starts its thread on
/// first use.
pub(crate) struct Context {
    pub(crate) settings: Settings,
    pub(crate) target: Arc<Target>,
    pub(crate) keys: Keys,
    pub(crate) instance: InstanceId,
    pub(crate) pod: String,
    consumers: Arc<dyn ConsumerHooks>,
    pub(crate) topics: Arc<ActiveTopics>,
    /// Identifies this client in background locks and in the IDs of delayed messages (16 hex digits).
    pub(crate) token: Arc<str>,
    handle_pools: Arc<Mutex<Vec<Weak<Pool>>>>,
    pub(crate) setups: Arc<SetupQueue>,
    pub(crate) durability: Arc<DurabilityCheck>,
    /// Shared with the publishers, which can outlive the client.
    pub(crate) watcher: Arc<ServiceHandle>,
    pub(crate) delays: Arc<ServiceHandle>,
    pub(crate) counters: TopicCounters,
    pub(crate) trace: Tracing,
}

impl Context {
    /// Validates the settings, without connecting.
    pub(crate) fn new(
        mut settings: Settings,
        is_loopback: AddressTest,
        consumers: Arc<dyn ConsumerHooks>,
    ) -> Result<Self> {
        // Report invalid settings and an invalid address together.
        let checked = settings.check();
        let target = settings.connect_options().map(Target::new);
        let (warnings, target) = match (checked, target) {
            (Ok(warnings), Ok(target)) => (warnings, target),
            (Err(e), Ok(_)) | (Ok(_), Err(e)) => return Err(e),
            (Err(e), Err(address)) => {
                let both = format!("{}\n{}", e.message(), address.message());
                return Err(e.with_message(both));
            }
        };

        #[cfg(feature = "tls")]
        if let Some(tls) = &target.options().tls {
            crate::net::check_tls_options(tls)?;
        }

        settings.apply_connect_timeout(target.options().connect_timeout);
        let name = instance_name(&settings);
        let pod = pod_name(name.as_deref());

        let existing = settings
            .topics
            .iter()
            .map(|(name, t)| (name.clone(), t.stream_keys.clone()));
        let mut keys = Keys::with_prefix(&settings.key_prefix)?.with_existing(existing.collect());
        keys.commands = command_builder(&settings, None);

        let target = target.for_slot(slot_of(keys.topics().as_bytes()));
        let service = |name, target| {
            ServiceHandle::new(name, &pod, target, settings.effective_connect_timeout())
        };

        let delay_rules = AclRules::of(AclRole::Publisher)
            .with(AclRole::Delay, true)
            .any_topic(keys.prefix());
        let delays_target = target.with_acl(delay_rules);
        let delays = service("delays", &delays_target);
        let watcher = Arc::new(service("topics", &target));

        let registry_client = client_name(&["streams-topics", &pod]);
        let counters = TopicCounters::default();
        let wake = watcher.interrupt();
        let retention = RetentionEnv {
            renewers: TaskPool::new("credit", &client_name(&["streams-credit", &pod])),
            timeout: settings.effective_connect_timeout(),
            lenders: vec![watcher.pool(), delays.pool()],
            is_imported: settings.has_redis_events_defaults,
        };
        let topics = ActiveTopics::new(
            &keys,
            &target,
            registry_client,
            wake,
            &counters.trims,
            retention,
        );
        let topics = Arc::new(topics);
        let timeout = settings.effective_connect_timeout();
        poll_replicas(&target, &watcher, &topics, timeout);

        let context = Self {
            topics,
            token: hex::encode(random::bytes::<8>()).into(),
            handle_pools: Arc::default(),
            counters,
            setups: SetupQueue::new(settings.effective_connect_timeout()),
            durability: Arc::new(DurabilityCheck::new(&target, keys.prefix(), is_loopback)),
            watcher,
            delays: Arc::new(delays),
            consumers,
            keys,
            instance: InstanceId::of_process(name.as_deref()),
            pod,
            target,
            trace: Tracing::default(),
            settings,
        };

        for warning in warnings {
            log::warn!("{warning} (event=questionable_setting)");
        }

        log::info!(
            "streamlane {}: {}",
            env!("CARGO_PKG_VERSION"),
            context.settings.summary()
        );
        Ok(context)
    }

    /// Connects to the server and checks it.
    pub(crate) fn open(&self) -> Result<()> {
        if self.target.options().wait_for_server {
            match self.dial_any("streams") {
                Ok(mut c) => self
                    .durability
                    .check_at_startup(&mut c, self.settings.durability()),
                Err(e) if e.is_retryable() => {
                    log::warn!(
                        "cannot connect, starting anyway because abortConnect=false: {e} \
                     (event=server_not_ready)"
                    );
                }
                Err(e) => return Err(self.with_all_acl_rules(e)),
            }
        } else {
            let mut connection = self
                .retry_until_ready(|| self.dial_any("streams-admin"))
                .map_err(|e| self.with_all_acl_rules(e))?;
            self.durability
                .check_at_startup(&mut connection, self.settings.durability());
        }

        Ok(())
    }

    /// Completes a permission error from `SELECT` or cluster discovery. The client's role and the
    /// server's version are still unknown.
    fn with_all_acl_rules(&self, e: Error) -> Error {
        let rules = AclRules::of(AclRole::Publisher)
            .with(AclRole::OrderedConsumer, true)
            .with(AclRole::QueueConsumer, true)
            .with(AclRole::Cluster, self.target.options().db == 0)
            .field_expiry(None)
            .keys(self.keys.prefix());
        self.target.with_acl(rules).add_context(e)
    }

    /// Returns the target of a consumer, which knows its ACL rules.
    pub(crate) fn consumer_target(&self, consumer: &ConsumerSettings) -> Arc<Target> {
        let topic = &consumer.topic;
        let prefix = self.keys.prefix();
        let rules = AclRules::default().consumer(consumer).field_expiry(None);
        let settings = self.settings.topic(topic);
        self.topics
            .server(topic)
            .with_acl(rules.topic(prefix, topic, &settings))
    }

    /// Completes the ACL rules in a consumer's startup error. Connects to check for hash field expiry.
    pub(crate) fn with_consumer_acl_rules(&self, e: Error, consumer: &ConsumerSettings) -> Error {
        if !e.is_denied() {
            return e;
        }

        let target = self.consumer_target(consumer);
        let timeout = self.settings.effective_connect_timeout();
        let probe = commands::hpttl(self.keys.topic_meta(&consumer.topic), "");
        let connection = self.dial(&target, "streams-admin", timeout);
        let reply = connection.and_then(|mut c| c.call(&probe, timeout));
        let has_field_expiry = reply.err().is_none_or(|e| e.is_denied());

        target
            .acl_rules()
            .field_expiry(Some(has_field_expiry))
            .advise(e)
    }

    /// Starts the background services for a topic. They run for as long as the result exists.
    pub(crate) fn watch_topic(&self, name: &str, settings: &TopicSettings) -> Arc<Topic> {
        let topic = self.topics.open(name, settings);
        let counters = &self.counters;
        self.start_watcher();
        if !settings.has_existing_streams() {
            self.delays
                .start(|| DelayScheduler::new(&self.topics, &self.token, &counters.published));
        }
        if settings.retention.is_some() {
            self.watcher.wake();
        }
        topic
    }

    /// Like [`watch_topic`](Self::watch_topic), but only detects new partitions.
    pub(crate) fn watch_topic_read_only(&self, name: &str, settings: &TopicSettings) -> Arc<Topic> {
        self.start_watcher();
        self.topics.open_read_only(name, settings)
    }

    pub(crate) fn start_watcher(&self) {
        let counters = &self.counters;
        self.watcher.start(|| TopicWatcher {
            topics: TopicStates::new(&self.topics),
            target: Arc::clone(&self.target),
            interval: self.settings.topic_refresh,
            next_refresh: clock::after(self.settings.topic_refresh),
            refreshes: 0,
            janitor: Janitor::new(&self.topics, &counters.dead_letters),
            consumers: Arc::clone(&self.consumers),
            counters: counters.clone(),
            handle_pools: Arc::clone(&self.handle_pools),
            durability: Arc::clone(&self.durability),
        });
    }

    /// Creates a pool whose surplus connections the topic watcher closes.
    pub(crate) fn new_handle_pool(&self, client_name: &str) -> Arc<Pool> {
        self.start_watcher();

        let pool = Pool::new(client_name);
        let mut pools = self.handle_pools.lock();
        pools.retain(|pool| pool.strong_count() > 0);
        pools.push(Arc::downgrade(&pool));
        pool
    }

    /// Connects within `timeout` or `connect_timeout`, whichever is shorter.
    pub(crate) fn dial(
        &self,
        target: &Target,
        role: &str,
        timeout: Duration,
    ) -> Result<Connection> {
        let name = client_name(&[role, &self.pod]);
        let limit = self.settings.effective_connect_timeout();
        let limit = target.options().add_turn_wait(limit);
        target.connect(&name, None, timeout.min(limit))
    }

    /// Connects to any primary, so that startup does not depend on an unrelated cluster node.
    fn dial_any(&self, role: &str) -> Result<Connection> {
        let dial = |target: &Target| self.dial(target, role, Duration::MAX);
        // The handshake identifies the server, so that the client notices if its name moves.
        dial(&self.target.with_history()).or_else(|e| {
            let mut others = self.target.nodes();
            others.retain(|node| !node.same_node(&self.target) && node.outage().is_none());
            others.iter().find_map(|node| dial(node).ok()).ok_or(e)
        })
    }

    /// Runs `f`, retrying for up to `start_timeout` while the server is not ready or may be failing over. Other
    /// retryable errors are retried for `connect_timeout`, because a sidecar or the server may start at the same time as
    /// this process.
    pub(crate) fn retry_until_ready<T>(&self, mut f: impl FnMut() -> Result<T>) -> Result<T> {
        let start_timeout = self.settings.start_timeout;
        let started = clock::now();
        let mut logged = false;
        loop {
            let e = match f() {
                Ok(done) => return Ok(done),
                Err(e) => e,
            };
            let may_be_failover = match e.kind() {
                ErrorKind::Io | ErrorKind::Timeout => self.target.can_redirect(),
                ErrorKind::Connect => self.target.is_discovered(),
                _ => false,
            };
            let should_wait = may_be_failover
                || self.target.options().wait_for_server
                || e.server_error_kind().is_some();

            #[cfg(feature = "tls")]
            if !should_wait && crate::net::is_certificate_error(&e) {
                return Err(e);
            }

            let timeout = if should_wait {
                start_timeout
            } else {
                start_timeout.min(self.settings.effective_connect_timeout())
            };
            let remaining = (started + timeout).saturating_duration_since(clock::now());
            if !e.is_retryable() || remaining.is_zero() {
                return Err(e);
            }

            if !logged {
                logged = true;
                log::warn!(
                    "server is not ready, waiting: {e} (event=server_not_ready timeout={timeout:?})"
                );
            }

            if self
                .consumers
                .stopped_within(jittered(START_RETRY).min(remaining))
            {
                let message = format!("stopped while waiting for the server: {e}");
                return Err(Error::new(ErrorKind::Stopped, "start", message));
            }
        }
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        self.topics.wait_for_trims();
    }
}

/// Returns the `instance_name` setting, or else the `POD_NAME` environment variable, unless it is blank.
pub(crate) fn instance_name(settings: &Settings) -> Option<String> {
    let name = settings
        .instance_name
        .clone()
        .or_else(|| env::var("POD_NAME").ok());
    name.filter(|name| !name.trim().is_empty())
}
