//! The deadline of a stop, and its report.

use std::{thread, time::Instant};

use streamlane::{
    consumer::{ConsumerBuilder, LaneState},
    testing::Relay,
    *,
};

use super::{
    Case, Instance,
    case::{assert_contains, bodies},
};
use crate::support::*;

/// A way to stop a consumer.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Way {
    Streams,
    Handle,
    Drain,
    Drop,
}

impl Way {
    /// Returns the result that `Streams::stop` gives afterwards.
    fn stop(self, instance: &mut Instance) -> Result<()> {
        match self {
            // A polling loop that holds a batch cannot use its handle.
            _ if instance.is_polled() => {}
            Self::Streams => {}
            Self::Handle => drop(instance.with(Consumer::stop)),
            Self::Drain => drop(instance.with(|consumer| consumer.drain(SOON))),
            Self::Drop => instance.drop_handle(),
        }
        instance.streams.stop()
    }
}

/// Runs `test` for all ways in parallel.
fn in_every_way(test: impl Fn(Way) + Sync) {
    thread::scope(|s| {
        for way in [Way::Streams, Way::Handle, Way::Drain, Way::Drop] {
            let test = &test;
            let thread = thread::Builder::new().name(format!("{way:?}"));
            thread.spawn_scoped(s, move || test(way)).unwrap();
        }
    });
}

/// Only a stop or a rebalance commits, and no lease expires.
fn without_timers(builder: ConsumerBuilder) -> ConsumerBuilder {
    builder
        .commit_interval(NEVER)
        .lease_ttl(HOUR)
        .lease_renew(HOUR / 3)
}

#[allow(clippy::unnecessary_wraps)]
fn succeed_after_the_stop(m: &Message<'_>) -> HandlerResult {
    wait_until("the stop", || m.is_interrupted());
    Ok(())
}

fn ownership_fields(case: &Case) -> i64 {
    case.redis(&format!("HLEN re:o:{{{}}}:c", case.topic))
        .int()
        .unwrap()
}

/// A busy machine can miss the deadline. That must be reported, and causes another round.
pub fn call_that_returns_just_before_the_deadline_is_committed(mode: Mode) {
    const TIMEOUT: std::time::Duration = ms(2500);

    let is_committed = |way: Way| {
        let case = Case::new(mode, 1);
        case.publish(0, &["a"]);
        let handler = |m: &Message<'_>| {
            succeed_after_the_stop(m)?;
            thread::sleep(TIMEOUT.mul_f64(0.91));
            Ok(())
        };
        let configure = |b| without_timers(b).shutdown_timeout(TIMEOUT);
        let mut instance = case.start_as("a", configure, handler).unwrap();
        case.calls.wait_for(1);

        let result = way.stop(&mut instance);
        let mut warnings = case.unexpected_warnings();
        warnings.retain(|line| way != Way::Drop || !line.contains("event=consumer_dropped"));
        if result.is_err() || !warnings.is_empty() {
            return false;
        }
        assert_eq!(ownership_fields(&case), 0);
        assert_eq!(bodies(&case.restart()), [""; 0]);
        true
    };
    in_every_way(|way| assert!((0..5).any(|_| is_committed(way))));
}

/// Each way meets another kind of outage.
pub fn stop_commits_and_releases_when_an_outage_ends(mode: Mode) {
    in_every_way(|way| {
        let mut case = Case::new(mode, 2);
        let relay = Relay::to(&case.server).unwrap();
        let set_outage = |case: &Case, is_down: bool| match (way, is_down) {
            (Way::Streams | Way::Drop, _) => {
                relay.refuse_new(is_down).unwrap();
                if is_down {
                    relay.reset();
                }
            }
            (Way::Handle, true) => drop(case.redis("REPLICAOF 127.0.0.1 1")),
            (Way::Handle, false) => drop(case.redis("REPLICAOF NO ONE")),
            (Way::Drain, true) => drop(case.redis("CONFIG SET min-replicas-to-write 1")),
            (Way::Drain, false) => drop(case.redis("CONFIG SET min-replicas-to-write 0")),
        };

        case.settings = case.settings.clone().url(relay.url());
        case.publish(0, &["a"]);
        let configure = |b| {
            let builder = without_timers(b).shutdown_timeout(WAIT_TIMEOUT);
            if way == Way::Streams && mode.delivery != config::Delivery::WorkQueue {
                return builder.takeover_timeout(SECOND); // The outage suspends the instance.
            }
            builder
        };
        let mut instance = case
            .start_as("a", configure, succeed_after_the_stop)
            .unwrap();
        case.calls.wait_for(1);

        set_outage(&case, true);
        let result = thread::scope(|s| {
            let stopping = s.spawn(|| way.stop(&mut instance));
            case.processed.wait_for(1);
            thread::sleep(SECOND);
            set_outage(&case, false);
            stopping.join().unwrap()
        });
        assert_eq!(ownership_fields(&case), 0);

        // A transaction that has failed needs another call.
        if mode.is_transactional {
            return;
        }

        // A demotion may have undone the handler's writes, so the stop must report the message that it leaves.
        if way == Way::Handle {
            assert_eq!(result.is_ok(), case.restart().is_empty(), "{result:?}");
        } else {
            result.unwrap();
            assert_eq!(bodies(&case.restart()), [""; 0]);
        }
    });
}

pub fn stop_reports_what_an_outage_or_a_refusal_leaves_behind(mode: Mode) {
    in_every_way(|way| {
        let case = Case::new(mode, 2);
        case.publish(0, &["a"]);
        let is_refused = matches!(way, Way::Handle | Way::Drop);
        let timeout = if is_refused { WAIT_TIMEOUT } else { SECOND };
        let configure = |b| without_timers(b).shutdown_timeout(timeout);
        let mut instance = case
            .start_as("a", configure, succeed_after_the_stop)
            .unwrap();
        case.calls.wait_for(1);

        if is_refused {
            case.redis("ACL SETUSER default -@scripting");
        } else {
            case.server.kill();
        }

        let started = Instant::now();
        let result = assert_prompt("the stop", || way.stop(&mut instance));
        assert!(is_refused || started.elapsed() >= timeout / 2);
        wait_for_log(&["WARN", "event=release_failed", &case.topic]);
        if way == Way::Drop && !mode.is_polled {
            return;
        }

        assert_contains(&result.unwrap_err().to_string(), &["without releasing"]);
        let report = instance.stop();
        let has_leases = mode.delivery != config::Delivery::WorkQueue;
        assert_eq!(report.unreleased, [0, 1][..2 * usize::from(has_leases)]);
        assert!(
            mode.is_transactional || report.uncommitted.len() == 1,
            "{report:?}"
        );
    });
}

/// Starts instance `a`, which processes a message in partition `done`, and then hangs in partition `hung`.
fn start_with_hung_call(case: &Case, done: u32, hung: u32, may_return: &Switch) -> Instance {
    let may_return = may_return.clone();
    let handler = move |m: &Message<'_>| {
        let is_over = || m.body() != b"hang" || may_return.is_on();
        testing::eventually(2 * WAIT_TIMEOUT, is_over);
        Ok(())
    };
    let configure = |b| without_timers(b).shutdown_timeout(HOUR);
    let instance = case.start_as("a", configure, handler).unwrap();
    instance.wait_for_all(LaneState::Running);

    case.publish(done, &["done"]);
    case.processed.wait_for(1);
    case.publish(hung, &["hang"]);
    case.calls.wait_for(2);
    instance
}

/// Starts instance `b`, and checks that it takes `first` during the hung call, and `all` after it.
fn assert_handover(case: &Case, may_return: &Switch, first: &[u32], all: &[u32]) {
    let next = case.start_as("b", without_timers, |_| Ok(())).unwrap();
    let owned = || next.with(Consumer::owned);
    let has_moved = testing::eventually(WAIT_TIMEOUT, || owned() == first);
    may_return.turn_on();
    assert!(has_moved, "{:?}", owned());

    wait_until("the last partition", || owned() == all);
    case.publish(first[0], &["next"]);
    case.processed.wait_for(3);
    let _ = next.stop();
    assert_eq!(bodies(&case.calls.all()), ["done", "hang", "next"]);
}

pub fn hung_call_delays_only_its_own_partition_in_a_stop(mode: Mode) {
    in_every_way(|way| {
        let case = Case::new(mode, 3);
        let may_return = Switch::default();
        let mut instance = start_with_hung_call(&case, 0, 1, &may_return);
        let streams = instance.streams.clone();

        thread::scope(|s| {
            let stopping = s.spawn(|| way.stop(&mut instance));
            wait_until("the stop to begin", || {
                let lanes = streams.partitions();
                lanes.iter().any(|p| p.state == LaneState::Stopped)
            });
            assert_handover(&case, &may_return, &[0, 2], &[0, 1, 2]);
            stopping.join().unwrap().unwrap();
        });
    });
}

pub fn hung_call_delays_only_its_own_partition_in_a_rebalance(mode: Mode) {
    let case = Case::new(mode, 4);
    let may_return = Switch::default();
    let _instance = start_with_hung_call(&case, 2, 3, &may_return);
    assert_handover(&case, &may_return, &[2], &[2, 3]);
}

pub fn hung_hook_delays_only_its_own_partition_in_a_stop(mode: Mode) {
    let case = Case::new(mode, 2);
    let may_return = Switch::default();
    let switch = may_return.clone();
    let instance = case.start(|b| {
        let hook = move |p, _| {
            testing::eventually(2 * WAIT_TIMEOUT, || p == 0 || switch.is_on());
        };
        without_timers(b).shutdown_timeout(HOUR).on_revoked(hook)
    });
    instance.wait_for_all(LaneState::Running);

    let is_leased = |p| {
        let command = format!("HEXISTS re:o:{{{}}}:c {p}", case.topic);
        case.redis(&command).int() == Some(1)
    };
    let leases = thread::scope(|s| {
        s.spawn(|| instance.stop());
        testing::eventually(WAIT_TIMEOUT, || !is_leased(0));
        let leases = [0, 1].map(is_leased);
        may_return.turn_on();
        leases
    });
    assert_eq!(leases, [false, true]);
    assert_eq!(ownership_fields(&case), 0);
}

/// No lease expires within the test.
pub fn call_that_outlasts_a_stop_keeps_its_partition_like_any_other(mode: Mode) {
    #[derive(Clone, Copy, PartialEq, Debug)]
    enum End {
        Return,
        Silence,
        ReleaseStalled,
        HandlerTimeout,
    }

    let test = |end| {
        let mut case = Case::new(mode, 1);
        let relay = Relay::to(&case.server).unwrap();
        let may_return = Switch::default();
        let switch = may_return.clone();
        let hang = move |_: &Message<'_>| {
            testing::eventually(3 * WAIT_TIMEOUT, || switch.is_on());
            Ok(())
        };
        let configure = |b: ConsumerBuilder| {
            let b = b.lease_ttl(HOUR).lease_renew(SHORT).shutdown_timeout(SHORT);
            match end {
                End::Silence => b,
                End::Return => b.takeover_timeout(HOUR),
                End::ReleaseStalled => b.degraded_stalled(2 * SECOND).release_stalled(true),
                End::HandlerTimeout => b.handler_timeout(2 * SECOND),
            }
        };

        case.publish(0, &["hang"]);
        case.settings = case.settings.clone().url(relay.url());
        let old = case.start_as("a", configure, hang).unwrap();
        case.calls.wait_for(1);
        let error = old.streams.stop().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Timeout);
        if end == End::Return {
            assert_contains(&error.to_string(), &["exit the process"]);
        }

        case.settings = case.settings.clone().url(case.server.url());
        let next = case.start_as("b", |b| b, |_| Ok(())).unwrap();
        if end == End::Return {
            let has_renewed = || old.streams.ownership()[0].members.len() == 2;
            wait_until("a renewal after the stop", has_renewed);
            assert_eq!(next.with(Consumer::owned), [0; 0]);
            may_return.turn_on();
        } else if end == End::Silence {
            relay.refuse_new(true).unwrap();
            relay.reset();
        }

        let has_moved = testing::eventually(WAIT_TIMEOUT, || next.with(Consumer::owned) == [0]);
        may_return.turn_on();
        assert!(has_moved, "{end:?}");
    };

    thread::scope(|s| {
        for end in [
            End::Return,
            End::Silence,
            End::ReleaseStalled,
            End::HandlerTimeout,
        ] {
            // Neither setting releases the partition of a hung retry, with or without a stop.
            if !mode.is_retry || matches!(end, End::Return | End::Silence) {
                s.spawn(move || test(end));
            }
        }
    });
}
