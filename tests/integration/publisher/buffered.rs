//! Buffered publisher: batching, ordering, overflow, retries and accounting.

use std::{
    collections::BTreeMap,
    fs,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::{BufferedPublisherSettings, TopicSettings},
    publisher::{BufferedPublisher, FlushReport, Receipt},
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{harness::PrivateCluster, process::run_isolated, *};

/// Allowed overrun of a timeout. The documented limit is 0.5 s; this allows for slow machines.
const MARGIN: Duration = Duration::from_secs(3);

fn open_with_publisher(
    url: &str,
    topic: &str,
    partitions: u32,
    publisher: BufferedPublisherSettings,
) -> Streams {
    Streams::open(settings(url, topic, partitions).with_buffered_publisher(topic, publisher))
        .unwrap()
}

/// Sends only when a batch is full or flushed.
fn lingering() -> BufferedPublisherSettings {
    BufferedPublisherSettings::default().linger(HOUR)
}

fn message(body: &str) -> Record<'_> {
    Record::new("T", body).key("k")
}

fn numbers(server: &PrivateServer, topic: &str, partition: u32) -> Vec<u64> {
    let bodies = stored_bodies(server, topic, partition);
    bodies.iter().map(|b| b.parse().unwrap()).collect()
}

fn enqueue_numbers(publisher: &BufferedPublisher, numbers: std::ops::Range<u32>) {
    for n in numbers {
        publisher
            .enqueue_timeout(&message(&n.to_string()), WAIT_TIMEOUT)
            .unwrap();
    }
}

fn is_increasing(numbers: &[u64]) -> bool {
    numbers.windows(2).all(|w| w[0] < w[1])
}

/// Returns `[stored, refused, unknown, dropped, returned, queued]`.
fn report_counts(f: &FlushReport) -> [u64; 6] {
    [
        f.stored, f.refused, f.unknown, f.dropped, f.returned, f.queued,
    ]
}

#[test]
fn enqueued_message_is_stored_unchanged() {
    let server = server();
    let streams = open_with_publisher(
        &server.url(),
        "orders",
        4,
        BufferedPublisherSettings::default(),
    );
    let mut orders = streams.buffered("orders").unwrap();
    let key = "order-\u{e9}";
    let mut receipt = {
        // The body is dropped before sending, so enqueue must copy it.
        let body = b"a\0b\xff".to_vec();
        let m = Record::new("OrderPlaced", &body)
            .key(key)
            .correlation_id("c-1")
            .traceparent("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01")
            .header("source", "web")
            .header("", "x:y");
        orders.enqueue_tracked(&m).unwrap()
    };

    let id = receipt.wait(WAIT_TIMEOUT).unwrap();
    assert_eq!(
        receipt.wait(Duration::ZERO).unwrap(),
        id,
        "a receipt can be read twice"
    );

    orders
        .enqueue(&Record::new("T", "p3").partition(3).key(key))
        .unwrap();
    let flushed = orders.flush(WAIT_TIMEOUT);
    assert_eq!(report_counts(&flushed), [2, 0, 0, 0, 0, 0], "{flushed:?}");
    assert!(flushed.is_clean() && flushed.into_result().is_ok());

    let direct = Streams::open(settings(&server.url(), "orders", 4)).unwrap();
    let same = direct.publisher("orders").unwrap();
    let m = Record::new("OrderPlaced", b"a\0b\xff")
        .key(key)
        .correlation_id("c-1");
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let m = m
        .traceparent(trace)
        .header("source", "web")
        .header("", "x:y");
    let direct_id = same.send(&m).unwrap().id;

    let all: Vec<_> = (0..4).map(|p| entries(&server, "orders", p)).collect();
    let home = all
        .iter()
        .find(|e| e.iter().any(|(i, _)| *i == id.to_string()))
        .unwrap();
    let fields = |id: StreamId| &home.iter().find(|(i, _)| *i == id.to_string()).unwrap().1;
    assert_eq!(
        fields(id),
        fields(direct_id),
        "the entry should match a direct publish"
    );

    let (_, explicit) = all[3].iter().find(|(_, f)| f[1] == "p3").unwrap();
    assert_eq!(explicit[5], key, "the key is kept");
    let status = publish_stats(&streams);
    assert_eq!((status.stored.iter().sum::<u64>(), status.queued), (2, 0));
}

#[test]
fn messages_do_not_linger_by_default() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let orders = streams.buffered("orders").unwrap();
    // A busy machine delays some messages, but lingering delays all of them.
    wait_until("a message that is stored at once", || {
        let start = Instant::now();
        let mut receipt = orders.enqueue_tracked(&message("0")).unwrap();
        receipt.wait(WAIT_TIMEOUT).unwrap();
        start.elapsed() < Duration::from_millis(5)
    });
}

#[test]
fn full_batch_is_sent_and_partial_batch_waits() {
    let server = server();
    let settings = BufferedPublisherSettings::default()
        .batch_size(4)
        .linger(Duration::from_mins(1));
    let mut orders = open_with_publisher(&server.url(), "orders", 1, settings)
        .buffered("orders")
        .unwrap();
    for n in 0..3 {
        orders.enqueue(&message(&n.to_string())).unwrap();
    }

    // Give the sender thread time to dequeue the partial batch.
    thread::sleep(Duration::from_millis(100));
    assert_eq!((stream_len(&server, "orders", 0), orders.queued()), (0, 3));

    orders.enqueue(&message("3")).unwrap();
    wait_until("the batch", || stream_len(&server, "orders", 0) == 4);
    orders.enqueue(&message("4")).unwrap();
    assert_eq!(
        report_counts(&orders.flush(WAIT_TIMEOUT)),
        [5, 0, 0, 0, 0, 0],
        "flush sends a partial batch"
    );

    orders.enqueue(&message("5")).unwrap();
    let closed = orders.close(WAIT_TIMEOUT);
    assert!(report_counts(&closed.report) == [1, 0, 0, 0, 0, 0] && closed.undelivered.is_empty());
    assert_eq!(numbers(&server, "orders", 0), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn lingering_sender_keeps_room_in_a_buffer_smaller_than_its_batch() {
    let server = server();
    for (buffer, batch) in [(200, 500), (1, 20), (7, 50), (50, 50)] {
        let topic = unique_topic();
        let settings = lingering().buffer_size(buffer).batch_size(batch);
        let streams = open_with_publisher(&server.url(), &topic, 1, settings);
        let publisher = streams.buffered(&topic).unwrap();

        // The sender starts to linger with one message.
        enqueue_numbers(&publisher, 0..1);
        thread::sleep(SOON);
        enqueue_numbers(&publisher, 1..batch - 1);
        assert_eq!(stream_len(&server, &topic, 0), 0, "the batch is not full");

        enqueue_numbers(&publisher, batch - 1..batch);
        wait_until("the batch", || publisher.queued() == 0);
        assert!(
            numbers(&server, &topic, 0)
                .into_iter()
                .eq(0..u64::from(batch))
        );
    }
}

#[test]
fn max_wait_is_measured_from_oldest_message() {
    let server = server();
    let settings = BufferedPublisherSettings::default().linger(Duration::from_millis(150));
    let orders = open_with_publisher(&server.url(), "orders", 1, settings)
        .buffered("orders")
        .unwrap();
    let stop_flag = AtomicBool::new(false);
    let mut receipt = orders.enqueue_tracked(&message("0")).unwrap();
    thread::scope(|s| {
        let stop_guard = StopOnDrop(&stop_flag);
        s.spawn(|| {
            // This trickle would starve a timer that restarts on each message.
            while !stop_guard.0.load(Relaxed) {
                orders.enqueue(&message("1")).unwrap();
                thread::sleep(Duration::from_millis(20));
            }
        });

        let _stop_guard = StopOnDrop(stop_guard.0);
        receipt.wait(WAIT_TIMEOUT).unwrap();
    });
}

#[test]
fn concurrent_enqueues_are_stored_once_in_key_order() {
    let server = server();
    let settings = BufferedPublisherSettings::default().buffer_size(1000);
    let streams = open_with_publisher(&server.url(), "ticks", 4, settings);
    let mut ticks = streams.buffered("ticks").unwrap();
    thread::scope(|s| {
        for t in 0..4u64 {
            let ticks = ticks.clone();
            s.spawn(move || {
                for n in 0..5000u64 {
                    let key = format!("{t}-{}", n % 10);
                    let body = (t * 1_000_000 + n).to_string();
                    ticks
                        .enqueue(&Record::new("Tick", &body).key(&key))
                        .unwrap();
                }
            });
        }
    });

    assert_eq!(
        report_counts(&ticks.flush(WAIT_TIMEOUT * 3)),
        [20_000, 0, 0, 0, 0, 0]
    );

    let mut by_key = BTreeMap::<String, Vec<u64>>::new();
    for p in 0..4 {
        for (_, f) in entries(&server, "ticks", p) {
            by_key
                .entry(f[5].clone())
                .or_default()
                .push(f[1].parse().unwrap());
        }
    }

    assert_eq!(by_key.len(), 40);
    assert!(by_key.values().all(|n| n.len() == 500 && is_increasing(n)));
    let status = publish_stats(&streams);
    assert_eq!(
        (
            status.stored.iter().sum::<u64>(),
            status.queued,
            status.dropped
        ),
        (20_000, 0, 0)
    );
}

#[test]
fn flush_reports_earlier_failures_once_per_handle() {
    let server = server();
    let settings = BufferedPublisherSettings::default().linger(Duration::from_mins(1));

    // Until the partition count is known, only the sender thread detects the invalid partition.
    let all = Settings::default()
        .url(server.url())
        .with_buffered_publisher("orders", settings);
    let streams = Streams::open(all).unwrap();
    server.kill();
    let mut orders = streams.buffered("orders").unwrap();
    orders.enqueue(&message("a")).unwrap();

    let mut bad = orders.enqueue_tracked(&message("b").partition(7)).unwrap();
    server.restart().unwrap();
    wait_until("a connection", || streams.admin().topics(None, 1).is_ok());
    let mut other = orders.clone();
    orders.enqueue(&message("c")).unwrap();
    let flushed = orders.flush(WAIT_TIMEOUT);
    assert_eq!(report_counts(&flushed), [2, 1, 0, 0, 0, 0]);

    let e = flushed.into_result().unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Argument, Outcome::NotApplied)
    );
    assert!(e.to_string().contains("partition 7 is out of range"), "{e}");
    assert_eq!(
        bad.wait(WAIT_TIMEOUT).unwrap_err().to_string(),
        e.to_string()
    );

    orders.enqueue(&message("d")).unwrap();
    assert!(
        orders.flush(WAIT_TIMEOUT).is_clean(),
        "the failure is reported once"
    );
    let late = other.flush(WAIT_TIMEOUT);
    assert_eq!(
        report_counts(&late),
        [3, 1, 0, 0, 0, 0],
        "each handle gets its own report"
    );
    assert!(late.error.is_some());
}

#[test]
fn overflow_policies_apply_during_outage() {
    run_isolated(overflow_the_queue);
}

fn overflow_the_queue() {
    let server = server();
    let relay = Relay::to(&server).unwrap();

    // Send only full batches, so that the number in flight is predictable.
    let settings = || {
        let p = BufferedPublisherSettings::default()
            .buffer_size(200)
            .batch_size(50);
        p.linger(Duration::from_hours(1))
    };
    let all = two_topic_settings(&relay.url())
        .publish_timeout(Duration::from_millis(300))
        .with_buffered_publisher("waits", settings())
        .with_buffered_publisher("drops", settings().drop_oldest(true));
    let streams = Streams::open(all).unwrap();
    let mut waits = streams.buffered("waits").unwrap();
    let mut drops = streams.buffered("drops").unwrap();
    for p in [&mut waits, &mut drops] {
        p.enqueue(&message("0")).unwrap();
        assert!(p.flush(WAIT_TIMEOUT).is_clean());
    }

    relay.refuse_new(true).unwrap();
    relay.reset();

    // Enqueue ten times the capacity.
    let mut accepted = Vec::new();
    for n in 1..=2000u64 {
        if waits.try_enqueue(&message(&n.to_string())).is_ok() {
            accepted.push(n);
        }
    }

    assert!((200..=250).contains(&accepted.len()), "{}", accepted.len());
    wait_until("a full queue and a full batch in flight", || {
        if waits.try_enqueue(&message("9999")).is_ok() {
            accepted.push(9999);
        }
        waits.queued() == 250
    });

    let timed = |f: &dyn Fn() -> Result<()>| {
        let start = Instant::now();
        let e = f().unwrap_err();
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::BufferFull, Outcome::NotApplied),
            "{e}"
        );
        assert!(
            e.to_string().contains("200 messages") && e.is_retryable(),
            "{e}"
        );
        start.elapsed()
    };

    let took = timed(&|| waits.enqueue(&message("x")));
    assert!(
        took >= Duration::from_millis(300) && took < MARGIN,
        "{took:?}"
    );
    let took = timed(&|| waits.enqueue_timeout(&message("x"), Duration::from_millis(50)));
    assert!(
        took >= Duration::from_millis(50) && took < MARGIN,
        "{took:?}"
    );

    let before = resident();
    let mut oldest = Vec::new();
    for n in 1..=2000u64 {
        let m = message("n");
        if n <= 2 {
            oldest.push(drops.enqueue_tracked(&m).unwrap());
        } else {
            drops.enqueue(&m).unwrap();
        }
    }

    assert!(
        resident() < before + (16 << 20),
        "{before} bytes before, {} now",
        resident()
    );
    let part = drops.flush(Duration::from_millis(50));
    assert!((1700..=1800).contains(&part.dropped), "{part:?}");
    assert_eq!(part.dropped + part.queued, 2000);
    assert_eq!(part.error.unwrap().kind(), ErrorKind::BufferFull);
    let counted = streams.publish_stats();
    assert_eq!(counted[0].dropped, part.dropped, "{counted:?}");
    assert_eq!(counted[0].queued, part.queued);

    relay.refuse_new(false).unwrap();
    assert_eq!(report_counts(&drops.flush(WAIT_TIMEOUT))[0], part.queued);
    let rest = waits.flush(WAIT_TIMEOUT);
    assert_eq!(
        report_counts(&rest),
        [accepted.len() as u64, 0, 0, 0, 0, 0],
        "the publisher recovers automatically"
    );

    accepted.insert(0, 0);
    assert_eq!(numbers(&server, "waits", 0), accepted);
    assert_eq!(
        stream_len(&server, "drops", 0).cast_unsigned(),
        1 + part.queued
    );
    let warned = warned("event=buffered_queue_overflow topic=drops");
    assert_eq!(warned.len(), 1, "{warned:?}");
    assert_stored_or_dropped(&mut oldest);
}

/// Asserts that each receipt reports success or a `drop_oldest` error.
fn assert_stored_or_dropped(receipts: &mut [Receipt]) {
    for e in receipts
        .iter_mut()
        .filter_map(|r| r.wait(WAIT_TIMEOUT).err())
    {
        assert!(
            e.kind() == ErrorKind::BufferFull && e.to_string().contains("drop_oldest"),
            "{e}"
        );
    }
}

fn two_topic_settings(url: &str) -> Settings {
    let topic = || TopicSettings::default().partitions(1).max_len(1_000_000);
    settings(url, "waits", 1).with_topic("drops", topic())
}

/// Returns the resident memory in bytes.
fn resident() -> u64 {
    let statm = fs::read_to_string("/proc/self/statm").unwrap();
    statm.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4096
}

#[test]
fn flush_close_and_drop_time_out_during_outage() {
    let server = server();
    let url = server.url();
    let settings =
        BufferedPublisherSettings::default().shutdown_timeout(Duration::from_millis(300));
    let streams = open_with_publisher(&url, "alone", 1, settings);
    server.kill();

    for how in ["close", "drop"] {
        let mut orders = streams.buffered("alone").unwrap();
        for n in 0..10_000 {
            orders.enqueue(&message(&n.to_string())).unwrap();
        }

        let mut receipt = orders.enqueue_tracked(&message("tracked")).unwrap();
        let start = Instant::now();
        let flushed = orders.flush(Duration::from_millis(300));
        let took = start.elapsed();
        assert!(
            took >= Duration::from_millis(290) && took < MARGIN,
            "{took:?}"
        );
        assert_eq!(report_counts(&flushed), [0, 0, 0, 0, 0, 10_001]);

        let e = flushed.into_result().unwrap_err();
        assert!(
            e.kind() == ErrorKind::Timeout && e.to_string().contains("10001"),
            "{e}"
        );
        assert_eq!(
            e.outcome(),
            Outcome::Unknown,
            "queued messages can still be stored"
        );
        let yet = receipt.wait(Duration::from_millis(1));
        assert_publish_fails(yet, ErrorKind::Timeout, Outcome::Unknown);
        assert!(!receipt.is_final());

        let start = Instant::now();
        if how == "close" {
            let closed = orders.close(Duration::from_millis(300));
            assert_eq!(report_counts(&closed.report), [0, 0, 0, 0, 10_001, 0]);

            // The report includes the cause.
            let reason = closed.report.error.as_ref().expect("a reason");
            assert_eq!(reason.kind(), ErrorKind::Connect, "{reason}");
            let back = closed.undelivered;
            assert_eq!(back.len(), 10_001);
            assert!((0..10_000).all(|n| back[n].body() == n.to_string().as_bytes()));
            let e = orders.enqueue(&message("late")).unwrap_err();
            assert_eq!(
                (e.kind(), e.outcome()),
                (ErrorKind::Stopped, Outcome::NotApplied)
            );
            let again = orders.close(WAIT_TIMEOUT);
            assert!(again.report.returned == 10_001 && again.undelivered.is_empty());
            assert_eq!(orders.flush(WAIT_TIMEOUT).returned, 10_001);
            assert!(orders.flush(WAIT_TIMEOUT).is_clean());
        } else {
            drop(orders);
            let mut warnings = warned("event=buffered_abandoned");
            warnings.retain(|line| line.contains("count=10001)"));
            assert!(
                warnings.len() == 1 && warnings[0].contains("connect"),
                "{warnings:?}"
            );
        }

        let took = start.elapsed();
        assert!(took < Duration::from_millis(300) + MARGIN, "{took:?}");
        let e = receipt.wait(WAIT_TIMEOUT).unwrap_err();
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::Stopped, Outcome::NotApplied)
        );
        assert_eq!(publish_stats(&streams).queued, 0);
        let ended = || lane_threads("alone").0 == 0;
        wait_until("the thread to end", ended);
    }
}

#[test]
fn close_aborts_unresponsive_connection() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let mut orders = open_with_publisher(&relay.url(), "orders", 1, lingering().batch_size(10))
        .buffered("orders")
        .unwrap();
    orders.enqueue(&message("0")).unwrap();
    assert!(orders.flush(WAIT_TIMEOUT).is_clean());

    relay.fault_existing(Direction::Replies, Fault::BlackHole);
    for n in 1..=25 {
        orders.enqueue(&message(&n.to_string())).unwrap();
    }
    wait_until("the first batch", || stream_len(&server, "orders", 0) > 1);

    let start = Instant::now();
    let closed = orders.close(Duration::from_millis(200));
    assert!(start.elapsed() < MARGIN);
    let [stored, refused, unknown, dropped, returned, queued] = report_counts(&closed.report);
    assert_eq!((stored, refused, dropped, queued), (0, 0, 0, 0));
    assert_eq!(unknown + returned, 25);
    assert_eq!(
        unknown + 1,
        stream_len(&server, "orders", 0).cast_unsigned()
    );
    assert_eq!(returned, closed.undelivered.len() as u64);
    assert_eq!(
        (closed.unknown.len() as u64, closed.unknown[0].body()),
        (unknown, &b"1"[..])
    );

    let first = closed.undelivered[0].body().to_vec();
    assert_eq!(
        first,
        (unknown + 1).to_string().as_bytes(),
        "unsent messages are returned"
    );
}

/// Returns a publisher of `orders`, whose partition 0 is full. It needs a new measurement, but gets no replies.
fn publisher_without_credit(
    server: &PrivateServer,
    relay: &Relay,
    buffering: BufferedPublisherSettings,
) -> BufferedPublisher {
    let topic = TopicSettings::default().partitions(2).max_backlog(10);
    let all = Settings::default()
        .url(relay.url())
        .publish_timeout(TOO_LONG)
        .with_topic("orders", topic)
        .with_buffered_publisher("orders", buffering);
    let streams = Streams::open(all).unwrap();
    let buffered = streams.buffered("orders").unwrap();
    run_command(server, &["HSET", "re:c:{orders}", "c", "positions"]);

    let blocking = streams.publisher("orders").unwrap();
    wait_until("a full partition", || {
        let sent = blocking.send(&message("0").partition(0));
        sent.is_err_and(|e| e.kind() == ErrorKind::TopicFull)
    });

    relay.fault(Direction::Replies, Fault::BlackHole);
    thread::sleep(5 * SHORT); // The last measurement expires.
    buffered
}

#[test]
fn close_returns_the_messages_that_wait_for_credit() {
    let batches = || lingering().batch_size(4);
    // With two partitions, the first message of the batch has credit.
    for (buffering, partitions) in [
        (batches(), 1),
        (batches(), 2),
        (batches().delivery_timeout(SOON), 1),
    ] {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let orders = publisher_without_credit(&server, &relay, buffering);
        for n in 1..=9 {
            orders
                .enqueue(&message(&n.to_string()).partition(n % partitions))
                .unwrap();
        }

        let closed = orders.close(SHORT);
        assert_eq!(report_counts(&closed.report), [0, 0, 0, 0, 9, 0]);
        let bodies: Vec<_> = closed.undelivered.iter().map(Record::body).collect();
        assert_eq!(bodies.concat(), b"123456789");
    }
}

#[test]
fn slow_measurement_does_not_end_the_wait_for_credit() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let one_attempt = lingering().delivery_timeout(Duration::ZERO);
    let orders = publisher_without_credit(&server, &relay, one_attempt);
    orders.enqueue(&message("1").partition(0)).unwrap();

    let closing = thread::spawn(move || orders.close(WAIT_TIMEOUT));
    thread::sleep(5 * SHORT);
    relay.heal();

    let report = closing.join().unwrap().report;
    assert_eq!(report.error.unwrap().kind(), ErrorKind::TopicFull);
}

/// Asserts that a sender whose set-up fails sends few commands to `server`, and stores its message after `repair`.
fn assert_set_up_backs_off(
    mut publisher: BufferedPublisher,
    server: &PrivateServer,
    repair: impl FnOnce(),
) {
    publisher.enqueue(&message("0")).unwrap();
    let topic = format!("topic={} ", publisher.topic());
    wait_for_log(&["event=buffered_publish_retry", &topic]);

    let before = server_stat(server, "total_commands_processed");
    thread::sleep(SECOND);
    let commands = server_stat(server, "total_commands_processed") - before;
    assert!(commands < 1000, "{commands} commands");

    repair();
    assert_eq!(
        report_counts(&publisher.flush(WAIT_TIMEOUT)),
        [1, 0, 0, 0, 0, 0]
    );
}

#[test]
fn set_up_of_a_spread_topic_backs_off_until_a_node_restarts() {
    capture_logs();
    let cluster = PrivateCluster::start(2, 0).unwrap();
    for node in cluster.nodes() {
        run_command(node, &["CONFIG", "SET", "cluster-node-timeout", "60000"]);
    }

    let topic = "half-down";
    let spread = TopicSettings::default()
        .partitions(4)
        .co_locate_partitions(false);
    let all = Settings::default()
        .url(cluster.url())
        .with_topic(topic, spread);
    let streams = Streams::open(all).unwrap();
    let home = cluster.owner(topic).unwrap();
    let other = cluster
        .nodes()
        .iter()
        .find(|n| n.port() != home.port())
        .unwrap();
    other.kill();

    let publisher = streams.buffered(topic).unwrap();
    assert_set_up_backs_off(publisher, home, || other.restart().unwrap());
}

#[test]
fn set_up_backs_off_while_a_key_has_the_wrong_type() {
    for (topic, key) in [
        ("bad-meta", "re:m:{bad-meta}"),
        ("bad-stream", "re:s:{bad-stream}:0"),
    ] {
        let server = server();
        set_wrong_type(&server, key);
        let publisher = open(&server.url(), topic, 1).buffered(topic).unwrap();
        assert_set_up_backs_off(publisher, &server, || {
            run_command(&server, &["DEL", key]);
        });
    }
}

#[test]
fn transient_rejections_are_retried_in_order() {
    let server = server();
    let streams = open_with_publisher(&server.url(), "later", 2, lingering().batch_size(10));
    let mut orders = streams.buffered("later").unwrap();
    orders.enqueue(&message("0")).unwrap();
    assert!(orders.flush(WAIT_TIMEOUT).is_clean());

    let memory = |bytes: &str| {
        server
            .command(&["CONFIG", "SET", "maxmemory", bytes])
            .unwrap();
    };
    memory("1");

    for n in 1..=100 {
        let body = n.to_string();
        let m = Record::new("T", &body).partition(n % 2);
        orders.enqueue(&m).unwrap();
    }
    wait_for_log(&["event=buffered_publish_retry topic=later "]);
    let waiting = orders.flush(Duration::from_millis(200));
    assert_eq!(report_counts(&waiting), [0, 0, 0, 0, 0, 100], "{waiting:?}");

    memory("0");
    assert_eq!(
        report_counts(&orders.flush(WAIT_TIMEOUT)),
        [100, 0, 0, 0, 0, 0]
    );
    let all: Vec<_> = (0..2)
        .flat_map(|p| {
            let numbers = numbers(&server, "later", p);
            assert!(is_increasing(&numbers), "{numbers:?}");
            numbers
        })
        .collect();
    assert_eq!(all.len(), 101);
    assert_eq!(
        warned("event=buffered_publish_retry topic=later ")
            .iter()
            .filter(|line| line.contains("publish on re:s:{later}"))
            .count(),
        1
    );
}

#[test]
fn retries_stop_after_retry_for() {
    let server = server();
    let settings =
        BufferedPublisherSettings::default().delivery_timeout(Duration::from_millis(100));
    let mut orders = open_with_publisher(&server.url(), "orders", 1, settings)
        .buffered("orders")
        .unwrap();
    server
        .command(&["CONFIG", "SET", "maxmemory", "1"])
        .unwrap();
    for n in 0..10 {
        orders.enqueue(&message(&n.to_string())).unwrap();
    }

    let flushed = orders.flush(WAIT_TIMEOUT);
    assert_eq!(report_counts(&flushed), [0, 10, 0, 0, 0, 0], "{flushed:?}");
    assert_eq!(flushed.error.unwrap().server_code(), Some("OOM"));
}

#[test]
fn handles_share_one_queue_per_topic_until_closed() {
    let server = server();
    let streams = open_with_publisher(
        &server.url(),
        "solo",
        1,
        BufferedPublisherSettings::default(),
    );
    let mut a = streams.buffered("solo").unwrap();
    let b = streams.buffered("solo").unwrap();
    a.enqueue(&message("0")).unwrap();
    b.enqueue(&message("1")).unwrap();
    assert!(a.flush(WAIT_TIMEOUT).is_clean());
    assert_eq!(connections(&server, "streams-sender").len(), 1);
    assert_eq!(lane_threads("solo").0, 1);

    drop(a);
    b.enqueue(&message("2")).unwrap();
    assert!(b.close(WAIT_TIMEOUT).report.is_clean());

    let c = streams.buffered("solo").unwrap();
    c.enqueue(&message("3")).unwrap();
    drop(c);
    assert_eq!(
        numbers(&server, "solo", 0),
        [0, 1, 2, 3],
        "drop flushes the queue"
    );
    wait_until("the thread and connection to close", || {
        connections(&server, "streams-sender").is_empty() && lane_threads("solo").0 == 0
    });
}

/// Ends a publisher with the messages 0 to 4 on another thread. Returns when that has started. The server
/// rejects writes until [`accept_writes`].
fn start_closing(
    server: &PrivateServer,
    streams: &Streams,
    topic: &str,
    end: fn(BufferedPublisher),
) -> thread::JoinHandle<()> {
    let publisher = streams.buffered(topic).unwrap();
    enqueue_numbers(&publisher, 0..5);
    run_command(server, &["CONFIG", "SET", "maxmemory", "1"]);

    // A lingering sender makes its first attempt when it is closed.
    let closing = thread::spawn(move || end(publisher));
    wait_for_log(&[&format!("event=buffered_publish_retry topic={topic} ")]);
    closing
}

fn accept_writes(server: &PrivateServer) {
    run_command(server, &["CONFIG", "SET", "maxmemory", "0"]);
}

const CLOSE: fn(BufferedPublisher) = |publisher| {
    assert!(publisher.close(TOO_LONG).report.is_clean());
};

#[test]
fn order_and_flush_hold_while_another_thread_closes_the_publisher() {
    let server = server();
    // Without a message of its own, the new handle only flushes.
    for (end, total) in [(CLOSE, 5), (CLOSE, 6), (drop, 5), (drop, 6)] {
        let topic = unique_topic();
        let streams = open_with_publisher(
            &server.url(),
            &topic,
            1,
            lingering().shutdown_timeout(TOO_LONG),
        );
        let closing = start_closing(&server, &streams, &topic, end);
        streams.buffered("unrelated").unwrap();

        thread::scope(|s| {
            s.spawn(|| {
                thread::sleep(2 * SHORT);
                accept_writes(&server);
            });

            let mut next = streams.buffered(&topic).unwrap();
            enqueue_numbers(&next, 5..total);
            assert!(next.flush(WAIT_TIMEOUT).is_clean());
            let expected: Vec<_> = (0..u64::from(total)).collect();
            assert_eq!(numbers(&server, &topic, 0), expected);
        });
        closing.join().unwrap();
    }
}

#[test]
fn wait_for_a_closing_publisher_has_a_deadline_and_exempts_its_logger() {
    let server = server();
    let topic = "slow-close";
    let settings = lingering().shutdown_timeout(SHORT);
    let streams = Arc::new(open_with_publisher(&server.url(), topic, 1, settings));

    let client = Arc::downgrade(&streams);
    let in_logger = Arc::new(OnceLock::new());
    let result = Arc::clone(&in_logger);
    on_log(move |line| {
        if line.contains("event=buffered_publish_retry topic=slow-close ")
            && let Some(streams) = client.upgrade()
        {
            let _ = result.set(streams.buffered(topic).err().map(|e| e.kind()));
        }
    });

    let closing = start_closing(&server, &streams, topic, CLOSE);
    let e = streams.buffered(topic).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Timeout, "{e}");

    accept_writes(&server);
    closing.join().unwrap();
    assert_eq!(in_logger.get(), Some(&Some(ErrorKind::Stopped)));
    streams.buffered(topic).unwrap();
}

#[test]
fn handle_for_each_message_keeps_the_order_of_each_thread() {
    let server = server();
    let streams = open_with_publisher(&server.url(), "orders", 1, lingering().buffer_size(100));
    thread::scope(|s| {
        for start in [0, 100, 200] {
            let streams = &streams;
            s.spawn(move || {
                for n in start..start + 10 {
                    enqueue_numbers(&streams.buffered("orders").unwrap(), n..n + 1);
                }
            });
        }
    });

    let mut stored = numbers(&server, "orders", 0);
    stored.sort_by_key(|n| n / 100);
    assert!(stored.len() == 30 && is_increasing(&stored), "{stored:?}");
}

#[test]
fn queued_messages_can_be_reclaimed_and_enqueued_again() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_publisher(
        &relay.url(),
        "orders",
        4,
        BufferedPublisherSettings::default().batch_size(3),
    );
    let mut orders = streams.buffered("orders").unwrap();
    relay.refuse_new(true).unwrap();
    relay.reset();

    for n in 0..10 {
        let body = n.to_string();
        let m = Record::new("T", &body)
            .key("k")
            .header("n", &body)
            .correlation_id("c");
        orders.enqueue(&m).unwrap();
    }

    wait_until("a batch in flight", || {
        orders.flush(Duration::from_millis(1)).queued == 10
    });
    let mut back = Vec::new();

    // The batch in flight cannot be reclaimed.
    back.extend(orders.reclaim());
    assert!((7..=10).contains(&back.len()), "{}", back.len());
    assert!(format!("{:?}", back[0]).contains("body_len: 1"));
    let report = orders.flush(Duration::from_millis(1));
    assert_eq!(report.returned, back.len() as u64);
    assert_eq!(report.queued, 10 - report.returned);

    relay.refuse_new(false).unwrap();
    for m in &back {
        orders.enqueue(m).unwrap();
    }
    assert_eq!(
        report_counts(&orders.flush(WAIT_TIMEOUT)),
        [10, 0, 0, 0, 0, 0]
    );

    let all: Vec<_> = (0..4).flat_map(|p| entries(&server, "orders", p)).collect();
    assert_eq!(all.len(), 10);
    assert!(all.iter().enumerate().all(|(n, (_, f))| {
        f[1] == n.to_string() && f[7] == "c" && f[9] == format!("1:n1:{n}")
    }));
}

#[test]
fn queued_and_returned_messages_are_reported_as_errors() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let all = settings(&relay.url(), "orders", 1)
        .with_buffered_publisher("orders", BufferedPublisherSettings::default());
    let streams = Streams::open(all.publish_timeout(Duration::from_millis(100))).unwrap();
    relay.refuse_new(true).unwrap();
    relay.reset();

    let mut orders = streams.buffered("orders").unwrap();
    let mut other = orders.clone();
    orders.enqueue(&message("0")).unwrap();
    let mut error_text = String::new();
    wait_until("the reason", || {
        let e = orders
            .flush(Duration::from_millis(10))
            .into_result()
            .unwrap_err();
        assert_eq!(
            (e.kind(), e.is_retryable()),
            (ErrorKind::Timeout, true),
            "{e}"
        );

        error_text = e.to_string();
        error_text.contains(&relay.addr().to_string())
    });
    assert!(
        error_text.contains("1 message(s) still queued"),
        "{error_text}"
    );
    let closed = orders.close(Duration::ZERO);
    assert_eq!((closed.report.returned, closed.undelivered.len()), (1, 1));

    for report in [closed.report, other.flush(WAIT_TIMEOUT)] {
        assert!(!report.is_clean());
        let e = report.into_result().unwrap_err();
        assert_eq!(
            (e.kind(), e.is_retryable()),
            (ErrorKind::Stopped, false),
            "{e}"
        );
    }

    let status = publish_stats(&streams);
    assert_eq!((status.returned, status.queued), (1, 0), "{status:?}");
}

#[test]
fn temporary_auth_failure_loses_no_messages() {
    let server = server();
    let user = |words: &[&str]| server.command(&[&["ACL", "SETUSER", "app"], words].concat());
    user(&["on", ">old-password", "~*", "&*", "+@all"]).unwrap();
    let url = server.url().replacen("://", "://app:old-password@", 1);
    let all = settings(&url, "orders", 1).with_buffered_publisher(
        "orders",
        BufferedPublisherSettings::default().batch_size(10),
    );
    let streams = Streams::open(all).unwrap();
    let mut orders = streams.buffered("orders").unwrap();
    orders.enqueue(&message("0")).unwrap();
    assert!(orders.flush(WAIT_TIMEOUT).is_clean());

    user(&["resetpass", ">new"]).unwrap();
    server.command(&["CLIENT", "KILL", "USER", "app"]).unwrap();
    for n in 1..100 {
        orders.enqueue(&message(&n.to_string())).unwrap();
    }

    let mut e = None;
    wait_until("the authentication error", || {
        let flushed = orders.flush(Duration::from_millis(10));
        assert_eq!(report_counts(&flushed), [0, 0, 0, 0, 0, 99], "{flushed:?}");
        // Until the sender has failed itself, a flush reports only the outage that another thread saw.
        e = flushed.error.filter(|e| e.server_error_kind().is_some());
        e.is_some()
    });
    let e = e.unwrap();
    assert_eq!(e.server_error_kind(), Some(ServerErrorKind::Auth), "{e}");
    assert!(!e.to_string().contains("old-password"), "{e}");

    user(&["resetpass", ">old-password"]).unwrap();
    assert_eq!(
        report_counts(&orders.flush(WAIT_TIMEOUT)),
        [99, 0, 0, 0, 0, 0]
    );
    let all = numbers(&server, "orders", 0);
    assert!(all.len() == 100 && is_increasing(&all));
}

#[test]
fn logger_can_enqueue_to_the_publisher_that_is_logging() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let settings = BufferedPublisherSettings::default()
        .buffer_size(10)
        .batch_size(2)
        .drop_oldest(true);
    let all = two_topic_settings(&relay.url()).publish_timeout(Duration::from_millis(100));
    let streams = Streams::open(all.with_buffered_publisher("lines", settings)).unwrap();
    relay.refuse_new(true).unwrap();
    relay.reset();
    let lines = Arc::new(streams.buffered("lines").unwrap());

    // The listener outlives this test, so it must not keep the client running.
    let log = Arc::downgrade(&lines);
    let retry_logs = Arc::new(AtomicU64::new(0));
    let counter = retry_logs.clone();
    on_log(move |line| {
        if line.contains("event=buffered_")
            && line.contains("topic=lines")
            && let Some(log) = log.upgrade()
        {
            for _ in 0..10 {
                // Fails only after the publisher is closed.
                let _ = log.enqueue(&message(line));
            }
            counter.fetch_add(
                u64::from(line.contains("event=buffered_publish_retry")),
                Relaxed,
            );
        }
    });

    for n in 0..20 {
        lines.enqueue(&message(&n.to_string())).unwrap();
    }
    wait_until("the outage to be logged", || retry_logs.load(Relaxed) > 0);

    relay.refuse_new(false).unwrap();
    assert_eq!((*lines).clone().flush(WAIT_TIMEOUT).queued, 0);
    assert_eq!(lines.close(WAIT_TIMEOUT).report.queued, 0);
}

#[test]
fn enqueues_racing_with_close_are_all_accounted_for() {
    let server = server();
    for round in 0..8 {
        let settings = BufferedPublisherSettings::default()
            .buffer_size(20)
            .batch_size(7);
        let streams = open_with_publisher(
            &server.url(),
            "orders",
            2,
            settings.drop_oldest(round % 2 == 0),
        );
        let orders = streams.buffered("orders").unwrap();
        let mut watch = orders.clone();
        let accepted = AtomicU64::new(0);

        let undelivered = thread::scope(|s| {
            for _ in 0..4 {
                let orders = orders.clone();
                let accepted = &accepted;
                s.spawn(move || {
                    let e = loop {
                        match orders.enqueue(&message("b")) {
                            Ok(()) => accepted.fetch_add(1, Relaxed),
                            Err(e) => break e,
                        };
                    };
                    assert_eq!(e.kind(), ErrorKind::Stopped, "{e}");
                });
            }

            wait_until("messages", || accepted.load(Relaxed) > 500);
            orders.close(Duration::ZERO).undelivered.len() as u64
        });

        let report = watch.flush(WAIT_TIMEOUT);
        let [stored, refused, unknown, dropped, returned, queued] = report_counts(&report);
        assert_eq!((refused, queued), (0, 0), "{report:?}");
        assert_eq!(
            stored + unknown + dropped + returned,
            accepted.load(Relaxed),
            "{report:?}"
        );
        assert_eq!(returned, undelivered, "close returns all unsent messages");

        let again = orders.close(WAIT_TIMEOUT).undelivered;
        assert!(again.is_empty(), "nothing is accepted after close");
        let status = publish_stats(&streams);
        assert_eq!(
            (status.queued, status.returned, status.dropped),
            (0, returned, dropped)
        );
    }
}
