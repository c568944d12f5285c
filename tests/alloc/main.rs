//! Checks that lanes, publishers and flushers do not allocate in steady state, by counting
//! allocations per thread over 20,000 messages. `STREAMLANE_ALLOC_MESSAGES` overrides the number.
//!
//! With `STREAMLANE_ALLOC_TLS=1`, connects over TLS and only reports the counts, because rustls
//! allocates for each record.
#![allow(
    unsafe_code,
    unreachable_pub,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    clippy::unwrap_used,
    missing_docs
)]

mod counting;
#[path = "../support/tls.rs"]
mod tls;
mod window;

use std::{
    env,
    panic::{AssertUnwindSafe, catch_unwind},
    process::ExitCode,
    sync::{Arc, LazyLock},
    thread,
    time::{Duration, Instant},
};

use counting::AllocCount;
use serde::{Deserialize, Serialize};
use streamlane::{
    Batch, Consumer, HandlerResult, Message, MessageType, Publisher, Record, Result, Settings,
    StreamId, Streams,
    config::{BufferedPublisherSettings, Commit, Delivery, EntryFormat, OnError, TopicSettings},
    consumer::ConsumerBuilder,
    handler::{BatchHandler, Codec, Schema, typed, typed_batch},
    message::Json,
    message::Scratch,
    publisher::{BufferedPublisher, PublishAck},
    testing::{PrivateServer, Reply},
};
use window::{Pacer, Window};

/// Number of measured messages, across all threads.
static MESSAGES: LazyLock<usize> =
    LazyLock::new(|| env::var("STREAMLANE_ALLOC_MESSAGES").map_or(20_000, |n| n.parse().unwrap()));
static TLS: LazyLock<bool> = LazyLock::new(|| env::var_os("STREAMLANE_ALLOC_TLS").is_some());
/// Unmeasured messages per thread, which let buffers and fetch sizes stabilize.
const WARM_UP: usize = 5000;
const PARTITIONS: usize = 2;
const BATCH: usize = 100;
const FLUSH_INTERVAL: Duration = Duration::from_millis(1);

const BODY: &[u8] =
    br#"{"id":4711,"customer":"a customer's name","items":[{"sku":"A-1","count":2}]}"#;
/// Larger than any measured message.
const LARGE: [u8; 500] = [b'x'; 500];
/// A body above the claim check threshold.
const EXTERNAL_BODY: [u8; 1100] = [b'x'; 1100];
const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

struct Fixture {
    server: PrivateServer,
    streams: Streams,
}

type Case = (&'static str, fn(&Fixture) -> Vec<AllocCount>);

const CASES: &[Case] = &[
    ("dedicated publish", dedicated_publish),
    ("dedicated batches", dedicated_batches),
    ("publish under a dedupe id", publish_deduplicated),
    ("publish with an external payload", publish_external),
    ("shared publish", shared_publish),
    ("shared batches", shared_batches),
    ("buffered publish", buffered_publish),
    ("buffered JSON publish", buffered_json_publish),
    ("shared JSON publish", shared_json_publish),
    #[cfg(feature = "msgpack")]
    ("compressed MessagePack publish", msgpack_publish),
    ("dedicated JSON batches", dedicated_json_batches),
    ("batches of typed records", typed_batches),
    ("packed publish", packed_publish),
    ("requests and replies", requests),
    ("packed read", packed_read),
    ("batch read", batch_read),
    ("polled batches", polled_batches),
    ("message handler", message_handler),
    ("JSON handler", json_handler),
    ("handler for several types", several_types_handler),
    ("JSON batch handler", json_batch_handler),
    ("codec handler", codec_handler),
    ("codec batch handler", codec_batch_handler),
    ("filtered read", filtered_read),
    ("batches of a group, acknowledged", group_batches),
    ("messages of a group, acknowledged", group_messages),
    ("messages of a leased queue", leased_messages),
    ("messages under max_in_flight", limited_messages),
    ("read of external payloads", external_read),
    ("positions stored with each batch", batch_commits),
    ("position flush, publishing to handling", position_flush),
];

fn main() -> ExitCode {
    grow_parking_table();
    let args: Vec<String> = env::args().skip(1).collect();
    let has_flag = |flag: &str| args.iter().any(|a| a == flag);

    // No case is ignored. nextest asks, and would skip those that are listed.
    if has_flag("--ignored") {
        return ExitCode::SUCCESS;
    }

    if has_flag("--list") {
        for (name, _) in CASES {
            println!("{name}: test");
        }
        return ExitCode::SUCCESS;
    }

    let mut filters = Vec::new();
    let mut skipped = Vec::new();
    let mut words = args.iter();
    while let Some(word) = words.next() {
        if word == "--skip" {
            skipped.extend(words.next());
        } else if !word.starts_with('-') {
            filters.push(word);
        }
    }

    let is_exact = has_flag("--exact");
    let wanted = |name: &str| {
        let is_match = |word: &&String| name == *word || (!is_exact && name.contains(*word));
        let matches = |words: &[&String]| words.iter().any(is_match);
        (filters.is_empty() || matches(&filters)) && !matches(&skipped)
    };

    let started = Instant::now();
    let fixture = Fixture::new();
    let mut passed = 0;
    let mut failed = 0;
    let mut filtered_out = 0;
    for (name, case) in CASES {
        if !wanted(name) {
            filtered_out += 1;
            continue;
        }

        let Ok(counts) = catch_unwind(AssertUnwindSafe(|| case(&fixture))) else {
            println!("{name} ... FAILED");
            failed += 1;
            continue;
        };

        let calls: u64 = counts.iter().map(|c| c.calls).sum();
        let bytes: u64 = counts.iter().map(|c| c.bytes).sum();
        let clean = (calls == 0 || *TLS) && !counts.is_empty();
        println!(
            "{name}: {} messages, {calls} allocations, {bytes} bytes ... {}",
            *MESSAGES,
            if clean { "ok" } else { "FAILED" }
        );
        for c in counts.iter().filter(|c| c.calls > 0) {
            println!("    {}: {} allocations, {} bytes", c.name, c.calls, c.bytes);
        }

        if clean {
            passed += 1;
        } else {
            failed += 1;
        }
    }

    println!(
        "\ntest result: {}. {passed} passed; {failed} failed; 0 ignored; 0 measured; \
         {filtered_out} filtered out; finished in {:.2}s\n",
        if failed == 0 { "ok" } else { "FAILED" },
        started.elapsed().as_secs_f64()
    );
    ExitCode::from(u8::from(failed > 0))
}

impl Fixture {
    /// Starts a server and fills the topic that the consumer cases read.
    fn new() -> Self {
        let pki = TLS.then(tls::Pki::new);
        let builder = pki.as_ref().map(tls::Pki::server);
        let server = builder.unwrap_or_default().start().unwrap();
        let topic = || {
            TopicSettings::default()
                .partitions(PARTITIONS as u32)
                .max_len(10_000_000)
        };
        let claim_check_topic = |ttl| topic().claim_check_above(1024).claim_check_ttl(ttl);
        let settings = Settings::default()
            .url(server.url())
            .with_topic("orders", topic())
            .with_topic("live", topic())
            .with_topic("requests", topic())
            .with_topic("ticks", topic().format(EntryFormat::Packed))
            .with_topic("quotes", topic().format(EntryFormat::Packed))
            .with_topic("apart", claim_check_topic(Duration::from_hours(1)))
            .with_topic("passing", claim_check_topic(Duration::from_secs(1)));
        let settings = match pki {
            Some(pki) => pki.trust(settings).url(server.tcp_url()),
            None => settings,
        };
        let streams = Streams::open(settings).unwrap();
        let fixture = Self { server, streams };
        fixture.fill("orders", &order());
        fixture
    }

    /// Publishes enough copies of `message` for any consumer case.
    fn fill(&self, topic: &str, message: &Record<'static>) {
        let publisher = self.streams.publisher(topic).unwrap().dedicated();
        // The measurement can start and end up to one batch late.
        let each = WARM_UP + *MESSAGES / PARTITIONS + 2 * BATCH;
        for p in 0..PARTITIONS as u32 {
            let chunk = vec![message.clone().partition(p); 500];
            for _ in 0..each.div_ceil(chunk.len()) {
                assert!(publisher.send_batch(&chunk).iter().all(Result::is_ok));
            }
        }
    }

    /// Returns a builder for a consumer of the prefilled topic.
    fn reader(&self, name: &str) -> ConsumerBuilder {
        self.streams
            .consumer("orders")
            .name(name)
            .batch_size(BATCH as u32)
    }
}

fn order() -> Record<'static> {
    Record::new("OrderPlaced", BODY)
        .key("order-4711")
        .correlation_id("checkout-77")
        .traceparent(TRACE)
        .header("source", "web")
        .header("tenant", "north")
}

#[derive(Clone, Copy, Serialize)]
struct Placed {
    id: u64,
    customer: &'static str,
    paid: f64,
}

impl MessageType for Placed {
    const MESSAGE_TYPE: &'static str = "OrderPlaced";
}

const PLACED: Placed = Placed {
    id: 4711,
    customer: "a customer's name",
    paid: 12.5,
};

// -- publishing

/// Runs each of `calls` on its own thread and counts its allocations after the warm-up.
fn on_publisher_threads(calls: Vec<Box<dyn FnMut(usize) + Send>>, step: usize) -> Vec<AllocCount> {
    on_publisher_threads_and(&[], calls, step)
}

/// Like `on_publisher_threads`, but also measures the threads named in `others`.
fn on_publisher_threads_and(
    others: &[&str],
    calls: Vec<Box<dyn FnMut(usize) + Send>>,
    step: usize,
) -> Vec<AllocCount> {
    let window = Arc::new(Window::new(calls.len()));
    let share = *MESSAGES / calls.len();
    thread::scope(|s| {
        for mut call in calls {
            let window = Arc::clone(&window);
            let name = "publisher".to_owned();
            let run = move || {
                (0..WARM_UP).step_by(step).for_each(&mut call);
                window.wait_for_sample();
                (0..share).step_by(step).for_each(&mut call);
                window.wait_for_sample();
            };
            thread::Builder::new()
                .name(name)
                .spawn_scoped(s, run)
                .unwrap();
        }

        window.measure(&[&["publisher"], others].concat())
    })
}

fn publish_one(publisher: &Publisher, n: usize) {
    if n.is_multiple_of(2) {
        let key = [b'k', n as u8];
        publisher.publish(key, "OrderPlaced", BODY).unwrap();
    } else {
        let id = publisher.send(
            &Record::new("OrderPlaced", BODY)
                .key("order-4711")
                .correlation_id("checkout-77")
                .traceparent(TRACE)
                .header("source", "web"),
        );
        id.unwrap();
    }
}

fn result_buffer(results: usize) -> Vec<Result<PublishAck>> {
    Vec::with_capacity(results)
}

fn dedicated_publish(fixture: &Fixture) -> Vec<AllocCount> {
    let publisher = fixture.streams.publisher("published").unwrap().dedicated();
    let call = move |n| publish_one(&publisher, n);
    on_publisher_threads(vec![Box::new(call)], 1)
}

fn publish_deduplicated(fixture: &Fixture) -> Vec<AllocCount> {
    let publisher = fixture.streams.publisher("published").unwrap().dedicated();
    let call = move |n: usize| {
        let id = n.to_be_bytes();
        let draft = Record::new("OrderPlaced", BODY).key(&id);
        let published = publisher.send(&draft.dedupe(&id, Duration::from_mins(1)));
        assert_ne!(published.unwrap().id, StreamId::MIN);
    };
    on_publisher_threads(vec![Box::new(call)], 1)
}

fn publish_external(fixture: &Fixture) -> Vec<AllocCount> {
    let publisher = fixture.streams.publisher("passing").unwrap().dedicated();
    let call = move |_| {
        let id = publisher.publish("order-4711", "OrderPlaced", EXTERNAL_BODY);
        id.unwrap();
    };
    on_publisher_threads(vec![Box::new(call)], 1)
}

fn dedicated_batches(fixture: &Fixture) -> Vec<AllocCount> {
    let publisher = fixture.streams.publisher("published").unwrap().dedicated();
    let batch = vec![order(); BATCH];
    let mut results = result_buffer(BATCH);
    let call = move |_| {
        results.clear();
        publisher.send_batch_into(&batch, &mut results).unwrap();
        assert!(results.len() == BATCH && results.iter().all(Result::is_ok));
    };
    on_publisher_threads(vec![Box::new(call)], BATCH)
}

fn shared_batches(fixture: &Fixture) -> Vec<AllocCount> {
    let publishers = ["published", "other"].map(|topic| fixture.streams.publisher(topic).unwrap());
    let batch = vec![order(); BATCH / 2];
    let mut results = result_buffer(BATCH);
    let call = move |_| {
        results.clear();
        for publisher in &publishers {
            publisher.send_batch_into(&batch, &mut results).unwrap();
        }
        assert!(results.len() == BATCH && results.iter().all(Result::is_ok));
    };
    on_publisher_threads(vec![Box::new(call)], BATCH)
}

fn packed_publish(fixture: &Fixture) -> Vec<AllocCount> {
    let publisher = fixture.streams.publisher("quotes").unwrap();
    let batch = vec![order(); BATCH];
    let mut results = result_buffer(BATCH);
    let call = move |_| {
        results.clear();
        publisher
            .send_batch_into(&batch[1..], &mut results)
            .unwrap();
        results.push(publisher.send(&batch[0]));
        assert!(results.iter().all(Result::is_ok));
    };
    on_publisher_threads(vec![Box::new(call)], BATCH)
}

fn shared_publish(fixture: &Fixture) -> Vec<AllocCount> {
    let publisher = fixture.streams.publisher("published").unwrap();
    let call = || -> Box<dyn FnMut(usize) + Send> {
        let publisher = publisher.clone();
        Box::new(move |n| {
            let id = if n.is_multiple_of(2) {
                publisher.publish([b'k', n as u8], "OrderPlaced", BODY)
            } else {
                publisher
                    .send(&Record::new("OrderPlaced", BODY).header("a", "b"))
                    .map(StreamId::from)
            };
            id.unwrap();
        })
    };
    on_publisher_threads(vec![call(), call()], 1)
}

fn buffered_publish(fixture: &Fixture) -> Vec<AllocCount> {
    measure_buffered(fixture, |publisher| publisher.enqueue(&order()))
}

fn buffered_json_publish(fixture: &Fixture) -> Vec<AllocCount> {
    measure_buffered(fixture, |publisher| {
        publisher.enqueue(&Record::typed(&PLACED)?.key("k"))
    })
}

/// Small enough that callers already block on a full queue during the warm-up.
const MAX_QUEUE: usize = 64;
const MAX_BATCH: usize = 32;

/// Measures the caller and the sender thread while the queue is mostly full.
fn measure_buffered(
    fixture: &Fixture,
    enqueue: fn(&BufferedPublisher) -> Result<()>,
) -> Vec<AllocCount> {
    // Lingering makes the sender take a full batch while the server is paused.
    let producer = BufferedPublisherSettings::default()
        .linger(Duration::from_secs(1))
        .buffer_size(MAX_QUEUE as u32)
        .batch_size(MAX_BATCH as u32);
    let settings = fixture
        .streams
        .settings()
        .clone()
        .with_buffered_publisher("buffered", producer);
    let streams = Streams::open(settings).unwrap();
    let mut publisher = streams.buffered("buffered").unwrap();
    let large = order().header("text", &LARGE);
    publisher.enqueue(&large).unwrap();

    // Allocate the maximum number of buffers: a full queue plus a full batch in flight.
    let mut peak_queued = 0;
    while peak_queued < (MAX_QUEUE + MAX_BATCH) as u64 {
        assert!(publisher.flush(Duration::from_secs(20)).is_clean());
        fixture.server.pause().unwrap();
        for _ in 0..2 {
            while publisher.try_enqueue(&large).is_ok() {}
            // Let the sender thread take a batch.
            let _ = publisher.flush(Duration::from_millis(50));
        }
        peak_queued = publisher.queued();
        fixture.server.resume().unwrap();
    }
    assert!(publisher.flush(Duration::from_secs(20)).is_clean());

    let shared_handle = publisher.clone();
    let call = move |_| enqueue(&shared_handle).unwrap();

    // The first blocking enqueue allocates. Pause the server to force it during the warm-up.
    fixture.server.pause().unwrap();
    let counts = thread::scope(|s| {
        s.spawn(|| {
            while publisher.queued() < (MAX_QUEUE + MAX_BATCH) as u64 {
                thread::sleep(Duration::from_millis(1));
            }
            thread::sleep(Duration::from_millis(50));
            fixture.server.resume().unwrap();
        });
        on_publisher_threads_and(&["sender"], vec![Box::new(call)], 1)
    });
    assert_eq!(counts.len(), 2, "{counts:?}");
    assert!(publisher.flush(Duration::from_secs(20)).is_clean());
    counts
}

fn shared_json_publish(fixture: &Fixture) -> Vec<AllocCount> {
    let publisher = fixture.streams.publisher("published").unwrap();
    let call = || -> Box<dyn FnMut(usize) + Send> {
        let publisher = publisher.clone();
        Box::new(move |n| {
            let key = [b'k', n as u8];
            let record = Record::typed(&PLACED).unwrap().key(&key);
            publisher.send(&record.header("source", "web")).unwrap();
        })
    };
    on_publisher_threads(vec![call(), call()], 1)
}

#[cfg(feature = "msgpack")]
fn msgpack_publish(fixture: &Fixture) -> Vec<AllocCount> {
    let publisher = fixture.streams.publisher("published").unwrap();
    let codec = streamlane::message::MessagePack::new().compress_above(Some(0));
    let mut scratch = Scratch::default();
    let call = move |_| {
        let body = scratch.encode(&codec, &PLACED).unwrap();
        publisher.publish("k", Placed::MESSAGE_TYPE, body).unwrap();
    };
    on_publisher_threads(vec![Box::new(call)], 1)
}

fn dedicated_json_batches(fixture: &Fixture) -> Vec<AllocCount> {
    let publisher = fixture.streams.publisher("published").unwrap().dedicated();
    let values = [PLACED; BATCH];
    let mut results = Vec::with_capacity(BATCH);
    let json = Json::default();
    let mut scratch = Scratch::default();

    let call = move |_| {
        results.clear();
        let mut bodies = scratch.encode_batch(&json, &values).unwrap();
        let record = |_| Record::new(Placed::MESSAGE_TYPE, bodies.next().unwrap()).key("k");
        let batch: [_; BATCH] = std::array::from_fn(record);
        publisher.send_batch_into(&batch, &mut results).unwrap();
        assert!(results.iter().all(Result::is_ok));
    };
    on_publisher_threads(vec![Box::new(call)], BATCH)
}

fn typed_batches(fixture: &Fixture) -> Vec<AllocCount> {
    let publisher = fixture.streams.publisher("published").unwrap();
    let mut results = Vec::with_capacity(BATCH);
    let call = move |_| {
        results.clear();
        let batch = [PLACED; BATCH].map(|value| Record::typed(&value).unwrap().key("k"));
        publisher.send_batch_into(&batch, &mut results).unwrap();
        assert!(results.iter().all(Result::is_ok));
    };
    on_publisher_threads(vec![Box::new(call)], BATCH)
}

// -- requests

/// Measures the lanes, and two callers that take turns to read the replies.
fn requests(fixture: &Fixture) -> Vec<AllocCount> {
    #[derive(Deserialize)]
    struct OrderId {
        id: u64,
    }

    impl MessageType for OrderId {
        const MESSAGE_TYPE: &'static str = "OrderPlaced";
    }

    let builder = fixture.streams.consumer("requests").name("replier");
    let builder = builder.reply_handler(|order: OrderId, _| Ok(order.id));
    let _consumer = builder.start().unwrap();
    let requester = fixture.streams.requester("requests").unwrap();

    let call = || -> Box<dyn FnMut(usize) + Send> {
        let requester = requester.clone();
        Box::new(move |n| {
            let request = order().partition((n % PARTITIONS) as u32);
            let reply = requester.request(&request, Duration::from_secs(20));
            assert_eq!(reply.unwrap().json::<u64>().unwrap(), 4711);
        })
    };
    let counts = on_publisher_threads_and(&["lane"], vec![call(), call()], 1);
    assert_eq!(counts.len(), 2 + PARTITIONS, "{counts:?}");
    counts
}

// -- reading

/// Measures a consumer's lanes and, if present, its flusher.
fn measure_lanes(
    flusher: bool,
    start: impl FnOnce(Box<dyn Fn() -> Pacer + Send + Sync>) -> ConsumerBuilder,
) -> Vec<AllocCount> {
    let window = Arc::new(Window::new(PARTITIONS));
    let shared_handle = Arc::clone(&window);
    let pacer = move || Pacer::new(&shared_handle, WARM_UP, *MESSAGES / PARTITIONS);
    let consumer: Consumer = start(Box::new(pacer)).start().unwrap();
    let counts = window.measure(&["lane", "positions"]);
    assert_eq!(
        counts.len(),
        PARTITIONS + usize::from(flusher),
        "{counts:?}"
    );
    assert!(consumer.partitions().iter().all(|p| p.failures == 0));
    let stopped = consumer.stop();
    assert!(stopped.still_running.is_empty() && stopped.uncommitted.is_empty());
    counts
}

/// Accesses every field of the message.
fn check_message(m: &Message<'_>) -> HandlerResult {
    assert!(m.body() == BODY && m.message_type() == "OrderPlaced" && m.key() == "order-4711");
    assert!(m.correlation_id() == "checkout-77" && m.traceparent().is_some_and(|t| t == TRACE));
    assert_eq!(m.header("tenant").ok_or("no tenant")?, "north");
    assert!(m.headers().iter().count() == 2 && m.fields().count() >= 6 && m.attempt() == 1);
    assert!(m.id().ms() > 0 && m.key().as_str().is_ok());
    Ok(())
}

fn batch_read(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(true, |pacer| {
        let builder = fixture.reader("batches").commit_interval(FLUSH_INTERVAL);
        builder.batch_handler_factory(move |_| {
            let mut pacer = pacer();
            move |b: &Batch<'_>| -> HandlerResult {
                for (i, m) in b.iter().enumerate() {
                    b.check_cancelled()?;
                    check_message(&m)?;
                    b.done(i + 1);
                }
                pacer.advance(b.len());
                Ok(())
            }
        })
    })
}

/// Measures the polling thread and the lanes, with empty polls, partial commits and dropped batches.
fn polled_batches(fixture: &Fixture) -> Vec<AllocCount> {
    let mut consumer = fixture.reader("polled").start_polling().unwrap();
    let window = Arc::new(Window::new(1));
    let run = || {
        let mut pacer = Pacer::new(&window, PARTITIONS * WARM_UP, *MESSAGES);
        let mut turn = 0;
        let mut seen = 0;
        while seen < PARTITIONS * WARM_UP + *MESSAGES + BATCH {
            turn += 1;
            let polled = if turn % 2 == 0 {
                consumer.try_poll()
            } else {
                consumer.poll(Duration::from_secs(1))
            };
            let Some(batch) = polled.unwrap() else {
                continue;
            };
            assert!(batch.messages().all(|m| check_message(&m).is_ok()));

            let processed = [0, 1, batch.len()][turn % 3];
            batch.commit_first(processed);
            seen += processed;
            pacer.advance(processed);
        }
    };

    thread::scope(|s| {
        thread::Builder::new()
            .name("poller".into())
            .spawn_scoped(s, run)
            .unwrap();
        window.measure(&["poller", "lane"])
    })
}

fn reading_messages(
    builder: ConsumerBuilder,
    pacer: Box<dyn Fn() -> Pacer + Send + Sync>,
) -> ConsumerBuilder {
    builder.handler_factory(move |_| {
        let mut pacer = pacer();
        move |m: &Message<'_>| -> HandlerResult {
            check_message(m)?;
            pacer.advance(1);
            Ok(())
        }
    })
}

fn packed_read(fixture: &Fixture) -> Vec<AllocCount> {
    fixture.fill("ticks", &order());
    measure_lanes(true, |pacer| {
        let builder = fixture.streams.consumer("ticks").name("packed");
        reading_messages(builder.commit_interval(FLUSH_INTERVAL), pacer)
    })
}

fn message_handler(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(true, |pacer| {
        let builder = fixture
            .reader("messages")
            .commit_interval(FLUSH_INTERVAL)
            .on_error(OnError::DeadLetter)
            .retries(3);
        reading_messages(builder, pacer)
    })
}

#[derive(Deserialize)]
struct Order<'a> {
    id: u64,
    customer: &'a str,
}

impl MessageType for Order<'_> {
    const MESSAGE_TYPE: &'static str = "OrderPlaced";
}

impl Schema for Order<'static> {
    type Of<'a> = Order<'a>;
}

fn json_handler(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(true, |pacer| {
        let builder = fixture.reader("json").commit_interval(FLUSH_INTERVAL);
        builder.handler_factory(move |_| {
            let mut pacer = pacer();
            typed::<Order>(Json::default(), move |order, _| {
                assert!(order.id == 4711 && order.customer == "a customer's name");
                pacer.advance(1);
                Ok(())
            })
        })
    })
}

fn several_types_handler(fixture: &Fixture) -> Vec<AllocCount> {
    #[derive(Deserialize)]
    struct OrderId {
        id: u64,
    }

    impl MessageType for OrderId {
        const MESSAGE_TYPE: &'static str = "OrderPlaced";
    }

    #[derive(Serialize, Deserialize)]
    enum Known {
        OrderPlaced { id: u64 },
    }

    measure_lanes(true, |pacer| {
        let builder = fixture.reader("types").commit_interval(FLUSH_INTERVAL);
        builder.handler_factory(move |_| {
            let mut pacer = pacer();
            move |m: &Message<'_>| {
                assert_eq!(m.typed::<OrderId>()?.id, 4711);
                let known = m.variant::<Known>()?;
                assert_eq!(Record::variant(&known)?.body(), br#"{"id":4711}"#);
                pacer.advance(1);
                Ok(())
            }
        })
    })
}

fn orders(
    codec: impl for<'a> Codec<'a, Order<'a>> + Clone + Send,
    mut pacer: Pacer,
) -> impl BatchHandler {
    typed_batch::<Order>(codec, move |orders, batch| {
        assert_eq!(orders.len(), batch.len());
        for order in orders {
            assert!(order.id == 4711 && order.customer == "a customer's name");
        }
        pacer.advance(orders.len());
        batch.done_all();
        Ok(())
    })
}

fn json_batch_handler(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(true, |pacer| {
        let builder = fixture
            .reader("json-batches")
            .commit_interval(FLUSH_INTERVAL);
        builder.batch_handler_factory(move |_| orders(Json::default(), pacer()))
    })
}

/// A custom codec that copies the body into the scratch buffer before parsing.
#[derive(Clone)]
struct CopyingCodec;

impl<'a> Codec<'a, Order<'a>> for CopyingCodec {
    fn decode(&mut self, body: &'a [u8], buffer: &'a mut Vec<u8>) -> HandlerResult<Order<'a>> {
        buffer.extend_from_slice(body);
        let mut words = std::str::from_utf8(buffer)?.split('"');
        let id = words
            .nth(2)
            .ok_or("no id")?
            .trim_matches([':', ','])
            .parse()?;
        let customer = words.nth(2).ok_or("no customer")?;
        Ok(Order { id, customer })
    }
}

fn codec_handler(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(true, |pacer| {
        let builder = fixture.reader("codec").commit_interval(FLUSH_INTERVAL);
        builder.handler_factory(move |_| {
            let mut pacer = pacer();
            typed::<Order>(CopyingCodec, move |order, _| {
                assert!(order.id == 4711 && order.customer == "a customer's name");
                pacer.advance(1);
                Ok(())
            })
        })
    })
}

fn codec_batch_handler(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(true, |pacer| {
        let builder = fixture
            .reader("codec-batches")
            .commit_interval(FLUSH_INTERVAL);
        builder.batch_handler_factory(move |_| orders(CopyingCodec, pacer()))
    })
}

fn filtered_read(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(true, |pacer| {
        let builder = fixture.reader("filtered").commit_interval(FLUSH_INTERVAL);
        reading_messages(builder.filter(["Other", "OrderPlaced"]), pacer)
    })
}

/// Returns a builder for a work queue consumer.
fn worker(fixture: &Fixture, name: &str) -> ConsumerBuilder {
    fixture.reader(name).delivery(Delivery::WorkQueue)
}

fn group_batches(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(false, |pacer| {
        worker(fixture, "group-batches").batch_handler_factory(move |_| {
            let mut pacer = pacer();
            move |b: &Batch<'_>| -> HandlerResult {
                for (i, m) in b.iter().enumerate() {
                    b.check_cancelled()?;
                    check_message(&m)?;
                    b.done(i + 1);
                }
                pacer.advance(b.len());
                Ok(())
            }
        })
    })
}

fn external_read(fixture: &Fixture) -> Vec<AllocCount> {
    fixture.fill("apart", &Record::new("OrderPlaced", &EXTERNAL_BODY));
    measure_lanes(true, |pacer| {
        let builder = fixture
            .streams
            .consumer("apart")
            .name("c")
            .batch_size(BATCH as u32)
            .commit_interval(FLUSH_INTERVAL);

        builder.handler_factory(move |_| {
            let mut pacer = pacer();
            move |m: &Message<'_>| -> HandlerResult {
                assert!(m.body() == EXTERNAL_BODY);
                pacer.advance(1);
                Ok(())
            }
        })
    })
}

fn group_messages(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(false, |pacer| {
        let builder = worker(fixture, "group-messages").commit_interval(FLUSH_INTERVAL);
        reading_messages(builder.on_error(OnError::Retry).retries(3), pacer)
    })
}

fn leased_messages(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(false, |pacer| {
        let builder = fixture.reader("leased").delivery(Delivery::LeasedQueue);
        reading_messages(builder.commit_interval(FLUSH_INTERVAL), pacer)
    })
}

fn limited_messages(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(true, |pacer| {
        // Each lane needs a permit, because the lanes wait for each other in the handler.
        let builder = fixture.reader("limited").max_in_flight(PARTITIONS as u32);
        reading_messages(builder.commit_interval(FLUSH_INTERVAL), pacer)
    })
}

fn batch_commits(fixture: &Fixture) -> Vec<AllocCount> {
    measure_lanes(true, |pacer| {
        let builder = fixture.reader("sync").commit(Commit::Batch);
        // The first poll for resets allocates, so it must be part of the warm-up.
        let builder = builder.commit_interval(FLUSH_INTERVAL);
        reading_messages(builder, pacer)
    })
}

// -- end to end, with hundreds of position flushes

fn position_flush(fixture: &Fixture) -> Vec<AllocCount> {
    let window = Arc::new(Window::new(PARTITIONS + 1));
    let shared_handle = Arc::clone(&window);
    let builder = fixture.streams.consumer("live").name("flushed");
    let pacer = move || Pacer::new(&shared_handle, WARM_UP, *MESSAGES / PARTITIONS);
    let consumer = reading_messages(builder.commit_interval(FLUSH_INTERVAL), Box::new(pacer))
        .start()
        .unwrap();
    let publisher = fixture.streams.publisher("live").unwrap().dedicated();
    let shared_handle = Arc::clone(&window);

    let publish = move || {
        let messages = [0, 1].map(|p| order().partition(p));
        let mut results = result_buffer(messages.len());
        let mut to_each = |n: usize| {
            for _ in 0..n {
                results.clear();
                publisher.send_batch_into(&messages, &mut results).unwrap();
                assert!(results.iter().all(Result::is_ok));
            }
        };
        to_each(WARM_UP);
        shared_handle.wait_for_sample();

        to_each(*MESSAGES / PARTITIONS);
        shared_handle.wait_for_sample();
    };

    let thread = thread::Builder::new()
        .name("publisher".into())
        .spawn(publish)
        .unwrap();
    let names = ["lane", "positions", "publisher"];

    let counts_before = window.sample(&names);
    let writes_before = writes(fixture);
    let updated_before = metadata_updated_at(fixture);

    let counts_after = window.sample(&names);
    let writes_after = writes(fixture);
    let updated_after = metadata_updated_at(fixture);

    thread.join().unwrap();
    assert!(consumer.partitions().iter().all(|p| p.failures == 0));
    assert!(consumer.stop().uncommitted.is_empty());

    // Each flush issues two HSETs: positions and ordinals.
    let flushes = (writes_after - writes_before) / 2;
    assert!(flushes >= 200, "only {flushes} flushes");
    assert_ne!(
        updated_before, updated_after,
        "no diagnostics were written meanwhile"
    );
    let counts = counting::between(&counts_before, counts_after);
    assert_eq!(counts.len(), PARTITIONS + 2, "{counts:?}");
    counts
}

/// Returns the number of `HSET` calls that the server has executed.
fn writes(fixture: &Fixture) -> u64 {
    let stats = fixture
        .server
        .command(&["INFO", "commandstats"])
        .unwrap()
        .text();
    let calls = stats.split("cmdstat_hset:calls=").nth(1).unwrap();
    calls.split(',').next().unwrap().parse().unwrap()
}

/// Returns the `updatedUtc` timestamp in the position metadata of topic `live`.
fn metadata_updated_at(fixture: &Fixture) -> String {
    let keys = fixture.server.command(&["KEYS", "*{live}*"]).unwrap();
    let meta = keys.items().iter().map(Reply::text).find_map(|key| {
        let updated_at = fixture
            .server
            .command(&["HGET", &key, "0:updatedUtc"])
            .ok()?
            .text();
        (updated_at.len() > 20 && !updated_at.starts_with("WRONGTYPE")).then_some(updated_at)
    });
    meta.expect("diagnostics of the live consumer")
}

/// `parking_lot` grows a global table when more threads have waited on its locks than ever before.
/// A thread's first wait can happen during a measurement, so grow the table in advance.
fn grow_parking_table() {
    const THREADS: usize = 32;

    let lock = parking_lot::Mutex::new(());
    let barrier = std::sync::Barrier::new(THREADS);
    let _held = lock.lock();
    thread::scope(|s| {
        for _ in 0..THREADS {
            s.spawn(|| {
                assert!(lock.try_lock_for(Duration::from_millis(10)).is_none());
                barrier.wait();
            });
        }
    });
}
