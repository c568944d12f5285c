//! A forwarding handler publishes all outputs of a message once, or none.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use streamlane::{
    admin::reset::ResetTo,
    config::{Delivery, TopicSettings},
    consumer::{ConsumerBuilder, LaneState},
    handler::Action,
    idempotency::{Forwarder, Outputs},
    testing::{Disposition, MemoryPublisher, PrivateServer, TestConsumer, TestMessage},
    *,
};

use crate::support::{harness::StubResponse, proxy::intercepting_proxy, *};

fn start() -> (PrivateServer, Streams, Forwarder) {
    let server = server();
    let streams = open(&server.url(), "orders", 2);
    let forwarder = streams.forwarder("shipping").unwrap();
    (server, streams, forwarder)
}

fn shipped(server: &PrivateServer) -> Vec<String> {
    stored_bodies(server, "shipping", 0)
}

/// Pushes one record for each word of the body.
fn ship(m: &Message<'_>, out: &mut Outputs) -> HandlerResult {
    for item in str::from_utf8(m.body())?.split_whitespace() {
        out.push(Record::new("Ship", item).partition(0));
    }
    Ok(())
}

/// Forwards the whole topic, and rewinds the consumer.
fn forward_all(streams: &Streams, name: &str, to: &Forwarder) {
    let consumer = streams
        .consumer("orders")
        .name(name)
        .forwarding_handler(to.clone(), ship);
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    let reset = streams.admin().reset("orders", name, ResetTo::Start);
    reset.force().repeat().apply().unwrap();
}

fn message(partition: u32, ms: u64, body: &str) -> TestMessage {
    TestMessage::new("k", "T", body)
        .with_partition(partition)
        .with_id(StreamId::new(ms, 0))
}

fn consumer_of(to: Forwarder) -> TestConsumer {
    TestConsumer::new("orders", |c| c.forwarding_handler(to, ship)).unwrap()
}

#[test]
fn any_number_of_outputs_is_forwarded_once_through_a_replay_and_a_rename() {
    let (server, streams, to) = start();
    publish_to(&streams, "orders", 0, &["a b c", "", "d"]);
    for (name, to) in [
        ("c", &to),
        ("c", &to),
        ("new", &to.clone().original_consumer("c")),
    ] {
        forward_all(&streams, name, to);
        assert_eq!(shipped(&server), ["a", "b", "c", "d"]);
    }
    assert!(read_dead_letters(&streams, "orders").is_empty());

    forward_all(&streams, "independent", &to);
    assert_eq!(shipped(&server).len(), 8);
}

#[test]
fn equal_ids_in_another_partition_or_in_idempotency_hide_no_message() {
    let (server, streams, to) = start();
    let ids = streams.idempotency("shipping").unwrap();
    assert!(ids.try_begin("orders:0/test:5-0", HOUR).unwrap());

    let _ = consumer_of(to).deliver_all(&[message(0, 5, "a"), message(1, 5, "b")]);
    assert_eq!(shipped(&server), ["a", "b"]);
    assert!(ids.try_begin("orders:1/test:5-0", HOUR).unwrap());
}

#[test]
fn call_that_ends_early_forwards_nothing() {
    let endings: [fn(&Message<'_>) -> HandlerResult; 3] = [
        |_| Err("failed".into()),
        |_| panic!("intentional panic"),
        |m| {
            wait_until("the timeout", || m.check_cancelled().is_err());
            Ok(())
        },
    ];
    for end in endings {
        let (server, streams, to) = start();
        publish_to(&streams, "orders", 0, &["a b"]);
        let is_first = AtomicBool::new(true);
        let consumer = streams
            .consumer("orders")
            .name("c")
            .retries(1)
            .handler_timeout(SHORT);
        let consumer = consumer.forwarding_handler(to, move |m, out| {
            if is_first.swap(false, Relaxed) {
                out.push(Record::new("Ship", "part").partition(0));
                return end(m);
            }
            ship(m, out)
        });
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(shipped(&server), ["a", "b"]);
    }
}

#[test]
fn cancelled_call_forwards_nothing() {
    let (server, streams, to) = start();
    publish_to(&streams, "orders", 0, &["a b"]);
    let calls = Seen::default();
    let seen = calls.clone();
    let consumer = streams.consumer("orders").name("c");
    let consumer = consumer.forwarding_handler(to.clone(), move |m, out| {
        out.push(Record::new("Ship", "part").partition(0));
        seen.push(m.id());
        wait_until("the stop", || m.check_cancelled().is_err());
        Ok(())
    });
    let consumer = consumer.start().unwrap();
    calls.wait_for(1);
    let _ = consumer.stop();

    forward_all(&streams, "c", &to);
    assert_eq!(shipped(&server), ["a", "b"]);
}

#[test]
fn classify_hook_decides_only_failures_that_the_message_can_cause() {
    use Disposition::{Blocked, DeadLettered, Processed};

    for settings in [Settings::default(), redis_events_settings("unix:///unused")] {
        let (server, _streams, to) = start();
        let to = to.replace_redis_events("old", ["zero"], |m| Ok(body_text(m)));
        let configure = |c: ConsumerBuilder| {
            c.name("c")
                .classify(|_| Some(Action::DeadLetter))
                .forwarding_handler(to.unwrap(), ship)
        };
        let mut consumer = TestConsumer::with_settings(&settings, "orders", configure).unwrap();
        let mut deliver = |p, ms, body: &str| consumer.deliver(&message(p, ms, body)).disposition;
        let run = |line: &str| run_command(&server, &line.split(' ').collect::<Vec<_>>());

        for (ms, fault, repair) in [
            (1, "CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
            (2, "ACL SETUSER default -xadd", "ACL SETUSER default +xadd"),
        ] {
            run(fault);
            assert_eq!(deliver(0, ms, &ms.to_string()), Blocked, "{fault}");

            run(repair);
            assert_eq!(deliver(0, ms, &ms.to_string()), Processed, "{repair}");
        }

        assert_eq!(deliver(1, 3, "unnamed"), Blocked);
        assert_eq!(deliver(0, 3, &"x".repeat(1025)), DeadLettered);
        assert_eq!(shipped(&server), ["1", "2"]);
    }
}

#[test]
fn full_target_blocks_despite_a_classify_hook() {
    let server = server();
    let small = TopicSettings::default().partitions(1).max_backlog(100);
    let settings = settings(&server.url(), "orders", 1).with_topic("shipping", small);
    let streams = Streams::open(settings).unwrap();
    publish_to(&streams, "orders", 0, &["a b c d e"; 50]);

    let consumer = streams
        .consumer("orders")
        .name("c")
        .classify(|_| Some(Action::DeadLetter))
        .forwarding_handler(streams.forwarder("shipping").unwrap(), ship)
        .start()
        .unwrap();
    wait_for_state(&consumer, 0, LaneState::Blocked);

    let reader = streams.consumer("shipping").name("reader");
    let _reader = reader
        .commit_interval(SHORT)
        .handler(|_| Ok(()))
        .start()
        .unwrap();
    wait_until("all outputs", || shipped(&server).len() == 250);
    assert!(read_dead_letters(&streams, "orders").is_empty());
}

#[test]
fn target_that_is_not_redis_blocks_the_message() {
    static IS_DOWN: AtomicBool = AtomicBool::new(false);

    let server = server();
    let gateway = intercepting_proxy(&server, |args, _| {
        let response = match &*args[0] {
            b"HELLO" | b"CLIENT" | b"PING" => StubResponse::Bytes(b"HTTP/1.1 503\r\n".to_vec()),
            _ => StubResponse::Close,
        };
        IS_DOWN.load(Relaxed).then_some(response)
    });
    let settings = Settings::default().url(gateway.url());
    let streams = Streams::open(settings.publish_timeout(Duration::from_millis(300))).unwrap();
    let forwarder = streams.forwarder("shipping").unwrap();
    let publisher = streams.publisher("shipping").unwrap();
    let send = move |_: &Message<'_>| {
        publisher.send(&Record::new("Ship", "b").partition(0))?;
        Ok(())
    };

    let forwarding = || consumer_of(forwarder.clone());
    let plain = || TestConsumer::new("orders", |c| c.handler(send.clone())).unwrap();
    for consumer in [&forwarding as &dyn Fn() -> TestConsumer, &plain] {
        let deliver = || consumer().deliver(&message(0, 1, "a"));

        // The first attempt loses the open connection. The second starts with a handshake.
        IS_DOWN.store(true, Relaxed);
        for report in [deliver(), deliver()] {
            assert_eq!(report.disposition, Disposition::Blocked, "{report:?}");
        }

        IS_DOWN.store(false, Relaxed);
        wait_until("the output", || {
            deliver().disposition == Disposition::Processed
        });
    }

    // Only the plain handler may repeat its output, if a reply is late.
    let mut outputs = shipped(&server);
    outputs.dedup_by(|next, previous| next == previous && next == "b");
    assert_eq!(outputs, ["a", "b"]);
}

#[test]
fn source_without_an_order_or_a_stable_name_is_refused_at_the_start() {
    let (server, streams, to) = start();
    let unnamed = Streams::connect(server.url()).unwrap();
    let named = || streams.consumer("orders").name("c");
    for (builder, cause) in [
        (named().concurrency(4), "concurrency"),
        (named().delivery(Delivery::WorkQueue), "ordered"),
        (named().delivery(Delivery::LeasedQueue), "ordered"),
        (streams.reader("orders"), "live reader"),
    ] {
        let e = builder
            .forwarding_handler(to.clone(), ship)
            .start()
            .unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Config);
        case::assert_contains(&e.to_string(), &["forwarding handler", cause]);
    }

    let unnamed = unnamed
        .consumer("orders")
        .forwarding_handler(to.clone(), ship);
    case::assert_contains(&unnamed.start().unwrap_err().to_string(), &["needs a name"]);

    let unordered = |c: ConsumerBuilder| c.forwarding_handler(to.clone(), ship).concurrency(4);
    TestConsumer::new("orders", unordered).unwrap_err();
}

#[test]
fn marks_and_markers_of_redis_events_are_taken_over() {
    const MARKS: &str = "re:{shipping}:state:old:high-water";

    let (server, _streams, to) = start();
    run_command(&server, &["HSET", MARKS, "zero", "5-0"]);
    run_command(&server, &["SET", "re:dedupe:{shipping}:marked", "1"]);
    let to = to.replace_redis_events("old", ["zero", "one"], |m| Ok(body_text(m)));
    let mut consumer = consumer_of(to.unwrap());

    // A duplicate at a new position advances the mark too.
    for (ms, body) in [(5, "old"), (6, "marked"), (7, "a"), (8, "a")] {
        let report = consumer.deliver(&message(0, ms, body));
        assert_eq!(report.disposition, Disposition::Processed);
        assert_eq!(
            command_text(&server, &["HGET", MARKS, "zero"]),
            format!("{ms}-0")
        );
    }

    for (message, disposition) in [
        (message(1, 5, "b"), Disposition::Processed),
        (message(1, 6, &"x".repeat(1025)), Disposition::DeadLettered),
        (message(2, 5, "unnamed"), Disposition::Blocked),
    ] {
        assert_eq!(consumer.deliver(&message).disposition, disposition);
    }
    assert_eq!(shipped(&server), ["a", "b"]);
}

#[test]
fn blank_name_or_one_name_for_two_partitions_is_refused() {
    let (_server, _streams, to) = start();
    for (name, sources) in [
        ("f", vec!["a", "b", "a"]),
        ("f", vec![" "]),
        ("f", vec![]),
        (" ", vec!["a"]),
    ] {
        let result = to
            .clone()
            .replace_redis_events(name, sources, |m| Ok(body_text(m)));
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Config);
    }
}

#[test]
fn second_function_for_dedupe_ids_is_refused() {
    let (_server, _streams, to) = start();
    let replace = |to: Forwarder| to.replace_redis_events("old", ["a"], |m| Ok(body_text(m)));
    replace(to.clone()).unwrap();

    let e = replace(replace(to).unwrap()).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config);
}

#[test]
fn memory_publisher_stores_all_outputs_or_none() {
    let to = MemoryPublisher::new(1);
    let order = message(0, 1, "a b");
    let invalid = to.forward(&order, |m, out| {
        ship(m, out)?;
        out.push(Record::new("Ship", "c").partition(1));
        Ok(())
    });
    assert!(invalid.is_err());

    to.forward(&order, ship).unwrap();
    let bodies: Vec<_> = to
        .messages()
        .iter()
        .map(|m| body_text(&m.message()))
        .collect();
    assert_eq!(bodies, ["a", "b"]);
}
