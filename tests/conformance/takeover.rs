//! The partitions of a silent instance move after `takeover_timeout`, and an outage moves none.
//!
//! No lease expires in these tests, because `lease_ttl` is an hour.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    consumer::{ConsumerBuilder, LaneState, RevokeCause},
    health::{Cause, Status},
    testing::{Direction, Fault, Relay},
    *,
};

use super::{Case, Instance, case::Call};
use crate::support::*;

const TIMEOUT: Duration = Duration::from_secs(3);

/// The calls of `on_revoked`.
type Revoked = Seen<(u32, RevokeCause)>;

fn configure(builder: ConsumerBuilder, revoked: &Revoked) -> ConsumerBuilder {
    let revoked = revoked.clone();
    builder
        .lease_ttl(NEVER)
        .takeover_timeout(TIMEOUT)
        .on_revoked(move |partition, cause| revoked.push((partition, cause)))
}

fn cut_off(relay: &Relay) {
    relay.fault(Direction::Requests, Fault::BlackHole);
    relay.fault(Direction::Replies, Fault::BlackHole);
}

/// Each call of `a` takes a while, so it still has messages in memory when `b` takes over.
pub fn silent_owner_starts_no_call_once_it_can_be_replaced(mode: Mode) {
    const MESSAGES: u32 = 60;

    let mut case = Case::new(mode, 1);
    case.publish(0, &numbers(0..MESSAGES));
    let relay = Relay::to(&case.server).unwrap();
    let revoked = Revoked::default();
    let slow = |_: &Message<'_>| {
        thread::sleep(3 * SHORT);
        Ok(())
    };
    case.settings = case.settings.clone().url(relay.url());
    let a = case
        .start_as("a", |b| configure(b, &revoked), slow)
        .unwrap();
    case.calls.wait_for(1);

    // The replacement starts afterwards, as when a machine is lost.
    cut_off(&relay);
    case.settings = case.settings.clone().url(case.server.url());
    let b = case.start_as("b", |b| configure(b, &Seen::default()), |_| Ok(()));
    let b = b.unwrap();
    let of_b = || case.calls.all().into_iter().filter(|call| call.pod == "b");
    wait_until("the takeover", || of_b().count() > 0);
    b.wait_until_committed();
    assert_eq!(a.streams.health().status, Status::Unhealthy);
    assert_eq!(revoked.all(), []);

    // The successor has come and gone, so only the script can report the takeover.
    thread::sleep(5 * SHORT);
    let _ = b.stop();
    relay.heal();
    assert_eq!(revoked.wait_for(1), [(0, RevokeCause::Lost)]);
    a.wait_for_cause(Cause::Healthy);
    case.only_line(&["event=taken_over"]);
    case.only_line(&["event=silent_instance", "instance=a("]);
    assert_eq!(case.logged(&["event=leases_deleted"]), [""; 0]);

    let pods: Vec<_> = case.calls.all().into_iter().map(|call| call.pod).collect();
    assert!(pods.is_sorted(), "{pods:?}");
    let processed: BTreeSet<_> = case.processed.all().into_iter().map(|c| c.body).collect();
    assert_eq!(processed, BTreeSet::from_iter(numbers(0..MESSAGES)));

    case.publish(0, &["later"]);
    wait_until("the first owner to resume", || {
        case.attempts("later") == [1]
    });
}

pub fn long_call_is_cancelled_before_the_takeover(mode: Mode) {
    let mut case = Case::new(mode, 1);
    case.publish(0, &["long"]);
    let relay = Relay::to(&case.server).unwrap();
    let revoked = Revoked::default();
    let overlaps = Seen::default();
    let record = overlaps.clone();
    let calls = case.calls.clone();
    let long = move |m: &Message<'_>| loop {
        // Read before the check, so that a slow thread cannot fail the test.
        let is_replaced = calls.all().iter().any(|call| call.pod == "b");
        let checked = m.check_cancelled();
        if is_replaced || checked.is_err() {
            record.push(checked.is_ok());
            return Ok(checked?);
        }
        thread::sleep(SOON);
    };
    case.settings = case.settings.clone().url(relay.url());
    let a = case.start_as("a", |b| configure(b, &revoked), long);
    let a = a.unwrap();
    case.calls.wait_for(1);

    cut_off(&relay);
    case.settings = case.settings.clone().url(case.server.url());
    let b = case.start_as("b", |b| configure(b, &Seen::default()), |_| Ok(()));
    let _b = b.unwrap();
    assert_eq!(overlaps.wait_for(1), [false]);
    assert_eq!(case.processed.wait_for(1)[0].pod, "b");
    assert_eq!(revoked.all(), []);

    relay.heal();
    assert_eq!(revoked.wait_for(1), [(0, RevokeCause::Lost)]);
    assert_eq!((case.calls.len(), a.total(|p| p.failures)), (2, 0));
}

/// A hook that sees `Released` may save the partition's state, which would overwrite that of the successor.
pub fn stop_of_a_replaced_owner_revokes_its_partition_as_lost(mode: Mode) {
    let mut case = Case::new(mode, 1);
    let relay = Relay::to(&case.server).unwrap();
    let revoked = Revoked::default();
    case.settings = case.settings.clone().url(relay.url());
    let a = case.start(|b| configure(b, &revoked).shutdown_timeout(SECOND));
    case.publish(0, &["hold"]);
    case.calls.wait_for(1);

    cut_off(&relay);
    case.settings = case.settings.clone().url(case.server.url());
    let b = case.start_as("b", |b| configure(b, &Seen::default()), |_| Ok(()));
    let b = b.unwrap();
    wait_until("the takeover", || b.with(Consumer::owned) == [0]);

    case.gate.release(1);
    assert!(a.streams.stop().is_err());
    assert_eq!(revoked.wait_for(1), [(0, RevokeCause::Lost)]);
}

/// Two instances with one partition each, and a call of each that lasts until the end. Only the call of partition 0
/// checks for cancellation.
struct Pair {
    may_return: Switch,
    instances: [Instance; 2],
    relays: [Relay; 2],
    revoked: Revoked,
    case: Case,
}

impl Pair {
    fn start(mode: Mode) -> Self {
        let mut case = Case::new(mode, 2);
        let relays = [(); 2].map(|()| Relay::to(&case.server).unwrap());
        let revoked = Revoked::default();
        let may_return = Switch::default();
        let instances = [0, 1].map(|n| {
            let may_return = may_return.clone();
            let handler = move |m: &Message<'_>| {
                while !may_return.is_on() {
                    if m.partition() == 0 {
                        m.check_cancelled()?;
                    }
                    thread::sleep(SOON);
                }
                Ok(())
            };
            case.settings = case.settings.clone().url(relays[n].url());
            let started = case.start_as(["a", "b"][n], |b| configure(b, &revoked), handler);
            started.unwrap()
        });
        wait_until("a balanced assignment", || {
            instances.iter().all(|i| i.with(Consumer::owned).len() == 1)
        });

        for partition in 0..2 {
            case.publish(partition, &["hold"]);
        }
        case.calls.wait_for(2);
        Self {
            may_return,
            instances,
            relays,
            revoked,
            case,
        }
    }

    /// Asserts that `fault` moves, revokes and repeats nothing.
    fn assert_unaffected_by(&self, fault: impl FnOnce()) {
        assert_eq!(self.count_restarts(fault), 0);
    }

    /// Asserts that `fault` moves, revokes and fails nothing. Returns how often the call of partition 0 has restarted.
    fn count_restarts(&self, fault: impl FnOnce()) -> usize {
        let revoked = self.revoked.all();
        fault();
        thread::sleep(TIMEOUT + SECOND);

        self.may_return.turn_on();
        self.case.processed.wait_for(2);
        for instance in &self.instances {
            instance.wait_for_cause(Cause::Healthy);
            instance.wait_until_committed();
        }

        assert_eq!(self.revoked.all(), revoked);
        assert_eq!(self.case.logged(&["event=silent_instance"]), [""; 0]);

        let calls = self.case.calls.all();
        let is_restart = |call: &Call| call.partition == 0 && call.attempt == 1;
        assert!(calls[2..].iter().all(is_restart), "{calls:?}");
        calls.len() - 2
    }
}

/// One instance returns earlier than the other, and finds a stamp that is older than the timeout.
pub fn outage_longer_than_the_takeover_timeout_moves_nothing(mode: Mode) {
    let pair = Pair::start(mode);
    let restarts = pair.count_restarts(|| {
        pair.case.server.pause().unwrap();
        cut_off(&pair.relays[0]);
        thread::sleep(TIMEOUT + SECOND);
        pair.case.server.resume().unwrap();
        thread::sleep(5 * SHORT);
        pair.relays[0].heal();
    });
    assert_eq!(restarts, 1);
}

#[test]
fn brief_silence_silent_connections_and_a_long_round_trip_move_nothing() {
    let pair = Pair::start(Mode::ORDERED);
    pair.assert_unaffected_by(|| {
        cut_off(&pair.relays[1]);
        thread::sleep(TIMEOUT / 3);
        pair.relays[1].heal();

        pair.relays[0].fault_existing(Direction::Requests, Fault::BlackHole);
        pair.relays[1].fault(Direction::Replies, Fault::Delay(SHORT));
    });
}

/// A step of the server's clock changes how old each renewal seems.
#[test]
fn step_of_the_server_clock_moves_nothing() {
    const STEP: &str = "
        for _, field in ipairs(redis.call('HKEYS', KEYS[1])) do
          local left = redis.pcall('HPTTL', KEYS[1], 'FIELDS', 1, field)
          if left.err then
            redis.call('ZINCRBY', KEYS[2], ARGV[1], field)
          else
            redis.call('HPEXPIRE', KEYS[1], left[1] + ARGV[1], 'FIELDS', 1, field)
          end
        end";

    let pair = Pair::start(Mode::ORDERED);
    let [owners, expiries] = leases::lease_keys(&pair.case.topic);
    pair.assert_unaffected_by(|| {
        for ms in ["-10000", "20000"] {
            let step = ["EVAL", STEP, "2", &owners, &expiries, ms];
            run_command(&pair.case.server, &step);
            thread::sleep(SECOND);
        }
    });
}

/// Reads still work, so only the fence stops the calls.
#[test]
fn suspension_is_reported_and_keeps_the_lanes() {
    let case = Case::new(Mode::ORDERED, 1);
    let revoked = Revoked::default();
    let instance = case.start(|b| configure(b, &revoked));
    instance.wait_for_all(LaneState::Running);

    case.redis("ACL SETUSER default -hmget");
    let status = instance.wait_for_state(LaneState::LeaseExpired);
    assert!(status.reason.contains("takeover_timeout"), "{status:?}");
    let health = instance.streams.health();
    assert_eq!(
        (health.status, health.is_ready()),
        (Status::Unhealthy, false)
    );
    case.append(0, "b a t T");
    thread::sleep(5 * SHORT);

    let allowed = Instant::now();
    case.redis("ACL SETUSER default +@all");
    assert!(case.processed.wait_for(1)[0].started > allowed);
    instance.wait_for_cause(Cause::Healthy);
    assert_eq!(revoked.all(), []);
    assert_eq!(case.logged(&["event=leases_expired"]), [""; 0]);
}
