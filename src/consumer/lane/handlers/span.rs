//! Wraps handlers in tracing spans. Without hooks, handlers are not wrapped and pay no overhead.

use std::{iter, sync::Arc};

use super::kinds::{Handler, HandlerFactory};
use crate::{
    base::unwind,
    handler::{BatchHandler, Failure, HandlerResult, MessageHandler},
    message::{Batch, Message},
    trace::{OpenSpan, Tracing},
};

/// Wraps each handler from `factory`, if span hooks are installed when it is created.
pub(crate) fn traced(factory: HandlerFactory, trace: Tracing) -> HandlerFactory {
    Arc::new(move |partition| {
        let handler = factory(partition);
        if !trace.has_spans() {
            return handler;
        }

        let trace = trace.clone();
        match handler {
            Handler::Batches(handler) => Handler::Batches(Box::new(Traced { handler, trace })),
            Handler::Messages(handler) => Handler::Messages(Box::new(Traced { handler, trace })),
            Handler::Transactional(handle) => {
                Handler::Transactional(Box::new(move |m, backend| {
                    let span = trace.start_process(&iter::once(*m));
                    end(span, handle(m, backend))
                }))
            }
            // The publish span must be a child of the message's process span.
            Handler::Forwarding(mut collector) => {
                let handler: Box<dyn MessageHandler> = Box::new(move |m: &Message<'_>| {
                    collector.handle(m)?;
                    collector.flush().map_err(|e| Failure::of_library(e.error))
                });
                Handler::Messages(Box::new(Traced { handler, trace }))
            }
            Handler::Polled(_) => handler,
        }
    })
}

struct Traced<H> {
    handler: H,
    trace: Tracing,
}

impl BatchHandler for Traced<Box<dyn BatchHandler>> {
    fn handle(&mut self, batch: &Batch<'_>) -> HandlerResult {
        let span = self.trace.start_process(&batch.messages());
        end(span, self.handler.handle(batch))
    }
}

impl MessageHandler for Traced<Box<dyn MessageHandler>> {
    fn handle(&mut self, message: &Message<'_>) -> HandlerResult {
        let span = self.trace.start_process(&iter::once(*message));
        end(span, self.handler.handle(message))
    }
}

/// On a panic, the span's `Drop` reports the error instead.
fn end(span: Option<OpenSpan>, result: HandlerResult) -> HandlerResult {
    match (span, &result) {
        (None, _) => {}
        (Some(span), Ok(())) => span.end(None),
        (Some(span), Err(failure)) => span.end(Some(&unwind::safe_to_string(failure))),
    }
    result
}
