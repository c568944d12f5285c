//! Tracing methods of `Streams`.

use super::Streams;
use crate::{
    error::{Error, ErrorKind, Result},
    trace::SpanHooks,
    wire::Traceparent,
};

impl Streams {
    /// Installs a callback that returns the calling thread's trace context.
    ///
    /// `current` runs on the publishing thread for every message without an explicit
    /// [`traceparent`](crate::Record::traceparent), so it should be fast. It may itself publish a
    /// message that has a `traceparent`, but not if [span hooks](Self::trace_spans) are installed. It
    /// then runs at the start of every publish call, and would call itself endlessly.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// use streamlane::Streams;
    /// use streamlane::trace::Traceparent;
    ///
    /// # fn current_ids() -> Option<([u8; 16], [u8; 8])> { None }
    /// let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// streams.trace_with(|| current_ids().map(|(trace, span)| Traceparent::new(trace, span, 1)))?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if a callback is already installed. The existing one is kept.
    pub fn trace_with(
        &self,
        current: impl Fn() -> Option<Traceparent> + Send + Sync + 'static,
    ) -> Result<()> {
        if self.context.trace.set_current(Box::new(current)) {
            return Ok(());
        }
        let message = "a trace context callback is already installed";
        Err(Error::new(ErrorKind::Argument, "trace", message))
    }

    /// Installs hooks that receive a span for every publish call and every handler call.
    ///
    /// See [`Span`](crate::trace::Span) for names and attributes. Consumers that are already running are
    /// not affected. The hooks run inline and add to the latency of each call. Without hooks, no
    /// span data is collected.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// use streamlane::Streams;
    /// use streamlane::trace::{Span, SpanEnd, SpanHooks};
    ///
    /// struct Log;
    ///
    /// impl SpanHooks for Log {
    ///     fn start(&self, span: &Span<'_>) -> u64 {
    ///         println!("{} begins, under {:?}", span.name(), span.parent);
    ///         span.attributes(&mut |name, value| println!("  {name}={value}"));
    ///         7 // any token that identifies the span, such as a slab index
    ///     }
    ///
    ///     fn end(&self, span: u64, end: &SpanEnd<'_>) {
    ///         match end.error {
    ///             None => println!("{span} is done"),
    ///             Some(error) => println!("{span} failed: {error}"),
    ///         }
    ///     }
    /// }
    ///
    /// let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// streams.trace_spans(Log)?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if hooks are already installed. The existing ones are kept.
    pub fn trace_spans(&self, hooks: impl SpanHooks + 'static) -> Result<()> {
        if self.context.trace.set_spans(Box::new(hooks)) {
            return Ok(());
        }
        let message = "span hooks are already installed";
        Err(Error::new(ErrorKind::Argument, "trace", message))
    }
}
