//! Primary failover while consumers hold leases.
#![allow(clippy::print_stdout)]

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::{Commit, Delivery},
    consumer::{ConsumerBuilder, LeaseState},
    testing::{PrivateServer, Relay},
    *,
};

use super::serial_guard;
use crate::support::{
    leases::*,
    replication::{demote, is_linked, promote},
    *,
};

/// Two servers, either of which can replicate the other.
struct Pair([PrivateServer; 2]);

impl Pair {
    fn start() -> Self {
        capture_logs();
        let start = |_| {
            let server = PrivateServer::builder().tcp();
            let server = server.config("repl-diskless-sync-delay 0");
            // Keep reads working on a demoted server, so that only writes fail.
            server.config("replica-serve-stale-data yes").start()
        };
        Self([0, 1].map(|n| start(n).unwrap()))
    }

    /// Makes one server a replica of the other.
    fn demote(&self, index: usize) {
        demote(&self.0[index], &self.0[1 - index]);
    }

    fn promote(&self, index: usize) {
        promote(&self.0[index]);
    }

    #[track_caller]
    fn wait_for_link(&self, index: usize) {
        wait_until("the replication link", || is_linked(&self.0[index]));
    }
}

/// A replica still serves reads, so only the failed renewals can stop the lanes.
fn owner_on_demoted_server_stops_at_lease_expiry_and_recovers(Mode { delivery, .. }: Mode) {
    let _serial = serial_guard();
    let topic = &*unique_topic();
    let pair = Pair::start();
    let [one, _] = &pair.0;
    fill_backlog(one, topic, 400);

    let a = slow_member_with(
        &one.url(),
        topic,
        |b| b.delivery(delivery),
        || thread::sleep(ms(20)),
    );
    pair.demote(1);
    pair.wait_for_link(1);
    a.wait_for_call();

    pair.promote(1);
    pair.demote(0);
    let demoted = Instant::now();
    let publisher = a.streams.publisher(topic).unwrap();
    wait_until("a rejected publish", || {
        match publisher.publish("k", "T", "late") {
            Ok(_) => false,
            Err(e) => {
                assert!(
                    e.is_retryable() && e.outcome() == Outcome::NotApplied,
                    "{e}"
                );
                true
            }
        }
    });
    pair.wait_for_link(0);

    thread::sleep((2 * TTL).saturating_sub(demoted.elapsed()));
    let late = a.calls_between(demoted + TTL + SCHEDULING_SLACK, Instant::now());
    assert_eq!(late, 0, "handler calls started after the leases expired");
    assert!(
        a.calls_between(demoted.checked_sub(ms(500)).unwrap(), demoted) > 0,
        "the lanes should have been busy"
    );

    // A work queue member has only a heartbeat, and no partition leases.
    if delivery == Delivery::WorkQueue {
        wait_for_state(&a.consumer, 0, consumer::LaneState::LeaseExpired);
    } else {
        assert_eq!(a.consumer.ownership().lease_state, LeaseState::LeaseExpired);
    }

    pair.promote(0);
    let took = a.wait_for_call();
    println!("resumed after {took:?}");
    assert!(took < RECOVERY_LIMIT, "{took:?}");
    publisher.publish("k", "T", "late").unwrap();
}
in_modes!(owner_on_demoted_server_stops_at_lease_expiry_and_recovers: ordered, work_queue, leased_queue);

/// Connections to the old primary still work but see no new data, so clients must close them.
fn clients_reconnect_to_new_primary_after_demotion(Mode { delivery, .. }: Mode) {
    let _serial = serial_guard();
    thread::scope(|s| {
        for work in [ms(0), ms(20)] {
            s.spawn(move || run_failover(&unique_topic(), delivery, work, |b| b));
        }
        if delivery == Delivery::Ordered {
            s.spawn(move || {
                run_failover("moved-sync", delivery, ms(20), |b| b.commit(Commit::Batch));
            });
        }
    });
}
in_modes!(clients_reconnect_to_new_primary_after_demotion: ordered, work_queue, leased_queue);

/// Runs a failover behind one address. The lanes are busy unless `work` is zero.
fn run_failover(
    topic: &str,
    mode: Delivery,
    work: Duration,
    configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) {
    let pair = Pair::start();
    let [one, other] = &pair.0;
    pair.demote(1);
    pair.wait_for_link(1);

    let relay = Relay::to(one).unwrap();
    let (streams, builder) = member_builder(&relay.url(), "a", topic);
    let calls = Seen::default();
    let new = Seen::default();
    let has_moved = Switch::default();
    let all = calls.clone();
    let all_new = new.clone();
    let is_fast = has_moved.clone();
    let a = configure(builder.delivery(mode))
        .handler(move |m: &Message<'_>| {
            all.push(());
            if matches!(m.body(), b"early" | b"late") {
                all_new.push((m.partition(), m.body().to_vec()));
            }
            if !is_fast.is_on() {
                thread::sleep(work);
            }
            Ok(())
        })
        .start()
        .unwrap();
    let is_busy = !work.is_zero();
    fill_backlog(one, topic, if is_busy { 800 } else { 1 });
    calls.wait_for(8);

    let last = publish_to(&open(&one.url(), topic, 8), topic, 0, &["last"])[0];
    let stream = format!("re:s:{{{topic}}}:0");
    let read = ["XRANGE", &stream, &last.to_string(), "+"];
    wait_until("the replica to catch up", || {
        !other.command(&read).unwrap().items().is_empty()
    });

    relay.redirect_to(other).unwrap();
    pair.promote(1);
    one.command(&["REPLICAOF", "127.0.0.1", "1"]).unwrap();
    let moved = Instant::now();
    fill(other, topic, &["early"]);

    let names = [
        topic,
        "streams-leases",
        "streams-positions",
        "streams-claims",
    ];

    let ours = || {
        names
            .map(|name| connections(one, name).len())
            .iter()
            .sum::<usize>()
    };
    wait_until("all connections to the old primary to close", || {
        ours() == 0
    });

    let took = moved.elapsed();
    println!("{topic}: disconnected from the old primary after {took:?}");
    assert!(took < RECOVERY_LIMIT, "{topic}: {took:?}");

    if is_busy {
        assert!(
            calls.len() < 8 * 800,
            "{topic}: the lanes should still have a backlog"
        );
    }

    has_moved.turn_on();
    fill(other, topic, &["late"]);
    wait_until("the messages from the new primary", || {
        BTreeSet::from_iter(new.all()).len() == 2 * 8
    });
    assert_eq!(a.owned().len(), 8);
    let last = last_ids(other, topic);
    wait_until("the positions to be committed", || {
        (0..8).all(|p| is_committed(other, mode, topic, p, last[p as usize].unwrap()))
    });
    drop(a);
    drop(streams);
}
