//! Server faults, which must be reported, must not trigger the error policy and must not count as deliveries.

use std::{collections::BTreeSet, thread, time::Instant};

use streamlane::{
    config::StartFrom,
    consumer::LaneState,
    health::{Cause, PartitionStatus, Status},
    *,
};

use super::{Case, Instance, case::bodies};
use crate::support::*;

/// Checks that a fault is reported, and that the backlog is handled after the `fix`.
fn check_recovery(mode: Mode, fault: &str, fix: &str) {
    for at_start in [false, true] {
        let case = Case::new(mode, 1);
        let start = || case.start(|b| b.max_deliveries(1));
        let mut earlier = Some(start());
        if at_start {
            earlier = None; // Stops the instance.
        }
        if let Some(instance) = &earlier {
            instance.wait_for_all(LaneState::Running);
            instance.with(Consumer::pause);
        }

        case.publish(0, &numbers(0..30));
        case.redis(fault);
        thread::scope(|scope| {
            let later = scope.spawn(|| at_start.then(start));
            match &earlier {
                // `start` may block until the fault is fixed, so there is no condition to wait for.
                None => thread::sleep(5 * SHORT),
                Some(instance) => {
                    instance.with(Consumer::resume);
                    wait_until("the fault to be reported", || {
                        instance.streams.health().status != Status::Healthy
                    });
                }
            }

            case.redis(fix);
            let instance = later.join().unwrap().or(earlier).unwrap();
            wait_until("the backlog", || {
                BTreeSet::from_iter(bodies(&case.processed.all())).len() == 30
            });
            instance.wait_for_cause(Cause::Healthy);
            assert_eq!(instance.total(|p| p.failures), 0);
        });
    }
}

pub fn consumer_recovers_from_missing_replicas(mode: Mode) {
    check_recovery(
        mode,
        "CONFIG SET min-replicas-to-write 1",
        "CONFIG SET min-replicas-to-write 0",
    );
}

pub fn consumer_recovers_from_a_demoted_server(mode: Mode) {
    check_recovery(mode, "REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE");
}

pub fn consumer_recovers_from_denied_reads(mode: Mode) {
    check_recovery(
        mode,
        "ACL SETUSER default -xread -xreadgroup",
        "ACL SETUSER default +@all",
    );
}

pub fn consumer_recovers_from_paused_writes(mode: Mode) {
    check_recovery(mode, "CLIENT PAUSE 60000 WRITE", "CLIENT UNPAUSE");
}

/// The server still accepts connections, which must not count as a recovery.
pub fn paused_writes_stay_unhealthy(mode: Mode) {
    let mut case = Case::new(mode, 1);
    case.settings = case.settings.clone().connect_timeout(SECOND);
    let instance = case.start(|b| b.lease_ttl(HOUR).read_timeout(SECOND));
    case.publish(0, &["hold"]);
    case.gate.wait_for(0);

    case.redis("CLIENT PAUSE 60000 WRITE");
    case.gate.release(1);
    wait_until("a commit to time out", || {
        let failed = |p: &PartitionStatus| p.commit_error.is_some() || !p.reason.is_empty();
        instance.streams.partitions().iter().any(failed)
    });

    let until = Instant::now() + 3 * SECOND;
    while Instant::now() < until {
        assert_eq!(instance.streams.health().cause, Cause::Unreachable);
        thread::sleep(SHORT);
    }

    case.redis("CLIENT UNPAUSE");
    instance.wait_for_cause(Cause::Healthy);
}

/// Retention cannot protect the messages of an unregistered consumer.
pub fn start_fails_without_registration(mode: Mode) {
    let case = Case::new(mode, 1);
    set_wrong_type(&case.server, &format!("re:c:{{{}}}", case.topic));
    let Err(e) = case.start_as("a", |b| b, case.handler()) else {
        panic!("the consumer started");
    };
    assert!(e.to_string().contains("register consumer"), "{e}");
}

pub fn lost_registration_is_restored(mode: Mode) {
    let mut case = Case::new(mode, 1);
    case.settings = case.settings.clone().topic_refresh(SHORT);
    let key = format!("re:c:{{{}}}", case.topic);
    let registered = || command_text(&case.server, &["HGET", &key, "c"]);
    let instance = case.start(|b| b);
    let commit_mode = registered();
    assert_ne!(commit_mode, "");

    let mut faults = vec![format!("DEL {key}"), "FLUSHALL".into()];
    if commit_mode == "positions" {
        // After a restart, an instance that does not commit has registered the name first.
        faults.push(format!("HSET {key} c nothing"));
    }

    for fault in &faults {
        case.redis(fault);
        wait_until("the registration", || registered() == commit_mode);
    }

    // The publisher keeps the topic in use.
    let _publisher = instance.streams.publisher(&case.topic).unwrap();
    let _ = instance.with(Consumer::stop);
    thread::sleep(5 * SHORT);
    case.redis(&format!("DEL {key}"));
    thread::sleep(5 * SHORT);
    assert_eq!(registered(), "", "a stopped consumer can be deleted");
}

pub fn closed_connections_repeat_no_message(mode: Mode) {
    let case = Case::new(mode, 1);
    let instance = case.start(|b| b);
    for round in 0..3 {
        case.publish(0, &[format!("a{round}"), format!("hold {}", round + 10)]);
        case.gate.wait_for(round);
        case.redis("CLIENT KILL TYPE normal");
        case.gate.release(1);
        case.processed.wait_for(2 * (round + 1));
    }

    instance.finish();
    assert_eq!((case.calls.len(), case.restart().len()), (6, 0));
}

pub fn backlog_is_handled_on_a_full_server(mode: Mode) {
    for history in ["new", "restarted", "running"] {
        let case = Case::new(mode, 1);
        let name = if history == "new" { "other" } else { "c" };
        let mut earlier = Some(case.start(|b| b.name(name)));
        if history != "running" {
            earlier = None; // Stops the instance.
        }

        case.redis("CONFIG SET maxmemory 1");
        for n in 0..40 {
            case.append(0, &format!("b {n} t T"));
        }

        let instance = earlier.unwrap_or_else(|| case.start(|b| b));
        instance.wait_for_all(LaneState::Running);
        instance.finish();
        assert_eq!(case.calls.len(), 40, "{history}");
    }
}

fn limit_replies(case: &Case, size: &str) {
    let limit = format!("normal {size} 0 0");
    run_command(
        &case.server,
        &["CONFIG", "SET", "client-output-buffer-limit", &limit],
    );
}

fn append_large(case: &Case, bytes: usize) {
    case.append(0, &format!("t T b {}", "x".repeat(bytes)));
}

fn wait_for_failed_reads(instance: &Instance, connects: u64) {
    wait_until("failed reads", || {
        instance
            .streams
            .partitions()
            .iter()
            .any(|p| p.connects >= connects)
    });
}

pub fn cut_off_reads_are_not_deliveries(mode: Mode) {
    let case = Case::new(mode, 1);
    let start = || case.start(|b| b.max_deliveries(1));
    let mut instance = start();
    instance.wait_for_all(LaneState::Running);

    limit_replies(&case, "200kb");
    append_large(&case, 400_000);
    for _ in 0..3 {
        wait_for_failed_reads(&instance, 3);
        assert_eq!(instance.streams.health().status, Status::Unhealthy);
        drop(instance);
        instance = start();
    }

    limit_replies(&case, "0");
    assert_eq!(case.processed.wait_for(1)[0].body.len(), 400_000);
}

pub fn oversized_entry_is_handled_once_the_limit_is_raised(mode: Mode) {
    let mut case = Case::new(mode, 1);
    append_large(&case, 1_200_000);
    let usual = case.settings.clone();
    case.settings = usual.clone().max_message_bytes(1000);
    wait_for_failed_reads(&case.start(|b| b), 4);
    case.settings = usual;
    let _instance = case.start(|b| b.max_deliveries(2));
    case.processed.wait_for(1);
}

pub fn lag_is_sampled_when_xinfo_exceeds_the_output_limit(mode: Mode) {
    let case = Case::new(mode, 1);
    case.append_bodies(0, &[&"x".repeat(400_000)]);
    limit_replies(&case, "200kb");
    let _traffic = case.start_traffic();
    let instance = case.start(|b| b.start_from(StartFrom::Now));
    wait_until("a sample", || {
        let length = instance.streams.partitions()[0].stream_length;
        length.is_some_and(|n| (1..=1 + case.pace.published()).contains(&n))
    });
}

pub fn blocked_message_survives_more_restarts_than_max_deliveries(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["block", "block"]);
    for _ in 0..5 {
        case.start(|b| b.max_deliveries(2))
            .wait_for_state(LaneState::Blocked);
    }
    let _instance = case
        .start_as("a", |b| b.max_deliveries(2), |_| Ok(()))
        .unwrap();
    case.processed.wait_for(2);
}
