//! Isolation between groups, dead letter replay, trimming and resets.

use std::{collections::BTreeMap, thread};

use streamlane::{
    admin::{DeadLetterReason, ReplayResult, ReplayTo, ResetDirection, ResetTo},
    config::{AckDelete, Delivery, TopicSettings, Trim},
    consumer::ConsumerBuilder,
    *,
};

use super::{basics::SHORT, scenarios::*};
use crate::producer::publishing::length;

/// Returns a builder for a second group, `d`.
fn second_group(streams: &Streams, topic: &str) -> ConsumerBuilder {
    let builder = streams.consumer(topic).name("d").block(SHORT);
    builder.delivery(Delivery::WorkQueue)
}

#[test]
fn retries_are_not_visible_to_other_groups() {
    let server = server();
    let streams = open(&server.url(), "o01", 1);
    let (seen, others) = (Seen::default(), Seen::default());
    let builder = retrying(&streams, "o01");
    let _c = builder
        .shared(recording_handler(&seen, |_| true))
        .start()
        .unwrap();
    let d = second_group(&streams, "o01").shared(recording_handler(&others, |_| false));
    let d = d.start().unwrap();
    publish(&streams, "o01", 0..3);
    wait_for_dead_letters(&streams, "o01", 3);
    wait_until_drained(&server, "o01", 1);
    d.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!((seen.len(), length(&server, "o01", 0)), (9, 3));
    assert_eq!(bodies(&others.all()), ["0", "1", "2"]);
    assert!(others.all().iter().all(|call| call.attempt == 1));
}

/// Returns a body of 100 kB.
fn large(n: u32) -> String {
    format!("{n} ").repeat(50_000)
}

#[test]
fn large_body_reaches_every_group_and_replay() {
    let server = server();
    let streams = open(&server.url(), "o02", 1);
    second_group(&streams, "o02")
        .shared(|_| Ok(()))
        .start()
        .unwrap()
        .stop();
    let (seen, late) = (Seen::default(), Seen::default());
    let builder = worker(&streams, "o02").retry(0);
    let consumer = builder.shared(recording_handler(&seen, |m| m.body().starts_with(b"1")));
    let consumer = consumer.start().unwrap();
    publish_to(&streams, "o02", 0, &[&large(0), &large(1)]);
    let letter = wait_for_dead_letters(&streams, "o02", 1).remove(0);
    wait_until_drained(&server, "o02", 1);
    assert_eq!(letter.body(), Some(large(1).as_bytes()));
    consumer.stop();
    let d = second_group(&streams, "o02").shared(recording_handler(&late, |_| false));
    let d = d.start().unwrap();
    let all = dead_letter_admin(&streams, "o02");
    late.wait_for(2);
    all.replay(letter.id, ReplayTo::EveryConsumerOfTheTopic)
        .unwrap();
    let calls = late.wait_for(3);
    assert_eq!(bodies(&calls), [large(0), large(1), large(1)]);
    d.stop();
    // A new ordered consumer also receives all three.
    let again = Seen::default();
    let ordered = recording(streams.consumer("o02").name("e"), &again);
    ordered.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(again.all(), [large(0), large(1), large(1)]);
}

#[test]
fn ack_delete_keeps_pending_entries_and_external_trim_is_reported() {
    let server = server();
    let streams = open(&server.url(), "o03", 1);
    publish(&streams, "o03", 0..3);
    leave_pending(&server, "o03", "ghost");
    let key = stream("o03", 0);
    let ids = run_command(&server, &["XRANGE", &key, "-", "+"]);
    let first = ids.items()[0].items()[0].text();
    run_command(&server, &["XACK", &key, "c", &first]);
    // Group d deletes entries while the second one is pending for a dead member of group c.
    let seen = Seen::default();
    let deleting = second_group(&streams, "o03").ack_delete(AckDelete::AllGroups);
    let deleting = recording(deleting, &seen).start().unwrap();
    seen.wait_for(3);
    wait_until("the acknowledged entry to be deleted", || {
        length(&server, "o03", 0) == 2
    });
    thread::sleep(ms(1500)); // Allow another deletion pass.
    assert_eq!((length(&server, "o03", 0), pending(&server, &key)), (2, 2));
    deleting.stop();
    run_command(&server, &["XTRIM", &key, "MAXLEN", "1"]);
    let seen = Seen::default();
    let builder = worker(&streams, "o03").claim_idle(ms(100));
    let builder = builder.claim_interval(ms(50));
    let consumer = recording(builder, &seen).start().unwrap();
    assert_eq!(seen.wait_for(1), ["2"]);
    wait_until("the loss to be counted", || {
        consumer.partitions().iter().any(|p| p.lost == 1)
    });
    assert!(!logged(&["ERROR", "o03", "event=pending_deleted"]).is_empty());
    wait_until_drained(&server, "o03", 1);
}

#[test]
fn exact_max_len_is_enforced_by_xadd() {
    let server = server();
    let layout = TopicSettings::default()
        .partitions(1)
        .max_len(50)
        .trim(Trim::Exact);
    let settings = settings(&server.url(), "o04", 1).with_topic("o04", layout);
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("o04").unwrap();
    for n in 1..=200 {
        publisher.publish("k", "T", n.to_string()).unwrap();
        assert_eq!(length(&server, "o04", 0), n.min(50));
    }
    let calls = ["xadd", "xtrim", "xdel", "eval", "evalsha"].map(|c| call_count(&server, c));
    assert_eq!((calls[0], calls[1], calls[2]), (200, 0, 0));
    assert!(
        calls[3] + calls[4] < 10,
        "no script call per message: {calls:?}"
    );
}

#[test]
fn position_and_group_checkpoint_round_trip() {
    let server = server();
    let streams = open(&server.url(), "o05", 1);
    let ids = publish_to(&streams, "o05", 0, &["0", "1", "2"]);
    let consumer = streams.consumer("o05").name("c").shared(|_| Ok(()));
    let consumer = consumer.start().unwrap();
    wait_until("the last message", || {
        consumer.position(0).is_some_and(|p| p.id == ids[2])
    });
    consumer.stop();
    assert_eq!(stored_position(&server, "o05", "c", 0), Some(ids[2]));
    let preview = streams
        .admin()
        .reset("o05", "c", ResetTo::Start)
        .preview()
        .unwrap();
    assert_eq!(preview.partitions[0].current, Some(ids[2]));
    // A destroyed group is recreated from its checkpoint.
    let work = || {
        let seen = Seen::default();
        let builder = streams
            .consumer("o05")
            .name("g")
            .delivery(Delivery::WorkQueue);
        (recording(builder, &seen).start().unwrap(), seen)
    };
    let (consumer, seen) = work();
    seen.wait_for(3);
    let mark = || run_command(&server, &["HGET", "re:p:{o05}:g:meta", "0:group"]).text();
    wait_until("the checkpoint", || mark() == format!(" {}", ids[2]));
    consumer.stop();
    run_command(&server, &["XGROUP", "DESTROY", &stream("o05", 0), "g"]);
    let (consumer, seen) = work();
    publish_to(&streams, "o05", 0, &["3"]);
    assert_eq!(seen.wait_for(1), ["3"]);
    consumer.stop();
}

#[test]
fn malformed_entries_in_topic_or_retry_stream_skip_handler() {
    let server = server();
    let streams = open(&server.url(), "o06", 1);
    publish(&streams, "o06", 0..1);
    let seen = Seen::default();
    let builder = retrying(&streams, "o06");
    let handle = recording_handler(&seen, |m| m.attempt() < 4);
    let _consumer = builder.shared(handle).start().unwrap();
    let letter = wait_for_dead_letters(&streams, "o06", 1).remove(0);
    let all = dead_letter_admin(&streams, "o06");
    all.replay(letter.id, ReplayTo::ThisConsumer).unwrap();
    wait_for_dead_letters(&streams, "o06", 2);
    // A replay preserves all fields.
    for call in seen.all() {
        assert_eq!((&*call.body, &call.fields), ("0", &letter.fields));
    }
    assert_eq!(seen.len(), 6);
    for key in ["re:s:{o06}:0", "re:rt:{o06}:c"] {
        run_command(
            &server,
            &["XADD", key, "*", "\u{3}\u{1}topi", "\u{3}\u{1}o0"],
        );
        run_command(&server, &["XADD", key, "*", "b", "a body and no type"]);
    }
    let dead = wait_for_dead_letters(&streams, "o06", 6);
    let junk = dead[2..].iter();
    assert!(
        junk.clone()
            .all(|l| l.reason == Some(DeadLetterReason::Malformed)),
        "{dead:?}"
    );
    wait_until_drained(&server, "o06", 1);
    assert_eq!(seen.len(), 6);
}

#[test]
fn replay_keeps_key_and_headers() {
    let server = server();
    let streams = open(&server.url(), "o07", 1);
    let (seen, fixed) = (Seen::default(), Switch::default());
    let broken = fixed.clone();
    let builder = worker(&streams, "o07").retry(0);
    let handle = recording_handler(&seen, move |_| !broken.is_on());
    let _consumer = builder.shared(handle).start().unwrap();
    let received = Seen::default();
    let others = received.clone();
    let ordered = streams
        .consumer("o07")
        .name("e")
        .shared(move |m: &Message<'_>| {
            let header = |name| m.headers().get(name).unwrap().map(<[u8]>::to_vec);
            let texts = [
                m.key(),
                m.message_type(),
                m.correlation_id(),
                m.traceparent().unwrap(),
            ];
            others.push((
                texts.map(|t| t.to_string()),
                header("h"),
                header("streamlane-first-id"),
            ));
            Ok(())
        });
    let _ordered = ordered.start().unwrap();
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let publisher = streams.publisher("o07").unwrap();
    let draft = publisher.message("T", "body").key("k").header("h", "v");
    let id = draft
        .correlation_id("c-1")
        .traceparent(trace)
        .publish()
        .unwrap();
    let letter = wait_for_dead_letters(&streams, "o07", 1).remove(0);
    fixed.turn_on();
    let all = dead_letter_admin(&streams, "o07");
    all.replay(letter.id, ReplayTo::EveryConsumerOfTheTopic)
        .unwrap();
    let received = received.wait_for(2);
    let texts = ["k", "T", "c-1", trace].map(str::to_owned);
    assert_eq!(received[0], (texts.clone(), Some(b"v".to_vec()), None));
    assert_eq!(
        received[1],
        (
            texts,
            Some(b"v".to_vec()),
            Some(id.to_string().into_bytes())
        )
    );
    seen.wait_for(2);
}

#[test]
fn failed_replay_writes_nothing() {
    let server = server();
    let streams = open(&server.url(), "o08", 1);
    let consumer = worker(&streams, "o08").retry(0);
    let consumer = consumer.shared(|_| Err("never")?).start().unwrap();
    publish_to(&streams, "o08", 0, &[&large(0)]);
    let letter = wait_for_dead_letters(&streams, "o08", 1).remove(0);
    wait_until_drained(&server, "o08", 1);
    consumer.stop();
    let keys = || {
        let keys = run_command(&server, &["KEYS", "*"]);
        let sizes = keys.items().iter().map(|key| {
            let key = key.text();
            let len = server.command(&["XLEN", &key]).ok();
            (key, len)
        });
        sizes.collect::<BTreeMap<_, _>>()
    };
    let all = dead_letter_admin(&streams, "o08");
    for (config, refuses, allows) in [("maxmemory", "1", "0"), ("min-replicas-to-write", "1", "0")]
    {
        let before = keys();
        run_command(&server, &["CONFIG", "SET", config, refuses]);
        for to in [ReplayTo::ThisConsumer, ReplayTo::EveryConsumerOfTheTopic] {
            let e = all.replay(letter.id, to).unwrap_err();
            assert_eq!(e.outcome(), Outcome::NotApplied, "{e}");
        }
        run_command(&server, &["CONFIG", "SET", config, allows]);
        assert_eq!(keys(), before, "{config}");
    }
    let done = all
        .replay(letter.id, ReplayTo::EveryConsumerOfTheTopic)
        .unwrap();
    assert!(matches!(done, ReplayResult::Replayed(_)), "{done:?}");
    assert_eq!(length(&server, "o08", 0), 2);
}

#[test]
fn reset_returns_targets_and_keeps_group() {
    let server = server();
    let streams = open(&server.url(), "o09", 2);
    let last = [0, 1].map(|p| *publish_to(&streams, "o09", p, &["a", "b"]).last().unwrap());
    let start = [(0, StreamId::MIN), (1, StreamId::MIN)];
    let end = [(0, last[0]), (1, last[1])];
    // This member would disappear if the group were recreated.
    run_command(&server, &["XGROUP", "CREATE", &stream("o09", 1), "c", "0"]);
    run_command(
        &server,
        &[
            "XGROUP",
            "CREATECONSUMER",
            &stream("o09", 1),
            "c",
            "witness",
        ],
    );
    for (name, delivery) in [("c", Delivery::WorkQueue), ("e", Delivery::Ordered)] {
        let handled = || {
            let seen = Seen::default();
            let builder = streams.consumer("o09").name(name).delivery(delivery);
            let consumer = recording(builder, &seen).start().unwrap();
            consumer.drain(WAIT_TIMEOUT).unwrap();
            seen.len()
        };
        let reset = |to| {
            let reset = streams.admin().reset("o09", name, to).force();
            reset.apply().unwrap()
        };
        assert_eq!(handled(), 4);
        assert_eq!(reset(ResetTo::Start), start);
        assert_eq!(handled(), 4, "all messages are redelivered");
        assert_eq!(reset(ResetTo::Start), start);
        assert_eq!(reset(ResetTo::End), end);
        assert_eq!(handled(), 0);
    }
    let members = run_command(&server, &["XINFO", "CONSUMERS", &stream("o09", 1), "c"]);
    let named = |m: &testing::Reply| m.items()[1].text() == "witness";
    assert!(members.items().iter().any(named), "{members:?}");
}

#[test]
fn ids_are_compared_numerically() {
    let server = server();
    let key = stream("o10", 0);
    for id in ["9-9", "9-10", "10-9", "10-10", "100-0"] {
        run_command(&server, &["XADD", &key, id, "b", id, "t", "T"]);
    }
    let streams = open(&server.url(), "o10", 1);
    let seen = Seen::default();
    let ordered = recording(streams.consumer("o10").name("c"), &seen);
    ordered.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), ["9-9", "9-10", "10-9", "10-10", "100-0"]);
    let id = StreamId::new;
    assert_eq!(stored_position(&server, "o10", "c", 0), Some(id(100, 0)));
    for (to, entries) in [
        (id(9, 9), 4),
        (id(9, 10), 3),
        (id(10, 9), 2),
        (id(10, 10), 1),
    ] {
        let reset = streams.admin().reset("o10", "c", ResetTo::Id(to));
        let partition = reset.preview().unwrap().partitions.remove(0);
        let ends = (partition.oldest, partition.newest, partition.length);
        assert_eq!(ends, (Some(id(9, 9)), Some(id(100, 0)), 5));
        assert_eq!(
            (partition.direction, partition.entries),
            (ResetDirection::Rewind, entries)
        );
    }
    let refused = ["XADD", &key, "99-0", "b", "", "t", "T"];
    let e = server.command(&refused).unwrap_err();
    assert!(e.to_string().contains("equal or smaller"), "{e}");
}
