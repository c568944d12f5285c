//! Shared connections, idle load and batch trimming.

use std::{thread, time::Instant};

use streamlane::{
    config::{TopicSettings, Trim},
    publisher::DeliveryTime,
    testing::{PrivateServer, Reply},
    *,
};

use crate::support::{
    harness::{PrivateCluster, Stub, StubResponse},
    *,
};

/// Publishes to each of the topics `t0`, `t1` and so on, alone and in a batch.
fn publishers(streams: &Streams, count: u32) -> Vec<Publisher> {
    let open = |n| {
        let publisher = streams.publisher(format!("t{n}")).unwrap();
        publish_both_ways(&publisher);
        publisher
    };
    (0..count).map(open).collect()
}

fn publish_both_ways(publisher: &Publisher) {
    publisher.publish("k", "T", "single").unwrap();
    let batch = [Record::new("T", "batch").key("k")];
    publisher.send_batch(&batch).remove(0).unwrap();
}

fn refreshing(url: &str) -> Settings {
    Settings::default()
        .url(url)
        .topic_refresh(SHORT)
        .publish_timeout(WAIT_TIMEOUT)
}

/// Waits until every topic has been refreshed.
fn wait_for_refreshes(server: &PrivateServer, topics: u64) {
    let before = call_count(server, "hmget");
    wait_until("three refreshes", || {
        call_count(server, "hmget") > before + 3 * topics
    });
}

#[test]
fn idle_topics_share_connections_and_are_only_polled() {
    let server = server();
    let streams = Streams::open(refreshing(&server.url()).topic_refresh(ms(300))).unwrap();
    let all = publishers(&streams, 200);
    wait_for_refreshes(&server, 200);
    wait_until("the scheduler to connect", || {
        let clients = command_text(&server, &["CLIENT", "LIST"]);
        clients
            .lines()
            .any(|l| l.contains("streams-delays") && l.contains("cmd=exists"))
    });

    let monitor = Monitor::of(&server);
    wait_for_refreshes(&server, 200);
    let mut reads = Vec::new();
    let commands = monitor.commands(&server, &[]);
    for command in &commands {
        match &*command[0] {
            "HMGET" => reads.push(command[1].clone()),
            "EXISTS" | "XLEN" | "INFO" | "ZMSCORE" => {}
            _ => panic!("{command:?}"),
        }
    }

    // Every sixth refresh also checks the streams, with three commands per topic.
    let others = commands.len() - reads.len();
    assert!(
        others < 700 + reads.len() * 3 / 4,
        "{others} of {}",
        commands.len()
    );
    assert!(reads.windows(2).all(|pair| pair[0] != pair[1]));
    assert_eq!(connections(&server, "streams-pub").len(), 2);
    assert_eq!(connections(&server, "streams").len(), 4);
    assert!(
        streams
            .publish_stats()
            .iter()
            .all(|stats| stats.stored.iter().sum::<u64>() == 2)
    );

    drop(all);
    wait_until("the connections to close", || {
        connections(&server, "streams-pub").is_empty()
    });
}

#[test]
fn idle_topics_follow_changes_by_other_clients() {
    let server = server();
    let streams = Streams::open(refreshing(&server.url())).unwrap();
    let apis = publish_apis(&streams, "unused").len();
    let message = TestMessage {
        key: "k",
        body: "b",
        partition: Some(0),
    };

    let open_api = |n| {
        let topic = format!("long{n}");
        connect_admin(&server)
            .create(&topic, TopicSettings::default().max_len(100))
            .unwrap();
        let (name, send) = publish_apis(&streams, &topic).swap_remove(n);
        send(message).unwrap();
        (topic, name, send)
    };
    let long: Vec<_> = (0..apis).map(open_api).collect();
    let all = publishers(&streams, 20);
    wait_for_refreshes(&server, 20 + apis as u64);

    let fill = |topic: &str, n| {
        run_command(&server, &["DEL", &stream_key(topic, 0)]);
        add_many(&server, &stream_key(topic, 0), 0..n);
    };

    run_command(&server, &["HSET", "re:m:{t0}", "partitions", "3"]);
    run_command(&server, &["HSET", "re:m:{t1}", "maxLen", "11000"]);
    fill("t1", 10_900);
    for (topic, ..) in &long {
        fill(topic, 1000);
    }

    let exited = Streams::connect(server.url())
        .unwrap()
        .publisher("t2")
        .unwrap();
    let before = stream_len(&server, "t2", 0);
    exited
        .schedule(
            &Record::new("T", "late").partition(0),
            DeliveryTime::After(ms(2100)),
        )
        .unwrap();
    drop(exited);
    wait_for_refreshes(&server, 20 + apis as u64);

    all[0].send(&Record::new("T", "b").partition(2)).unwrap();
    all[1].send(&Record::new("T", "b").partition(0)).unwrap();
    assert_eq!(stream_len(&server, "t1", 0), 10_901);

    for (topic, name, send) in &long {
        send(message).unwrap();
        assert_eq!(stream_len(&server, topic, 0), 1001, "{name}");
    }
    wait_until("the delayed message", || {
        stream_len(&server, "t2", 0) > before
    });
}

#[test]
fn waiting_and_rejected_topics_do_not_affect_others() {
    let server = server();
    let durable = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let streams = Streams::open(refreshing(&server.url()).with_topic("durable", durable)).unwrap();
    let all = publishers(&streams, 2);
    let before = connections(&server, "streams-pub");
    thread::scope(|s| {
        let waiting = s.spawn(|| streams.publisher("durable")?.publish("k", "T", "b"));
        wait_until("the durable write", || {
            stream_len(&server, "durable", 0) == 1
        });

        set_wrong_type(&server, &stream_key("t0", 0));
        let e = all[0]
            .send(&Record::new("T", "b").partition(0))
            .unwrap_err();
        assert_eq!(e.key(), Some(&*stream_key("t0", 0)));

        publish_both_ways(&all[1]);
        assert!(!waiting.is_finished());
        let after = connections(&server, "streams-pub");
        // The durable topic has its own shared connection, and its own pool.
        assert_eq!((&after[..2], after.len()), (&before[..], 4));
        server.kill();
    });
}

#[test]
fn pool_grows_for_concurrent_batches_and_shrinks_afterwards() {
    let server = server();
    let streams = Streams::open(refreshing(&server.url()).topic_refresh(SOON)).unwrap();
    let all = publishers(&streams, 6);
    let open = || connections(&server, "streams-pub").len();
    run_command(&server, &["CLIENT", "PAUSE", "20000", "WRITE"]);
    let busy_at = thread::scope(|s| {
        for publisher in &all {
            s.spawn(|| {
                publisher
                    .send_batch(&[Record::new("T", "b")])
                    .remove(0)
                    .unwrap()
            });
        }
        wait_until("a connection per batch", || open() == 7);
        let busy_at = Instant::now();
        run_command(&server, &["CLIENT", "UNPAUSE"]);
        busy_at
    });

    wait_until("the pool to shrink", || open() == 2);
    assert!(
        busy_at.elapsed() > 100 * SOON,
        "a short pause should not shrink it"
    );
}

#[test]
fn new_topic_reconnects_if_the_pooled_connection_fails() {
    let mut has_failed = false;
    let stub = Stub::start(move |args, _| match &args[0][..] {
        b"HMGET" if args[1] == b"re:m:{second}" && !has_failed => {
            has_failed = true;
            StubResponse::Close
        }
        b"HMGET" => StubResponse::Reply(one_partition_metadata(args)),
        b"EXISTS" => StubResponse::Reply(Reply::Int((args.len() == 2).into())),
        b"XLEN" => StubResponse::Reply(Reply::Int(0)),
        b"XADD" => StubResponse::Reply(Reply::bulk("1-0")),
        _ => StubResponse::Default,
    })
    .unwrap();
    let streams = Streams::connect(stub.url()).unwrap();
    let _first = publishers(&streams, 1);
    publish_both_ways(&streams.publisher("second").unwrap());
    assert_eq!(stub.count("XADD"), 4);
}

#[test]
fn migration_keeps_the_multiplexed_connection_of_other_topics() {
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let streams = Streams::open(refreshing(&cluster.url()).topic_refresh(NEVER)).unwrap();
    let all = publishers(&streams, 30);
    for node in cluster.nodes() {
        assert_eq!(connections(node, "streams-pub").len(), 2);
    }

    let source = cluster.owner("t0").unwrap();
    let multiplexed = connections(source, "streams-pub")[0];
    cluster::move_slowly(&cluster, "t0", || all.iter().for_each(publish_both_ways));
    all.iter().for_each(publish_both_ways);
    assert!(connections(source, "streams-pub").contains(&multiplexed));
}

#[test]
fn only_the_last_command_of_a_partition_trims_and_has_a_token() {
    let server = server();
    for (topic, trim, max_len) in [
        ("batch", Trim::Approx, 10_000),
        ("buffered", Trim::Approx, 10_000),
        ("exact", Trim::Exact, 10_000),
    ] {
        let limits = crate::support::retention::dropping()
            .partitions(4)
            .trim(trim)
            .max_len(max_len);
        let mut settings = Settings::default()
            .url(server.url())
            .with_topic(topic, limits);
        if topic == "buffered" {
            settings = settings.with_buffered_publisher(
                topic,
                config::BufferedPublisherSettings::default().linger(WAIT_TIMEOUT),
            );
        }

        let streams = Streams::open(settings).unwrap();
        let bodies: Vec<_> = (0..30).map(|n| n.to_string()).collect();
        let mut batch = Vec::new();
        for body in &bodies {
            let record = Record::new("T", body);
            batch.push(record.clone().partition(2).correlation_id("c"));
            batch.extend([0, 1].map(|p| record.clone().partition(p)));
        }

        let mut buffered = streams.buffered(topic).unwrap();
        let publisher = streams.publisher(topic).unwrap();
        let mut send = |batch: &[Record<'_>]| {
            if topic == "buffered" {
                for record in batch {
                    buffered.enqueue(record).unwrap();
                }
                assert!(buffered.flush(WAIT_TIMEOUT).is_clean());
            } else {
                let invalid = Record::new("T", "invalid").partition(0).dedupe("", SECOND);
                let results = publisher.send_batch(&[batch, &[invalid]].concat());
                assert_eq!(results.iter().position(Result::is_err), Some(batch.len()));
            }
        };

        // Every entry has a token until the server has run a transaction.
        send(&vec![Record::new("T", "").partition(3); 2]);
        let monitor = Monitor::of(&server);
        send(&batch);

        let commands = monitor.commands(&server, &["XADD"]);
        for p in 0..3 {
            assert_eq!(stored_bodies(&server, topic, p), bodies);
            let own = commands.iter().filter(|c| c[1] == stream_key(topic, p));
            for (i, command) in own.enumerate() {
                let has_token = command[command.len() - 2] == "u";
                assert_eq!([command[2] == "MAXLEN", has_token], [i == 29; 2], "{topic}");
            }
        }
    }
}
