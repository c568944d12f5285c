//! Rebalancing with an independent Python member that implements only the RedisEvents format.

use std::{
    env,
    process::{Command, Stdio},
    time::Duration,
};

use streamlane::testing::{Event, Recorder};

use crate::{
    PARTITIONS,
    claims::Claims,
    command_log,
    common::{CONSUMER, SLACK, TOPIC, process::Process, turn, worker::Keeps},
    excuses::Excuses,
    fleet::{Fleet, INTERVAL, TTL, WINDOW},
    reigns,
};

/// RedisEvents lease TTLs are whole seconds.
const FOREIGN_TTL: Duration = Duration::from_secs(2);
const FOREIGN_RENEW: Duration = Duration::from_millis(500);
/// Time limit for a takeover after the lease has expired.
const NOTICE: Duration = Duration::from_secs(2);
/// The wait before taking a partition that a live foreign member released.
const GRACE: Duration = Duration::from_secs(2);

#[test]
fn partitions_rebalance_between_rust_and_python_members() {
    let _turn = turn();
    let mut fleet = Fleet::under_load(Keeps::Within(INTERVAL));
    if !fields_expire(&fleet) {
        eprintln!("SKIPPED: this server does not support HEXPIRE");
        return;
    }
    if Command::new("python3").arg("--version").output().is_err() {
        assert!(
            env::var("CI").as_deref() != Ok("true"),
            "CI requires python3"
        );
        eprintln!("SKIPPED: python3 is not installed");
        return;
    }
    fleet.shutdown_timeout = GRACE;
    fleet.join("a");
    fleet.await_even(1);

    // Each implementation releases partitions when the other joins.
    let one = Foreign::join(&fleet, "one");
    shared(&fleet, "joined", 2, NOTICE);
    fleet.join("b");
    shared(&fleet, "made room", 3, NOTICE + GRACE);

    // Rust members take over after a graceful stop and after a kill.
    one.leave();
    shared(&fleet, "left", 2, FOREIGN_RENEW);
    let two = Foreign::join(&fleet, "two");
    shared(&fleet, "joined", 3, NOTICE);
    two.kill(&fleet);
    shared(&fleet, "killed", 2, FOREIGN_TTL + NOTICE);

    // The Python member takes over after a kill and after a graceful stop.
    let three = Foreign::join(&fleet, "three");
    shared(&fleet, "joined", 3, NOTICE);
    fleet.up.remove("a").unwrap().kill();
    shared(
        &fleet,
        "Rust member killed",
        2,
        TTL + FOREIGN_RENEW + NOTICE,
    );
    fleet.leave("b");
    shared(&fleet, "Rust member left", 1, FOREIGN_RENEW + SLACK);
    fleet.join("c");
    shared(&fleet, "ours joined", 2, NOTICE + GRACE);

    fleet.settle();
    three.leave();
    fleet.end();
    let report = Excuses::check(&fleet.logs, WINDOW);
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
    reigns::one_at_a_time(&fleet);
    // A new owner stores the position of a foreign member again to add its ordinal.
    command_log::positions_never_fall(&fleet.server);
}

/// Asserts that the partitions are balanced over `members` members within `bound`.
#[track_caller]
fn shared(fleet: &Fleet, what: &str, members: usize, bound: Duration) {
    let took = fleet.await_even(members);
    eprintln!("{what}: {members} members balanced after {took:?}");
    assert!(took < bound, "{took:?}: {:#?}", Claims::read(&fleet.server));
}

fn fields_expire(fleet: &Fleet) -> bool {
    let expire = ["HEXPIRE", "no-hash", "1", "FIELDS", "1", "no-field"];
    fleet.server.command(&expire).is_ok()
}

struct Foreign {
    process: Process,
    name: String,
}

impl Foreign {
    fn join(fleet: &Fleet, pod: &str) -> Self {
        let name = format!("foreign-{pod}");
        let program = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/member.py");
        let child = Command::new("python3")
            .arg(program)
            .arg(fleet.server.socket_path())
            .args([TOPIC, CONSUMER, &PARTITIONS.to_string(), pod])
            .arg(FOREIGN_TTL.as_secs().to_string())
            .arg(FOREIGN_RENEW.as_secs_f64().to_string())
            .arg(&fleet.logs.handled)
            .arg(&name)
            .stdin(Stdio::null())
            .spawn();
        let process = Process(child.unwrap());
        // Python can take seconds to start, which is not part of the handover time.
        fleet.await_claims("the foreign member's heartbeat", |claims| {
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
