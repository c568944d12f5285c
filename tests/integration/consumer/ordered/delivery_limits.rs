//! Delivery counting (`max_deliveries`) and per-message retry limits.

use streamlane::{
    admin::dead_letters::DeadLetterReason,
    config::{Assignment, Commit, OnError, StartFrom},
    consumer::{ConsumerBuilder, LaneState},
    handler::Action,
    testing::PrivateServer,
    *,
};

use crate::support::*;

fn meta(topic: &str) -> String {
    format!("re:p:{{{topic}}}:c:meta")
}

/// Stores the record of a first message that has crashed the process alone.
fn set_delivery_count(server: &PrivateServer, topic: &str, id: StreamId, times: u32) {
    let value = format!("0-0 {id} 1 {id} {times}");
    let set_delivery_count = ["HSET", &meta(topic), "0:deliveries", &value];
    server.command(&set_delivery_count).unwrap();
}

fn delivery_record(server: &PrivateServer, topic: &str) -> String {
    let get = ["HGET", &meta(topic), "0:deliveries"];
    server.command(&get).unwrap().text()
}

#[test]
fn error_policy_applies_when_max_deliveries_is_reached() {
    type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;

    /// What happens to the message that has reached the limit.
    #[derive(PartialEq)]
    enum Expected {
        DeadLettered,
        Skipped,
        LaneStopped,
    }

    let classifier = |e: &Failure| {
        let e = e.downcast_ref::<Error>()?;
        (e.kind() == ErrorKind::Handler).then_some(Action::DeadLetter)
    };

    let cases: [(&str, Configure, Expected); 8] = [
        ("given-up-default", |b| b, Expected::DeadLettered),
        (
            "given-up",
            |b| b.on_error(OnError::Discard),
            Expected::Skipped,
        ),
        (
            "given-up-batches",
            |b| b.on_error(OnError::Discard).batch_size(3),
            Expected::Skipped,
        ),
        (
            "given-up-park",
            |b| b.on_error(OnError::DeadLetter).retries(3),
            Expected::DeadLettered,
        ),
        (
            "given-up-sync",
            |b| {
                b.on_error(OnError::DeadLetter)
                    .retries(3)
                    .commit(Commit::Message)
            },
            Expected::DeadLettered,
        ),
        (
            "given-up-static",
            |b| {
                b.on_error(OnError::DeadLetter)
                    .retries(3)
                    .assignment(Assignment::Static { index: 0, count: 1 })
            },
            Expected::DeadLettered,
        ),
        (
            "given-up-stop",
            |b| b.on_error(OnError::StopPartition),
            Expected::LaneStopped,
        ),
        (
            "given-up-fail",
            |b| b.on_error(OnError::Fail),
            Expected::LaneStopped,
        ),
    ];
    for (topic, configure, expected) in cases {
        let (server, streams, ids) = topic_with_messages(topic, 5);
        set_delivery_count(&server, topic, ids[0], 20);
        for run in 0..2 {
            let streams = reopen(&server, topic, &streams);
            let seen = Seen::default();
            let builder = configure(streams.consumer(topic).name("c"));
            let consumer = recording(builder, &seen).start().unwrap();
            if expected != Expected::LaneStopped {
                consumer.drain(WAIT_TIMEOUT).unwrap();
                let handled: &[&str] = if run == 0 { &["1", "2", "3", "4"] } else { &[] };
                assert_eq!(seen.all(), handled, "{topic}");
                assert_eq!(
                    stored_position(&server, topic, "c", 0),
                    Some(ids[4]),
                    "{topic}"
                );
                continue;
            }

            let status = wait_for_state(&consumer, 0, LaneState::Stopped);
            let error_text = if topic.ends_with("fail") {
                streams.wait().unwrap_err().to_string()
            } else {
                status.reason.clone()
            };
            for part in [&*ids[0].to_string(), "delivered 20 times", "max_deliveries"] {
                assert!(error_text.contains(part), "{part}: {error_text}");
            }

            assert!(seen.all().is_empty() && status.failures == 1, "{topic}");
            let position = stored_position(&server, topic, "c", 0).unwrap_or(StreamId::MIN);
            assert_eq!(position, StreamId::MIN, "{topic}");
            assert!(delivery_record(&server, topic).ends_with(&format!("{} 20", ids[0])));
        }

        let letters = read_dead_letters(&streams, topic);
        let histories: Vec<_> = letters
            .iter()
            .map(|l| (l.last_id, l.deliveries, l.attempts))
            .collect();
        let dead_lettered = expected == Expected::DeadLettered;
        let one = [(ids[0], 20, 0)];
        assert_eq!(
            histories,
            if dead_lettered { &one[..] } else { &[] },
            "{topic}"
        );
        assert!(
            letters
                .iter()
                .all(|l| l.reason == Some(DeadLetterReason::Deliveries))
        );

        if expected == Expected::Skipped {
            let lines = logged(&[
                "ERROR",
                &format!("topic={topic} partition=0 consumer=c"),
                "delivered 20 times",
            ]);
            assert_eq!(lines.len(), 1, "{lines:?}");

            for part in [
                &*ids[0].to_string(),
                "event=message_skipped",
                "max_deliveries",
            ] {
                assert!(lines[0].contains(part), "{part}: {}", lines[0]);
            }
        }
    }

    // The `classify` hook overrides the policy.
    let (server, streams, ids) = topic_with_messages("given-up-hook", 2);
    set_delivery_count(&server, "given-up-hook", ids[0], 22);
    let seen = Seen::default();
    let builder = streams
        .consumer("given-up-hook")
        .name("c")
        .on_error(OnError::Discard)
        .classify(classifier);
    let consumer = recording(builder, &seen).start().unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();

    assert_eq!(seen.all(), ["1"]);
    let letters = read_dead_letters(&streams, "given-up-hook");
    assert_eq!((letters.len(), letters[0].deliveries), (1, 22));
    assert_eq!(letters[0].reason, Some(DeadLetterReason::Deliveries));
}

/// `OnError::Fail` stops the whole `Streams`, so that case needs a new one.
fn reopen(server: &PrivateServer, topic: &str, streams: &Streams) -> Streams {
    if topic.ends_with("fail") {
        open(&server.url(), topic, 1)
    } else {
        streams.clone()
    }
}

#[test]
fn message_is_delivered_below_limit_after_reset_or_without_limit() {
    type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;

    let cases: [(&str, Configure, u32); 5] = [
        ("below", |b| b, 4),
        ("raised", |b| b.max_deliveries(21), 20),
        ("off", |b| b.max_deliveries(0), 99),
        (
            "kept-nowhere",
            |b| b.commit(Commit::Never).start_from(StartFrom::Beginning),
            99,
        ),
        ("forgiven", |b| b, 20),
    ];
    for (topic, configure, times) in cases {
        let (server, streams, ids) = topic_with_messages(topic, 3);
        set_delivery_count(&server, topic, ids[0], times);
        if topic == "forgiven" {
            let marker = ["HSET", &format!("re:p:{{{topic}}}:c"), "__reset:0", "0-0"];
            server.command(&marker).unwrap();
        }

        let seen = Seen::default();
        let builder = configure(streams.consumer(topic).name("c"));
        let consumer = recording(builder, &seen).start().unwrap();
        seen.wait_for(3);

        drop(consumer);
        assert_eq!(seen.all(), ["0", "1", "2"], "{topic}");
    }
}

#[test]
fn healthy_lane_counts_only_its_first_read() {
    let server = server();
    for (topic, commit) in [("once", Commit::Interval), ("once-sync", Commit::Batch)] {
        let streams = open(&server.url(), topic, 1);
        let bodies: Vec<String> = (0..500).map(|n| n.to_string()).collect();
        let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
        let ids = publish_to(&streams, topic, 0, &bodies);
        let seen = Seen::default();

        let start = || {
            let builder = streams.consumer(topic).name("c").batch_size(20);
            recording(builder.commit(commit), &seen).start().unwrap()
        };
        let consumer = start();
        seen.wait_for(500);
        let first = delivery_record(&server, topic);
        assert!(
            ids[..20].iter().any(|id| first == format!("0-0 {id} 1")),
            "{first}"
        );

        drop(consumer);
        let idle = start();
        wait_until_running(&idle);

        drop(idle);
        assert_eq!(delivery_record(&server, topic), first);
        let consumer = start();
        let more = publish_to(&streams, topic, 0, &["a"]);
        seen.wait_for(501);
        assert_eq!(
            delivery_record(&server, topic),
            format!("{} {} 1", ids[499], more[0])
        );
        drop(consumer);
    }
}

/// Otherwise crashes during a long block could get the message skipped.
#[test]
fn suspect_is_counted_only_during_its_calls() {
    let topic = "blocks-off-record";
    let (server, streams, ids) = topic_with_messages(topic, 1);
    set_delivery_count(&server, topic, ids[0], 3);
    let gate = HandlerGate::default();
    let held = gate.clone();

    let handler = move |m: &Message<'_>| {
        held.enter(m)
            .and_then(|()| Err(LedgerDown).or_retry_after(HOUR))
    };
    let _consumer = streams
        .consumer(topic)
        .name("c")
        .handler(handler)
        .start()
        .unwrap();
    gate.wait_for(0);
    assert!(delivery_record(&server, topic).ends_with(" 4"));

    gate.open();
    wait_until("the count to be undone", || {
        delivery_record(&server, topic).ends_with(&format!("{} 3", ids[0]))
    });
}

/// Only a crash during its own call can fail a message.
#[test]
fn only_the_suspects_of_a_read_are_delivered_alone() {
    let topic = "crashed-read";
    let (server, streams, ids) = topic_with_messages(topic, 6);
    let record = format!("0-0 {} 2 {} 3 {} 3", ids[5], ids[1], ids[2]);
    run_command(&server, &["HSET", &meta(topic), "0:deliveries", &record]);
    let sizes = Seen::default();
    let seen = sizes.clone();
    let builder = streams.consumer(topic).name("c");
    let consumer = builder.batch_handler(move |batch: &Batch<'_>| {
        seen.push(batch.len());
        batch.done_all();
        Ok(())
    });
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(sizes.all()[..3], [1, 1, 1]);
    assert!(sizes.all()[3..].iter().any(|size| *size > 1));
    assert_eq!(sizes.all().iter().sum::<usize>(), 6);
}
