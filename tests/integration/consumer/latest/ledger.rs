//! Compares readers with a ledger of what concurrent publishers have stored, while faults occur.

use std::thread;

use streamlane::testing::{PrivateServer, Relay};

use super::*;
use crate::support::{harness::PrivateCluster, replication::*, rng::Rng};

const PUBLISHERS: u64 = 3;
const KEYS_PER_PUBLISHER: u64 = 300;

/// Changes and deletes keys until `is_done`. Values count up. Returns the last state of each key.
fn publish_changes(streams: &Streams, number: u64, is_done: &Switch) -> Values {
    let publisher = streams.publisher("t").unwrap();
    let mut rng = Rng::new(&format!("ledger {number}"));
    let mut ledger = Values::new();

    for version in 0.. {
        if is_done.is_on() {
            break;
        }
        let key = format!("{number}/{}", rng.below(KEYS_PER_PUBLISHER));
        let value = (!rng.one_in(5)).then(|| format!("{version:09}"));
        let record = match &value {
            Some(value) => Record::new("T", value).key(&key),
            None => Record::deletion(&key),
        };
        wait_until("a publish", || publisher.send(&record).is_ok());

        match value {
            Some(value) => ledger.insert(key, value),
            None => ledger.remove(&key),
        };
    }
    ledger
}

/// Runs `disturb` during the traffic. It receives a reader that has started before, and another starts after it.
fn check(writer: &Streams, viewer: &Streams, may_roll_back: bool, disturb: impl FnOnce(&Consumer)) {
    let is_done = Switch::default();
    let (ledger, mirrors) = thread::scope(|scope| {
        let is_done = &is_done;
        let spawn = |number| scope.spawn(move || publish_changes(writer, number, is_done));
        let publishers: Vec<_> = (0..PUBLISHERS).map(spawn).collect();

        let mirrors = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let early = Mirror::start(viewer);
            early.calls.wait_for(1000);
            disturb(&early.reader);
            let late = Mirror::start(viewer);
            late.calls.wait_for(1500);
            [early, late]
        }));
        is_done.turn_on();

        let ledger: Values = publishers
            .into_iter()
            .flat_map(|p| p.join().unwrap())
            .collect();
        (ledger, mirrors.unwrap())
    });

    for mirror in mirrors.into_iter().chain([Mirror::start(viewer)]) {
        mirror.wait_for(&ledger);
        let mut newest = Values::new();
        for (key, value) in mirror.calls.all() {
            let Some(value) = value else { continue };
            let earlier = newest.insert(key.clone(), value.clone());
            assert!(
                may_roll_back || earlier <= Some(value),
                "{key} went back in time"
            );
        }
    }
}

#[test]
fn readers_match_the_ledger_after_pauses_and_outages() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    let relay = Relay::to(&server).unwrap();
    let writer = open_latest(&server.url(), short_topic(3, 50));
    let _creator = writer.publisher("t").unwrap();
    let viewer = Streams::connect(relay.url()).unwrap();
    let witness = Mirror::start(&writer);
    let fall_behind = || witness.calls.wait_for(witness.calls.len() + 500);

    check(&writer, &viewer, false, |reader| {
        reader.pause();
        fall_behind();
        reader.resume();
        fall_behind();

        relay.refuse_new(true).unwrap();
        relay.reset();
        fall_behind();
        relay.refuse_new(false).unwrap();
    });
}

#[test]
fn readers_match_the_ledger_after_a_failover() {
    let pair = Replicated::start();
    pair.catch_up();
    let url = host_list([&pair.primary, &pair.replica]);
    let writer = open_latest(&url, short_topic(2, 50));
    let _creator = writer.publisher("t").unwrap();
    let viewer = Streams::connect(&*url).unwrap();

    check(&writer, &viewer, true, |_| {
        pair.primary.kill();
        pair.promote();
    });
}

#[test]
fn readers_match_the_ledger_of_a_spread_topic_while_a_slot_moves() {
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let topic = short_topic(4, 50).co_locate_partitions(false);
    let streams = open_latest(&cluster.url(), topic);
    let _creator = streams.publisher("t").unwrap();

    check(&streams, &streams, true, |_| {
        crate::support::cluster::move_slowly(&cluster, "re:s:t:1", || {});
    });
}
