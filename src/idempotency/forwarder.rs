//! Effectively-once forwarding from an ordered source to a topic.

use std::{fmt, mem, sync::Arc, time::Duration};

use redis::Value;

use super::{
    outputs::Outputs,
    source::{MarkerId, SourceNames, SourcePosition},
};
use crate::{
    base::{Deadline, LogThrottle, clock, lock::Mutex, log},
    client::Context,
    error::{Error, ErrorKind, Outcome, Result},
    handler::{Failure, HandlerResult},
    message::Message,
    metrics::PublishCounter,
    net::{
        Repeat, commands, retry_write,
        scripts::{EvalMode, with_eval_fallback},
    },
    publisher::{
        APPEND_ARGS, AtomicWriter, AtomicWriters, Encoder, FORWARD, PublishContext, Record,
        RoutedMessage, check_marker, check_ttl, encode_script_entry, error_of, exchange_write,
        protocol_error,
    },
    state::Reply,
    wire::{Keys, StreamId, resp},
};

/// The target topic of a [forwarding handler](crate::consumer::ConsumerBuilder::forwarding_handler).
///
/// A source message is forwarded once, even if it is redelivered or delivered to two instances.
/// Created by [`Streams::forwarder`](crate::Streams::forwarder).
///
/// The forwarder stores a *high-water mark* per source (the last forwarded position) and an
/// expiring *dedupe marker* per message. One script writes both with the published messages, so a
/// client crash cannot separate them. The mark detects duplicates of any age. The marker distinguishes
/// them from messages that are out of order.
///
/// A source is identified by its topic, partition and consumer name, and by a random *source ID* in the topic's metadata.
/// Topics of the same name on two servers are therefore separate sources, and so is a topic that was deleted and recreated.
/// A topic that was moved or restored remains the same source, and so does [a copy](crate::guide::changes#clone-a-site).
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use streamlane::{Record, Streams};
///
/// # let server = streamlane::testing::PrivateServer::start()?;
/// # let streams = Streams::connect(server.url())?;
/// # let orders = streams.publisher("orders")?;
/// # for n in 0..50 { orders.publish(format!("customer-{}", n % 10), "OrderPlaced", "tea")?; }
/// let shipping = streams.forwarder("shipping")?;
/// let consumer = streams
///     .consumer("orders")
///     .name("to-shipping")
///     .forwarding_handler(shipping, |m, out| {
///         out.push(Record::new("Ship", m.body()).key(m.key()));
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
///
#[doc = include_str!("../docs/links.txt")]
#[doc = include_str!("forwarder.md")]
#[derive(Clone)]
pub struct Forwarder {
    writers: Arc<AtomicWriters>,
    /// Key of the hash of high-water marks.
    marks_key: String,
    marker_ttl: Duration,
    source_names: SourceNames,
    /// Key of the hash of the first source ID of each consumer. Like the markers, it is shared by all forwarder names.
    sources_key: String,
    log_throttle: Arc<Mutex<LogThrottle>>,
}

/// The request for one source message.
struct ForwardCall<'a> {
    forwarder: &'a Forwarder,
    source: &'a SourcePosition,
    records: &'a [Record<'a>],
    deadline: Deadline,
    /// Whether an attempt may have taken effect.
    has_lost_reply: bool,
}

/// The IDs of the published messages, or `None` if the source message was already forwarded.
type ForwardResult = Option<Vec<StreamId>>;

/// The reply of the script.
#[derive(PartialEq, Eq, Debug)]
enum ScriptReply {
    /// Contains the IDs of the published messages, in order.
    Forwarded(Vec<StreamId>),
    /// The source message is a duplicate, or an attempt whose reply was lost has published the messages.
    AlreadyForwarded,
    /// The position is below the high-water mark, and has no dedupe marker.
    Behind { mark: StreamId },
}

/// The default of RedisEvents.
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

        Ok(Self {
            marks_key: marks_key(&context, DEFAULT_NAME),
            marker_ttl: DEFAULT_MARKER_TTL,
            source_names: SourceNames::Consumer,
            sources_key: topic.keys.forward_sources(&topic.name),
            log_throttle: Arc::default(),
            writers: AtomicWriters::open(client, context, Some("forwarders"))?,
        })
    }

    /// Keeps the marks that a renamed consumer has stored under its original `name`.
    ///
    /// Without this, the consumer is a new source, and a redelivery or reset forwards messages again. Messages that any
    /// consumer has forwarded under `name` count as duplicates.
    #[must_use]
    pub fn original_consumer(mut self, name: impl Into<String>) -> Self {
        // The source names of RedisEvents do not depend on the consumer.
        if !matches!(self.source_names, SourceNames::RedisEvents { .. }) {
            self.source_names = SourceNames::Renamed(name.into());
        }
        self
    }

    /// Continues from the marks and markers of a RedisEvents `TopicForwarder`. Use the result for only one consumer.
    ///
    /// - `name` is that forwarder's name, which is `forward` by default.
    /// - `sources` has the `source` of each partition, starting with partition 0. A partition without one is blocked, so add
    ///   names before you grow the topic.
    /// - `dedupe_id` returns the `dedupeId` of a message that has outputs, with 1 to 1024 bytes.
    ///
    /// As in RedisEvents, **a message is skipped if its dedupe ID was used** within the [marker TTL](Self::marker_ttl): by
    /// any source of the target topic, or in the [`Idempotency`](super::Idempotency) scope with that topic's name.
    ///
    /// ```no_run
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let sources = (0..4).map(|partition| format!("orders:{partition}"));
    /// // Partitions can have the same IDs, so this dedupe ID is unique only if every message has a key.
    /// let shipping = streams
    ///     .forwarder("shipping")?
    ///     .replace_redis_events("forward", sources, |m| Ok(format!("{}:{}", m.key().as_str()?, m.id())))?;
    /// # Ok::<(), streamlane::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if a name is blank, `sources` is empty, two partitions have the same source, or this is called twice.
    pub fn replace_redis_events(
        mut self,
        name: &str,
        sources: impl IntoIterator<Item = impl Into<String>>,
        dedupe_id: impl Fn(&Message<'_>) -> HandlerResult<String> + Send + Sync + 'static,
    ) -> Result<Self> {
        if name.trim().is_empty() {
            return Err(Error::config("the name of a forwarder is blank"));
        }

        if matches!(self.source_names, SourceNames::RedisEvents { .. }) {
            return Err(Error::config(
                "`replace_redis_events` was called twice; create a forwarder for each consumer",
            ));
        }

        let sources = sources.into_iter().map(Into::into).collect();
        self.source_names = SourceNames::redis_events(sources, Arc::new(dedupe_id))?;
        self.marks_key = marks_key(&self.writers.context, name);
        Ok(self)
    }

    /// Sets the TTL of dedupe markers, rounded up to milliseconds. Default: 7 days.
    ///
    /// Each forwarded message keeps a marker on the target server for that long, so **the default can need gigabytes**.
    /// See [sizing the server](crate::guide::retention#sizing-the-server).
    ///
    /// It should exceed twice the longest lag of a source. A message below the mark that has no marker fails with
    /// [`ErrorKind::OutOfOrder`], unless it is older than half of `ttl`. It then counts as forwarded, with a warning.
    ///
    /// If stream IDs are not times, or you have raised the TTL, a forwarded message whose marker has expired also fails
    /// with `OutOfOrder` after a reset. Do not replay its dead letter.
    ///
    /// # Errors
    ///
    /// Fails if `ttl` is less than 1 ms or more than 100 years.
    pub fn marker_ttl(mut self, ttl: Duration) -> Result<Self> {
        check_ttl("forward", ttl)?;
        self.marker_ttl = ttl;
        Ok(self)
    }

    /// Returns the first of the `consumers` of `source` whose messages a new consumer with this forwarder would forward
    /// again. Blocks to query the target's server, unless there are no candidates.
    pub(crate) fn find_former_name(
        &self,
        client: &Context,
        source: &str,
        consumers: Vec<String>,
    ) -> Result<Option<String>> {
        // The other source names do not depend on the consumer's name.
        if consumers.is_empty() || !matches!(self.source_names, SourceNames::Consumer) {
            return Ok(None);
        }

        let context = &self.writers.context;
        let c = &mut client.dial(&context.target, "streams-admin", Duration::MAX)?;
        for name in consumers {
            let field = Keys::forward_source(source, &name);
            let source_id = commands::hget::<Vec<u8>>(&self.sources_key, field);
            if source_id.run(c, context.timeout)?.is_some() {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Returns the name of the target topic.
    pub fn topic(&self) -> &str {
        &self.writers.context.topic.name
    }

    /// Calls a forwarding handler and publishes its outputs, unless the message was already forwarded.
    pub(crate) fn handle(
        &self,
        message: &Message<'_>,
        handle: impl FnOnce(&Message<'_>, &mut Outputs) -> HandlerResult,
    ) -> HandlerResult {
        let records = Outputs::collect(message, handle)?;
        // A redelivery of a message without outputs repeats nothing, so it needs no mark.
        if records.is_empty() {
            return Ok(());
        }

        let source = self.source_names.position_of(message)?;
        self.forward(&source, &records)
            .map_err(Failure::of_library)?;
        Ok(())
    }

    /// Like [`send`](Self::send), but has a span, counts a failure and names its source.
    fn forward(&self, source: &SourcePosition, messages: &[Record<'_>]) -> Result<ForwardResult> {
        let context = &self.writers.context;
        let _timer = context.counts.time_call();
        let result = context.with_span(messages, || self.send(source, messages), error_of);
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

    /// Writes one or more messages, the mark and the marker, together or not at all. Safe to retry after any error.
    fn send(&self, source: &SourcePosition, messages: &[Record<'_>]) -> Result<ForwardResult> {
        if let MarkerId::Shared(id) = &source.marker {
            check_marker("forward", id.as_bytes(), self.marker_ttl)?;
        }

        let context = &self.writers.context;
        let deadline = Deadline::after(context.timeout);
        let mut writer = self.writers.acquire(deadline)?;
        let mut call = ForwardCall {
            forwarder: self,
            source,
            records: messages,
            deadline,
            has_lost_reply: false,
        };

        match retry_write(&context.target, deadline, || call.attempt(&mut writer)) {
            // The rejection of a later attempt does not show that the earlier one had no effect.
            Err(e) if call.has_lost_reply => Err(e.with_outcome(Outcome::Unknown)),
            result => result,
        }
    }

    /// Fails unless a position that is below the mark and has no marker counts as forwarded.
    ///
    /// A marker is written after its message, so that of a recent message cannot have expired. Half of the TTL is a
    /// margin for clock skew.
    #[cold]
    fn resolve_behind(&self, source: &SourcePosition, mark: StreamId) -> Result<()> {
        let stored_at = source.position.checked_timestamp();
        let age = stored_at.and_then(|time| clock::wall().duration_since(time).ok());
        if age.is_none_or(|age| age < self.marker_ttl / 2) {
            let reason = format!(
                "the message was not forwarded, because its source has already reached {mark}; \
                 check that the source is not a clone of another"
            );
            return Err(Error::new(ErrorKind::OutOfOrder, "forward", reason));
        }

        log::warn_throttled!(
            self.log_throttle.lock(),
            "an old message is below the high-water mark and counts as forwarded, although it has no dedupe \
             marker (event=forward_assumed_duplicate topic={} source={} id={} mark={mark}); \
             unless this is a replay, check for a cloned source{suppressed}",
            self.topic(),
            source.name,
            source.position
        );
        Ok(())
    }
}

/// Makes the request of a forwarding handler without a consumer, so that this crate's tests can treat it like any other
/// publish. Returns the IDs of the records, or `None` for a duplicate.
///
/// # Errors
///
/// Returns the error that would fail the handler.
#[cfg(feature = "testing")]
pub fn forward_at(
    forwarder: &Forwarder,
    (name, position): (&str, StreamId),
    records: &[Record<'_>],
) -> Result<Option<Vec<StreamId>>> {
    let source = SourcePosition {
        name: name.into(),
        position,
        marker: MarkerId::Derived(format!("{name}:{position}")),
        source_id: 1,
        first_id_field: name.into(),
        consumer_field: name.into(),
    };
    forwarder.forward(&source, records)
}

fn marks_key(context: &PublishContext, name: &str) -> String {
    context
        .topic
        .keys
        .state(&context.topic.name, &format!("{name}:high-water"))
}

impl ForwardCall<'_> {
    fn attempt(&mut self, writer: &mut AtomicWriter) -> Result<ForwardResult> {
        let context = &self.forwarder.writers.context;
        let deadline = self.deadline;
        // Validate every message before connecting.
        writer.messages.clear();
        for record in self.records {
            let bytes = context.entry(record, &mut writer.buffers)?.size();
            writer.messages.push(RoutedMessage {
                bytes,
                ..RoutedMessage::default()
            });
        }

        let encoder = writer.connection.ensure_ready(deadline)?;
        for (message, record) in writer.messages.iter_mut().zip(self.records) {
            message.partition = encoder.route(record, || encoder.next_partition())?;
        }
        // Only a marker detects the repetition of a dedupe ID. Otherwise the mark does.
        if let MarkerId::Shared(_) = self.source.marker {
            writer.connection.check_dedupe(&encoder, 0, deadline)?;
        }

        let home = writer.messages[0].partition;
        writer.write(
            &encoder,
            deadline,
            |writer| self.execute(writer, &encoder),
            |result| result.is_none().then_some(home),
        )
    }

    fn execute(&mut self, writer: &mut AtomicWriter, encoder: &Encoder) -> Result<ForwardResult> {
        let reply = with_eval_fallback(|mode| {
            self.encode(writer, encoder, mode)?;
            let reply = self.exchange(writer);
            writer.wait = writer.connection.read_wait(self.deadline);
            reply
        });

        let reply = reply.inspect_err(|e| encoder.follow_growth(e))?;
        match parse_reply(reply, self.records.len())? {
            ScriptReply::Forwarded(ids) => {
                writer.ids.extend(ids.iter().copied().map(Some));
                return Ok(Some(ids));
            }
            ScriptReply::AlreadyForwarded => {}
            ScriptReply::Behind { mark } => self.forwarder.resolve_behind(self.source, mark)?,
        }

        let counts = &encoder.context().counts;
        counts.add(PublishCounter::Repeated, self.records.len() as u64);
        Ok(None)
    }

    fn encode(&self, writer: &mut AtomicWriter, encoder: &Encoder, mode: EvalMode) -> Result<()> {
        encoder.require_plain("forwarders")?;
        let (forwarder, source, messages) = (self.forwarder, self.source, self.records);
        let context = &forwarder.writers.context;
        let partitions = writer.messages.iter().map(|message| message.partition);
        let mut appends = Vec::new();
        let mut payloads = Vec::new();
        for (number, (m, p)) in (1..).zip(messages.iter().zip(partitions.clone())) {
            let entry = context.entry(m, &mut writer.buffers)?;
            let payload = encoder.claim_check().payload(entry.body, p);
            encode_script_entry(&mut appends, &entry, payload.as_ref());
            payloads.extend(payload.map(|payload| (payload, number, m.body())));
        }

        let out = &mut writer.out;
        out.clear();
        let indexes = partitions.clone().filter_map(|p| encoder.latest_index(p));
        let keys = 4 + 2 * payloads.len() + messages.len() + indexes.clone().count();
        FORWARD.begin(
            out,
            mode,
            keys,
            APPEND_ARGS + 8 + 2 * payloads.len() + messages.len(),
        );

        // The keys of the script.
        resp::arg(out, forwarder.marks_key.as_bytes());
        resp::arg(out, forwarder.sources_key.as_bytes());
        for key in source.marker_keys(&context.topic.keys, &context.topic.name) {
            resp::arg(out, key.as_bytes());
        }
        for (payload, ..) in &payloads {
            payload.encode_keys(out);
        }
        for p in partitions {
            resp::arg(out, encoder.stream(p));
        }
        for index in indexes {
            resp::arg(out, index);
        }

        // Its other arguments.
        encoder.append_args(out);
        resp::arg(out, source.name.as_bytes());
        resp::arg(out, source.position.to_string().as_bytes());
        resp::arg(out, source.first_id_field.as_bytes());
        resp::arg_number(out, source.source_id);
        resp::arg_number(out, clock::ceil_ms(forwarder.marker_ttl));
        resp::arg(out, source.consumer_field.as_bytes());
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
    fn exchange(&mut self, writer: &mut AtomicWriter) -> Result<Value> {
        let (connection, deadline) = (&mut writer.connection, self.deadline);
        connection.ensure_ready(deadline)?;
        let first_wait = connection.append_wait(&mut writer.out, deadline);
        connection.request(Repeat::Always, deadline, |c, by| {
            c.time_only_silence();
            if c.take_follows_outage() {
                FORWARD.copy_with_source(&mem::take(&mut writer.out), 0, &mut writer.out);
            }
            let replies = exchange_write(c, &writer.out, 1, first_wait, false, by);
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
                ScriptReply::Forwarded(ids)
            }
            (b"already", []) => ScriptReply::AlreadyForwarded,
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
            .field("endpoint", &self.writers.context.target.endpoint())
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
                ScriptReply::Forwarded(vec![id(1)]),
            ),
            (
                texts(&["forwarded", "1-0", "2-0"]),
                2,
                ScriptReply::Forwarded(vec![id(1), id(2)]),
            ),
            (texts(&["already"]), 2, ScriptReply::AlreadyForwarded),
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
}
