//! A forwarder sends the outputs of waiting messages together, and each failure still belongs to its message.

use std::{
    cell::Cell,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
};

use streamlane::{
    admin::{entries::StoredEntry, reset::ResetTo},
    config::{OnError, TopicSettings},
    consumer::ConsumerBuilder,
    idempotency::{Forwarder, Outputs},
    testing::{PrivateServer, Relay},
    trace::Traceparent,
    *,
};

use crate::support::{
    harness::StubResponse,
    proxy::{forward, intercepting_proxy},
    round_trips::RoundTrips,
    *,
};

const MARKS: &str = "re:{shipping}:state:forward:high-water";

/// A source topic with one partition, and a target with two on another server.
struct Route {
    from: Streams,
    to: Streams,
    ids: Vec<StreamId>,
    trips: RoundTrips,
    target: PrivateServer,
    _source: PrivateServer,
}

impl Route {
    fn new(topic: TopicSettings, bodies: &[impl AsRef<str>]) -> Self {
        let (source, target) = (server(), server());
        let from = open(&source.url(), "orders", 1);
        let bodies: Vec<_> = bodies.iter().map(AsRef::as_ref).collect();
        let trips = RoundTrips::to(&target);
        Self {
            ids: publish_to(&from, "orders", 0, &bodies),
            to: open_with_topic(trips.url(), "shipping", topic.partitions(2)),
            trips,
            from,
            target,
            _source: source,
        }
    }

    fn forwarder(&self) -> Forwarder {
        self.to.forwarder("shipping").unwrap()
    }

    fn consumer(&self) -> ConsumerBuilder {
        self.from
            .consumer("orders")
            .name("c")
            .on_error(OnError::DeadLetter)
            .retries(0)
    }

    fn forward_all(&self, to: Forwarder) {
        let consumer = self.consumer().forwarding_handler(to, ship);
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    }

    fn rewind(&self) {
        let reset = self.from.admin().reset("orders", "c", ResetTo::Start);
        reset.force().repeat().apply().unwrap();
    }

    fn shipped(&self) -> Vec<String> {
        stored_bodies(&self.target, "shipping", 0)
    }

    fn dead_letters(&self) -> Vec<StreamId> {
        let letters = read_dead_letters(&self.from, "orders");
        letters.iter().map(|letter| letter.first_id).collect()
    }
}

/// Pushes one record for each word of the body, to partition 0 unless the word says otherwise.
fn ship(m: &Message<'_>, out: &mut Outputs) -> HandlerResult {
    for word in str::from_utf8(m.body())?.split_whitespace() {
        let record = Record::new("Ship", word).partition(0);
        out.push(match word {
            "fail" => return Err("no".into()),
            "panic" => panic!("intentional panic"),
            "second" => record.partition(1),
            "missing" => record.partition(9),
            "invalid" => record.dedupe("id", HOUR),
            _ => record,
        });
    }
    Ok(())
}

/// Returns the reason for which the lane retries a forward.
fn wait_for_failure(consumer: &Consumer) -> String {
    let mut reason = String::new();
    wait_until("a failed forward", || {
        reason = consumer.partitions().pop().map_or_default(|p| p.reason);
        reason.contains("(source ")
    });
    reason
}

#[test]
fn waiting_messages_share_requests_in_every_kind_of_target() {
    const MESSAGES: usize = 250;
    let plain = TopicSettings::default;
    // The topic, the bytes of each output, and the fewest requests that keep each one short.
    for (topic, bytes, min_requests) in [
        (plain(), 4, 10),
        (plain(), 5000, 20),
        (plain().keep_latest(true), 4, 10),
        (claim_check_settings(), 2000, 10),
    ] {
        let bodies: Vec<_> = (0..MESSAGES).map(|n| format!("{n:0bytes$}")).collect();
        let route = Route::new(topic, &bodies);
        let consumer = route
            .consumer()
            .forwarding_handler(route.forwarder(), |m, out| {
                for key in ["a", "b"] {
                    out.push(Record::new("Ship", m.body()).key(key));
                }
                Ok(())
            });
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

        let stored = [0, 1].map(|p| stored_messages(&route.to, "shipping", p).unwrap());
        for key in ["a", "b"] {
            let of_key = stored.iter().flatten().filter(|m| m.key() == key);
            assert!(
                of_key
                    .map(StoredEntry::body)
                    .eq(bodies.iter().map(String::as_bytes)),
                "{bytes}"
            );
        }
        let markers = run_command(&route.target, &["KEYS", "re:{shipping}:forwarded:*"]);
        assert_eq!(markers.items().len(), MESSAGES);
        let mark = command_text(&route.target, &["HGET", MARKS, "orders:0/c"]);
        assert_eq!(mark, route.ids[MESSAGES - 1].to_string());

        let trips = route.trips.of("streams");
        let requests = trips.iter().filter(|trip| trip.contains(MARKS)).count();
        assert!(
            (min_requests..MESSAGES / 2).contains(&requests),
            "{bytes}: {requests}"
        );
    }
}

#[test]
fn only_the_message_that_fails_becomes_a_dead_letter() {
    for bad in ["c fail", "c panic", "c missing", "c invalid"] {
        let route = Route::new(
            TopicSettings::default(),
            &["a", "", "b", bad, "d", bad, bad, "e f"],
        );
        route.forward_all(route.forwarder());
        assert_eq!(route.shipped(), ["a", "b", "d", "e", "f"], "{bad}");
        assert_eq!(
            route.dead_letters(),
            [3, 5, 6].map(|n| route.ids[n]),
            "{bad}"
        );
    }
}

#[test]
fn rejected_write_blocks_its_message_after_the_earlier_ones() {
    for bad in ["second", "c second"] {
        let route = Route::new(TopicSettings::default(), &["a", "b", bad, "d"]);
        let forwarder = route.forwarder();
        let second = stream_key("shipping", 1);
        let last_id = "18446744073709551615-18446744073709551615";
        run_command(
            &route.target,
            &["XADD", &second, last_id, "b", "", "t", "T"],
        );

        let consumer = route.consumer().retries(1000).retry_backoff_max(SHORT);
        let consumer = consumer
            .forwarding_handler(forwarder, ship)
            .start()
            .unwrap();
        let reason = wait_for_failure(&consumer);
        let mark = command_text(&route.target, &["HGET", MARKS, "orders:0/c"]);
        assert_eq!(
            (route.shipped(), mark),
            (vec!["a".into(), "b".into()], route.ids[1].to_string())
        );
        assert!(reason.contains(&format!("at {}", route.ids[2])), "{reason}");

        run_command(&route.target, &["DEL", &second]);
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(
            route.shipped().concat(),
            if bad == "second" { "abd" } else { "abcd" }
        );
        assert_eq!(stream_len(&route.target, "shipping", 1), 1);
    }
}

#[test]
fn duplicates_and_new_messages_share_a_request() {
    let route = Route::new(TopicSettings::default(), &["a", "b c"]);
    route.forward_all(route.forwarder());
    route.rewind();
    publish_to(&route.from, "orders", 0, &["d e", "f"]);
    route.forward_all(route.forwarder());
    assert_eq!(route.shipped().concat(), "abcdef");
    assert_eq!(publish_stats(&route.to).repeated, 3);

    let route = Route::new(TopicSettings::default(), &["a", "b", "a", "c", "c"]);
    let by_body = route
        .forwarder()
        .replace_redis_events("old", ["zero"], |m| Ok(body_text(m)));
    route.forward_all(by_body.unwrap());
    assert_eq!(route.shipped().concat(), "abc");
}

#[test]
fn message_that_is_out_of_order_is_not_overtaken_or_hidden() {
    let route = Route::new(TopicSettings::default(), &["a", "b", "c"]);
    route.forward_all(route.forwarder());
    route.rewind();
    let marker = format!("re:{{shipping}}:forwarded:orders:0/c:{}", route.ids[1]);
    assert_eq!(command_int(&route.target, &["DEL", &marker]), 1);
    publish_to(&route.from, "orders", 0, &["d"]);

    let consumer = route.consumer().retries(1000).retry_backoff_max(SHORT);
    let consumer = consumer
        .forwarding_handler(route.forwarder(), ship)
        .start()
        .unwrap();
    let reason = wait_for_failure(&consumer);
    assert!(reason.contains(&format!("at {}", route.ids[1])), "{reason}");
    assert_eq!(route.shipped().concat(), "abc");
    drop(consumer.stop());

    route.forward_all(route.forwarder());
    assert_eq!(route.shipped().concat(), "abcd");
    assert_eq!(route.dead_letters(), [route.ids[1]]);
}

#[test]
fn request_whose_reply_is_lost_is_not_stored_twice() {
    static HAS_CUT: AtomicBool = AtomicBool::new(false);
    let route = Route::new(TopicSettings::default(), &["a", "b c", "d"]);
    let proxy = intercepting_proxy(&route.target, |args, client| {
        let is_forward = args.iter().any(|arg| arg == MARKS.as_bytes());
        (is_forward && !HAS_CUT.swap(true, SeqCst)).then(|| {
            assert!(forward(client, args).items().len() > 1);
            StubResponse::Close
        })
    });

    route.forward_all(
        open(&proxy.url(), "shipping", 2)
            .forwarder("shipping")
            .unwrap(),
    );
    assert!(HAS_CUT.load(SeqCst));
    assert_eq!(route.shipped().concat(), "abcd");
}

#[test]
fn each_output_has_the_trace_of_its_own_call() {
    thread_local!(static CURRENT: Cell<Option<Traceparent>> = const { Cell::new(None) });
    // A trace ID of 0 is invalid, so that call has no trace.
    let traces = [1, 0, 3].map(|n| format!("00-{n:032}-{n:016}-01"));
    let route = Route::new(TopicSettings::default(), &traces);
    route.to.trace_with(|| CURRENT.get()).unwrap();

    let consumer = route
        .consumer()
        .forwarding_handler(route.forwarder(), |m, out| {
            CURRENT.set(Traceparent::parse(&body_text(m)));
            ship(m, out)
        });
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

    let stored = stored_messages(&route.to, "shipping", 0).unwrap();
    let stored: Vec<_> = stored
        .iter()
        .map(|m| m.traceparent().map(|t| t.to_string()))
        .collect();
    let [first, _, last] = traces;
    assert_eq!(stored, [Some(first), None, Some(last)]);
}

#[test]
fn flood_of_failures_does_not_multiply_the_calls() {
    const MESSAGES: usize = 60;
    let route = Route::new(TopicSettings::default(), &["missing"; MESSAGES]);
    let calls = Seen::default();
    let seen = calls.clone();
    let consumer = route
        .consumer()
        .forwarding_handler(route.forwarder(), move |m, out| {
            seen.push(());
            ship(m, out)
        });
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(route.dead_letters(), route.ids);
    assert!(calls.len() <= 2 * MESSAGES, "{}", calls.len());
}

#[test]
fn lost_enqueue_of_a_later_message_is_not_blamed_on_a_blocked_one() {
    static HAS_ENQUEUED: AtomicBool = AtomicBool::new(false);
    let route = Route::new(TopicSettings::default(), &["a", "b"]);
    let (forwarder, audit_server) = (route.forwarder(), server());
    let relay = Relay::to(&audit_server).unwrap();
    let auditors = open(&relay.url(), "audit", 1);
    relay.refuse_new(true).unwrap();
    relay.reset();
    let audit = auditors.buffered("audit").unwrap();
    run_command(&route.target, &["ACL", "SETUSER", "default", "-xadd"]);
    let consumer = route
        .consumer()
        .forwarding_handler(forwarder, move |m, out| {
            if m.body() == b"b" && !HAS_ENQUEUED.load(SeqCst) {
                // Until it connects, the publisher cannot know that the partition does not exist.
                audit.enqueue(&Record::new("T", "").partition(99))?;
                HAS_ENQUEUED.store(true, SeqCst);
                relay.refuse_new(false)?;
            }
            ship(m, out)
        });
    let consumer = consumer.start().unwrap();
    wait_for_failure(&consumer);

    run_command(&route.target, &["ACL", "SETUSER", "default", "+xadd"]);
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert!(HAS_ENQUEUED.load(SeqCst));
    assert_eq!(route.shipped().concat(), "ab");
    assert_eq!(route.dead_letters(), []);
}

#[test]
fn undo_keeps_the_latest_values_of_the_earlier_messages() {
    let mut bodies = numbers(0..10);
    bodies.push("x second".into());
    let route = Route::new(TopicSettings::default().keep_latest(true), &bodies);
    let forwarder = route.forwarder();

    // Find a key of each partition, and make the second partition refuse entries.
    let publisher = route.to.publisher("shipping").unwrap();
    let is_in = |key: &String, p| {
        publisher.publish(key, "T", "").unwrap();
        let reader = route.to.latest_reader("shipping").unwrap();
        reader.get(key).unwrap().unwrap().partition == p
    };
    let keys = [0, 1].map(|p| {
        numbers(0..20)
            .into_iter()
            .find(|key| is_in(key, p))
            .unwrap()
    });
    let last_id = "18446744073709551615-18446744073709551615";
    run_command(
        &route.target,
        &["XSETID", &stream_key("shipping", 1), last_id],
    );

    let first_key = keys[0].clone();
    let consumer = route
        .consumer()
        .retries(1000)
        .forwarding_handler(forwarder, move |m, out| {
            for word in body_text(m).split(' ') {
                out.push(Record::new("Ship", word).key(&keys[usize::from(word == "second")]));
            }
            Ok(())
        });
    let consumer = consumer.start().unwrap();
    wait_for_failure(&consumer);

    // The stream may be trimmed at any time, so the index must have the value without catching up.
    let value = command_text(&route.target, &["HGET", "re:xl:{shipping}:0", &first_key]);
    let ninth = entries(&route.target, "shipping", 0).pop().unwrap().0;
    assert!(value.contains(&ninth), "{value:?}");
}
