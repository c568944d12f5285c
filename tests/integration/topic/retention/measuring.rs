//! The requests that measure partitions, for which a publisher without credit waits.

use streamlane::{config::TopicSettings, *};

use crate::support::{round_trips::RoundTrips, *};

#[test]
fn renewal_on_a_full_server_takes_one_round_trip_until_the_reserve_is_used_up() {
    const USED: usize = 100 << 20;
    const LIMIT: usize = USED / 85 * 100;
    const RESERVE: usize = (LIMIT - USED) / 8;

    let server = server();
    run_command(&server, &["SETRANGE", "other", &USED.to_string(), "x"]);
    let memory = command_text(&server, &["INFO", "memory"]);
    let used = memory.lines().find_map(|l| l.strip_prefix("used_memory:"));
    let limit = used.unwrap().parse::<usize>().unwrap() + LIMIT - USED;
    run_command(&server, &["CONFIG", "SET", "maxmemory", &limit.to_string()]);

    // Each message uses up the credit, and together they fill most of the reserve.
    let relay = RoundTrips::to(&server);
    let publisher = open(relay.url(), "t", 4).publisher("t").unwrap();
    let body = vec![b'x'; RESERVE / 24];
    for _ in 0..17 {
        publisher
            .send(&Record::new("T", &body).partition(0))
            .unwrap();
    }

    let renewals = relay.of("streams-credit");
    assert!(renewals.len() >= 8, "{renewals:?}");
    for requests in renewals {
        let parts = ["XLEN", "'MEMORY', 'USAGE'", "\nINFO"];
        assert!(parts.iter().all(|p| requests.contains(p)), "{requests}");
    }
}

#[test]
fn partitions_to_trim_share_their_round_trips() {
    let server = server();
    for partition in 0..8 {
        add_many(&server, &stream_key("t", partition), 0..20);
    }

    let relay = RoundTrips::to(&server);
    let topic = TopicSettings::default().partitions(8).max_len(10);
    let settings = Settings::default().url(relay.url()).topic_refresh(SHORT);
    let streams = Streams::open(settings.with_topic("t", topic)).unwrap();
    let _publisher = streams.publisher("t").unwrap();

    wait_until("a search for the readers of all partitions", || {
        let is_shared = |requests: &String| requests.matches("\nGROUPS").count() == 8;
        relay.of("streams-topics").iter().any(is_shared)
    });
}

/// The server copies each entry that a script reads, which blocks it for milliseconds.
#[test]
fn renewals_do_not_read_large_messages() {
    let server = server();
    let settings = settings(&server.url(), "t", 1).topic_refresh(NEVER);
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("t").unwrap();
    let reads = || ["xrange", "xrevrange", "xinfo|stream"].map(|name| call_count(&server, name));
    let before = reads();

    // Slightly more than the history that a partition keeps.
    let body = vec![b'x'; 5_000_000];
    for _ in 0..16 {
        publisher.publish("k", "T", &body).unwrap();
    }

    assert!(call_count(&server, "memory|usage") >= 7);
    assert_eq!(reads(), before);
}
