//! The gaps between the requests of periodic work, in which the server serves its other clients.

use std::{thread, time::Duration};

use streamlane::{config::TopicSettings, testing::PrivateServer, *};

use crate::support::{retention::old_id, round_trips::RoundTrips, *};

/// Load can only lengthen a gap, so a paced request never follows sooner.
const MIN_GAP: Duration = ms(1);
/// Long enough for gaps of at least [`MIN_GAP`] between 300 requests.
const REFRESH: Duration = ms(3000);
/// Only the script that trims has this argument.
const TRIM: &str = "\n~\r";

fn create_topic(server: &PrivateServer, topic: &str, partitions: u32) {
    let of_topic = TopicSettings::default().partitions(partitions).max_len(10);
    connect_admin(server).create(topic, of_topic).unwrap();
}

fn registry(topic: &str) -> String {
    format!("re:c:{{{topic}}}")
}

/// Adds `count` messages to each partition, which the only consumer has processed.
fn add_processed(server: &PrivateServer, topic: &str, partitions: u32, count: u64) {
    run_command(server, &["HSET", &registry(topic), "c", "positions"]);

    let positions = positions_key(topic);
    let last = old_id(count - 1);
    for p in 0..partitions {
        add_many(server, &stream_key(topic, p), 0..count);
        run_command(server, &["HSET", &positions, &p.to_string(), &last]);
    }
}

fn is_trimmed(server: &PrivateServer, topic: &str, partitions: u32) -> bool {
    (0..partitions).all(|p| stream_len(server, topic, p) < 200)
}

fn count_short(gaps: &[Duration]) -> usize {
    gaps.iter().filter(|gap| **gap < MIN_GAP).count()
}

fn assert_periodic_trims_leave_gaps(topics: u32, partitions: u32, count: u64) {
    let server = server();
    let topics: Vec<_> = (0..topics).map(|n| format!("t{n}")).collect();
    let relay = RoundTrips::to(&server);
    let settings = Settings::default().url(relay.url()).topic_refresh(REFRESH);
    let streams = Streams::open(settings).unwrap();

    // Unlike a publisher, a consumer requests no trim. `stopped` has no position, which prevents all trims.
    let mut consumers = Vec::new();
    for topic in &topics {
        create_topic(&server, topic, partitions);
        add_processed(&server, topic, partitions, count);
        run_command(&server, &["HSET", &registry(topic), "stopped", "positions"]);
        let builder = streams.consumer(topic).name("c");
        consumers.push(builder.handler(|_| Ok(())).start().unwrap());
    }

    // A starting consumer wakes the watcher, so its current round and the next have no gaps. Wait for a third.
    // Each refresh checks the retry stream once.
    let refreshes = || relay.gaps_before("streams-topics", "re:rt:{t0}:c").len();
    let before = refreshes();
    wait_up_to(TOO_LONG, "three refreshes", || refreshes() >= before + 3);

    for topic in &topics {
        run_command(&server, &["HDEL", &registry(topic), "stopped"]);
    }
    wait_until("the trims", || {
        topics.iter().all(|t| is_trimmed(&server, t, partitions))
    });

    let gaps = relay.gaps_before("streams-topics", TRIM);
    assert!(gaps.len() >= 16, "{gaps:?}");
    assert_eq!(count_short(&gaps), 0, "of {}", gaps.len());
}

#[test]
fn periodic_trims_leave_gaps() {
    thread::scope(|s| {
        for (topics, partitions, count) in [(1, 16, 1000), (8, 1, 1000), (1, 1, 10_000)] {
            s.spawn(move || assert_periodic_trims_leave_gaps(topics, partitions, count));
        }
    });
}

#[test]
fn lag_samples_leave_gaps() {
    let server = server();
    let relay = RoundTrips::to(&server);
    let settings = settings(relay.url(), "t", 32).sample_interval(SECOND);
    let streams = Streams::open(settings).unwrap();
    let builder = streams.consumer("t").name("c");
    let _consumer = builder.handler(|_| Ok(())).start().unwrap();

    // The first round can be a requested one.
    wait_until("several rounds with gaps", || {
        let gaps = relay.gaps_before("streams-sampler", "re:s:{t}:");
        gaps.windows(12).any(|gaps| count_short(gaps) == 0)
    });
}

#[test]
fn trims_that_a_publisher_requests_do_not_pause() {
    let server = server();
    create_topic(&server, "t", 4);
    add_processed(&server, "t", 4, 10_000);

    let relay = RoundTrips::to(&server);
    let settings = Settings::default().url(relay.url()).topic_refresh(NEVER);
    let streams = Streams::open(settings).unwrap();
    let _publisher = streams.publisher("t").unwrap();
    wait_until("the trims", || is_trimmed(&server, "t", 4));

    assert_ne!(count_short(&relay.gaps_before("streams-topics", TRIM)), 0);
}

#[test]
fn trims_on_a_nearly_full_server_do_not_pause() {
    let server = server();
    create_topic(&server, "t", 4);
    add_processed(&server, "t", 4, 10_000);
    run_command(&server, &["SETRANGE", "other", "60000000", "x"]);
    let memory = command_text(&server, &["INFO", "memory"]);
    let used = memory.lines().find_map(|l| l.strip_prefix("used_memory:"));
    let limit = used.unwrap().parse::<u64>().unwrap() / 85 * 100;
    run_command(&server, &["CONFIG", "SET", "maxmemory", &limit.to_string()]);

    let relay = RoundTrips::to(&server);
    let settings = Settings::default().url(relay.url()).topic_refresh(REFRESH);
    let streams = Streams::open(settings).unwrap();
    let builder = streams.consumer("t").name("c");
    let _consumer = builder.handler(|_| Ok(())).start().unwrap();
    wait_until("the trims", || is_trimmed(&server, "t", 4));

    assert_ne!(count_short(&relay.gaps_before("streams-topics", TRIM)), 0);
}
