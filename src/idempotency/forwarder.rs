//! Effectively-once forwarding from an ordered source to a topic.

use std::{
    borrow::Cow,
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use redis::Value;

use crate::{
    base::{Deadline, LogThrottle, clock, log},
    error::{Error, ErrorKind, Outcome, Result},
    message::{ForwardCall, ForwardLog, Message},
    net::{
        Pool, Repeat, Target, retry_write,
        scripts::{EvalMode, FORWARD, with_eval_fallback},
    },
    publisher::{
        CallSlot, CallSlots, EncodeBuffers, Encoder, FirstWait, MAX_CONCURRENT_CALLS,
        PublishContext, Record, SlotGuard, TopicConnection, check_marker, check_ttl,
        exchange_write, not_durable, protocol_error, release_if_large,
    },
    services::{Context, SetUp},
    state::Reply,
    wire::{Keys, StreamId, resp},
};

/// Forwards messages from ordered sources to a topic without duplicates.
///
/// A source message is forwarded once, even if it is redelivered or delivered to two instances.
/// Created by [`Streams::forwarder`](crate::Streams::forwarder).
///
/// The forwarder stores a *high-water mark* per source (the last forwarded position) and an
/// expiring *dedupe marker* per message. One script writes both with the published messages, so a
/// client crash cannot separate them. The mark detects duplicates of any age. The marker distinguishes
/// them from messages that are out of order. With your own [dedupe ID](SourcePosition::dedupe_id), it also
/// detects a message that reappears at a new position.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use streamlane::{Record, Streams, idempotency::SourcePosition};
///
/// # let server = streamlane::testing::PrivateServer::start()?;
/// # let streams = Streams::connect(server.url())?;
/// # let orders = streams.publisher("orders")?;
/// # for n in 0..50 { orders.publish(format!("customer-{}", n % 10), "OrderPlaced", "tea")?; }
/// let shipping = streams.forwarder("shipping")?;
/// let consumer = streams
///     .consumer("orders")
///     .name("to-shipping")
///     .handler(move |m| {
///         let out = [Record::new("Ship", m.body()).key(m.key().as_bytes())];
///         shipping.forward(&SourcePosition::from_message(m), &out)?;
///         Ok(())
///     })
///     .start()?;
/// # // Every order is forwarded once, even though the reset redelivers it.
/// # let timeout = std::time::Duration::from_secs(30);
/// # let forwarded = || streams.admin().recent("shipping", 200).map_or(0, |all| all.len());
/// # let handled = || consumer.partitions().iter().map(|p| p.handled).sum::<u64>();
/// # assert!(streamlane::testing::eventually(timeout, || handled() == 50));
/// # let start = streamlane::admin::reset::ResetTo::Start;
/// # streams.admin().reset("orders", "to-shipping", start).force().repeat().apply()?;
/// # assert!(streamlane::testing::eventually(timeout, || handled() == 100));
/// # assert_eq!(forwarded(), 50);
/// # Ok(()) }
/// ```
///
/// Large bodies follow the target topic's `claim_check_above` and `claim_check_ttl` settings, regardless
/// of the source.
///
/// Cloning is cheap. Clones run [up to 64 calls](crate::guide::publishing#sharing-a-handle) at the same time.
/// Marks and markers are compatible with other RedisEvents clients.
#[derive(Clone)]
pub struct Forwarder {
    shared: Arc<ForwarderShared>,
    /// Key of the hash of high-water marks.
    marks_key: String,
    marker_ttl: Duration,
}

struct ForwarderShared {
    context: Arc<PublishContext>,
    /// Key of the hash of the first source ID of each consumer. Like the markers, it is shared by all forwarder names.
    sources_key: String,
    /// The same for all forwarders to this topic that use the same address.
    target_id: Arc<str>,
    pool: Arc<Pool>,
    slots: CallSlots<ForwardState>,
    log_throttle: Mutex<LogThrottle>,
}

impl SetUp for ForwarderShared {
    fn target(&self) -> &Arc<Target> {
        &self.context.target
    }

    fn topic(&self) -> Option<&str> {
        Some(&self.context.topic.name)
    }

    fn set_up(self: Arc<Self>, deadline: Deadline) -> Result<()> {
        let encoder = TopicConnection::set_up_pooled(&self.context, &self.pool, deadline)?;
        encoder.require_plain("forwarders")
    }
}

impl ForwarderShared {
    fn acquire(&self, deadline: Deadline) -> Result<SlotGuard<'_, ForwardState>> {
        self.slots.acquire(deadline, || ForwardState {
            connection: TopicConnection::pooled(&self.context, &self.pool),
            out: Vec::new(),
            encode_buffers: EncodeBuffers::default(),
            has_lost_reply: false,
        })
    }
}

struct ForwardState {
    connection: TopicConnection,
    out: Vec<u8>,
    encode_buffers: EncodeBuffers,
    /// Whether an attempt of the current call may have taken effect.
    has_lost_reply: bool,
}

/// The origin of a forwarded message: a source name, a position and a dedupe ID.
///
/// The source must be ordered, because no position at or below the high-water mark is forwarded.
/// Messages from a [work queue](crate::config::Delivery) or a consumer with `concurrency` can
/// arrive out of order and are rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SourcePosition<'a> {
    name: Cow<'a, str>,
    position: StreamId,
    dedupe_id: Cow<'a, [u8]>,
    has_custom_dedupe_id: bool,
    kind: SourceKind,
    part: usize,
    /// Shared by all positions of one handler call, or else by the clones of this value.
    log: ForwardLog,
    /// Whether a redelivery has another log. A caller without a handler may reuse its position instead.
    is_of_handler_call: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum SourceKind {
    /// The caller guarantees the order and a unique name.
    Custom,
    /// An ordered consumer. `name` is `<topic>/<consumer>`, and the same for all partitions and replays.
    Consumer { name: String, source_id: u64 },
    /// A queue, or a consumer with `concurrency`.
    Unordered,
    /// The topic's source ID is unknown.
    Unidentified,
}

impl<'a> SourcePosition<'a> {
    /// Creates a source position from a message read by an ordered consumer.
    ///
    /// The source is identified by the topic, the partition, the consumer's name and the topic's *source ID*, a random
    /// number in its metadata. Topics of the same name on two servers are therefore separate sources, and so is a topic
    /// that was deleted and recreated. A topic that was moved or restored remains the same source, and so does a copy:
    /// see [changing a running service](crate::guide::changes#clone-a-site).
    ///
    /// The position is the message ID. A [replayed](Message::replay_id) dead letter has the same dedupe ID as the
    /// original, and the replay ID as its position in a separate source.
    ///
    /// A live reader has no stable name, so it must use [`from_message_named`](Self::from_message_named) instead.
    pub fn from_message(message: &Message<'_>) -> SourcePosition<'static> {
        Self::from_message_as(message, message.consumer())
    }

    /// Like [`from_message`](Self::from_message), but as if `consumer` had read the message.
    ///
    /// Pass the original name after you rename a consumer, so that it remains the same source.
    pub fn from_message_as(message: &Message<'_>, consumer: &str) -> SourcePosition<'static> {
        let topic = message.topic();
        let partition = message.partition();
        let name = format!("{topic}:{partition}/{consumer}");
        let mut source = Self::from_message_named(message, name);
        source.kind = match message.source_id() {
            _ if source.kind == SourceKind::Unordered => SourceKind::Unordered,
            None => SourceKind::Unidentified,
            Some(source_id) => SourceKind::Consumer {
                name: Keys::forward_source(topic, consumer),
                source_id,
            },
        };
        source
    }

    /// Like [`from_message`](Self::from_message), but the source is identified only by `name`, as with
    /// [`in_order`](Self::in_order). Each partition needs its own name.
    ///
    /// When you replace a `RedisEvents` forwarder, pass the `source` string it used, and keep its forwarder name and
    /// [dedupe IDs](Self::dedupe_id). `from_message` uses a different name, which has no high-water mark yet, so a
    /// replay would forward every message again.
    pub fn from_message_named(
        message: &Message<'_>,
        name: impl Into<String>,
    ) -> SourcePosition<'static> {
        let mut source = SourcePosition::in_order(name.into(), message.id());
        source.log = message.forward_log();
        source.is_of_handler_call = true;
        if !message.is_in_order() {
            source.kind = SourceKind::Unordered;
        }

        if let Some(id) = message.replay_id() {
            source.name = format!("replays/{}", source.name).into();
            source.position = id;
        }
        source
    }

    /// Creates a position in a custom source whose order the caller guarantees.
    ///
    /// `name` must be unique among the target topic's sources. The dedupe ID is
    /// `<name>:<position>`.
    ///
    /// **Create one value for each source message.** Forwarding it again with other records fails. A new value with the same
    /// position counts as a redelivery, and so do the same records. In a handler, use
    /// [`from_message_named`](Self::from_message_named), which detects every second call.
    pub fn in_order(name: impl Into<Cow<'a, str>>, position: StreamId) -> Self {
        let name = name.into();
        Self {
            dedupe_id: format!("{name}:{position}").into_bytes().into(),
            name,
            position,
            has_custom_dedupe_id: false,
            kind: SourceKind::Custom,
            part: 0,
            log: ForwardLog::default(),
            is_of_handler_call: false,
        }
    }

    /// Numbers one of several calls of [`Forwarder::forward`] for the same source message. Default: 0.
    ///
    /// Each part is forwarded once, so a redelivery forwards only the missing parts. **It must give each item the same
    /// index**, which iterating over a `HashMap` does not. Count from 0, because each index has a permanent high-water mark.
    ///
    /// ```
    /// # use streamlane::{HandlerResult, Message, Record, idempotency::{Forwarder, SourcePosition}};
    /// fn ship(order: &Message<'_>, shipping: &Forwarder) -> HandlerResult {
    ///     for (i, item) in order.json::<Vec<String>>()?.iter().enumerate() {
    ///         let source = SourcePosition::from_message(order).part(i);
    ///         shipping.forward(&source, &[Record::new("Ship", item)])?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    #[must_use]
    pub fn part(mut self, index: usize) -> Self {
        self.part = index;
        self
    }

    /// Returns the position as Redis stores it. Each part after the first is a separate source.
    fn resolve_part(&self) -> Cow<'_, Self> {
        // Part 0 shares the mark of an unnumbered call, so numbering the calls later does not repeat the first.
        if self.part == 0 {
            return Cow::Borrowed(self);
        }

        let prefix = format!("parts/{}/", self.part);
        Cow::Owned(Self {
            name: format!("{prefix}{}", self.name).into(),
            dedupe_id: [prefix.as_bytes(), &self.dedupe_id].concat().into(),
            ..self.clone()
        })
    }

    /// Sets a dedupe ID (1 to 1024 bytes) that is independent of the position, such as an event ID.
    ///
    /// All sources of a target topic share one ID namespace, as does the
    /// [`Streams::idempotency`](crate::Streams::idempotency) scope named after that topic.
    #[must_use]
    pub fn dedupe_id(mut self, id: impl Into<Cow<'a, [u8]>>) -> Self {
        self.dedupe_id = id.into();
        self.has_custom_dedupe_id = true;
        self
    }

    /// Returns the dedupe ID that applies if a topic with another source ID has used the name first.
    fn qualified_dedupe_id(&self) -> Cow<'_, [u8]> {
        let mut id = Cow::Borrowed(&*self.dedupe_id);
        if let SourceKind::Consumer { source_id, .. } = self.kind
            && !self.has_custom_dedupe_id
        {
            id.to_mut().push(b'@');
            id.to_mut()
                .extend(itoa::Buffer::new().format(source_id).bytes());
        }
        id
    }
}

/// The result of [`Forwarder::forward`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ForwardResult {
    /// The messages were published. Contains their IDs in order.
    Forwarded(Vec<StreamId>),
    /// The source message is a duplicate, and nothing was published. The high-water mark was
    /// advanced if it was below this position.
    ///
    /// After a lost reply, the first attempt of the same call may have published the messages.
    AlreadyForwarded,
}

/// The reply of the script.
#[derive(PartialEq, Eq, Debug)]
enum ScriptReply {
    Done(ForwardResult),
    /// The position is below the high-water mark, and has no dedupe marker.
    Behind {
        mark: StreamId,
    },
}

const DEFAULT_MARKER_TTL: Duration = Duration::from_hours(7 * 24);

const DEFAULT_NAME: &str = "forward";

impl Forwarder {
    pub(crate) fn new(client: &Context, context: PublishContext) -> Result<Self> {
        if !context.topic.settings.co_locate_partitions {
            let description = format!(
                "topic {:?} has co_locate_partitions false, but forwarding requires all \
                 partitions in one slot; use a co-located topic",
                context.topic.name
            );
            return Err(Error::config(description));
        }

        let topic = &context.topic;
        if let Some(format) = topic.settings.format {
            format.require_plain(&topic.name, "forwarders")?;
        }

        let sources_key = topic.keys.forward_sources(&topic.name);
        let target = &context.target;
        let target_id = format!(
            "{} {} {sources_key}",
            target.endpoint(),
            target.options().db
        );
        let context = Arc::new(context);
        let forwarder = Self {
            marks_key: marks_key(&context, DEFAULT_NAME),
            marker_ttl: DEFAULT_MARKER_TTL,
            shared: Arc::new(ForwarderShared {
                sources_key,
                target_id: target_id.into(),
                pool: client.new_handle_pool(&context.client_name),
                slots: CallSlots::new(MAX_CONCURRENT_CALLS),
                log_throttle: Mutex::default(),
                context,
            }),
        };
        client.setups.set_up(&forwarder.shared)?;
        Ok(forwarder)
    }

    /// Sets the name under which high-water marks are stored. Default: `forward`.
    ///
    /// Independent forwarders between the same source and topic need different names and different
    /// [dedupe IDs](SourcePosition::dedupe_id).
    ///
    /// # Errors
    ///
    /// Fails if the name is blank.
    pub fn name(mut self, name: impl AsRef<str>) -> Result<Self> {
        let name = name.as_ref();
        if name.trim().is_empty() {
            return Err(Error::config("the name of a forwarder is blank"));
        }
        self.marks_key = marks_key(&self.shared.context, name);
        Ok(self)
    }

    /// Sets the TTL of dedupe markers, rounded up to milliseconds. Default: 7 days.
    ///
    /// It should exceed the time in which a message can reappear at another position, and twice the longest lag of a source.
    ///
    /// # Errors
    ///
    /// Fails if `ttl` is less than 1 ms or more than 100 years.
    pub fn marker_ttl(mut self, ttl: Duration) -> Result<Self> {
        check_ttl("forward", ttl)?;
        self.marker_ttl = ttl;
        Ok(self)
    }

    /// Returns the name of the target topic.
    pub fn topic(&self) -> &str {
        &self.shared.context.topic.name
    }

    /// Publishes the messages derived from one source message, unless it was already forwarded.
    ///
    /// The messages, high-water mark and marker are written together or not at all. Keys, headers
    /// and partitions are used as given.
    ///
    /// **Pass all messages in one call**, or give each call its own [`part`](SourcePosition::part).
    ///
    /// Blocks for one round trip, at most `publish_timeout` (default 5 s). After a lost reply, the call is repeated on a
    /// new connection, and returns [`ForwardResult::AlreadyForwarded`] if its first attempt has taken effect.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::OutOfOrder`] if the position is below the high-water mark and has no dedupe marker. Return
    /// that error from the handler with `?`: the default policy stores a dead letter, and replaying it forwards the
    /// message. A position that is older than half of the [marker TTL](Self::marker_ttl) counts as already forwarded
    /// instead, with a warning. A position that is [not a time](StreamId::checked_timestamp) never counts as old.
    ///
    /// Returns [`ErrorKind::Argument`] if `messages` is empty, or the source's name or dedupe ID is blank. Returns
    /// [`ErrorKind::Config`] if the source is a queue, a consumer with `concurrency` or a live reader.
    ///
    /// Also returns [`ErrorKind::Config`] for a second call with the same source message, part and topic in one handler
    /// call. With `?`, that blocks the partition. Numbering the calls then forwards the rest of the message.
    ///
    /// Otherwise fails like [`Publisher::publish`](crate::Publisher::publish). The call is safe to retry after any
    /// error.
    pub fn forward(
        &self,
        source: &SourcePosition<'_>,
        messages: &[Record<'_>],
    ) -> Result<ForwardResult> {
        let context = &*self.shared.context;
        let deadline = Deadline::after(context.timeout);
        let result = self.check(source, messages).and_then(|()| {
            self.run_once(&source.resolve_part(), messages, |source| {
                let mut state = self.shared.acquire(deadline)?;
                let forward = || state.forward(self, source, messages, deadline);
                let mut result = retry_write(&context.target, deadline, forward);
                // The rejection of a later attempt does not show that the earlier one had no effect.
                if state.has_lost_reply {
                    result = result.map_err(|e| e.with_outcome(Outcome::Unknown));
                }
                state.connection.mark_idle();
                release_if_large(&mut state.out);
                result
            })
        });
        if let Err(e) = &result {
            for _ in messages {
                context.counts.count_failure(e);
            }
        }

        result.map_err(|e| {
            let description = format!(
                "{} (source {} at {})",
                e.reason(),
                source.name,
                source.position
            );

            let e = match e.key() {
                Some(_) => e,
                None => e.with_key(&self.marks_key),
            };

            context
                .target
                .add_context(e.with_reason(description).with_operation("forward"))
        })
    }

    fn check(&self, source: &SourcePosition<'_>, messages: &[Record<'_>]) -> Result<()> {
        let refused = |reason| Err(Error::new(ErrorKind::Argument, "forward", reason));
        if messages.is_empty() {
            return refused("no messages to forward; skip the source message instead");
        }

        if source.kind == SourceKind::Unordered {
            return Err(Error::config(
                "cannot forward from a queue (delivery work_queue or leased_queue) or with \
                 concurrency, because messages can arrive out of order; use delivery ordered \
                 without concurrency, or publish with a dedupe id",
            ));
        }

        if source.kind == SourceKind::Unidentified {
            return Err(Error::config(
                "the source has no ID, because it is a live reader or may not write its topic's \
                 metadata; name it with SourcePosition::from_message_named",
            ));
        }

        if source.name.trim().is_empty() {
            return refused("the name of the source is blank");
        }
        check_marker("forward", &source.dedupe_id, self.marker_ttl)
    }

    /// Runs `forward`, unless Redis would mistake it for a redelivery of an earlier call.
    fn run_once(
        &self,
        source: &SourcePosition<'_>,
        messages: &[Record<'_>],
        forward: impl FnOnce(&SourcePosition<'_>) -> Result<ForwardResult>,
    ) -> Result<ForwardResult> {
        let call = ForwardCall {
            target: Arc::clone(&self.shared.target_id),
            mark: (self.marks_key.clone(), source.name.to_string()),
            dedupe_id: source.dedupe_id.to_vec(),
            records: messages.len(),
            contents: (!source.is_of_handler_call).then(|| hash_records(messages)),
        };
        let is_new = source.log.add(source.position, &call).map_err(|records| {
            Error::config(format!(
                "second call for one source message: only the {records} record(s) of the first call are \
                 forwarded; number the calls from 0 with SourcePosition::part, and a redelivery forwards \
                 the rest (merging the calls would not)"
            ))
        })?;

        let result = forward(source);
        // A failed call may be retried. A failed repetition must not remove the record of the original call.
        if is_new && result.is_err() {
            source.log.remove(source.position, &call);
        }
        result
    }

    /// Decides about a position that is below the mark and has no marker.
    ///
    /// A marker is written after its message, so that of a recent message cannot have expired. Half of the TTL is a
    /// margin for clock skew.
    #[cold]
    fn resolve_behind(&self, source: &SourcePosition<'_>, mark: StreamId) -> Result<ForwardResult> {
        let stored_at = source.position.checked_timestamp();
        let age = stored_at.and_then(|time| clock::wall().duration_since(time).ok());
        if age.is_none_or(|age| age < self.marker_ttl / 2) {
            let reason = format!(
                "the message was not forwarded, because its source has already reached {mark}; \
                 check that the source is ordered and is not a clone of another"
            );
            return Err(Error::new(ErrorKind::OutOfOrder, "forward", reason));
        }

        log::warn_throttled!(
            self.shared.log_throttle.lock(),
            "an old message is below the high-water mark and counts as forwarded, although it has no dedupe \
             marker (event=forward_assumed_duplicate topic={} source={} id={} mark={mark}); \
             unless this is a replay, check for a cloned or unordered source{suppressed}",
            self.topic(),
            source.name,
            source.position
        );
        Ok(ForwardResult::AlreadyForwarded)
    }
}

fn hash_records(records: &[Record<'_>]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for r in records {
        (&r.message_type, &r.key, r.partition, r.body()).hash(&mut hasher);
    }
    hasher.finish()
}

fn marks_key(context: &PublishContext, name: &str) -> String {
    context
        .topic
        .keys
        .state(&context.topic.name, &format!("{name}:high-water"))
}

impl CallSlot for ForwardState {
    fn check_out(&mut self) {
        self.has_lost_reply = false;
        self.connection.check_out();
    }

    fn check_in(&mut self) {
        self.connection.check_in();
    }
}

impl ForwardState {
    fn forward(
        &mut self,
        forwarder: &Forwarder,
        source: &SourcePosition<'_>,
        messages: &[Record<'_>],
        deadline: Deadline,
    ) -> Result<ForwardResult> {
        let context = &forwarder.shared.context;
        // Validate every message before connecting.
        for m in messages {
            context.entry(m, &mut self.encode_buffers)?;
        }

        let encoder = self.connection.ensure_ready(deadline)?;
        let partitions = messages
            .iter()
            .map(|m| encoder.route(m, || encoder.next_partition()))
            .collect::<Result<Vec<_>>>()?;
        encoder.admit_all(&partitions, deadline)?;

        let mut wait = FirstWait::default();
        let reply = with_eval_fallback(|mode| {
            self.encode(forwarder, &encoder, mode, source, messages, &partitions)?;
            let reply = self.exchange(deadline);
            wait = self.connection.read_wait(deadline);
            reply
        });
        encoder.debit_all(&partitions, messages);

        let result = match parse_reply(reply?, messages.len())? {
            ScriptReply::Done(result) => result,
            ScriptReply::Behind { mark } => forwarder.resolve_behind(source, mark)?,
        };
        for (i, p) in partitions.iter().enumerate() {
            match &result {
                ForwardResult::Forwarded(ids) => encoder.count_stored(*p, ids[i]),
                ForwardResult::AlreadyForwarded => encoder.count_repeated(),
            }
        }

        let (ids, repeated_in) = match &result {
            ForwardResult::Forwarded(ids) => (&ids[..], None),
            ForwardResult::AlreadyForwarded => (&[][..], Some(partitions[0])),
        };
        self.connection
            .confirm(wait, repeated_in, deadline)
            .map_err(|e| not_durable(&e, ids, None))?;

        for (partition, id) in partitions.iter().zip(ids) {
            encoder.record_durable(*partition, *id);
        }
        Ok(result)
    }

    fn encode(
        &mut self,
        forwarder: &Forwarder,
        encoder: &Encoder,
        mode: EvalMode,
        source: &SourcePosition<'_>,
        messages: &[Record<'_>],
        partitions: &[u32],
    ) -> Result<()> {
        encoder.require_plain("forwarders")?;
        let context = &forwarder.shared.context;
        let mut appends = Vec::new();
        let mut payloads = Vec::new();
        let mut args = 7;
        for (number, (m, p)) in (1..).zip(messages.iter().zip(partitions)) {
            let entry = context.entry(m, &mut self.encode_buffers)?;
            let payload = encoder.claim_check().payload(entry.body, *p);
            let count = encoder.script_arg_count(&entry);
            resp::arg_number(&mut appends, count as u64);
            encoder.script_args(&mut appends, &entry, payload.as_ref());
            payloads.extend(payload.map(|payload| (payload, number, m.body())));
            args += 1 + count;
        }

        let out = &mut self.out;
        out.clear();
        let keys = 4 + 2 * payloads.len() + messages.len();
        FORWARD.begin(out, mode, keys, args + 2 * payloads.len());

        // The keys of the script.
        resp::arg(out, forwarder.marks_key.as_bytes());
        resp::arg(out, forwarder.shared.sources_key.as_bytes());
        let prefix = context.topic.keys.idempotency_prefix(&context.topic.name);
        resp::arg_joined(out, prefix.as_bytes(), &source.dedupe_id);
        resp::arg_joined(out, prefix.as_bytes(), &source.qualified_dedupe_id());
        for (payload, ..) in &payloads {
            payload.encode_keys(out);
        }
        for p in partitions {
            resp::arg(out, encoder.stream(*p));
        }

        // Its other arguments.
        resp::arg(out, source.name.as_bytes());
        resp::arg(out, source.position.to_string().as_bytes());
        if let SourceKind::Consumer { name, source_id } = &source.kind {
            resp::arg(out, name.as_bytes());
            resp::arg_number(out, *source_id);
        } else {
            resp::arg(out, b"");
            resp::arg(out, b"");
        }
        resp::arg_number(out, clock::ceil_ms(forwarder.marker_ttl));
        resp::arg_number(out, payloads.len() as u64);
        resp::arg_number(out, encoder.claim_check().ttl_ms());
        for (_, number, body) in payloads {
            resp::arg_number(out, number);
            resp::arg(out, body);
        }
        out.extend_from_slice(&appends);
        Ok(())
    }

    /// Sends the buffered command and reads its reply. The mark makes it safe to repeat.
    fn exchange(&mut self, deadline: Deadline) -> Result<Value> {
        self.connection.ensure_ready(deadline)?;
        let has_wait = self.connection.append_wait(&mut self.out, deadline);
        self.connection.request(Repeat::Always, deadline, |c, by| {
            let replies = exchange_write(c, &self.out, 1, has_wait, by);
            self.has_lost_reply |= matches!(&replies, Err(e) if e.outcome() == Outcome::Unknown);
            replies?.remove(0)
        })
    }
}

fn parse_reply(reply: Value, messages: usize) -> Result<ScriptReply> {
    let reply = Reply::from_value(reply);
    let id = |item: &Reply| StreamId::parse(item.text()?);
    let parse = || {
        let (status, rest) = reply.items().split_first()?;
        Some(match (status.text()?, rest) {
            (b"forwarded", _) if rest.len() == messages => {
                let ids = rest.iter().map(id).collect::<Option<_>>()?;
                ScriptReply::Done(ForwardResult::Forwarded(ids))
            }
            (b"already", []) => ScriptReply::Done(ForwardResult::AlreadyForwarded),
            (b"behind", [mark]) => ScriptReply::Behind { mark: id(mark)? },
            _ => return None,
        })
    };
    parse().ok_or_else(|| protocol_error("forward", "unexpected reply from the forward script"))
}

impl fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Forwarder")
            .field("topic", &self.topic())
            .field("marks", &self.marks_key)
            .field("endpoint", &self.shared.context.target.endpoint())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(words: &[&str]) -> Value {
        let bulk = |w: &&str| Value::BulkString(w.as_bytes().to_vec());
        Value::Array(words.iter().map(bulk).collect())
    }

    #[test]
    fn valid_script_replies_are_parsed() {
        let id = |ms| StreamId::new(ms, 0);
        for (reply, messages, result) in [
            (
                texts(&["forwarded", "1-0"]),
                1,
                ScriptReply::Done(ForwardResult::Forwarded(vec![id(1)])),
            ),
            (
                texts(&["forwarded", "1-0", "2-0"]),
                2,
                ScriptReply::Done(ForwardResult::Forwarded(vec![id(1), id(2)])),
            ),
            (
                texts(&["already"]),
                2,
                ScriptReply::Done(ForwardResult::AlreadyForwarded),
            ),
            (
                texts(&["behind", "9-0"]),
                1,
                ScriptReply::Behind { mark: id(9) },
            ),
            // Other clients may write leading zeros.
            (
                texts(&["behind", "009-00"]),
                1,
                ScriptReply::Behind { mark: id(9) },
            ),
        ] {
            assert_eq!(parse_reply(reply, messages).unwrap(), result);
        }
    }

    #[test]
    fn invalid_script_reply_has_unknown_outcome() {
        for reply in [
            Value::Nil,
            Value::Okay,
            texts(&[]),
            texts(&["forwarded"]),
            texts(&["forwarded", "1-0", "2-0"]),
            texts(&["forwarded", "one"]),
            texts(&["already", "1-0"]),
            texts(&["behind"]),
            texts(&["behind", "x"]),
            texts(&["other"]),
            Value::Array(vec![Value::Int(1)]),
        ] {
            let e = parse_reply(reply.clone(), 1).unwrap_err();
            let kind = (e.kind(), e.outcome());
            assert_eq!(kind, (ErrorKind::Protocol, Outcome::Unknown), "{reply:?}");
        }
    }

    #[test]
    fn dedupe_id_defaults_to_name_and_position() {
        let source = SourcePosition::in_order("orders:3", StreamId::new(7, 1));
        assert_eq!(&*source.dedupe_id, b"orders:3:7-1");
        let event = source.dedupe_id(&b"event"[..]);
        assert_eq!(
            (&*event.name, &*event.dedupe_id),
            ("orders:3", &b"event"[..])
        );
    }
}
