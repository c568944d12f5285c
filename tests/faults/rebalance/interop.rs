//! Rebalancing with an independent Python member that implements only the RedisEvents format.

use std::{
    process::{Command, Stdio},
    time::Duration,
};

use super::{
    PARTITIONS,
    allowed_duplicates::AllowedDuplicates,
    aof, exclusive_ownership,
    fleet::{Fleet, INTERVAL, TTL, WINDOW},
    leases::LeaseTable,
    serial_guard,
};
use crate::{
    support::harness::{Event, Recorder, not_installed, not_run},
    support::process::Process,
    workload::{CONSUMER, SLACK, TOPIC, worker::CommitPolicy},
};

/// RedisEvents lease TTLs are whole seconds.
const PEER_TTL: Duration = Duration::from_secs(2);
const PEER_RENEW: Duration = Duration::from_millis(500);
/// Time limit for a takeover after the lease has expired.
const TAKEOVER_LIMIT: Duration = Duration::from_secs(2);
/// The wait before taking a partition that a live foreign member released.
const GRACE: Duration = Duration::from_secs(2);

#[test]
fn partitions_rebalance_between_rust_and_python_members() {
    let _serial = serial_guard();
    let mut fleet = Fleet::under_load(CommitPolicy::Within(INTERVAL));
    if !fields_expire(&fleet) {
        not_run("the server lacks HEXPIRE");
        return;
    }

    if Command::new("python3").arg("--version").output().is_err() {
        not_installed("python3");
        return;
    }

    fleet.shutdown_timeout = GRACE;
    fleet.join("a");
    fleet.await_balanced(1);

    // Each implementation releases partitions when the other joins.
    let one = PythonMember::join(&fleet, "one");
    assert_balanced(&fleet, "joined", 2, TAKEOVER_LIMIT);
    fleet.join("b");
    assert_balanced(&fleet, "made room", 3, TAKEOVER_LIMIT + GRACE);

    // Rust members take over after a graceful stop and after a kill.
    one.leave();
    assert_balanced(&fleet, "left", 2, PEER_RENEW);
    let two = PythonMember::join(&fleet, "two");
    assert_balanced(&fleet, "joined", 3, TAKEOVER_LIMIT);

    two.kill(&fleet);
    assert_balanced(&fleet, "killed", 2, PEER_TTL + TAKEOVER_LIMIT);

    // The Python member takes over after a kill and after a graceful stop.
    let three = PythonMember::join(&fleet, "three");
    assert_balanced(&fleet, "joined", 3, TAKEOVER_LIMIT);
    fleet.workers.remove("a").unwrap().kill();
    assert_balanced(
        &fleet,
        "Rust member killed",
        2,
        TTL + PEER_RENEW + TAKEOVER_LIMIT,
    );

    fleet.leave("b");
    assert_balanced(&fleet, "Rust member left", 1, PEER_RENEW + SLACK);
    fleet.join("c");
    assert_balanced(&fleet, "ours joined", 2, TAKEOVER_LIMIT + GRACE);

    fleet.settle();
    three.leave();
    fleet.end();
    let report = AllowedDuplicates::check(&fleet.logs, WINDOW);
    let mut handled = [0, 0];
    fleet.logs.each_handled(|e| {
        handled[usize::from(e.instance.contains("foreign"))] += 1;
    });
    eprintln!(
        "events: {} from Rust members, {} from Python members",
        handled[0], handled[1]
    );
    assert!(handled.iter().all(|n| *n > 1000), "{report}");

    fleet.server.stop().unwrap();
    exclusive_ownership::assert_exclusive(&fleet);

    // A new owner stores the position of a foreign member again to add its ordinal.
    aof::positions_in_order(&fleet.server, |before, stored| {
        before.id < stored.id || before.id == stored.id && before.writer != stored.writer
    });
}

/// Asserts that the partitions are balanced over `members` members within `bound`.
#[track_caller]
fn assert_balanced(fleet: &Fleet, description: &str, members: usize, bound: Duration) {
    let took = fleet.await_balanced(members);
    eprintln!("{description}: {members} members balanced after {took:?}");
    assert!(
        took < bound,
        "{took:?}: {:#?}",
        LeaseTable::read(&fleet.server)
    );
}

fn fields_expire(fleet: &Fleet) -> bool {
    let expire = ["HEXPIRE", "no-hash", "1", "FIELDS", "1", "no-field"];
    fleet.server.command(&expire).is_ok()
}

struct PythonMember {
    process: Process,
    name: String,
}

impl PythonMember {
    fn join(fleet: &Fleet, pod: &str) -> Self {
        let name = format!("foreign-{pod}");
        let program = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/faults/rebalance/member.py"
        );
        let child = Command::new("python3")
            .arg(program)
            .arg(fleet.server.socket_path())
            .args([TOPIC, CONSUMER, &PARTITIONS.to_string(), pod])
            .arg(PEER_TTL.as_secs().to_string())
            .arg(PEER_RENEW.as_secs_f64().to_string())
            .arg(&fleet.logs.handled)
            .arg(&name)
            .stdin(Stdio::null())
            .spawn();
        let process = Process(child.unwrap());

        // Python can take seconds to start, which is not part of the handover time.
        fleet.await_leases("the foreign member's heartbeat", |claims| {
            claims.members.iter().any(|m| m.ends_with(pod))
        });
        Self { process, name }
    }

    #[track_caller]
    fn leave(mut self) {
        self.process.terminate();
        let end = self.process.0.wait().unwrap();
        assert!(end.success(), "{}: {end}", self.name);
    }

    #[track_caller]
    fn kill(self, fleet: &Fleet) {
        let log = Recorder::append(&fleet.logs.handled).unwrap();
        // Record the kill twice to cover messages processed while the signal is in transit.
        log.record(&Event::killed(&self.name)).unwrap();
        self.process.kill();
        log.record(&Event::killed(&self.name)).unwrap();
    }
}
