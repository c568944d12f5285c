//! Waiting for replicas does not make publishing fail when a replica fails, joins or is promoted.

use std::{
    io,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use streamlane::{ErrorKind, testing::PrivateServer};

use super::{
    TOPIC,
    deployment::{
        Deployment,
        Topology::{self, Cluster, Endpoint, Hosts, Sentinel},
        server_builder,
    },
    table::{run_cases, select},
    writers::{Api, Writers},
};
use crate::support::{process::Process, replication::demote, *};

const APIS: [Api; 4] = [Api::Send, Api::SecondSend, Api::Dedicated, Api::Buffered];

/// Shorter than the 3 s for which a client waits for a replica that has stopped confirming.
const SHORT_TIMEOUT: Duration = ms(2000);
/// Longer than the 2 s in which a client starts to wait for a new replica.
const JOIN_TIME: Duration = ms(3000);

#[track_caller]
fn assert_no_write_fails(writers: Writers) {
    writers.wait_for_progress();
    let logs = writers.finish();
    let errors: Vec<_> = logs.iter().flat_map(|log| log.errors.all()).collect();
    assert_eq!(errors, [""; 0]);
}

#[derive(Clone, Copy, Debug)]
enum Outage {
    Crash,
    Restart,
    Freeze,
}

#[test]
fn replica_outage_fails_no_send_with_the_default_timeout() {
    use Outage::{Crash, Freeze, Restart};

    let sample = [
        (Sentinel(1), Freeze),
        (Sentinel(2), Restart),
        (Endpoint(2), Crash),
        (Hosts(2), Freeze),
        (Cluster(2), Freeze),
        (Endpoint(1), Crash),
        (Hosts(1), Restart),
    ];
    // Without Sentinel, a client waits 30 s for the only replica if that is frozen.
    let all = [Sentinel, Hosts, Endpoint, Cluster]
        .into_iter()
        .flat_map(|topology| {
            let one = [Crash, Restart].map(|outage| (topology(1), outage));
            let two = [Crash, Restart, Freeze].map(|outage| (topology(2), outage));
            one.into_iter().chain(two)
        })
        .chain([(Sentinel(1), Freeze)]);

    run_cases(&select(&sample, all), |(topology, outage)| {
        let deployment = Deployment::start(topology);
        let writers = Writers::start(&open(&deployment.url(), TOPIC, 1), &APIS);
        let replica = deployment.replicas()[0];
        match outage {
            Crash => replica.kill(),
            Restart => {
                deployment.restart_replica(replica);
                deployment.wait_for_replicas();
                thread::sleep(JOIN_TIME);
            }
            Freeze => replica.pause().unwrap(),
        }
        assert_no_write_fails(writers);
    });
}

#[test]
fn denied_cluster_nodes_is_logged_at_once_and_a_frozen_replica_still_leaves() {
    run_cases(&[Cluster(2)], |topology| {
        let deployment = Deployment::start(topology);
        let denial = ["ACL", "SETUSER", "default", "-cluster|nodes"];
        run_command(deployment.primary(), &denial);
        let writers = Writers::start(&open(&deployment.url(), TOPIC, 1), &APIS);
        wait_for_log(&["event=replicas_not_awaited", "grant +cluster|nodes"]);

        deployment.replicas()[0].pause().unwrap();
        assert_no_write_fails(writers);
    });
}

#[test]
fn promoted_primary_without_replicas_accepts_publishes() {
    let sample = [Sentinel(1), Endpoint(1)];
    let all = [Sentinel(1), Hosts(1), Endpoint(1), Cluster(1)];
    run_cases(&select(&sample, all.into_iter()), |topology: Topology| {
        let deployment = Deployment::start(topology);
        let streams = open_with_timeout(&deployment.url(), TOPIC, SHORT_TIMEOUT);
        let publisher = streams.publisher(TOPIC).unwrap();
        publisher.publish("k", "T", "before").unwrap();

        deployment.kill_primary();
        let new_primary = deployment.fail_over();
        // Other errors are possible until the client has found the new primary.
        wait_until("a publish", || match publisher.publish("k", "T", "after") {
            Err(e) if e.kind() == ErrorKind::NotDurable => panic!("{e}"),
            result => result.is_ok(),
        });
        assert_eq!(stored_bodies(new_primary, TOPIC, 0).pop().unwrap(), "after");
        assert_no_write_fails(Writers::start(&streams, &APIS));
    });
}

/// A process that the primary lists as a replica, but that confirms no write.
#[derive(Clone, Copy, Debug)]
enum Follower {
    /// A new replica, while the primary saves the snapshot.
    WaitingReplica,
    /// A new replica, while it loads the snapshot.
    LoadingReplica,
    /// `redis-cli --rdb`, while the primary saves the snapshot.
    CliRdb,
    /// `redis-cli --replica`.
    CliReplica,
}

/// The time to save or load one key, in microseconds. A snapshot with [`SNAPSHOT_KEYS`] then takes a minute.
const KEY_DELAY: &str = "100000";
const SNAPSHOT_KEYS: &str = "600";

impl Follower {
    /// Returns the state that the primary lists for the follower.
    fn state(self) -> &'static str {
        match self {
            Self::WaitingReplica | Self::CliRdb => "state=wait_bgsave,offset=0,",
            Self::LoadingReplica | Self::CliReplica => "state=online,offset=0,",
        }
    }

    /// Returns a guard that stops the follower, or `None` if `redis-cli` is needed and not installed.
    fn start(self, primary: &PrivateServer) -> Option<Box<dyn Send>> {
        run_command(primary, &["DEBUG", "POPULATE", SNAPSHOT_KEYS]);
        if let Self::WaitingReplica | Self::CliRdb = self {
            run_command(primary, &["CONFIG", "SET", "rdb-key-save-delay", KEY_DELAY]);
        }

        match self {
            Self::WaitingReplica | Self::LoadingReplica => {
                let builder = server_builder().config(format!("key-load-delay {KEY_DELAY}"));
                let replica = builder.start().unwrap();
                demote(&replica, primary);
                Some(Box::new(replica))
            }
            Self::CliRdb => Some(Box::new(start_cli(primary, &["--rdb", "-"])?)),
            Self::CliReplica => Some(Box::new(start_cli(primary, &["--replica"])?)),
        }
    }
}

fn start_cli(server: &PrivateServer, args: &[&str]) -> Option<Process> {
    let child = Command::new("redis-cli")
        .arg("-s")
        .arg(server.socket_path())
        .args(args)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    match child {
        Err(e) if e.kind() == io::ErrorKind::NotFound => None,
        child => Some(Process(child.unwrap())),
    }
}

#[test]
fn replica_in_its_first_sync_or_redis_cli_causes_no_pause() {
    use Follower::{CliRdb, CliReplica, LoadingReplica, WaitingReplica};

    let sample = [
        (Endpoint(0), LoadingReplica),
        (Endpoint(1), WaitingReplica),
        (Endpoint(0), CliRdb),
        (Endpoint(1), CliReplica),
    ];
    let all = [WaitingReplica, LoadingReplica, CliRdb, CliReplica]
        .into_iter()
        .flat_map(|follower| [0, 1].map(|replicas| (Endpoint(replicas), follower)));

    run_cases(&select(&sample, all), |(topology, follower)| {
        let deployment = Deployment::start(topology);
        let start_writers = || {
            let streams = open_with_timeout(&deployment.url(), TOPIC, SHORT_TIMEOUT);
            Writers::start(&streams, &APIS)
        };
        let is_listed = || {
            let replicas = deployment.listed_replicas();
            replicas.iter().any(|line| line.contains(follower.state()))
        };

        let earlier_client = start_writers();
        let Some(_follower) = follower.start(deployment.primary()) else {
            harness::not_installed("redis-cli");
            return;
        };
        wait_until("the primary to list the follower", is_listed);
        let later_client = start_writers();
        thread::sleep(JOIN_TIME);

        assert_no_write_fails(earlier_client);
        assert_no_write_fails(later_client);
        assert!(is_listed(), "{:?}", deployment.listed_replicas());
        // Unlike SIGKILL, this also ends the process that saves the snapshot.
        deployment.primary().stop().unwrap();
    });
}
