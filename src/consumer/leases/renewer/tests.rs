//! Renewer tests with a real server and fake lanes.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use super::*;
use crate::{
    background::TaskPool,
    client::ConsumerEnv,
    config::ConsumerSettings,
    consumer::leases::{AssignmentCallbacks, mailbox::ReadFault, spawn_renewer, wakeups::Wakeups},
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
    /// If set, the fence of this lease must allow no calls while a lost lane is stopped.
    suspended: Option<Arc<Lease>>,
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

    fn on_lost(&self, partition: u32) {
        if let Some(lease) = &self.suspended {
            let has_resumed = lease.fence().allows_calls();
            assert!(
                !has_resumed,
                "lane {partition} resumed before it was stopped"
            );
        }

        self.losses.fetch_add(1, Relaxed);
    }

    fn on_taken_over(&self) {}

    fn stalled(&self) -> BTreeSet<u32> {
        if self.stalls.load(Relaxed) {
            BTreeSet::from([1])
        } else {
            BTreeSet::new()
        }
    }

    fn faults(&self) -> HashMap<u32, ReadFault> {
        HashMap::new()
    }

    fn running(&self) -> BTreeSet<u32> {
        BTreeSet::new()
    }

    fn lost_but_running(&self) -> BTreeSet<u32> {
        self.stalled()
    }

    fn unfinished(&self) -> BTreeSet<u32> {
        BTreeSet::new()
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
        a.mailbox().report_start_failure(3);
        assert!(eventually(TIMEOUT, || owned(a) == [0, 1, 2]));
        assert!(eventually(TIMEOUT, || owned(a).len() == 4));
    });
}

const OWNERS: &str = "re:o:{t}:c";
const HOUR: Duration = Duration::from_hours(1);

/// Adds `ARGV[1]` members that never renew.
const ADD_MEMBERS: &str = "
    local function rank(name) return redis.sha1hex(KEYS[1] .. name) end
    local last = ''
    for _, name in ipairs(redis.call('HKEYS', KEYS[1])) do
      if string.sub(name, 1, 2) == 'i:' and rank(name) > last then last = rank(name) end
    end

    local n = 0
    for _ = 1, ARGV[1] do
      -- A member that ranks earlier would cause a rebalance.
      repeat n = n + 1 until rank('i:' .. n) > last
      local token = string.format('%d|pod#%08x', n, n)
      redis.call('HSET', KEYS[1], 'i:' .. n, token, string.format('process:%08x,3600000,1', n), token)
    end";

/// Members that renew only when the test calls them.
struct Fleet {
    members: Vec<Renewer>,
    server: PrivateServer,
}

impl Fleet {
    fn of(size: usize) -> Self {
        let mut fleet = Self {
            members: Vec::new(),
            server: PrivateServer::start().unwrap(),
        };
        for n in 0..size {
            fleet.join(&n.to_string());
        }
        fleet.settle();
        fleet
    }

    fn join(&mut self, pod: &str) {
        let lanes: Arc<dyn RebalanceListener> = Arc::<FakeLanes>::default();
        let lease = lease(&self.server.url(), pod, HOUR, HOUR / 3);
        let mut member = Renewer::new(&lease, &lanes);
        member.renew().unwrap();
        self.members.push(member);
    }

    fn remove_an_owner(&mut self) -> Renewer {
        let is_owner = |m: &Renewer| !owned(m.lease()).is_empty();
        let index = self.members.iter().position(is_owner).unwrap();
        self.members.remove(index)
    }

    fn renew_all(&mut self) {
        for member in &mut self.members {
            member.renew().unwrap();
        }
    }

    /// Takes one round each to revoke, release, acquire and see the result.
    fn settle(&mut self) {
        for _ in 0..4 {
            self.renew_all();
        }

        let ownerships = || self.members.iter().map(|m| m.mailbox().ownership());
        assert!(ownerships().all(|o| o.is_fully_assigned()));
        let owners = ownerships().filter(|o| !o.owned.is_empty()).count();
        assert_eq!(owners, self.members.len().min(N as usize));
    }

    /// Counts the surveys of `action`. Each stores a summary, so this also counts other new fields.
    fn writes_of(&mut self, action: impl FnOnce(&mut Self)) -> u32 {
        let before = call_count(&self.server, "hset");
        action(self);
        call_count(&self.server, "hset") - before
    }
}

#[test]
fn lost_lane_is_stopped_before_the_fence_is_extended() {
    let mut fleet = Fleet::of(2);
    let lease = Arc::clone(&fleet.members[0].lease);
    let lanes = Arc::new(FakeLanes {
        suspended: Some(Arc::clone(&lease)),
        ..FakeLanes::default()
    });
    fleet.members[0].lanes = Arc::<FakeLanes>::clone(&lanes);

    // The other member takes a partition while the fence is suspended.
    let takeover_timeout = Some(Duration::ZERO);
    lease
        .fence()
        .extend(RenewalTime::now(), HOUR, takeover_timeout);
    let [lost, other] = [0, 1].map(|n| owned(fleet.members[n].lease())[0].to_string());
    let server = &fleet.server;
    let token = server.command(&["HGET", OWNERS, &other]).unwrap().text();
    server.command(&["HSET", OWNERS, &lost, &token]).unwrap();

    fleet.members[0].renew().unwrap();
    assert_eq!(lanes.losses.load(Relaxed), 1);
    assert!(lease.fence().allows_calls());
}

#[test]
fn renewal_without_a_change_does_not_depend_on_the_number_of_members() {
    let [small, medium, large] = [10, 100, 1000].map(|size: u32| {
        let Fleet {
            mut members,
            server,
        } = Fleet::of(N as usize);
        let others = (size - N).to_string();
        let add = ["EVAL", ADD_MEMBERS, "1", OWNERS, &others];
        server.command(&add).unwrap();
        members[0].renew().unwrap();

        server.command(&["CONFIG", "RESETSTAT"]).unwrap();
        members[0].renew().unwrap();
        let stats = server.command(&["INFO", "stats"]).unwrap().text();
        assert_eq!(call_count(&server, "hgetall"), u32::from(size == 10));
        assert_eq!(
            members[0].mailbox().ownership().members.len(),
            size as usize
        );

        let mut lines = stats.lines();
        let total = lines.find_map(|line| line.strip_prefix("total_commands_processed:"));
        total.unwrap().parse::<u32>().unwrap()
    });
    assert_eq!([medium, large], [small; 2]);
    assert!(small <= 10, "{small} commands");
}

/// With more than 16 members, a renewal lists only the stamps of the owners.
#[test]
fn member_without_partitions_replaces_a_silent_owner_in_a_large_fleet() {
    let server = PrivateServer::start().unwrap();
    let timeout = Duration::from_secs(2);
    let join = |pod: &str| {
        let settings = ConsumerSettings::new("t").takeover_timeout(timeout);
        let env = Arc::new(ConsumerEnv::for_test(
            &server.url(),
            settings.lease_ttl(HOUR),
        ));
        let token = LeaseHolder::new(InstanceId::derive(pod), pod);
        let tasks = TaskPool::new("leases", "leases");
        let lease = Lease::new(&env, &tasks, &Wakeups::new("test"), token, None);
        let lanes: Arc<dyn RebalanceListener> = Arc::<FakeLanes>::default();
        let mut member = Renewer::new(&Arc::new(lease), &lanes);
        assert!(eventually(TIMEOUT, || member.renew().is_ok()));
        member
    };

    let mut owner = join("owner");
    let mut spare = join("spare");
    let add = ["EVAL", ADD_MEMBERS, "1", OWNERS, "100"];
    server.command(&add).unwrap();
    assert!(eventually(TIMEOUT, || spare.renew().is_ok()));

    server.command(&["CONFIG", "RESETSTAT"]).unwrap();
    let is_removed = || {
        thread::sleep(timeout / 10);
        let _ = spare.renew();
        let owners = spare.mailbox().ownership().owners;
        !owners.iter().flatten().any(|member| member.pod == "owner")
    };
    assert!(eventually(TIMEOUT, is_removed));
    assert!(owner.lease().fence().suspended_for().is_some());
    assert_eq!(
        call_count(&server, "hgetall"),
        2,
        "one survey and its reply"
    );

    assert!(eventually(TIMEOUT, || owner.renew().is_ok()));
    assert_eq!(lease_state(owner.lease()), LeaseState::LeaseExpired);
}

#[test]
fn only_affected_members_survey_after_a_join_or_an_exit() {
    let mut fleet = Fleet::of(40);
    assert_eq!(fleet.writes_of(Fleet::renew_all), 0);

    for n in 0..10 {
        let join = fleet.writes_of(|fleet| {
            fleet.join(&format!("new-{n}"));
            fleet.settle();
        });
        if owned(fleet.members.last().unwrap().lease()).is_empty() {
            assert_eq!(join, 3, "two fields and one survey");
        } else {
            assert!(join <= 7, "{join} writes for three fields and four surveys");
        }

        fleet.remove_an_owner().leave().unwrap();
        let exit = fleet.writes_of(Fleet::settle);
        assert!(exit <= 3, "{exit} writes for one lease and two surveys");
    }
}

#[test]
fn poll_finds_a_free_partition_although_the_length_is_unchanged() {
    // Each change adds as many fields as it deletes, and leaves a partition for the member that joined last.
    let restart = |fleet: &mut Fleet| fleet.join("1");
    let replace = |fleet: &mut Fleet| {
        fleet.members.remove(1).leave().unwrap();
        fleet.join("new");
        fleet.members[0].mailbox().close();
        fleet.members[0].renew().unwrap();
    };

    for change in [restart, replace] {
        let mut fleet = Fleet::of(2);
        fleet.join("last");
        let mut last = fleet.members.pop().unwrap();
        assert!(!last.has_changed());

        let length = |fleet: &Fleet| fleet.server.command(&["HLEN", OWNERS]).unwrap().int();
        let before = length(&fleet);
        change(&mut fleet);
        assert_eq!(length(&fleet), before);

        assert!(last.has_changed());
        assert!(!last.has_changed(), "one change causes one renewal");
        let naming = fleet.server.command(&["HGET", OWNERS, "summary"]).unwrap();
        last.renew().unwrap();
        assert_eq!(owned(last.lease()).len(), 1);

        // Another change names the member again before its next poll.
        let restore = ["HSET", OWNERS, "summary", &naming.text()];
        fleet.server.command(&restore).unwrap();
        assert!(last.has_changed());
    }
}

#[test]
fn one_member_repeats_an_outdated_survey_for_all() {
    let mut fleet = Fleet::of(20);
    // The summary has expired, the clock was set back, or another client has overwritten it.
    for validity in ["1 2", "9999999999998 9999999999999", "x"] {
        let summary = fleet.server.command(&["HGET", OWNERS, "summary"]);
        let summary = summary.unwrap().text();
        let outdated = format!("{validity} {}", summary.splitn(3, ' ').last().unwrap());
        let store = ["HSET", OWNERS, "summary", &outdated];
        fleet.server.command(&store).unwrap();
        assert_eq!(fleet.writes_of(Fleet::renew_all), 1, "{validity}");
    }
}

#[test]
fn large_fleet_sees_owners_at_once_and_other_members_later() {
    let mut fleet = Fleet::of(20);
    let gone = fleet.remove_an_owner();
    let delete = ["HDEL", OWNERS, &gone.lease().token().presence()];
    fleet.server.command(&delete).unwrap();
    fleet.join("new");
    fleet.members[0].mailbox().watch_members();
    fleet.renew_all();
    for member in &fleet.members {
        assert_eq!(member.mailbox().ownership().orphaned(), owned(gone.lease()));
    }

    let all = fleet.members[19].mailbox().ownership().members;
    let knows_all = |m: &Renewer| m.mailbox().ownership().members == all;
    assert!(knows_all(&fleet.members[0]));
    assert!(eventually(TIMEOUT, || {
        fleet.renew_all();
        fleet.members.iter().all(knows_all)
    }));
}

#[test]
fn large_fleet_sees_the_exit_of_the_last_foreign_member() {
    let mut fleet = Fleet::of(20);
    let count = |m: &Renewer| m.mailbox().ownership().members.len();
    let join = ["HSET", OWNERS, "i:peer", "peer|pod"];
    fleet.server.command(&join).unwrap();
    fleet.renew_all();
    assert!(fleet.members.iter().all(|m| count(m) == 21));

    fleet.server.command(&["HDEL", OWNERS, "i:peer"]).unwrap();
    assert!(eventually(TIMEOUT, || {
        fleet.renew_all();
        fleet.members.iter().all(|m| count(m) == 20)
    }));
}
