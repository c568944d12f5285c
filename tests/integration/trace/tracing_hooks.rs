//! Spans and context propagation with the `tracing` crate.

use std::{
    fs,
    sync::{Arc, mpsc},
    time::Duration,
};

use streamlane::{
    Record,
    trace::{Traceparent, TracingHooks},
};
use tracing_subscriber::fmt::format::FmtSpan;

use crate::support::*;

#[test]
fn context_crosses_topics_and_does_not_outlive_its_message() {
    // Lanes run on their own threads, so the subscriber must be global.
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_span_events(FmtSpan::CLOSE);
    subscriber
        .with_writer(Arc::new(file.reopen().unwrap()))
        .init();

    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let (sender, parents) = mpsc::channel();
    let hooks = TracingHooks::new().on_start(move |_, span| sender.send(span.parent).unwrap());
    streams.trace_spans(hooks).unwrap();
    streams.trace_with(TracingHooks::current_context).unwrap();

    let context = Traceparent::new([1; 16], [2; 8], 1);
    let mut orders = streams.buffered("orders").unwrap();
    TracingHooks::with_context(context, || orders.enqueue(&Record::new("Traced", ""))).unwrap();
    let _ = orders.flush(HOUR);
    let id = streams
        .publisher("orders")
        .unwrap()
        .publish("k", "Plain", "")
        .unwrap();

    let invoices = streams.publisher("invoices").unwrap();
    let consumer = worker(&streams, "orders").on_error(streamlane::config::OnError::Discard);
    let consumer = consumer.handler(move |m| {
        tracing::info!("in the handler");
        invoices.send(&Record::new("Invoice", "").partition(0))?;
        assert!(m.traceparent().is_none(), "a deliberate panic");
        Err("declined".into())
    });
    consumer
        .start()
        .unwrap()
        .drain(Duration::from_secs(30))
        .unwrap();

    let stored = entries(&server, "invoices", 0);
    assert!(
        stored
            .iter()
            .map(|(_, fields)| fields.contains(&context.to_string()))
            .eq([true, false])
    );

    let traced = Some(context);
    assert!(
        parents
            .try_iter()
            .eq([traced, None, traced, traced, None, None])
    );

    let log = fs::read_to_string(file.path()).unwrap();
    for parts in [
        [
            "streams.publish{",
            "message.type=Plain",
            &format!("message.id={id}"),
        ],
        ["streams.process{", context.as_str(), "in the handler"],
        [
            "streams.lag_ms=",
            "streams.publish{",
            "destination.name=invoices",
        ],
        ["type=Traced", "ERROR", "error=panicked"],
        ["type=Plain", "ERROR", "error=declined"],
    ] {
        assert!(
            log.lines()
                .any(|line| parts.iter().all(|part| line.contains(part))),
            "{parts:?} in {log}"
        );
    }

    assert!(
        log.lines()
            .all(|line| line.matches("streams.process{").count() <= 1)
    );
}

#[test]
#[should_panic(expected = "`on_start` was called twice")]
fn second_start_callback_is_refused() {
    let _ = TracingHooks::new().on_start(|_, _| {}).on_start(|_, _| {});
}
