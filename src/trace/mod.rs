//! Distributed tracing: context propagation and span hooks.
//!
//! [`Streams::trace_with`](crate::Streams::trace_with) attaches the current [`Traceparent`] to
//! published messages. [`SpanHooks`] receive a [`Span`] for each publish and handler call. Without
//! hooks, no span data is collected and no clock is read. See [tracing](crate::guide::monitoring#tracing).

// `tracing_hooks` implements the hooks for the `tracing` crate.

#[cfg(feature = "tracing")]
mod tracing_hooks;

use std::{
    cell::Cell,
    fmt::{self, NumBuffer},
    sync::{Arc, OnceLock},
    time::Duration,
};

use smallvec::SmallVec;

#[cfg(feature = "tracing")]
pub use self::tracing_hooks::TracingHooks;
pub use crate::wire::Traceparent;
use crate::{
    base::{LogThrottle, clock, lock::Mutex, log, unwind},
    message::{Message, Text},
    wire::StreamId,
};

/// Callbacks that export spans, for example to OpenTelemetry, `tracing` or a log.
///
/// Install them with [`Streams::trace_spans`](crate::Streams::trace_spans), which has an example.
///
/// Both run on the thread that does the work, so a context entered in [`start`](Self::start) is
/// current in the handler until [`end`](Self::end). They run on every call and should be fast.
/// Panics are caught and logged.
pub trait SpanHooks: Send + Sync {
    /// Called when a span starts. Returns a token that is passed to [`end`](Self::end).
    fn start(&self, span: &Span<'_>) -> u64;

    /// Called when a span ends. `span` is the token returned by [`start`](Self::start).
    fn end(&self, span: u64, end: &SpanEnd<'_>);
}

/// The operation that a span covers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum SpanKind {
    /// Publishing one message, batch or transaction, from before the first write until the last
    /// reply.
    ///
    /// A [`BufferedPublisher`](crate::publisher::BufferedPublisher) creates a span on its sender thread for
    /// each round trip that sends or resends messages, and none while it cannot connect. Under a backlog, up to eight round
    /// trips share a wait for replicas or disks. Only the last span includes that wait and its error, so a span without an
    /// error does not prove that its messages are durable.
    Publish,
    /// A handler call, with one message or a batch.
    Process,
}

impl SpanKind {
    fn operation_name(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Process => "process",
        }
    }

    /// Returns one of the values that OpenTelemetry defines.
    fn operation_type(self) -> &'static str {
        match self {
            Self::Publish => "send",
            Self::Process => "process",
        }
    }
}

/// The data available at the start of a span.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Span<'a> {
    /// The operation that the span covers.
    pub kind: SpanKind,
    /// The topic.
    pub topic: &'a str,
    /// The consumer name; `None` for publish spans.
    pub consumer: Option<&'a str>,
    /// The partition being processed, or the explicitly chosen partition of a publish.
    pub partition: Option<u32>,
    /// The number of messages.
    pub messages: usize,
    /// The type of the first message; may be empty.
    pub message_type: Text<'a>,
    /// The ID of the last message; `None` for publish spans.
    pub id: Option<StreamId>,
    /// The parent context. A span without one starts a new trace.
    ///
    /// For a process span, this is the message's `traceparent`. A batch has a parent only if all
    /// its traced messages belong to one trace. The same rule applies to the batches of a
    /// [`BufferedPublisher`](crate::publisher::BufferedPublisher).
    ///
    /// For other publish spans, it comes from [`trace_with`](crate::Streams::trace_with). The
    /// message carries the same context, so its publish and process spans are siblings.
    pub parent: Option<Traceparent>,
    /// The contexts of the first 16 messages of a batch, excluding the parent. Set for handler
    /// batches and [`BufferedPublisher`](crate::publisher::BufferedPublisher) batches.
    pub links: &'a [Traceparent],
    /// The age of the last message when the handler was called. Includes any clock skew between
    /// server and client.
    pub lag: Option<Duration>,
}

/// The data available at the end of a span.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct SpanEnd<'a> {
    /// The stream ID of the last published message.
    pub id: Option<StreamId>,
    /// The partition of the last published message.
    pub partition: Option<u32>,
    /// The error, if the operation failed. For a batch, the first error.
    pub error: Option<&'a dyn fmt::Display>,
}

impl fmt::Debug for SpanEnd<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpanEnd")
            .field("id", &self.id)
            .field("partition", &self.partition)
            .field("error", &self.error.map(ToString::to_string))
            .finish()
    }
}

/// The value of a span attribute.
#[derive(Clone, Copy, PartialEq, Debug)]
#[non_exhaustive]
pub enum SpanValue<'a> {
    /// A number.
    Number(u64),
    /// A string, not necessarily UTF-8.
    Text(Text<'a>),
    /// A stream ID. Export it as a string.
    Id(StreamId),
}

impl fmt::Display for SpanValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(n) => n.fmt(f),
            Self::Text(text) => text.fmt(f),
            Self::Id(id) => id.fmt(f),
        }
    }
}

/// The value of the `messaging.system` attribute.
const SYSTEM: &str = "redis_streams";

/// Links are collected from at most this many messages of a batch.
const MAX_LINKS: usize = 16;

impl<'a> Span<'a> {
    /// Creates a publish span without a parent.
    fn publishing(topic: &'a str, messages: usize, message_type: &'a [u8]) -> Self {
        Self {
            kind: SpanKind::Publish,
            topic,
            consumer: None,
            partition: None,
            messages,
            message_type: Text::from(message_type),
            id: None,
            parent: None,
            links: &[],
            lag: None,
        }
    }

    /// Returns the span name, such as `streams.publish orders` or `streams.process orders`.
    pub fn name(&self) -> impl fmt::Display + '_ {
        fmt::from_fn(|f| write!(f, "streams.{} {}", self.kind.operation_name(), self.topic))
    }

    /// Calls `visit` with the name and the value of each attribute that is known at the start.
    ///
    /// The documentation of `TracingHooks` lists the attributes.
    pub fn attributes(&self, visit: &mut dyn FnMut(&'static str, SpanValue<'_>)) {
        use SpanValue::{Id, Number};

        let text = |s: &'a str| SpanValue::Text(Text::from(s.as_bytes()));
        visit("messaging.system", text(SYSTEM));
        visit("messaging.operation.name", text(self.kind.operation_name()));
        visit("messaging.operation.type", text(self.kind.operation_type()));
        visit("messaging.destination.name", text(self.topic));
        if let Some(p) = self.partition {
            visit_partition(p, visit);
        }

        if self.kind == SpanKind::Process || self.messages > 1 {
            visit(
                "messaging.batch.message_count",
                Number(self.messages as u64),
            );
        }

        if let Some(consumer) = self.consumer {
            visit("messaging.consumer.group.name", text(consumer));
        }
        if !self.message_type.is_empty() {
            visit("streams.message.type", SpanValue::Text(self.message_type));
        }
        if let Some(id) = self.id {
            visit("messaging.message.id", Id(id));
        }
        if let Some(lag) = self.lag {
            visit("streams.lag_ms", Number(lag.as_millis() as u64));
        }
    }
}

impl SpanEnd<'_> {
    /// Calls `visit` with the name and the value of each attribute that became known by the end.
    pub fn attributes(&self, visit: &mut dyn FnMut(&'static str, SpanValue<'_>)) {
        if let Some(p) = self.partition {
            visit_partition(p, visit);
        }
        if let Some(id) = self.id {
            visit("messaging.message.id", SpanValue::Id(id));
        }
    }
}

/// OpenTelemetry defines the ID of a partition as a string.
fn visit_partition(partition: u32, visit: &mut dyn FnMut(&'static str, SpanValue<'_>)) {
    let mut digits = NumBuffer::new();
    let id = Text::from(partition.format_into(&mut digits).as_bytes());
    visit("messaging.destination.partition.id", SpanValue::Text(id));
}

/// The installed tracing hooks, shared by all clones.
#[derive(Clone, Default)]
pub(crate) struct Tracing(Arc<RegisteredHooks>);

#[derive(Default)]
struct RegisteredHooks {
    current: OnceLock<Box<CurrentTrace>>,
    spans: OnceLock<Box<dyn SpanHooks>>,
    log_throttle: Mutex<LogThrottle>,
}

type CurrentTrace = dyn Fn() -> Option<Traceparent> + Send + Sync;

thread_local! {
    /// The publish span that is open on this thread, if any.
    static PUBLISHING: Cell<Option<PublishSpanState>> = const { Cell::new(None) };
}

/// State of an open publish span.
#[derive(Clone, Copy)]
struct PublishSpanState {
    /// The thread's trace context before the span started.
    trace: Option<Traceparent>,
    /// Partition and ID of the last stored message.
    stored: Option<(u32, StreamId)>,
}

impl Tracing {
    /// Returns `false` if a hook is already installed.
    pub(crate) fn set_current(&self, hook: Box<CurrentTrace>) -> bool {
        self.0.current.set(hook).is_ok()
    }

    /// Returns `false` if hooks are already installed.
    pub(crate) fn set_spans(&self, hooks: Box<dyn SpanHooks>) -> bool {
        self.0.spans.set(hooks).is_ok()
    }

    /// Returns the trace context to attach to an outgoing message.
    #[inline]
    pub(crate) fn current(&self) -> Option<Traceparent> {
        self.0
            .current
            .get()
            .and_then(|hook| Self::resolve_context(&**hook))
    }

    #[cold]
    fn resolve_context(hook: &CurrentTrace) -> Option<Traceparent> {
        match PUBLISHING.get() {
            Some(publishing) => publishing.trace,
            None => hook(),
        }
    }

    /// Records a stored message in the open span. Without hooks, costs one load.
    #[inline]
    pub(crate) fn record_stored(&self, partition: u32, id: StreamId) {
        if self.has_spans() {
            Self::set_last_stored(partition, id);
        }
    }

    #[cold]
    fn set_last_stored(partition: u32, id: StreamId) {
        if let Some(publishing) = PUBLISHING.get() {
            PUBLISHING.set(Some(PublishSpanState {
                stored: Some((partition, id)),
                ..publishing
            }));
        }
    }

    #[inline]
    pub(crate) fn has_spans(&self) -> bool {
        self.0.spans.get().is_some()
    }

    /// Starts a publish span on this thread, if hooks are installed.
    #[cold]
    pub(crate) fn start_publish(
        &self,
        topic: &str,
        messages: usize,
        message_type: &[u8],
        partition: Option<u32>,
    ) -> Option<OpenSpan> {
        let hooks = &**self.0.spans.get()?;
        let trace = self.current();
        let span = Span {
            partition,
            parent: trace,
            ..Span::publishing(topic, messages, message_type)
        };
        Some(self.open_publishing(hooks, &span, trace))
    }

    /// Starts a span for a buffered batch, if hooks are installed. `traces` yields each message's
    /// `traceparent`.
    #[cold]
    pub(crate) fn start_send<'a, I>(
        &self,
        topic: &str,
        message_type: &[u8],
        traces: &I,
    ) -> Option<OpenSpan>
    where
        I: ExactSizeIterator<Item = &'a [u8]> + Clone,
    {
        let hooks = &**self.0.spans.get()?;
        let (parent, links) = parent_and_links(traces.clone());
        let span = Span {
            parent,
            links: &links,
            ..Span::publishing(topic, traces.len(), message_type)
        };
        Some(self.open_publishing(hooks, &span, None))
    }

    /// `trace` is the calling thread's current context.
    fn open_publishing(
        &self,
        hooks: &dyn SpanHooks,
        span: &Span<'_>,
        trace: Option<Traceparent>,
    ) -> OpenSpan {
        let open = self.open(hooks, span);
        // Set after calling the hook, because the hook may itself publish.
        PUBLISHING.set(Some(PublishSpanState {
            trace,
            stored: None,
        }));
        open
    }

    /// Starts a span for a handler call, if hooks are installed.
    pub(crate) fn start_process<'a, I>(&self, messages: &I) -> Option<OpenSpan>
    where
        I: ExactSizeIterator<Item = Message<'a>> + Clone,
    {
        let hooks = &**self.0.spans.get()?;
        let first = messages.clone().next()?;
        let last = messages.clone().last()?;
        let traces = messages
            .clone()
            .map(|m| m.traceparent().unwrap_or_default());
        let (parent, links) = parent_and_links(traces.map(|t| t.as_bytes()));
        let age = |time| clock::wall().duration_since(time).unwrap_or_default();
        let span = Span {
            kind: SpanKind::Process,
            topic: first.topic(),
            consumer: Some(first.consumer()),
            partition: Some(last.partition()),
            messages: messages.len(),
            message_type: first.message_type(),
            id: Some(last.id()),
            parent,
            links: &links,
            lag: last.id().checked_timestamp().map(age),
        };
        Some(self.open(hooks, &span))
    }

    fn open(&self, hooks: &dyn SpanHooks, span: &Span<'_>) -> OpenSpan {
        OpenSpan {
            tracing: self.clone(),
            token: self.call_hook(|| hooks.start(span)),
            outer: PUBLISHING.get(),
        }
    }

    /// Runs a hook. Logs and returns `None` if it panics.
    fn call_hook<R>(&self, hook: impl FnOnce() -> R) -> Option<R> {
        let result = unwind::catch(hook);
        if result.is_err() {
            log::error_throttled!(
                self.0.log_throttle.lock(),
                "span hook panicked, continuing without the span \
                 (event=panicked){suppressed}"
            );
        }
        result.ok()
    }
}

/// A span that has started and not yet ended.
#[must_use = "the span ends when dropped"]
pub(crate) struct OpenSpan {
    tracing: Tracing,
    /// `None` if the start hook panicked.
    token: Option<u64>,
    /// The enclosing publish span, restored when this one ends.
    outer: Option<PublishSpanState>,
}

impl OpenSpan {
    pub(crate) fn end(mut self, error: Option<&dyn fmt::Display>) {
        self.close(error);
    }

    fn close(&mut self, error: Option<&dyn fmt::Display>) {
        let stored = PUBLISHING.replace(self.outer).and_then(|p| p.stored);
        if let Some(token) = self.token.take() {
            let end = SpanEnd {
                id: stored.map(|(_, id)| id),
                partition: stored.map(|(p, _)| p),
                error,
            };
            if let Some(hooks) = self.tracing.0.spans.get() {
                self.tracing.call_hook(|| hooks.end(token, &end));
            }
        }
    }
}

impl Drop for OpenSpan {
    /// Ends the span during unwinding.
    fn drop(&mut self) {
        if self.token.is_some() {
            self.close(Some(&"panicked"));
        }
    }
}

impl fmt::Debug for Tracing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracing")
            .field("current", &self.0.current.get().is_some())
            .field("spans", &self.0.spans.get().is_some())
            .finish()
    }
}

#[allow(single_use_lifetimes)] // Anonymous lifetimes in `impl Trait` are unstable.
/// Derives the parent and links of a batch from its `traceparent` values. Empty values are ignored.
fn parent_and_links<'a>(
    traces: impl Iterator<Item = &'a [u8]> + Clone,
) -> (Option<Traceparent>, SmallVec<Traceparent, MAX_LINKS>) {
    let mut present = traces.clone().filter(|t| !t.is_empty());
    let parse = |t: &[u8]| Traceparent::parse(std::str::from_utf8(t).ok()?);
    let parent = present.next().and_then(|first| {
        let same = |t: &[u8]| {
            trace_id(t)
                .is_some_and(|id| trace_id(first).is_some_and(|f| id.eq_ignore_ascii_case(f)))
        };
        parse(first).filter(|_| present.all(same))
    });

    let alone = traces.clone().nth(1).is_none();
    let links = traces
        .take(if alone { 0 } else { MAX_LINKS })
        .filter_map(parse)
        .filter(|t| parent.is_none_or(|p| p.span_id() != t.span_id()));
    (parent, links.collect())
}

/// Extracts the trace ID from a `traceparent` of any version.
fn trace_id(text: &[u8]) -> Option<&[u8]> {
    text.get(3..35)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn traceparent(trace: u8, span: u8) -> String {
        Traceparent::new([trace; 16], [span; 8], 1).to_string()
    }

    fn resolve(texts: &[&str]) -> (Option<String>, Vec<String>) {
        let (parent, links) = parent_and_links(texts.iter().map(|t| t.as_bytes()));
        let links = links.iter().map(ToString::to_string);
        (parent.map(|p| p.to_string()), links.collect())
    }

    #[test]
    fn single_message_uses_its_traceparent_as_parent() {
        let a = traceparent(1, 1);
        assert_eq!(resolve(&[&a]), (Some(a.clone()), vec![]));
        for none in ["", "nonsense", &a.replace("00-", "01-")] {
            assert_eq!(resolve(&[none]), (None, vec![]), "{none}");
        }
    }

    #[test]
    fn single_trace_batch_uses_first_as_parent_and_links_others() {
        let [a, b, c] = [0xa, 0xb, 0xc].map(|span| traceparent(0xd, span));
        // Untraced messages are ignored, and the parent is not linked.
        let found = resolve(&["", &a, &b, "", &a, &c]);
        assert_eq!(found, (Some(a.clone()), vec![b.clone(), c]));
        // Trace IDs compare case-insensitively, but an uppercase value is not a valid link.
        let uppercase = b.to_uppercase();
        assert_eq!(resolve(&[&a, &uppercase]), (Some(a), vec![]));
    }

    #[test]
    fn multi_trace_batch_has_links_but_no_parent() {
        let a = traceparent(1, 1);
        let b = traceparent(2, 2);
        assert_eq!(resolve(&[&a, &b]), (None, vec![a.clone(), b.clone()]));

        // A truncated value counts as a different trace.
        assert_eq!(resolve(&[&a, "00-short"]), (None, vec![a.clone()]));

        // If the first value is invalid, there is no parent.
        assert_eq!(
            resolve(&["nonsense", &a, &a]),
            (None, vec![a.clone(), a.clone()])
        );
        assert_eq!(resolve(&["", "", ""]), (None, vec![]));

        // All messages affect the parent, but only 16 are linked.
        let mut count = vec![&*a; 100];
        count[99] = &b;
        assert_eq!(resolve(&count), (None, vec![a.clone(); 16]));

        count[99] = &a;
        assert_eq!(resolve(&count), (Some(a.clone()), vec![]));
    }

    #[test]
    fn hook_panics_are_contained() {
        struct Panics;

        impl SpanHooks for Panics {
            fn start(&self, _: &Span<'_>) -> u64 {
                panic!("no")
            }
            fn end(&self, _: u64, _: &SpanEnd<'_>) {
                unreachable!("the span never started")
            }
        }

        let tracing = Tracing::default();
        assert!(tracing.start_publish("t", 1, b"", None).is_none());
        assert!(tracing.set_spans(Box::new(Panics)));
        assert!(
            !tracing.set_spans(Box::new(Panics)),
            "hooks must not be replaced"
        );

        let span = tracing.start_publish("t", 1, b"", None).unwrap();
        assert!(PUBLISHING.get().is_some());
        span.end(None);
        assert!(PUBLISHING.get().is_none());
    }

    #[test]
    fn nested_spans_propagate_outer_trace_context() {
        use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
        static NOW: AtomicU64 = AtomicU64::new(1);
        static ENDS: Mutex<Vec<(u64, Option<u32>)>> = Mutex::new(Vec::new());
        struct Current;

        impl SpanHooks for Current {
            fn start(&self, _: &Span<'_>) -> u64 {
                NOW.fetch_add(1, Relaxed) + 1
            }
            fn end(&self, span: u64, end: &SpanEnd<'_>) {
                ENDS.lock().push((span, end.partition));
            }
        }

        let now = || {
            Some(Traceparent::new(
                [1; 16],
                NOW.load(Relaxed).to_be_bytes(),
                1,
            ))
        };

        let tracing = Tracing::default();
        assert!(tracing.set_current(Box::new(now)) && tracing.set_spans(Box::new(Current)));
        let before = now();
        let outer = tracing.start_publish("t", 1, b"", None).unwrap();
        assert_eq!(tracing.current(), before);

        let within = now();
        let inner = tracing.start_publish("t", 1, b"", None).unwrap();
        assert_eq!(
            tracing.current(),
            before,
            "a nested publish must use the same context"
        );

        tracing.record_stored(7, StreamId::MIN);
        inner.end(None);
        assert_eq!(tracing.current(), before);

        tracing.record_stored(8, StreamId::MIN);
        drop(outer);
        assert_ne!(tracing.current(), within);
        assert_eq!(tracing.current(), now());
        assert_eq!(*ENDS.lock(), [(3, Some(7)), (2, Some(8))]);
    }
}
