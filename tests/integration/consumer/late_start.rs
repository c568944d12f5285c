//! A consumer without progress needs `start_from` on a topic that was already trimmed.

use streamlane::{
    admin::reset::ResetTo,
    config::{AckDelete, Commit, Delivery, StartFrom, TopicSettings},
    consumer::ConsumerBuilder,
    testing::PrivateServer,
    *,
};

use crate::support::{case::*, harness::PrivateCluster, proxy::intercepting_proxy, *};

type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;

const DELIVERIES: [Delivery; 2] = [Delivery::Ordered, Delivery::WorkQueue];

fn trim_to(server: &PrivateServer, key: &str, entries: u32) {
    run_command(server, &["XTRIM", key, "MAXLEN", &entries.to_string()]);
}

/// Starts a server whose topic `t` had the bodies 0 to 4, and has kept the last two.
fn trimmed_topic() -> (PrivateServer, Streams) {
    let (server, streams, _) = topic_with_messages("t", 5);
    trim_to(&server, &stream_key("t", 0), 2);
    (server, streams)
}

fn consumer(streams: &Streams, delivery: Delivery) -> ConsumerBuilder {
    streams.consumer("t").name("c").delivery(delivery)
}

/// Drains the topic and returns the processed bodies.
fn run(builder: ConsumerBuilder) -> Result<Vec<String>> {
    let seen = Seen::default();
    recording(builder, &seen).start()?.drain(WAIT_TIMEOUT)?;
    Ok(seen.all())
}

#[track_caller]
fn assert_refused<T>(result: Result<T>, removed: u64) {
    let e = result.map(drop).expect_err("the start should be refused");
    assert_eq!(e.kind(), ErrorKind::Config, "{e}");
    let count = format!("removed={removed})");
    let remedy = "set start_from = \"beginning\"";
    assert_contains(&e.to_string(), &["no stored progress", &count, remedy]);
}

#[test]
fn new_consumer_is_refused_until_start_from_is_set() {
    let rows: [(Mode, Configure); 7] = [
        (Mode::ORDERED, |b| b),
        (Mode::PACKED, |b| b),
        (Mode::TRANSACTIONAL, |b| b),
        (Mode::POLLING, |b| b),
        (Mode::WORK_QUEUE, |b| b),
        (Mode::WORK_QUEUE, |b| b.ack_delete(AckDelete::Immediate)),
        (Mode::LEASED_QUEUE, |b| b),
    ];
    for (mode, configure) in rows {
        let case = Case::new(mode, 2);
        case.publish(1, &["a", "b", "c"]);
        case.publish(1, &["kept"]);
        trim_to(&case.server, &stream_key(&case.topic, 1), 1);

        // A refusal stores nothing that would admit the next attempt, or hold back retention.
        for _ in 0..2 {
            assert_refused(case.start_as("a", configure, case.handler()), 3);
        }
        assert!(case.redis("KEYS re:[cp]:*").items().is_empty(), "{mode:?}");

        let _instance = case.start(|b| configure(b).start_from(StartFrom::Beginning));
        case.processed.wait_for(1);
        assert_eq!(bodies(&case.calls.all()), ["kept"], "{mode:?}");
    }
}

#[test]
fn reply_and_forwarding_handlers_are_refused() {
    let (_server, streams) = trimmed_topic();
    let new = || consumer(&streams, Delivery::Ordered);
    let replier = new().transactional_reply_handler(|_, _| Ok(1));
    assert_refused(replier.start(), 3);

    let target = streams.forwarder("out").unwrap();
    assert_refused(new().forwarding_handler(target, |_, _| Ok(())).start(), 3);
}

#[test]
fn emptied_added_and_existing_streams_count() {
    for delivery in DELIVERIES {
        let (server, streams) = trimmed_topic();
        trim_to(&server, &stream_key("t", 0), 0);
        assert_refused(run(consumer(&streams, delivery)), 5);

        grow_topic(&server, "t", 2);
        add_many(&server, &stream_key("t", 1), 0..3);
        trim_to(&server, &stream_key("t", 1), 1);
        assert_refused(run(consumer(&streams, delivery)), 7);

        add_many(&server, "cdc", 0..3);
        trim_to(&server, "cdc", 2);
        let existing = TopicSettings::default().stream_keys(["cdc"]);
        let streams = open_with_topic(&server.url(), "changes", existing);
        let new = || streams.consumer("changes").name("c").delivery(delivery);
        assert_refused(run(new()), 1);

        // The group is the progress of a queue. For an ordered consumer, it belongs to another application.
        run_command(&server, &["XGROUP", "CREATE", "cdc", "c", "0"]);
        match delivery {
            Delivery::Ordered => assert_refused(run(new()), 1),
            _ => assert_eq!(run(new()).unwrap().len(), 2),
        }
    }
}

#[test]
fn every_node_of_a_spread_topic_counts() {
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let spread = TopicSettings::default().co_locate_partitions(false);
    let streams = open_with_topic(&cluster.url(), "t", spread.partitions(6));
    for partition in 0..6 {
        publish_to(&streams, "t", partition, &["trimmed", "kept"]);
        let key = format!("re:s:t:{partition}");
        let trim = ["XTRIM", &key, "MAXLEN", "1"];
        cluster.command(&key, &trim).unwrap();
    }

    for delivery in DELIVERIES {
        assert_refused(run(consumer(&streams, delivery)), 6);
    }
}

#[test]
fn consumer_that_has_started_is_not_new_before_its_first_commit() {
    for delivery in DELIVERIES {
        let (server, streams, _) = topic_with_messages("t", 5);
        let blocked = consumer(&streams, delivery).handler(|_| Err("down").or_block());
        drop(blocked.start().unwrap());
        trim_to(&server, &stream_key("t", 0), 2);

        assert_eq!(run(consumer(&streams, delivery)).unwrap(), ["3", "4"]);
    }
}

#[test]
fn consumer_that_never_commits_is_new_at_every_start() {
    let (server, streams, _) = topic_with_messages("t", 5);
    let new = || consumer(&streams, Delivery::Ordered).commit(Commit::Never);
    drop(new().start_polling().unwrap());

    trim_to(&server, &stream_key("t", 0), 2);
    assert_refused(new().start_polling(), 3);
    drop(
        new()
            .start_from(StartFrom::Beginning)
            .start_polling()
            .unwrap(),
    );
}

#[test]
fn progress_from_another_source_needs_no_start_from() {
    type Store = fn(&PrivateServer, &Streams);
    let rows: [(Delivery, Store); 4] = [
        (Delivery::Ordered, |server, _| {
            run_command(server, &["HSET", &positions_key("t"), "0", "0-0"]);
        }),
        (Delivery::WorkQueue, |server, _| {
            run_command(server, &["XGROUP", "CREATE", &stream_key("t", 0), "c", "0"]);
        }),
        (Delivery::Ordered, |_, streams| {
            let reset = streams.admin().reset("t", "c", ResetTo::Start);
            reset.create().apply().unwrap();
        }),
        (Delivery::Ordered, |_, streams| {
            let old = streams.consumer("t").name("old");
            let old = old.start_from(StartFrom::Beginning);
            drop(old.handler(|_| Err("down").or_block()).start().unwrap());
            let copy = streams.admin().copy_consumer("t", "old", "c");
            copy.apply().unwrap();
        }),
    ];
    for (row, (delivery, store)) in rows.into_iter().enumerate() {
        let (server, streams) = trimmed_topic();
        store(&server, &streams);
        let processed = run(consumer(&streams, delivery)).unwrap();
        assert_eq!(processed, ["3", "4"], "row {row}");
    }
}

#[test]
fn imported_settings_live_readers_and_other_starts_are_not_refused() {
    let (server, streams) = trimmed_topic();
    drop(streams.reader("t").start_polling().unwrap());

    let now = streams.consumer("t").name("now").start_from(StartFrom::Now);
    assert_eq!(run(now).unwrap(), [""; 0]);

    let imported = Streams::open(redis_events_settings(&server.url())).unwrap();
    let processed = run(consumer(&imported, Delivery::Ordered)).unwrap();
    assert_eq!(processed, ["3", "4"]);
}

#[test]
fn instance_starts_although_another_has_just_deleted_the_messages_that_it_processed() {
    let (server, first, _) = topic_with_messages("t", 5);
    let deleting = |s: &Streams| consumer(s, Delivery::WorkQueue).ack_delete(AckDelete::Immediate);

    // The first instance runs when the second is about to read the stream's counters.
    let mut first = Some(first);
    let proxy = intercepting_proxy(&server, move |args, _| {
        let reads_counters = |arg: &Vec<u8>| String::from_utf8_lossy(arg).contains("'STREAM'");
        if let Some(first) = first.take_if(|_| args.iter().any(reads_counters)) {
            assert_eq!(run(deleting(&first)).unwrap().len(), 5);
        }
        None
    });

    let second = open(&proxy.url(), "t", 1);
    let _consumer = deleting(&second).handler(|_| Ok(())).start().unwrap();
    assert_eq!(stream_len(&server, "t", 0), 0);
}

#[test]
fn conflict_that_start_from_cannot_cure_is_reported_first() {
    let (_server, streams, _) = topic_with_messages("t", 5);
    let deleting = || consumer(&streams, Delivery::WorkQueue).ack_delete(AckDelete::Immediate);
    assert_eq!(run(deleting()).unwrap().len(), 5);

    for (name, cause) in [("other", "cannot share"), ("c", "does not carry over")] {
        let e = run(streams.consumer("t").name(name)).unwrap_err();
        assert_contains(&e.to_string(), &[cause]);
    }
}
