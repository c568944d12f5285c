//! Exports spans to the `tracing` crate.

use std::{
    cell::{Cell, RefCell},
    fmt,
};

use tracing::{
    field::{Empty, display},
    span::EnteredSpan,
};

use super::{Span, SpanEnd, SpanHooks, SpanKind, SpanValue, Traceparent};
use crate::base::Escaped;

thread_local! {
    static CONTEXT: Cell<Option<Traceparent>> = const { Cell::new(None) };
    /// The open spans of this thread, in order of their tokens.
    static ENTERED: RefCell<Vec<OpenSpan>> = const { RefCell::new(Vec::new()) };
}

struct OpenSpan {
    token: u64,
    span: EnteredSpan,
    _context: ContextGuard,
}

type StartCallback = dyn Fn(&tracing::Span, &Span<'_>) + Send + Sync;

/// [`SpanHooks`] that enter a [`tracing::Span`] for each publish and handler call. Requires the
/// `tracing` feature.
///
#[doc = include_str!("../docs/links.txt")]
#[doc = include_str!("tracing_hooks.md")]
#[derive(Default)]
pub struct TracingHooks {
    on_start: Option<Box<StartCallback>>,
}

impl TracingHooks {
    /// Creates hooks for [`Streams::trace_spans`](crate::Streams::trace_spans).
    pub fn new() -> Self {
        Self::default()
    }

    /// Calls `callback` before an enabled span is entered, for example to set its OpenTelemetry
    /// parent and links.
    ///
    /// # Panics
    ///
    /// Panics if a callback is already set.
    #[must_use]
    #[track_caller]
    pub fn on_start(
        mut self,
        callback: impl Fn(&tracing::Span, &Span<'_>) + Send + Sync + 'static,
    ) -> Self {
        assert!(
            self.on_start.is_none(),
            "`on_start` was called twice; combine the functions in one call"
        );
        self.on_start = Some(Box::new(callback));
        self
    }

    /// Returns the context of the message that this thread is handling, or the one passed to
    /// [`with_context`](Self::with_context).
    ///
    /// Pass this function to [`Streams::trace_with`](crate::Streams::trace_with) to propagate it.
    pub fn current_context() -> Option<Traceparent> {
        CONTEXT.get()
    }

    /// Runs `f` with `context` as this thread's [current context](Self::current_context).
    pub fn with_context<R>(context: Traceparent, f: impl FnOnce() -> R) -> R {
        let _guard = ContextGuard::set(Some(context));
        f()
    }
}

impl SpanHooks for TracingHooks {
    fn start(&self, span: &Span<'_>) -> u64 {
        // `tracing` requires static span names and field lists.
        macro_rules! create {
            ($name:literal, $kind:literal) => {
                tracing::info_span!(
                    target: "streamlane",
                    $name,
                    otel.name = %span.name(),
                    otel.kind = $kind,
                    traceparent = span.parent.as_ref().map(Traceparent::as_str),
                    "messaging.system" = Empty,
                    "messaging.operation.name" = Empty,
                    "messaging.operation.type" = Empty,
                    "messaging.destination.name" = Empty,
                    "messaging.destination.partition.id" = Empty,
                    "messaging.batch.message_count" = Empty,
                    "streams.message.type" = Empty,
                    "messaging.message.id" = Empty,
                    "messaging.consumer.group.name" = Empty,
                    "streams.lag_ms" = Empty,
                    "otel.status_code" = Empty,
                    "error" = Empty,
                )
            };
        }

        let created = match span.kind {
            SpanKind::Publish => create!("streams.publish", "producer"),
            SpanKind::Process => create!("streams.process", "consumer"),
        };
        if !created.is_disabled() {
            span.attributes(&mut |name, value| record(&created, name, value));
            if let Some(callback) = &self.on_start {
                callback(&created, span);
            }
        }

        let entered = created.entered();
        let context = ContextGuard::set(span.parent);
        ENTERED.with_borrow_mut(|open| {
            let token = open.last().map_or(0, |last| last.token + 1);
            open.push(OpenSpan {
                token,
                span: entered,
                _context: context,
            });
            token
        })
    }

    fn end(&self, span: u64, end: &SpanEnd<'_>) {
        // A subscriber may publish, so it must not be called during the borrow.
        let removed = ENTERED.with_borrow_mut(|open| {
            let index = open.iter().rposition(|open| open.token == span)?;
            Some(open.remove(index))
        });
        if let Some(OpenSpan { span, .. }) = &removed {
            end.attributes(&mut |name, value| record(span, name, value));
            if let Some(error) = end.error {
                span.record("otel.status_code", "ERROR");
                span.record("error", display(Escaped(error)));
            }
        }
    }
}

impl fmt::Debug for TracingHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TracingHooks").finish_non_exhaustive()
    }
}

fn record(span: &tracing::Span, name: &str, value: SpanValue<'_>) {
    match value {
        // `tracing-opentelemetry` exports a `u64` as a string.
        SpanValue::Number(n) => span.record(name, i64::try_from(n).unwrap_or(i64::MAX)),
        _ => span.record(name, display(Escaped(value))),
    };
}

/// Restores the thread's previous context when dropped.
struct ContextGuard(Option<Traceparent>);

impl ContextGuard {
    fn set(context: Option<Traceparent>) -> Self {
        Self(CONTEXT.replace(context))
    }
}

impl Drop for ContextGuard {
    fn drop(&mut self) {
        CONTEXT.set(self.0);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use tracing::{
        field::{Field, Visit},
        span::{Id, Record},
    };
    use tracing_subscriber::{
        Layer, Registry,
        layer::{Context, SubscriberExt},
    };

    use super::*;
    use crate::wire::StreamId;

    /// Reports each recorded field. As in `tracing-opentelemetry`, the only integer type is `i64`.
    #[derive(Clone)]
    struct Exporter(mpsc::Sender<String>);

    impl Visit for Exporter {
        fn record_i64(&mut self, field: &Field, value: i64) {
            _ = self.0.send(format!("{field}={value}"));
        }

        fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
            _ = self.0.send(format!("{field}='{value:?}'"));
        }
    }

    impl Layer<Registry> for Exporter {
        fn on_record(&self, _: &Id, values: &Record<'_>, _: Context<'_, Registry>) {
            values.record(&mut self.clone());
        }
    }

    #[test]
    fn attributes_have_the_names_and_types_of_opentelemetry() {
        let span = Span {
            kind: SpanKind::Process,
            consumer: Some("billing"),
            partition: Some(12),
            id: Some(StreamId::new(5, 1)),
            lag: Some(Duration::from_millis(7)),
            ..Span::publishing("orders", 3, b"Placed")
        };
        let end = SpanEnd {
            id: None,
            partition: Some(u32::MAX),
            error: None,
        };

        let (sender, fields) = mpsc::channel();
        tracing::subscriber::with_default(Registry::default().with(Exporter(sender)), || {
            let hooks = TracingHooks::new();
            let token = hooks.start(&span);
            hooks.end(token, &end);
        });

        assert_eq!(
            fields.try_iter().collect::<Vec<_>>(),
            [
                "messaging.system='redis_streams'",
                "messaging.operation.name='process'",
                "messaging.operation.type='process'",
                "messaging.destination.name='orders'",
                "messaging.destination.partition.id='12'",
                "messaging.batch.message_count=3",
                "messaging.consumer.group.name='billing'",
                "streams.message.type='Placed'",
                "messaging.message.id='5-1'",
                "streams.lag_ms=7",
                "messaging.destination.partition.id='4294967295'",
            ]
        );
    }
}
