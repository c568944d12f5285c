//! A topic with `keep_latest` and `when_full = "reject"` keeps messages only for its consumers and its indexes.

use std::time::Duration;

use streamlane::{admin::trim::TrimTo, consumer::LaneState, testing::PrivateServer};

use super::*;
use crate::support::harness::PrivateCluster;

const MAX_LEN: u64 = 10;
const MAX_BACKLOG: u64 = 200;

fn small_topic() -> TopicSettings {
    let topic = TopicSettings::default().partitions(1).keep_latest(true);
    topic
        .trim(Trim::Exact)
        .max_len(MAX_LEN)
        .max_backlog(MAX_BACKLOG)
}

/// Updates five keys in turn. Returns the number of messages before the first `TopicFull`.
fn publish(streams: &Streams, count: u64) -> u64 {
    let publisher = streams.publisher("t").unwrap();
    let is_stored = |n: &u64| match publisher.publish((n % 5).to_string(), "T", n.to_string()) {
        Err(e) if e.kind() == ErrorKind::TopicFull => false,
        result => result.map(|_| true).unwrap(),
    };
    (0..count).take_while(is_stored).count() as u64
}

fn backlog(streams: &Streams) -> u64 {
    streams.admin().backlogs("t").unwrap()[0].messages
}

fn length(server: &PrivateServer) -> u64 {
    stream_len(server, "t", 0).unsigned_abs()
}

#[track_caller]
fn wait_for_length(server: &PrivateServer, expected: u64) {
    eventually(WAIT_TIMEOUT, || length(server) == expected);
    assert_eq!(length(server), expected);
}

fn billing(streams: &Streams) -> ConsumerBuilder {
    let builder = streams.consumer("t").name("billing");
    builder.start_from(StartFrom::Beginning)
}

/// Runs the consumer until it has processed the topic, and returns the number of its messages.
fn drain(builder: ConsumerBuilder) -> u64 {
    let seen = Seen::default();
    let consumer = recording(builder, &seen).start().unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    seen.len() as u64
}

#[test]
fn topic_without_a_consumer_is_trimmed_and_never_full() {
    let by_age = small_topic()
        .max_len(10_000)
        .retention(Duration::from_secs(1));
    let by_bytes = small_topic()
        .max_backlog(1_000_000)
        .max_backlog_bytes(8 << 10);
    for (topic, kept) in [(small_topic(), MAX_LEN), (by_bytes, MAX_LEN), (by_age, 0)] {
        let server = server();
        let streams = open_latest(&server.url(), topic);
        let _publisher = streams.publisher("t").unwrap();
        let running = Mirror::start(&streams);

        assert_eq!(publish(&streams, 600), 600);
        assert_eq!(backlog(&streams), 0);
        wait_for_length(&server, kept);

        let expected = (595..600).map(|n| ((n % 5).to_string(), n.to_string()));
        let expected = expected.collect();
        running.wait_for(&expected);
        assert_eq!(Mirror::start(&streams).loaded(), expected);
    }
}

#[test]
fn spread_topic_is_trimmed_on_every_node() {
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let topic = small_topic().partitions(4).co_locate_partitions(false);
    let streams = open_latest(&cluster.url(), topic);
    let _publisher = streams.publisher("t").unwrap();
    assert_eq!(publish(&streams, 1200), 1200);

    wait_up_to(WAIT_TIMEOUT, "the trim", || {
        streams.admin().describe("t").unwrap().unwrap().entries() <= 4 * MAX_LEN
    });
    let reader = streams.latest_reader("t").unwrap();
    for n in 1195..1200_u64 {
        let message = reader.get((n % 5).to_string()).unwrap().unwrap();
        assert_eq!(message.json::<u64>().unwrap(), n);
    }
}

#[test]
fn short_lived_publishers_trim() {
    let server = server();
    for _ in 0..4 {
        let settings = Settings::default().url(server.url());
        let streams = Streams::open(settings.with_topic("t", small_topic())).unwrap();
        assert_eq!(publish(&streams, 90), 90);
    }
    assert!(length(&server) <= MAX_LEN + 90, "{}", length(&server));
}

#[test]
fn stopped_consumer_and_plain_topic_lose_nothing() {
    for keeps_latest in [true, false] {
        let server = server();
        let streams = open_latest(&server.url(), small_topic().keep_latest(keeps_latest));
        if keeps_latest {
            assert_eq!(drain(billing(&streams)), 0);
        }

        let stored = publish(&streams, 600);
        assert!((MAX_BACKLOG..600).contains(&stored), "{stored}");
        assert_eq!((backlog(&streams), length(&server)), (stored, stored));
        assert_eq!(drain(billing(&streams)), stored);
    }
}

#[test]
fn retained_messages_are_the_history_of_the_first_consumer() {
    let server = server();
    let streams = open_latest(&server.url(), small_topic().max_len(1000));
    assert_eq!(publish(&streams, 600), 600);

    let blocked = billing(&streams).on_error(config::OnError::StopPartition);
    let blocked = blocked.handler(|_| Err("not yet".into())).start().unwrap();
    wait_for_state(&blocked, 0, LaneState::Stopped);
    drop(blocked);

    assert_eq!(publish(&streams, 50), 50);
    assert_eq!(backlog(&streams), 50);
    assert_eq!(drain(billing(&streams)), 650);
}

#[test]
fn entries_that_the_index_lacks_are_not_trimmed() {
    let by_age = || small_topic().retention(Duration::from_secs(1));
    let dropping = by_age().when_full(WhenFull::DropOldest);
    // Columns: the topic, and whether a consumer has processed all entries.
    let rows = [
        (small_topic(), false),
        (small_topic(), true),
        (by_age(), false),
        (dropping, false),
    ];
    for (row, (topic, has_consumer)) in rows.into_iter().enumerate() {
        let server = server();
        let admin = connect_admin(&server);
        admin.create("t", topic.clone()).unwrap();
        let append = |n: u64| {
            let (stream, id) = (stream_key("t", 0), format!("{n}-0"));
            run_command(
                &server,
                &["XADD", &stream, &id, "b", "1", "t", "T", "k", &id],
            );
        };
        (1..=5).for_each(append);
        admin.alter("t").keep_latest(true).apply().unwrap();
        (6..=50).for_each(append);
        if has_consumer {
            run_command(&server, &["HSET", "re:c:{t}", "billing", "positions"]);
            run_command(&server, &["HSET", "re:p:{t}:billing", "0", "50-0"]);
        }

        // This client can read the index, but not update it.
        let user = "ACL SETUSER trimmer on nopass +@all -hset ~* (+hset ~re:[cm]:*)";
        run_command(&server, &user.split(' ').collect::<Vec<_>>());
        let settings = Settings::default().url(server.url()).topic_refresh(SHORT);
        let settings = settings.username("trimmer").password("any");
        let streams = Streams::open(settings.with_topic("t", topic)).unwrap();
        let _publisher = streams.publisher("t").unwrap();
        eventually(WAIT_TIMEOUT, || length(&server) < 50);
        assert!(
            (45..50).contains(&length(&server)),
            "row {row}: {}",
            length(&server)
        );

        run_command(&server, &["ACL", "SETUSER", "trimmer", "+hset"]);
        wait_up_to(WAIT_TIMEOUT, "the trim", || length(&server) <= MAX_LEN);
        assert_eq!(Mirror::start(&streams).loaded().len(), 50, "row {row}");
    }
}

#[test]
fn admin_calls_need_no_discard_without_a_consumer() {
    let server = server();
    let streams = open_latest(&server.url(), small_topic().keep_latest(false));
    assert_eq!(publish(&streams, 50), 50);
    drop(streams);

    // The setting ends the promise to keep the messages for a future consumer.
    let admin = connect_admin(&server);
    let turn_on = admin.alter("t").keep_latest(true);
    assert_eq!(turn_on.preview().unwrap().deleted, 50 - MAX_LEN);
    turn_on.apply().unwrap();

    let shorten = admin.alter("t").max_len(8);
    assert_eq!(shorten.preview().unwrap().deleted, 42);
    assert_eq!(shorten.apply().unwrap(), 42);
    admin.trim("t", TrimTo::Length(0)).apply().unwrap();
    assert_eq!(length(&server), 0);
    assert_eq!(admin.latest("t", "0").unwrap().unwrap().body(), b"45");
}
