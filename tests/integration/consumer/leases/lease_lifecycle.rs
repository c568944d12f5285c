//! Leased assignment combined with topic growth, resets, slow networks and standby members.

use std::{
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    admin::reset::ResetTo,
    config::StartFrom,
    consumer::{ConsumerBuilder, LaneState, LeaseState},
    health::Status,
    testing::{Direction, Fault, Relay},
    *,
};

use crate::support::{leases::*, *};

#[test]
fn new_partitions_are_balanced_and_read_from_start() {
    let server = server();
    let start = |pod: &str| {
        let settings = settings(&server.url(), "added", 4).topic_refresh(ms(100));
        let streams = Streams::open(settings.instance_name(pod)).unwrap();
        let builder = rare_renewals(streams.consumer("added").name("c"));
        let seen = Seen::default();
        let all = seen.clone();
        let consumer = builder.handler(move |m: &Message<'_>| {
            let body = String::from_utf8_lossy(m.body()).into_owned();
            all.push((m.partition(), body));
            Ok(())
        });

        Member {
            consumer: consumer.start().unwrap(),
            streams,
            seen,
        }
    };

    let a = start("a");
    let b = start("b");
    wait_until("the rebalance", || {
        a.lanes().len() == 2 && b.lanes().len() == 2
    });
    let before = [a.lanes(), b.lanes()];

    // Publish to the new partitions before any member has discovered them.
    grow_topic(&server, "added", 8);
    fill(&server, "added", &["0", "1"]);
    wait_until_balanced(&[&a, &b]);
    wait_until("all messages to be processed", || {
        a.seen.len() + b.seen.len() >= 16
    });

    for (m, before) in [&a, &b].iter().zip(before) {
        for p in before {
            assert_eq!(m.connects(p), Some(1), "existing lanes must not restart");
        }
    }

    let _ = b.consumer.stop();
    wait_until_balanced(&[&a]);
    fill(&server, "added", &["2"]);
    wait_until("all messages to be processed", || {
        a.seen.len() + b.seen.len() >= 24
    });

    let mut all = [a.seen.all(), b.seen.all()].concat();
    all.sort();
    let n = all.len();
    all.dedup();
    assert_eq!((n, all.len()), (24, 24), "each message is processed once");
}

/// Makes renewals too rare to trigger anything during the test.
fn rare_renewals(builder: ConsumerBuilder) -> ConsumerBuilder {
    let builder = builder.lease_ttl(Duration::from_mins(5));
    builder.lease_renew(Duration::from_mins(1))
}

#[test]
fn rebalance_does_not_wait_for_next_renewal() {
    let server = server();
    // No timer of the settings ends during the test.
    let without_timers = |builder| {
        let builder = rare_renewals(builder).shutdown_timeout(TOO_LONG);
        builder.block_timeout(NEVER).commit_interval(NEVER)
    };
    let a = join_as(&server.url(), "a", "seldom", without_timers);
    wait_until_running(&a.consumer);

    let b = join_as(&server.url(), "b", "seldom", without_timers);
    wait_until_balanced(&[&a, &b]);

    // Half of the messages wait for the takeover.
    b.consumer.pause();
    fill(&server, "seldom", &["0"]);
    thread::scope(|s| {
        s.spawn(|| b.consumer.stop());
        wait_until_balanced(&[&a]);
        a.seen.wait_for(8);
    });
}

#[test]
fn partitions_are_not_kept_free_for_an_instance_that_is_stopping() {
    let server = server();
    let url = server.url();
    let topic = &*unique_topic();
    let has_started = Switch::default();
    let is_released = Switch::default();
    let handler = {
        let has_started = has_started.clone();
        let is_released = is_released.clone();
        move |_: &Message<'_>| {
            has_started.turn_on();
            testing::eventually(3 * WAIT_TIMEOUT, || is_released.is_on());
            Ok(())
        }
    };

    let (_streams, builder) = member_builder(&url, "slow", topic);
    let builder = rare_renewals(builder).shutdown_timeout(3 * WAIT_TIMEOUT);
    let slow = builder.handler(handler).start().unwrap();
    let [quick, survivor] = ["quick", "survivor"].map(|p| join_as(&url, p, topic, rare_renewals));
    wait_until("the rebalance", || {
        let counts = [&slow, &quick.consumer, &survivor.consumer].map(|c| c.owned().len());
        sorted(counts.into()) == [2, 3, 3]
    });
    publish_to(&survivor.streams, topic, slow.owned()[0], &["slow"]);
    wait_until("the call", || has_started.is_on());

    thread::scope(|s| {
        s.spawn(|| slow.stop());
        wait_until("the stop to begin", || {
            let lanes = slow.partitions();
            lanes.iter().any(|p| p.state == LaneState::Stopped)
        });

        let freed = quick.consumer.owned();
        let _ = quick.consumer.stop();
        let has_moved = testing::eventually(WAIT_TIMEOUT, || {
            freed.iter().all(|p| survivor.consumer.owned().contains(p))
        });
        is_released.turn_on();
        assert!(has_moved, "{}", survivor.consumer.ownership());
    });
    wait_until_balanced(&[&survivor]);
}

/// The unreachable member still considers its leases valid, so a takeover would create two owners.
#[test]
fn deleted_leases_of_unreachable_member_are_not_taken_early() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let long = |b: ConsumerBuilder| b.lease_ttl(ms(7000));
    let a = join_as(&server.url(), "a", "late-loss", long);
    let b = join_as(&relay.url(), "b", "late-loss", long);
    wait_until_balanced(&[&a, &b]);
    wait_until_running(&a.consumer);
    wait_until_running(&b.consumer);

    let before = (a.lanes(), b.lanes());
    relay.fault(Direction::Requests, Fault::BlackHole);
    server
        .command(&["DEL", "re:o:{late-loss}:c", "re:e:{late-loss}:c"])
        .unwrap();

    // Allow several renewals and polls.
    thread::sleep(ms(2500));
    assert_eq!(
        lease_fields(&server, "late-loss").len(),
        5,
        "four leases and one heartbeat"
    );
    assert_eq!((a.lanes(), b.lanes()), before);

    relay.heal();
    wait_until("all leases", || {
        lease_fields(&server, "late-loss").len() == 10
    });
    assert_eq!((a.lanes(), b.lanes()), before);
    assert_eq!(logged(&["late-loss", "event=partition_lost"]), [""; 0]);
}

/// The local lease deadline must count from sending the renewal, not from its reply.
#[test]
fn slow_renewal_reply_does_not_extend_local_lease() {
    const HASH: &str = "re:o:{slowly}:c";

    let server = server();
    let relay = Relay::to(&server).unwrap();
    fill_backlog(&server, "slowly", 20);
    let calls = Seen::default();
    let cancellations = Seen::default();
    let expired = Switch::default();
    let started = calls.clone();
    let results = cancellations.clone();
    let is_expired = expired.clone();
    let (_streams, builder) = member_builder(&relay.url(), "slow", "slowly");

    // The TTL must cover three delayed replies: two renewals and a poll between them.
    // Each lane stays in the first call of its batch until the lease has expired on the server.
    let builder = builder.lease_ttl(ms(3500)).handler(move |m| {
        started.push(());
        wait_until("either expiry", || m.is_interrupted() || is_expired.is_on());
        results.push(m.is_interrupted().then(Instant::now));
        wait_until("the expiry on the server", || is_expired.is_on());
        Ok(())
    });
    let consumer = builder.start().unwrap();
    calls.wait_for(8);
    relay.fault(Direction::Replies, Fault::Delay(ms(700)));

    // Allow some delayed renewals.
    thread::sleep(ms(4000));
    assert_eq!(consumer.ownership().lease_state, LeaseState::Held);

    relay.fault(Direction::Requests, Fault::BlackHole);
    let has_ended = || {
        let end = server.command(&["ZSCORE", "re:e:{slowly}:c", "0"]).unwrap();
        let Ok(end) = end.text().parse::<f64>() else {
            return server.command(&["HEXISTS", HASH, "0"]).unwrap().int() == Some(0);
        };
        let now = server.command(&["TIME"]).unwrap();
        let [seconds, micros] = [0, 1].map(|i| now.items()[i].text().parse::<f64>().unwrap());
        end <= seconds * 1e3 + micros / 1e3
    };

    let mut last_held = Instant::now();
    let mut checked = Instant::now();
    wait_until("the leases to expire on the server", || {
        last_held = std::mem::replace(&mut checked, Instant::now());
        has_ended()
    });

    expired.turn_on();
    for cancelled in cancellations.wait_for(8) {
        let early = last_held
            .saturating_duration_since(cancelled.expect("the local lease should expire first"));
        assert!(early < ms(500), "cancelled {early:?} before the expiry");
    }

    wait_until("the lanes to stop", || consumer.partitions().is_empty());
    assert_eq!(
        calls.len(),
        8,
        "handler calls started after the leases expired"
    );
}

#[test]
fn reset_is_applied_only_by_partition_owner() {
    let server = server();
    let url = server.url();
    let a = join(&url, "a", "onereset");
    let b = join(&url, "b", "onereset");
    wait_until_balanced(&[&a, &b]);

    fill(&server, "onereset", &["0", "1"]);
    wait_until("all messages to be processed", || {
        a.seen.len() == 8 && b.seen.len() == 8
    });

    let p = b.lanes()[0];
    let admin = open(&url, "onereset", 8).admin();
    let reset = admin.reset("onereset", "c", ResetTo::Start);
    reset.partition(p).repeat().force().apply().unwrap();
    b.seen.wait_for(10);

    thread::sleep(2 * RENEW);
    assert_eq!((a.seen.len(), b.seen.len()), (8, 10));
    let found = format!("event=reset_found topic=onereset consumer=c partition={p}");
    assert_eq!(warned(&found).len(), 1);
    assert_eq!(
        warned("event=reset_found topic=onereset consumer=c").len(),
        1
    );
}

#[test]
fn standby_member_is_healthy_and_takes_over() {
    struct Pod {
        consumer: Consumer,
        seen: Seen<String>,
        streams: Streams,
    }

    let server = server();
    let start = |pod: &str| {
        let streams =
            Streams::open(settings(&server.url(), "spare", 1).instance_name(pod)).unwrap();
        let builder = streams
            .consumer("spare")
            .name("c")
            .lease_ttl(TTL)
            .lease_renew(RENEW);
        let seen = Seen::default();
        let consumer = recording(builder, &seen).start().unwrap();
        Pod {
            consumer,
            seen,
            streams,
        }
    };

    assert_eq!(owner_and_standby("spare"), ["a", "b"]);
    let a = start("a");
    let b = start("b");
    wait_until("both members in the ownership map", || {
        b.consumer.ownership().members.len() == 2 && b.consumer.ownership().is_fully_assigned()
    });
    assert!(b.consumer.owned().is_empty());

    thread::sleep(3 * RENEW);
    for m in [&a, &b] {
        let health = m.streams.health();
        assert_eq!(health.status, Status::Healthy, "{health}");
    }
    assert_eq!(warned("topic=spare consumer=c"), [""; 0]);
    let line = [
        "INFO",
        "topic=spare consumer=c",
        "b(",
        "owns partitions [] of 1, epoch ",
        "full map: 0->a(",
    ];
    assert_eq!(
        logged(&line).len(),
        1,
        "an unchanged assignment is logged once"
    );

    let _ = a.consumer.stop();
    publish(&b.streams, "spare", 0..1);
    b.seen.wait_for(1);
    assert_eq!(
        logged(&[
            "INFO",
            "topic=spare consumer=c",
            "b(",
            "owns partitions [0] of 1"
        ])
        .len(),
        1
    );
}

#[test]
fn trimmed_messages_and_partial_drain_are_logged() {
    let server = server();
    fill(&server, "about", &["0", "1", "2"]);
    let trim = ["XTRIM", "re:s:{about}:3", "MAXLEN", "1"];
    server.command(&trim).unwrap();
    let a = join_as(&server.url(), "a", "about", |b| {
        b.start_from(StartFrom::Beginning)
    });
    wait_until("all that is there", || a.seen.len() == 22);
    let begins = ["WARN", "topic=about partition=3 consumer=c count=2"];
    wait_until("the log line", || logged(&begins).len() == 1);
    let all = logged(&["event=trimmed_before_start topic=about "]);
    assert_eq!(all.len(), 1, "{all:?}");

    // Limit this member so that it drains only part of the topic.
    let b = join_as(&server.url(), "b", "about", |b| b.max_partitions(1));
    wait_until("the rebalance", || {
        b.owned_count() == 1 && a.owned_count() == 7
    });

    b.consumer.drain(WAIT_TIMEOUT).unwrap();
    let drained = [
        "INFO",
        "topic=about consumer=c",
        "drained 1 of 8 partitions",
    ];
    assert_eq!(logged(&drained).len(), 1);
    wait_until("the takeover of all partitions", || a.owned_count() == 8);

    a.consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(
        logged(&["topic=about consumer=c", "drained"]).len(),
        1,
        "a complete drain is not logged"
    );
}

#[test]
fn regained_partition_reports_no_loss_before_its_position_is_loaded() {
    let configs: [fn(ConsumerBuilder) -> ConsumerBuilder; 3] = [
        |b| b,
        |b| b.commit(config::Commit::Message),
        |b| b.concurrency(2),
    ];
    for configure in configs {
        let server = server();
        let topic = &*unique_topic();
        let relay = Relay::to(&server).unwrap();
        let settings = settings(&relay.url(), topic, 8).sample_interval(SECOND);
        let streams = Streams::open(settings.instance_name("a")).unwrap();
        let seen = Seen::default();
        let builder = configure(streams.consumer(topic).name("c"));
        let a = recording(builder, &seen).start().unwrap();
        let wait_for_samples = || {
            wait_until("a sample of each partition", || {
                a.partitions().iter().filter(|p| p.sample_is_fresh).count() == 8
            });
        };
        fill(&server, topic, &["0"]);
        seen.wait_for(8);
        wait_for_samples();

        let b = join_as(&server.url(), "b", topic, rare_renewals);
        wait_until("the rebalance", || b.owned_count() == 4);
        fill(&server, topic, &["1", "2"]);
        b.seen.wait_for(8);
        for p in b.lanes() {
            run_command(&server, &["XTRIM", &stream_key(topic, p), "MAXLEN", "1"]);
        }

        // The new lanes cannot load their positions, while sampling continues.
        relay.fault_new(Direction::Replies, Fault::BlackHole);
        let _ = b.consumer.stop();
        wait_for_samples();
        let missing: u64 = a.partitions().iter().map(|p| p.missing).sum();
        relay.heal();
        assert_eq!(missing, 0);
        assert_eq!(
            logged(&[&format!("unread_trimmed topic={topic} ")]),
            [""; 0]
        );
    }
}
