//! External payloads (`claim_check_above`) across publishing, consuming, dead-lettering and replay,
//! including missing payloads and forged references.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use serde::Deserialize;
use streamlane::{
    __private::forward_at,
    admin::dead_letters::DeadLetterReason,
    config::{Commit, Delivery, OnError},
    consumer::LaneState,
    handler::{Action, Schema, any_type},
    message::Json,
    publisher::DeliveryTime,
    state::Condition,
    testing::{Direction, Fault, PrivateServer, Relay, Reply},
    *,
};

use crate::support::*;

const SIZES: [usize; 5] = [100, INLINE - 1, INLINE, INLINE + 1, MB];

/// A well-formed reference to a payload that does not exist.
const DANGLING_REFERENCE: &str = "0123456789abcdef0123456789abcdef 70000";

#[derive(Deserialize)]
struct Doc<'a> {
    n: u64,
    text: &'a str,
}

impl Schema for Doc<'static> {
    type Of<'a> = Doc<'a>;
}

/// Connects with a single-partition claim check topic and a payload TTL of one hour.
fn open_claim_check(url: &str, topic: &str) -> Streams {
    open_with_topic(url, topic, claim_check_settings())
}

fn scan(server: &PrivateServer, pattern: &str) -> Vec<String> {
    let keys = server.command(&["KEYS", pattern]).unwrap();
    keys.items().iter().map(Reply::text).collect()
}

/// Returns a topic's payload keys and asserts that each expires within an hour.
#[track_caller]
fn payloads(server: &PrivateServer, topic: &str) -> Vec<String> {
    let keys = scan(server, &format!("*x:{{{topic}}}:*"));
    for key in &keys {
        let ttl = server.command(&["PTTL", key]).unwrap().int().unwrap();
        assert!((1..=3_600_000).contains(&ttl), "{key}: {ttl}");
    }
    keys
}

/// Drains the topic with the given handler kind and returns the IDs and bodies.
fn read_by(streams: &Streams, topic: &str, kind: &str) -> Vec<(StreamId, Vec<u8>)> {
    let seen = Seen::default();
    let builder = streams.consumer(topic).name(kind);
    let to = seen.clone();
    let consumer = match kind {
        "messages" => builder.handler_factory(move |_| {
            let to = to.clone();
            move |m: &Message<'_>| -> HandlerResult {
                to.push((m.id(), m.body().to_vec()));
                Ok(())
            }
        }),
        "batches" => builder.batch_handler_factory(move |_| {
            let to = to.clone();
            move |batch: &Batch<'_>| -> HandlerResult {
                for m in batch {
                    to.push((m.id(), m.body().to_vec()));
                }
                batch.done_all();
                Ok(())
            }
        }),
        _ => builder.handler_factory(move |_| {
            let to = to.clone();
            any_type::<Doc<'_>>(Json::default(), move |doc, m| {
                assert!(m.body().ends_with(format!("{}\"}}", doc.text).as_bytes()) && doc.n < 1000);
                to.push((m.id(), m.body().to_vec()));
                Ok(())
            })
        }),
    };

    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    seen.all()
}

#[test]
fn payloads_round_trip_through_all_apis_and_handlers() {
    let server = server();
    let streams = open_claim_check(&server.url(), "ways");
    let mut sent = BTreeMap::new();
    let mut large = 0;
    for (api, send) in publish_apis(&streams, "ways") {
        for bytes in SIZES {
            let n = sent.len();
            let before = payloads(&server, "ways").len();
            let body = json_document(n, bytes);
            let message = TestMessage {
                key: "k",
                body: &body,
                partition: None,
            };
            send(message).unwrap();
            let added = payloads(&server, "ways").len() - before;
            assert_eq!(added, usize::from(bytes > INLINE), "{api}, {bytes} bytes");

            large += added;
            sent.insert(n, body);
        }
    }

    assert_eq!(large, 2 * 8);
    let stored = entries(&server, "ways", 0);
    assert_eq!(stored.len(), sent.len());
    let size = |fields: &[String]| fields.iter().map(String::len).sum::<usize>();
    assert!(stored.iter().all(|(_, fields)| size(fields) < INLINE + 100));

    for kind in ["messages", "batches", "json"] {
        let read = read_by(&streams, "ways", kind);
        let bodies: Vec<_> = read
            .iter()
            .map(|(_, b)| String::from_utf8_lossy(b))
            .collect();
        let expected: Vec<_> = sent.values().map(String::as_str).collect();
        assert!(bodies == expected, "{kind}: wrong bodies or order");
    }

    // The bodies of state events stay inline.
    let events = streams.event_store("ways").unwrap();
    let events = events.read("s", StreamId::MIN, 100).unwrap();
    let lengths: Vec<_> = events.iter().map(|e| e.body.len()).collect();
    assert_eq!(lengths, SIZES);
}

#[test]
fn binary_payload_is_readable_by_every_consumer() {
    let server = server();
    let streams = open_with_topic(
        &server.url(),
        "bytes",
        claim_check_settings().claim_check_above(1024),
    );
    let publisher = streams.publisher("bytes").unwrap();
    let body: Vec<u8> = (0..5000u32).map(|n| (n * 7 % 256) as u8).collect();
    let id = publisher.publish("k", "T", &body).unwrap();

    // Reading needs no claim check settings and does not delete the payload.
    let plain = open(&server.url(), "bytes", 1);
    for (kind, streams) in [("messages", &plain), ("batches", &streams)] {
        assert!(
            read_by(streams, "bytes", kind) == [(id, body.clone())],
            "{kind}"
        );
    }
    assert_eq!(payloads(&server, "bytes").len(), 1);

    let seen = Seen::default();
    let to = seen.clone();
    let consumer = plain.consumer("bytes").name("fields").handler(move |m| {
        let own = |b: &[u8]| b.escape_ascii().to_string();
        to.push(
            m.fields()
                .map(|(n, v)| (own(n), own(v)))
                .collect::<Vec<_>>(),
        );
        assert_eq!(
            (m.to_owned().body.len(), m.key().as_bytes()),
            (5000, &b"k"[..])
        );
        Ok(())
    });
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

    let names: Vec<_> = seen.all()[0].iter().map(|(n, _)| n.clone()).collect();
    assert_eq!(
        names,
        ["b", "t", "k", "x", "u"],
        "raw fields are returned as stored"
    );

    let body = &seen.all()[0][0].1;
    let reference = &seen.all()[0][3].1;
    assert!(body.is_empty() && reference.ends_with(" 5000") && reference.len() == 37);
    let key = format!("re:x:{{bytes}}:{}", &reference[..32]);
    assert_eq!(payloads(&server, "bytes"), [key]);
}

#[test]
fn payload_keys_follow_prefix_and_partition_hash_tag() {
    let server = server();
    let topic = claim_check_settings()
        .partitions(2)
        .co_locate_partitions(false)
        .claim_check_above(1024);
    let settings = Settings::default().url(server.url()).key_prefix("p:");
    let streams = Streams::open(settings.with_topic("wide", topic)).unwrap();
    let publisher = streams.publisher("wide").unwrap();
    let body = json_document(1, 2000);
    publisher
        .send(&Record::new("T", &body).key("k").partition(1))
        .unwrap();

    let once = Record::new("T", &body).key("k").partition(0);
    publisher.send(&once.dedupe("id", HOUR)).unwrap();
    for partition in 0..2 {
        let keys = scan(&server, &format!("p:x:{{p:s:wide:{partition}}}:*"));
        assert_eq!(keys.len(), 1, "{partition}");
    }

    let read = read_by(&streams, "wide", "messages");
    assert!(read.len() == 2 && read.iter().all(|(_, b)| b == body.as_bytes()));
}

#[test]
fn failed_publish_leaves_no_payload() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_topic(&relay.url(), "none", claim_check_settings());
    let body = json_document(1, MB);

    let message = || TestMessage {
        key: "k",
        body: &body,
        partition: None,
    };

    let small = TestMessage {
        key: "k",
        body: "small",
        partition: None,
    };

    // The stream key has the wrong type.
    for (api, send) in publish_apis(&streams, "none") {
        send(small).unwrap();
        let before = stream_len(&server, "none", 0);
        server
            .command(&["RENAME", "re:s:{none}:0", "away"])
            .unwrap();
        server
            .command(&["SET", "re:s:{none}:0", "a string"])
            .unwrap();
        let e = send(message()).unwrap_err();
        assert!(e.to_string().contains("WRONGTYPE"), "{api}: {e}");

        server
            .command(&["RENAME", "away", "re:s:{none}:0"])
            .unwrap();
        assert_eq!(
            (
                payloads(&server, "none").len(),
                stream_len(&server, "none", 0)
            ),
            (0, before),
            "{api}"
        );
    }

    // The connection closes mid-request.
    for (api, send) in publish_apis(&streams, "none") {
        send(small).unwrap();
        let before = stream_len(&server, "none", 0);
        relay.fault(Direction::Requests, Fault::CutAfter(500_000));
        if api != "buffered" {
            send(message()).unwrap_err();
        }

        assert_eq!(
            (
                payloads(&server, "none").len(),
                stream_len(&server, "none", 0)
            ),
            (0, before),
            "{api}"
        );
        relay.heal();
    }

    // Duplicates and failed conditions.
    let publisher = streams.publisher("none").unwrap();
    for repeated in [false, true] {
        let published = publisher
            .send(&Record::new("T", &body).dedupe("id", HOUR))
            .unwrap();
        assert_eq!(published.repeated, repeated);
    }

    let outbox = streams.outbox("none").unwrap();
    let absent = Condition::key_exists(outbox.state_key("absent").unwrap());
    let commit = outbox
        .transaction()
        .when(absent)
        .send(&Record::new("T", &body))
        .commit();
    assert!(commit.unwrap().committed().is_none());

    let forwarder = streams.forwarder("none").unwrap();
    let source = ("twice", StreamId::new(1, 0));
    for _ in 0..2 {
        forward_at(&forwarder, source, &[Record::new("T", &body)]).unwrap();
    }
    assert_eq!(payloads(&server, "none").len(), 2);

    // Out of memory.
    server
        .command(&["CONFIG", "SET", "maxmemory", "1"])
        .unwrap();

    for (api, send) in publish_apis(&streams, "none") {
        if api != "buffered" {
            let e = send(message()).unwrap_err();
            assert!(e.to_string().contains("maxmemory"), "{api}: {e}");
        }
    }
    assert_eq!(payloads(&server, "none").len(), 2);
}

/// Adds a raw entry with an arbitrary payload reference.
fn forge(server: &PrivateServer, topic: &str, body: &str, reference: &str) {
    let stream = format!("re:s:{{{topic}}}:0");
    let entry = [
        "XADD", &stream, "*", "b", body, "t", "T", "k", "K", "x", reference,
    ];
    server.command(&entry).unwrap();
}

/// Starts a server with one inline message and no payloads.
fn inline_only_topic(topic: &str) -> (PrivateServer, Streams) {
    let server = server();
    let streams = open_claim_check(&server.url(), topic);
    streams
        .publisher(topic)
        .unwrap()
        .publish("k", "T", "first")
        .unwrap();
    (server, streams)
}

fn start_dead_lettering(streams: &Streams, topic: &str, seen: &Seen<String>) -> Consumer {
    let builder = streams
        .consumer(topic)
        .name("c")
        .on_error(OnError::DeadLetter)
        .retries(2);
    let builder = builder
        .retry_backoff(Duration::ZERO)
        .retry_backoff_max(Duration::ZERO);
    recording(builder, seen).start().unwrap()
}

fn reasons(streams: &Streams, topic: &str) -> Vec<DeadLetterReason> {
    read_dead_letters(streams, topic)
        .iter()
        .map(|l| l.reason.unwrap())
        .collect()
}

#[test]
fn forged_reference_cannot_read_other_keys() {
    let (server, streams) = inline_only_topic("forged");
    let id = &DANGLING_REFERENCE[..32];
    let secrets = [
        "secret",
        "re:x:{other}:1",
        "other:x:{forged}:1",
        "re:x:{forged}:*",
    ];
    let secrets = secrets.map(str::to_owned).into_iter();
    let secrets: Vec<_> = secrets.chain([format!("re:x:{{other}}:{id}")]).collect();
    for key in &secrets {
        server.command(&["SET", key, &"s".repeat(70_000)]).unwrap();
    }

    let mut tries: Vec<String> = secrets.iter().map(|key| format!("{key} 70000")).collect();
    tries.extend(secrets.iter().cloned());
    tries.extend(["", " ", "* 70000", "\r\nGET secret 1", "../secret 70000"].map(str::to_owned));
    tries.push(format!("{} 70000", id.replace('0', "*")));
    tries.push(format!("{} 70000", id.to_uppercase()));
    tries.push(format!("{}\0 70000", &id[1..]));
    tries.extend(
        ["", "0", "-1", "536870913", "99999999999999999999", "007"].map(|n| format!("{id} {n}")),
    );
    for reference in &tries {
        forge(&server, "forged", "", reference);
    }

    let reads_before = ["get", "getrange", "strlen"].map(|name| call_count(&server, name));
    let seen = Seen::default();
    start_dead_lettering(&streams, "forged", &seen)
        .drain(WAIT_TIMEOUT)
        .unwrap();
    assert_eq!(seen.all(), ["first"]);
    let reasons = reasons(&streams, "forged");
    assert_eq!(reasons, vec![DeadLetterReason::Malformed; tries.len()]);
    assert_eq!(
        ["get", "getrange", "strlen"].map(|name| call_count(&server, name)),
        reads_before
    );

    for key in &secrets {
        assert_eq!(
            server.command(&["STRLEN", key]).unwrap().int(),
            Some(70_000),
            "{key}"
        );
    }

    let all = streams.admin().dead_letters("forged", "c");
    assert_eq!(
        all.clone()
            .to_all_consumers()
            .replay_all(1000)
            .unwrap()
            .malformed,
        tries.len() as u64
    );

    // The reference field is ignored if the body is not empty.
    forge(&server, "forged", "body", "secret");
    start_dead_lettering(&streams, "forged", &seen)
        .drain(WAIT_TIMEOUT)
        .unwrap();
    assert_eq!(seen.all(), ["first", "body"]);
    assert_eq!(read_dead_letters(&streams, "forged").len(), tries.len());
}

#[test]
fn payload_with_wrong_length_or_type_counts_as_missing() {
    let (server, streams) = inline_only_topic("other");
    let reference_to =
        |first: char, length: usize| format!("{first}{} {length}", &DANGLING_REFERENCE[1..32]);
    let key = |reference: &str| format!("re:x:{{other}}:{}", &reference[..32]);
    let short = reference_to('a', 2000);
    let long = reference_to('b', 2000);
    let list = reference_to('c', 2000);

    let intact = reference_to('d', 2000);
    let huge = reference_to('e', 500 << 20);
    for (reference, bytes) in [
        (&short, 1999),
        (&long, 2001),
        (&intact, 2000),
        (&huge, 2000),
    ] {
        server
            .command(&["SET", &key(reference), &"x".repeat(bytes)])
            .unwrap();
    }

    server.command(&["RPUSH", &key(&list), "x"]).unwrap();
    for reference in [DANGLING_REFERENCE, &short, &long, &intact, &list, &huge] {
        forge(&server, "other", "", reference);
    }

    let seen = Seen::default();
    start_dead_lettering(&streams, "other", &seen)
        .drain(WAIT_TIMEOUT)
        .unwrap();
    assert_eq!(seen.all(), ["first".to_owned(), "x".repeat(2000)]);
    assert_eq!(
        reasons(&streams, "other"),
        [DeadLetterReason::PayloadMissing; 5]
    );
    assert_eq!(scan(&server, "re:x:*").len(), 5, "nothing was deleted");
}

#[test]
fn payload_above_max_message_bytes_blocks_partition() {
    let (server, streams) = inline_only_topic("oversized");
    let body = json_document(1, MB);
    streams
        .publisher("oversized")
        .unwrap()
        .publish("k", "T", &body)
        .unwrap();

    let narrow = settings(&server.url(), "oversized", 1).max_message_bytes(500_000);
    let narrow = Streams::open(narrow).unwrap();
    let seen = Seen::default();
    let consumer = start_dead_lettering(&narrow, "oversized", &seen);
    wait_until("the error to be logged", || {
        !logged(&[
            "topic=oversized partition=0 consumer=c",
            "max_message_bytes",
            "1048576",
        ])
        .is_empty()
    });
    assert_eq!(seen.all(), ["first"], "earlier messages are processed");

    let _ = consumer.stop();
    start_dead_lettering(&streams, "oversized", &seen)
        .drain(WAIT_TIMEOUT)
        .unwrap();
    assert_eq!(seen.all(), ["first", &body]);
}

/// Publishes `n` external payloads of 2000 bytes and deletes those selected by `is_lost`.
fn with_missing_payloads(
    topic: &str,
    n: usize,
    is_lost: impl Fn(usize) -> bool,
) -> (PrivateServer, Streams) {
    let server = server();
    let streams = open_with_topic(
        &server.url(),
        topic,
        claim_check_settings().claim_check_above(1024),
    );
    let publisher = streams.publisher(topic).unwrap();
    for i in 0..n {
        let before = payloads(&server, topic);
        publisher.publish("k", "T", json_document(i, 2000)).unwrap();
        let mut now = payloads(&server, topic);
        now.retain(|key| !before.contains(key));
        if is_lost(i) {
            server.command(&["DEL", &now[0]]).unwrap();
        }
    }

    (server, streams)
}

fn docs(of: impl Iterator<Item = usize>) -> Vec<String> {
    of.map(|n| json_document(n, 2000)).collect()
}

#[test]
fn missing_payload_goes_to_error_policy() {
    let is_lost = |n: usize| n % 3 == 1 || n == 0 || n == 19;
    let (server, streams) = with_missing_payloads("lost", 20, is_lost);
    let kept = docs((0..20).filter(|n| !is_lost(*n)));
    let lost = 20 - kept.len();

    // Dead-letter policy.
    let seen = Seen::default();
    start_dead_lettering(&streams, "lost", &seen)
        .drain(WAIT_TIMEOUT)
        .unwrap();
    assert_eq!(seen.all(), kept);

    let all = read_dead_letters(&streams, "lost");
    assert_eq!(
        reasons(&streams, "lost"),
        vec![DeadLetterReason::PayloadMissing; lost]
    );
    assert!(all.iter().all(|l| l.body().is_none() && l.deliveries == 1));
    assert!(
        all[0].error.contains("2000 bytes") && all[0].error.contains("claim_check_ttl"),
        "{}",
        all[0]
    );

    // Best-effort policy.
    for kind in ["messages", "batches", "json"] {
        let read: Vec<_> = read_by(&streams, "lost", kind)
            .into_iter()
            .map(|(_, b)| String::from_utf8(b).unwrap())
            .collect();
        assert_eq!(read, kept, "{kind}");
        assert!(
            !logged(&[
                "ERROR",
                &format!("topic=lost partition=0 consumer={kind}"),
                "claim_check_ttl"
            ])
            .is_empty()
        );
    }

    // Fail policy.
    let consumer = recording(
        streams.consumer("lost").name("f").on_error(OnError::Fail),
        &Seen::default(),
    );
    let consumer = consumer.start().unwrap();
    let e = streams.wait().unwrap_err();
    assert!(e.to_string().contains("on_error fail"), "{e}");
    drop((consumer, server));
}

#[test]
fn blocked_lane_resumes_when_payload_is_restored() {
    let (server, streams) = with_missing_payloads("back", 3, |n| n == 1);
    let reference = entries(&server, "back", 0)[1].1.last().unwrap().clone();
    let key = format!("re:x:{{back}}:{}", &reference[..32]);
    let seen = Seen::default();
    let waits = Arc::new(AtomicBool::new(false));
    let requested = Arc::clone(&waits);
    let builder = streams.consumer("back").name("c").classify(move |e| {
        let e = e.downcast_ref::<Error>()?;
        requested.store(true, Relaxed);
        (e.kind() == ErrorKind::PayloadMissing).then_some(Action::Block)
    });
    let consumer = recording(builder, &seen).start().unwrap();
    wait_until("the lane to be blocked", || {
        consumer.partitions()[0].state == LaneState::Blocked
    });
    assert!(waits.load(Relaxed));
    assert_eq!(seen.all(), docs(0..1));

    server
        .command(&["SET", &key, &json_document(1, 2000), "EX", "3600"])
        .unwrap();
    assert_eq!(seen.wait_for(3), docs(0..3));
    drop(consumer);
}

#[test]
fn expired_payload_counts_as_missing() {
    let server = server();
    let topic = claim_check_settings().claim_check_ttl(SECOND);
    let streams = open_with_topic(&server.url(), "expires", topic);
    streams
        .publisher("expires")
        .unwrap()
        .publish("k", "T", json_document(0, MB))
        .unwrap();
    wait_until("the payload to expire", || {
        scan(&server, "re:x:*").is_empty()
    });

    let seen = Seen::default();
    start_dead_lettering(&streams, "expires", &seen)
        .drain(WAIT_TIMEOUT)
        .unwrap();
    assert_eq!(
        reasons(&streams, "expires"),
        [DeadLetterReason::PayloadMissing]
    );
    assert_eq!(seen.len(), 0);
}

/// Dead-letters one message with each body, then deletes the payloads.
fn with_dead_letters(topic: &str, bodies: &[String]) -> (PrivateServer, Streams) {
    let server = server();
    let streams = open_claim_check(&server.url(), topic);
    let publisher = streams.publisher(topic).unwrap();
    for body in bodies {
        publisher
            .send(&Record::new("T", body).key("k").header("own", "1"))
            .unwrap();
    }

    let consumer = streams
        .consumer(topic)
        .name("c")
        .on_error(OnError::DeadLetter)
        .retries(1)
        .retry_backoff(Duration::ZERO)
        .retry_backoff_max(Duration::ZERO);
    let consumer = consumer.handler(|_| Err("no".into())).start().unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(
        payloads(&server, topic).len(),
        2,
        "dead-lettering does not delete payloads"
    );

    for key in payloads(&server, topic) {
        server.command(&["DEL", &key]).unwrap();
    }
    (server, streams)
}

#[test]
fn dead_letter_inlines_payload_and_replay_externalizes_it() {
    let bodies: Vec<_> = SIZES
        .iter()
        .enumerate()
        .map(|(n, bytes)| json_document(n, *bytes))
        .collect();
    let (server, streams) = with_dead_letters("letters", &bodies);

    let all = streams.admin().dead_letters("letters", "c");
    for (listed, body) in read_dead_letters(&streams, "letters").iter().zip(&bodies) {
        let letter = all.get(listed.id).unwrap().unwrap();
        assert!(letter.body() == Some(body.as_bytes()), "{letter}");
        assert_eq!(letter.reason, Some(DeadLetterReason::Retries));
        let names: Vec<_> = letter.fields.iter().map(|(n, _)| &n[..]).collect();
        assert_eq!(names, [&b"b"[..], b"t", b"k", b"h", b"u"]);
    }

    for round in 1..=2 {
        let done = all
            .clone()
            .unreplayed()
            .to_all_consumers()
            .replay_all(1000)
            .unwrap();
        assert_eq!(done.replayed, 5, "{done:?}");
        assert_eq!(payloads(&server, "letters").len(), 2 * round);

        let seen = Seen::default();
        let to = seen.clone();
        let consumer = streams.consumer("letters").name("c").handler(move |m| {
            let first = m.headers().get("streamlane-first-id")?.map(<[u8]>::to_vec);
            to.push((
                m.body().to_vec(),
                first.is_some(),
                m.headers().get("own")?.is_some(),
            ));
            Err("no").or_dead_letter()
        });
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

        let expected = bodies.iter().map(|b| (b.clone().into_bytes(), true, true));
        assert!(
            seen.all() == expected.collect::<Vec<_>>(),
            "the same bytes, in order"
        );
    }

    // Replaying needs no claim check settings.
    let plain = open(&server.url(), "letters", 1);
    let plain = plain.admin().dead_letters("letters", "c").unreplayed();
    assert_eq!(
        plain
            .clone()
            .to_all_consumers()
            .replay_all(1000)
            .unwrap()
            .replayed,
        5
    );

    let ttls: Vec<_> = scan(&server, "re:x:*")
        .into_iter()
        .map(|key| server.command(&["TTL", &key]).unwrap().int().unwrap())
        .collect();
    assert_eq!(ttls.len(), 6);
    assert!(ttls.iter().all(|s| (-1..=3600).contains(s)), "{ttls:?}");
    assert_eq!(ttls.iter().filter(|s| **s == -1).count(), 2, "{ttls:?}");

    // A replay to a missing stream fails without leaving a payload.
    let lost = all.page(None, 1).unwrap().items.remove(0);
    // Without the index, no janitor can delete the other payloads meanwhile.
    server.command(&["DEL", "re:xi:{letters}:0"]).unwrap();
    server
        .command(&["RENAME", "re:s:{letters}:0", "away"])
        .unwrap();

    let last = read_dead_letters(&streams, "letters").pop().unwrap();
    server
        .command(&["HDEL", "re:d:{letters}:c:meta", &last.id.to_string()])
        .unwrap();
    all.clone()
        .to_all_consumers()
        .replay(&[last.id])
        .unwrap_err();
    assert_eq!(scan(&server, "re:x:*").len(), 6);
    assert_eq!(
        all.clone()
            .to_all_consumers()
            .replay(&[lost.id])
            .unwrap()
            .already_replayed,
        1
    );
}

#[test]
fn replay_without_payload_is_opt_in_and_sets_header() {
    let (server, streams) = with_missing_payloads("gone", 3, |n| n > 0);
    start_dead_lettering(&streams, "gone", &Seen::default())
        .drain(WAIT_TIMEOUT)
        .unwrap();
    let all = streams.admin().dead_letters("gone", "c");
    let first = read_dead_letters(&streams, "gone")[0].id;
    assert_eq!(
        all.clone()
            .to_all_consumers()
            .replay(&[first])
            .unwrap()
            .payload_missing,
        1
    );

    let done = all.clone().to_all_consumers().replay_all(1000).unwrap();
    assert_eq!((done.replayed, done.payload_missing), (0, 2));
    let requested = all.clone().allow_missing_payload();
    assert_eq!(
        requested
            .clone()
            .to_all_consumers()
            .replay(&[first])
            .unwrap()
            .replayed,
        1
    );

    let done = requested
        .clone()
        .to_all_consumers()
        .replay_all(1000)
        .unwrap();
    assert_eq!((done.replayed, done.already_replayed), (1, 1));

    let seen = Seen::default();
    let to = seen.clone();
    let consumer = streams.consumer("gone").name("d").handler(move |m| {
        let marked = m.headers().get("streamlane-payload-missing")?;
        to.push((
            m.body().len(),
            marked.map(|n| String::from_utf8_lossy(n).into_owned()),
        ));
        Ok(())
    });
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    let empty = (0, Some("2000".to_owned()));
    assert_eq!(seen.all(), [(2000, None), empty.clone(), empty]);
    drop(server);
}

#[test]
fn payload_fetches_respect_batch_bytes() {
    let server = server();
    let streams = open_claim_check(&server.url(), "many");
    let body = json_document(0, MB);
    let messages = vec![Record::new("T", &body).key("k"); 100];
    let publisher = streams.publisher("many").unwrap();
    assert!(publisher.send_batch(&messages).iter().all(Result::is_ok));
    assert_eq!(payloads(&server, "many").len(), 100);

    for (bytes, max_batch) in [(256 << 10, 1), (3 << 20, 3)] {
        let seen = Seen::default();
        let to = seen.clone();
        let name = format!("c{max_batch}");
        let builder = streams.consumer("many").name(&name).batch_bytes(bytes);
        let consumer = builder.batch_handler_factory(move |_| {
            let to = to.clone();
            move |batch: &Batch<'_>| -> HandlerResult {
                assert!(batch.iter().all(|m| m.body().len() == MB));
                to.push(batch.len());
                batch.done_all();
                Ok(())
            }
        });
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

        let sizes = seen.all();
        assert_eq!(sizes.iter().sum::<usize>(), 100);
        assert!(sizes.iter().all(|n| *n <= max_batch), "{sizes:?}");
        assert!(sizes.len() < 100 || max_batch == 1, "{sizes:?}");
    }
}

#[test]
fn mixed_payloads_keep_order_across_disconnects() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let topic = claim_check_settings().claim_check_above(1024);
    let streams = open_with_topic(&relay.url(), "assorted", topic);
    let publisher = streams.publisher("assorted").unwrap();
    let bodies: Vec<_> = (0..600)
        .map(|n| json_document(n, if n % 7 < 3 { 5000 } else { 50 }))
        .collect();
    let messages: Vec<_> = bodies
        .iter()
        .map(|b| Record::new("T", b).key("k"))
        .collect();
    assert!(publisher.send_batch(&messages).iter().all(Result::is_ok));

    for (i, commit) in [Commit::Interval, Commit::Batch, Commit::Message]
        .into_iter()
        .enumerate()
    {
        let seen = Seen::default();
        let name = format!("c{i}");
        let builder = streams
            .consumer("assorted")
            .name(&name)
            .commit(commit)
            .batch_size(200);
        let consumer = recording(builder.batch_bytes(64 << 10), &seen)
            .start()
            .unwrap();

        for cut in [20_000, 50_000, 90_000] {
            relay.fault_existing(Direction::Replies, Fault::CutAfter(cut));
            let before = seen.len();
            wait_until("the consumer to resume", || {
                seen.len() > before + 50 || seen.len() == 600
            });
        }

        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert!(
            seen.all() == bodies,
            "{commit:?}: all of them, once, in order"
        );
    }
}

#[test]
fn payload_acl_errors_list_required_permissions() {
    let server = server();
    let streams = open_claim_check(&server.url(), "rights");
    streams
        .publisher("rights")
        .unwrap()
        .publish("k", "T", json_document(0, MB))
        .unwrap();

    for rules in [
        "ACL SETUSER r on >p ~* &* +@all -getrange",
        "ACL SETUSER w on >p ~* &* +@all -eval -evalsha",
    ] {
        let rules: Vec<_> = rules.split(' ').collect();
        server.command(&rules).unwrap();
    }

    let user = |name| {
        server
            .tcp_url()
            .replacen("redis://", &format!("redis://{name}:p@"), 1)
    };
    let reader = open_claim_check(&user("r"), "rights");
    let seen = Seen::default();
    let consumer = recording(reader.consumer("rights").name("c"), &seen)
        .start()
        .unwrap();

    wait_until("the error to be logged", || {
        !logged(&[
            "topic=rights partition=0 consumer=c",
            "+getrange",
            "+strlen",
            "~re:*{rights}*",
        ])
        .is_empty()
    });

    server
        .command(&["ACL", "SETUSER", "r", "+getrange"])
        .unwrap();
    seen.wait_for(1);

    drop(consumer);
    let writer = open_claim_check(&user("w"), "rights")
        .publisher("rights")
        .unwrap();
    writer.publish("k", "T", "small").unwrap();

    let e = writer.publish("k", "T", json_document(0, MB)).unwrap_err();
    assert!(
        e.to_string().contains("+eval") && e.to_string().contains("~re:[cmsx]:{rights}*"),
        "{e}"
    );
}

#[test]
fn denied_cleanup_does_not_hide_original_error() {
    let server = server();
    let rules = "ACL SETUSER k on >p ~* &* +@all -del";
    let rules: Vec<_> = rules.split(' ').collect();
    server.command(&rules).unwrap();
    let url = server.tcp_url().replacen("redis://", "redis://k:p@", 1);
    let publisher = open_claim_check(&url, "kept").publisher("kept").unwrap();
    publisher.publish("k", "T", "small").unwrap();
    server.command(&["DEL", "re:s:{kept}:0"]).unwrap();
    server
        .command(&["SET", "re:s:{kept}:0", "no stream"])
        .unwrap();

    let body = json_document(0, MB);
    let message = || Record::new("T", &body).key("k");
    let once = publisher.send(&message().dedupe("id", HOUR));
    for refused in [publisher.send(&message()), once] {
        let e = refused.unwrap_err();
        assert!(e.to_string().contains("WRONGTYPE"), "{e}");
    }
}

#[test]
fn queue_keeps_payloads_through_retry_dead_letter_and_replay() {
    for (topic, delivery) in [
        ("group", Delivery::WorkQueue),
        ("leased", Delivery::LeasedQueue),
    ] {
        let (server, streams) = with_missing_payloads(topic, 12, |n| n % 4 == 1);
        let seen = Seen::default();
        let fails = Arc::new(AtomicBool::new(true));
        let start = || {
            let to = seen.clone();
            let fails = Arc::clone(&fails);
            let builder = streams.consumer(topic).name("c").delivery(delivery);
            let builder = builder.block_timeout(Duration::from_millis(50));
            let builder = builder
                .on_error(OnError::Retry)
                .retries(1)
                .retry_backoff(Duration::ZERO)
                .retry_backoff_max(Duration::ZERO);
            let consumer = builder.handler(move |m: &Message<'_>| -> HandlerResult {
                let body = String::from_utf8_lossy(m.body()).into_owned();
                to.push((body.clone(), m.attempt()));
                if body.starts_with(r#"{"n":2,"#) && fails.load(Relaxed)
                    || m.attempt() == 1 && body.starts_with(r#"{"n":4,"#)
                {
                    Err("not now")?;
                }
                Ok(())
            });
            consumer.start().unwrap()
        };
        let consumer = start();

        // Nine intact messages plus two retries.
        let mut all = seen.wait_for(11);
        all.sort_by_key(|(body, _)| body[5..7].trim_end_matches(',').parse::<u32>().unwrap());
        let mut expected: Vec<_> = docs((0..12).filter(|n| n % 4 != 1))
            .into_iter()
            .map(|b| (b, 1))
            .collect();
        expected.insert(2, (json_document(2, 2000), 2));
        expected.insert(5, (json_document(4, 2000), 2));
        assert!(all == expected, "{topic}");

        let all = streams.admin().dead_letters(topic, "c");
        wait_until("four dead letters", || all.count().unwrap() == 4);
        let letters = read_dead_letters(&streams, topic);
        let lost = letters
            .iter()
            .filter(|l| l.reason == Some(DeadLetterReason::PayloadMissing));
        assert!(
            lost.clone().count() == 3
                && lost
                    .clone()
                    .all(|l| l.body().is_none() && l.deliveries == 1)
        );

        let failed = letters
            .iter()
            .find(|l| l.reason == Some(DeadLetterReason::Retries))
            .unwrap();
        assert_eq!(
            failed.body(),
            Some(json_document(2, 2000).as_bytes()),
            "the dead letter contains the body"
        );

        fails.store(false, Relaxed);
        for key in payloads(&server, topic) {
            server.command(&["DEL", &key]).unwrap();
        }
        assert_eq!(all.replay(&[failed.id]).unwrap().replayed, 1);
        assert_eq!(
            payloads(&server, topic).len(),
            0,
            "the replay contains the body"
        );

        let (replayed, _) = seen.wait_for(12).pop().unwrap();
        assert_eq!(replayed, json_document(2, 2000));
        let lost = lost.map(|l| all.replay(&[l.id]).unwrap());
        assert!(lost.into_iter().all(|r| r.payload_missing == 1));
        drop(consumer);
    }
}

#[test]
fn delayed_message_stays_inline() {
    let server = server();
    let streams = open_claim_check(&server.url(), "later");
    let body = json_document(0, MB);
    let publisher = streams.publisher("later").unwrap();
    let record = Record::new("T", &body).key("k");
    publisher
        .schedule(&record, DeliveryTime::After(Duration::from_millis(50)))
        .unwrap();
    wait_until("the message to be published", || {
        stream_len(&server, "later", 0) == 1
    });

    let read = read_by(&streams, "later", "messages");
    assert!(read.len() == 1 && read[0].1 == body.as_bytes());
    assert_eq!(
        payloads(&server, "later").len(),
        0,
        "only an entry can own a payload"
    );
}

#[test]
fn server_kill_keeps_entry_and_payload_together() {
    capture_logs();
    let server = PrivateServer::builder()
        .tcp()
        .aof(testing::Aof::Always)
        .start()
        .unwrap();

    // Fail fast while the server is down.
    let settings = settings(&server.url(), "killed", 1).publish_timeout(Duration::from_millis(300));
    let topic = claim_check_settings().claim_check_above(1024);
    let streams = Streams::open(settings.with_topic("killed", topic)).unwrap();
    let mut stored = 0;
    for round in 0..6 {
        let publisher = streams.publisher("killed").unwrap();
        let stop_flag = AtomicBool::new(false);
        let works = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop_guard = StopOnDrop(&stop_flag);
            for n in 0..2 {
                let publisher = publisher.clone();
                let stop_flag = &stop_flag;
                let works = &works;
                scope.spawn(move || {
                    while !stop_flag.load(Relaxed) {
                        let published = publisher.publish("k", "T", json_document(n, 200_000));
                        works.fetch_or(published.is_ok(), Relaxed);
                    }
                });
            }
            wait_until("a successful publish", || works.load(Relaxed));

            std::thread::sleep(Duration::from_millis(fastrand::u64(30..90)));
            server.kill();
            stop_flag.store(true, Relaxed);
        });

        server.restart().unwrap();
        let entries = entries(&server, "killed", 0);
        let referred = entries.iter().map(|(_, fields)| {
            let reference = fields.last().unwrap();
            format!("re:x:{{killed}}:{}", &reference[..32])
        });
        let mut referred: Vec<_> = referred.collect();
        let mut kept = payloads(&server, "killed");
        referred.sort();
        kept.sort();

        assert!(
            referred == kept,
            "round {round}: {} entries, {} payloads",
            referred.len(),
            kept.len()
        );
        assert!(kept.len() >= stored);
        stored = kept.len();
    }

    assert!(stored > 0, "some messages should survive the kills");
    let read = read_by(&streams, "killed", "messages");
    assert!(read.len() == stored && read.iter().all(|(_, b)| b.len() == 200_000));
}
