//! Live readers. The conformance suite covers what they share with other consumers.

use streamlane::{
    config::{Assignment, Commit, Delivery, OnError, StartFrom, TopicSettings, WhenFull},
    consumer::{ConsumerBuilder, Gap, GapCause, LaneState},
    health::Status,
    testing::{Disposition, PrivateServer, TestConsumer, TestMessage},
    *,
};

use crate::support::{replication::*, *};

const READ_ONLY: &str =
    "ACL SETUSER viewer on nopass ~* +@read +client|setname +config|get +eval +info +ping";

/// Connects as a user that cannot write, without settings for the topic.
fn open_read_only(server: &PrivateServer) -> Streams {
    capture_logs();
    run_command(server, &READ_ONLY.split(' ').collect::<Vec<_>>());
    let settings = Settings::default()
        .url(server.url())
        .username("viewer")
        .password("any")
        .topic_refresh(SHORT);
    Streams::open(settings.sample_interval(SECOND)).unwrap()
}

/// A running reader, and the bodies and gaps that it has received.
struct Recording {
    reader: Consumer,
    seen: Seen<String>,
    gaps: Seen<Gap>,
}

fn start(builder: ConsumerBuilder) -> Recording {
    let seen = Seen::default();
    let gaps = Seen::default();
    let reported = gaps.clone();
    let builder = builder.on_gap(move |gap| reported.push(gap.clone()));
    let reader = recording(builder, &seen).start().unwrap();
    Recording { reader, seen, gaps }
}

#[test]
fn each_reader_gets_all_new_messages_and_writes_nothing() {
    let server = server();
    let writer = open(&server.url(), "t", 3);
    let viewer = open_read_only(&server);
    publish(&writer, "t", 0..10);
    let readers = [(); 2].map(|()| start(viewer.reader("t")));
    let mut polled = viewer.reader("t").start_polling().unwrap();

    publish(&writer, "t", 10..40);
    writer.admin().grow("t", 4).apply().unwrap();
    publish_to(&open(&server.url(), "t", 4), "t", 3, &["40"]);

    let mut bodies = Vec::new();
    wait_until("all messages to be polled", || {
        if let Some(batch) = polled.poll(SHORT).unwrap() {
            bodies.extend(batch.iter().map(|m| body_text(&m)));
            batch.commit();
        }
        bodies.len() >= 31
    });
    assert_eq!(sort_numeric(bodies), numbers(10..41));

    for Recording { reader, seen, gaps } in &readers {
        assert_eq!(sort_numeric(seen.wait_for(31)), numbers(10..41));
        assert_eq!((reader.owned(), gaps.len()), (vec![0, 1, 2, 3], 0));
    }

    fresh_sample(&viewer, "t", 0);
    wait_until("health", || viewer.health().status == Status::Healthy);
    readers[0].reader.drain(WAIT_TIMEOUT).unwrap();
    viewer.stop().unwrap();
    let denied = run_command(&server, &["ACL", "LOG"]);
    assert_eq!(denied.items(), [], "a command was denied");
    assert_eq!(writer.admin().consumers("t").unwrap(), [""; 0]);
}

#[test]
fn reader_waits_for_a_missing_topic_without_creating_it() {
    let server = server();
    let topic = unique_topic();
    let viewer = open_read_only(&server);
    let Recording { reader, seen, gaps } = start(viewer.reader(&topic));
    wait_until_running(&reader);
    wait_for_log(&["event=topic_missing", &topic]);
    assert_eq!(command_int(&server, &["DBSIZE"]), 0);

    publish(&open(&server.url(), &topic, 5), &topic, 0..50);
    assert_eq!(sort_numeric(seen.wait_for(50)), numbers(0..50));
    assert_eq!(gaps.len(), 0);
}

#[test]
fn reader_is_unhealthy_while_its_topic_has_the_other_layout() {
    let server = server();
    let viewer = open_read_only(&server);
    let Recording { reader, seen, .. } = start(viewer.reader("t"));
    let Recording {
        reader: other,
        seen: seen_by_other,
        ..
    } = start(viewer.reader("u"));
    wait_until_running(&reader);
    wait_until_running(&other);

    let spread = TopicSettings::default().co_locate_partitions(false);
    let settings = Settings::default().url(server.url());
    let writer = Streams::open(settings.with_topic("t", spread)).unwrap();
    publish(&writer, "t", 0..1);

    // The error must not hide the new partitions of another topic.
    publish_to(&open(&server.url(), "u", 3), "u", 2, &["0"]);
    assert_eq!(seen_by_other.wait_for(1), ["0"]);
    wait_until("a report", || viewer.health().status == Status::Unhealthy);
    let report = viewer.health().description;
    assert!(report.contains("topics.t.co_locate_partitions"), "{report}");

    drop(writer);
    run_command(&server, &["FLUSHALL"]);
    publish(&open(&server.url(), "t", 2), "t", 1..2);
    assert_eq!(seen.wait_for(1), ["1"]);
    wait_until("recovery", || viewer.health().status != Status::Unhealthy);
}

#[test]
fn reader_resumes_after_given_ids_and_reports_trimmed_messages() {
    let server = server();
    let streams = open(&server.url(), "t", 3);
    let first = publish_to(&streams, "t", 0, &["0", "1", "2"]);
    let second = publish_to(&streams, "t", 1, &["3", "4", "5", "6"]);
    publish_to(&streams, "t", 2, &["7"]);
    run_command(&server, &["XTRIM", &stream_key("t", 1), "MAXLEN", "1"]);

    let Recording { reader, seen, gaps } =
        start(streams.reader("t").start_after([first[1], second[0]]));
    reader.drain(WAIT_TIMEOUT).unwrap();
    let positions = reader.stop().positions;
    assert_eq!(sorted(seen.all()), ["2", "6", "7"]);
    let gaps: Vec<_> = gaps.all().iter().map(|g| (g.partition, g.cause)).collect();
    assert_eq!(gaps, [(1.into(), GapCause::Uncounted)]);

    publish_to(&streams, "t", 2, &["8"]);
    let with_surplus = positions.into_iter().chain([StreamId::MIN]);
    let Recording { reader, seen, gaps } = start(streams.reader("t").start_after(with_surplus));
    reader.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!((seen.all(), gaps.len()), (vec!["8".to_owned()], 0));
}

#[test]
fn paused_reader_does_not_hold_back_retention() {
    let server = server();
    let topic = TopicSettings::default().partitions(1).max_len(100);
    let topic = topic.when_full(WhenFull::Reject).max_backlog(1000);
    let streams = open_with_topic(&server.url(), "t", topic);
    let _consumer = start(streams.consumer("t").name("c").commit_interval(SOON));
    let Recording { reader, seen, gaps } = start(streams.reader("t"));
    wait_until_running(&reader);

    reader.pause();
    wait_for_state(&reader, 0, LaneState::Paused);

    for n in 0..50 {
        publish_batch(&streams, "t", n * 100..(n + 1) * 100);

        // A consumer that falls behind would fill the topic.
        let (newest, _) = entries(&server, "t", 0).pop().unwrap();
        wait_until("the consumer to commit", || {
            stored_position(&server, "t", "c", 0) == newest.parse().ok()
        });
    }

    reader.resume();
    wait_until("every message to be read or reported", || {
        let lost: u64 = gaps.all().iter().filter_map(|gap| gap.lost).sum();
        lost > 0 && lost + seen.len() as u64 == 5000
    });
}

#[test]
fn reader_continues_after_the_server_loses_its_data() {
    let server = server();
    let writer = open(&server.url(), "t", 1);
    let viewer = Streams::connect(server.url()).unwrap();
    publish(&writer, "t", 0..1);
    let Recording {
        reader: _reader,
        seen,
        gaps,
    } = start(viewer.reader("t"));
    publish(&writer, "t", 1..3);
    seen.wait_for(2);

    drop(writer);
    server.kill();
    server.restart().unwrap();
    gaps.wait_for(1);

    publish(&open(&server.url(), "t", 1), "t", 3..5);
    assert_eq!(seen.wait_for(4), numbers(1..5));
}

#[test]
fn reader_reports_messages_that_a_failover_lost() {
    let pair = Replicated::start();
    let url = host_list([&pair.primary, &pair.replica]);
    let settings = settings(&pair.primary.url(), "t", 1);
    let unreplicated = settings.topic("t").wait_for_replicas(0);
    let writer = Streams::open(settings.with_topic("t", unreplicated)).unwrap();
    publish(&writer, "t", 0..1);
    let viewer = Streams::connect(url).unwrap();
    let Recording {
        reader: _reader,
        seen,
        gaps,
    } = start(viewer.reader("t").start_from(StartFrom::Beginning));

    // A message that shares its read with lost ones is delivered again.
    seen.wait_for(1);
    pair.catch_up();
    pair.stall();
    publish(&writer, "t", 1..3);
    seen.wait_for(3);

    drop(writer);
    pair.primary.kill();
    pair.promote();
    assert_eq!(gaps.wait_for(1)[0].cause, GapCause::Failover);

    publish(&open(&pair.replica.url(), "t", 1), "t", 3..5);
    assert_eq!(seen.wait_for(5), numbers(0..5));
}

#[test]
fn failed_message_is_skipped_and_degrades_health() {
    let fail = |b: ConsumerBuilder| b.handler(|_| Err(LedgerDown).or_dead_letter());
    let stop = |b: ConsumerBuilder| fail(b.on_error(OnError::StopPartition));
    let message = TestMessage::new("k", "T", "body");
    for (consumer, expected) in [
        (TestConsumer::reader("t", fail), Disposition::Skipped),
        (
            TestConsumer::reader("t", stop),
            Disposition::PartitionStopped,
        ),
    ] {
        assert_eq!(consumer.unwrap().deliver(&message).disposition, expected);
    }

    let (server, streams, _) = topic_with_messages("t", 1);
    publish_to(&streams, "t", 0, &["no JSON"]);
    run_command(&server, &["XADD", &stream_key("t", 0), "*", "no", "body"]);
    publish_to(&streams, "t", 0, &["1"]);
    let seen = Seen::default();
    let record = seen.clone();
    let reader = streams.reader("t").start_from(StartFrom::Beginning);
    let reader = reader.handler(move |m| {
        record.push(m.json::<u8>()?);
        Ok(())
    });
    let _reader = reader.start().unwrap();

    assert_eq!(seen.wait_for(2), [0, 1]);
    assert_eq!(streams.partitions()[0].skipped, 2);
    assert_eq!(streams.health().cause, health::Cause::Lost);
    assert_eq!(run_command(&server, &["KEYS", "*reader*"]).items(), []);
}

#[test]
fn options_that_need_stored_state_are_refused() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let reader = || streams.reader("t");
    let id = StreamId::new(1, 0);
    for (builder, expected) in [
        (reader().delivery(Delivery::WorkQueue), "delivery"),
        (reader().commit(Commit::Interval), "commit"),
        (reader().on_error(OnError::DeadLetter), "on_error"),
        (
            reader().assignment(Assignment::StatefulSet { count: 1 }),
            "assignment",
        ),
        (reader().partition_filter(|p| p == 0), "assignment"),
        (reader().lease_ttl(SECOND), "lease_ttl"),
        (reader().start_after([id, id]), "has 1 partitions"),
        (
            reader().start_after([id]).start_from(StartFrom::Now),
            "replaces",
        ),
        (
            streams.consumer("t").start_after([id]),
            "only for a live reader",
        ),
    ] {
        let error = builder.handler(|_| Ok(())).start().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Config);
        assert!(error.to_string().contains(expected), "{expected}: {error}");
    }
}

#[test]
fn failed_start_is_not_reported_after_another_reader_has_started() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let failing = streams.reader("t").start_after([StreamId::new(1, 0); 2]);
    failing.handler(|_| Ok(())).start().unwrap_err();
    assert_eq!(streams.health().status, Status::Degraded);
    let _reader = start(streams.reader("t"));
    wait_until("health", || streams.health().status == Status::Healthy);
}
