//! [`Streams`], the entry point of the library.

mod counters;
mod durability_check;
#[cfg(feature = "http")]
mod http_routes;
mod prepare;
mod status;
mod topics;
mod traced;

use std::{
    collections::BTreeMap,
    env, fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;

pub(crate) use self::prepare::{NameGuard, PreparedConsumer};
use self::{
    counters::TopicCounters,
    topics::{TopicWatchConfig, Topics},
};
use crate::{
    admin::Admin,
    config::Settings,
    consumer::{ConsumerBuilder, Supervisor},
    delay::SchedulerHandle,
    error::{Error, ErrorKind, Result},
    health::Sampler,
    idempotency::{Forwarder, Idempotency},
    net::{Connection, Target},
    outbox::{Outbox, StateStore},
    producer::{BufferedPublisher, PublishConfig, Publisher},
    retention::Retention,
    runtime::{Deadline, clock, fork::Condvar, jittered, log},
    trace::Tracing,
    wire::{InstanceId, Keys, check_scope, check_topic, client_name, pod_name, slot_of},
};

/// A client for one Redis deployment. Creates publishers and consumers.
///
/// Clones are cheap and share all state. Running consumers keep the client alive.
///
/// # Examples
///
/// ```no_run
/// use std::time::Duration;
/// use streamlane::{Message, Streams};
///
/// fn main() -> Result<(), streamlane::Error> {
///     let streams = Streams::connect("redis://127.0.0.1:6379")?;
///     let consumer = streams
///         .consumer("orders")
///         .name("billing")
///         .messages(|_partition| |m: &Message<'_>| {
///             println!("{} {}", m.id(), m.message_type());
///             Ok(())
///         })
///         .start()?;
///     streams.publisher("orders")?.publish("order-1", "OrderPlaced", br#"{"id":1}"#)?;
///     consumer.drain(Duration::from_secs(5))?;
///     Ok(())
/// }
/// ```
///
/// # Fork
///
/// After `fork`, open a new `Streams` in the child. Inherited handles fail with [`ErrorKind::Stopped`], and
/// dropping them does not affect the parent.
#[derive(Clone)]
pub struct Streams {
    inner: Arc<Inner>,
}

struct Inner {
    settings: Settings,
    target: Arc<Target>,
    keys: Keys,
    instance: InstanceId,
    pod: String,
    consumers: Arc<Consumers>,
    topics: Topics,
    sampler: Sampler,
    delays: Arc<SchedulerHandle>,
    retention: Retention,
    counters: TopicCounters,
    /// At most one buffered publisher per topic.
    buffered: Mutex<BTreeMap<String, Weak<crate::producer::SenderHandle>>>,
    trace: Tracing,
    shutdown: Mutex<ShutdownState>,
    shutdown_changed: Condvar,
}

/// All started consumers that may still be running.
type Consumers = Mutex<Vec<Weak<Supervisor>>>;

#[derive(Default)]
struct ShutdownState {
    stopped: bool,
    error: Option<Error>,
}

/// Delay between startup attempts.
const START_RETRY: Duration = Duration::from_millis(250);

impl Streams {
    /// Connects to Redis with default settings.
    ///
    /// Accepts a URL (`redis://user:password@host:6379/0`, `unix:///path`) or
    /// `host:port,password=…`. Blocks like [`open`](Self::open).
    ///
    /// # Errors
    ///
    /// Fails if the address is invalid, the server is unreachable or authentication fails.
    pub fn connect(url: impl Into<String>) -> Result<Self> {
        Self::open(Settings::default().connection_string(url.into()))
    }

    /// Validates the settings and connects to Redis.
    ///
    /// Logs the effective settings with secrets masked, and a warning for each questionable value.
    ///
    /// Blocks for up to `ConnectTimeoutMs` (default 5 s), or up to `StartTimeoutMs` (default 60 s)
    /// while the server is loading its dataset. With `abortConnect=false` in the connection string,
    /// succeeds even if the server is not up yet.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable, authentication fails or the settings are invalid. The
    /// error lists all invalid settings.
    pub fn open(mut settings: Settings) -> Result<Self> {
        let (warnings, target) = match (settings.check(), target_of(&settings)) {
            (Ok(warnings), Ok(target)) => (warnings, target),
            (Err(e), Ok(_)) | (Ok(_), Err(e)) => return Err(e),
            (Err(e), Err(address)) => {
                let both = format!("{}\n{}", e.message(), address.message());
                return Err(e.with_message(both));
            }
        };
        settings.apply_connect_timeout(target.connect_timeout());
        let lookup = |name: &str| env_var(&settings, name);
        let (keys, pod) = (Keys::with_prefix(&settings.key_prefix)?, pod_name(lookup));
        let target = target.for_slot(slot_of(keys.topics().as_bytes()));
        let consumers = Arc::<Consumers>::default();
        let counters = TopicCounters::default();
        let delays = SchedulerHandle::new(crate::delay::SchedulerConfig {
            target: Arc::clone(&target),
            keys: keys.clone(),
            client_name: client_name(&["streams-delays", &pod]),
            timeout: settings.connect_timeout,
            counts: Arc::clone(&counters.published),
        });
        let inner = Inner {
            retention: Retention::new(crate::retention::RetentionConfig {
                target: Arc::clone(&target),
                keys: keys.clone(),
                client_name: client_name(&["streams-retention", &pod]),
                token: delays.token().to_owned(),
                timeout: settings.connect_timeout,
                counts: Arc::clone(&counters.trims),
                dead_letters: Arc::clone(&counters.dead_letters),
            }),
            delays: Arc::new(delays),
            topics: Topics::new(TopicWatchConfig {
                target: Arc::clone(&target),
                keys: keys.clone(),
                client_name: client_name(&["streams-topics", &pod]),
                interval: settings.topic_refresh,
                timeout: settings.connect_timeout,
                consumers: Arc::clone(&consumers),
                counters: counters.clone(),
            }),
            counters,
            sampler: status::sampler(&settings, &pod, &consumers),
            keys,
            instance: InstanceId::from_env(lookup),
            pod,
            target,
            consumers,
            buffered: Mutex::default(),
            trace: Tracing::default(),
            shutdown: Mutex::default(),
            shutdown_changed: Condvar::new(),
            settings,
        };
        for w in warnings {
            log::warn!("{w} (event=questionable_setting)");
        }
        log::info!(
            "streamlane {}: {}",
            env!("CARGO_PKG_VERSION"),
            inner.settings.summary()
        );
        let streams = Self {
            inner: Arc::new(inner),
        };
        if streams.inner.target.wait_for_server() {
            match streams.dial(&streams.inner.target, "streams", Duration::MAX) {
                Ok(mut c) => durability_check::check_server(&mut c),
                Err(e) if e.is_retryable() => {
                    log::warn!(
                        "cannot connect, starting anyway because abortConnect=false: {e} \
                     (event=started_disconnected)"
                    );
                }
                Err(e) => return Err(e),
            }
        } else {
            streams.retry_until_ready(&streams.inner.target, |c| {
                durability_check::check_server(c);
                Ok(())
            })?;
        }
        Ok(streams)
    }

    /// Returns the effective settings.
    pub fn settings(&self) -> &Settings {
        &self.inner.settings
    }

    /// Creates a publisher for a topic.
    ///
    /// Uses the topic's entry in `Topics`, or defaults. Connects on first use.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid or its entry in `Producers` has `Buffered: true`.
    pub fn publisher(&self, topic: impl Into<String>) -> Result<Publisher> {
        let topic = topic.into();
        let settings = &self.inner.settings;
        settings.producer_for(&topic, false, "streams.publisher")?;
        Ok(Publisher::new(self.publish_config("streams-pub", topic)?))
    }

    /// Returns the buffered publisher for a topic, creating it unless one is open.
    ///
    /// Uses the topic's entries in `Producers` and `Topics`, or defaults. Connects on first use.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, its entry in `Producers` has `Buffered: false`, or the
    /// sender thread cannot be spawned.
    pub fn buffered(&self, topic: impl Into<String>) -> Result<BufferedPublisher> {
        let topic = topic.into();
        let inner = &*self.inner;
        let producer = inner
            .settings
            .producer_for(&topic, true, "streams.buffered")?;
        let mut open = inner.buffered.lock();
        if let Some(publisher) = open.get(&topic).and_then(BufferedPublisher::upgrade) {
            return Ok(publisher);
        }
        let plan = self.publish_config("streams-pump", topic.clone())?;
        let publisher = BufferedPublisher::start(plan, producer)?;
        open.insert(topic, publisher.downgrade());
        Ok(publisher)
    }

    /// Creates an outbox for a topic.
    ///
    /// Uses the topic's entry in `Topics`, or defaults. Opens its own connection on first use.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid.
    pub fn outbox(&self, topic: impl Into<String>) -> Result<Outbox> {
        Ok(Outbox::new(
            self.publish_config("streams-outbox", topic.into())?,
        ))
    }

    /// Creates a state store for a topic.
    ///
    /// Uses the topic's entry in `Topics`, or defaults. Opens its own connection on first use.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid or the topic has `CoLocatePartitions: false`.
    pub fn state_store(&self, topic: impl Into<String>) -> Result<StateStore> {
        StateStore::new(self.publish_config("streams-outbox", topic.into())?)
    }

    /// Builds a publisher's configuration. `role` is the prefix of its Redis client name.
    fn publish_config(&self, role: &str, topic: String) -> Result<PublishConfig> {
        self.inner.target.process().check()?;
        check_topic(&topic)?;
        let Inner {
            settings,
            target,
            keys,
            pod,
            counters: counted,
            topics,
            trace,
            delays,
            retention,
            ..
        } = &*self.inner;
        let topic_settings = settings.topic(&topic);
        let counts = Arc::clone(counted.published.lock().entry(topic.clone()).or_default());
        let partitions = topics.partitions(&topic, &topic_settings);
        delays.watch(&topic, &topic_settings, &partitions);
        retention.watch(&topic, &topic_settings, &partitions);
        Ok(PublishConfig {
            target: target.for_slot(keys.slot(&topic)),
            keys: keys.clone(),
            partitions,
            settings: topic_settings,
            client_name: client_name(&[role, &topic, pod]),
            topic,
            connect_timeout: self.connect_timeout(),
            timeout: settings.publish_timeout,
            max_message_bytes: settings.max_message_bytes as usize,
            counts,
            trace: trace.clone(),
            scheduler: Arc::clone(delays),
            _refresh: Arc::clone(&topics.thread),
        })
    }

    /// Creates a [`Forwarder`], which publishes messages from ordered sources to the topic `target`
    /// without duplicates.
    ///
    /// Uses the topic's entry in `Topics`, or defaults. Connects on first use.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid or the topic has `CoLocatePartitions: false`.
    pub fn forwarder(&self, target: impl Into<String>) -> Result<Forwarder> {
        Forwarder::new(self.publish_config("streams-forward", target.into())?)
    }

    /// Creates an [`Idempotency`] store, which detects IDs that were already processed.
    ///
    /// `scope` is the namespace of the IDs, shared by all services on this server that use the same
    /// name. Connects on first use.
    ///
    /// # Errors
    ///
    /// Fails if `scope` is empty or contains a brace or a control character.
    pub fn idempotency(&self, scope: impl AsRef<str>) -> Result<Idempotency> {
        let scope = scope.as_ref();
        check_scope(scope)?;
        let inner = &*self.inner;
        let markers = inner.keys.idempotency_prefix(scope);
        Ok(Idempotency::new(
            inner.target.for_slot(slot_of(markers.as_bytes())),
            client_name(&["streams-dedupe", scope, &inner.pod]),
            [self.connect_timeout(), inner.settings.publish_timeout],
            markers,
        ))
    }

    /// Returns the admin API, which inspects and modifies topics and consumers, including those of
    /// other processes.
    pub fn admin(&self) -> Admin {
        let inner = &*self.inner;
        Admin::new(
            Arc::clone(&inner.target),
            inner.keys.clone(),
            inner.settings.clone(),
            client_name(&["streams-admin", &inner.pod]),
            Arc::clone(&inner.counters.trims),
            Arc::clone(&inner.counters.dead_letters),
        )
    }

    /// Returns a builder for a consumer of `topic`, based on its entry in `Consumers` or on
    /// defaults.
    pub fn consumer(&self, topic: impl Into<String>) -> ConsumerBuilder {
        ConsumerBuilder::for_topic(self.clone(), topic.into())
    }

    /// Returns a builder for the consumer at `index` in the `Consumers` setting.
    ///
    /// # Errors
    ///
    /// Fails if `index` is out of range.
    pub fn consumer_at(&self, index: usize) -> Result<ConsumerBuilder> {
        Ok(ConsumerBuilder::from_settings(
            self.clone(),
            self.inner.settings.consumer_at(index)?,
        ))
    }

    /// Stops all consumers in parallel and unblocks [`wait`](Self::wait).
    ///
    /// Afterwards, starting a consumer no longer waits for the server to become ready. Publishers
    /// and the delivery of delayed messages keep working until all publishers and all clones of
    /// this client are dropped.
    ///
    /// Blocks for up to the longest shutdown timeout of the consumers.
    pub fn stop(&self) {
        self.stop_all();
        self.inner.shutdown.lock().stopped = true;
        self.inner.shutdown_changed.notify_all();
    }

    /// Blocks until [`stop`](Self::stop) is called or a consumer fails under `OnError: Fail`.
    ///
    /// Keeps blocking even if the error policy has stopped every partition.
    ///
    /// # Errors
    ///
    /// Returns the failed consumer's error to every waiting thread, after all consumers have been
    /// stopped.
    pub fn wait(&self) -> Result<()> {
        self.inner.target.process().check()?;
        let mut shutdown = self.inner.shutdown.lock();
        while !shutdown.stopped {
            self.inner.shutdown_changed.wait(&mut shutdown);
        }
        let error = shutdown.error.as_ref().map(Error::duplicate);
        drop(shutdown);
        self.stop_all();
        error.map_or(Ok(()), Err)
    }

    fn stop_all(&self) {
        let running = self.running();
        // Signal all consumers first so that they shut down in parallel.
        for consumer in &running {
            consumer.signal_stop();
        }
        for consumer in &running {
            consumer.wait_stopped();
        }
    }

    fn running(&self) -> Vec<Arc<Supervisor>> {
        let consumers = self.inner.consumers.lock();
        consumers.iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn register(&self, consumer: &Arc<Supervisor>) {
        let mut consumers = self.inner.consumers.lock();
        consumers.retain(|c| c.strong_count() > 0);
        consumers.push(Arc::downgrade(consumer));
        drop(consumers);
        self.inner.sampler.start();
    }

    pub(crate) fn downgrade(&self) -> WeakStreams {
        WeakStreams(Arc::downgrade(&self.inner))
    }

    fn connect_timeout(&self) -> Duration {
        self.inner.settings.connect_timeout
    }

    /// Returns the server that stores `topic`.
    fn topic_target(&self, topic: &str) -> Arc<Target> {
        self.inner.target.for_slot(self.inner.keys.slot(topic))
    }

    /// Connects within `timeout` or `ConnectTimeoutMs`, whichever is shorter.
    fn dial(&self, target: &Target, role: &str, timeout: Duration) -> Result<Connection> {
        let name = client_name(&[role, &self.inner.pod]);
        Connection::dial(target, &name, None, timeout.min(self.connect_timeout()))
    }

    /// Runs `f` on a new connection. Connecting counts against the deadline.
    pub(crate) fn with_connection<T>(
        &self,
        topic_target: &Target,
        deadline: Deadline,
        f: impl FnOnce(&mut Connection) -> Result<T>,
    ) -> Result<T> {
        f(&mut self.dial(topic_target, "streams-admin", deadline.remaining())?)
    }

    /// Runs `f`, retrying for up to `StartTimeoutMs` while the server is not ready.
    fn retry_until_ready<T>(
        &self,
        topic_target: &Target,
        mut f: impl FnMut(&mut Connection) -> Result<T>,
    ) -> Result<T> {
        let settings = &self.inner.settings;
        let until = clock::now() + settings.start_timeout;
        let mut logged = false;
        loop {
            let e = match self
                .dial(topic_target, "streams-admin", Duration::MAX)
                .and_then(|mut c| f(&mut c))
            {
                Ok(done) => return Ok(done),
                Err(e) => e,
            };
            let should_wait =
                self.inner.target.wait_for_server() || e.server_error_kind().is_some();
            if !(e.is_retryable() && should_wait) || clock::now() >= until {
                return Err(e);
            }
            if !std::mem::replace(&mut logged, true) {
                log::warn!(
                    "server is not ready, waiting: {e} (event=server_not_ready timeout={:?})",
                    settings.start_timeout
                );
            }
            if self.stopped_within(jittered(START_RETRY)) {
                let message = format!("stopped while waiting for the server: {e}");
                return Err(Error::new(ErrorKind::Stopped, "start", message));
            }
        }
    }

    /// Sleeps for `time`. Returns `true` early if the client is stopped.
    fn stopped_within(&self, time: Duration) -> bool {
        let until = clock::now() + time;
        let mut shutdown = self.inner.shutdown.lock();
        while !shutdown.stopped
            && !self
                .inner
                .shutdown_changed
                .wait_until(&mut shutdown, until)
                .timed_out()
        {}
        shutdown.stopped
    }
}

impl fmt::Debug for Streams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Streams")
            .field("endpoint", &self.inner.target.endpoint())
            .field("instance", &self.inner.instance)
            .finish_non_exhaustive()
    }
}

/// A weak reference to [`Streams`], held by lanes.
#[derive(Clone)]
pub(crate) struct WeakStreams(Weak<Inner>);

impl WeakStreams {
    fn upgrade(&self) -> Option<Streams> {
        let inner = self.0.upgrade()?;
        Some(Streams { inner })
    }

    /// Signals all consumers to stop and records `error`. Runs on a lane, so it must not block.
    pub(crate) fn fail(&self, error: Error) {
        log::error!("stopping all consumers: {error} (event=consumers_stopping)");
        let Some(streams) = self.upgrade() else {
            return;
        };
        streams.running().iter().for_each(|c| c.signal_stop());
        let mut shutdown = streams.inner.shutdown.lock();
        shutdown.stopped = true;
        shutdown.error.get_or_insert(error);
        streams.inner.shutdown_changed.notify_all();
    }
}

fn target_of(settings: &Settings) -> Result<Target> {
    let Some(text) = &settings.connection_string else {
        return Err(Error::config(
            "Streams:ConnectionString: no server is configured; use redis://host:6379 or \
             host:port,password=…",
        ));
    };
    let mut target = Target::parse(text.reveal())?;
    if let Some(name) = &settings.username {
        target = target.with_username(name);
    }
    if let Some(password) = &settings.password {
        target = target.with_password(crate::net::SecretBytes::new(password.reveal().as_bytes()));
    }
    if let Some(db) = settings.database {
        target = target.with_db(db);
    }
    Ok(target)
}

/// Reads an environment variable. The `PodName` setting overrides `POD_NAME`.
fn env_var(settings: &Settings, name: &str) -> Option<String> {
    let named = settings.pod_name.clone().filter(|_| name == "POD_NAME");
    named.or_else(|| env::var(name).ok())
}
