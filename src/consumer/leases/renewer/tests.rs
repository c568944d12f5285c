//! Renewer tests with a real server and fake lanes.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use super::*;
use crate::{
    consumer::leases::{AssignmentCallbacks, mailbox::ReadFault, spawn_renewer},
    testing::{Direction, Fault, PrivateServer, Relay, eventually},
    wire::InstanceId,
};

const N: u32 = 4;
const TIMEOUT: Duration = Duration::from_secs(20);

/// Fake lanes with injectable failures.
#[derive(Default)]
struct FakeLanes {
    /// If set, starting partition 2 fails and the attempts are counted.
    fails: Option<AtomicU32>,
    /// Whether the handler of partition 1 is stalled.
    stalls: AtomicBool,
    losses: AtomicU32,
}

impl RebalanceListener for FakeLanes {
    fn partitions(&self) -> u32 {
        N
    }

    fn on_assigned(&self, partition: u32) -> bool {
        match &self.fails {
            Some(fails) if partition == 2 => {
                fails.fetch_add(1, Relaxed);
                false
            }
            _ => true,
        }
    }

    fn on_revoked(&self, _: u32) -> bool {
        false
    }

    fn on_lost(&self, _: u32) {
        self.losses.fetch_add(1, Relaxed);
    }

    fn stalled(&self) -> BTreeSet<u32> {
        if self.stalls.load(Relaxed) {
            BTreeSet::from([1])
        } else {
            BTreeSet::new()
        }
    }

    fn faults(&self) -> BTreeMap<u32, ReadFault> {
        BTreeMap::new()
    }

    fn running(&self) -> BTreeSet<u32> {
        BTreeSet::new()
    }

    fn lost_but_running(&self) -> BTreeSet<u32> {
        self.stalled()
    }

    fn all_done(&self) -> bool {
        true
    }
}

fn lease(url: &str, pod: &str, ttl: Duration, renew: Duration) -> Arc<Lease> {
    Lease::for_test(
        url,
        ttl,
        renew,
        LeaseHolder::new(InstanceId::derive(pod), pod),
    )
}

fn run(lease: &Arc<Lease>, lanes: &Arc<FakeLanes>) {
    let callbacks = AssignmentCallbacks {
        lanes: Arc::<FakeLanes>::clone(lanes),
        on_started: None,
        on_released: None,
    };
    spawn_renewer(lease, callbacks)
        .unwrap()
        .wait_until(clock::now() + 3 * TIMEOUT);
}

/// Stops the renewers on drop, even if the test fails.
struct Closing<'a>(&'a [Arc<Lease>]);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|lease| lease.mailbox().close());
    }
}

/// How often a command was called.
fn call_count(server: &PrivateServer, command: &str) -> u32 {
    let all = server.command(&["INFO", "commandstats"]).unwrap().text();
    let calls = all.split(&format!("cmdstat_{command}:calls=")).nth(1);
    calls.map_or(0, |rest| {
        let n = rest.split(',').next().unwrap();
        n.parse().unwrap()
    })
}

fn lease_state(lease: &Lease) -> LeaseState {
    lease.mailbox().ownership().lease_state
}

fn owned(lease: &Lease) -> Vec<u32> {
    lease.mailbox().ownership().owned
}

#[test]
fn failed_lane_start_releases_partition_and_backs_off() {
    let server = PrivateServer::start().unwrap();
    let lease = |pod| {
        lease(
            &server.url(),
            pod,
            Duration::from_secs(6),
            Duration::from_secs(2),
        )
    };
    let leases = [lease("a"), lease("b")];
    let failing = Arc::new(FakeLanes {
        fails: Some(AtomicU32::new(0)),
        ..FakeLanes::default()
    });
    let healthy = Arc::<FakeLanes>::default();

    thread::scope(|s| {
        let _closing = Closing(&leases);
        let [a, b] = &leases;
        s.spawn(|| run(a, &failing));
        assert!(eventually(TIMEOUT, || owned(a) == [0, 1, 3]));

        thread::sleep(Duration::from_secs(3));
        let fails = failing.fails.as_ref().unwrap().load(Relaxed);
        assert!((1..=3).contains(&fails), "{fails} times in 3 s");

        s.spawn(|| run(b, &healthy));
        assert!(eventually(TIMEOUT, || owned(b).contains(&2)));
    });
}

#[test]
fn superseded_instance_renews_only_at_normal_interval() {
    let server = PrivateServer::start().unwrap();
    let lease = || {
        lease(
            &server.url(),
            "a",
            Duration::from_secs(30),
            Duration::from_secs(10),
        )
    };
    let leases = [lease(), lease()];
    let lanes = Arc::<FakeLanes>::default();
    thread::scope(|s| {
        let _closing = Closing(&leases);
        let [older, newer] = &leases;
        s.spawn(|| run(older, &lanes));
        assert!(eventually(TIMEOUT, || owned(older).len() == 4));

        s.spawn(|| run(newer, &lanes));
        assert!(eventually(TIMEOUT, || lease_state(newer) == LeaseState::Held));
        older.mailbox().request_renewal();
        assert!(eventually(TIMEOUT, || lease_state(older) == LeaseState::Superseded));

        let odd = ["HSET", "re:o:{t}:c", "odd", "x"];
        server.command(&odd).unwrap();
        thread::sleep(Duration::from_secs(1));
        let before = call_count(&server, "evalsha");
        thread::sleep(Duration::from_secs(4));
        let calls = call_count(&server, "evalsha") - before;
        assert!(calls <= 2, "{calls} calls in 4 s");
    });
}

#[test]
fn late_renewal_does_not_restore_leases() {
    let server = PrivateServer::start().unwrap();
    let relay = Relay::to(&server).unwrap();
    let ttl = Duration::from_secs(3);
    let renew = Duration::from_secs(1);
    let leases = [lease(&relay.url(), "a", ttl, renew)];
    let lanes = Arc::<FakeLanes>::default();
    thread::scope(|s| {
        let _closing = Closing(&leases);
        let [a] = &leases;
        s.spawn(|| run(a, &lanes));
        assert!(eventually(TIMEOUT, || owned(a).len() == 4));

        // Wait for a poll, so that the next request is the renewal.
        let polls = call_count(&server, "hlen");
        assert!(eventually(TIMEOUT, || call_count(&server, "hlen") > polls));

        relay.fault(Direction::Requests, Fault::BlackHole);
        a.mailbox().request_renewal();
        assert!(eventually(TIMEOUT, || lease_state(a) == LeaseState::LeaseExpired));
        a.mailbox().abort();
    });

    // Simulate expiry on the server.
    let keys = ["DEL", "re:o:{t}:c", "re:e:{t}:c"];
    server.command(&keys).unwrap();
    let before = call_count(&server, "evalsha");
    relay.heal();

    let arrives = || call_count(&server, "evalsha") > before;
    assert!(
        eventually(TIMEOUT, arrives),
        "the delayed renewal never arrived"
    );
    let exists = server.command(&["EXISTS", "re:o:{t}:c"]).unwrap();
    assert_eq!(exists.text(), "0");
}

#[test]
fn stalled_lane_is_stopped_once_while_server_is_unreachable() {
    let server = PrivateServer::start().unwrap();
    let relay = Relay::to(&server).unwrap();
    let ttl = Duration::from_secs(6);
    let renew = Duration::from_secs(1);
    let lease = |url: &str, pod| lease(url, pod, ttl, renew);
    let leases = [lease(&relay.url(), "a"), lease(&server.url(), "b")];
    let lanes = Arc::<FakeLanes>::default();
    let others = Arc::<FakeLanes>::default();
    thread::scope(|s| {
        let _closing = Closing(&leases);
        let [a, b] = &leases;
        s.spawn(|| run(a, &lanes));
        assert!(eventually(TIMEOUT, || owned(a).len() == 4));

        s.spawn(|| run(b, &others));
        let even = eventually(TIMEOUT, || owned(a) == [0, 1] && owned(b) == [2, 3]);
        assert!(
            even,
            "{:?} {:?}",
            a.mailbox().ownership(),
            b.mailbox().ownership()
        );

        relay.refuse_new(true).unwrap();
        relay.reset();
        lanes.stalls.store(true, Relaxed);
        thread::sleep(Duration::from_secs(4));
        assert_eq!(lanes.losses.load(Relaxed), 1);

        relay.refuse_new(false).unwrap();
        assert!(eventually(TIMEOUT, || owned(b).contains(&1)));
    });
}

#[test]
fn failed_deferred_lane_start_is_retried() {
    let server = PrivateServer::start().unwrap();
    let ttl = Duration::from_secs(6);
    let renew = Duration::from_secs(1);
    let leases = [lease(&server.url(), "a", ttl, renew)];
    let lanes = Arc::<FakeLanes>::default();
    thread::scope(|s| {
        let _closing = Closing(&leases);
        let [a] = &leases;
        s.spawn(|| run(a, &lanes));
        assert!(eventually(TIMEOUT, || owned(a).len() == 4));
        a.mailbox().mark_start_failed(3);
        assert!(eventually(TIMEOUT, || owned(a) == [0, 1, 2]));
        assert!(eventually(TIMEOUT, || owned(a).len() == 4));
    });
}
