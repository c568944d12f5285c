//! Publishing and consuming on Redis Cluster.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use streamlane::{
    ErrorKind, Outcome, Settings, Streams,
    config::{Delivery, TopicSettings},
    health::Status,
    outbox::Command,
    producer::Record,
    testing::{PrivateCluster, PrivateServer, eventually},
};

use crate::{
    producer::publisher_contract::{TestMessage, publish_apis},
    support::*,
};

const LONG: Duration = Duration::from_mins(1);
/// Topics that hash to different nodes.
const TOPICS: [&str; 4] = ["orders", "payments", "audit", "clicks"];

fn open_all(cluster: &PrivateCluster) -> Streams {
    capture_logs();
    let of = TopicSettings::default().partitions(2).max_len(1_000_000);
    let topic = |all: Settings, name| all.with_topic(name, of.clone());
    let settings = Settings::default().connection_string(cluster.url());
    Streams::open(TOPICS.into_iter().fold(settings, topic)).unwrap()
}

fn sorted(mut bodies: Vec<String>) -> Vec<String> {
    bodies.sort();
    bodies
}

#[test]
fn topics_are_routed_to_their_slot_owners() {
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
    assert_eq!(streams.admin().topics(None, 10).unwrap().topics, topics);
}

/// Publishes through every API while `disturb` runs. Asserts that no publish fails, that a work
/// queue receives every message, and that an ordered consumer receives them in key order.
pub(crate) fn publish_during(cluster: &PrivateCluster, disturb: impl FnOnce()) {
    let streams = open_all(cluster);
    let [ordered, shared] = [Seen::default(), Seen::default()];
    let billing = recording(streams.consumer("orders").name("billing"), &ordered);
    let billing = billing.start().unwrap();
    let queue = streams.consumer("orders").name("queue");
    let queue = recording(queue.delivery(Delivery::WorkQueue), &shared);
    let queue = queue.start().unwrap();
    let stop = AtomicBool::new(false);
    let apis = publish_apis(&streams, "orders").len();
    let publish = |api: usize| {
        let (name, send) = publish_apis(&streams, "orders").swap_remove(api);
        let mut sent = Vec::new();
        while sent.is_empty() || !stop.load(Relaxed) {
            let body = format!("{name} {:06}", sent.len());
            let message = TestMessage {
                key: name,
                body: &body,
                partition: None,
            };
            send(message).unwrap_or_else(|e| panic!("{name}: {e}"));
            sent.push(body);
        }
        sent
    };
    let publish = &publish;
    let sent: Vec<Vec<String>> = thread::scope(|s| {
        let threads: Vec<_> = (0..apis).map(|api| s.spawn(move || publish(api))).collect();
        let disturbed = catch_unwind(AssertUnwindSafe(|| {
            ordered.wait_for(1);
            disturb();
        }));
        stop.store(true, Relaxed);
        disturbed.unwrap();
        threads.into_iter().map(|t| t.join().unwrap()).collect()
    });
    for consumer in [&billing, &queue] {
        consumer.drain(LONG).unwrap();
    }
    let (ordered, shared) = (ordered.all(), sorted(shared.all()));
    for sent in sent {
        let api = sent[0].rsplit_once(' ').unwrap().0;
        let mut read: Vec<_> = ordered.iter().filter(|b| b.starts_with(api)).collect();
        read.dedup();
        assert_eq!(read, sent.iter().collect::<Vec<_>>(), "{api}");
        let missing = sent.iter().find(|body| shared.binary_search(body).is_err());
        assert_eq!(missing, None, "the work queue missed a message");
    }
}

#[test]
fn slot_migration_loses_no_messages() {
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
    let cluster = PrivateCluster::start(3, 1).unwrap();
    let streams = open_all(&cluster);
    let seen = Seen::default();
    let consumer = recording(streams.consumer("orders").name("billing"), &seen);
    let consumer = consumer.start().unwrap();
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

/// Starts a single-node cluster that serves all slots.
pub(crate) fn cluster_of_one() -> PrivateServer {
    cluster_of_one_with(&[])
}

/// Like `cluster_of_one`, with extra configuration lines.
pub(crate) fn cluster_of_one_with(lines: &[&str]) -> PrivateServer {
    let builder = PrivateServer::builder().tcp().config("cluster-enabled yes");
    let builder = lines.iter().fold(builder, |b, line| b.config(*line));
    let server = builder.start().unwrap();
    server
        .command(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"])
        .unwrap();
    wait_until("the cluster state to be ok", || {
        let info = server.command(&["CLUSTER", "INFO"]).unwrap().text();
        info.contains("cluster_state:ok")
    });
    server
}

#[test]
fn clients_recover_from_clusterdown() {
    capture_logs();
    let server = cluster_of_one();
    let streams = open(&server.url(), "r120", 1);
    let seen = Seen::default();
    let consumer = recording(streams.consumer("r120").name("c"), &seen)
        .start()
        .unwrap();
    let short = settings(&server.url(), "r120", 1).publish_timeout(Duration::from_millis(300));
    let publisher = Streams::open(short).unwrap().publisher("r120").unwrap();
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
    let server = cluster_of_one();
    let not_colocated = TopicSettings::default().co_locate_partitions(false);
    let settings = Settings::default().connection_string(server.url());
    let streams = Streams::open(settings.with_topic("apart", not_colocated)).unwrap();
    let refused = [
        streams
            .publisher("apart")
            .unwrap()
            .publish("k", "T", "x")
            .unwrap_err(),
        recording(streams.consumer("apart"), &Seen::default())
            .start()
            .unwrap_err(),
    ];
    for e in refused {
        assert_eq!(e.kind(), ErrorKind::Config, "{e}");
        assert!(e.to_string().contains("CoLocatePartitions"), "{e}");
    }
    // two slots in one transaction
    let outbox = streams.outbox("orders").unwrap();
    let elsewhere = Command::new("SET").key("re:{payments}:state:x").arg(1);
    let e = outbox
        .transaction()
        .command(elsewhere)
        .publish(Record::new("T", "x"))
        .commit();
    assert_eq!(e.unwrap_err().kind(), ErrorKind::Argument);
}

#[test]
fn client_follows_primary_among_listed_servers() {
    let [primary, replica] = [(); 2].map(|()| server());
    let port = primary.port().to_string();
    replica.command(&["REPLICAOF", "127.0.0.1", &port]).unwrap();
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
    wait_until("the consumer to resume", || seen.all() == ["0", "1"]);
    wait_until("a healthy status", || {
        streams.health().status == Status::Healthy
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
}
