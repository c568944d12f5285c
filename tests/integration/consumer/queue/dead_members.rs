//! Reclaiming the pending entries of killed or frozen members.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    admin::dead_letters::DeadLetterReason,
    config::{Delivery, OnError},
    testing::{PrivateServer, Relay},
    *,
};

use super::child::{self, ChildConfig};
use crate::support::process::is_child;
use crate::support::{case::Case, queue::*, *};

#[test]
fn entry_of_frozen_member_is_claimed_after_idle_time() {
    if is_child(child::JOB) {
        return child::entry();
    }

    let server = server();
    let topic = "killed-idle";
    let idle = ms(1000);
    let interval = ms(100);
    let job = ChildConfig {
        ttl: Some(Duration::from_mins(1)),
        claims: Some((idle, interval)),
        ..ChildConfig::new(&server, topic, "slow")
    };
    let victim = job.start();
    let streams = open_as_pod(&server, topic, 1, "sibling");
    publish_after_group_exists(&server, &streams, topic, 1);
    job.wait_for_calls(1);

    // The entry must not be claimed while its owner is alive.
    let seen = Seen::default();
    let builder = worker(&streams, topic)
        .lease_ttl(Duration::from_mins(1))
        .claim_idle(idle)
        .claim_interval(interval);
    let _sibling = recording(builder, &seen).start().unwrap();
    thread::sleep(ms(1500));
    assert_eq!(seen.len(), 0);

    victim.freeze();
    let begun = Instant::now();
    seen.wait_for(1);
    let took = begun.elapsed();

    // The reclaimer polls once per second.
    assert!(took < idle + interval + ms(2000), "{took:?}");
    assert_drained(&server, topic, 1);
}

/// Uses default settings, so the lane's read blocks for longer than the time limit.
fn idle_member_takes_over_from_a_killed_process_on_its_host(mode: Mode) {
    let server = server();
    let topic = &*unique_topic();
    let seen = Seen::default();
    let job = ChildConfig {
        leased: mode.delivery == Delivery::LeasedQueue,
        partitions: 2,
        ..ChildConfig::new(&server, topic, "victim")
    };
    let victim = job.start();
    let streams = open_as_pod(&server, topic, 2, "sibling");
    let builder = mode
        .configure(streams.consumer(topic))
        .block_timeout(config::ConsumerSettings::default().block_timeout);
    publish_after_group_exists(&server, &streams, topic, 0);
    publish_to(&streams, topic, 0, &["a"]);
    job.wait_for_calls(1);

    let _sibling = recording(builder, &seen).start().unwrap();
    wait_until_idle(&streams);
    victim.kill();

    // The guide says about two seconds.
    wait_up_to(4 * SECOND, "the takeover", || seen.len() == 1);
}
in_modes!(idle_member_takes_over_from_a_killed_process_on_its_host: work_queue, pool, leased_queue);

/// The other instance never returns, so only the earliest time of the takeover is checked.
fn first_instance_to_return_from_an_outage_waits_for_the_others(mode: Mode) {
    let mut case = Case::new(mode, 1);
    let ttl = 3 * SECOND;
    let mut start = |pod| {
        let relay = Relay::to(&case.server).unwrap();
        case.settings = case.settings.clone().url(relay.url());
        let configure = |b: consumer::ConsumerBuilder| {
            b.lease_ttl(ttl)
                .claim_interval(SECOND)
                .shutdown_timeout(SECOND)
        };
        let instance = case.start_as(pod, configure, case.handler()).unwrap();
        wait_until_idle(&instance.streams);
        (pod, relay, instance)
    };
    let instances = ["a", "b"].map(&mut start);
    case.publish(0, &["hold"]);
    let owner = case.calls.wait_for(1).remove(0).pod;

    for (_, relay, _) in &instances {
        relay.refuse_new(true).unwrap();
        relay.reset();
    }
    thread::sleep(ttl + SHORT);

    let (_, relay, _) = instances.iter().find(|(pod, ..)| *pod != owner).unwrap();
    let returned = Instant::now();
    relay.refuse_new(false).unwrap();
    let waited = case.calls.wait_for(2)[1].started.duration_since(returned);
    case.gate.release(2);
    assert!(waited >= 6 * SECOND, "{waited:?}");
}
in_modes!(first_instance_to_return_from_an_outage_waits_for_the_others: work_queue, pool_retry_lane);

/// Waits for the starting member to create the group, then publishes.
fn publish_after_group_exists(server: &PrivateServer, streams: &Streams, topic: &str, count: u32) {
    let key = stream_key(topic, 0);
    wait_until("the group to be created", || {
        server.command(&["XPENDING", &key, "c"]).is_ok()
    });
    publish(streams, topic, 0..count);
}

/// A member killed while claiming must leave no lock behind.
#[test]
fn reclaim_completes_although_reclaimers_are_killed() {
    let server = server();
    let topic = "killed-reclaimer";
    let key = stream_key(topic, 0);
    let streams = open(&server.url(), topic, 1);
    publish(&streams, topic, 0..300);
    assert_eq!(orphan(&server, &key, 300).len(), 300);

    let job = |n: u64| ChildConfig {
        ttl: Some(ms(600)),
        claims: Some((ms(100), ms(50))),
        work: Some(ms(3)),
        ..ChildConfig::new(&server, topic, &format!("life-{n}"))
    };
    for n in 0..10_u64 {
        let config = job(n);
        let process = config.start();
        let before = config.begun().len();
        // Vary the kill point, including before the first delivery.
        if n % 3 != 0 {
            config.wait_for_calls(before + 1);
        }
        thread::sleep(ms(n * 37 % 120));
        process.kill();
    }

    let seen = Seen::default();
    let builder = worker(&streams, topic)
        .lease_ttl(ms(600))
        .lease_renew(ms(100))
        .claim_idle(ms(100))
        .claim_interval(ms(50));
    let _last = recording(builder, &seen).start().unwrap();

    let everything = || {
        let mut all = job(0).processed();
        all.extend(seen.all());
        all.sort_unstable();
        all.dedup();
        all.len()
    };
    wait_until("all messages to be processed", || everything() == 300);
    assert_drained(&server, topic, 1);
    wait_until("the dead members to be removed", || {
        member_names(&server, &key).len() == 2
    });
    key_audit::assert_only_documented_keys(&server, topic, &["c"]);
}

/// Uses default settings except for the heartbeat TTL.
#[test]
fn entries_of_frozen_member_go_to_running_or_new_member() {
    // A lane's first read fetches 16 entries.
    const PARTITIONS: u32 = 7;
    const ALL: u32 = 16 * PARTITIONS;

    for sibling in [true, false] {
        let server = server();
        let topic = &format!("killed-sibling-{sibling}");
        let streams = open_as_pod(&server, topic, PARTITIONS, "other");
        let job = ChildConfig {
            ttl: Some(TTL),
            batched: true,
            partitions: PARTITIONS,
            ..ChildConfig::new(&server, topic, "victim")
        };

        let bodies = numbers(0..ALL);
        let bodies: Vec<_> = bodies.iter().map(String::as_str).collect();
        for (p, bodies) in (0..).zip(bodies.chunks(16)) {
            publish_to(&streams, topic, p, bodies);
        }

        let victim = job.start();
        let in_flight = || -> i64 {
            (0..PARTITIONS)
                .map(|p| pending_count(&server, &stream_key(topic, p)))
                .sum()
        };

        job.wait_for_calls(PARTITIONS as usize);
        assert_eq!(in_flight(), i64::from(ALL));
        let seen = Seen::default();
        let start = || {
            let builder = worker(&streams, topic).lease_ttl(TTL).lease_renew(RENEW);
            recording(builder, &seen).start().unwrap()
        };
        let running = if sibling { Some(start()) } else { None };
        if sibling {
            thread::sleep(ms(300));
            assert_eq!(seen.len(), 0);
        }

        victim.freeze();
        let begun = Instant::now();
        let _later = if sibling { None } else { Some(start()) };
        seen.wait_for(ALL as usize);
        let took = begun.elapsed();
        assert!(took < TTL + ms(3000), "sibling {sibling}: {took:?}");
        assert_drained(&server, topic, PARTITIONS);
        assert_eq!(
            sort_numeric(seen.all()),
            numbers(0..ALL),
            "each message is processed once"
        );
        drop(running);
    }
}

#[test]
fn busy_member_reclaims_once_its_handler_returns() {
    let server = server();
    let topic = "killed-slow";
    let streams = open_as_pod(&server, topic, 1, "busy");
    let quick = ms(1000);
    let job = ChildConfig {
        ttl: Some(quick),
        ..ChildConfig::new(&server, topic, "victim")
    };
    let victim = job.start();
    publish_after_group_exists(&server, &streams, topic, 1);
    job.wait_for_calls(1);

    let seen = Seen::default();
    let all = seen.clone();
    let held = Arc::new(AtomicBool::new(true));
    let hold = Arc::clone(&held);
    let builder = worker(&streams, topic)
        .lease_ttl(quick)
        .lease_renew(quick / 6);
    let sibling = builder.handler(move |m: &Message<'_>| {
        all.push(body_text(m));
        while hold.load(SeqCst) {
            thread::sleep(ms(2));
        }
        Ok(())
    });
    let _sibling = sibling.start().unwrap();
    publish(&streams, topic, 1..2);
    seen.wait_for(1);

    thread::sleep(ms(2200)); // Long enough for the reclaimer to stop claiming for this lane.
    victim.kill();
    thread::sleep(quick + ms(1500));
    held.store(false, SeqCst);
    let begun = Instant::now();
    assert_eq!(seen.wait_for(2), ["1", "0"]);

    // Must not wait for the idle scan, which runs every 30 s.
    assert!(begun.elapsed() < RECLAIM_LIMIT, "{:?}", begun.elapsed());
    assert_drained(&server, topic, 1);
}

/// A stopping member calls no handler, so the jobs that it claimed would wait for its exit.
fn stopping_member_claims_no_jobs(mode: Mode) {
    const CLAIM_ROUNDS: Duration = Duration::from_secs(3);

    let server = server();
    let topic = &*unique_topic();
    let key = stream_key(topic, 0);
    let streams = open_as_pod(&server, topic, 1, "stopping");
    let seen = Seen::default();
    let all = seen.clone();
    let may_return = Switch::default();
    let is_released = may_return.clone();
    let builder = mode.builder(&streams, topic).shutdown_timeout(HOUR);
    let builder = builder.claim_idle(SECOND).claim_interval(SHORT);
    let builder = mode.set_handler(builder, move |m| {
        all.push("called");
        wait_until("the stop", || m.is_interrupted());
        all.push("cancelled");
        wait_until("the release of the call", || is_released.is_on());
        Ok(())
    });
    let consumer = builder.start().unwrap();
    publish(&streams, topic, 0..1);
    seen.wait_for(1);

    let pending = thread::scope(|scope| {
        scope.spawn(|| consumer.stop());
        seen.wait_for(2);

        // A dead member, and another client that exceeds `claim_idle`.
        add_pending_for(&server, &key, "gone#0a1b2c3d", 1..2);
        add_pending_for(&server, &key, "tool", 2..3);
        thread::sleep(CLAIM_ROUNDS);

        let pending = pending_entries(&server, &key);
        may_return.turn_on();
        pending
    });
    let owners: Vec<_> = pending[1..].iter().map(|entry| &entry.owner).collect();
    assert_eq!(owners, ["gone#0a1b2c3d", "tool"]);
}
in_modes!(stopping_member_claims_no_jobs: work_queue, batch_queue, pool);

#[test]
fn reclaim_works_for_every_transport_and_queue_mode() {
    let server = server();
    let cases = [
        ("killed-tcp-work", server.tcp_url(), false),
        ("killed-unix-work", server.url(), false),
        ("killed-tcp-leased", server.tcp_url(), true),
        ("killed-unix-leased", server.url(), true),
    ];
    let victims = cases.each_ref().map(|(topic, url, leased)| {
        publish(&open(url, topic, 1), topic, 0..50);
        let job = ChildConfig {
            ttl: Some(TTL),
            url: url.clone(),
            leased: *leased,
            batched: true,
            ..ChildConfig::new(&server, topic, "victim")
        };
        (job.start(), job)
    });
    for (victim, job) in victims {
        job.wait_for_calls(1);
        assert_eq!(
            pending_count(&server, &stream_key(&job.topic, 0)),
            16,
            "{job:?}"
        );
        victim.kill();
    }

    let rest = cases.each_ref().map(|(topic, url, leased)| {
        let settings = settings(url, topic, 1).instance_name("other");
        let streams = Streams::open(settings).unwrap();
        let seen = Seen::default();
        let builder = member(&streams, topic).delivery(if *leased {
            Delivery::LeasedQueue
        } else {
            Delivery::WorkQueue
        });
        let consumer = recording(builder, &seen).start().unwrap();
        (topic, seen, consumer)
    });
    let begun = Instant::now();
    for (topic, seen, consumer) in rest {
        let mut all = seen.wait_for(50);
        if topic.ends_with("work") {
            all = sort_numeric(all); // Work queues are unordered.
        }
        assert_eq!(all, numbers(0..50), "{topic}");
        assert!(
            begun.elapsed() < TTL + RECLAIM_LIMIT,
            "{topic}: {:?}",
            begun.elapsed()
        );
        assert_drained(&server, topic, 1);
        let _ = consumer.stop();
    }
}

/// Crashes count as deliveries, not as failed attempts.
#[test]
fn crashes_do_not_consume_retries() {
    let server = server();
    let topic = "killed-innocent";
    let streams = open_as_pod(&server, topic, 1, "fixed");
    publish(&streams, topic, 0..1);

    let job = ChildConfig {
        retries: Some(3),
        ..ChildConfig::new(&server, topic, "fixed")
    };
    for n in 1..=4 {
        let process = job.start();
        job.wait_for_calls(n);
        process.kill();
    }

    let attempts: Vec<_> = job
        .begun()
        .into_iter()
        .map(|(_, attempt)| attempt)
        .collect();
    assert_eq!(attempts, [1, 2, 3, 4]);
    let key = stream_key(topic, 0);
    assert_eq!(
        pending_entries(&server, &key)[0].deliveries,
        4,
        "the server counts deliveries"
    );
    assert_eq!(read_dead_letters(&streams, topic).len(), 0);

    // All three retries are still available.
    let seen = Seen::default();
    let all = seen.clone();
    let builder = member(&streams, topic)
        .on_error(OnError::Retry)
        .retries(3)
        .retry_backoff(SHORT)
        .retry_backoff_max(SHORT);
    let consumer = builder.handler(move |m: &Message<'_>| {
        all.push(m.attempt());
        Err("no such account".into())
    });
    let _consumer = consumer.start().unwrap();

    wait_until("a dead letter", || {
        read_dead_letters(&streams, topic).len() == 1
    });
    assert_drained(&server, topic, 1);
    assert_eq!(seen.all(), [5, 6, 7, 8]);
    let letter = &read_dead_letters(&streams, topic)[0];
    assert_eq!(letter.reason, Some(DeadLetterReason::Retries));
    assert_eq!((letter.attempts, letter.deliveries), (3, 8));
}
