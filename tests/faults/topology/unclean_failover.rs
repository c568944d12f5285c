//! Three unclean failovers under load, with and without `wait_for_replicas`.
//!
//! `STREAMLANE_FAILOVER_PERCENT=100` runs them at full length.
#![allow(clippy::print_stdout)]

use std::{collections::HashSet, sync::Arc, thread};

use streamlane::{config::TopicSettings, consumer::GapCause, testing::Relay, *};

use super::serial_guard;
use crate::support::{replication::Replicated, *};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Failure {
    /// The primary is paused during the promotion, and is demoted much later.
    Pause,
    /// The killed primary restarts as a primary, and consumers restart on it.
    Restart,
    /// The primary is killed while the replica is behind.
    Lag,
}

/// Publishes numbered messages while the returned guard exists.
fn start_load(
    settings: Settings,
    topic: &str,
    name: &'static str,
    acked: &Seen<String>,
) -> Arc<()> {
    let publisher = Streams::open(settings).unwrap().publisher(topic).unwrap();
    let guard = Arc::new(());
    let acked = acked.clone();
    let alive = Arc::downgrade(&guard);
    thread::spawn(move || {
        for n in (0..u64::MAX).take_while(|_| alive.strong_count() > 0) {
            let body = format!("{name}{n}");
            if publisher.publish("k", "T", &body).is_ok() {
                acked.push(body);
            }
            thread::sleep(ms(5));
        }
    });
    guard
}

fn run(failure: Failure, replicas: u32) {
    let percent = number_from_env("STREAMLANE_FAILOVER_PERCENT").unwrap_or(10);
    let pass = |full_ms: u64| thread::sleep(ms(full_ms * percent / 100));
    let pair = Replicated::start();
    let topic = &format!("unclean-{failure:?}-{replicas}");
    let old = &pair.primary;
    let new = &pair.replica;
    let address = Relay::to(old).unwrap();
    let url = match failure {
        Failure::Pause => format!("127.0.0.1:{},127.0.0.1:{}", old.port(), new.port()),
        _ => address.url(),
    };

    let settings = |url: &str| {
        let settings = settings(url, topic, 1).publish_timeout(2 * SECOND);
        let durable = settings.topic(topic).wait_for_replicas(replicas);
        settings.with_topic(topic, durable)
    };

    let seen = <[Seen<String>; 3]>::default();
    let acked = Seen::default();
    let gaps = Seen::default();
    let consume = || {
        let streams = Streams::open(settings(&url)).unwrap();
        [0, 1, 2].map(|i| {
            let mode = ALL_MODES[i];
            let gaps = gaps.clone();
            let builder = streams
                .consumer(topic)
                .name(format!("{mode:?}"))
                .delivery(mode);
            let builder = builder
                .lease_ttl(leases::TTL)
                .lease_renew(leases::RENEW)
                .on_gap(move |gap| gaps.push((mode, gap.cause)));
            recording(builder, &seen[i]).start().unwrap()
        })
    };

    let deliver_unreplicated = || {
        let without_wait = TopicSettings::default().wait_for_replicas(0);
        let streams = open_with_topic(&old.url(), topic, without_wait);
        publish_to(&streams, topic, 0, &["unreplicated"]);
        if replicas == 0 {
            wait_until("the delivery", || {
                seen.iter()
                    .all(|s| s.all().contains(&"unreplicated".into()))
            });
        }
    };

    let mut consumers = consume();
    let mut load = vec![start_load(settings(&url), topic, "a", &acked)];
    acked.wait_for(20);

    pair.catch_up();
    match failure {
        Failure::Pause => {
            old.pause().unwrap();
            pass(4300);
            pair.promote();
            old.resume().unwrap();
            pass(15_000);
        }
        Failure::Restart => {
            drop(consumers);
            run_command(old, &["SAVE"]);
            old.kill();
            pair.promote();
            load.push(start_load(settings(&new.url()), topic, "b", &acked));
            old.restart().unwrap();
            consumers = consume();
            pass(15_000);
            deliver_unreplicated();
            address.redirect_to(new).unwrap();
        }
        Failure::Lag => {
            pair.stall();
            pass(3000);
            deliver_unreplicated();
            old.kill();
            pair.promote();
            address.redirect_to(new).unwrap();
            old.restart().unwrap();
        }
    }

    pair.demote();
    acked.wait_for(acked.len() + 20);
    drop(load);

    let acked = acked.all();
    let stored: HashSet<_> = stored_bodies(new, topic, 0).into_iter().collect();
    for (seen, mode) in seen.iter().zip(ALL_MODES) {
        wait_until(&format!("{topic}: {mode:?} to handle every entry"), || {
            stored.is_subset(&seen.all().into_iter().collect())
        });
        let is_reported = || gaps.all().contains(&(*mode, GapCause::Failover));
        if seen.all().iter().any(|body| body == "unreplicated") {
            assert_eq!(replicas, 0, "{topic}: {mode:?} has handled a lost message");
            wait_until(
                &format!("{topic}: {mode:?} to report the loss"),
                is_reported,
            );
        }
    }

    let lost = acked.iter().filter(|body| !stored.contains(*body)).count();
    println!(
        "{topic}: {} acknowledged, {lost} lost, {} reports",
        acked.len(),
        gaps.len()
    );
    assert!(replicas == 0 || lost == 0, "{topic}: lost {lost}");
    drop(consumers);
}

#[test]
fn every_surviving_entry_is_handled_and_durable_messages_survive() {
    let _serial = serial_guard();
    thread::scope(|s| {
        for failure in [Failure::Pause, Failure::Restart, Failure::Lag] {
            for replicas in [0, 1] {
                s.spawn(move || run(failure, replicas));
            }
        }
    });
}
