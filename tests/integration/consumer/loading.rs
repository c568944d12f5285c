//! A live reader reports when it has handled the messages that its topic held, and whether any were missing.

use std::{thread, time::SystemTime};

use streamlane::{
    config::{EntryFormat, OnError, StartFrom, TopicSettings},
    consumer::{ConsumerBuilder, Gap, GapCause},
    health::Status,
    *,
};

use crate::support::*;

fn from_beginning(streams: &Streams) -> ConsumerBuilder {
    streams.reader("t").start_from(StartFrom::Beginning)
}

fn load(builder: ConsumerBuilder) -> (Result<(), ErrorKind>, Vec<String>, Vec<Gap>) {
    let (seen, gaps) = (Seen::default(), Seen::default());
    let reported = gaps.clone();
    let builder = builder.on_gap(move |gap| reported.push(gap.clone()));
    let reader = recording(builder, &seen).start().unwrap();
    let result = reader.wait_until_loaded(WAIT_TIMEOUT);
    (result.map_err(|e| e.kind()), seen.all(), gaps.all())
}

/// The lane waits for the running calls when it pauses.
#[test]
fn later_call_does_not_delay_the_load_of_a_paused_reader() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let publisher = streams.publisher("t").unwrap();
    publisher.publish("a", "T", "old").unwrap();

    let [old, later] = [(); 2].map(|()| HandlerGate::default());
    let gates = [old.clone(), later.clone()];
    let reader = from_beginning(&streams)
        .concurrency(2)
        .handler(move |m| gates[usize::from(m.body() != b"old")].enter(m))
        .start()
        .unwrap();
    publisher.publish("b", "T", "later").unwrap();
    old.wait_for(0);
    later.wait_for(0);

    reader.pause();
    thread::sleep(3 * SHORT); // The status shows a pause before the lane has seen it.
    old.open();
    reader.wait_until_loaded(WAIT_TIMEOUT / 2).unwrap();
    later.open();
}

#[test]
fn trimmed_history_is_a_gap_and_an_incomplete_load() {
    for kept in [10, 4, 0] {
        let server = server();
        let streams = open(&server.url(), "t", 2);
        publish_to(
            &streams,
            "t",
            0,
            &numbers(0..10)
                .iter()
                .map(String::as_str)
                .collect::<Vec<_>>(),
        );
        run_command(
            &server,
            &["XTRIM", &stream_key("t", 0), "MAXLEN", &kept.to_string()],
        );

        for builder in [
            from_beginning(&streams),
            streams.reader("t").start_after([StreamId::MIN]),
        ] {
            let (result, seen, gaps) = load(builder);
            let lost: Vec<_> = gaps.iter().map(|gap| (gap.cause, gap.lost)).collect();
            assert_eq!(seen, numbers(10 - kept..10));
            if kept == 10 {
                assert_eq!((result, lost), (Ok(()), vec![]));
            } else {
                let gap = (GapCause::Removed, Some(u64::from(10 - kept)));
                assert_eq!((result, lost), (Err(ErrorKind::Incomplete), vec![gap]));
            }
        }

        let reader = from_beginning(&streams)
            .handler(|_| Ok(()))
            .start()
            .unwrap();
        let _ = reader.wait_until_loaded(WAIT_TIMEOUT);
        assert_eq!(streams.health().status == Status::Healthy, kept == 10);
    }
}

#[test]
fn later_start_is_complete_only_if_nothing_after_it_can_have_been_trimmed() {
    let (server, streams, ids) = topic_with_messages("t", 10);
    run_command(&server, &["XTRIM", &stream_key("t", 0), "MAXLEN", "5"]);
    let after = |id: StreamId| streams.reader("t").start_after([id]);
    let at = |time| streams.reader("t").start_from(StartFrom::Timestamp(time));

    for (builder, expected, bodies) in [
        (after(ids[6]), Ok(()), 7..10),
        (after(ids[9]), Ok(()), 0..0),
        (after(ids[2]), Err(ErrorKind::Incomplete), 5..10),
        (at(SystemTime::now() + SECOND), Ok(()), 0..0),
        (
            at(SystemTime::now() - HOUR),
            Err(ErrorKind::Incomplete),
            5..10,
        ),
        (streams.reader("t"), Ok(()), 0..0),
    ] {
        let (result, seen, _) = load(builder);
        assert_eq!((result, seen), (expected, numbers(bodies)));
    }
}

#[test]
fn load_ends_with_the_last_old_message_although_later_ones_block() {
    type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;
    let cases: [(EntryFormat, Configure); 4] = [
        (EntryFormat::Plain, |b| b),
        (EntryFormat::Plain, |b| b.batch_size(3)),
        (EntryFormat::Plain, |b| b.concurrency(2)),
        (EntryFormat::Packed, |b| b),
    ];
    for (format, configure) in cases {
        let server = server();
        let topic = TopicSettings::default().partitions(3).format(format);
        let streams = open_with_topic(&server.url(), "t", topic);
        publish_to(&streams, "t", 0, &["old"; 10]);

        // The lanes read nothing before the later messages exist.
        let (may_read, old, later) = (
            Switch::default(),
            HandlerGate::default(),
            HandlerGate::default(),
        );
        let (waiting, gates) = (may_read.clone(), [old.clone(), later.clone()]);
        let reader = configure(from_beginning(&streams))
            .delay_readiness()
            .on_assigned(move |_| wait_until("the later messages", || waiting.is_on()))
            .handler(move |m| gates[usize::from(m.body() != b"old")].enter(m))
            .start()
            .unwrap();
        publish_to(&streams, "t", 0, &["later"; 5]);
        may_read.turn_on();

        old.release(9);
        old.wait_for(9);
        assert_eq!(
            reader.wait_until_loaded(SHORT).unwrap_err().kind(),
            ErrorKind::Timeout
        );
        assert!(!reader.is_loaded().unwrap() && !streams.health().is_ready());

        old.open();
        reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();
        assert!(reader.is_loaded().unwrap() && streams.health().is_ready());

        later.open();
        later.wait_for(4);
        reader.drain(WAIT_TIMEOUT).unwrap();
    }
}

#[test]
fn messages_that_are_removed_during_the_load_make_it_incomplete() {
    for command in [
        "XTRIM {key} MAXLEN 3",
        "XTRIM {key} MAXLEN 0",
        "XDEL {key} {last}",
        "XDEL {key} {middle}",
    ] {
        let (server, streams, ids) = topic_with_messages("t", 10);
        let gate = HandlerGate::default();
        let builder = from_beginning(&streams).batch_size(1).read_ahead(false);
        let reader = gate.on(builder.delay_readiness()).start().unwrap();
        gate.wait_for(0);

        let command = command
            .replace("{key}", &stream_key("t", 0))
            .replace("{last}", &ids[9].to_string())
            .replace("{middle}", &ids[5].to_string());
        run_command(&server, &command.split(' ').collect::<Vec<_>>());
        gate.open();

        let e = reader.wait_until_loaded(WAIT_TIMEOUT).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Incomplete, "{command}: {e}");
        assert!(!streams.health().is_ready());
    }
}

#[test]
fn load_fails_if_a_message_was_not_handled() {
    let (_server, streams, _) = topic_with_messages("t", 3);
    for (policy, kind) in [
        (OnError::Discard, ErrorKind::Incomplete),
        (OnError::StopPartition, ErrorKind::Stopped),
    ] {
        let fail = |m: &Message<'_>| {
            if m.body() == b"1" {
                Err(LedgerDown.into())
            } else {
                Ok(())
            }
        };
        let reader = from_beginning(&streams)
            .on_error(policy)
            .handler(fail)
            .start()
            .unwrap();
        assert_eq!(
            reader.wait_until_loaded(WAIT_TIMEOUT).unwrap_err().kind(),
            kind
        );
    }

    let reader = HandlerGate::default()
        .on(from_beginning(&streams))
        .start()
        .unwrap();
    let e = thread::scope(|scope| {
        scope.spawn(|| reader.stop());
        reader.wait_until_loaded(WAIT_TIMEOUT).unwrap_err()
    });
    assert_eq!(e.kind(), ErrorKind::Stopped);

    let consumer = worker(&streams, "t").handler(|_| Ok(())).start().unwrap();
    assert_eq!(
        consumer.is_loaded().unwrap_err().kind(),
        ErrorKind::Argument
    );
}

#[test]
fn polled_and_filtered_readers_and_those_of_a_missing_topic_are_loaded() {
    let (_server, streams, _) = topic_with_messages("t", 250);
    let mut polled = from_beginning(&streams).start_polling().unwrap();
    let mut count = 0;
    wait_until("the load", || {
        if let Some(batch) = polled.poll(SOON).unwrap() {
            count += batch.len();
            batch.commit();
        }
        polled.consumer().is_loaded().unwrap()
    });
    assert_eq!(count, 250);

    let missing = streams.reader("other").start_from(StartFrom::Beginning);
    for builder in [from_beginning(&streams).filter(["Other"]), missing] {
        assert_eq!(load(builder), (Ok(()), vec![], vec![]));
    }
}

#[test]
fn trim_of_later_messages_does_not_fail_a_load_that_a_worker_delays() {
    let (server, streams, _) = topic_with_messages("t", 1);
    let (gate, gaps) = (HandlerGate::default(), Seen::default());
    let (old, reported) = (gate.clone(), gaps.clone());
    let builder = from_beginning(&streams)
        .concurrency(2)
        .on_gap(move |_| reported.push(()));
    let reader = builder.handler(move |m| {
        if m.body() == b"0" {
            old.enter(m)
        } else {
            Ok(())
        }
    });
    let reader = reader.start().unwrap();
    gate.wait_for(0);

    let add = "redis.call('XADD', KEYS[1], 'MAXLEN', 1, '*', 'b', 'later', 't', 'T', 'k', 'other')";
    run_command(
        &server,
        &["EVAL", &format!("{add} {add}"), "1", &stream_key("t", 0)],
    );
    gaps.wait_for(1);
    gate.open();
    reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();
}
