//! [`Streams`], the entry point of the library.

// This file creates publishers and consumers. `status` has the health and metrics accessors,
// `shutdown` waits for a stop or a signal, `tracing` installs trace hooks, and `http_routes` serves the HTTP endpoint.

#[cfg(feature = "http")]
mod http_routes;
mod shutdown;
mod status;
mod tracing;

use std::{
    fmt,
    net::IpAddr,
    sync::{Arc, Weak},
};

use serde::de::DeserializeOwned;

use crate::{
    base::lock::Mutex,
    client::Context,
    config::{AclRole, Settings},
    consumer::{ConsumerBuilder, ConsumerClient},
    error::Result,
    idempotency::{Forwarder, Idempotency},
    publisher::{
        BufferedPublisher, BufferedRegistry, BufferedShutdown, PublishContext, Publisher,
        PublisherConnections,
    },
    request::Requester,
    server::AddressTest,
    state::{EventStore, KeyedState, LatestReader, Outbox, StateReader},
    wire::{check_scope, client_name},
};

#[cfg(feature = "admin")]
use crate::admin::Admin;

/// A client for one Redis deployment. Creates publishers and consumers.
///
/// Clones are cheap and share all state. Running consumers keep the client alive.
///
/// # Examples
///
/// ```no_run
/// use std::time::Duration;
/// use streamlane::Streams;
///
/// fn main() -> Result<(), streamlane::Error> {
///     let streams = Streams::connect("redis://127.0.0.1:6379")?;
///     let consumer = streams
///         .consumer("orders")
///         .name("billing")
///         .handler(|m| {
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
/// After `fork`, open a new `Streams` in the child. Inherited handles fail with [`ErrorKind::Stopped`](crate::ErrorKind::Stopped), and
/// dropping them does not affect the parent.
///
/// Give the child its own instance name. A lock held during the fork can block the child, so fork first if you can.
#[derive(Clone)]
pub struct Streams {
    context: Arc<Context>,
    consumers: Arc<ConsumerClient>,
    publishers: Arc<OpenPublishers>,
}

/// The resources that publishers share. Each is closed with its last publisher.
#[derive(Default)]
struct OpenPublishers {
    connections: Mutex<Weak<PublisherConnections>>,
    buffered: BufferedRegistry,
    shutdown: Arc<BufferedShutdown>,
}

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
        Self::open(Settings::default().url(url.into()))
    }

    /// Validates the settings and connects to Redis.
    ///
    /// Logs the effective settings with secrets masked, and a warning for each questionable value.
    ///
    /// Retries a failed connection for `connect_timeout` (default 5 s), or for 60 s while the server is loading its
    /// dataset or failing over. A wrong password fails immediately, and so does a certificate error of a single server.
    /// With `abortConnect=false` in the
    /// URL or connection string, succeeds even if the server is not up yet.
    ///
    /// # Servers that lose data
    ///
    /// This call only warns about a server that has no AOF or evicts keys, and accepts one that cannot be checked. Consumers,
    /// readers and admin calls work on it, but [the writes that it would lose](crate::guide::production#refused-servers) fail with
    /// [`ErrorKind::Config`](crate::ErrorKind::Config). A debug build only warns about a missing AOF on this machine.
    ///
    /// To accept the loss, add `allowDataLoss=true` to the URL or connection string. The check is repeated every 5 s,
    /// and a refused call succeeds once the server is corrected.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable, authentication fails or the settings are invalid. The
    /// error lists all invalid settings.
    pub fn open(settings: Settings) -> Result<Self> {
        Self::open_with(settings, IpAddr::is_loopback)
    }

    fn open_with(settings: Settings, is_loopback: AddressTest) -> Result<Self> {
        let consumers = ConsumerClient::new(settings, is_loopback)?;
        consumers.context.open()?;
        let streams = Self {
            context: Arc::clone(&consumers.context),
            consumers,
            publishers: Arc::default(),
        };
        shutdown::register(&streams);
        Ok(streams)
    }

    /// Returns the effective settings.
    pub fn settings(&self) -> &Settings {
        &self.context.settings
    }

    /// Creates a publisher for a topic.
    ///
    /// Uses the topic's entry in `topics`, or defaults. The publishers of all topics share their connections, which
    /// close when the last publisher is dropped.
    ///
    /// Blocks for up to `connect_timeout` (default 5 s) to connect and to create the topic, so that the first call
    /// takes one round trip. During an outage it succeeds, and the [set-up](crate::guide::publishing#sharing-a-handle)
    /// finishes in the background.
    ///
    /// If a set-up in the background finds wrong settings, each call fails, and health reports `failing`.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, the settings do not match the stored topic or the server, or an ACL
    /// permission is missing.
    pub fn publisher(&self, topic: impl Into<String>) -> Result<Publisher> {
        let topic = topic.into();
        let publish =
            PublishContext::new(&self.context, "streams-pub", AclRole::Publisher, &topic)?;
        self.open_publisher(publish)
    }

    fn open_publisher(&self, publish: PublishContext) -> Result<Publisher> {
        let mut open = self.publishers.connections.lock();
        let connections = open.upgrade().unwrap_or_else(|| {
            let name = client_name(&["streams-pub", &self.context.pod]);
            Arc::new(PublisherConnections::new(&name, &self.context))
        });
        *open = Arc::downgrade(&connections);
        drop(open);

        Publisher::new(publish, connections).set_up(&self.context)
    }

    /// Creates a [`Requester`], which publishes requests to a topic and waits for their replies.
    ///
    /// Uses the topic's entry in `topics`, or defaults, and the connections of the publishers. Blocks like
    /// [`publisher`](Self::publisher), and then for up to `connect_timeout` to create its reply stream.
    ///
    /// # Errors
    ///
    /// Fails like `publisher`, or if the background thread cannot be spawned.
    pub fn requester(&self, topic: impl AsRef<str>) -> Result<Requester> {
        Requester::new(&self.context, topic.as_ref(), false, |context| {
            self.open_publisher(context)
        })
    }

    /// Like [`requester`](Self::requester), but **the caller learns whether a request was executed, even after a timeout**.
    /// An error with the outcome [`NotApplied`](crate::Outcome::NotApplied) is final, so a retry is safe.
    ///
    /// Only a [transactional reply handler](ConsumerBuilder::transactional_reply_handler) executes these requests, and
    /// none is sent before such a handler has served the topic. See [the outcomes](crate::guide::work_queues#outcomes).
    ///
    /// # Errors
    ///
    /// Fails like `requester`.
    pub fn transactional_requester(&self, topic: impl AsRef<str>) -> Result<Requester> {
        Requester::new(&self.context, topic.as_ref(), true, |context| {
            self.open_publisher(context)
        })
    }

    /// Returns the buffered publisher for a topic, creating it unless one is open.
    ///
    /// Uses the topic's entries in `buffered_publishers` and `topics`, or defaults.
    /// Blocks like [`publisher`](Self::publisher).
    ///
    /// If another thread is closing the topic's publisher or dropping its last handle, first waits up to 6 s for that
    /// to finish. This keeps the messages in order.
    ///
    /// # Errors
    ///
    /// Fails like `publisher`, if the sender thread cannot be spawned, or if the previous publisher is still closing.
    pub fn buffered(&self, topic: impl Into<String>) -> Result<BufferedPublisher> {
        let topic = topic.into();
        self.context.target.process().check()?;

        self.publishers.buffered.get_or_start(&topic, || {
            let settings = self.settings().buffered_publisher_for(&topic);
            let publish =
                PublishContext::new(&self.context, "streams-sender", AclRole::Publisher, &topic)?;
            BufferedPublisher::start(&self.context, publish, settings, &self.publishers.shutdown)
        })
    }

    /// Creates an outbox for a topic.
    ///
    /// Uses the topic's entry in `topics`, or defaults.
    /// Blocks like [`publisher`](Self::publisher).
    ///
    /// # Errors
    ///
    /// Fails like `publisher`, or if the topic has `stream_keys`. In a cluster, also fails if
    /// the topic has `co_locate_partitions = false`.
    pub fn outbox(&self, topic: impl Into<String>) -> Result<Outbox> {
        let publish = self.outbox_context(&topic.into())?;
        publish.check_transactions()?;
        Outbox::new(&self.context, publish)
    }

    /// Creates an event store for a topic. From then on, the topic keeps all messages, unless it has a
    /// [chosen limit](EventStore).
    ///
    /// Uses the topic's entry in `topics`, or defaults.
    /// Blocks like [`publisher`](Self::publisher).
    ///
    /// # Errors
    ///
    /// Fails like `publisher`, or if the topic has `stream_keys` or `co_locate_partitions = false`.
    pub fn event_store(&self, topic: impl Into<String>) -> Result<EventStore> {
        EventStore::new(&self.context, self.outbox_context(&topic.into())?)
    }

    fn outbox_context(&self, topic: &str) -> Result<PublishContext> {
        PublishContext::new(&self.context, "streams-outbox", AclRole::Outbox, topic)
    }

    /// Creates a [`Forwarder`], with which a [forwarding handler](ConsumerBuilder::forwarding_handler) publishes to the topic
    /// `target` without duplicates.
    ///
    /// Uses the topic's entry in `topics`, or defaults.
    /// Blocks like [`publisher`](Self::publisher).
    ///
    /// # Errors
    ///
    /// Fails like `publisher`, or if the topic is packed or has `stream_keys` or `co_locate_partitions = false`.
    pub fn forwarder(&self, target: impl Into<String>) -> Result<Forwarder> {
        Forwarder::new(
            &self.context,
            PublishContext::new(
                &self.context,
                "streams-forward",
                AclRole::Forwarder,
                &target.into(),
            )?,
        )
    }

    /// Creates a reader for the values that transactional handlers have committed to `state`.
    /// Blocks like [`publisher`](Self::publisher).
    pub fn state_reader<T: DeserializeOwned>(&self, state: KeyedState<T>) -> StateReader<T> {
        StateReader::new(&self.context, state)
    }

    /// Creates a reader for the latest message of single keys in a topic with `keep_latest`. It does not create the topic.
    /// Blocks like [`publisher`](Self::publisher).
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid.
    pub fn latest_reader(&self, topic: impl AsRef<str>) -> Result<LatestReader> {
        LatestReader::new(&self.context, topic.as_ref())
    }

    /// Creates an [`Idempotency`] store, which detects IDs that were already processed.
    ///
    /// `scope` is the namespace of the IDs, shared by all services on this server that use the same
    /// name.
    /// Blocks like [`publisher`](Self::publisher).
    ///
    /// # Errors
    ///
    /// Fails if `scope` is empty, has leading or trailing whitespace, or contains a brace or a control character.
    pub fn idempotency(&self, scope: impl AsRef<str>) -> Result<Idempotency> {
        let scope = scope.as_ref();
        check_scope(scope)?;
        Ok(Idempotency::new(&self.context, scope))
    }

    /// Returns the admin API, which inspects and modifies topics and consumers, including those of
    /// other processes (Cargo feature `admin`).
    #[cfg(feature = "admin")]
    pub fn admin(&self) -> Admin {
        Admin::new(&self.context)
    }

    /// Returns a builder for a consumer of `topic`, based on its entry in `consumers` or on
    /// defaults. The consumer needs a [name](ConsumerBuilder::name), from the builder or from the settings.
    pub fn consumer(&self, topic: impl Into<String>) -> ConsumerBuilder {
        ConsumerBuilder::for_topic(&self.consumers, topic.into())
    }

    /// Returns a builder for a [live reader](crate::guide::state#live-readers) of `topic`.
    ///
    /// It reads all partitions, from the moment that it starts or [after given IDs](ConsumerBuilder::start_after).
    /// It needs no name, stores nothing in Redis and does not keep messages from being trimmed. By default, a failed
    /// message is logged and skipped, and health is Degraded for 10 minutes.
    ///
    /// It waits for its topic instead of creating it, and must have the same `co_locate_partitions` and `format`. Only
    /// its own process can monitor it, as `reader-1`, `reader-2` and so on.
    pub fn reader(&self, topic: impl Into<String>) -> ConsumerBuilder {
        ConsumerBuilder::for_live_reader(&self.consumers, topic.into())
    }

    /// Stops all consumers in parallel, then flushes all buffered publishers. Unblocks [`wait`](Self::wait).
    ///
    /// Stop your own publishing threads first, because the flush covers only the messages that are already queued.
    /// Publishers keep working. A topic's delayed messages are published only while a handle for that topic exists,
    /// such as a publisher. Starting a consumer no longer waits for the server to become ready.
    ///
    /// Blocks for up to the longest `shutdown_timeout` of the consumers (default 10 s), plus 5 s for the flush and
    /// 1 s for trimming. While Redis is down, it can take that long; see [`Consumer::stop`](crate::Consumer::stop).
    ///
    /// # Errors
    ///
    /// Completes all steps, and then returns the first of these failures:
    ///
    /// - A buffered publisher has lost messages since the first call, or was dropped with unsent messages at any time.
    /// - A buffered publisher cannot store its queued messages in time. They stay queued, and
    ///   [`BufferedPublisher::close`] returns them.
    /// - A consumer has exceeded its `shutdown_timeout`, or its final commit has failed. Its messages are redelivered.
    /// - A consumer could not release its leases. Its partitions move as after a crash, once their calls or the process have ended.
    ///
    /// Consumers that were dropped before the call are not covered.
    ///
    /// A call from a handler cannot wait for its own consumer. Use the result of [`wait`](Self::wait) in that case.
    /// If handlers of two consumers call it, they wait for each other until `shutdown_timeout`.
    pub fn stop(&self) -> Result<()> {
        self.context.target.process().check()?;
        self.publishers.shutdown.begin();
        let stopped = self.consumers.set.stop();
        let flushed = self.publishers.shutdown.flush();
        self.context.topics.wait_for_trims();
        flushed.and(stopped)
    }

    /// Blocks until the process receives `SIGTERM` or `SIGINT`, [`stop`](Self::stop) is called, or a consumer fails under
    /// `on_error = "fail"`.
    ///
    /// Before it returns, the consumers are stopped and the buffered publishers are flushed.
    /// Keeps blocking even if the error policy has stopped every partition, or if consumers have stopped because
    /// their topic was recreated with another `co_locate_partitions`.
    ///
    /// # Signals
    ///
    /// Only a call **on the main thread** receives signals, and only on Linux. The first signal stops every `Streams` of
    /// the process, and later calls of `wait` stop their client at once. End the program when `wait` returns.
    /// A second signal ends the process immediately, unless it follows the first within 100 ms.
    ///
    /// A signal that the program handles, ignores or blocks when the call begins is left to the program, so **install
    /// your own handler first**. Any other still ends the process before and after the call.
    /// See [graceful shutdown](crate::guide::services#graceful-shutdown).
    ///
    /// # Errors
    ///
    /// Returns the failed consumer's error to every waiting thread, after all consumers have been
    /// stopped. Its [`source`](std::error::Error::source) is the handler's error, which can be downcast.
    /// If the handler returned an `anyhow::Error` or `eyre::Report`, search with
    /// [`Failure::downcast_ref`](crate::handler::Failure::downcast_ref). Otherwise fails like `stop`. After a signal,
    /// that includes the stops of the other clients.
    pub fn wait(&self) -> Result<()> {
        self.context.target.process().check()?;
        shutdown::wait(self)
    }

    fn downgrade(&self) -> WeakStreams {
        WeakStreams {
            consumers: Arc::downgrade(&self.consumers),
            publishers: Arc::clone(&self.publishers),
        }
    }
}

impl fmt::Debug for Streams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Streams")
            .field("endpoint", &self.context.target.endpoint())
            .field("instance", &self.context.instance)
            .finish_non_exhaustive()
    }
}

/// A reference that does not keep the client alive, for metrics, the HTTP endpoint and signals.
struct WeakStreams {
    consumers: Weak<ConsumerClient>,
    publishers: Arc<OpenPublishers>,
}

impl WeakStreams {
    fn upgrade(&self) -> Option<Streams> {
        let consumers = self.consumers.upgrade()?;
        Some(Streams {
            context: Arc::clone(&consumers.context),
            consumers,
            publishers: Arc::clone(&self.publishers),
        })
    }
}

/// Like [`Streams::open`], but treats a TCP server on loopback as if it were on another machine.
///
/// # Errors
///
/// As for [`Streams::open`].
#[cfg(feature = "testing")]
pub fn open_as_remote(settings: Settings) -> Result<Streams> {
    Streams::open_with(settings, |_| false)
}
