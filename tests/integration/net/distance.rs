//! Distant servers. Opening a connection takes several round trips, and so can take longer than a request may.

use std::{mem, net::SocketAddr, thread, time::Duration};

use streamlane::{config::TopicSettings, testing::PrivateServer, *};

use crate::support::{
    cluster::{TOPICS, single_node_cluster},
    harness::{PrivateCluster, no_hook, tap},
    replication::*,
    *,
};

/// Longer than a lease request or the poll of a sentinel may take, and than a quarter of [`CONNECT_TIMEOUT`].
const HANDSHAKE: Duration = ms(2200);
const CONNECT_TIMEOUT: Duration = ms(8000);

/// Returns the port of a relay to `server` that delays only the start of each connection.
fn slow_port(server: &PrivateServer) -> u16 {
    let target = SocketAddr::from(([127, 0, 0, 1], server.port()));
    let address = tap(target, |_| {
        let mut delay = HANDSHAKE;
        let wait_once = move |_: &[u8]| {
            thread::sleep(mem::take(&mut delay));
            Ok(())
        };
        [Box::new(wait_once), no_hook()]
    });
    address.port()
}

/// Makes `node` announce a [`slow_port`], and waits until `observer` knows it.
fn announce_slow_port(node: &PrivateServer, observer: &PrivateServer) {
    let port = slow_port(node).to_string();
    run_command(node, &["CONFIG", "SET", "cluster-announce-port", &port]);
    wait_until("the announcement", || {
        command_text(observer, &["CLUSTER", "NODES"]).contains(&format!(":{port}@"))
    });
}

/// Publishes to `server`, and consumes from the URL that `distant_url` then sets up.
fn assert_consumes(server: &PrivateServer, distant_url: impl FnOnce() -> String) {
    publish(&open(&server.tcp_url(), "far", 1), "far", 0..1);

    let settings = settings(&distant_url(), "far", 1).connect_timeout(CONNECT_TIMEOUT);
    let streams = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let builder = recording(streams.consumer("far").name("c"), &seen);
    let _consumer = builder.start().unwrap();
    seen.wait_for(1);
}

#[test]
fn consumer_reads_from_a_distant_server() {
    let server = server();
    assert_consumes(&server, || format!("127.0.0.1:{}", slow_port(&server)));
}

#[test]
fn consumer_reads_from_a_distant_cluster() {
    let node = single_node_cluster();
    assert_consumes(&node, || format!("127.0.0.1:{}", slow_port(&node)));
}

#[test]
fn consumer_reads_through_a_distant_sentinel() {
    let primary = server();
    let sentinel = sentinel_for(PrivateServer::builder(), slow_port(&primary));
    let sentinel = sentinel.start().unwrap();
    assert_consumes(&primary, || {
        format!("127.0.0.1:{},serviceName={SERVICE}", slow_port(&sentinel))
    });
}

#[test]
fn publisher_reaches_the_registry_and_the_partitions_on_a_distant_node() {
    const REGISTRY: &str = "re:topics";

    let cluster = PrivateCluster::start(2, 0).unwrap();
    let far = cluster.owner(REGISTRY).unwrap();
    let is_near = |topic: &&str| cluster.owner(topic).unwrap().port() != far.port();
    let topic = TOPICS.into_iter().find(is_near).unwrap();
    let near = cluster.owner(topic).unwrap();
    announce_slow_port(far, near);

    let spread = TopicSettings::default().co_locate_partitions(false);
    let settings = Settings::default().url(near.tcp_url());
    let settings = settings
        .connect_timeout(CONNECT_TIMEOUT)
        .topic_refresh(SHORT);
    let streams = Streams::open(settings.with_topic(topic, spread.partitions(8))).unwrap();
    let publisher = streams.publisher(topic).unwrap();
    wait_until("the registration", || exists(far, REGISTRY));

    let batch: Vec<_> = (0..8).map(|p| Record::new("T", "x").partition(p)).collect();
    let is_stored = || publisher.send_batch(&batch).iter().all(Result::is_ok);
    run_command(far, &["CLIENT", "KILL", "TYPE", "normal"]);
    wait_until("a batch", is_stored);
}
