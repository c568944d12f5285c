//! Concurrent calls share one connection, with one `WAIT` behind each group of writes.

use std::thread;

use streamlane::{config::TopicSettings, *};

use super::{TOPIC, fixtures::*};
use crate::support::{replication::Replicated, *};

const THREADS: u32 = 8;
const CONNECTION_NAME: &str = "streams-pub";
/// The topic that waits for the replicas in sync, and one that sets `wait_for_replicas = 1`.
const TOPICS: [&str; 2] = [TOPIC, "numbered"];

fn open_both_topics(pair: &Replicated) -> (Streams, Publisher) {
    let numbered = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let settings = limited_settings(&pair.primary.tcp_url(), TOO_LONG);
    open_in_sync(&pair.primary, settings.with_topic(TOPICS[1], numbered))
}

#[test]
fn threads_share_a_connection_and_its_waits() {
    const MESSAGES: u32 = 20;

    let pair = Replicated::start();
    let (streams, _publisher) = open_both_topics(&pair);
    pair.slow_down(ms(10));

    for topic in TOPICS {
        let publisher = streams.publisher(topic).unwrap();
        publisher.publish("", "T", "first").unwrap();
        let connections_before = connections(&pair.primary, CONNECTION_NAME);
        let waits_before = call_count(&pair.primary, "wait");
        let log = CommandLog::start(&pair.primary);

        thread::scope(|s| {
            for caller in 0..THREADS {
                let publisher = &publisher;
                s.spawn(move || {
                    for n in 0..MESSAGES {
                        publisher.publish("", "T", format!("{caller}-{n}")).unwrap();
                    }
                });
            }
        });

        let stored = stored_bodies(&pair.replica, topic, 0);
        for caller in 0..THREADS {
            let prefix = format!("{caller}-");
            let own = stored.iter().filter_map(|body| body.strip_prefix(&prefix));
            assert_eq!(own.collect::<Vec<_>>(), numbers(0..MESSAGES), "{topic}");
        }

        let waits = call_count(&pair.primary, "wait") - waits_before;
        let expected = u64::from(MESSAGES)..u64::from(THREADS * MESSAGES);
        assert!(expected.contains(&waits), "{topic}: {waits} WAITs");

        let commands = log.finish(&pair.primary);
        let writers = commands.senders(&["XADD"]);
        assert_eq!(writers.len(), 1, "{topic}: {writers:?}");
        assert_eq!(commands.senders(&["WAIT"]), writers, "{topic}");
        let open = connections(&pair.primary, CONNECTION_NAME);
        let is_old = |id| connections_before.contains(id);
        assert!(open.iter().all(is_old), "{topic}: {open:?}");
    }
}

#[test]
fn calls_keep_waiting_after_their_connection_is_killed() {
    let pair = Replicated::start();
    let (streams, _publisher) = open_both_topics(&pair);

    for topic in TOPICS {
        let publisher = streams.publisher(topic).unwrap();
        publisher.publish("", "T", "first").unwrap();
        let acknowledged = Seen::default();

        pair.stall();
        thread::scope(|s| {
            for body in numbers(0..THREADS) {
                let (publisher, acknowledged) = (&publisher, &acknowledged);
                s.spawn(move || {
                    let id = publisher.publish("", "T", &body).unwrap();
                    acknowledged.push((id.to_string(), body));
                });
            }
            wait_until("an unconfirmed message", || {
                stream_len(&pair.primary, topic, 0) > 1
            });

            kill_connections(&pair.primary, CONNECTION_NAME);
            // A call that is acknowledged too early has time to return while the others repeat their waits.
            let enough = call_count(&pair.primary, "wait") + u64::from(THREADS) + 2;
            let is_waiting = testing::eventually(WAIT_TIMEOUT, || {
                acknowledged.len() > 0 || call_count(&pair.primary, "wait") >= enough
            });
            let early = acknowledged.all();
            pair.catch_up();
            assert!(is_waiting && early.is_empty(), "{topic}: {early:?}");
        });

        let stored = entries(&pair.replica, topic, 0).into_iter().skip(1);
        let stored = stored.map(|(id, fields)| (id, fields[1].clone())).collect();
        assert_eq!(sorted(stored), sorted(acknowledged.all()), "{topic}");
    }
}

#[test]
fn message_that_is_found_on_a_full_server_still_waits() {
    let pair = Replicated::start();
    let (_streams, publisher) = open_both_topics(&pair);
    publisher.publish("", "T", "first").unwrap();

    pair.stall();
    thread::scope(|s| {
        let call = s.spawn(|| publisher.publish("", "T", "second"));
        wait_until("the unconfirmed message", || {
            stream_len(&pair.primary, TOPIC, 0) == 2
        });
        run_command(&pair.primary, &["CONFIG", "SET", "maxmemory", "1"]);

        kill_connections(&pair.primary, CONNECTION_NAME);
        let enough = call_count(&pair.primary, "wait") + 2;
        let is_waiting = testing::eventually(WAIT_TIMEOUT, || {
            call.is_finished() || call_count(&pair.primary, "wait") >= enough
        });
        let is_early = call.is_finished();

        run_command(&pair.primary, &["CONFIG", "SET", "maxmemory", "0"]);
        pair.catch_up();
        call.join().unwrap().unwrap();
        assert!(is_waiting && !is_early);
    });
    assert_eq!(stream_len(&pair.replica, TOPIC, 0), 2);
}
