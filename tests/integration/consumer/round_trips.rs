//! The requests of a consumer beside its reads: at its start, and for gap checks and lag samples.

use streamlane::{
    config::{AckDelete, Commit, StartFrom, TopicSettings},
    consumer::{ConsumerBuilder, Gap, GapCause},
    testing::PrivateServer,
    *,
};

use crate::support::{
    cluster::single_node_cluster_with, harness::StubResponse, round_trips::RoundTrips, *,
};

const TOPIC: &str = "trips";

type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Layout {
    Plain,
    Spread,
    Existing,
}

/// Creates the topic on a new server, and connects through a relay.
fn open_counted(layout: Layout, partitions: u32) -> (PrivateServer, RoundTrips, Streams) {
    let topic = TopicSettings::default();
    let (server, topic) = match layout {
        Layout::Plain => (server(), topic.partitions(partitions)),
        Layout::Spread => {
            let topic = topic.partitions(partitions).co_locate_partitions(false);
            (
                single_node_cluster_with(&["enable-debug-command yes"]),
                topic,
            )
        }
        Layout::Existing => {
            let keys = (0..partitions).map(|p| format!("existing:{p}"));
            (server(), topic.stream_keys(keys))
        }
    };

    let relay = RoundTrips::to(&server);
    if layout == Layout::Spread {
        let port = relay.url().rsplit(':').next().unwrap();
        run_command(&server, &["CONFIG", "SET", "cluster-announce-port", port]);
        wait_until("the node to announce the relay", || {
            let nodes = command_text(&server, &["CLUSTER", "NODES"]);
            nodes.contains(&format!(":{port}@"))
        });
    }

    let settings = Settings::default().url(relay.url());
    let streams = Streams::open(settings.with_topic(TOPIC, topic.clone())).unwrap();
    if layout != Layout::Existing {
        streams.admin().create(TOPIC, topic).unwrap();
    }
    (server, relay, streams)
}

#[test]
fn start_takes_no_round_trip_per_partition() {
    const PARTITIONS: u32 = 24;
    // A busy machine can make the relay count a long pipeline twice.
    const MAX_ROUND_TRIPS: usize = 20;

    let from_now: Configure = |b| b.start_from(StartFrom::Now);
    let from_date: Configure = |b| b.start_from(StartFrom::Timestamp(std::time::UNIX_EPOCH + HOUR));
    let deleting: Configure = |b| b.ack_delete(AckDelete::Immediate);
    let rows: [(Mode, Layout, Configure, usize); 12] = [
        (Mode::ORDERED, Layout::Plain, |b| b, 0),
        (Mode::ORDERED, Layout::Plain, from_now, 0),
        (Mode::ORDERED, Layout::Spread, |b| b, 0),
        (Mode::ORDERED, Layout::Existing, from_date, 5),
        (Mode::TRANSACTIONAL, Layout::Plain, |b| b, 0),
        (Mode::LIVE, Layout::Plain, |b| b, 0),
        (Mode::LIVE, Layout::Plain, from_now, 0),
        (Mode::WORK_QUEUE, Layout::Plain, |b| b, 0),
        (Mode::WORK_QUEUE, Layout::Plain, deleting, 15),
        (Mode::WORK_QUEUE, Layout::Spread, |b| b, 0),
        (Mode::WORK_QUEUE, Layout::Existing, |b| b, 5),
        (Mode::LEASED_QUEUE, Layout::Plain, from_now, 0),
    ];

    let mut excessive = Vec::new();
    for (row, (mode, layout, configure, extra)) in rows.into_iter().enumerate() {
        let (_server, relay, streams) = open_counted(layout, PARTITIONS);
        for consumer in ["new", "known"] {
            let builder = configure(mode.builder(&streams, TOPIC).block_timeout(LONG_BLOCK));
            let before = relay.of("streams-admin").len();
            let _running = mode.set_handler(builder, |_| Ok(())).start().unwrap();

            let trips = relay.of("streams-admin").len() - before;
            eprintln!("row {row}, {consumer} consumer: {trips} round trips");
            if !(1..=MAX_ROUND_TRIPS + extra).contains(&trips) {
                excessive.push((row, consumer, trips));
            }
        }
    }
    assert_eq!(excessive, []);
}

#[test]
fn checks_of_a_running_lane_share_the_round_trip_of_a_read() {
    let rows: [(Mode, Layout, Configure); 6] = [
        (Mode::ORDERED, Layout::Plain, |b| b),
        (Mode::ORDERED, Layout::Plain, |b| b.commit(Commit::Batch)),
        (Mode::ORDERED, Layout::Spread, |b| b),
        (Mode::KEYED, Layout::Plain, |b| b),
        (Mode::TRANSACTIONAL, Layout::Plain, |b| b),
        (Mode::LIVE, Layout::Plain, |b| b),
    ];

    let run = |(mode, layout, configure): (Mode, Layout, Configure)| {
        let (_server, relay, streams) = open_counted(layout, 1);
        let builder = configure(mode.builder(&streams, TOPIC));
        let builder = builder.read_timeout(WAIT_TIMEOUT);
        let consumer = mode.set_handler(builder, |_| Ok(())).start().unwrap();
        wait_until_running(&consumer);

        // The first check of a connection precedes its first read.
        let mut checks = Vec::new();
        wait_up_to(6 * WAIT_TIMEOUT, "two checks", || {
            publish_to(&streams, TOPIC, 0, &["x"]);
            let trips = relay.of("streams-rd").into_iter();
            checks = trips.skip_while(|t| !t.contains("XREAD")).collect();
            let words = ["PTTL", "INFO", "0:stream", "0:position"];
            checks.retain(|t| words.iter().any(|word| t.contains(word)));
            checks.iter().filter(|t| t.contains("PTTL")).count() >= 2
        });

        for check in &checks {
            assert!(check.contains("XREAD"), "{mode:?} {layout:?}: {check}");
            assert!(check.contains("replication"), "{mode:?}: {check}");
        }
        let has_checkpoint = checks.iter().any(|t| t.contains("0:position"));
        assert_eq!(has_checkpoint, layout == Layout::Spread);
    };
    std::thread::scope(|s| {
        for row in rows {
            s.spawn(move || run(row));
        }
    });
}

/// A successor trusts the checkpoint after a failover, so a position from before it must not be stored unchecked.
#[test]
fn checkpoint_waits_for_a_check_after_the_replication_id_changes() {
    let (server, relay, streams) = open_counted(Layout::Spread, 1);
    let gate = HandlerGate::default();
    let entry = gate.clone();
    let builder = Mode::ORDERED.builder(&streams, TOPIC).block_timeout(SHORT);
    let _consumer = builder.handler(move |m| entry.enter(m)).start().unwrap();
    let id = publish_to(&streams, TOPIC, 0, &["x"])[0].to_string();
    gate.wait_for(0);

    run_command(&server, &["DEBUG", "CHANGE-REPL-ID"]);
    gate.open();
    let key = format!("re:p:{{re:s:{TOPIC}:0}}:c:meta");
    wait_until("the checkpoint", || {
        command_text(&server, &["HGET", &key, "0:position"]) == id
    });
    wait_until("its own round trip", || {
        let mut trips = relay.of("streams-rd").into_iter();
        trips.any(|t| t.contains("0:position") && t.contains(&id) && !t.contains("PTTL"))
    });
}

/// The stream looks the same before and after, except for its counters.
#[test]
fn entry_that_is_trimmed_unread_from_an_empty_stream_is_reported() {
    let server = server();
    let streams = open(&server.url(), TOPIC, 1);
    let key = stream_key(TOPIC, 0);
    let gaps = Seen::<Gap>::default();
    let sink = gaps.clone();
    let builder = Mode::ORDERED.builder(&streams, TOPIC).block_timeout(SHORT);
    let builder = builder.on_gap(move |gap| sink.push(gap.clone()));
    let seen = Seen::default();
    let _consumer = recording(builder, &seen).start().unwrap();
    publish_to(&streams, TOPIC, 0, &["x"]);
    seen.wait_for(1);

    for count in 1..=2 {
        run_command(&server, &["XADD", &key, "MAXLEN", "0", "*", "b", "lost"]);
        let gap = &gaps.wait_for(count)[count - 1];
        assert_eq!((gap.cause, gap.lost), (GapCause::Removed, Some(1)));
    }
}

#[test]
fn check_takes_effect_while_its_read_is_blocked() {
    let server = server();
    let key = stream_key(TOPIC, 0);
    run_command(&server, &["XADD", &key, "500-0", "b", "old", "t", "T"]);

    // The stream is replaced just after one check. The read that is sent with the next check never ends.
    let mut checks = 0;
    let mut has_blocked = false;
    let proxy = proxy::intercepting_proxy(&server, move |args, client| {
        if proxy::is_command(args, "PTTL") && args[1] == key.as_bytes() {
            checks += 1;
            if checks == 2 {
                client.command(&["DEL", &key]).unwrap();
                let add = ["XADD", &key, "100-0", "b", "new", "t", "T"];
                client.command(&add).unwrap();
            }
        }

        let is_read = proxy::is_command(args, "XREAD") && args.contains(&key.clone().into());
        let blocks = is_read && checks == 3 && !has_blocked;
        has_blocked |= blocks;
        blocks.then_some(StubResponse::Nothing)
    });

    let streams = open(&proxy.url(), TOPIC, 1);
    let seen = Seen::default();
    let builder = Mode::ORDERED.builder(&streams, TOPIC);
    let builder = builder.read_timeout(HOUR / 10);
    let _consumer = recording(builder, &seen).start().unwrap();
    wait_up_to(6 * WAIT_TIMEOUT, "the new stream", || seen.len() >= 2);
    assert_eq!(seen.all(), ["old", "new"]);
}

/// `XINFO STREAM` copies two messages, even inside a script. The replaced stream has the length of the original.
#[test]
fn idle_lane_copies_no_messages_until_its_stream_changes() {
    let rows = [Mode::ORDERED, Mode::LIVE, Mode::TRANSACTIONAL];
    let run = |mode: Mode| {
        let server = server();
        let topic = TopicSettings::default()
            .partitions(1)
            .max_len(100)
            .retention(HOUR);
        let settings = Settings::default().url(server.url());
        let settings = settings.with_topic(TOPIC, topic.background_trim_interval(SECOND));
        let streams = Streams::open(settings.sample_interval(SAMPLE_INTERVAL)).unwrap();
        let key = stream_key(TOPIC, 0);
        let tail = publish_to(&streams, TOPIC, 0, &["0", "1"])[1];
        let gaps = Seen::<Gap>::default();
        let sink = gaps.clone();
        let builder = mode.builder(&streams, TOPIC);
        let builder = builder.on_gap(move |gap| sink.push(gap.clone()));
        let consumer = mode.set_handler(builder, |_| Ok(())).start().unwrap();
        wait_until("the messages", || {
            consumer.partitions().iter().any(|p| p.handled == 2)
        });

        wait_up_to(2 * WAIT_TIMEOUT, "checks without XINFO STREAM", || {
            let counts = || ["pttl", "xinfo|stream", "xrevrange"].map(|c| call_count(&server, c));
            let [checks, copies @ ..] = counts();
            let s = fresh_sample(&streams, TOPIC, 0);
            assert_eq!((s.stream_length, s.tail), (Some(2), Some(tail)), "{s:?}");
            let [later_checks, later_copies @ ..] = counts();
            later_checks > checks && later_copies == copies
        });

        // These IDs are below the cursor, but within the age limit.
        let [first, last, next] = [1, 2, 3].map(|seq| format!("{}-{seq}", tail.ms() - 600_000));
        let replace = "redis.call('DEL', KEYS[1]) \
                       for _, id in ipairs(ARGV) do redis.call('XADD', KEYS[1], id, 'b', id, 't', 'T', 'k', '') end";
        run_command(&server, &["EVAL", replace, "1", &key, &first, &last]);
        assert_eq!(gaps.wait_for(1)[0].cause, GapCause::Recreated);
        wait_until("the new stream to be read and sampled", || {
            let s = &consumer.partitions()[0];
            s.handled == 4 && s.tail == last.parse().ok()
        });

        // The sampler finds the backlog of a lane that does not read, also if the length stays the same.
        consumer.pause();
        wait_for_state(&consumer, 0, consumer::LaneState::Paused);
        let add = ["XADD", &key, "MAXLEN", "2", &next, "b", "x", "t", "T"];
        run_command(&server, &add);
        wait_until("the backlog to be sampled", || {
            let s = &consumer.partitions()[0];
            s.tail == next.parse().ok() && s.lag_entries == Some(1)
        });
    };
    std::thread::scope(|s| {
        for row in rows {
            s.spawn(move || run(row));
        }
    });
}
