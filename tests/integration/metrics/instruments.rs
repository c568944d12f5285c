//! Drives every metric above zero, and checks series lifetime and label cardinality.
#![allow(clippy::float_cmp)]

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

use streamlane::{
    config::{Assignment, BufferedPublisherSettings, OnError, StartFrom, TopicSettings, Trim},
    consumer::LaneState,
    metrics::{Metrics, Value},
    publisher::DeliveryTime,
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::*;

/// The maximum observed value of each instrument, across all labels.
#[derive(Default)]
struct Peaks(BTreeMap<&'static str, f64>);

impl Peaks {
    #[allow(clippy::cast_precision_loss)]
    fn observe(&mut self, metrics: &Metrics) {
        metrics.visit(&mut |sample| {
            let value = match sample.value {
                Value::Counter(n) => n as f64,
                Value::Gauge(n) => n,
                Value::Histogram { count, .. } => count as f64,
                _ => return,
            };
            let peak = self.0.entry(sample.instrument.name).or_default();
            *peak = peak.max(value);
        });
    }

    fn is_seen(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|peak| *peak > 0.0)
    }

    /// Polls until each named instrument has been above zero.
    #[track_caller]
    fn wait_for_nonzero(&mut self, streams: &Streams, names: &[&str]) {
        let metrics = streams.metrics();
        for name in names {
            wait_until(name, || {
                self.observe(&metrics);
                self.is_seen(name)
            });
        }
    }
}

/// The values of one instrument, by their labels.
fn values(streams: &Streams, name: &str) -> BTreeMap<Vec<String>, f64> {
    let mut found = BTreeMap::new();
    streams.metrics().visit(&mut |sample| {
        if sample.instrument.name == name {
            let labels = sample.labels.iter().map(|(_, value)| (*value).to_owned());
            #[allow(clippy::cast_precision_loss)]
            let value = match sample.value {
                Value::Counter(n) => n as f64,
                Value::Gauge(n) => n,
                _ => return,
            };
            found.insert(labels.collect(), value);
        }
    });
    found
}

fn publishing(peaks: &mut Peaks) {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let topic = "m-publish";
    let settings = settings(&relay.url(), topic, 2).publish_timeout(3 * SECOND);
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher(topic).unwrap();
    let draft = |p| Record::new("T", "x").partition(p);
    for _ in 0..2 {
        publisher.send(&draft(0).dedupe("once", HOUR)).unwrap();
    }

    publisher
        .schedule(&draft(0), DeliveryTime::After(ms(50)))
        .unwrap();
    let broken = ["SET", &stream_key(topic, 1), "no stream"];
    server.command(&broken).unwrap();
    publisher.send(&draft(1)).unwrap_err();
    publisher
        .schedule(&draft(1), DeliveryTime::After(ms(50)))
        .unwrap();

    let known = [
        "streams.published",
        "streams.publish.duration",
        "streams.publish.repeated",
        "streams.publish.refused",
        "streams.delayed.scheduled",
        "streams.delayed.moved",
        "streams.delayed.postponed",
    ];
    peaks.wait_for_nonzero(&streams, &known);

    relay.fault(Direction::Replies, Fault::BlackHole);
    publisher.send(&draft(0)).unwrap_err();
    peaks.wait_for_nonzero(&streams, &["streams.publish.unknown"]);
}

fn buffered(peaks: &mut Peaks) {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let topic = "m-buffer";
    let buffering = BufferedPublisherSettings::default()
        .buffer_size(100)
        .batch_size(10)
        .drop_oldest(true);
    let settings = settings(&relay.url(), topic, 1).with_buffered_publisher(topic, buffering);
    let streams = Streams::open(settings).unwrap();
    let mut publisher = streams.buffered(topic).unwrap();
    let message = Record::new("T", "x").key("k");
    publisher.enqueue(&message).unwrap();
    assert!(publisher.flush(WAIT_TIMEOUT).is_clean());

    relay.fault_existing(Direction::Replies, Fault::Swallow);
    publisher.enqueue(&message).unwrap();
    wait_until("the write", || stream_len(&server, topic, 0) == 2);

    run_command(&server, &["XTRIM", &stream_key(topic, 0), "MAXLEN", "0"]);
    relay.reset();
    assert!(publisher.flush(WAIT_TIMEOUT).is_clean());
    peaks.wait_for_nonzero(&streams, &["streams.publish.possible_duplicates"]);

    relay.refuse_new(true).unwrap();
    relay.reset();
    for _ in 0..1000 {
        publisher.enqueue(&message).unwrap();
    }
    peaks.wait_for_nonzero(
        &streams,
        &["streams.buffer.queued", "streams.buffer.dropped"],
    );
    let closed = publisher.close(ms(50));
    assert!(!closed.undelivered.is_empty());
    peaks.wait_for_nonzero(&streams, &["streams.buffer.returned"]);

    drop(publisher);
    wait_until("the queue to be gone", || {
        values(&streams, "streams.buffer.queued").is_empty()
    });
}

/// A handler whose action is selected by the message body.
fn scripted_handler(m: &Message<'_>, go: &AtomicBool) -> HandlerResult {
    match m.body() {
        b"skip" => Err(LedgerDown)?,
        b"park" => Err(LedgerDown).or_dead_letter(),
        b"stop" => Err(LedgerDown).or_stop(),
        b"panic" => panic!("intentional panic"),
        b"block" if !go.load(SeqCst) => Err(LedgerDown).or_block(),
        b"wait" => {
            wait_until("the test to release the handler", || go.load(SeqCst));
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Adds a message and waits for its lane to read it. A filtered entry in the same batch is counted
/// before the handler is called.
fn publish_and_wait_for_read(server: &PrivateServer, streams: &Streams, key: &str) {
    let before = values(streams, "streams.filtered");
    let add = "redis.call('XADD', KEYS[1], '*', 'b', '', 't', 'U')
        redis.call('XADD', KEYS[1], '*', 'b', 'fine', 't', 'T')";
    run_command(server, &["EVAL", add, "1", key]);
    wait_until("the read", || values(streams, "streams.filtered") != before);
}

fn consuming(peaks: &mut Peaks) {
    let server = server();
    let topic = "m-consume";
    let settings = settings(&server.url(), topic, 3).sample_interval(ms(1000));
    let streams = Streams::open(settings).unwrap();
    let go = Arc::new(AtomicBool::new(false));
    let handle = {
        let go = Arc::clone(&go);
        move |m: &Message<'_>| scripted_handler(m, &go)
    };
    let builder = streams
        .consumer(topic)
        .name("c")
        .filter(["T"])
        .max_in_flight(1)
        .max_partitions(2)
        .block_timeout(SHORT)
        .lease_renew(ms(200))
        .lease_ttl(ms(2000))
        .on_error(config::OnError::Discard);
    let consumer = builder.handler(handle).start().unwrap();
    wait_until("two partitions", || consumer.owned().len() == 2);

    let own = consumer.owned();
    let publisher = streams.publisher(topic).unwrap();
    publisher
        .send(&Record::new("U", "").partition(own[0]))
        .unwrap();
    publish_to(&streams, topic, own[0], &["fine", "skip", "park", "panic"]);

    let payload = "0123456789abcdef0123456789abcdef 70000";
    let raw = [
        "XADD",
        &stream_key(topic, own[0]),
        "*",
        "b",
        "",
        "t",
        "T",
        "x",
        payload,
    ];
    server.command(&raw).unwrap();

    let known = [
        "streams.consumed",
        "streams.filtered",
        "streams.errors",
        "streams.skipped",
        "streams.dead",
        "streams.payload.missing",
        "streams.connections",
        "streams.batch.duration",
        "streams.batch.size",
        "streams.message.age",
        "streams.in_flight.max",
        "streams.partitions.eligible",
        "streams.partitions.leased",
        "streams.partitions.leased.max",
        "streams.partitions.unowned",
    ];
    peaks.wait_for_nonzero(&streams, &known);

    let errors = |policy: &str, name: &str| {
        let labels = [topic, "c", policy, name].map(str::to_owned).to_vec();
        values(&streams, "streams.errors").get(&labels).copied()
    };
    wait_until("all errors", || errors("best_effort", "Error") == Some(1.0));
    assert_eq!(errors("best_effort", "LedgerDown"), Some(1.0));
    assert_eq!(errors("best_effort", "HandlerPanic"), Some(1.0));
    assert_eq!(errors("park", "LedgerDown"), Some(1.0));

    publish_to(&streams, topic, own[1], &["wait"]);
    wait_until("the call", || consumer.in_flight() == 1);
    let behind = [
        "streams.in_flight",
        "streams.handler.busy_ms",
        "streams.lag.entries",
        "streams.lag.ms",
        "streams.stream.length",
        "streams.sample.age_ms",
    ];
    peaks.wait_for_nonzero(&streams, &behind);
    publish_and_wait_for_read(&server, &streams, &stream_key(topic, own[0]));

    // The second call waits for the in-flight permit. The wait is not observable until it ends.
    thread::sleep(SHORT);
    go.store(true, SeqCst);
    peaks.wait_for_nonzero(&streams, &["streams.backpressure.wait"]);

    go.store(false, SeqCst);
    publish_to(&streams, topic, own[0], &["block"]);
    peaks.wait_for_nonzero(&streams, &["streams.blocked", "streams.block.duration_ms"]);

    go.store(true, SeqCst);
    publish_to(&streams, topic, own[1], &["stop"]);
    peaks.wait_for_nonzero(&streams, &["streams.stopped"]);
    wait_until("the block to end", || {
        values(&streams, "streams.blocked")
            .values()
            .all(|n| *n == 0.0)
    });
    assert!(consumer.pause_partition(own[0]));
    peaks.wait_for_nonzero(&streams, &["streams.paused"]);
    assert!(consumer.resume_partition(own[0]));
    wait_until("the pause to end", || {
        values(&streams, "streams.paused")
            .values()
            .all(|n| *n == 0.0)
    });

    let key = format!("re:p:{{{topic}}}:c");
    server.command(&["SET", &key, "no hash"]).unwrap();
    publish_to(&streams, topic, own[0], &["fine"]);
    peaks.wait_for_nonzero(&streams, &["streams.positions.flush_failures"]);
    server.command(&["DEL", &key]).unwrap();
}

fn dead_letters(peaks: &mut Peaks) {
    let server = server();
    let topic = "m-letters";
    let settings = settings(&server.url(), topic, 1).sample_interval(ms(1000));
    let streams = Streams::open(settings).unwrap();
    let payload = "0123456789abcdef0123456789abcdef 70000";
    publish_to(&streams, topic, 0, &["park"]);

    let raw = [
        "XADD",
        &stream_key(topic, 0),
        "*",
        "b",
        "",
        "t",
        "T",
        "x",
        payload,
    ];
    server.command(&raw).unwrap();

    let dead_lettering = |name: &str, age| {
        let never = AtomicBool::new(false);
        let builder = streams
            .consumer(topic)
            .name(name)
            .on_error(OnError::DeadLetter)
            .retries(0)
            .dead_letters_max_len(1000)
            .dead_letters_max_age(age);
        let consumer = builder.handler(move |m: &Message<'_>| scripted_handler(m, &never));
        consumer.start().unwrap()
    };

    let _short_retention = dead_lettering("d", ms(1000));
    dead_lettering("c", HOUR).drain(WAIT_TIMEOUT).unwrap();
    let dead_letters = streams.admin().dead_letters(topic, "c");
    let all = dead_letters.page(None, 10).unwrap().items;
    assert_eq!(all.len(), 2);

    // Approximate trimming removes whole nodes of 100 entries.
    publish_to(&streams, "m-many", 0, &["park"; 250]);
    let many = streams
        .consumer("m-many")
        .name("c")
        .dead_letters_max_len(1)
        .dead_letters_max_age(HOUR)
        .dead_letters_evict(true);
    let many = many.handler(|_| Err(LedgerDown).or_dead_letter());
    let _many = many.start().unwrap();

    for letter in &all {
        dead_letters
            .clone()
            .to_all_consumers()
            .replay(&[letter.id])
            .unwrap();
    }

    dead_letters.delete(&[all[0].id]).unwrap();
    let known = [
        "streams.dead.length",
        "streams.dead.replayed",
        "streams.dead.replay.duration",
        "streams.dead.replay_failures",
        "streams.dead.deleted",
        "streams.dead.trimmed",
        "streams.dead.displaced",
    ];
    peaks.wait_for_nonzero(&streams, &known);
}

fn queueing(peaks: &mut Peaks) {
    let server = server();
    let topic = "m-queue";
    let settings = settings(&server.url(), topic, 1).sample_interval(ms(1000));
    let streams = Streams::open(settings).unwrap();

    let begun = Seen::default();
    let go = Arc::new(AtomicBool::new(false));
    let handle = {
        let begun = begun.clone();
        let go = Arc::clone(&go);
        move |m: &Message<'_>| -> HandlerResult {
            begun.push(());
            match m.body() {
                b"fails" if m.attempt() == 1 => Err(LedgerDown)?,
                _ => scripted_handler(m, &go),
            }
        }
    };

    let builder = worker(&streams, topic)
        .commit_interval(SHORT)
        .on_error(OnError::Retry)
        .retries(3)
        .retry_backoff(ms(20))
        .retry_backoff_max(ms(20));
    let _consumer = builder
        .claim_interval(ms(100))
        .handler(handle)
        .start()
        .unwrap();
    publish_to(&streams, topic, 0, &["fails"]);
    begun.wait_for(2);
    peaks.wait_for_nonzero(&streams, &["streams.retried", "streams.acked"]);

    let id = publish_to(&streams, topic, 0, &["wait"])[0].to_string();
    begun.wait_for(3);

    // These stay unread while the handler is blocked.
    publish_to(&streams, topic, 0, &["fine", "fine"]);
    let sampled = [
        "streams.pending",
        "streams.pending.oldest_idle_ms",
        "streams.pending.max_deliveries",
        "streams.unread",
    ];
    peaks.wait_for_nonzero(&streams, &sampled);

    let claim = ["XCLAIM", &stream_key(topic, 0), "c", "tool", "0", &id];
    server.command(&claim).unwrap();
    go.store(true, SeqCst);
    peaks.wait_for_nonzero(&streams, &["streams.late"]);
}

fn gaps(peaks: &mut Peaks) {
    let server = server();
    for (topic, counted) in [("m-counted", true), ("m-uncounted", false)] {
        let streams = open(&server.url(), topic, 1);
        let seen = Seen::default();
        let builder = || streams.consumer(topic).name("c").block_timeout(SHORT);
        let ids = publish_to(&streams, topic, 0, &["0", "1", "2"]);
        let consumer = recording(builder(), &seen).start().unwrap();
        seen.wait_for(3);

        let _ = consumer.stop();
        publish_to(&streams, topic, 0, &["3", "4", "5"]);
        if !counted {
            // Another implementation commits a position without an ordinal.
            let key = format!("re:p:{{{topic}}}:c");
            server
                .command(&["HSET", &key, "0", &ids[1].to_string()])
                .unwrap();
        }

        let key = stream_key(topic, 0);
        server.command(&["XTRIM", &key, "MAXLEN", "1"]).unwrap();
        let _consumer = recording(builder(), &seen).start().unwrap();
        seen.wait_for(4);
        let known: &[&str] = if counted {
            &["streams.gaps", "streams.lost"]
        } else {
            &["streams.gaps.unknown"]
        };
        peaks.wait_for_nonzero(&streams, known);
    }

    let settings = settings(&server.url(), "m-missing", 1).sample_interval(ms(1000));
    let streams = Streams::open(settings).unwrap();
    publish_to(&streams, "m-missing", 0, &["0"]);
    let builder = streams
        .consumer("m-missing")
        .name("c")
        .block_timeout(SHORT)
        .handler(|_: &Message<'_>| Err(LedgerDown).or_block());
    let consumer = builder.start().unwrap();
    wait_until("the lane to block", || {
        consumer.partitions()[0].state == LaneState::Blocked
    });

    publish_to(&streams, "m-missing", 0, &["1", "2", "3"]);
    let trim = ["XTRIM", &stream_key("m-missing", 0), "MAXLEN", "1"];
    server.command(&trim).unwrap();
    peaks.wait_for_nonzero(&streams, &["streams.missing"]);
}

fn trimming(peaks: &mut Peaks) {
    let server = server();
    let topic = "m-trim";
    let of_topic = crate::support::retention::dropping()
        .partitions(1)
        .trim(Trim::Exact)
        .max_len(100)
        .clamp_release_threshold(0.5)
        .retention(ms(1000))
        .background_trim_interval(ms(1000));
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.with_topic(topic, of_topic)).unwrap();
    let seen = Seen::default();
    publish_to(&streams, topic, 0, &["first"]);

    let consumer = recording(streams.consumer(topic).name("c"), &seen);
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    publish(&streams, topic, 0..200);
    let _publisher = streams.publisher(topic).unwrap();
    let late = streams.consumer(topic).name("late");
    let late = recording(late.start_from(StartFrom::Beginning), &seen);
    late.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    run_command(&server, &["CONFIG", "SET", "maxmemory", "50mb"]);

    let limited = TopicSettings::default().max_backlog(10);
    streams.admin().create("m-backlog", limited).unwrap();
    let rejecting = streams.publisher("m-backlog").unwrap();
    rejecting.publish("k", "T", "x").unwrap();
    let known = [
        "streams.backlog.used",
        "streams.server.memory.used",
        "streams.trimmed",
        "streams.trimmed.before.start",
        "streams.trim.attempts",
        "streams.trimmed.unread",
        "streams.clamp.released",
    ];
    let until = std::time::Instant::now() + 3 * WAIT_TIMEOUT;
    while !known.iter().all(|n| peaks.is_seen(n)) && std::time::Instant::now() < until {
        peaks.observe(&streams.metrics());
        thread::sleep(ms(20));
    }
    peaks.wait_for_nonzero(&streams, &known);
}

fn replicas(peaks: &mut Peaks) {
    let pair = replication::Replicated::start();
    let streams = open(&pair.primary.url(), "m-replicas", 1);
    let _publisher = streams.publisher("m-replicas").unwrap();
    let names = ["streams.replicas.in_sync", "streams.replicas.connected"];
    peaks.wait_for_nonzero(&streams, &names);
}

fn requests(peaks: &mut Peaks) {
    let server = server();
    let topic = "m-requests";
    let streams = open(&server.url(), topic, 1);
    let requester = streams.requester(topic).unwrap();
    let ask = |body, timeout| requester.request(&Record::new("T", body), timeout);

    // The first of these expires, and the second cannot be replied to.
    let name = "0123456789abcdef0123456789abcdef";
    set_wrong_type(&server, &format!("re:rp:{{{topic}}}:{name}"));
    let publisher = streams.publisher(topic).unwrap();
    for timeout_us in [1, 600_000_000] {
        let header = format!("{name} 1 {timeout_us}");
        let request = Record::new("T", "").header("streamlane-request", header);
        publisher.send(&request).unwrap();
    }
    ask("", SHORT).unwrap_err();

    let builder = streams.consumer(topic).name("c");
    let builder = builder.reply_handler_factory(|_| {
        |m| match m.body() {
            b"reject" => Err(Failure::reject("no funds")),
            b"park" => Err(LedgerDown).or_dead_letter(),
            b"slow" => {
                std::thread::sleep(2 * SECOND);
                Ok(Record::new("T", ""))
            }
            _ => Ok(Record::new("T", "")),
        }
    });
    let _consumer = builder.dead_letters_max_len(1).start().unwrap();
    for body in ["reject", "park"] {
        ask(body, WAIT_TIMEOUT).unwrap_err();
    }
    let _ = ask("slow", SECOND);
    ask("", WAIT_TIMEOUT).unwrap();
    peaks.observe(&streams.metrics());
}

/// The server freezes during a transactional request.
fn unknown_outcome(peaks: &mut Peaks) {
    let server = Arc::new(server());
    let streams = open_with_timeout(&server.url(), "m-unknown", 2 * SECOND);
    let frozen = Arc::clone(&server);
    let engine = streams.consumer("m-unknown").name("c");
    let engine = engine.transactional_reply_handler(move |_, _| Ok(frozen.pause()?));
    let engine = engine.start().unwrap();
    wait_until_running(&engine);

    let requester = streams.transactional_requester("m-unknown").unwrap();
    let request = Record::new("T", "").key("k");
    requester.request(&request, 4 * SECOND).unwrap_err();
    peaks.observe(&streams.metrics());
    server.resume().unwrap();
}

#[test]
fn every_metric_becomes_nonzero() {
    let mut peaks = Peaks::default();
    publishing(&mut peaks);
    buffered(&mut peaks);
    consuming(&mut peaks);
    dead_letters(&mut peaks);
    queueing(&mut peaks);
    gaps(&mut peaks);
    trimming(&mut peaks);
    replicas(&mut peaks);
    requests(&mut peaks);
    unknown_outcome(&mut peaks);
    let names = Metrics::instruments().map(|i| i.name);
    let unseen: Vec<_> = names.filter(|name| !peaks.is_seen(name)).collect();
    assert!(unseen.is_empty(), "{unseen:?}");
}

/// The gauge must be computed at scrape time, because a stuck lane cannot update it.
#[test]
fn busy_gauge_grows_while_handler_is_stuck() {
    let server = server();
    let topic = "m-frozen";
    let streams = open(&server.url(), topic, 2);
    let go = Arc::new(AtomicBool::new(false));
    let handle = {
        let go = Arc::clone(&go);
        move |m: &Message<'_>| scripted_handler(m, &go)
    };
    let stop_guard = StopOnDrop(&go);
    let consumer = streams
        .consumer(topic)
        .name("c")
        .block_timeout(SHORT)
        .handler(handle)
        .start()
        .unwrap();
    wait_until_running(&consumer);

    publish_to(&streams, topic, 0, &["wait"]);
    publish_to(&streams, topic, 1, &["stop"]);
    let of = |name: &str, partition: &str| {
        let labels = [topic, partition, "c"].map(str::to_owned).to_vec();
        values(&streams, name).get(&labels).copied()
    };
    let busy = |partition: &str| of("streams.handler.busy_ms", partition).unwrap();
    wait_until("the call", || busy("0") > 0.0);

    let first = busy("0");
    wait_until("the gauge to grow", || busy("0") > first);
    wait_until("the stop", || of("streams.stopped", "1") == Some(1.0));
    assert_eq!((busy("1"), of("streams.stopped", "0")), (0.0, Some(0.0)));

    drop(stop_guard);
    wait_until("the call to end", || busy("0") == 0.0);
    wait_until("the message to be counted", || {
        of("streams.consumed", "0") == Some(1.0)
    });
    let _ = consumer.stop();

    // A normal stop removes a lane's series. A lane stopped by an error keeps them until the handle
    // is dropped.
    assert_eq!(
        (of("streams.consumed", "0"), of("streams.stopped", "0")),
        (None, None)
    );
    assert_eq!(of("streams.stopped", "1"), Some(1.0));

    drop(consumer);
    assert!(values(&streams, "streams.stopped").is_empty());
    assert!(values(&streams, "streams.in_flight").is_empty());
}

#[test]
fn released_partition_has_no_series() {
    let server = server();
    let topic = "m-released";
    let join = |pod: &str| {
        let settings = settings(&server.url(), topic, 2).instance_name(pod);
        let streams = Streams::open(settings).unwrap();
        let builder = streams
            .consumer(topic)
            .name("c")
            .block_timeout(SHORT)
            .lease_renew(ms(200))
            .lease_ttl(ms(2000));
        let consumer = recording(builder, &Seen::default()).start().unwrap();
        (streams, consumer)
    };

    let partitions = |streams: &Streams| -> Vec<String> {
        values(streams, "streams.blocked")
            .into_keys()
            .map(|labels| labels[1].clone())
            .collect()
    };

    let first = join("m-first");
    wait_until("series for both partitions", || {
        partitions(&first.0) == ["0", "1"]
    });

    let batches = |streams: &Streams| {
        let text = streams.metrics().to_prometheus();
        let families = prometheus::parse(&text).unwrap();
        let all = &families["streams_batch_size"].series;
        let (_, (_, count)) = all
            .iter()
            .find(|(name, _)| name.ends_with("_count"))
            .unwrap();
        *count
    };

    publish_to(&first.0, topic, 0, &["a"]);
    publish_to(&first.0, topic, 1, &["a"]);
    wait_until("both messages", || batches(&first.0) == 2.0);
    let second = join("m-second");
    wait_until("one partition per instance", || {
        partitions(&first.0).len() == 1 && partitions(&second.0).len() == 1
    });
    assert_ne!(partitions(&first.0), partitions(&second.0));
    assert_eq!(
        batches(&first.0),
        2.0,
        "consumer-level series survive a rebalance"
    );

    drop(second);
    wait_until("series for both partitions", || {
        partitions(&first.0) == ["0", "1"]
    });
    assert_eq!(batches(&first.0), 2.0);
}

/// Adds 10 fake members to the ownership hash and to the consumer group.
const MEMBERS: &str = "
for n = 1, 10 do
  local id = string.format('00000000-0000-0000-0000-%012d', n)
  redis.call('HSET', KEYS[1], 'i:' .. id, id .. '|member-' .. n)
  redis.call('ZADD', KEYS[2], 1e15, 'i:' .. id)
  for p = 3, 4 do redis.call('XGROUP', 'CREATECONSUMER', KEYS[p], 'q', 'member-' .. n) end
end";

#[test]
fn label_cardinality_is_bounded() {
    let server = server();
    let topic = "m-labels";
    let settings = settings(&server.url(), topic, 2).topic_refresh(ms(50));
    let streams = Streams::open(settings).unwrap();
    let handle = |m: &Message<'_>| match body_text(m).parse::<u32>() {
        Ok(n) if n % 7 == 0 => Err(format!("no {n}"))?,
        _ => Ok(()),
    };

    let ordered = streams
        .consumer(topic)
        .name("c")
        .assignment(Assignment::Static { index: 0, count: 1 });
    let ordered = ordered.block_timeout(SHORT).lease_renew(ms(200));
    let ordered = ordered
        .on_error(config::OnError::Discard)
        .handler(handle)
        .start()
        .unwrap();

    let queue = worker(&streams, topic)
        .name("q")
        .on_error(config::OnError::Discard)
        .handler(handle);
    let queue = queue.start().unwrap();

    // Compare label sets only, because some instruments appear only while their value is known.
    let labels = || {
        let text = streams.metrics().to_prometheus();
        let families = prometheus::parse(&text).unwrap_or_else(|e| panic!("{e}: {text}"));
        let all = families.into_values().flat_map(|family| family.series);
        let labels = all.map(|(_, (labels, _))| format!("{labels:?}"));
        labels.collect::<BTreeSet<_>>()
    };

    let publisher = streams.publisher(topic).unwrap();
    let publish = |range: std::ops::Range<u32>| {
        let fields: Vec<_> = range
            .map(|n| [format!("key-{n}"), format!("T{n}"), n.to_string()])
            .collect();
        let records: Vec<_> = fields
            .iter()
            .map(|[key, message_type, body]| Record::new(message_type, body).key(key))
            .collect();
        let stored = publisher.send_batch(&records);
        assert!(stored.iter().all(Result::is_ok));
    };

    let done = |n: f64| {
        let sum = |name| values(&streams, name).values().sum::<f64>();
        wait_until("all to be handled", || {
            sum("streams.consumed") + sum("streams.skipped") == 2.0 * n
        });
    };

    publish(0..100);
    done(100.0);
    let before = labels();

    let keys = [
        "re:o:{m-labels}:c",
        "re:e:{m-labels}:c",
        &stream_key(topic, 0),
        &stream_key(topic, 1),
    ];
    let members = [&["EVAL", MEMBERS, "4"], &keys[..]].concat();
    server.command(&members).unwrap();

    publish(100..200);
    done(200.0);
    let known = || streams.ownership().iter().map(|o| o.members.len()).max();
    wait_until("the members to be seen", || known() > Some(10));
    assert_eq!(labels(), before);

    // Dropped consumers leave no series.
    for n in 0..2 {
        let name = format!("passing-{n}");
        let temporary = streams.consumer(topic).name(&*name).max_partitions(1);
        drop(recording(temporary, &Seen::default()).start().unwrap());
    }
    assert_eq!(labels(), before);

    for n in 0..3 {
        let topic = format!("dropped-{n}");
        let publisher = streams.publisher(topic).unwrap();
        publisher.publish("k", "T", "x").unwrap();
    }

    let with_others = labels();
    let others: Vec<_> = with_others.difference(&before).collect();
    assert!(others.iter().all(|labels| labels.contains("dropped-")));
    assert_eq!(
        others.len(),
        3 * (2 + 1 + 17),
        "two partitions each, the topic and its buckets"
    );

    let drop_them = "for _, key in ipairs(redis.call('KEYS', '*{dropped-*}*')) do redis.call('UNLINK', key) end";
    server.command(&["EVAL", drop_them, "0"]).unwrap();
    wait_until("the series of deleted topics to be removed", || {
        labels() == before
    });

    drop(ordered);
    drop(queue);
    let left = streams.metrics().to_prometheus();
    assert!(!left.contains("consumer="), "{left}");
}

#[test]
fn metrics_handle_does_not_keep_streams_alive() {
    let server = server();
    let streams = open(&server.url(), "m-ends", 1);
    streams
        .publisher("m-ends")
        .unwrap()
        .publish("k", "T", "x")
        .unwrap();

    let metrics = streams.metrics();
    let other = metrics.clone();
    assert!(
        other
            .to_prometheus()
            .contains("streams_published_total{topic=\"m-ends\",partition=\"0\"} 1\n")
    );

    drop(streams);
    assert_eq!(metrics.to_prometheus(), "");
}
