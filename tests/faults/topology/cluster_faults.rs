//! Redis Cluster faults: slow migrations, redirect loops, unassigned slots and unresponsive nodes.

use std::{
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    Outcome, Record, Settings, Streams,
    config::TopicSettings,
    publisher::DeliveryTime,
    state::Command,
    testing::{Direction, Fault, PrivateServer, Relay},
};

use super::serial_guard;
use crate::support::{cluster::*, harness::PrivateCluster, retention::*, *};

/// Returns `total_connections_received`.
fn accepted(server: &PrivateServer) -> u64 {
    let stats = server.command(&["INFO", "stats"]).unwrap().text();
    let count = stats
        .lines()
        .find_map(|l| l.strip_prefix("total_connections_received:"));
    count.unwrap().trim().parse().unwrap()
}

#[test]
fn slow_migration_causes_no_reconnect_storm() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let total = || cluster.nodes().iter().map(accepted).sum::<u64>();
    publish_during(&cluster, || {
        move_slowly(&cluster, "{orders}", || {
            // Each connection opens one socket to the other node. Reconnecting on every retry
            // would go on opening at least 16 per second.
            wait_until("the connections to settle", || {
                let before = total();
                thread::sleep(Duration::from_secs(2));
                total() - before < 10
            });
        });
    });
}

#[test]
fn batch_publish_waits_for_slot_migration() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let streams = open(&cluster.url(), "orders", 1);
    let publisher = streams.publisher("orders").unwrap();
    let ids: Vec<_> = (0..20).map(|n: u32| n.to_string()).collect();

    let batch = |ids: &[String]| {
        let message = |id| Record::new("T", id).key("k").dedupe(id, DAY);
        let messages: Vec<_> = ids.iter().map(message).collect();
        let mut results = publisher.send_batch(&messages).into_iter();
        results.try_for_each(|r| r.map(drop))
    };
    batch(&ids[..10]).unwrap();
    thread::scope(|s| {
        move_slowly(&cluster, "{orders}", || {
            // The dedupe script needs the stream and a marker, which are now on different nodes.
            s.spawn(|| batch(&ids[10..]).unwrap());
            thread::sleep(Duration::from_millis(500));
        });
    });

    let seen = Seen::default();
    let consumer = recording(streams.consumer("orders").name("c"), &seen)
        .start()
        .unwrap();
    assert_eq!(seen.wait_for(20), ids);
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

/// A new key is created on the node that imports the slot, whose replica proves nothing about the stream.
#[test]
fn replica_of_the_importing_node_does_not_confirm_a_message() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 1).unwrap();
    let topic = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let settings = Settings::default().url(cluster.url());
    let settings = settings.with_topic("orders", topic).publish_timeout(SECOND);
    let streams = Streams::open(settings).unwrap();
    let buffered = streams.buffered("orders").unwrap();
    let enqueue = || buffered.enqueue_tracked(&Record::new("T", "")).unwrap();
    enqueue().wait(LONG).unwrap();

    let nodes = cluster.nodes();
    let source = cluster.owner("orders").unwrap();
    let index = usize::from(source.port() != nodes[0].port());
    let target = &nodes[1 - index];
    let slot = command_text(source, &["CLUSTER", "KEYSLOT", "orders"]);
    for (node, state, peer) in [(target, "IMPORTING", source), (source, "MIGRATING", target)] {
        let id = command_text(peer, &["CLUSTER", "MYID"]);
        run_command(node, &["CLUSTER", "SETSLOT", &slot, state, &id]);
    }

    let replica = &nodes[2 + index];
    replica.kill();
    let mut receipt = enqueue();
    assert!(receipt.wait(6 * SECOND).is_err() && !receipt.is_final());

    replica.restart().unwrap();
    for node in [source, target] {
        run_command(node, &["CLUSTER", "SETSLOT", &slot, "STABLE"]);
    }
    receipt.wait(LONG).unwrap();
    assert_eq!(stream_len(source, "orders", 0), 2);
}

/// The first wait is sent with the write, so it reaches the node that redirects it.
#[test]
fn redirected_write_is_confirmed_only_by_the_replica_of_its_new_node() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 1).unwrap();
    let topic = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let settings = Settings::default().url(cluster.url());
    let settings = settings.with_topic("orders", topic);
    let streams = Streams::open(settings.publish_timeout(2 * SECOND)).unwrap();
    let publisher = streams.publisher("orders").unwrap();
    let publish = || {
        publisher
            .clone()
            .with_timeout(LONG)
            .publish("k", "T", "x")
            .unwrap()
    };
    publish();

    let nodes = cluster.nodes();
    let source = cluster.owner("orders").unwrap();
    let index = usize::from(source.port() != nodes[0].port());
    let target = &nodes[1 - index];
    let slot = command_text(source, &["CLUSTER", "KEYSLOT", "orders"]);
    for (node, state, peer) in [(target, "IMPORTING", source), (source, "MIGRATING", target)] {
        let id = command_text(peer, &["CLUSTER", "MYID"]);
        run_command(node, &["CLUSTER", "SETSLOT", &slot, state, &id]);
    }

    let port = target.port().to_string();
    let key = stream_key("orders", 0);
    run_command(source, &["MIGRATE", "127.0.0.1", &port, &key, "0", "5000"]);
    publish();

    let target_replica = &nodes[3 - index];
    target_replica.kill();
    let unconfirmed = publisher.publish("k", "T", "x");
    assert_publish_fails(
        unconfirmed,
        streamlane::ErrorKind::NotDurable,
        Outcome::Unknown,
    );

    target_replica.restart().unwrap();
    nodes[2 + index].kill();
    wait_until("the replica", || replication::is_linked(target_replica));
    publish();
}

#[test]
fn clusterdown_causes_no_reconnect_storm() {
    let _serial = serial_guard();
    let server = single_node_cluster();
    let short = settings(&server.url(), "storm", 1).publish_timeout(Duration::from_secs(2));
    let publisher = Streams::open(short).unwrap().publisher("storm").unwrap();
    publisher.publish("k", "T", "x").unwrap();
    server.command(&["CLUSTER", "DELSLOTS", "7"]).unwrap();
    let before = accepted(&server);
    let e = publisher.publish("k", "T", "x").unwrap_err();
    assert_eq!(e.outcome(), Outcome::NotApplied, "{e}");

    // Reconnecting on every retry would open a connection every 5 ms.
    let opened = accepted(&server) - before;
    assert!(opened < 100, "{opened}");
}

#[test]
fn redirect_loop_causes_no_reconnect_storm() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let short = settings(&cluster.url(), "fro", 1).publish_timeout(Duration::from_secs(2));
    let streams = Streams::open(short).unwrap();
    let owner = cluster.owner("{fro}").unwrap();
    let other = cluster.nodes().iter().find(|n| n.port() != owner.port());
    let id = other.unwrap().command(&["CLUSTER", "MYID"]).unwrap().text();
    let slot = owner.command(&["CLUSTER", "KEYSLOT", "{fro}"]).unwrap();
    let slot = slot.int().unwrap().to_string();

    // Update only the old owner, so that the nodes redirect to each other.
    let given = owner.command(&["CLUSTER", "SETSLOT", &slot, "NODE", &id]);
    assert_eq!(given.unwrap().text(), "OK");

    let opened = || cluster.nodes().iter().map(accepted).sum::<u64>();
    let before = opened();
    let publisher = streams.publisher("fro").unwrap();
    let e = publisher.publish("k", "T", "x").unwrap_err();
    assert_eq!(e.server_code(), Some("MOVED"), "{e}");
    let opened = opened() - before;
    assert!(opened < 200, "{opened}");
}

#[test]
fn lanes_back_off_while_slot_is_unassigned() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let slot = cluster.nodes()[0].command(&["CLUSTER", "KEYSLOT", "{noslot}"]);
    let slot = slot.unwrap().int().unwrap().to_string();
    let streams = open(&cluster.url(), "noslot", 2);
    let seen = Seen::default();
    let consumer = recording(streams.consumer("noslot").name("c"), &seen)
        .start()
        .unwrap();
    publish(&streams, "noslot", 0..1);
    seen.wait_for(1);

    let owner = cluster.owner("{noslot}").unwrap();
    for node in cluster.nodes() {
        let partial_coverage = ["CONFIG", "SET", "cluster-require-full-coverage", "no"];
        node.command(&partial_coverage).unwrap();
        node.command(&["CLUSTER", "DELSLOTS", &slot]).unwrap();
    }

    wait_until("the lanes to log the error", || {
        !warned("no cluster node serves slot").is_empty()
            || !warned("event=read_failed topic=noslot partition=0 consumer=c").is_empty()
    });

    let (_, before) = lane_threads("noslot");
    let at = Instant::now();
    thread::sleep(Duration::from_secs(3));
    let (lanes, after) = lane_threads("noslot");
    assert!(lanes > 0 && after < before + at.elapsed() / 5, "{after:?}");

    owner.command(&["CLUSTER", "ADDSLOTS", &slot]).unwrap();
    let publisher = streams.publisher("noslot").unwrap();
    wait_until("the slot to be served", || {
        publisher.publish("key", "T", "back").is_ok()
    });
    wait_until("the lanes to resume", || {
        seen.all().last().is_some_and(|b| b == "back")
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

#[test]
fn single_node_cluster_uses_configured_address() {
    let _serial = serial_guard();
    capture_logs();

    // The node announces either no address or a wrong one.
    for elsewhere in [&[][..], &["cluster-announce-ip 127.0.0.9"]] {
        let server = single_node_cluster_with(elsewhere);
        let relay = Relay::to(&server).unwrap();
        let streams = open(&relay.url(), "orders", 1);
        let publisher = streams.publisher("orders").unwrap();
        publisher.publish("k", "T", "x").unwrap();
        assert!(relay.open() > 0, "the publisher bypassed the proxy");
    }
}

#[test]
fn publish_does_not_wait_for_topic_registry_node() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let list = cluster.owner("re:topics").unwrap();
    let on_other_node =
        |t: &&str| cluster.owner(&format!("{{{t}}}")).unwrap().port() != list.port();
    let topic = ["a", "b", "c", "d", "e"].into_iter().find(on_other_node);
    let topic = topic.unwrap();
    let time_limit = Duration::from_secs(12);
    let settings = settings(&cluster.url(), topic, 1).publish_timeout(time_limit);
    let streams = Streams::open(settings).unwrap();
    for node in cluster.nodes() {
        let partial_coverage = ["CONFIG", "SET", "cluster-require-full-coverage", "no"];
        node.command(&partial_coverage).unwrap();
    }

    list.pause().unwrap();
    let begun = Instant::now();
    for _ in 0..5 {
        let publisher = streams.publisher(topic).unwrap();
        publisher.publish("k", "T", "x").unwrap();
    }

    // Waiting for the registry would cost each call a third of its timeout.
    assert!(begun.elapsed() < time_limit, "{:?}", begun.elapsed());
    list.resume().unwrap();
}

#[test]
fn admin_follows_migrated_slots() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let streams = open(&cluster.url(), "orders", 1);
    publish(&streams, "orders", 0..3);

    let admin = streams.admin();
    let mut session = admin.session().unwrap();
    let length = Command::new("XLEN").key("re:s:{orders}:0");
    for _ in 0..2 {
        move_slowly(&cluster, "{orders}", || {});
        let lengths = session.call_all(&[length.clone(), length.clone()], WAIT_TIMEOUT);
        for length in lengths.unwrap() {
            assert_eq!(length.unwrap().int(), Some(3));
        }
        move_slowly(&cluster, "{orders}", || {});
        assert!(admin.describe("orders").unwrap().is_some());
    }
}

#[test]
fn lane_follows_moved_redirect_without_warning() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let streams = open(&cluster.url(), "follows", 1);
    let seen = Seen::default();
    let consumer = recording(streams.consumer("follows").name("c"), &seen)
        .start()
        .unwrap();
    let mut n = 0;

    // Retry, because a read during the migration can legitimately log a warning.
    wait_until("the lane to follow", || {
        publish(&streams, "follows", n..n + 1);
        n += 1;
        seen.wait_for(n as usize);
        thread::sleep(Duration::from_millis(1100)); // Let the connection count as stable.
        move_slowly(&cluster, "{follows}", || {});
        publish(&streams, "follows", n..n + 1);
        n += 1;
        seen.wait_for(n as usize);
        !logged(&["DEBUG", "topic=follows partition=0 consumer=c", "", "MOVED"]).is_empty()
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

/// Starts a cluster that tolerates a node failure, with two topics on different nodes.
fn topics_on_different_nodes() -> (PrivateCluster, [&'static str; 2]) {
    // Three nodes keep a majority when one fails.
    let cluster = PrivateCluster::start(3, 0).unwrap();
    for node in cluster.nodes() {
        let partial_coverage = ["CONFIG", "SET", "cluster-require-full-coverage", "no"];
        node.command(&partial_coverage).unwrap();
    }
    let port = |topic: &str| cluster.owner(&format!("{{{topic}}}")).unwrap().port();
    let names = ["a", "b", "c", "d", "e", "f"];
    let on_other_node = |t: &&str| port(t) != port(names[0]);
    let topics = [names[0], names.into_iter().find(on_other_node).unwrap()];
    (cluster, topics)
}

#[test]
fn delayed_messages_are_published_while_another_node_hangs() {
    let _serial = serial_guard();
    let (cluster, [hangs, healthy]) = topics_on_different_nodes();
    let streams = open(&cluster.url(), healthy, 1);
    let seen = Seen::default();
    let consumer = recording(streams.consumer(healthy).name("c"), &seen)
        .start()
        .unwrap();

    let delay = |topic: &str, time| {
        let publisher = streams.publisher(topic).unwrap();
        let draft = Record::new("T", "later").key("k");
        publisher
            .schedule(&draft, DeliveryTime::After(time))
            .unwrap();
    };
    delay(hangs, Duration::from_secs(1));

    let node = cluster.owner(&format!("{{{hangs}}}")).unwrap();
    node.pause().unwrap();
    for n in 1..4 {
        delay(healthy, Duration::from_millis(100));
        seen.wait_for(n);
    }

    node.resume().unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

#[test]
fn topics_are_trimmed_by_age_while_another_node_hangs() {
    let _serial = serial_guard();
    let (cluster, [hangs, healthy]) = topics_on_different_nodes();
    let node = |topic: &str| cluster.owner(&format!("{{{topic}}}")).unwrap();
    let settings = Settings::default()
        .url(cluster.url())
        .with_topic(hangs, retention_settings(HOUR));
    let streams = Streams::open(settings.with_topic(healthy, retention_settings(HOUR))).unwrap();
    let first = streams.publisher(hangs).unwrap();
    first.publish("k", "T", "x").unwrap();

    let hangs = node(hangs);
    let healthy_node = node(healthy);
    hangs.pause().unwrap();
    add_expired_topic(healthy_node, healthy, 5);
    let second = streams.publisher(healthy).unwrap();
    second.publish("k", "T", "x").unwrap();
    wait_until("old entries to be trimmed", || {
        stream_len(healthy_node, healthy, 0) == 1
    });
    hangs.resume().unwrap();
}

#[test]
fn lost_reply_on_cluster_reports_unknown() {
    let _serial = serial_guard();
    let server = single_node_cluster();
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), "unsure", 1).publish_timeout(Duration::from_millis(800));
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("unsure").unwrap();
    let batch = || publisher.send_batch(&[Record::new("T", "batch")]);
    publisher.publish("k", "T", "first").unwrap();
    assert!(batch()[0].is_ok());

    relay.fault(Direction::Replies, Fault::Swallow);
    let lost = thread::scope(|s| {
        let alone = s.spawn(|| publisher.publish("k", "T", "stored").unwrap_err());
        // The batch holds the other connection beyond the first publish's deadline.
        thread::sleep(Duration::from_millis(300));
        s.spawn(batch);
        alone.join().unwrap()
    });
    assert_eq!(lost.outcome(), Outcome::Unknown, "{lost}");
    let length = server.command(&["XLEN", "re:s:{unsure}:0"]).unwrap();
    assert!(length.int() >= Some(3), "the message was stored");
}

#[test]
fn half_migrated_slot_serves_single_key_commands() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let streams = open(&cluster.url(), "half", 8);
    let seen = Seen::default();
    let consumer = recording(
        streams
            .consumer("half")
            .name("c")
            .lease_ttl(2 * LONG)
            .takeover_timeout(2 * LONG)
            .block_timeout(SHORT),
        &seen,
    )
    .start()
    .unwrap();
    wait_until_running(&consumer);

    let seconds = number_from_env("STREAMLANE_MIGRATION_SECONDS").unwrap_or(1) as u32;
    let bodies = numbers(0..200 * seconds);
    let is_single_key = |name: &str| ["shared", "dedicated", "batch", "buffered"].contains(&name);
    move_slowly(&cluster, "{half}", || {
        thread::scope(|s| {
            let mut apis = publish_apis(&streams, "half");
            let streams = &streams;
            for api in (0..apis.len()).filter(|i| ["once", "forwarder"].contains(&apis[*i].0)) {
                s.spawn(move || {
                    let started = Instant::now();
                    let e =
                        publish_apis(streams, "half")[api].1(TestMessage::default()).unwrap_err();
                    assert_eq!(
                        (e.outcome(), e.is_retryable()),
                        (Outcome::NotApplied, true),
                        "{e}"
                    );
                    assert!(started.elapsed() > SECOND, "not retried: {e}");
                });
            }

            let mut due = Instant::now();
            apis.retain(|(name, _)| is_single_key(name));
            for (body, (name, send)) in bodies.iter().zip(apis.iter().cycle()) {
                send(TestMessage {
                    key: body,
                    body,
                    partition: None,
                })
                .unwrap_or_else(|e| panic!("{name}: {e}"));
                due += Duration::from_millis(5);
                thread::sleep(due.saturating_duration_since(Instant::now()));
            }
            assert_eq!(sort_numeric(seen.wait_for(bodies.len())), bodies);

            let has_asked = |n| {
                run_command(n, &["INFO", "commandstats"])
                    .text()
                    .contains("cmdstat_asking")
            };
            assert!(cluster.nodes().iter().any(has_asked));
            assert!(streams.admin().describe("half").unwrap().is_some());

            // A scan would miss the consumers whose keys have moved.
            let e = streams.admin().delete("half").preview().unwrap_err();
            assert_eq!(e.server_code(), Some("TRYAGAIN"), "{e}");
        });
    });
    consumer.drain(LONG).unwrap();
}
