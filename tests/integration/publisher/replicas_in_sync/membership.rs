//! Servers without replicas, and the reports of replicas that join and leave.

use streamlane::{health::Status, testing::PrivateServer, *};

use super::{TOPIC, fixtures::*, follower::Follower, writes::*};
use crate::support::{
    cluster::single_node_cluster,
    replication::{Replicated, demote},
    *,
};

/// Returns whether any write sends `WAIT`, and whether any sends `SET` outside a script.
fn sends_wait_and_set(server: &PrivateServer, replicas: u32) -> [bool; 2] {
    let url = server.tcp_url();
    let prepared = Prepared::store(&url);
    let before = call_count(server, "wait");
    let log = CommandLog::start(server);

    let streams = Streams::open(limited_settings(&url, WAIT_TIMEOUT)).unwrap();
    let _publisher = streams.publisher(TOPIC).unwrap();
    wait_for_in_sync(&streams, &[replicas]);
    assert_all_writes_succeed(&streams, &prepared, &[]);

    let has_set = !log.finish(server).senders(&["SET"]).is_empty();
    [call_count(server, "wait") > before, has_set]
}

#[test]
fn only_a_server_with_a_replica_receives_wait_and_set() {
    let pair = Replicated::start();
    for (name, server, replicas, expected) in [
        ("standalone", &server(), 0, false),
        ("cluster", &single_node_cluster(), 0, false),
        ("replicated", &pair.primary, 1, true),
    ] {
        let sent = sends_wait_and_set(server, replicas);
        assert_eq!(sent, [expected; 2], "{name}");
    }
}

/// Waits for the counts in the health report, and checks that the metric agrees. Returns the primary's address.
#[track_caller]
fn assert_reported(streams: &Streams, replicas: u32) -> String {
    wait_until(&format!("{replicas} replicas in the health report"), || {
        let primaries = streams.health().replicas;
        let counts = primaries.iter().map(|p| (p.in_sync, p.connected));
        counts.eq([(replicas, replicas)])
    });

    let address = streams.health().replicas.remove(0).server;
    let families = prometheus::parse(&streams.metrics().to_prometheus()).unwrap();
    for name in ["streams_replicas_in_sync", "streams_replicas_connected"] {
        let series = families[name].series.iter().map(|(_, sample)| sample);
        let values = series.map(|(labels, value)| (labels["server"].clone(), value.to_string()));
        let expected = (address.clone(), replicas.to_string());
        assert_eq!(values.collect::<Vec<_>>(), [expected], "{name}");
    }
    address
}

#[test]
fn tool_with_port_0_counts_only_beside_a_real_replica() {
    let builder = PrivateServer::builder().tcp();
    let [primary, replica] = [(); 2].map(|()| builder.clone().start().unwrap());
    let _tool = Follower::start(&primary, 0);
    let streams = Streams::open(limited_settings(&primary.url(), WAIT_TIMEOUT)).unwrap();
    let publisher = streams.publisher(TOPIC).unwrap();
    let count_waits = || {
        let before = call_count(&primary, "wait");
        publisher.publish("", "T", "").unwrap();
        call_count(&primary, "wait") - before
    };

    assert_eq!(count_waits(), 0);
    assert_reported(&streams, 0);

    demote(&replica, &primary);
    assert_reported(&streams, 2);
    assert_ne!(count_waits(), 0);

    replica.kill();
    assert_reported(&streams, 0);
    assert_eq!(count_waits(), 0);
}

#[test]
fn running_publisher_reports_its_first_replica_and_recovers_from_its_loss() {
    capture_logs();
    let builder = PrivateServer::builder().tcp();
    let builder = builder.config("repl-diskless-sync no");
    let [primary, replica] = [(); 2].map(|()| builder.clone().start().unwrap());
    let settings = limited_settings(&primary.url(), WAIT_TIMEOUT);
    let streams = Streams::open(settings.topic_refresh(SHORT)).unwrap();
    let publisher = streams.publisher(TOPIC).unwrap();
    let is_failing = || {
        let problems = format!("{:?}", streams.health().problems);
        problems.contains(&format!("publishing to {TOPIC} is failing"))
    };

    publisher.publish("", "T", "alone").unwrap();
    let address = assert_reported(&streams, 0);
    let joined = format!("event=replica_joined server={address} ");
    let left = format!("event=replica_left server={address} ");
    assert_eq!(call_count(&primary, "wait"), 0);

    // A replica that has received no write has no offset to acknowledge.
    demote(&replica, &primary);
    wait_until("the replica to join", || {
        publisher.publish("", "T", "joining").unwrap();
        in_sync(&streams) == [1]
    });
    assert_reported(&streams, 1);
    assert_eq!(wait_for_log(&["INFO", &joined, "in_sync=1"]).len(), 1);

    replica.pause().unwrap();
    let hasty = publisher.clone().with_timeout(ms(300));
    assert_not_durable("send", || hasty.publish("", "T", "frozen").map(drop));
    assert!(is_failing(), "{:?}", streams.health());
    assert_eq!(logged(&[&left]), [""; 0]);

    replica.kill();
    assert_reported(&streams, 0);
    assert_eq!(wait_for_log(&["WARN", &left, "in_sync=0"]).len(), 1);
    publisher.publish("", "T", "alone again").unwrap();
    wait_until("health to recover", || {
        !is_failing() && streams.health().status == Status::Healthy
    });
    assert_eq!(logged(&[&joined]).len(), 1);
}
