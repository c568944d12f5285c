//! A stuck logger, handler or hook cannot block a probe.

use std::{net::SocketAddr, sync::Arc, thread};

use parking_lot::Mutex;
use streamlane::{
    config::{OnError, StartFrom},
    consumer::ConsumerBuilder,
    testing::eventually,
    trace::{Span, SpanEnd, SpanHooks},
    *,
};

use super::http::get;
use crate::support::*;

fn run_all_probes(streams: &Streams, http: SocketAddr) {
    let health = streams.health();
    let _ = (health.is_live(), health.is_ready());
    streams.metrics().visit(&mut |_| {});

    for path in ["/healthz", "/readyz", "/metrics", "/status"] {
        let (status, body) = get(http, path);
        assert!(matches!(status, 200 | 503), "{path}: {body}");
    }
}

/// User code that is stuck in every call until all probes have returned on another thread.
#[derive(Clone, Default)]
struct StuckCode {
    /// Locked during each call, so a probe that logs also blocks. `None` after the test or a blocked probe.
    target: Arc<Mutex<Option<(Streams, SocketAddr)>>>,
    /// The name of each call, and whether it has blocked a probe.
    calls: Seen<(String, bool)>,
}

impl StuckCode {
    fn call(&self, name: &str) {
        let mut target = self.target.lock();
        let Some((streams, http)) = target.clone() else {
            return;
        };

        let probes = thread::spawn(move || run_all_probes(&streams, http));
        let has_passed = eventually(WAIT_TIMEOUT, || probes.is_finished()) && probes.join().is_ok();
        self.calls.push((name.to_owned(), !has_passed));
        if !has_passed {
            *target = None;
        }
    }

    /// Waits for a call whose name contains `part`. Panics if any call has blocked a probe.
    #[track_caller]
    fn wait_for(&self, part: &str) {
        wait_up_to(TOO_LONG, part, || {
            let calls = self.calls.all();
            for (name, has_blocked) in &calls {
                assert!(!has_blocked, "a probe failed or was blocked by: {name}");
            }
            calls.iter().any(|(name, _)| name.contains(part))
        });
    }

    /// Other tests share the logger, so it is stuck only in the records that contain one of `texts`.
    fn install_as_logger(&self, texts: [String; 2]) {
        let code = self.clone();
        capture_logs();
        on_log(move |line| {
            if texts.iter().any(|text| line.contains(text)) {
                code.call(line);
            }
        });
    }

    fn install_as_trace_hooks(&self, streams: &Streams) {
        let code = self.clone();
        let current = move || {
            code.call("trace_with");
            None
        };
        streams.trace_with(current).unwrap();
        streams.trace_spans(self.clone()).unwrap();
    }

    fn start_consumer(&self, mut builder: ConsumerBuilder, has_leases: bool) -> Consumer {
        if has_leases {
            let code = self.clone();
            builder = builder.on_assigned(move |_| code.call("on_assigned"));
            let code = self.clone();
            builder = builder.on_revoked(move |_, _| code.call("on_revoked"));
        }

        let code = self.clone();
        builder = builder.on_gap(move |_| code.call("on_gap"));
        let code = self.clone();
        builder = builder.on_fail(move |_| code.call("on_fail"));
        let code = self.clone();
        builder = builder.classify(move |_| {
            code.call("classify");
            None
        });

        let code = self.clone();
        let builder = builder.handler(move |m| {
            code.call(&format!("handler of {}", body_text(m)));
            match m.body() {
                b"letter" => Err("invalid").or_dead_letter(),
                b"failure" => Err("unexpected".into()),
                _ => Ok(()),
            }
        });
        builder.start().unwrap()
    }
}

impl SpanHooks for StuckCode {
    fn start(&self, _: &Span<'_>) -> u64 {
        self.call("span start");
        0
    }

    fn end(&self, _: u64, _: &SpanEnd<'_>) {
        self.call("span end");
    }
}

/// Releases the client, because the logger's listener is never dropped.
struct ReleaseOnDrop<'a>(&'a StuckCode);

impl Drop for ReleaseOnDrop<'_> {
    fn drop(&mut self) {
        let _target = self.0.target.lock().take();
    }
}

fn stuck_logger_handler_or_hook_blocks_no_probe(Mode { delivery, .. }: Mode) {
    let server = server();
    let topic = &format!("h-stuck-{}", unique_topic());
    let streams = open(&server.url(), topic, 1);
    let http = streams.serve_http("127.0.0.1:0").unwrap();

    let code = StuckCode::default();
    let _release = ReleaseOnDrop(&code);
    *code.target.lock() = Some((streams.clone(), http.addr()));
    code.install_as_logger([topic.clone(), server.socket_path().display().to_string()]);
    code.install_as_trace_hooks(&streams);

    let has_leases = delivery != config::Delivery::WorkQueue;
    let start = || {
        let builder = streams.consumer(topic).name("c").delivery(delivery);
        code.start_consumer(builder.on_error(OnError::Fail), has_leases)
    };

    // Delivery and shutdown.
    let consumer = start();
    publish_to(&streams, topic, 0, &["letter", "first"]);
    code.wait_for("event=message_dead_lettered");
    code.wait_for("handler of first");
    consumer.drain(WAIT_TIMEOUT).unwrap();
    drop(consumer);
    for hook in ["trace_with", "span start", "span end"] {
        code.wait_for(hook);
    }
    if has_leases {
        code.wait_for("on_assigned");
        code.wait_for("on_revoked");
    }

    // A gap.
    publish_to(&streams, topic, 0, &["lost", "lost", "kept"]);
    run_command(&server, &["XTRIM", &stream_key(topic, 0), "MAXLEN", "1"]);
    let consumer = start();
    code.wait_for("on_gap");
    code.wait_for("event=gap_detected");
    code.wait_for("handler of kept");

    // A failed consumer.
    publish_to(&streams, topic, 0, &["failure"]);
    code.wait_for("classify");
    code.wait_for("on_fail");
    drop(consumer);

    // An outage.
    let builder = streams.consumer(topic).name("other").delivery(delivery);
    let builder = builder.start_from(StartFrom::Beginning);
    let consumer = recording(builder.shutdown_timeout(SHORT), &Seen::default());
    let consumer = consumer.start().unwrap();
    wait_until_running(&consumer);
    let buffered = streams.buffered(topic).unwrap();
    server.kill();
    buffered.enqueue(&Record::new("T", "unsent")).unwrap();
    code.wait_for("event=read_failed");
    code.wait_for("event=buffered_publish_retry");

    let _ = buffered.close(SHORT);
    drop(consumer);
    code.call("the end");
    code.wait_for("the end");
}
in_modes!(stuck_logger_handler_or_hook_blocks_no_probe: ordered, work_queue, leased_queue);
