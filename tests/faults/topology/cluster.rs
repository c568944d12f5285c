//! Publishing and consuming on Redis Cluster.

use std::time::Duration;

use streamlane::{
    ErrorKind, Outcome, Record, Settings, Streams,
    config::TopicSettings,
    health::Status,
    state::Command,
    testing::{PrivateServer, eventually},
};

use super::serial_guard;
use crate::support::{cluster::*, harness::PrivateCluster, replication::follow, *};

#[test]
fn topics_are_routed_to_their_slot_owners() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let streams = open_all(&cluster);
    let readers = TOPICS.map(|topic| {
        let seen = Seen::default();
        let consumer = recording(streams.consumer(topic).name("billing"), &seen);
        (consumer.start().unwrap(), seen)
    });

    for topic in TOPICS {
        let publisher = streams.publisher(topic).unwrap();
        for n in 0..20 {
            let body = format!("{topic} {n}");
            publisher.publish(n.to_string(), "T", body).unwrap();
        }
    }

    for (topic, (consumer, seen)) in TOPICS.iter().zip(readers) {
        consumer.drain(LONG).unwrap();
        let expected = (0..20).map(|n| format!("{topic} {n}")).collect();
        assert_eq!(sorted(seen.all()), sorted(expected));
        let key = format!("re:p:{{{topic}}}:billing");
        let stored = || cluster.command(&key, &["HLEN", &key]).unwrap().int() == Some(2);
        assert!(eventually(LONG, stored), "{topic}");
    }

    let mut topics = TOPICS.to_vec();
    topics.sort_unstable();
    assert_eq!(streams.admin().topics(None, 10).unwrap().items, topics);
}

#[test]
fn slot_migration_loses_no_messages() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 0).unwrap();
    publish_during(&cluster, || {
        for _ in 0..2 {
            for node in cluster.nodes() {
                if cluster.owner("{orders}").unwrap().port() != node.port() {
                    cluster.move_slot("{orders}", node).unwrap();
                }
            }
        }
    });
}

#[test]
fn manual_failover_loses_no_messages() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 1).unwrap();
    publish_during(&cluster, || {
        for _ in 0..2 {
            let old = cluster.owner("{orders}").unwrap();
            let id = old.command(&["CLUSTER", "MYID"]).unwrap().text();
            let follows =
                |n: &&PrivateServer| n.command(&["CLUSTER", "MYID"]).is_ok() && replicates(n, &id);
            let new = cluster.nodes().iter().find(follows).unwrap();

            // Redis aborts a manual failover after 5 s, so retry.
            let has_taken_over = || {
                new.command(&["CLUSTER", "FAILOVER"]).unwrap();
                let owner = || cluster.owner("{orders}").unwrap().port() == new.port();
                eventually(Duration::from_secs(5), owner)
            };
            assert!(eventually(LONG, has_taken_over));
            cluster.wait_healthy().unwrap();
        }
    });
}

/// Waits until a replica has caught up.
fn wait_for_replica(primary: &PrivateServer) {
    let mut client = primary.client().unwrap();
    // WAIT only covers writes from the same connection.
    client.command(&["SET", "{orders}:last", "1"]).unwrap();
    let replicas = client.command(&["WAIT", "1", "10000"]).unwrap();
    assert_eq!(replicas.int(), Some(1));
}

/// Whether a node is a replica of the one with this id.
fn replicates(node: &PrivateServer, id: &str) -> bool {
    let nodes = node.command(&["CLUSTER", "NODES"]).unwrap().text();
    let own = nodes.lines().find(|line| line.contains("myself,"));
    own.is_some_and(|line| line.contains("slave") && line.contains(id))
}

#[test]
fn clients_recover_after_primary_is_killed() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 1).unwrap();
    let streams = open_all(&cluster);
    let seen = Seen::default();
    let consumer = recording(streams.consumer("orders").name("billing"), &seen)
        .start()
        .unwrap();
    let publisher = streams.publisher("orders").unwrap();
    publisher.publish("k", "T", "before").unwrap();
    seen.wait_for(1);
    let old = cluster.owner("{orders}").unwrap();
    wait_for_replica(old);

    old.kill();
    let published = || publisher.publish("k", "T", "after").is_ok();
    assert!(eventually(LONG, published));
    assert!(eventually(LONG, || seen
        .all()
        .contains(&"after".to_owned())));
    let health = || streams.health().status == Status::Healthy;
    assert!(eventually(LONG, health), "{:?}", streams.health());
    consumer.drain(LONG).unwrap();
}

#[test]
fn clients_recover_from_clusterdown() {
    let _serial = serial_guard();
    capture_logs();
    let server = single_node_cluster();
    let streams = open(&server.url(), "clusterdown", 1);
    let seen = Seen::default();
    let consumer = recording(streams.consumer("clusterdown").name("c"), &seen)
        .start()
        .unwrap();
    let short = settings(&server.url(), "clusterdown", 1).publish_timeout(2 * SECOND);
    let publisher = Streams::open(short)
        .unwrap()
        .publisher("clusterdown")
        .unwrap();
    publisher.publish("k", "T", "before").unwrap();
    seen.wait_for(1);

    // One unassigned slot takes the whole cluster down.
    server.command(&["CLUSTER", "DELSLOTS", "7"]).unwrap();
    let refused = || publisher.publish("k", "T", "meanwhile").unwrap_err();
    wait_until("CLUSTERDOWN", || {
        refused().to_string().contains("CLUSTERDOWN")
    });
    let e = refused();
    assert_eq!(
        (e.outcome(), e.is_retryable()),
        (Outcome::NotApplied, true),
        "{e}"
    );
    assert!(
        e.to_string().contains("cluster_state:fail") || e.server_code() == Some("CLUSTERDOWN"),
        "{e}"
    );

    server.command(&["CLUSTER", "ADDSLOTS", "7"]).unwrap();
    wait_until("publishing to resume", || {
        publisher.publish("k", "T", "after").is_ok()
    });
    wait_until("the consumer to resume", || {
        seen.all().last().is_some_and(|b| b == "after")
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

#[test]
fn cross_slot_settings_and_transactions_are_rejected() {
    let _serial = serial_guard();
    let server = single_node_cluster();
    let not_colocated = TopicSettings::default().co_locate_partitions(false);
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.with_topic("apart", not_colocated)).unwrap();
    let refused = [
        streams.outbox("apart").unwrap_err(),
        streams.event_store("apart").unwrap_err(),
        streams.forwarder("apart").unwrap_err(),
    ];
    for e in refused {
        assert_eq!(e.kind(), ErrorKind::Config, "{e}");
        assert!(e.to_string().contains("co_locate_partitions"), "{e}");
    }

    // two slots in one transaction
    let outbox = streams.outbox("orders").unwrap();
    let elsewhere = Command::new("SET").key("re:{payments}:state:x").arg(1);
    let e = outbox
        .transaction()
        .command(elsewhere)
        .send(&Record::new("T", "x"))
        .commit();
    assert_eq!(e.unwrap_err().kind(), ErrorKind::Argument);
}

#[test]
fn client_follows_primary_among_listed_servers() {
    let _serial = serial_guard();
    let [primary, replica] = [(); 2].map(|()| server());
    run_command(&primary, &["CONFIG", "SET", "repl-diskless-sync", "no"]);
    let port = primary.port().to_string();
    follow(&replica, primary.port()).unwrap();

    let both = format!("redis://127.0.0.1:{},127.0.0.1:{port}", replica.port());
    let streams = open(&both, "orders", 1);
    let seen = Seen::default();
    let consumer = recording(streams.consumer("orders").name("c"), &seen)
        .start()
        .unwrap();
    publish(&streams, "orders", 0..1);
    seen.wait_for(1);
    wait_for_replica(&primary);

    primary.kill();
    replica.command(&["REPLICAOF", "NO", "ONE"]).unwrap();
    let publisher = streams.publisher("orders").unwrap();
    wait_until("a publish to the new primary", || {
        publisher.publish("k", "T", "1").is_ok()
    });
    wait_until("the consumer to resume", || {
        seen.all().contains(&"1".into())
    });
    let mut seen = seen.all();
    seen.dedup(); // The first message may not have been committed.
    assert_eq!(seen, ["0", "1"]);
    wait_until("a healthy status", || {
        streams.health().status == Status::Healthy
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
}
