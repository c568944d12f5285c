//! A write on another connection ends a wait whose acknowledgement is held back.

use std::thread;

use streamlane::{config::TopicSettings, testing::PrivateServer, *};

use super::{TOPIC, fixtures::*, follower::Follower};
use crate::support::{cluster::single_node_cluster, replication::Replicated, *};

const CLIENT_NAME: &str = "streams-barrier";

fn open_with_barrier(primary: &PrivateServer, settings: Settings) -> (Streams, Publisher) {
    let (streams, publisher) = open_in_sync(primary, settings);
    wait_for_barrier_connection(primary);
    (streams, publisher)
}

fn wait_for_barrier_connection(primary: &PrivateServer) {
    // The connection is ready once a later poll has started.
    wait_until("the connection for barriers", || {
        connections(primary, CLIENT_NAME).len() == 1
    });
    let polls = call_count(primary, "info");
    let mut own_calls = 0;
    wait_until("the next poll", || {
        own_calls += 1;
        call_count(primary, "info") > polls + own_calls
    });
}

fn publish_many(publisher: &Publisher, count: u32) {
    for _ in 0..count {
        publisher.publish("", "T", "").unwrap();
    }
}

#[test]
fn barrier_releases_the_acknowledgement_of_a_replica_for_each_kind_of_wait() {
    let standalone = || PrivateServer::builder().tcp().start().unwrap();
    let topic = TopicSettings::default().partitions(1);
    for (case, primary, topic) in [
        ("standalone", standalone(), topic.clone()),
        ("cluster", single_node_cluster(), topic.clone()),
        ("number", standalone(), topic.clone().wait_for_replicas(1)),
        (
            "number in a cluster",
            single_node_cluster(),
            topic.clone().wait_for_replicas(1),
        ),
        (
            "spread",
            single_node_cluster(),
            topic.co_locate_partitions(false),
        ),
    ] {
        let follower = Follower::start(&primary, 1);
        let settings = limited_settings(&primary.tcp_url(), WAIT_TIMEOUT).with_topic(TOPIC, topic);
        let (streams, publisher) = open_with_barrier(&primary, settings);
        let check = |name: &str, call: &dyn Fn()| {
            // If the server stalls, all barriers of a wait can precede its request for an acknowledgement.
            let is_released = |_| {
                let before = follower.timeouts();
                call();
                follower.timeouts() == before
            };
            let released = (0..5).map(is_released).filter(|is| *is).count();
            assert!(released >= 3, "{case}: {name}: {released} of 5");
        };

        follower.holds_back.turn_on();
        check("send", &|| publish_many(&publisher, 10));
        let repeated = Record::new("T", "").dedupe("id", DAY);
        check("repeated send", &|| {
            publisher.send(&repeated).unwrap();
        });
        if case == "spread" {
            continue;
        }

        for (name, publish) in publish_apis(&streams, TOPIC) {
            check(name, &|| {
                publish(TestMessage::default()).unwrap();
            });
        }

        let replier = streams.consumer("requests").name("c");
        let replier = replier.transactional_reply_handler(|_, _| Ok(String::new()));
        let _replier = replier.start().unwrap();
        let requester = streams.requester("requests").unwrap();
        check("request", &|| {
            let request = Record::new("T", "");
            requester.request(&request, WAIT_TIMEOUT).unwrap();
        });
    }
}

#[test]
fn barrier_releases_the_acknowledgement_of_a_replica_in_a_process_that_does_not_publish() {
    for is_consumer in [true, false] {
        let primary = PrivateServer::builder().tcp().start().unwrap();
        let follower = Follower::start(&primary, 1);
        let streams = open(&primary.url(), TOPIC, 1);
        if is_consumer {
            let seen = Seen::default();
            let builder = streams.consumer(TOPIC).name("c").block_timeout(LONG_BLOCK);
            let _consumer = recording(builder, &seen).start().unwrap();
            let publisher = open_without_waits(&primary.url()).publisher(TOPIC).unwrap();
            wait_for_barrier_connection(&primary);

            follower.holds_back.turn_on();
            for n in 1..=5 {
                publish_many(&publisher, 1);
                seen.wait_for(n);
            }
        } else {
            let claims = streams.idempotency("payments").unwrap();
            assert!(claims.try_begin("first", DAY).unwrap());
            wait_for_barrier_connection(&primary);

            follower.holds_back.turn_on();
            assert!(claims.try_begin("second", DAY).unwrap());
            assert!(!claims.try_begin("second", DAY).unwrap());
        }
        assert_eq!(follower.timeouts(), 0, "is_consumer: {is_consumer}");
    }
}

#[test]
fn barrier_key_has_the_name_of_its_topic_if_the_prefix_has_a_hash_tag() {
    let primary = PrivateServer::builder().tcp().start().unwrap();
    let follower = Follower::start(&primary, 1);
    let settings = limited_settings(&primary.url(), WAIT_TIMEOUT).key_prefix("{bank}:");
    let (_streams, publisher) = open_with_barrier(&primary, settings);

    follower.holds_back.turn_on();
    let key = format!("{{bank}}:once:{{{TOPIC}}}:");
    wait_until("the barrier", || {
        publish_many(&publisher, 1);
        run_command(&primary, &["KEYS", &key]).items().len() == 1
    });
}

#[test]
fn distant_or_frozen_replica_causes_few_barriers() {
    let pair = Replicated::start();
    let settings = limited_settings(&pair.primary.url(), WAIT_TIMEOUT);
    let (_streams, publisher) = open_with_barrier(&pair.primary, settings);
    let count_barriers = |run: &dyn Fn()| {
        let before = call_count(&pair.primary, "set");
        run();
        call_count(&pair.primary, "set") - before
    };

    // The client first learns a fast link, and must then forget it.
    publish_many(&publisher, 20);
    pair.slow_down(ms(30));
    publish_many(&publisher, 25);
    let distant = count_barriers(&|| publish_many(&publisher, 40));
    // With the fast link's schedule, each wait would write at least four. A stall of the machine causes some too.
    assert!(distant <= 60, "{distant} barriers for 40 waits");

    pair.stall();
    let frozen = count_barriers(&|| {
        thread::scope(|s| {
            for _ in 0..8 {
                let hasty = publisher.dedicated().with_timeout(ms(200));
                s.spawn(move || (0..5).for_each(|_| drop(hasty.publish("", "T", "").unwrap_err())));
            }
        });
    });
    assert!((1..=8).contains(&frozen), "{frozen} barriers");
}

#[test]
fn denied_barrier_for_a_late_replica_is_not_repeated() {
    let pair = Replicated::start();
    let settings = limited_settings(&pair.primary.url(), WAIT_TIMEOUT);
    let (_streams, publisher) = open_with_barrier(&pair.primary, settings);
    run_command(&pair.primary, &["ACL", "SETUSER", "default", "-set"]);
    pair.slow_down(ms(10));

    wait_until("the connection for barriers to close", || {
        publish_many(&publisher, 1);
        connections(&pair.primary, CLIENT_NAME).is_empty()
    });
    run_command(&pair.primary, &["ACL", "LOG", "RESET"]);
    pair.slow_down(ms(50));
    publish_many(&publisher, 10);
    assert_eq!(run_command(&pair.primary, &["ACL", "LOG"]).items().len(), 0);
}
