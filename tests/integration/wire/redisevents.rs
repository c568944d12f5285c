//! Sharing a topic with `RedisEvents` services, which are simulated with plain commands.

use std::{
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    admin::reset::ResetTo,
    config::{AckDelete, Delivery, StartFrom, TopicSettings, Trim},
    testing::{PrivateServer, Reply, eventually},
    *,
};

use crate::support::*;

const PEER_ID: &str = "1b3a45ca-59c5-d080-8e1c-02429c2efc50";

/// Runs a command in which `@` stands for the topic's hash tag.
fn run(server: &PrivateServer, topic: &str, command: &str) -> Reply {
    let command = command.replace('@', &format!("{{{topic}}}"));
    server
        .command(&command.split(' ').collect::<Vec<_>>())
        .unwrap()
}

/// Appends the entries `1-1` to `1-10` to partition 0.
fn fill(server: &PrivateServer, topic: &str) {
    for n in 1..=10 {
        run(server, topic, &format!("XADD re:s:@:0 1-{n} b x t T"));
    }
}

/// Creates the topic with the client's settings, and marks it as shared.
fn share(streams: &Streams, topic: &str) {
    streams.publisher(topic).unwrap();
    streams.admin().share(topic).unwrap();
}

#[track_caller]
fn expect_warning(text: &str) {
    wait_until(text, || !warned(text).is_empty());
}

/// Runs the cases in parallel on one server, each with its own topic.
fn for_each<T: Send>(
    name: &str,
    cases: impl IntoIterator<Item = T>,
    test: impl Fn(&PrivateServer, &str, T) + Sync,
) {
    let server = &server();
    let test = &test;
    thread::scope(|scope| {
        for (i, case) in cases.into_iter().enumerate() {
            let topic = format!("{name}-{i}");
            let thread = thread::Builder::new().name(topic.clone());
            thread
                .spawn_scoped(scope, move || test(server, &topic, case))
                .unwrap();
        }
    });
}

/// Writes a field of a foreign member to the ownership hash of consumer `c`, valid for the whole test.
fn foreign_lease(server: &PrivateServer, topic: &str, field: &str) {
    run(
        server,
        topic,
        &format!("ZADD re:e:@:c 99999999999999 {field}"),
    );
    run(
        server,
        topic,
        &format!("HSET re:o:@:c {field} {PEER_ID}|peer"),
    );

    // Older servers have no HEXPIRE and use the sorted set.
    let _ = server.command(&[
        "HEXPIRE",
        &format!("re:o:{{{topic}}}:c"),
        "600",
        "FIELDS",
        "1",
        field,
    ]);
}

#[test]
fn ack_delete_keeps_entries_that_a_foreign_consumer_has_not_read() {
    use AckDelete::{AllGroups, Immediate};
    use Delivery::{LeasedQueue, WorkQueue};

    // How the foreign consumer appears, and how it commits the first four entries. Its name has a combining mark.
    let position = ["HSET re:p:@:सेवा 0 0-0", "HSET re:p:@:सेवा 0 1-4"];
    let lease = ["HSET re:o:@:सेवा 0 pod", position[1]];
    let group = [
        "XGROUP CREATE re:s:@:0 सेवा 0",
        "XGROUP SETID re:s:@:0 सेवा 1-4",
    ];
    let cases = [
        (WorkQueue, AllGroups, position, true),
        (LeasedQueue, AllGroups, position, false),
        (WorkQueue, AllGroups, lease, false),
        (WorkQueue, Immediate, position, true),
        (LeasedQueue, Immediate, lease, true),
        (LeasedQueue, Immediate, position, false),
        (WorkQueue, Immediate, group, false),
    ];
    for_each("peer-ack", cases, |server, topic, case| {
        let (delivery, policy, [appear, commit], before_start) = case;
        let streams = open(&server.url(), topic, 1);
        share(&streams, topic);
        let seen = Seen::default();
        if before_start {
            run(server, topic, appear);
            fill(server, topic);
        }

        let builder = worker(&streams, topic)
            .delivery(delivery)
            .ack_delete(policy);
        let _consumer = recording(builder, &seen).start().unwrap();

        if !before_start {
            run(server, topic, appear);
            if policy == Immediate {
                expect_warning(&format!(
                    "event=ack_delete_deferred topic={topic} consumer=c other=सेवा)"
                ));
            }
            fill(server, topic);
        }

        seen.wait_for(10);
        assert!(!eventually(Duration::from_secs(2), || stream_len(
            server, topic, 0
        ) < 10));

        run(server, topic, commit);
        wait_until("committed entries to be deleted", || {
            stream_len(server, topic, 0) == 6
        });

        streams
            .admin()
            .delete_consumer(topic, "सेवा")
            .discard()
            .repeat()
            .force()
            .apply()
            .unwrap();
        wait_until("all entries to be deleted", || {
            stream_len(server, topic, 0) == 0
        });
    });
}

#[test]
fn ack_delete_and_listings_work_without_scan() {
    let server = server();
    let topic = "peer-no-scan";
    run(&server, topic, "ACL SETUSER default -scan");
    fill(&server, topic);
    let streams = open(&server.url(), topic, 1);
    share(&streams, topic);
    let seen = Seen::default();
    let builder = worker(&streams, topic).ack_delete(AckDelete::AllGroups);
    let _consumer = recording(builder, &seen).start().unwrap();
    wait_until("deletion", || stream_len(&server, topic, 0) == 0);

    expect_warning("event=consumer_scan_failed");
    assert_eq!(streams.admin().consumers(topic).unwrap().len(), 1);
    expect_warning("event=consumer_scan_failed topic=peer-no-scan");
}

#[test]
fn retention_keeps_entries_for_a_foreign_consumer_that_starts_later() {
    let server = server();
    let topic = "peer-retention";
    let second = Duration::from_secs(1);
    let limits = TopicSettings::default()
        .partitions(1)
        .max_len(1000)
        .trim(Trim::Exact);
    let limits = limits.retention(second).background_trim_interval(second);
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.with_topic(topic, limits)).unwrap();
    share(&streams, topic);
    run(&server, topic, "XADD re:s:@:0 0-1 b x t T");

    let _consumer = recording(worker(&streams, topic), &Seen::default())
        .start()
        .unwrap();
    wait_until("the first sweep", || stream_len(&server, topic, 0) == 0);

    // A sweep relies on a scan from the last 900 ms, so let the first scan become outdated.
    run(&server, topic, "HSET re:p:@:peer 0 1-4");
    thread::sleep(second);

    // The entries have already expired, so no sweep may run between them.
    let add_entries =
        "for n = 1, 10 do redis.call('XADD', KEYS[1], '1-' .. n, 'b', 'x', 't', 'T') end";
    run_command(&server, &["EVAL", add_entries, "1", &stream_key(topic, 0)]);
    wait_until("another sweep", || stream_len(&server, topic, 0) <= 7);
    assert_eq!(stream_len(&server, topic, 0), 7);
}

#[test]
fn streams_beyond_the_recorded_count_are_read() {
    let modes = [
        Delivery::Ordered,
        Delivery::WorkQueue,
        Delivery::LeasedQueue,
    ];
    for_each("peer-outbox", modes, |server, topic, delivery| {
        let seen = Seen::default();
        let start = |settings: Settings| {
            let streams = Streams::open(settings).unwrap();
            let builder = streams
                .consumer(topic)
                .name("c")
                .delivery(delivery)
                .start_from(StartFrom::Now);
            (streams.admin(), recording(builder, &seen).start().unwrap())
        };

        let unset = Settings::default().url(server.url());
        let (_, consumer) = start(unset.topic_refresh(SHORT));
        for (n, partition) in [(1, 3), (2, 2)] {
            run(
                server,
                topic,
                &format!("XADD re:s:@:{partition} * b {partition} t T"),
            );
            seen.wait_for(n);
        }

        expect_warning(&format!(
            "event=unrecorded_partitions topic={topic} recorded=2 streams=4"
        ));
        consumer.drain(WAIT_TIMEOUT).unwrap();
        drop(consumer);

        run(server, topic, "XADD re:s:@:5 * b 5 t T");
        let (admin, consumer) = start(settings(&server.url(), topic, 2));
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.all(), ["3", "2", "5"]);
        assert_eq!(admin.progress(topic, "c").unwrap().partitions.len(), 6);
        let reset = admin.reset(topic, "c", ResetTo::Id(StreamId::MIN)).repeat();
        assert_eq!(reset.preview().unwrap().partitions.len(), 6);
        let recorded = || run(server, topic, "HGET re:m:@ partitions").text();
        assert_eq!(recorded(), "2");

        admin.grow(topic, 6).apply().unwrap();
        assert_eq!(recorded(), "6");
    });
}

#[test]
fn in_flight_entries_are_refreshed_before_a_foreign_member_would_claim_them() {
    for_each(
        "peer-idle",
        [Delivery::WorkQueue, Delivery::LeasedQueue],
        |server, topic, delivery| {
            let streams = open(&server.url(), topic, 1);
            fill(server, topic);
            let builder = streams.consumer(topic).name("c").delivery(delivery);
            let slow = builder.batch_handler(|batch| {
                while batch.check_cancelled().is_ok() {
                    thread::sleep(SHORT);
                }
                Ok(())
            });
            let _consumer = slow.start().unwrap();

            let idle = || {
                thread::sleep(SHORT);
                run(server, topic, "XPENDING re:s:@:0 c IDLE 3000 - + 10")
                    .items()
                    .len()
            };
            wait_until("the entries to become idle", || idle() == 10);
            wait_until("a refresh", || idle() == 0);
            assert_eq!(pending_count(server, &stream_key(topic, 0)), 10);
        },
    );
}

#[test]
fn a_partition_released_by_a_live_foreign_member_is_taken_after_a_grace_period() {
    let grace = Duration::from_secs(2);
    let cases = [
        (Delivery::Ordered, false),
        (Delivery::Ordered, true),
        (Delivery::LeasedQueue, false),
    ];
    for_each(
        "peer-grace",
        cases,
        |server, topic, (delivery, before_start)| {
            let streams = open(&server.url(), topic, 2);
            let seen = Seen::default();
            publish_to(&streams, topic, 1, &["x"]);
            for field in [&format!("i:{PEER_ID}"), "0", "1"] {
                foreign_lease(server, topic, field);
            }

            let release = || {
                let now = Instant::now();
                run(server, topic, "HDEL re:o:@:c 1");
                now
            };
            let released = if before_start { Some(release()) } else { None };
            let builder = streams.consumer(topic).name("c").delivery(delivery);
            let _consumer = recording(builder.shutdown_timeout(grace), &seen)
                .start()
                .unwrap();
            let released = released.unwrap_or_else(release);
            seen.wait_for(1);
            assert!(released.elapsed() >= grace);
        },
    );
}

#[test]
fn a_released_partition_waits_for_a_foreign_member_that_renews_slowly() {
    let server = server();
    let topic = "peer-share";
    let streams = open(&server.url(), topic, 2);
    let builder = streams
        .consumer(topic)
        .name("c")
        .lease_renew(SHORT)
        .shutdown_timeout(3 * WAIT_TIMEOUT);
    let _consumer = recording(builder, &Seen::default()).start().unwrap();
    let is_owned = || run(&server, topic, "HEXISTS re:o:@:c 1") == Reply::Int(1);
    foreign_lease(&server, topic, &format!("i:{PEER_ID}"));
    wait_until("the release", || !is_owned());
    assert!(!eventually(20 * SHORT, is_owned));

    foreign_lease(&server, topic, "1");
    streams.admin().grow(topic, 3).apply().unwrap();
    expect_warning("event=grow_with_foreign_members topic=peer-share members=c/peer");

    // A member that shuts down has finished its batch, so there is no grace period.
    run(&server, topic, &format!("HDEL re:o:@:c 1 i:{PEER_ID}"));
    wait_until("the takeover", is_owned);
}

#[test]
fn a_redisevents_work_queue_configuration_runs_with_warnings() {
    let server = server();
    let topic = "peer-settings";
    let json = r#"{"Consumers": [{"Topic": "peer-settings", "Consumer": "c", "UseConsumerGroup": true,
        "Persist": "None", "Backpressure": {"Capacity": 8},
        "Instances": {"Mode": "Static", "Count": 4, "Index": 3}}]}"#;
    let settings = Settings::import_redis_events_with(json, []).unwrap();
    let streams = Streams::open(settings.url(server.url())).unwrap();
    let seen = Seen::default();
    let consumer = recording(streams.consumer(topic), &seen).start().unwrap();
    fill(&server, topic);
    consumer.drain(WAIT_TIMEOUT).unwrap();

    assert_eq!(
        (seen.len(), pending_count(&server, &stream_key(topic, 0))),
        (10, 0)
    );

    for key in ["Persist", "Instances:Mode", "Backpressure:Capacity"] {
        let warning = format!("Streams:Consumers:0:{key} has no effect");
        assert_eq!(warned(&warning).len(), 1, "{key}");
    }
}
