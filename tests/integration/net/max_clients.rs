//! A server that refuses new connections still serves the open ones.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
};

use streamlane::{
    health::{Cause, Status},
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{cluster::single_node_cluster, replication::*, *};

fn refuse_connections(server: &PrivateServer) {
    run_command(server, &["CONFIG", "SET", "maxclients", "1"]);
}

/// Makes a call that borrows a connection.
fn send_pooled(publisher: &Publisher) -> Result<()> {
    publisher
        .send(&Record::new("T", "x").dedupe("id", HOUR))
        .map(drop)
}

/// Checks that no thread starves: each keeps the only connection busy until all have had their turns.
fn check_turns(server: &PrivateServer, settings: Settings) {
    const THREADS: usize = 8;

    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("t").unwrap();
    refuse_connections(server);

    let finished = AtomicUsize::new(0);
    thread::scope(|s| {
        for _ in 0..THREADS {
            s.spawn(|| {
                let result = (0..50).try_for_each(|_| send_pooled(&publisher));
                finished.fetch_add(1, Relaxed);
                result.unwrap();

                while finished.load(Relaxed) < THREADS {
                    send_pooled(&publisher).unwrap();
                }
            });
        }
    });
    assert!(streams.health().is_ready(), "{}", streams.health());
}

#[test]
fn calls_that_connect_in_the_background_take_turns() {
    let server = server();
    check_turns(
        &server,
        settings(&server.url(), "t", 1).connect_timeout(3 * WAIT_TIMEOUT),
    );
}

#[test]
fn calls_to_a_cluster_node_take_turns() {
    let server = single_node_cluster();
    check_turns(&server, settings(&server.tcp_url(), "t", 1));
}

#[test]
fn calls_to_a_discovered_primary_take_turns() {
    let servers = replicated_pair(PrivateServer::builder().tcp());
    check_turns(&servers[0], settings(&host_list(&servers), "t", 1));
}

/// With TLS, the server closes the connection without giving the reason.
#[cfg(feature = "tls")]
#[test]
fn calls_over_tls_take_turns() {
    let pki = crate::support::tls::Pki::new();
    let server = pki.server().start().unwrap();
    check_turns(&server, pki.trust(settings(&server.tcp_url(), "t", 1)));
}

#[test]
fn credit_is_renewed_without_a_new_connection() {
    let server = server();
    // Each credit is for ten messages, and no periodic refresh renews it.
    let topic = config::TopicSettings::default()
        .partitions(1)
        .max_backlog(320);
    let settings = Settings::default()
        .url(server.url())
        .topic_refresh(600 * SECOND);
    let streams = Streams::open(settings.with_topic("t", topic)).unwrap();
    let publisher = streams.publisher("t").unwrap();
    wait_until("the scheduler", || {
        !connections(&server, "streams-delays").is_empty()
    });
    refuse_connections(&server);

    for _ in 0..40 {
        publisher.publish("k", "T", "x").unwrap();
    }

    // These calls hold the only pooled connection while they wait for credit.
    for n in 0..40 {
        let id = n.to_string();
        publisher
            .send(&Record::new("T", "x").dedupe(id.as_str(), HOUR))
            .unwrap();
    }
}

#[test]
fn idle_connection_replaces_a_lost_shared_connection() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let publisher = streams.publisher("t").unwrap();
    let shared = connections(&server, "streams-pub")
        .pop()
        .unwrap()
        .to_string();

    let mut admin = server.client().unwrap();
    admin
        .command(&["CONFIG", "SET", "maxclients", "1"])
        .unwrap();
    admin.command(&["CLIENT", "KILL", "ID", &shared]).unwrap();
    publisher.publish("k", "T", "x").unwrap();
}

#[test]
fn connections_of_a_burst_are_closed_after_a_refusal() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), "t", WAIT_TIMEOUT);
    let publisher = streams.publisher("t").unwrap();
    let mut admin = server.client().unwrap();
    admin
        .command(&["CONFIG", "SET", "maxclients", "16"])
        .unwrap();

    let mut query = |command: [&str; 2]| admin.command(&command).unwrap().text();
    relay.fault(Direction::Replies, Fault::BlackHole);
    thread::scope(|s| {
        for _ in 0..20 {
            s.spawn(|| send_pooled(&publisher).unwrap());
        }
        wait_until("a refusal", || {
            !query(["INFO", "stats"]).contains("rejected_connections:0")
        });
        relay.heal();
    });

    wait_until("one shared and one pooled connection", || {
        query(["CLIENT", "LIST"]).matches("streams-pub").count() == 2
    });
    open(&server.url(), "t", 1).publisher("t").unwrap();
}

fn instance_is_degraded_and_ready_until_it_loses_its_connections(Mode { delivery, .. }: Mode) {
    let server = server();
    let streams = open(&server.url(), "t", 2);
    let publisher = streams.publisher("t").unwrap();
    let seen = Seen::default();
    let builder = streams.consumer("t").name("c").delivery(delivery);
    let consumer = recording(builder, &seen).start().unwrap();
    wait_until_running(&consumer);

    let mut admin = server.client().unwrap();
    admin
        .command(&["CONFIG", "SET", "maxclients", "1"])
        .unwrap();
    streams
        .admin()
        .with_timeout(SECOND)
        .describe("t")
        .unwrap_err();
    publisher.publish("k", "T", "x").unwrap();
    seen.wait_for(1);

    let health = streams.health();
    assert_eq!(
        (health.status, health.is_ready()),
        (Status::Degraded, true),
        "{health}"
    );
    let refusal = health.problems.iter().find(|p| p.cause == Cause::Refused);
    assert!(refusal.unwrap().reason.contains("maxclients"), "{health}");

    admin
        .command(&["CLIENT", "KILL", "TYPE", "normal"])
        .unwrap();
    wait_until("the outage", || !streams.health().is_ready());
}
in_modes!(instance_is_degraded_and_ready_until_it_loses_its_connections: ordered, work_queue);

#[test]
fn publisher_without_any_connection_is_not_ready() {
    let server = server();
    let streams = Streams::open(settings(&server.url(), "t", 1).connect_timeout(SECOND)).unwrap();
    let mut admin = server.client().unwrap();
    admin
        .command(&["CONFIG", "SET", "maxclients", "1"])
        .unwrap();

    let _publisher = streams.publisher("t").unwrap();
    assert!(!streams.health().is_ready(), "{}", streams.health());
}
