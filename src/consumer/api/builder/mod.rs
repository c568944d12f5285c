//! The consumer builder. This file has the handlers and hooks, `replies` the handlers of requests, and `settings` the setters.

mod replies;
mod settings;

use std::{fmt, sync::Arc};

use serde::de::DeserializeOwned;

use super::{handle::Consumer, polling::PollingConsumer};
use crate::{
    config::ConsumerSettings,
    consumer::{
        client::ConsumerClient,
        lane::{Handler, HandlerFactory, Hooks, RevokeCause},
        start,
    },
    error::{Error, ErrorKind, Result},
    handler::{
        Action, BatchHandler, DecodedTypes, Failure, HandlerResult, MessageHandler, decode_variant,
        typed_owned,
    },
    idempotency::{Forwarder, Outputs, forwarding_handler},
    message::{Batch, Json, Message, MessageType},
    metrics::gap::Gap,
    state::{HandlerTransaction, TransactionScope},
};

/// Configures and starts a consumer.
///
/// Created by [`Streams::consumer`](crate::Streams::consumer) or [`Streams::reader`](crate::Streams::reader).
/// Set one handler, then call [`start`](ConsumerBuilder::start).
///
/// Call each method that takes a function at most once. Starting fails after a second call, so that it cannot
/// silently replace the first.
///
/// # Examples
///
/// ```no_run
/// # use streamlane::Streams;
/// # fn main() -> Result<(), streamlane::Error> {
/// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
/// let consumer = streams
///     .consumer("orders")
///     .name("billing")
///     .batch_size(500)
///     .handler(|m| {
///         println!("received {}", m.id());
///         Ok(())
///     })
///     .start()?;
/// # drop(consumer); Ok(()) }
/// ```
#[must_use = "a consumer does nothing before `start`"]
pub struct ConsumerBuilder {
    client: Arc<ConsumerClient>,
    topic: String,
    name: Option<String>,
    is_live: bool,
    overrides: Vec<SettingsOverride>,
    hooks: Hooks,
    handler: Option<HandlerFactory>,
    /// The methods that were passed to [`Self::once`].
    called: Vec<&'static str>,
    /// Why starting must fail. A second function or filter looks like an addition, so it must not replace the first.
    conflict: Option<String>,
}

/// A builder option that overrides the loaded settings.
type SettingsOverride = Box<dyn FnOnce(ConsumerSettings) -> ConsumerSettings + Send>;

impl fmt::Debug for ConsumerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerBuilder")
            .field("topic", &self.topic)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl ConsumerBuilder {
    pub(crate) fn for_live_reader(client: &Arc<ConsumerClient>, topic: String) -> Self {
        Self {
            is_live: true,
            ..Self::for_topic(client, topic)
        }
    }

    pub(crate) fn for_topic(client: &Arc<ConsumerClient>, topic: String) -> Self {
        Self {
            client: Arc::clone(client),
            topic,
            name: None,
            is_live: false,
            overrides: Vec::new(),
            hooks: Hooks::default(),
            handler: None,
            called: Vec::new(),
            conflict: None,
        }
    }

    /// Sets a closure that receives one message at a time.
    ///
    /// All lanes call the same closure concurrently. For mutable state without a lock, use
    /// [`handler_factory`](Self::handler_factory), which creates a handler for each partition.
    ///
    /// `?` accepts any error, including `anyhow::Error`, so wrap a function with its own error type as
    /// `|message| Ok(audit(message)?)`. See [error handling](crate::guide::consuming#errors).
    ///
    /// `anyhow::bail!` does not convert its error, so it compiles only in such a function, and not in the closure.
    pub fn handler<F>(self, handle: F) -> Self
    where
        F: Fn(&Message<'_>) -> HandlerResult + Send + Sync + 'static,
    {
        let handle = Arc::new(handle);
        self.handler_factory(move |_| {
            let handle = Arc::clone(&handle);
            move |m: &Message<'_>| handle(m)
        })
    }

    /// Like [`handler`](Self::handler), but first decodes the JSON body into an owned value:
    /// `.json_handler(|order: Order, message| Ok(()))`.
    ///
    /// If the message does not have the [`MessageType`] of `T`, or decoding fails, the closure is not called and the error
    /// policy applies. Set a [`filter`](Self::filter) to skip other types, or use [`variant_handler`](Self::variant_handler)
    /// to handle several. [`Message::json`] decodes a body without checking the type.
    ///
    /// For values that borrow their strings, or for another codec, pass [`typed`](crate::handler::typed) to
    /// [`handler_factory`](Self::handler_factory).
    pub fn json_handler<T, F>(self, handle: F) -> Self
    where
        T: MessageType + DeserializeOwned + 'static,
        F: Fn(T, &Message<'_>) -> HandlerResult + Send + Sync + 'static,
    {
        let handle = Arc::new(handle);
        self.handler_factory(move |_| {
            let handle = Arc::clone(&handle);
            typed_owned(Json::default(), move |value, m| handle(value, m))
        })
    }

    /// Like [`json_handler`](Self::json_handler), for an enum whose variants name the message types. See
    /// [`Message::variant`] for the names, and the [tutorial](crate::guide::tutorial#define-the-messages) for an example.
    ///
    /// The error policy applies to a type that has no variant. If `E` is not such an enum, the first message blocks.
    pub fn variant_handler<E, F>(self, handle: F) -> Self
    where
        E: DeserializeOwned,
        F: Fn(E, &Message<'_>) -> HandlerResult + Send + Sync + 'static,
    {
        self.handler(move |m| handle(decode_variant(m)?, m))
            .decoding(Some(DecodedTypes::variants_of::<E>()))
    }

    /// Like [`handler`](Self::handler), but for batches.
    ///
    /// Only the messages that `handle` marks are processed, so it usually ends with [`Batch::done_all`]. See
    /// [`BatchHandler::handle`].
    pub fn batch_handler<F>(self, handle: F) -> Self
    where
        F: Fn(&Batch<'_>) -> HandlerResult + Send + Sync + 'static,
    {
        let handle = Arc::new(handle);
        self.batch_handler_factory(move |_| {
            let handle = Arc::clone(&handle);
            move |b: &Batch<'_>| handle(b)
        })
    }

    /// Sets a function that creates handlers which receive messages in batches.
    ///
    /// Each lane has its own handler. `make` is called on the lane's thread with the partition
    /// number, when the lane starts and after the handler panics. If `make` itself panics, the lane
    /// keeps its current handler, or restarts after one second if it has none. After a handler panics, `make` runs
    /// before that handler is dropped.
    ///
    /// Each worker of [`concurrency`](Self::concurrency), and a queue's lane for retries, also calls `make` for each
    /// partition that it receives a message from. A partition can then have several handlers.
    pub fn batch_handler_factory<F, B>(self, make: F) -> Self
    where
        F: Fn(u32) -> B + Send + Sync + 'static,
        B: BatchHandler + 'static,
    {
        self.with_handler(Arc::new(move |p| Handler::Batches(Box::new(make(p)))))
            .decoding(B::decoded_type().map(DecodedTypes::One))
    }

    /// Sets a function that creates handlers which receive one message at a time.
    ///
    /// See [`batch_handler_factory`](Self::batch_handler_factory) for `make`. A closure must annotate its argument type:
    /// `.handler_factory(|_partition| |m: &Message<'_>| Ok(()))`.
    pub fn handler_factory<F, M>(self, make: F) -> Self
    where
        F: Fn(u32) -> M + Send + Sync + 'static,
        M: MessageHandler + 'static,
    {
        self.with_handler(Arc::new(move |p| Handler::Messages(Box::new(make(p)))))
            .decoding(M::decoded_type().map(DecodedTypes::One))
    }

    /// Sets a handler whose state changes and outputs take effect exactly once. See [state](crate::guide::state) for
    /// an example, and [exactly once](crate::guide::state#limits-of-transactional-handlers) for the limits.
    ///
    /// In a cluster, the source and all keys and topics that the handler uses must share a slot. A hash tag in
    /// [`key_prefix`](crate::Settings::key_prefix) does that. On one server, the handler can use any keys and topics.
    ///
    /// All lanes call the closure concurrently, one message at a time. It can be called again for a message, but only
    /// one successful call takes effect.
    ///
    /// [`start`](Self::start) fails for a queue, and with `concurrency` or `Commit::Never`. It also
    /// fails if the topic is spread over a cluster, or if neither [`name`](Self::name) nor the settings name the consumer.
    ///
    /// Under a new name every retained message would take effect again. A consumer without progress therefore fails to
    /// start if another one has committed transactions on the topic, unless this program has started that one first.
    /// [Copy](crate::guide::changes#rename-a-consumer) the progress for a rename, or set [`start_from`](Self::start_from)
    /// for an additional consumer.
    ///
    /// All instances of the consumer must use a transactional handler.
    pub fn transactional_handler<F>(self, handle: F) -> Self
    where
        F: Fn(&Message<'_>, &mut HandlerTransaction<'_>) -> HandlerResult + Send + Sync + 'static,
    {
        let topic = self.topic.clone();
        let context = Arc::clone(&self.client.context);
        let shared = Arc::new((handle, context.keys.clone(), topic.clone()));
        let mut builder = self.with_handler(Arc::new(move |_| {
            let shared = Arc::clone(&shared);
            Handler::Transactional(Box::new(move |m, backend| {
                let (handle, keys, topic) = &*shared;
                let tx = HandlerTransaction::new(backend, keys, topic);
                handle(m, &mut tx.with_message_key(m.key().as_bytes()))
            }))
        }));
        builder.hooks.transactions = Some(TransactionScope { context, topic });
        builder
    }

    /// Sets a handler whose outputs are published once to the topic of `forwarder`, which can be on another server or in
    /// another cluster slot. See [forwarding](crate::guide::state#forwarding) for an example.
    ///
    /// When the closure returns `Ok`, all its outputs are published or none. Waiting messages share a request, up to 50 outputs
    /// or 128 KiB. Further calls start for up to 20 ms, and **a slow one delays the outputs of the earlier ones**. Each message
    /// has its own request with `commit = "message"`, `rate_limit` or `max_in_flight`, and if the consumer's `Streams` has
    /// [span hooks](crate::trace::SpanHooks).
    ///
    /// A request blocks the lane for one round trip.
    /// It times out after the target's `publish_timeout`, unless a [slow transfer](crate::guide::guarantees) is in progress.
    /// An error counts as the handler's if the message can have caused it. Otherwise the message waits. A call that
    /// fails or has seen a [cancellation](Message::check_cancelled) publishes nothing.
    ///
    /// All lanes call the closure concurrently. It can be called again for a message, but only the outputs of one call are
    /// published.
    ///
    /// [`start`](Self::start) fails for a queue, a live reader, and with `concurrency`. It also fails if neither
    /// [`name`](Self::name) nor the settings name the consumer, or if the consumer may have been
    /// [renamed](crate::guide::changes#rename-a-consumer): it has neither progress nor a `start_from`, and another consumer
    /// of its topic has forwarded to the same target. That check needs the target's server.
    pub fn forwarding_handler<F>(mut self, forwarder: Forwarder, handle: F) -> Self
    where
        F: Fn(&Message<'_>, &mut Outputs) -> HandlerResult + Send + Sync + 'static,
    {
        self.hooks.forwarder = Some(forwarder.clone());
        let handle = Arc::new(handle);
        self.with_handler(Arc::new(move |_| {
            Handler::Forwarding(forwarding_handler(forwarder.clone(), handle.clone()))
        }))
    }

    /// Starts a consumer without a handler, which the application [polls](crate::guide::consuming#polling) from its own loop.
    ///
    /// Blocks like [`start`](ConsumerBuilder::start). The partitions are not read until the first poll.
    ///
    /// # Errors
    ///
    /// Fails like `start`, and if a handler or `concurrency` is set.
    pub fn start_polling(mut self) -> Result<PollingConsumer> {
        let settings = self.take_settings()?;
        if self.handler.is_some() {
            let message = "a polling consumer never calls its handler; remove it, or call `start`";
            return Err(Error::new(ErrorKind::Config, "start", message));
        }

        if settings.concurrency.is_some() {
            let message =
                "concurrency has no effect on a polling consumer; remove it, or set a handler";
            return Err(Error::new(ErrorKind::Config, "start", message));
        }

        PollingConsumer::start(|handler| {
            start_consumer(&self.client, &settings, handler, self.hooks)
        })
    }

    fn with_handler(mut self, factory: HandlerFactory) -> Self {
        if self.handler.is_some() {
            let message = "the consumer has more than one handler; to handle several types, use one `variant_handler`";
            self.conflict = Some(message.into());
        }

        self.handler = Some(factory);
        self
    }

    /// Records the types against which the start checks the filter. Call it after the handler is set.
    fn decoding(mut self, types: Option<DecodedTypes>) -> Self {
        self.hooks.decoded_types = types;
        self
    }

    /// Records a call of `method`, and makes the start fail if it is not the first.
    fn once(&mut self, method: &'static str) {
        if self.called.contains(&method) {
            self.conflict = Some(format!(
                "the consumer has more than one `{method}`; combine them in one call"
            ));
        }
        self.called.push(method);
    }

    fn take_handler(&mut self) -> Result<HandlerFactory> {
        let message = "the consumer has no handler; set one, or call `start_polling`";
        let missing = || Error::new(ErrorKind::Config, "start", message);
        self.handler.take().ok_or_else(missing)
    }
}

/// Hooks.
impl ConsumerBuilder {
    /// Sets a function that chooses the [`Action`] for errors returned with a bare `?`.
    ///
    /// It runs on the lane or worker after a failure. If it returns `None` or panics, an error of this library
    /// [blocks the message](crate::guide::consuming#outages) unless the message can have caused it, and the error
    /// policy applies to all others. Return [`Action::ApplyPolicy`] to apply the policy to both.
    ///
    /// It is not called when a forward or a transaction waits, for example for a full topic.
    ///
    /// Check all error types in one function. Starting fails if this is called twice.
    ///
    /// # Examples
    ///
    /// [`Failure::is`] and [`Failure::downcast_ref`] search the whole chain of causes, including errors inside
    /// `anyhow::Error` and `eyre::Report`.
    ///
    /// ```no_run
    /// # use streamlane::{ Message, Streams};
    /// # use streamlane::handler::Action;
    /// # #[derive(Debug)] struct LedgerError;
    /// # impl std::fmt::Display for LedgerError {
    /// #     fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result { f.write_str("down") }
    /// # }
    /// # impl std::error::Error for LedgerError {}
    /// # fn post(_: &Message<'_>) -> Result<(), LedgerError> { Ok(()) }
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let consumer = streams
    ///     .consumer("orders")
    ///     .name("billing")
    ///     .classify(|e| e.is::<LedgerError>().then_some(Action::Block))
    ///     .handler(|message| Ok(post(message)?)) // waits while the ledger is down
    ///     .start()?;
    /// # drop(consumer); Ok(()) }
    /// ```
    pub fn classify<F>(mut self, classify: F) -> Self
    where
        F: Fn(&Failure) -> Option<Action> + Send + Sync + 'static,
    {
        self.once("classify");
        self.hooks.classify = Some(Arc::new(classify));
        self
    }

    /// Sets a hook that is called with a partition's number before this instance starts reading it. Use it to load
    /// the partition's state.
    ///
    /// It runs on the partition's lane, also for a polling consumer. If it panics, nothing is delivered and it is
    /// called again after one second. A `work_queue` has no assignments and refuses to start with this hook.
    pub fn on_assigned(mut self, f: impl Fn(u32) + Send + Sync + 'static) -> Self {
        self.once("on_assigned");
        self.hooks.rebalance.on_assigned = Some(Arc::new(f));
        self
    }

    /// Sets a hook that is called when this instance stops reading a partition, including at shutdown.
    ///
    /// It runs on the partition's lane, once for each assignment, after the last handler call or polled batch. With
    /// [`RevokeCause::Released`], the next owner waits for it as it does for a handler. A panic is logged. A
    /// `work_queue` refuses to start with this hook.
    ///
    /// A crash does not call it, so do not rely on it to store results.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use streamlane::{Streams, consumer::RevokeCause};
    ///
    /// fn main() -> streamlane::Result<()> {
    ///     let streams = Streams::connect("redis://127.0.0.1:6379")?;
    ///     let _consumer = streams
    ///         .consumer("orders")
    ///         .name("billing")
    ///         .on_assigned(|partition| println!("loading the cache of {partition}"))
    ///         .on_revoked(|partition, cause| match cause {
    ///             RevokeCause::Released => println!("saving the cache of {partition}"),
    ///             _ => println!("discarding the cache of {partition}"), // It may have a new owner.
    ///         })
    ///         .handler(|_order| Ok(()))
    ///         .start()?;
    ///
    ///     streams.wait()
    /// }
    /// ```
    pub fn on_revoked(mut self, f: impl Fn(u32, RevokeCause) + Send + Sync + 'static) -> Self {
        self.once("on_revoked");
        self.hooks.rebalance.on_revoked = Some(Arc::new(f));
        self
    }

    /// Sets a hook that is called for each [`Gap`], for example to raise an alert or recover the
    /// missing messages.
    ///
    /// The hook runs on the lane that detected the gap, before it continues reading. See
    /// [`GapCause`](crate::consumer::GapCause) for which gaps warrant an alert.
    ///
    /// Lanes check for gaps at startup, after connecting and every two seconds between reads. Queue
    /// members also check about once a second while they are blocked, and only one member reports
    /// each gap. An ordered consumer can report a gap again if it restarts before it commits a message
    /// that it has read after the report. If it has read past a gap, the report
    /// can be [delayed](crate::guide::guarantees#limits-of-detection).
    ///
    /// With `concurrency`, a message can be trimmed with its external body after it was read. Later messages of its key
    /// can then be handled before the hook runs, and a restart reports it again while an older message is unprocessed.
    ///
    /// A reader from `StartFrom::LatestPerKey` also calls the hook for a gap that it then heals, which is no loss.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use streamlane::Streams;
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let consumer = streams
    ///     .consumer("orders")
    ///     .name("billing")
    ///     .on_gap(|gap| eprintln!("{}[{}]: {gap}", gap.topic, gap.partition))
    ///     .handler(|_| Ok(()))
    ///     .start()?;
    /// # drop(consumer); Ok(()) }
    /// ```
    pub fn on_gap(mut self, f: impl Fn(&Gap) + Send + Sync + 'static) -> Self {
        self.once("on_gap");
        self.hooks.on_gap = Some(Arc::new(f));
        self
    }

    /// Sets a hook that is called once when the consumer fails under `on_error = "fail"`.
    ///
    /// It runs on a lane or worker after the stop was signalled, while other calls may still run. Progress may be
    /// uncommitted, so let another thread stop the consumer before the process exits.
    ///
    /// Without a hook, all consumers of the [`Streams`](crate::Streams) stop, [liveness](crate::health::Health::is_live) fails, and
    /// [`Streams::wait`](crate::Streams::wait) returns the error.
    pub fn on_fail(mut self, f: impl Fn(&Error) + Send + Sync + 'static) -> Self {
        self.once("on_fail");
        self.hooks.on_fail = Some(Arc::new(f));
        self
    }

    /// Applies the builder options to the base settings.
    fn take_settings(&mut self) -> Result<ConsumerSettings> {
        if let Some(message) = self.conflict.take() {
            return Err(Error::new(ErrorKind::Config, "start", message));
        }

        let mut settings = match (self.is_live, self.name.as_deref()) {
            (false, name) => self
                .client
                .context
                .settings
                .consumer_for(&self.topic, name)?,
            (true, None) => ConsumerSettings::live(&self.topic),
            (true, Some(name)) => ConsumerSettings::live(&self.topic).name(name),
        };
        for change in self.overrides.drain(..) {
            settings = change(settings);
        }
        Ok(settings)
    }
}

impl ConsumerBuilder {
    /// Starts the consumer, with one lane for each partition assigned to this instance.
    ///
    /// Creates the topic if needed, except for a live reader. Start positions are resolved and, unless `commit` is `never`,
    /// stored before this returns. The assignment changes later as instances join and leave.
    ///
    /// Blocks for a few round trips, or up to 60 s while the server is failing over or loading its
    /// dataset. Other connection failures are retried for `connect_timeout`.
    ///
    /// With `abortConnect=false` in the URL, it also waits 60 s for an unreachable server, and then fails.
    ///
    /// # Errors
    ///
    /// Fails if the consumer has no [name](Self::name), there is not exactly one handler, another function or the filter was
    /// set twice, the [filter](Self::filter) has a type that the handler cannot decode, the settings are invalid or do not
    /// match the existing topic, a consumer with this topic and name is already running in this process, or the server is
    /// unreachable. Returns
    /// [`ErrorKind::Stopped`] if [`Streams::stop`](crate::Streams::stop) is called during
    /// this call. If the lanes were already starting, it returns a stopped consumer instead.
    ///
    /// Unless [`start_from`](Self::start_from) is set, a consumer without stored progress also fails if messages of the
    /// topic were already trimmed, or if it is [transactional](Self::transactional_handler) or forwards, and may have been renamed.
    pub fn start(mut self) -> Result<Consumer> {
        let settings = self.take_settings()?;
        let handler = self.take_handler()?;
        start_consumer(&self.client, &settings, handler, self.hooks)
    }

    /// Validates the settings and prepares the consumer's lanes, without connecting.
    #[cfg(feature = "testing")]
    pub(crate) fn offline_resources(
        mut self,
        replies: Arc<dyn crate::request::ReplyBackend>,
    ) -> Result<crate::consumer::lane::LaneResources> {
        let settings = self.take_settings()?;
        let handler = self.take_handler()?;
        start::offline_resources(&self.client, &settings, handler, self.hooks, replies)
    }
}

fn start_consumer(
    client: &Arc<ConsumerClient>,
    settings: &ConsumerSettings,
    handler: HandlerFactory,
    hooks: Hooks,
) -> Result<Consumer> {
    let new_handle = |supervisor| Consumer::new(supervisor, Arc::clone(client));
    start::start(client, settings, handler, hooks, new_handle)
}
