//! A panic in user code never kills a library thread or stalls another partition.

use std::{
    env, fmt, fs,
    hint::black_box,
    panic::{self, panic_any},
    process::ExitStatus,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

use streamlane::{
    admin::trim::TrimTo,
    config::{Delivery, OnError},
    consumer::LaneState,
    handler::MessageHandler,
    health::{Cause, PartitionStatus},
    testing::PrivateServer,
    trace::{Span, SpanEnd, SpanHooks},
    *,
};

use crate::support::{
    process::{Process, current_test, is_child},
    *,
};

/// The points at which consumer threads call user code. Codecs count as part of the handler.
const CALL_SITES: [&str; 13] = [
    "on_assigned",
    "the handler factory",
    "on_gap",
    "the start of a span",
    "the handler",
    "the source of traces",
    "the end of a span",
    "classify",
    "the text of an error",
    "the backoff",
    "the drop of an error",
    "the drop of the handler",
    "the drop of a hook",
];

/// Panics the first time execution reaches one call site.
struct Fault {
    site: &'static str,
    /// Whether the panic payload itself panics on drop.
    twice: bool,
    armed: AtomicBool,
}

/// Panics on drop, unless the thread is already unwinding.
struct PanicOnDrop;

impl Drop for PanicOnDrop {
    fn drop(&mut self) {
        assert!(thread::panicking(), "dropped");
    }
}

impl Fault {
    fn at(&self, site: &str) {
        // A panic during unwinding would abort the process.
        if site != self.site || thread::panicking() {
            return;
        }
        let was_armed = self.armed.swap(false, SeqCst);
        if !was_armed {
            return;
        }

        if self.twice {
            panic_any(PanicOnDrop);
        }
        panic!("{site} panics");
    }
}

struct PanickingError(Arc<Fault>);

impl fmt::Debug for PanickingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Odd")
    }
}

impl fmt::Display for PanickingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.at("the text of an error");
        f.write_str("odd")
    }
}

impl std::error::Error for PanickingError {}

impl Drop for PanickingError {
    fn drop(&mut self) {
        self.0.at("the drop of an error");
    }
}

struct Hooks(Arc<Fault>);

impl SpanHooks for Hooks {
    fn start(&self, _: &Span<'_>) -> u64 {
        self.0.at("the start of a span");
        0
    }

    fn end(&self, _: u64, _: &SpanEnd<'_>) {
        self.0.at("the end of a span");
    }
}

struct Handler {
    fault: Arc<Fault>,
    onward: Publisher,
    seen: Seen<String>,
}

impl MessageHandler for Handler {
    fn handle(&mut self, m: &Message<'_>) -> HandlerResult {
        self.fault.at("the handler");
        if m.body() == b"fails" {
            Err(PanickingError(Arc::clone(&self.fault)))?;
        }
        self.onward.publish(m.key().as_bytes(), "T", m.body())?;
        let body = String::from_utf8_lossy(m.body());
        self.seen.push(format!("{} {body}", m.partition()));
        Ok(())
    }
}

impl Drop for Handler {
    fn drop(&mut self) {
        self.fault.at("the drop of the handler");
    }
}

/// A value captured by a hook.
struct Captured(Arc<Fault>);

impl Drop for Captured {
    fn drop(&mut self) {
        self.0.at("the drop of a hook");
    }
}

/// Injects one panic and asserts that the consumer still processes all messages and stops cleanly.
fn panic_at(url: &str, topic: &str, delivery: Delivery, site: &'static str, twice: bool) {
    let fault = Arc::new(Fault {
        site,
        twice,
        armed: AtomicBool::new(true),
    });
    let streams = open(url, topic, 2);

    let consumer = || {
        let builder = streams.consumer(topic).name("c");
        builder.block_timeout(SHORT).delivery(delivery)
    };
    if delivery == Delivery::Ordered {
        // Create a gap so that `on_gap` is called.
        publish_to(&streams, topic, 0, &["1"]);
        let first = recording(consumer(), &Seen::default()).start().unwrap();
        first.drain(WAIT_TIMEOUT).unwrap();
        publish_to(&streams, topic, 0, &["2", "3"]);
        let trim = streams.admin().trim(topic, TrimTo::Length(1)).discard();
        trim.apply().unwrap();
    }

    streams.trace_spans(Hooks(Arc::clone(&fault))).unwrap();
    let seen = Seen::default();
    let [started, gap, error, pause, made, trace] = [(); 6].map(|()| Arc::clone(&fault));
    let source = move || {
        trace.at("the source of traces");
        None
    };
    streams.trace_with(source).unwrap();

    let held = Captured(Arc::clone(&fault));
    let onward = streams.publisher(format!("{topic}-on")).unwrap();
    let builder = consumer()
        .on_gap(move |_| {
            let _ = &held;
            gap.at("on_gap");
        })
        .classify(move |_| {
            error.at("classify");
            None
        });

    let builder = match delivery {
        Delivery::Ordered => builder
            .on_assigned(move |_| started.at("on_assigned"))
            .on_error(OnError::DeadLetter)
            .retries(1),
        _ => builder.on_error(OnError::Retry).retries(1),
    };
    let builder = builder.retry_backoff_with(move |_| {
        pause.at("the backoff");
        SHORT
    });

    let bodies = seen.clone();
    let builder = builder.handler_factory(move |_| {
        made.at("the handler factory");
        Handler {
            fault: Arc::clone(&made),
            onward: onward.clone(),
            seen: bodies.clone(),
        }
    });
    let consumer = builder.start().unwrap();
    let description = format!("{topic}, {delivery:?}, {site}, twice: {twice}");

    // Publish through a client without the panicking hooks.
    let elsewhere = open(url, topic, 2);
    for partition in [0, 1] {
        publish_to(&elsewhere, topic, partition, &["fails", "fine"]);
    }

    let all_processed = || {
        let all = seen.all();
        ["0 fine", "1 fine"]
            .iter()
            .all(|m| all.iter().any(|seen| seen == m))
    };
    wait_until(&description, all_processed);
    let letters = streams.admin().dead_letters(topic, "c");
    wait_until(&description, || letters.count().unwrap() == 2);
    wait_until(&description, || streams.health().is_ready());

    let _ = consumer.stop();
    assert!(!fault.armed.load(SeqCst), "{description}");

    // The kernel still lists a thread briefly after it is joined.
    wait_until(&description, || lane_threads(topic).0 == 0);
    let owners = streams.admin().ownership(topic, "c").unwrap();
    assert!(
        owners.owners.iter().all(Option::is_none),
        "{description}: {owners:?}"
    );
}

fn panic_everywhere(url: &str) {
    // Each case polls the server. Too many at once starve it on a busy machine.
    const THREADS: usize = 5;

    let mut cases = Vec::new();
    for delivery in [Delivery::Ordered, Delivery::WorkQueue] {
        for site in CALL_SITES {
            // Only the ordered case has a gap and assignments.
            if !["on_gap", "on_assigned"].contains(&site) || delivery == Delivery::Ordered {
                cases.extend([false, true].map(|twice| (delivery, site, twice)));
            }
        }
    }

    thread::scope(|s| {
        for first in 0..THREADS {
            let share = cases.iter().enumerate().skip(first).step_by(THREADS);
            s.spawn(move || {
                for (n, &(delivery, site, twice)) in share {
                    panic_at(url, &format!("f{n}"), delivery, site, twice);
                }
            });
        }
    });
}

#[test]
fn consumer_survives_panic_in_any_user_code() {
    panic_everywhere(&server().url());
}

#[test]
fn panic_follows_the_policy_although_the_handler_panics_again_on_drop() {
    let (_server, streams, _) = topic_with_messages("broken-drop", 2);
    let calls = Seen::default();
    let record = calls.clone();
    let builder = streams.consumer("broken-drop").name("c").retries(0);
    let builder = builder
        .on_error(OnError::DeadLetter)
        .handler_factory(move |_| {
            let record = record.clone();
            let mut broken = None;
            move |m: &Message<'_>| -> HandlerResult {
                record.push(body_text(m));
                if m.body() == b"0" {
                    broken.get_or_insert_with(|| PanicOnDrop);
                    panic!("the handler panics");
                }
                Ok(())
            }
        });
    let consumer = builder.start().unwrap();

    assert_eq!(calls.wait_for(2), ["0", "1"]);
    wait_for_dead_letters(&streams, "broken-drop", 1);
    assert_eq!(consumer.partitions()[0].connects, 1, "the lane restarted");
}

#[test]
fn fail_policy_stops_consumer_even_if_hook_or_error_panics() {
    let server = server();
    for (n, site) in ["on_fail", "the text of an error"].into_iter().enumerate() {
        let topic = &format!("fail{n}");
        let fault = Arc::new(Fault {
            site,
            twice: true,
            armed: AtomicBool::new(true),
        });

        let hook_calls = Seen::default();
        let failed = Arc::clone(&fault);
        let streams = open(&server.url(), topic, 2);
        let hook_sink = hook_calls.clone();
        let consumer = streams.consumer(topic).name("c").on_error(OnError::Fail);
        let consumer = consumer.on_fail(move |_| {
            hook_sink.push(());
            failed.at("on_fail");
        });
        let error = Arc::clone(&fault);
        let consumer =
            consumer.handler(move |_: &Message<'_>| Err(PanickingError(Arc::clone(&error)))?);
        let consumer = consumer.start().unwrap();
        publish_to(&streams, topic, 0, &["fails"]);
        hook_calls.wait_for(1);

        let ended = |p: &PartitionStatus| p.state == LaneState::Stopped;
        wait_until("the consumer to stop", || {
            consumer.partitions().iter().all(ended)
        });
        wait_until("the lane threads to exit", || lane_threads(topic).0 == 0);
        assert_eq!(streams.health().cause, Cause::Stopped);
        wait_until("the leases to be released", || {
            let map = streams.admin().ownership(topic, "c").unwrap();
            map.owners.iter().all(Option::is_none)
        });
    }
}

/// Environment variable with the server URL.
const SERVER: &str = "STREAMLANE_FOREIGN_SERVER";

/// Runs the current test in a child process and returns its exit status.
fn run_child(server: &PrivateServer) -> ExitStatus {
    let path = server.dir().join("stderr");
    let stderr = fs::File::create(&path).unwrap().into();
    let mut child = Process::start_with_stderr(&current_test(), &[(SERVER, &server.url())], stderr);
    let mut ended = None;
    let in_time = testing::eventually(3 * WAIT_TIMEOUT, || {
        ended = child.exit_status();
        ended.is_some()
    });

    // The child panics on purpose. The test harness shows this output only after a failure.
    eprint!("{}", fs::read_to_string(path).unwrap());
    assert!(in_time, "the child should exit");
    let found = server.command(&["EXISTS", "re:s:{f0}:0"]).unwrap();
    assert_eq!(found.int(), Some(1), "the child should have published");
    ended.unwrap()
}

/// Runs in a child process because the logger is global.
#[test]
fn consumer_survives_panicking_logger() {
    if is_child(SERVER) {
        return panicking_logger_entry();
    }

    assert!(run_child(&server()).success());
}

/// A stack overflow is unrecoverable, so the process must not keep running without the lane.
#[test]
fn stack_overflow_in_handler_aborts_process() {
    if is_child(SERVER) {
        return stack_overflow_entry();
    }

    let ended = run_child(&server());
    assert_eq!(ended.code(), None, "the child should be killed by a signal");
}

struct PanickingLogger;

impl log::Log for PanickingLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, _: &log::Record<'_>) {
        panic_any(PanicOnDrop);
    }

    fn flush(&self) {}
}

/// Entry point of the child process.
fn panicking_logger_entry() {
    let url = env::var(SERVER).unwrap();
    log::set_logger(&PanickingLogger).unwrap();
    log::set_max_level(log::LevelFilter::Trace);

    // Keep the logger's panics out of the output.
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        if panic.payload().is::<String>() {
            default_hook(panic);
        }
    }));
    panic_everywhere(&url);
}

/// Entry point of the child process.
fn stack_overflow_entry() {
    let url = env::var(SERVER).unwrap();
    let streams = open(&url, "f0", 1);
    publish_to(&streams, "f0", 0, &["deep"]);
    let consumer = streams.consumer("f0").name("c");
    let consumer = consumer.handler(|m: &Message<'_>| {
        assert_ne!(depth(m.body()), 0);
        Ok(())
    });
    let consumer = consumer.start().unwrap();
    thread::sleep(WAIT_TIMEOUT);
    drop(consumer);
}

fn depth(of: &[u8]) -> usize {
    match black_box(of) {
        [] => 0,
        of => 1 + depth(of),
    }
}
