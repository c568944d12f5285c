//! Effectively-once forwarding from an ordered source to a topic.

use std::{fmt, sync::Arc, time::Duration};

use super::{
    forward_call::{self, Forward, ForwardResult, ForwardTarget},
    outputs::Outputs,
    source::{MarkerId, SourceNames, SourcePosition},
};
use crate::{
    base::{LogThrottle, clock, lock::Mutex, log},
    client::Context,
    error::{Error, ErrorKind, Result},
    handler::HandlerResult,
    message::Message,
    net::commands,
    publisher::{AtomicWriters, PublishContext, Record, check_marker, check_ttl, error_of},
    wire::{Keys, StreamId},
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
    /// with `OutOfOrder` if it is sent again, as after a reset. Do not replay its dead letter.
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

    /// Calls a forwarding handler. Returns `None` if it has no outputs: a redelivery then repeats nothing, so the message
    /// needs no mark.
    pub(super) fn collect(
        &self,
        message: &Message<'_>,
        handle: impl FnOnce(&Message<'_>, &mut Outputs) -> HandlerResult,
    ) -> HandlerResult<Option<Forward<'static>>> {
        let records = Outputs::collect(message, handle)?;
        if records.is_empty() {
            return Ok(None);
        }

        let source = self.source_names.position_of(message)?;
        Ok(Some(self.with_current_trace(source, records)))
    }

    /// The request may follow the calls for other messages, which have other traces.
    fn with_current_trace<'a>(
        &self,
        source: SourcePosition,
        mut records: Vec<Record<'a>>,
    ) -> Forward<'a> {
        for record in records.iter_mut().filter(|r| r.traceparent.is_none()) {
            let trace = self.writers.context.trace.current();
            record.traceparent = trace.map(|trace| trace.as_bytes().to_vec().into());
        }
        Forward { source, records }
    }

    /// Forwards the first of `forwards` and any number of the next ones, with one request, and returns their results.
    /// An error belongs to the first. Safe to retry after any error.
    ///
    /// Returns no result if the request has failed for a reason that a later message may have caused.
    pub(super) fn forward(&self, forwards: &[Forward<'_>]) -> Result<Vec<ForwardResult>> {
        let context = &self.writers.context;
        let _timer = context.counts.time_call();
        let records = forwards.iter().flat_map(|forward| &forward.records);
        let e = match context.with_span(records, || self.send(forwards), error_of) {
            Err(e) => e,
            results => return results,
        };
        if forwards.len() > 1 && (!e.is_retryable() || e.kind() == ErrorKind::TopicFull) {
            return Ok(Vec::new());
        }

        let Forward { source, records } = &forwards[0];
        for _ in records {
            context.counts.count_failure(&e);
        }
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
        Err(context
            .target
            .add_context(e.with_reason(description).with_operation("forward")))
    }

    fn send(&self, forwards: &[Forward<'_>]) -> Result<Vec<ForwardResult>> {
        for forward in forwards {
            if let MarkerId::Shared(id) = &forward.source.marker {
                check_marker("forward", id.as_bytes(), self.marker_ttl)?;
            }
        }

        let target = ForwardTarget {
            writers: &self.writers,
            marks_key: &self.marks_key,
            sources_key: &self.sources_key,
            marker_ttl: self.marker_ttl,
            resolve_behind: &|source, mark| self.resolve_behind(source, mark),
        };
        forward_call::send(&target, forwards)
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
    let forward = forwarder.with_current_trace(source, records.to_vec());
    Ok(forwarder.forward(&[forward])?.remove(0))
}

fn marks_key(context: &PublishContext, name: &str) -> String {
    context
        .topic
        .keys
        .state(&context.topic.name, &format!("{name}:high-water"))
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
