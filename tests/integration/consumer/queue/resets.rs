//! Resetting a consumer group.

use std::{
    cmp::Ordering,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    admin::reset::ResetTo,
    config::Delivery,
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{queue::*, *};

#[test]
fn group_reset_keeps_or_drops_pending_entries() {
    let server = server();
    let streams = open(&server.url(), "moved-group", 1);
    let seen = Seen::default();
    let consumer = recording(worker(&streams, "moved-group"), &seen)
        .start()
        .unwrap();
    publish(&streams, "moved-group", 0..10);
    seen.wait_for(10);

    let admin = streams.admin();
    let reset = |to| admin.reset("moved-group", "c", to).repeat();
    let e = reset(ResetTo::Start).apply().unwrap_err();
    assert!(e.to_string().contains("--force"), "{e}");

    consumer.drain(WAIT_TIMEOUT).unwrap();
    let key = stream_key("moved-group", 0);
    publish(&streams, "moved-group", 10..15);
    let read = [
        "XREADGROUP",
        "GROUP",
        "c",
        "gone#0a1b2c3d",
        "COUNT",
        "5",
        "STREAMS",
        &key,
        ">",
    ];
    server.command(&read).unwrap();

    let preview = reset(ResetTo::Start).preview().unwrap();
    let p = &preview.partitions[0];
    assert_eq!(
        (p.pending, p.entries, p.target.cmp(&p.from)),
        (Some(5), 15, Ordering::Less)
    );
    assert!(preview.to_string().contains("pending 5"), "{preview}");
    let e = reset(ResetTo::Start).apply().unwrap_err();
    assert!(e.to_string().contains("--pending keep"), "{e}");

    reset(ResetTo::End).keep_pending().apply().unwrap();
    assert_eq!(pending_count(&server, &key), 5);
    reset(ResetTo::Start).drop_pending().apply().unwrap();
    assert_eq!(pending_count(&server, &key), 0);

    let again = Seen::default();
    let seen = seen.len();
    assert_eq!(seen, 10);

    let consumer = recording(worker(&streams, "moved-group"), &again)
        .start()
        .unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(
        again.all(),
        (0..15).map(|n| n.to_string()).collect::<Vec<_>>()
    );
}

#[test]
fn kept_entries_are_processed_if_the_group_is_lost_after_a_reset() {
    let server = server();
    let topic = &*unique_topic();
    let seen = Seen::default();
    let streams = open(&server.url(), topic, 1);
    let key = stream_key(topic, 0);
    let start = || recording(worker(&streams, topic), &seen).start().unwrap();
    start().drain(WAIT_TIMEOUT).unwrap();
    add_pending_for(&server, &key, "gone#0a1b2c3d", 0..3);

    let admin = streams.admin();
    let reset = admin.reset(topic, "c", ResetTo::End).keep_pending();
    reset.apply().unwrap();
    run_command(&server, &["XGROUP", "DESTROY", &key, "c"]);
    start().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), numbers(0..3));
}

#[test]
fn reset_does_not_drop_entries_delivered_after_it() {
    let server = server();
    let topic = "reset-drops";
    let streams = open(&server.url(), topic, 1);
    let seen = Seen::default();
    let go = Arc::new(AtomicBool::new(true));
    let handle = {
        let seen = seen.clone();
        let go = Arc::clone(&go);
        move |m: &Message<'_>| -> HandlerResult {
            seen.push(body_text(m));
            wait_until("the test to release the handler", || go.load(SeqCst));
            Ok(())
        }
    };

    let _consumer = worker(&streams, topic).handler(handle).start().unwrap();
    publish(&streams, topic, 0..10);
    seen.wait_for(10);
    let key = stream_key(topic, 0);
    wait_until("all to be acknowledged", || {
        pending_count(&server, &key) == 0
    });
    go.store(false, SeqCst);

    // Delay the replies so that members read between the reset's commands.
    let relay = Relay::to(&server).unwrap();
    let proxied = open(&relay.url(), topic, 1);
    relay.fault(Direction::Replies, Fault::Delay(5 * SHORT));
    let reset = proxied.admin().reset(topic, "c", ResetTo::Start);
    reset
        .drop_pending()
        .discard()
        .repeat()
        .force()
        .apply()
        .unwrap();

    seen.wait_for(11);
    assert!(
        pending_count(&server, &key) > 0,
        "the in-flight entry stays pending"
    );

    go.store(true, SeqCst);
    seen.wait_for(20);
    wait_until("all to be acknowledged", || {
        pending_count(&server, &key) == 0
    });
}

#[test]
fn group_rollback_skips_no_messages() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    capture_logs();
    let topic = "group-rollback";
    let streams = open(&server.url(), topic, 1);
    let seen = Seen::default();
    let consumer = recording(member(&streams, topic), &seen).start().unwrap();
    publish(&streams, topic, 0..500);
    seen.wait_for(500);
    assert_drained(&server, topic, 1);

    server.command(&["SAVE"]).unwrap();
    let lost = publish_to(
        &streams,
        topic,
        0,
        &numbers(500..1000)
            .iter()
            .map(String::as_str)
            .collect::<Vec<_>>(),
    );
    seen.wait_for(1000);

    server.kill();
    server.restart().unwrap();
    let there = server.command(&["XLEN", &stream_key(topic, 0)]).unwrap();
    assert_eq!(
        there.int(),
        Some(500),
        "entries after the snapshot are lost"
    );

    let begun = Instant::now();
    wait_until_running(&consumer);

    // New entries must not be mistaken for processed ones.
    let again = publish_to(&streams, topic, 0, &["1000", "1001"]);
    assert!(again[0] > lost[499]);
    seen.wait_for(1002);
    assert!(begun.elapsed() < RECLAIM_LIMIT, "{:?}", begun.elapsed());
    assert_drained(&server, topic, 1);
    assert_eq!(
        sort_numeric(seen.all()),
        numbers(0..1002),
        "each message is processed once"
    );

    // Rewinding only the group redelivers the whole stream.
    let key = stream_key(topic, 0);
    let back = ["XGROUP", "SETID", &key, "c", "0"];
    server.command(&back).unwrap();
    seen.wait_for(1002 + 502);

    publish(&streams, topic, 1002..1003);
    seen.wait_for(1002 + 503);
    assert_drained(&server, topic, 1);

    thread::sleep(Duration::from_millis(100));
    assert_eq!(seen.len(), 1505);
}

#[test]
fn reset_with_pending_entries_requires_policy() {
    let server = server();
    let topic = "pending-policy";
    let key = stream_key(topic, 0);
    let streams = open(&server.url(), topic, 1);
    let refuses = member(&streams, topic).batch_handler(|_| Err("not now").or_block());
    publish(&streams, topic, 0..5);
    let refuses = refuses.start().unwrap();
    wait_until("five pending entries", || pending_count(&server, &key) == 5);

    let admin = streams.admin();
    let reset = || admin.reset(topic, "c", ResetTo::End);
    let e = reset().drop_pending().apply().unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Argument, "a member is running: {e}");

    let _ = refuses.stop();
    assert_eq!(reset().preview().unwrap().partitions[0].pending, Some(5));
    let e = reset().discard().apply().unwrap_err();
    assert!(e.to_string().contains("--pending drop"), "{e}");
    assert_eq!(pending_count(&server, &key), 5, "nothing was changed");

    reset().discard().drop_pending().apply().unwrap();
    let seen = Seen::default();
    let consumer = recording(member(&streams, topic), &seen).start().unwrap();
    publish(&streams, topic, 5..7);
    assert_eq!(seen.wait_for(2), numbers(5..7));
    assert_drained(&server, topic, 1);

    // A forced reset works while a member is running.
    let again = admin.reset(topic, "c", ResetTo::Start).repeat().force();
    again.keep_pending().apply().unwrap();
    seen.wait_for(9);
    assert_drained(&server, topic, 1);
    assert_eq!(seen.all()[2..], numbers(0..7));
    drop(consumer);
}

#[test]
fn reset_returns_targets_and_keeps_group() {
    let server = server();
    let streams = open(&server.url(), "reset-targets", 2);
    let last = [0, 1].map(|p| {
        *publish_to(&streams, "reset-targets", p, &["a", "b"])
            .last()
            .unwrap()
    });
    let start = [(0, StreamId::MIN), (1, StreamId::MIN)];
    let end = [(0, last[0]), (1, last[1])];

    // This member would disappear if the group were recreated.
    run_command(
        &server,
        &[
            "XGROUP",
            "CREATE",
            &stream_key("reset-targets", 1),
            "c",
            "0",
        ],
    );

    run_command(
        &server,
        &[
            "XGROUP",
            "CREATECONSUMER",
            &stream_key("reset-targets", 1),
            "c",
            "witness",
        ],
    );

    for (name, delivery) in [("c", Delivery::WorkQueue), ("e", Delivery::Ordered)] {
        let handled = || {
            let seen = Seen::default();
            let builder = streams
                .consumer("reset-targets")
                .name(name)
                .delivery(delivery);
            let consumer = recording(builder, &seen).start().unwrap();
            consumer.drain(WAIT_TIMEOUT).unwrap();
            seen.len()
        };

        let reset = |to| {
            let reset = streams
                .admin()
                .reset("reset-targets", name, to)
                .discard()
                .repeat()
                .force();
            reset.apply().unwrap().targets
        };

        assert_eq!(handled(), 4);
        assert_eq!(reset(ResetTo::Start), start);
        assert_eq!(handled(), 4, "all messages are redelivered");
        assert_eq!(reset(ResetTo::Start), start);
        assert_eq!(reset(ResetTo::End), end);
        assert_eq!(handled(), 0);
    }

    let members = run_command(
        &server,
        &["XINFO", "CONSUMERS", &stream_key("reset-targets", 1), "c"],
    );
    let named = |m: &testing::Reply| m.items()[1].text() == "witness";
    assert!(members.items().iter().any(named), "{members:?}");
}

#[test]
fn ids_are_compared_numerically() {
    let server = server();
    let key = stream_key("numeric-ids", 0);
    for id in ["9-9", "9-10", "10-9", "10-10", "100-0"] {
        run_command(&server, &["XADD", &key, id, "b", id, "t", "T"]);
    }

    let streams = open(&server.url(), "numeric-ids", 1);
    let seen = Seen::default();
    let ordered = recording(streams.consumer("numeric-ids").name("c"), &seen);
    ordered.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), ["9-9", "9-10", "10-9", "10-10", "100-0"]);
    let id = StreamId::new;
    assert_eq!(
        stored_position(&server, "numeric-ids", "c", 0),
        Some(id(100, 0))
    );

    for (to, entries) in [
        (id(9, 9), 4),
        (id(9, 10), 3),
        (id(10, 9), 2),
        (id(10, 10), 1),
    ] {
        let reset = streams.admin().reset("numeric-ids", "c", ResetTo::Id(to));
        let partition = reset.preview().unwrap().partitions.remove(0);
        let ends = (partition.oldest, partition.newest, partition.length);
        assert_eq!(ends, (Some(id(9, 9)), Some(id(100, 0)), 5));
        assert_eq!(
            (partition.target.cmp(&partition.from), partition.entries),
            (Ordering::Less, entries)
        );
    }

    let refused = ["XADD", &key, "99-0", "b", "", "t", "T"];
    let e = server.command(&refused).unwrap_err();
    assert!(e.to_string().contains("equal or smaller"), "{e}");
}

#[test]
fn reset_creates_a_missing_group_at_its_target() {
    let key = &*stream_key("t", 0);
    let destroy = ["XGROUP", "DESTROY", key, "c"];
    for (deletion, to, expected) in [
        (&destroy[..], ResetTo::Start, 0..8),
        (&destroy, ResetTo::End, 6..8),
        (&["DEL", key], ResetTo::Start, 6..8),
    ] {
        let (server, streams, _) = topic_with_messages("t", 3);
        let drain = || {
            let seen = Seen::default();
            let consumer = recording(worker(&streams, "t"), &seen).start().unwrap();
            consumer.drain(WAIT_TIMEOUT).unwrap();
            seen.all()
        };
        assert_eq!(drain(), numbers(0..3));
        publish(&streams, "t", 3..6);
        run_command(&server, deletion);

        let admin = streams.admin();
        let reset = admin.reset("t", "c", to).repeat().discard();
        reset.apply().unwrap();
        assert!(last_delivered(&server, key).is_some(), "{deletion:?}");

        publish(&streams, "t", 6..8);
        assert_eq!(drain(), numbers(expected), "{deletion:?}");
    }
}
