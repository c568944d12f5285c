//! Topics that keep their unprocessed messages, and reject publishes when the backlog is full.

use std::{thread, time::Instant};

use streamlane::{
    config::{Commit, StartFrom, TopicSettings, Trim, WhenFull},
    health::{Cause, Status},
    metrics::Value,
    publisher::DeliveryTime,
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{
    harness::{PrivateCluster, StubResponse},
    proxy::{has_arg, intercepting_proxy},
    retention::*,
    *,
};

const LIMIT: u64 = 100;

/// A topic with one consumer, `c`, whose progress the test controls.
struct Fixture {
    server: PrivateServer,
    streams: Streams,
    topic: String,
    publisher: Publisher,
}

impl Fixture {
    fn new(of_topic: TopicSettings) -> Self {
        let fixture = Self::without_consumer(of_topic);
        let registry = format!("re:c:{{{}}}", fixture.topic);
        run_command(&fixture.server, &["HSET", &registry, "c", "positions"]);
        fixture
    }

    fn without_consumer(of_topic: TopicSettings) -> Self {
        let server = server();
        let topic = unique_topic();
        let streams = open_fast(&server.url(), &topic, of_topic);
        Self {
            publisher: streams.publisher(&topic).unwrap(),
            server,
            streams,
            topic,
        }
    }

    fn shared(self) -> Self {
        self.streams.admin().share(&self.topic).unwrap();
        self
    }

    fn publish(&self, partition: u32, body: &str) -> Result<StreamId> {
        self.publisher
            .send(&Record::new("T", body).partition(partition))
            .map(StreamId::from)
    }

    /// Publishes one batch to partition 0.
    fn send_batch(&self, n: u64, body: &str) -> Result<Vec<StreamId>> {
        let batch = vec![Record::new("T", body).partition(0); n as usize];
        self.publisher
            .send_batch(&batch)
            .into_iter()
            .map(|ack| Ok(ack?.id))
            .collect()
    }

    /// Publishes to partition 0 until it is full, and returns the stored IDs and the error.
    fn fill(&self, body: &str) -> (Vec<StreamId>, Error) {
        let mut ids = Vec::new();
        loop {
            match self.publish(0, body) {
                Ok(id) => ids.push(id),
                Err(e) if e.kind() == ErrorKind::TopicFull => return (ids, e),
                Err(e) => panic!("{e}"),
            }
            assert!(ids.len() < 5000, "the backlog is not limited");
        }
    }

    /// Fills partition 0 after a commit has made room for at least `room` messages, and returns their number.
    ///
    /// A measurement from before the commit can end after a later one, and then rejects messages again for a moment.
    fn refill(&self, body: &str, room: usize) -> usize {
        let mut stored = 0;
        wait_until("the room to be used", || {
            stored += self.fill(body).0.len();
            stored >= room
        });
        stored
    }

    fn commit(&self, consumer: &str, id: StreamId) {
        let key = format!("re:p:{{{}}}:{consumer}", self.topic);
        let stream = stream_key(&self.topic, 0);
        let id = id.to_string();
        let script = "redis.call('HSET', KEYS[1], 0, ARGV[1])
            local count = #redis.call('XRANGE', KEYS[2], '-', ARGV[1])
            return redis.call('HSET', KEYS[1] .. ':meta', '0:ordinal', ARGV[1] .. ' ' .. count)";
        run_command(&self.server, &["EVAL", script, "2", &key, &stream, &id]);
    }

    fn len(&self) -> u64 {
        stream_len(&self.server, &self.topic, 0).cast_unsigned()
    }

    /// Waits until the background work has had several chances to trim.
    fn wait_for_refreshes(&self) {
        let start = call_count(&self.server, "hmget");
        wait_until("refreshes", || {
            call_count(&self.server, "hmget") >= start + 4
        });
    }
}

fn open_fast(url: &str, topic: &str, of_topic: TopicSettings) -> Streams {
    let settings = Settings::default().url(url).topic_refresh(SHORT);
    Streams::open(settings.with_topic(topic, of_topic)).unwrap()
}

fn limited() -> TopicSettings {
    TopicSettings::default().partitions(2).max_backlog(LIMIT)
}

/// A publish that is in flight during a measurement is not counted.
#[track_caller]
fn assert_near(stored: usize, limit: u64) {
    assert!((limit..=limit + 2).contains(&(stored as u64)), "{stored}");
}

#[test]
fn default_settings_keep_the_messages_of_a_stopped_consumer() {
    let server = server();
    let seen = Seen::default();
    let streams = Streams::connect(server.url()).unwrap();
    let start = || {
        recording(streams.consumer("kept").name("c"), &seen)
            .start()
            .unwrap()
    };
    drop(start());
    publish_batch(&streams, "kept", 0..50_000);
    drop(streams);

    let streams = Streams::connect(server.url()).unwrap();
    let _consumer = recording(streams.consumer("kept").name("c"), &seen)
        .start()
        .unwrap();
    assert_eq!(seen.wait_for(50_000), numbers(0..50_000));
}

#[test]
fn only_processed_messages_are_trimmed() {
    for (trim, slack) in [(Trim::Exact, 0), (Trim::Approx, 100)] {
        let fixture = Fixture::new(
            TopicSettings::default()
                .partitions(1)
                .max_len(50)
                .trim(trim),
        )
        .shared();
        let ids = fixture.send_batch(1000, "x").unwrap();
        let stream = stream_key(&fixture.topic, 0);

        // A RedisEvents consumer, and a group with a pending message.
        fixture.commit("foreign", ids[600]);
        run_command(
            &fixture.server,
            &["XGROUP", "CREATE", &stream, "g", &ids[299].to_string()],
        );
        run_command(
            &fixture.server,
            &[
                "XREADGROUP",
                "GROUP",
                "g",
                "m",
                "COUNT",
                "1",
                "STREAMS",
                &stream,
                ">",
            ],
        );

        run_command(&fixture.server, &["XGROUP", "SETID", &stream, "g", "$"]);
        let untracked = fixture
            .streams
            .consumer(&fixture.topic)
            .name("live")
            .commit(Commit::Never)
            .start_from(StartFrom::Now);
        drop(recording(untracked, &Seen::default()).start().unwrap());

        let expect = |kept: u64| {
            // The last processed message may remain.
            wait_until("trimmed", || fixture.len() <= kept + 1 + slack);
            fixture.wait_for_refreshes();
            assert!(
                fixture.len() >= kept,
                "{} of {kept} with {trim:?}",
                fixture.len()
            );
        };
        expect(1000);
        thread::sleep(2 * SECOND); // An earlier scan may have missed the foreign consumer.
        fixture.commit("c", ids[999]);
        expect(700);
        run_command(
            &fixture.server,
            &["XACK", &stream, "g", &ids[300].to_string()],
        );
        expect(400);
        fixture.commit("foreign", ids[999]);
        expect(50);
    }
}

#[test]
fn unprocessed_messages_do_not_expire() {
    for has_consumer in [false, true] {
        let server = server();
        let topic = unique_topic();
        add_expired_topic(&server, &topic, 100);
        if has_consumer {
            set_position(&server, &topic, "c", 9);
        }

        let of_topic = retention_settings(HOUR)
            .max_len(10)
            .when_full(WhenFull::Reject);
        let streams = open_with_topic(&server.url(), &topic, of_topic);
        streams.admin().share(&topic).unwrap(); // The consumer has not registered.
        let _trimmer = streams.publisher(&topic).unwrap();

        let kept = if has_consumer { 91 } else { 100 };
        let length = || stream_len(&server, &topic, 0);
        wait_for_trim("processed messages to expire", || length() <= kept);
        sleep_trim_intervals();
        assert_eq!(length(), kept);
    }
}

#[test]
fn every_blocking_call_is_rejected_until_a_commit_makes_room() {
    let fixture = Fixture::new(limited());
    let (ids, e) = fixture.fill("x");
    assert_near(ids.len(), LIMIT);
    assert!(e.is_retryable() && e.outcome() == Outcome::NotApplied);

    for part in [
        "slowest consumer is c;",
        "backlog limit",
        "streamlane status",
    ] {
        assert!(e.to_string().contains(part), "{e}");
    }

    let apis = publish_apis(&fixture.streams, &fixture.topic);
    let to = |partition| TestMessage {
        key: "k",
        body: "x",
        partition: Some(partition),
    };
    for (name, publish) in apis.iter().filter(|(name, _)| *name != "buffered") {
        let keys = command_int(&fixture.server, &["DBSIZE"]);
        assert_publish_fails(publish(to(0)), ErrorKind::TopicFull, Outcome::NotApplied);
        assert_eq!(command_int(&fixture.server, &["DBSIZE"]), keys, "{name}");
        publish(to(1)).unwrap();
    }

    let dedicated = fixture.publisher.dedicated();
    let published = dedicated.send(&Record::new("T", "x").partition(0));
    assert_publish_fails(published, ErrorKind::TopicFull, Outcome::NotApplied);
    assert_eq!(fixture.len(), ids.len() as u64);

    fixture.commit("c", ids[49]);
    wait_up_to(SECOND + SCHEDULING_SLACK, "room", || {
        fixture.publish(0, "x").is_ok()
    });
    let more = fixture.refill("x", 40);
    assert_near(more + 1 + ids.len() - 50, LIMIT);
}

#[test]
fn topic_without_consumers_recommends_dropping() {
    let fixture = Fixture::without_consumer(limited().max_len(10));
    let (ids, e) = fixture.fill("x");
    assert!(
        e.to_string().contains("no consumer stores its progress"),
        "{e}"
    );
    fixture.wait_for_refreshes();
    assert_eq!(fixture.len(), ids.len() as u64);

    let alter = fixture
        .streams
        .admin()
        .alter(&fixture.topic)
        .when_full(WhenFull::DropOldest);
    assert_eq!(alter.apply().unwrap_err().kind(), ErrorKind::Argument);

    alter.discard().apply().unwrap();
    // The discarded messages make room before the publisher has read the new limits.
    fixture.wait_for_refreshes();
    wait_until("the publisher follows", || fixture.publish(0, "x").is_ok());
    fixture.send_batch(1000, "x").unwrap();
    assert!(fixture.len() <= 110);
}

#[test]
fn any_room_admits_a_whole_batch_or_transaction() {
    let fixture = Fixture::new(limited());
    fixture.send_batch(LIMIT - 1, "x").unwrap();
    let ids = fixture.send_batch(2000, "x").unwrap();
    assert_eq!(
        fixture.send_batch(1, "x").unwrap_err().kind(),
        ErrorKind::TopicFull
    );

    fixture.commit("c", ids[ids.len() - LIMIT as usize]);
    let outbox = fixture.streams.outbox(&fixture.topic).unwrap();
    let commit = || {
        let publish = |_| Record::new("T", "x").partition(0);
        (0..500)
            .map(publish)
            .fold(outbox.transaction(), |t, record| t.send(&record))
            .commit()
    };
    wait_until("room", || commit().is_ok());
    assert_eq!(commit().unwrap_err().kind(), ErrorKind::TopicFull);
    assert_eq!(fixture.len(), LIMIT - 1 + 2500);
}

#[test]
fn processed_messages_do_not_count() {
    const BYTES: u64 = 1 << 20;

    let large = "x".repeat(4096);
    // The limit is reached by count or by size, after a short or a long run of processed messages.
    for (max_backlog, body, expected) in [(1000, "x", 1000), (1 << 30, &*large, BYTES / 4096)] {
        for (history, old_body) in [(50, "x"), (3000, "x"), (600, &*large)] {
            let of_topic = limited().max_backlog(max_backlog).max_backlog_bytes(BYTES);
            let fixture = Fixture::new(of_topic.max_len(100_000));
            fixture.commit(
                "c",
                *fixture
                    .send_batch(history, old_body)
                    .unwrap()
                    .last()
                    .unwrap(),
            );
            wait_until("room", || fixture.publish(0, body).is_ok());

            let mut ids = fixture.send_batch(expected / 2, body).unwrap();
            let (rest, _) = fixture.fill(body);
            ids.extend(rest);

            // The server rounds each allocation up.
            let range = expected * 2 / 3..=expected + 2;
            assert!(
                range.contains(&(ids.len() as u64)),
                "{} after {history}",
                ids.len()
            );

            fixture.commit("c", ids[99]);
            wait_until("room", || fixture.publish(0, body).is_ok());
            let more = fixture.refill(body, 95);
            assert!(range.contains(&((ids.len() - 100 + more) as u64)), "{more}");
            assert_eq!(fixture.len(), history + (ids.len() + more + 2) as u64);
            assert!(fixture.streams.admin().backlogs(&fixture.topic).unwrap()[0].is_full());
        }
    }
}

#[test]
fn size_limit_holds_for_mixed_sizes() {
    let fixture = Fixture::new(
        TopicSettings::default()
            .partitions(1)
            .max_backlog_bytes(4 << 20),
    );
    fixture.send_batch(5000, "x").unwrap();
    let (ids, _) = fixture.fill(&"x".repeat(100_000));
    let stored = ids.len();
    assert!((30..=44).contains(&stored), "{stored}");
}

#[test]
fn small_messages_do_not_hide_earlier_large_ones() {
    let fixture = Fixture::new(limited().max_backlog(100_000).max_backlog_bytes(4 << 20));
    fixture.commit("c", fixture.send_batch(100, "x").unwrap()[99]);
    let large = "x".repeat(100_000);
    let bodies = [vec![&*large; 50], vec!["x"; 200]].concat();
    let record = |body| Record::new("T", body).partition(0);
    let batch: Vec<_> = bodies.into_iter().map(record).collect();
    assert!(
        fixture
            .publisher
            .send_batch(&batch)
            .iter()
            .all(Result::is_ok)
    );

    let other = Streams::connect(fixture.server.url()).unwrap();
    let publisher = other.publisher(&fixture.topic).unwrap();
    let published = publisher.send(&Record::new("T", "x").partition(0));
    assert_publish_fails(published, ErrorKind::TopicFull, Outcome::NotApplied);
}

#[test]
fn process_that_exits_before_its_first_refresh_publishes_and_trims() {
    for is_registered in [false, true] {
        let server = server();
        let of_topic = limited().partitions(1).max_len(10).trim(Trim::Exact);
        connect_admin(&server).create("t", of_topic).unwrap();
        add_old_entries(&server, "t", 0..LIMIT);
        set_position(&server, "t", "c", LIMIT - 21);
        if is_registered {
            run_command(&server, &["HSET", "re:c:{t}", "c", "positions"]);
        } else {
            connect_admin(&server).share("t").unwrap();
        }

        let streams = Streams::connect(server.url()).unwrap();
        let publisher = streams.publisher("t").unwrap();
        if is_registered {
            publisher.publish("k", "T", "x").unwrap();
        } else {
            // The partition is full until the background scan has found its consumer.
            wait_until("the scan", || publisher.publish("k", "T", "x").is_ok());
        }

        drop((publisher, streams));
        assert_eq!(stream_len(&server, "t", 0), 22, "{is_registered}");
    }
}

#[test]
fn one_scan_serves_all_topics_and_protects_other_processes() {
    let server = server();
    let topics: Vec<_> = (0..20).map(|n| format!("scanned{n}")).collect();
    let of_topic = || {
        TopicSettings::default()
            .partitions(1)
            .max_len(10)
            .trim(Trim::Exact)
    };
    for topic in &topics {
        connect_admin(&server).create(topic, of_topic()).unwrap();
        connect_admin(&server).share(topic).unwrap();
        add_old_entries(&server, topic, 0..LIMIT);
        set_position(&server, topic, "foreign", LIMIT - 21);
    }

    let publish_all = || {
        let streams = open_fast(&server.url(), "unused", of_topic());
        let open = |topic| streams.publisher(topic).unwrap();
        let all: Vec<_> = topics.iter().map(open).collect();
        for publisher in &all {
            publisher.publish("k", "T", "x").unwrap();
        }
        all
    };

    let wait_for_length = |n| {
        wait_until("the trim", || {
            topics.iter().all(|t| stream_len(&server, t, 0) == n)
        });
    };

    let started = Instant::now();
    let publishers = publish_all();
    wait_for_length(22);
    assert!(call_count(&server, "scan") <= 1 + started.elapsed().as_secs());
    drop(publishers);

    run_command(&server, &["ACL", "SETUSER", "default", "-scan"]);
    for topic in &topics {
        set_position(&server, topic, "foreign", LIMIT - 16);
    }

    let _publishers = publish_all();
    wait_for_length(18);
    wait_for_log(&["event=consumer_scan_failed", "+scan"]);
}

#[test]
fn foreign_consumer_that_stores_no_position_holds_nothing_back() {
    let fixture = Fixture::new(
        TopicSettings::default()
            .partitions(1)
            .max_len(10)
            .trim(Trim::Exact),
    )
    .shared();
    let key = |kind| format!("re:{kind}:{{{}}}", fixture.topic);
    run_command(
        &fixture.server,
        &["HSET", &format!("{}:peer", key("o")), "0", "pod"],
    );
    fixture.commit("c", fixture.send_batch(100, "x").unwrap()[99]);

    wait_until("the discovery", || {
        command_int(&fixture.server, &["HEXISTS", &key("c"), "peer"]) == 1
    });
    fixture.wait_for_refreshes();
    assert_eq!(
        fixture.len(),
        100,
        "the consumer may still store a position"
    );

    // Move the time of its discovery back.
    run_command(&fixture.server, &["HINCRBY", &key("c"), "peer", "-30000"]);
    wait_until("the trim", || fixture.len() == 10);
}

#[test]
fn measuring_does_not_grow_with_the_backlog() {
    let fixture = Fixture::new(limited().max_backlog(30_000).max_len(100_000));
    fixture.commit("c", fixture.send_batch(60_000, "x").unwrap()[19_999]);
    let other = Streams::connect(fixture.server.url()).unwrap();
    let before = call_count(&fixture.server, "xrange");
    assert_eq!(
        other.admin().backlogs(&fixture.topic).unwrap()[0].messages,
        40_000
    );

    let published = other
        .publisher(&fixture.topic)
        .unwrap()
        .send(&Record::new("T", "x").partition(0));
    assert_publish_fails(published, ErrorKind::TopicFull, Outcome::NotApplied);
    assert!(call_count(&fixture.server, "xrange") - before < 500);
}

#[test]
fn consumer_scan_completes_when_nothing_is_left_to_trim() {
    let fixture = Fixture::new(TopicSettings::default().partitions(1).max_len(1)).shared();
    // A scan takes about 23 calls in two steps.
    let populate = "for i = 1, 11000 do redis.call('SET', 'other' .. i, '') end";
    run_command(&fixture.server, &["EVAL", populate, "0"]);

    // A consumer that starts at a future date is always caught up.
    fixture.commit("c", StreamId::new(2 * PAST_MS, 0).before());

    // The result of the first scan expires during the delay.
    for delay in [SOON, 7 * SECOND] {
        thread::sleep(delay);
        let start = call_count(&fixture.server, "scan");
        fixture.send_batch(2, "x").unwrap();
        wait_until("a whole scan", || {
            call_count(&fixture.server, "scan") > start + 20
        });
    }
}

#[test]
fn buffered_messages_wait_in_order_while_other_partitions_continue() {
    let fixture = Fixture::new(limited());
    let (ids, _) = fixture.fill("x");
    let mut buffered = fixture.streams.buffered(&fixture.topic).unwrap();
    for body in numbers(0..50) {
        for partition in [0, 1] {
            buffered
                .enqueue(&Record::new("T", &body).partition(partition))
                .unwrap();
        }
    }

    wait_until("partition 1", || {
        stream_len(&fixture.server, &fixture.topic, 1) == 50
    });
    let report = buffered.flush(SECOND / 2);
    assert_eq!((report.queued, report.refused), (50, 0));
    assert_eq!(report.error.unwrap().kind(), ErrorKind::TopicFull);

    fixture.commit("c", ids[ids.len() - 1]);
    assert_eq!(buffered.flush(SECOND + SCHEDULING_SLACK).stored, 50);
    assert_eq!(
        stored_bodies(&fixture.server, &fixture.topic, 0)[ids.len()..],
        numbers(0..50)
    );

    fixture.fill("x");
    buffered
        .enqueue(&Record::new("T", "last").partition(0))
        .unwrap();
    assert_eq!(buffered.close(SECOND / 2).undelivered.len(), 1);
}

#[test]
fn due_messages_stay_scheduled_while_other_partitions_continue() {
    let fixture = Fixture::new(limited().max_backlog(300));
    let ids = fixture.send_batch(300, "x").unwrap();

    // A measurement that overlaps the batch can grant a little more credit.
    let full = (300..400)
        .find(|_| fixture.send_batch(1, "x").is_err())
        .unwrap();
    let schedule = |partition, body: &str| {
        let message = Record::new("T", body).partition(partition);
        fixture
            .publisher
            .schedule(&message, DeliveryTime::After(SOON))
            .unwrap();
    };

    // More than one call of the script reads.
    for body in numbers(0..250) {
        schedule(0, &body);
    }

    schedule(1, "other");
    wait_until("partition 1", || {
        stream_len(&fixture.server, &fixture.topic, 1) == 1
    });
    assert_eq!(fixture.len(), full);

    fixture.commit("c", ids[299]);
    wait_up_to(SECOND + SCHEDULING_SLACK, "resumed", || {
        fixture.len() > full
    });
    wait_until("all", || fixture.len() == full + 250);
    assert_eq!(
        stored_bodies(&fixture.server, &fixture.topic, 0)[usize::try_from(full).unwrap()..],
        numbers(0..250)
    );
}

#[test]
fn many_waiting_due_messages_do_not_starve_other_partitions() {
    let server = server();
    let topic = unique_topic();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_topic(&relay.url(), &topic, limited().max_backlog(1));
    let publisher = streams.publisher(&topic).unwrap();
    let message = |partition| Record::new("T", "x").partition(partition);
    publisher.send(&message(0)).unwrap();
    wait_until("full", || publisher.send(&message(0)).is_err());

    for partition in [vec![0; 1200], vec![1]].concat() {
        publisher
            .schedule(&message(partition), DeliveryTime::After(HOUR))
            .unwrap();
    }

    // Skipping 1200 messages now takes longer than the interval at which they are checked again.
    relay.fault(Direction::Replies, Fault::Delay(SHORT));
    let queue = format!("re:dl:{{{topic}}}");
    let all_due = ["ZUNIONSTORE", &queue, "1", &queue, "WEIGHTS", "0.5"];
    run_command(&server, &all_due);
    wait_up_to(TRIM_TIMEOUT, "partition 1", || {
        stream_len(&server, &topic, 1) == 1
    });
}

#[test]
fn polled_batch_exempts_its_thread_until_it_is_dropped_on_any_thread() {
    let fixture = Fixture::new(limited().partitions(1));
    fixture.fill("x");
    let mut consumer = fixture
        .streams
        .consumer(&fixture.topic)
        .name("c")
        .start_polling()
        .unwrap();
    let batch = consumer.poll(WAIT_TIMEOUT).unwrap().unwrap();
    let buffered = fixture.streams.buffered(&fixture.topic).unwrap();
    buffered.enqueue(&Record::new("T", "x")).unwrap();
    let unsent = buffered.close(RECOVERY_LIMIT).undelivered.len();

    thread::scope(|s| s.spawn(|| drop(batch)).join().unwrap());
    let rejection = fixture.publish(0, "x").err().map(|e| e.kind());
    assert_eq!((unsent, rejection), (0, Some(ErrorKind::TopicFull)));
}

in_modes!(handler_publishes_to_its_own_full_topic: ordered, ordered_batch, work_queue, pool, leased_queue, polling);

fn handler_publishes_to_its_own_full_topic(mode: Mode) {
    let fixture = Fixture::without_consumer(limited().partitions(1).max_backlog(5));
    fixture.send_batch(10, "first").unwrap();

    // Another client of the same process.
    let other = open_fast(
        &fixture.server.url(),
        &fixture.topic,
        TopicSettings::default(),
    );
    let publisher = other.publisher(&fixture.topic).unwrap();
    let buffered = other.buffered(&fixture.topic).unwrap();
    let seen = Seen::default();
    let record = seen.clone();

    let handler = move |m: &Message<'_>| -> HandlerResult {
        if m.body() == b"first" {
            publisher.publish("", "T", "blocking")?;
            let mut buffered = buffered.clone();
            buffered.enqueue(&Record::new("T", "buffered"))?;
            assert!(buffered.flush(WAIT_TIMEOUT).error.is_none());
        }
        record.push(body_text(m));
        Ok(())
    };

    let builder = mode.configure(fixture.streams.consumer(&fixture.topic));
    if mode.is_polled {
        let mut consumer = builder.start_polling().unwrap();
        wait_until("all messages", || {
            if let Some(batch) = consumer.poll(SOON).unwrap() {
                batch.each(&handler);
            }
            seen.len() >= 30
        });
    } else {
        let _consumer = mode.set_handler(builder, handler).start().unwrap();
        seen.wait_for(30);
    }
    assert_eq!(fixture.len(), 30);
}

#[test]
fn recorded_choice_decides() {
    use WhenFull::{DropOldest, Reject};

    // The creator's setting, or `None` for RedisEvents; the setting of a later process; whether it keeps messages.
    for (created, later, keeps) in [
        (Some(None), None, true),
        (Some(None), Some(DropOldest), true),
        (Some(Some(DropOldest)), None, false),
        (Some(Some(DropOldest)), Some(Reject), false),
        (None, None, false),
        (None, Some(Reject), true),
    ] {
        let server = server();
        let topic = unique_topic();
        let with = |when_full| {
            let mut of_topic = TopicSettings::default().partitions(1).max_len(10);
            of_topic.when_full = when_full;
            of_topic
        };
        match created {
            Some(choice) => assert!(connect_admin(&server).create(&topic, with(choice)).unwrap()),
            None => add_old_topic(&server, &topic, 0),
        }
        add_old_entries(&server, &topic, 0..1);

        let streams = open_fast(&server.url(), &topic, with(later));
        let publisher = streams.publisher(&topic).unwrap();
        publisher.publish("k", "T", "x").unwrap();

        // The process restores the choice, or its absence.
        let meta = format!("re:m:{{{topic}}}");
        run_command(&server, &["DEL", &meta]);
        wait_until("restored", || {
            command_int(&server, &["HEXISTS", &meta, "partitions"]) == 1
        });

        publish_batch(
            &open_fast(&server.url(), &topic, with(None)),
            &topic,
            0..1000,
        );
        assert_eq!(
            stream_len(&server, &topic, 0) > 1000,
            keeps,
            "{created:?} {later:?}"
        );
    }
}

#[test]
fn lowering_a_limit_deletes_only_processed_messages() {
    let fixture = Fixture::new(TopicSettings::default().partitions(1));
    let ids = fixture.send_batch(1000, "x").unwrap();
    fixture.commit("c", ids[399]);
    let alter = fixture
        .streams
        .admin()
        .alter(&fixture.topic)
        .max_len(10)
        .max_backlog(10);
    let preview = alter.preview().unwrap();
    assert_eq!((preview.deleted, preview.unprocessed), (400, 0));

    alter.apply().unwrap();
    assert_eq!(fixture.len(), 600);
    wait_until("the publisher follows", || fixture.publish(0, "x").is_err());
}

#[test]
fn deleting_a_consumer_counts_unread_and_processed_messages() {
    let fixture = Fixture::new(TopicSettings::default().partitions(1).max_len(1000));
    let ids = fixture.send_batch(100, "x").unwrap();
    let delete = fixture.streams.admin().delete_consumer(&fixture.topic, "c");
    fixture.commit("c", ids[39]);
    let e = delete.apply().unwrap_err().to_string();
    assert!(
        e.contains("discard 60 unread") && e.contains("repeat 40 processed"),
        "{e}"
    );

    delete.clone().discard().apply().unwrap_err();
    let delete = delete.repeat();
    delete.apply().unwrap_err();
    fixture.commit("c", ids[99]);
    delete.apply().unwrap();
}

#[test]
fn health_and_metrics_warn_before_the_backlog_is_full() {
    let fixture = Fixture::new(limited());
    let used = || {
        let mut used = None;
        fixture.streams.metrics().visit(&mut |sample| {
            if let ("streams.backlog.used", Value::Gauge(percent)) =
                (sample.instrument.name, &sample.value)
            {
                used.get_or_insert(*percent);
            }
        });
        used
    };

    let ids = fixture.send_batch(79, "x").unwrap();
    wait_until("79%", || used() == Some(79.0));
    assert_eq!(fixture.streams.health().status, Status::Healthy);

    fixture.publish(0, "x").unwrap();
    wait_until("degraded", || fixture.streams.health().cause == Cause::Full);
    wait_for_log(&[
        "event=backlog_high",
        &fixture.topic,
        "slowest consumer is c;",
    ]);

    fixture.fill("x");
    let health = fixture.streams.health();
    assert_eq!(
        (health.status, health.cause),
        (Status::Unhealthy, Cause::Full)
    );

    fixture.commit("c", ids[78]);
    wait_until("healthy", || {
        fixture.streams.health().status == Status::Healthy
    });
}

#[test]
fn trimming_frees_a_server_that_is_out_of_memory() {
    let fixture = Fixture::new(TopicSettings::default().partitions(1).max_len(10));
    let ids = fixture.send_batch(2000, &"x".repeat(4096)).unwrap();
    run_command(&fixture.server, &["CONFIG", "SET", "maxmemory", "6mb"]);
    assert!(fixture.publish(0, "x").unwrap_err().is_retryable());

    fixture
        .streams
        .admin()
        .alter(&fixture.topic)
        .max_len(5)
        .apply()
        .unwrap();

    let consumer = recording(
        fixture.streams.consumer(&fixture.topic).name("c"),
        &Seen::default(),
    );
    let _consumer = consumer.start().unwrap();
    wait_until("memory is free", || fixture.publish(0, "x").is_ok());
    assert!(fixture.len() < ids.len() as u64);
}

#[test]
fn spread_topic_limits_and_trims_each_partition() {
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let seen = Seen::default();
    let of_topic = limited().partitions(6).max_len(1).trim(Trim::Exact);
    let streams = open_fast(
        &cluster.url(),
        "spread",
        of_topic.co_locate_partitions(false),
    );

    let publisher = streams.publisher("spread").unwrap();
    let publish = |p| publisher.send(&Record::new("T", "x").partition(p));
    let mut stored = 0;
    for partition in 0..6 {
        let mut accepted = 0;
        while accepted < 200 {
            let result = publish(partition);
            if result.is_err() {
                break;
            }
            accepted += 1;
        }
        assert_near(accepted, LIMIT);
        stored += accepted;
    }

    let _consumer = recording(streams.consumer("spread").name("c"), &seen)
        .start()
        .unwrap();
    seen.wait_for(stored);
    wait_until("trimmed", || {
        streams
            .admin()
            .describe("spread")
            .unwrap()
            .unwrap()
            .entries()
            == 6
    });
    for p in 0..6 {
        wait_until("room", || publish(p).is_ok());
    }
}

#[test]
fn all_messages_count_as_unprocessed_while_the_positions_are_unreadable() {
    const PROCESSED: u64 = LIMIT - 10;

    // An error that does not end by itself is returned at once.
    for (code, limit) in [("TRYAGAIN", LIMIT), ("NOPERM", PROCESSED)] {
        let server = server();
        let of_topic = limited().partitions(1).max_len(1).trim(Trim::Exact);
        connect_admin(&server)
            .create("t", of_topic.clone())
            .unwrap();
        add_old_entries(&server, "t", 0..PROCESSED);
        run_command(&server, &["HSET", "re:c:{t}", "c", "positions"]);
        set_position(&server, "t", "c", PROCESSED - 1);

        let readable = Switch::default();
        let switch = readable.clone();
        let proxy = intercepting_proxy(&server, move |args, _| {
            let fails = !switch.is_on() && has_arg(args, &positions_key("t"));
            fails.then(|| StubResponse::Bytes(format!("-{code} unreadable\r\n").into()))
        });
        let streams = open_fast(&proxy.url(), "t", of_topic);
        let publisher = streams.publisher("t").unwrap();
        let publish = || publisher.publish("k", "T", "x");

        let e = (0..LIMIT).find_map(|_| publish().err()).unwrap();
        assert_ne!(e.kind(), ErrorKind::TopicFull, "{e}");
        assert!(e.to_string().contains("unreadable"), "{e}");
        assert_near(entries(&server, "t", 0).len(), limit);

        readable.turn_on();
        wait_until("room", || publish().is_ok());
        wait_until("the trim", || entries(&server, "t", 0)[0].0 != old_id(0));
    }
}
