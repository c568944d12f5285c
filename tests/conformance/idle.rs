//! Idle lanes with a `block_timeout` that is longer than each time limit here.

use std::time::Duration;

use streamlane::{
    Consumer,
    config::{ConsumerSettings, OnError},
    testing::{Direction, Fault, Relay},
};

use super::{Case, case::retrying};
use crate::support::*;

/// Half of the default `block_timeout`.
const WAKE_LIMIT: Duration = Duration::from_secs(5);

pub fn idle_consumer_reports_a_frozen_server_within_five_seconds(mode: Mode) {
    let case = Case::new(mode, 1);
    let block = ConsumerSettings::default().block_timeout;
    let instance = case.start(|b| b.block_timeout(block));
    assert_frozen_server_is_reported(&instance.streams, &case.server);
}

pub fn idle_lanes_are_woken_by_a_pause_and_a_replay(mode: Mode) {
    let case = Case::for_replays(mode, 1);
    let id = case.publish(0, &["fail"])[0];
    let block = ConsumerSettings::default().block_timeout;
    let instance = case.start(|b| retrying(OnError::DeadLetter, 0)(b.block_timeout(block)));
    let letter = wait_for_dead_letters(&case.streams, &case.topic, 1).remove(0);

    wait_until_idle(&instance.streams);
    let admin = dead_letter_admin(&case.streams, &case.topic);
    admin.replay(&[letter.id]).unwrap();
    wait_up_to(WAKE_LIMIT, "the replay", || case.calls.len() == 2);
    assert_eq!(case.calls.all()[1].id, id);
    wait_for_dead_letters(&case.streams, &case.topic, 2);

    wait_until_idle(&instance.streams);
    instance.with(Consumer::pause);

    // A blocked read would take jobs that other instances could process.
    wait_up_to(WAKE_LIMIT, "the reads to end", || {
        blocked_lanes(&case.server).is_empty()
    });
    instance.with(Consumer::resume);
    case.publish(0, &["a"]);
    case.processed.wait_for(1);
    assert_eq!(case.logged(&["event=read_failed"]), [""; 0]);
}

/// New connections work, as they do after the server behind an address was replaced.
pub fn idle_lanes_reconnect_after_all_connections_go_silent(mode: Mode) {
    let mut case = Case::new(mode, 2);
    let relay = Relay::to(&case.server).unwrap();
    case.settings = case.settings.clone().url(relay.url());
    let instance = case.start(|b| b.block_timeout(NEVER).read_timeout(SECOND));
    wait_until_idle(&instance.streams);

    relay.fault_existing(Direction::Replies, Fault::BlackHole);
    case.publish(0, &["a"]);
    case.publish(1, &["b"]);
    case.processed.wait_for(2);
    relay.heal();
}
