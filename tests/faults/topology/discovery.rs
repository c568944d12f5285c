//! Finding the right servers: reused addresses, unusable seeds and failovers during startup.

use std::{thread, time::Instant};

use streamlane::{
    health::{Cause, Status},
    testing::PrivateServer,
    *,
};

use super::serial_guard;
use crate::support::{cluster::*, harness::PrivateCluster, replication::*, *};

/// A topic in the lowest third of the slots, which the first node of a cluster serves.
const TOPIC: &str = "b";

fn url<'a, I: IntoIterator<Item = &'a PrivateServer>>(servers: I) -> String {
    format!("redis://{}", host_list(servers))
}

fn sentinel_url<'a, I: IntoIterator<Item = &'a PrivateServer>>(sentinels: I) -> String {
    format!("redis+sentinel://{}/{SERVICE}", host_list(sentinels))
}

fn start_sentinel(port: u16) -> PrivateServer {
    let builder = sentinel_for(PrivateServer::builder(), port);
    builder.start().unwrap()
}

#[test]
fn idle_reader_reports_a_frozen_primary_behind_a_sentinel() {
    let _serial = serial_guard();
    let primary = server();
    let sentinel = sentinel_for(PrivateServer::builder(), primary.port());
    let sentinel = sentinel.start().unwrap();
    let url = format!("redis+sentinel://{}/{SERVICE}", host_list([&sentinel]));
    admin_with_topic(&primary, TOPIC, 1);
    let streams = Streams::connect(url).unwrap();
    let reader = recording(streams.reader(TOPIC), &Seen::default());
    let _reader = reader.start().unwrap();
    assert_frozen_server_is_reported(&streams, &primary);
}

/// Starts a cluster that fails over only on request.
fn stable_cluster(primaries: usize, replicas: usize) -> PrivateCluster {
    let builder = PrivateServer::builder().arg("--cluster-node-timeout");
    PrivateCluster::start_with(&builder.arg("60000"), primaries, replicas).unwrap()
}

/// Replaces a node with the only node of a new cluster.
fn replace_with_new_cluster(node: &PrivateServer) {
    node.kill();
    let _ = std::fs::remove_file(node.dir().join("dump.rdb"));
    std::fs::remove_file(node.dir().join("nodes.conf")).unwrap();
    node.restart().unwrap();
    run_command(node, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    wait_until("the new cluster", || {
        command_text(node, &["CLUSTER", "INFO"]).contains("cluster_state:ok")
    });
}

fn message(body: &str) -> TestMessage<'_> {
    TestMessage {
        key: "k",
        body,
        partition: None,
    }
}

#[test]
fn address_of_a_dead_node_is_not_used_after_another_server_takes_it() {
    let _serial = serial_guard();
    let cluster = stable_cluster(2, 0);
    let [owner, other] = cluster.nodes() else {
        unreachable!()
    };

    let clients = [url([other]), cluster.url()].map(|url| {
        let streams = Streams::open(settings(&url, TOPIC, 1).publish_timeout(SECOND)).unwrap();
        publish(&streams, TOPIC, 0..1);
        let builder = streams.consumer(TOPIC).name("c").shutdown_timeout(SHORT);
        let consumer = recording(builder, &Seen::default());
        (consumer.start().unwrap(), streams)
    });

    let as_standalone = |node: &PrivateServer| {
        node.restart_with(&["--cluster-enabled", "no"]).unwrap();
    };
    for replace in [as_standalone, replace_with_new_cluster] {
        replace(owner);
        for (_, streams) in &clients {
            let publish = || streams.publisher(TOPIC).unwrap().publish("k", "T", "x");
            wait_until("the refusal", || {
                // The cluster forgets the address when it finds another node there.
                let e = publish().unwrap_err().to_string();
                e.contains("does not belong to this cluster")
                    || e.contains("no cluster node serves")
            });
            assert_ne!(streams.health().status, Status::Healthy);
        }
        assert_eq!(command_int(owner, &["DBSIZE"]), 0);
    }
}

#[test]
fn slot_map_is_not_loaded_from_a_reused_address() {
    let _serial = serial_guard();
    let cluster = stable_cluster(2, 1);
    let [owner, other, replica, _] = cluster.nodes() else {
        unreachable!()
    };

    // A replica is announced once it has replicated something.
    wait_until("the replica to be announced", || {
        run_command(owner, &["SET", "{b}", "1"]);
        let slots = format!("{:?}", run_command(other, &["CLUSTER", "SLOTS"]));
        slots.contains(&format!("Int({})", replica.port()))
    });

    let streams = open_with_timeout(&url([other]), TOPIC, 2 * SECOND);
    let publisher = streams.publisher(TOPIC).unwrap();
    publisher.publish("k", "T", "before").unwrap();
    replace_with_new_cluster(replica);
    owner.pause().unwrap();
    for _ in 0..2 {
        publisher.publish("k", "T", "paused").unwrap_err();
    }

    owner.resume().unwrap();
    wait_until("a publish", || publisher.publish("k", "T", "after").is_ok());
    assert_eq!(stored_bodies(owner, TOPIC, 0).pop().unwrap(), "after");
    assert_eq!(command_int(replica, &["DBSIZE"]), 0);
}

#[test]
fn cluster_that_is_rebuilt_at_a_configured_address_is_used() {
    let _serial = serial_guard();
    let cluster = stable_cluster(2, 0);
    let [old_owner, seed] = cluster.nodes() else {
        unreachable!()
    };

    let streams = open(&url([seed]), TOPIC, 1);
    publish(&streams, TOPIC, 0..1);
    old_owner.kill();
    replace_with_new_cluster(seed);
    let publisher = streams.publisher(TOPIC).unwrap();
    wait_until("a publish", || publisher.publish("k", "T", "new").is_ok());
    assert_eq!(stored_bodies(seed, TOPIC, 0), ["new"]);
}

#[test]
fn order_of_the_seeds_does_not_matter() {
    let _serial = serial_guard();
    let cluster = stable_cluster(2, 0);
    let [a, b] = cluster.nodes() else {
        unreachable!()
    };

    let reset = PrivateServer::builder()
        .tcp()
        .config("cluster-enabled yes")
        .start()
        .unwrap();
    let frozen = server();
    let foreign = single_node_cluster();
    let standalone = server();
    frozen.pause().unwrap();

    for (n, bad) in (1..).zip([&reset, &frozen, &foreign, &standalone]) {
        let settings = settings(&url([bad, a, b]), TOPIC, 1).start_timeout(SECOND);
        publish(&Streams::open(settings).unwrap(), TOPIC, 0..1);
        assert_eq!(stream_len(a, TOPIC, 0), n);
    }

    for seeds in [[&foreign, a], [a, &foreign]] {
        let e = open_error(Settings::default().url(url(seeds)));
        assert!(e.to_string().contains("different deployments"), "{e}");
    }

    // The topic of this client is on the second node.
    a.kill();
    let settings = settings(&cluster.url(), "a", 1).start_timeout(SECOND);
    publish(&Streams::open(settings).unwrap(), "a", 0..1);
}

#[test]
fn sentinels_that_disagree_at_one_epoch_are_a_conflict() {
    let _serial = serial_guard();
    let servers = [(); 3].map(|()| server());
    let [a, b, c] = servers.each_ref().map(|s| start_sentinel(s.port()));
    for order in [[&a, &b, &c], [&c, &b, &a]] {
        let e = open_error(Settings::default().url(sentinel_url(order)));
        assert!(e.to_string().contains("different primaries"), "{e}");
    }

    let hosts = host_list([&a, &b, &c]);
    let url = format!("{hosts},serviceName={SERVICE},abortConnect=false");
    let streams = open(&url, TOPIC, 1);
    let has_conflict = || {
        let reasons = streams.health().problems;
        reasons
            .iter()
            .any(|r| r.cause == Cause::Unreachable && r.reason.contains("different primaries"))
    };
    wait_until("the conflict", has_conflict);

    let port = servers[0].port().to_string();
    let correct = |sentinel| {
        run_command(sentinel, &["SENTINEL", "REMOVE", SERVICE]);
        let monitor = ["SENTINEL", "MONITOR", SERVICE, "127.0.0.1", &port, "2"];
        run_command(sentinel, &monitor);
    };
    correct(&b);
    publish(&streams, TOPIC, 0..1);
    wait_until("the remaining conflict", has_conflict);

    correct(&c);
    wait_until("the end of the conflict", || !has_conflict());
    assert_eq!(stream_len(&servers[0], TOPIC, 0), 1);
}

#[test]
fn startup_waits_for_a_failover() {
    let _serial = serial_guard();
    let [primary, replica] = replicated_pair(PrivateServer::builder());
    let sentinel = start_sentinel(primary.port());
    let cluster = stable_cluster(2, 0);
    let urls = [
        sentinel_url([&sentinel]),
        url([&primary, &replica]),
        url([&replica, &primary]),
        cluster.url(),
    ];

    let dead = [&primary, &cluster.nodes()[0]];
    for server in &dead {
        server.kill();
    }

    thread::scope(|s| {
        let clients = urls.each_ref().map(|url| {
            s.spawn(move || {
                let streams = open(url, TOPIC, 1);
                let consumer = recording(streams.consumer(TOPIC).name("c"), &Seen::default());
                let _ = consumer.start().unwrap().stop();
            })
        });

        thread::sleep(2 * SECOND);
        let has_exited = clients
            .each_ref()
            .map(thread::ScopedJoinHandle::is_finished);
        for server in &dead {
            server.restart().unwrap();
        }
        assert_eq!(has_exited, [false; 4]);
    });
}

#[test]
fn error_about_an_announced_address_names_its_source_and_the_settings() {
    let _serial = serial_guard();
    let sentinel = start_sentinel(1);
    let cluster = stable_cluster(2, 0);
    let seed = &cluster.nodes()[1];
    cluster.nodes()[0].kill();

    for (url, source, setting) in [
        (sentinel_url([&sentinel]), &sentinel, "replica-announce-ip"),
        (url([seed]), seed, "cluster-announce-ip"),
    ] {
        let e = Streams::open(settings(&url, TOPIC, 1).start_timeout(SHORT))
            .and_then(|streams| streams.publisher(TOPIC)?.publish("k", "T", "x"))
            .unwrap_err()
            .to_string();
        let source = format!("{} announced", host_list([source]));
        assert!(e.contains(&source) && e.contains(setting), "{e}");
    }
}

#[test]
fn clients_leave_a_silent_cluster_primary_after_its_replica_is_promoted() {
    let _serial = serial_guard();
    let cluster = stable_cluster(2, 1);
    let [old, _, new, _] = cluster.nodes() else {
        unreachable!()
    };
    wait_until("the replica to be announced", || {
        run_command(old, &["SET", "{b}", "1"]);
        let slots = format!("{:?}", run_command(old, &["CLUSTER", "SLOTS"]));
        slots.contains(&format!("Int({})", new.port()))
    });

    // The long timeouts do not end a request or a connection attempt in time.
    let settings = settings(&url([old]), TOPIC, 1).publish_timeout(WAIT_TIMEOUT);
    let streams = Streams::open(settings.connect_timeout(WAIT_TIMEOUT)).unwrap();
    let seen = Seen::default();
    let count = publish_apis(&streams, TOPIC).len();
    let consumer = streams.consumer(TOPIC).name("c").block_timeout(LONG_BLOCK);
    let _consumer = recording(consumer, &seen).start().unwrap();
    let is_paused = Switch::default();
    thread::scope(|s| {
        for api in 0..count {
            let streams = &streams;
            let is_paused = &is_paused;
            s.spawn(move || {
                let (name, send) = publish_apis(streams, TOPIC).swap_remove(api);
                send(message("before")).unwrap();
                wait_until("the pause", || is_paused.is_on());
                wait_until(name, || send(message(name)).is_ok());
            });
        }
        seen.wait_for(count - 1);

        thread::sleep(SHORT);
        old.pause().unwrap();
        is_paused.turn_on();
        thread::sleep(SHORT);
        run_command(new, &["CLUSTER", "FAILOVER", "TAKEOVER"]);

        let promoted = Instant::now();
        wait_until("all connections to move", || {
            seen.all().iter().filter(|body| *body != "before").count() >= count - 1
        });
        let elapsed = promoted.elapsed();
        assert!(elapsed < 2 * SECOND + SCHEDULING_SLACK, "{elapsed:?}");
    });
}

#[test]
fn idle_publishers_do_not_use_the_previous_owner_of_a_slot() {
    let _serial = serial_guard();
    let cluster = stable_cluster(2, 0);
    let [old, new] = cluster.nodes() else {
        unreachable!()
    };

    let streams = open(&cluster.url(), TOPIC, 1);
    let apis = publish_apis(&streams, TOPIC);
    let publish = |body| {
        for (name, send) in &apis {
            send(message(body)).unwrap_or_else(|e| panic!("{name}: {e}"));
        }
    };
    publish("before");
    cluster.move_slot("{b}", new).unwrap();
    let polls = || call_count(old, "cluster|slots") + call_count(new, "cluster|slots");
    let before = polls();
    wait_until("the slot map to be polled", || polls() > before + 4);

    old.pause().unwrap();
    publish("after");
}

#[test]
fn planned_failover_of_a_listed_pair_is_not_a_conflict() {
    let _serial = serial_guard();
    let servers = replicated_pair(PrivateServer::builder());
    let streams = open(&url(&servers), TOPIC, 1);
    let publisher = streams.publisher(TOPIC).unwrap();

    let publish_on = |new: &PrivateServer| {
        wait_until("the new primary", || {
            let is_primary = command_text(new, &["INFO", "replication"]).contains("role:master");
            publisher.publish("k", "T", "x").is_ok() && is_primary
        });
        thread::sleep(SECOND);
    };

    let [a, b] = &servers;
    for (old, new) in [(a, b), (b, a)] {
        wait_until("the replication link", || is_linked(new));
        run_command(old, &["FAILOVER"]);
        publish_on(new);
    }

    // The last reply of a silent server does not show that it is still a primary.
    a.pause().unwrap();
    promote(b);
    publish_on(b);
    assert_eq!(logged(&["multiple_primaries", &host_list([a])]), [""; 0]);
}
