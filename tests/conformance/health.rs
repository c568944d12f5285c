//! Health reports that do not depend on the way to consume.

use std::thread;

use streamlane::{
    config::OnError,
    consumer::{ConsumerBuilder, LaneState},
    health::{Cause, Status},
};

use super::{Case, Instance};
use crate::support::*;

pub fn blocked_start_is_not_ready(mode: Mode) {
    let case = Case::new(mode, 1);
    let builder = mode.configure(case.streams.consumer(&case.topic));
    let streams = case.streams.clone();
    let handler = case.handler();
    case.redis("CLIENT PAUSE 20000 WRITE");

    let starting = thread::spawn(move || Instance::start(mode, streams, builder, handler));
    wait_until("the start to be reported", || {
        case.streams.health().cause == Cause::Starting
    });
    assert!(!case.streams.health().is_ready() && !starting.is_finished());

    case.redis("CLIENT UNPAUSE");
    let instance = starting.join().unwrap().unwrap();
    instance.wait_for_cause(Cause::Healthy);
}

/// Starts an instance, which finds the events of two partitions. Checks its `counters` and its health while one partition
/// moves away and returns. `losses` is the number of its `lost` problems.
fn assert_outlasts_a_move(case: &Case, counters: &[(&str, u64)], losses: usize) {
    let configure = |b: ConsumerBuilder| b.lease_renew(SHORT).on_error(OnError::Discard);
    let first = case.start(configure);
    let has_counts = || counters.iter().all(|(name, n)| first.metric(name) == *n);
    let lost = || {
        let problems = first.streams.health().problems;
        problems.iter().filter(|p| p.cause == Cause::Lost).count()
    };
    wait_until("the events", || has_counts() && lost() == losses);
    first.wait_until_committed();

    let check = || {
        for (name, count) in counters {
            assert_eq!(first.metric(name), *count, "{name}");
        }
        assert_eq!(lost(), losses, "{}", first.streams.health());
    };
    let wait_for_lanes = |instance: &Instance, count| {
        wait_until("the rebalance", || {
            check();
            let mut lanes = instance.streams.partitions();
            lanes.retain(|p| p.partition.partition().is_some());
            lanes.len() == count && lanes.iter().all(|p| p.state == LaneState::Running)
        });
        check();
    };

    let second = case.start_as("b", configure, case.handler()).unwrap();
    wait_for_lanes(&first, 1);
    wait_for_lanes(&second, 1);
    second.wait_for_cause(Cause::Healthy);
    assert!(counters.iter().all(|(name, _)| second.metric(name) == 0));

    let health = first.streams.health();
    assert!(health.is_ready(), "{health}");
    assert_ne!(health.status, Status::Unhealthy);

    // A counter without events has a series only for each lane.
    let text = first.streams.metrics().to_prometheus();
    let series = text.matches("streams_gaps_unknown_total{").count();
    assert_eq!(series, first.streams.partitions().len());

    drop(second);
    wait_for_lanes(&first, 2);

    let _ = first.stop();
    check();
}

pub fn gap_outlasts_a_move_of_its_partition(mode: Mode) {
    let case = Case::new(mode, 2);
    case.publish(0, &["a"]);
    case.publish(1, &["a"]);
    case.start(|b| b).finish();

    for partition in 0..2 {
        case.publish(partition, &["trimmed"; 15]);
        let kept = case.publish(partition, &["kept"])[0];
        let key = stream_key(&case.topic, partition);
        case.redis(&format!("XTRIM {key} MINID {kept}"));
    }

    assert_outlasts_a_move(&case, &[("streams.gaps", 2), ("streams.lost", 30)], 2);
}

pub fn failed_message_outlasts_a_move_of_its_partition(mode: Mode) {
    for (body, counter, losses) in [("fail", "streams.skipped", 2), ("dead", "streams.dead", 0)] {
        let case = Case::new(mode, 2);
        case.publish(0, &[body]);
        case.publish(1, &[body]);

        assert_outlasts_a_move(&case, &[(counter, 2)], losses);
    }
}

pub fn missing_payload_outlasts_a_move_of_its_partition(mode: Mode) {
    let case = Case::with_topic(mode, claim_check_settings().partitions(2));
    let reference = format!("{} 2000", "a".repeat(32));
    for partition in 0..2 {
        case.append_fields(partition, &["b", "", "t", "T", "x", &reference]);
    }

    // Each partition reports both the payload and the skip.
    assert_outlasts_a_move(&case, &[("streams.payload.missing", 2)], 4);
}
