//! Redis Cluster fixtures.

use std::{
    collections::HashSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use streamlane::{
    Settings, Streams,
    config::{Delivery, TopicSettings},
    testing::PrivateServer,
};

use super::{
    Seen, TestMessage, capture_logs, harness::PrivateCluster, publish_apis, recording, sorted,
    wait_until,
};

pub const LONG: Duration = Duration::from_mins(1);

/// Topics that hash to different nodes.
pub const TOPICS: [&str; 4] = ["orders", "payments", "audit", "clicks"];

pub fn open_all(cluster: &PrivateCluster) -> Streams {
    capture_logs();
    let of = TopicSettings::default().partitions(2).max_len(1_000_000);
    let topic = |all: Settings, name| all.with_topic(name, of.clone());
    let settings = Settings::default().url(cluster.url()).publish_timeout(LONG);
    Streams::open(TOPICS.into_iter().fold(settings, topic)).unwrap()
}

/// Publishes through every API while `disturb` runs. Asserts that no publish fails, that a work
/// queue receives every message, and that an ordered consumer receives them in key order.
pub fn publish_during(cluster: &PrivateCluster, disturb: impl FnOnce()) {
    publish_with(&open_all(cluster), disturb);
}

/// Like [`publish_during`], with the given client.
pub fn publish_with(streams: &Streams, disturb: impl FnOnce()) {
    let ordered = Seen::default();
    let shared = Seen::default();
    let billing = recording(streams.consumer("orders").name("billing"), &ordered)
        .start()
        .unwrap();
    let queue = streams.consumer("orders").name("queue");
    let queue = recording(queue.delivery(Delivery::WorkQueue), &shared)
        .start()
        .unwrap();
    let stop = AtomicBool::new(false);
    let apis = publish_apis(streams, "orders").len();

    let publish = |api: usize| {
        let (name, send) = publish_apis(streams, "orders").swap_remove(api);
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

    let ordered = ordered.all();
    let shared = sorted(shared.all());
    for sent in sent {
        let api = sent[0].rsplit_once(' ').unwrap().0;
        let mut read: Vec<_> = ordered.iter().filter(|b| b.starts_with(api)).collect();
        // On a new server, the consumer repeats its uncommitted messages.
        let mut distinct = HashSet::new();
        read.retain(|body| distinct.insert(*body));
        assert_eq!(read, sent.iter().collect::<Vec<_>>(), "{api}");
        let missing = sent.iter().find(|body| shared.binary_search(body).is_err());
        assert_eq!(missing, None, "the work queue missed a message");
    }
}

/// Starts a single-node cluster that serves all slots.
pub fn single_node_cluster() -> PrivateServer {
    single_node_cluster_with(&[])
}

/// Like [`single_node_cluster`], with extra configuration lines.
pub fn single_node_cluster_with(lines: &[&str]) -> PrivateServer {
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

/// Migrates the slot of `key`, calling `halfway` when half of its keys have moved.
pub fn move_slowly(cluster: &PrivateCluster, key: &str, halfway: impl FnOnce()) {
    let from = cluster.owner(key).unwrap().port();
    let to = cluster.nodes().iter().find(|n| n.port() != from);
    cluster.move_slot_while(key, to.unwrap(), halfway).unwrap();
}
