//! Builds consumers and waits for their state.

use std::time::Duration;

use streamlane::{
    config::Delivery,
    consumer::{ConsumerBuilder, LaneState},
    health::PartitionStatus,
    testing::PrivateServer,
    *,
};

use super::{
    SHORT, Seen, TOO_LONG, command_text, open, recording, settings, wait_until, wait_up_to,
};

/// Returns a builder for a work queue member of group `c`.
pub fn worker(streams: &Streams, topic: &str) -> ConsumerBuilder {
    let builder = streams.consumer(topic).name("c");
    builder.delivery(Delivery::WorkQueue).block_timeout(SHORT)
}

/// Returns a builder for a leased queue member of group `c`.
pub fn leased_worker(streams: &Streams, topic: &str) -> ConsumerBuilder {
    let builder = streams
        .consumer(topic)
        .name("c")
        .delivery(Delivery::LeasedQueue)
        .block_timeout(SHORT);
    builder.lease_ttl(Duration::from_secs(1)).lease_renew(SHORT)
}

/// Long enough that waiting for a blocking read would fail a test.
pub const LONG_BLOCK: Duration = Duration::from_secs(30);

pub fn idle_consumer(server: &PrivateServer, topic: &str) -> (Streams, Consumer, Seen<String>) {
    let streams = open(&server.url(), topic, 2);
    let seen = Seen::default();
    let consumer = recording(
        streams.consumer(topic).name("c").block_timeout(LONG_BLOCK),
        &seen,
    )
    .start()
    .unwrap();
    (streams, consumer, seen)
}

#[track_caller]
pub fn wait_until_stopped(consumer: &Consumer) {
    wait_until("every lane to end", || {
        consumer
            .partitions()
            .iter()
            .all(|p| p.state == LaneState::Stopped)
    });
}

/// Waits until all lanes of `consumer` are running.
#[track_caller]
pub fn wait_until_running(consumer: &Consumer) {
    wait_until("all lanes to run", || {
        consumer
            .partitions()
            .iter()
            .all(|p| p.state == streamlane::consumer::LaneState::Running)
    });
}

#[track_caller]
pub fn wait_for_state(consumer: &Consumer, partition: usize, state: LaneState) -> PartitionStatus {
    wait_until(&format!("partition {partition} to be {state:?}"), || {
        consumer.partitions()[partition].state == state
    });
    consumer.partitions().swap_remove(partition)
}

/// Waits until `lanes` lanes of `topic` are blocked in a read, so that a fault hits no other command.
///
/// The lanes must be running and have a long block time. The first read of a lane is always short.
#[track_caller]
pub fn wait_until_lanes_block(server: &PrivateServer, topic: &str, lanes: usize) {
    wait_until("the lanes to block", || {
        let clients = command_text(server, &["CLIENT", "LIST"]);
        let is_blocked = |c: &&str| c.contains(topic) && c.contains(" flags=b");
        clients.lines().filter(is_blocked).count() == lanes
    });
}

/// Waits until all lanes have had an empty read, and have sent the next.
#[track_caller]
pub fn wait_until_idle(streams: &Streams) {
    wait_until("all lanes to be idle", || {
        let lanes = streams.partitions();
        let is_idle = |p: &PartitionStatus| p.state == LaneState::Running && p.caught_up;
        !lanes.is_empty() && lanes.iter().all(is_idle)
    });
    std::thread::sleep(SHORT);
}

/// Freezes `server` once the lanes are idle, and checks that health reports that and the recovery in time.
#[track_caller]
pub fn assert_frozen_server_is_reported(streams: &Streams, server: &PrivateServer) {
    let is_down = || streams.health().cause == streamlane::health::Cause::Unreachable;
    wait_until_idle(streams);
    assert!(!is_down());
    server.pause().unwrap();
    super::wait_up_to(Duration::from_secs(5), "the outage", is_down);
    server.resume().unwrap();
    super::wait_up_to(super::RECOVERY_LIMIT, "the recovery", || !is_down());
}

/// The minimum sample interval.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Connects with the minimum sample interval.
pub fn open_with_fast_sampling(server: &PrivateServer, topic: &str, partitions: u32) -> Streams {
    let settings = settings(&server.url(), topic, partitions);
    Streams::open(settings.sample_interval(SAMPLE_INTERVAL)).unwrap()
}

pub fn partition_status(streams: &Streams, topic: &str, partition: u32) -> Option<PartitionStatus> {
    let mut all = streams.partitions().into_iter();
    all.find(|p| &*p.topic == topic && p.partition == partition)
}

/// Waits for the second new sample, which is certain to have been requested after this call.
#[track_caller]
pub fn fresh_sample(streams: &Streams, topic: &str, p: u32) -> PartitionStatus {
    let mut before = None;
    let mut new = 0;
    let mut shown = None;

    // After slow replies, samples are up to 20 s apart.
    wait_up_to(TOO_LONG, "a sample", || {
        let status = partition_status(streams, topic, p);
        let age = status.as_ref().and_then(|s| s.sample_age);
        if age.is_some() && before.is_none_or(|before| age < Some(before)) {
            new += 1;
        }
        before = age.or(before);
        shown = status;
        new > 2
    });
    shown.unwrap()
}
