//! How settings, topic metadata and server configuration affect startup.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI32, Ordering::Relaxed},
    },
    thread,
};

use streamlane::{
    config::{ConsumerSettings, Delivery, TopicSettings},
    consumer::ConsumerBuilder,
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{harness::StubResponse, proxy::intercepting_proxy, *};

/// Drains the topic and returns the consumer name and the batch sizes.
fn batches(builder: ConsumerBuilder) -> (String, Vec<usize>) {
    let seen = Seen::default();
    let record = seen.clone();
    let consumer = builder
        .batch_handler(move |batch| {
            record.push(batch.len());
            batch.done_all();
            Ok(())
        })
        .start()
        .unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    (consumer.name().to_owned(), seen.all())
}

#[test]
fn builder_overrides_configured_consumer_entry() {
    let server = server();
    let entry = |name: &str, size| ConsumerSettings::new("two").name(name).batch_size(size);
    let settings = settings(&server.url(), "one", 1)
        .with_topic("two", TopicSettings::default().partitions(1))
        .with_topic("free", TopicSettings::default().partitions(1))
        .consumer_name("root")
        .with_consumer(ConsumerSettings::new("one").name("only").batch_size(3))
        .with_consumer(entry("left", 2))
        .with_consumer(entry("right", 4));
    let streams = Streams::open(settings).unwrap();
    for topic in ["one", "two", "free"] {
        publish(&streams, topic, 0..6);
    }

    let assert_batches = |builder, want_name: &str, want_sizes: &[usize]| {
        let (name, sizes) = batches(builder);
        assert_eq!((&*name, &*sizes), (want_name, want_sizes));
    };

    assert_batches(streams.consumer("one"), "only", &[3, 3]);
    assert_batches(streams.consumer("one").name("else"), "else", &[6]);
    assert_batches(
        streams.consumer("one").name("code").batch_size(5),
        "code",
        &[5, 1],
    );

    assert_batches(streams.consumer("two").name("left"), "left", &[2, 2, 2]);
    assert_batches(streams.consumer("two").name("right"), "right", &[4, 2]);
    assert_batches(streams.consumer("free"), "root", &[6]);

    let e = recording(streams.consumer("two"), &Seen::default())
        .start()
        .unwrap_err();
    for part in ["left", "right"] {
        assert!(
            e.kind() == ErrorKind::Config && e.to_string().contains(part),
            "{e}"
        );
    }
}

#[test]
fn builder_overrides_configured_health_thresholds() {
    let server = server();
    let seconds = std::time::Duration::from_secs;
    let entry = ConsumerSettings::new("limits").name("c");
    let entry = entry
        .degraded_lag(seconds(90))
        .unhealthy_blocked(seconds(91));
    let settings = settings(&server.url(), "limits", 1).with_consumer(entry);
    let streams = Streams::open(settings).unwrap();
    let consumer = streams
        .consumer("limits")
        .name("c")
        .delivery(Delivery::LeasedQueue)
        .claim_idle(seconds(1))
        .unhealthy_blocked(seconds(11))
        .unhealthy_behind(seconds(13))
        .degraded_lag(seconds(14))
        .degraded_silence(seconds(15))
        .degraded_pending(seconds(16))
        .degraded_deliveries(17)
        .degraded_dead_letters(18)
        .degraded_stalled(seconds(19));
    let consumer = recording(consumer, &Seen::default()).start().unwrap();
    wait_until_running(&consumer);

    let lane = consumer.partitions().swap_remove(0);
    let times = [
        lane.thresholds.unhealthy_blocked,
        lane.thresholds.unhealthy_behind,
        lane.thresholds.degraded_lag,
        lane.thresholds.degraded_silence,
        lane.thresholds.degraded_pending,
        lane.thresholds.degraded_stalled,
    ];
    assert_eq!(times, [11, 13, 14, 15, 16, 19].map(seconds));

    let counts = (
        lane.thresholds.degraded_deliveries,
        lane.thresholds.degraded_dead_letters,
    );
    assert_eq!(counts, (17, 18));
}

#[test]
fn duplicate_consumer_name_in_one_process_is_rejected() {
    let elsewhere = server();
    let server = server();
    let streams = open(&server.url(), "once", 1);
    let start = |streams: &Streams, topic: &str, name: &str| {
        recording(streams.consumer(topic).name(name), &Seen::default()).start()
    };
    let first = start(&streams, "once", "c").unwrap();

    // The check also spans `Streams` instances.
    for again in [&streams, &open(&server.url(), "once", 1)] {
        let e = start(again, "once", "c").unwrap_err();
        assert!(
            e.kind() == ErrorKind::Config && e.to_string().contains("\"c\""),
            "{e}"
        );
    }

    let others = [
        start(&streams, "once", "d").unwrap(),
        start(&streams, "twice", "c").unwrap(),
        start(&open(&elsewhere.url(), "once", 1), "once", "c").unwrap(),
    ];
    for _ in 0..20 {
        let next = start(&streams, "once", "c");
        assert!(next.is_err());
    }

    let _ = first.stop();
    drop(first);
    for _ in 0..10 {
        let next = start(&streams, "once", "c").expect("the previous consumer has stopped");
        let _ = next.stop();
    }
    drop(others);
}

#[test]
fn start_reports_all_invalid_settings_by_name() {
    let server = server();
    let streams = open(&server.url(), "bad", 1);
    let builder = || streams.consumer("bad").name("c");
    let ms = std::time::Duration::from_millis;
    for (builder, keys) in [
        (builder().batch_size(0), &["batch_size"][..]),
        (builder().block_timeout(ms(0)), &["block_timeout"]),
        (
            builder().commit_interval(ms(0)).batch_bytes(1),
            &["commit_interval", "batch_bytes"],
        ),
        (
            builder()
                .shutdown_timeout(ms(0))
                .block_timeout(ms(0))
                .batch_size(0),
            &["shutdown_timeout", "block_timeout", "batch_size"],
        ),
        (builder().name("a{b"), &["a{b"]),
        (streams.consumer(""), &["topic"]),
        (streams.consumer("BAD"), &["topics.bad: does not apply"]),
    ] {
        let e = recording(builder, &Seen::default()).start().unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Config, "{e}");
        for key in keys {
            assert!(e.to_string().contains(key), "{key}: {e}");
        }
    }

    for e in [
        streams.publisher("BAD").err(),
        streams.admin().grow("BAD", 2).apply().err(),
    ] {
        assert!(
            e.unwrap()
                .to_string()
                .contains("topics.bad: does not apply")
        );
    }

    let keys = server.command(&["KEYS", "*"]).unwrap();
    assert!(
        keys.items().is_empty(),
        "no keys should be created: {keys:?}"
    );
}

fn meta(server: &PrivateServer, topic: &str, field: &str) -> String {
    let key = format!("re:m:{{{topic}}}");
    server.command(&["HGET", &key, field]).unwrap().text()
}

fn lane_count(streams: &Streams, topic: &str) -> Result<usize> {
    let consumer = recording(streams.consumer(topic).name("c"), &Seen::default());
    Ok(consumer.start()?.partitions().len())
}

#[test]
fn topic_is_created_on_first_use() {
    let server = server();
    let streams = Streams::connect(server.url()).unwrap();
    streams
        .publisher("published")
        .unwrap()
        .publish("k", "T", "x")
        .unwrap();
    assert_eq!(lane_count(&streams, "consumed").unwrap(), 2);

    for topic in ["published", "consumed"] {
        assert_eq!(meta(&server, topic, "partitions"), "2", "{topic}");
        assert_eq!(meta(&server, topic, "v"), "1");
        assert_eq!(meta(&server, topic, "maxLen"), "10000");
        let created = meta(&server, topic, "createdUtc");
        assert!(
            created.len() == 33 && created.ends_with("+00:00"),
            "{created}"
        );

        for p in 0..2 {
            let key = format!("re:s:{{{topic}}}:{p}");
            assert_eq!(server.command(&["TYPE", &key]).unwrap().text(), "stream");
            assert!(
                server
                    .command(&["XINFO", "GROUPS", &key])
                    .unwrap()
                    .items()
                    .is_empty()
            );
        }

        lane_count(&streams, topic).unwrap();
        assert_eq!(meta(&server, topic, "createdUtc"), created, "once");
    }
}

#[test]
fn imported_partition_count_can_grow_but_not_shrink() {
    let server = server();
    let import = |partitions| {
        let topic = TopicSettings::default().partitions(partitions);
        Streams::open(redis_events_settings(&server.url()).with_topic("count", topic)).unwrap()
    };
    server
        .command(&["HSET", "re:m:{count}", "partitions", "5", "v", "1"])
        .unwrap();
    let default = Streams::connect(server.url()).unwrap();
    assert_eq!(lane_count(&default, "count").unwrap(), 5);

    let fewer = import(4);
    for e in [
        lane_count(&fewer, "count").unwrap_err(),
        fewer.publisher("count").unwrap_err(),
    ] {
        let error_text = e.to_string();
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::Config, Outcome::NotApplied)
        );
        assert!(
            ["\"count\"", "5", "4"]
                .iter()
                .all(|t| error_text.contains(t)),
            "{error_text}"
        );
    }
    assert_eq!(meta(&server, "count", "partitions"), "5");

    let before = publish_to(&default, "count", 4, &["kept"]);
    let more = import(8);
    let seen = Seen::default();
    let consumer = recording(more.consumer("count").name("c"), &seen)
        .start()
        .unwrap();
    assert_eq!(meta(&server, "count", "partitions"), "8");
    assert_eq!(
        logged(&[
            "WARN",
            "event=partitions_increased topic=count from=5 to=8",
            "reordered"
        ])
        .len(),
        1
    );

    publish_to(&more, "count", 7, &["new"]);
    consumer.drain(WAIT_TIMEOUT).unwrap();
    let mut seen = seen.all();
    seen.sort();
    assert_eq!(seen, ["kept", "new"]);
    assert_eq!(
        stored_position(&server, "count", "c", 4),
        before.first().copied()
    );
}

#[test]
fn unsupported_format_version_is_rejected() {
    let server = server();
    server
        .command(&["HSET", "re:m:{future}", "partitions", "1", "v", "4"])
        .unwrap();

    let streams = Streams::connect(server.url()).unwrap();
    for e in [
        lane_count(&streams, "future").unwrap_err(),
        streams.publisher("future").unwrap_err(),
    ] {
        assert!(
            e.kind() == ErrorKind::Config && e.to_string().contains("version 4"),
            "{e}"
        );
    }

    let keys = server.command(&["KEYS", "*"]).unwrap();
    assert_eq!(keys.items().len(), 1, "no keys should be created: {keys:?}");
}

#[test]
fn durability_warnings_are_logged_once() {
    capture_logs();
    let server = PrivateServer::builder()
        .config("maxmemory 100mb")
        .config("maxmemory-policy allkeys-lru")
        .start()
        .unwrap();
    let streams = Streams::connect(server.url()).unwrap();
    lane_count(&streams, "advice").unwrap();

    let socket = server.socket_path();
    let socket = socket.to_str().unwrap();
    for text in ["the AOF is disabled", "eviction of any key"] {
        let lines = logged(&["WARN", socket, text]);
        assert_eq!(lines.len(), 1, "{text}: {lines:?}");
    }

    let durable = PrivateServer::builder()
        .aof(testing::Aof::EverySecond)
        .start()
        .unwrap();
    Streams::connect(durable.url()).unwrap();
    let lines = logged(&["WARN", durable.socket_path().to_str().unwrap()]);
    assert!(lines.is_empty(), "{lines:?}");
}

#[test]
fn password_is_never_logged_or_displayed() {
    capture_logs();
    let secret = "hunter2-of-this-test";
    let server = PrivateServer::builder().password(secret).start().unwrap();
    let socket = server.socket_path();

    let socket = socket.to_str().unwrap();
    let plain = format!("redis+unix://{socket}");
    let settings = |password: &str| Settings::default().url(&*plain).password(password);
    for streams in [
        Streams::connect(server.url()).unwrap(),
        Streams::open(settings(secret)).unwrap(),
    ] {
        assert_eq!(lane_count(&streams, "secret").unwrap(), 2);
        assert!(!format!("{streams:?} {:?}", streams.settings()).contains(secret));
    }

    let lines = logged(&["INFO streamlane", "url=", socket]);
    assert_eq!(
        lines.len(),
        2,
        "each open logs its settings once: {lines:?}"
    );
    let wrong = "wrong-guess-of-this-test";
    let e = Streams::open(settings(wrong)).unwrap_err();
    assert_eq!(e.server_error_kind(), Some(ServerErrorKind::Auth), "{e}");
    assert!(!format!("{e} {e:?}").contains(wrong));
    assert!(logged(&[secret]).is_empty() && logged(&[wrong]).is_empty());
}

#[test]
fn connections_set_client_names() {
    let server = server();
    let streams = open(&server.url(), "named", 2);
    let consumer = recording(streams.consumer("named").name("billing"), &Seen::default());
    let consumer = consumer.start().unwrap();
    wait_until_running(&consumer);

    publish(&streams, "named", 0..1);
    wait_until("the position to be stored", || {
        (0..2).any(|p| stored_position(&server, "named", "billing", p) > Some(StreamId::MIN))
    });
    let list = server.command(&["CLIENT", "LIST"]).unwrap().text();
    let pod = list
        .lines()
        .find_map(|l| {
            l.split("name=streams-rd:named:billing:p0:")
                .nth(1)?
                .split(' ')
                .next()
        })
        .unwrap_or_default()
        .to_owned();
    assert!(!pod.is_empty(), "{list}");

    for name in [
        format!("streams-rd:named:billing:p1:{pod}"),
        format!("streams-positions:{pod}"),
    ] {
        assert!(list.contains(&format!("name={name} ")), "{name} in {list}");
    }
}

#[test]
fn mistaken_list_is_refused_from_every_source() {
    let load = |json| serde_json::from_value::<Settings>(json).map(drop);
    let lists = [r#"["A","B"]"#, " [A, B] ", "[]", r#""A","B""#, "'A'"];
    for text in lists
        .into_iter()
        .chain(["(A,B)", "{A,B}", "A;B", "A|B", "A B"])
    {
        for (section, key) in [("consumers", "filter"), ("topics", "stream_keys")] {
            let e = load(serde_json::json!({ section: { "x": { key: text } } })).expect_err(text);
            assert!(e.to_string().contains(&format!("{section}.x.{key}")), "{e}");
        }
    }
    load(serde_json::json!({ "topics": { "x": { "stream_keys": "{a}:0, b:{a}" } } })).unwrap();

    let server = server();
    let streams = Streams::connect(server.url()).unwrap();
    let start = |b: ConsumerBuilder| b.handler(|_| Ok(())).start().map(drop);
    let whole = lists.map(|text| vec![text]);
    let split = [r#"["A","B"]"#, "[A,B]", "A, B"].map(|text| text.split(',').collect());
    for items in whole.into_iter().chain(split) {
        let existing = TopicSettings::default().stream_keys(items.clone());
        let imported =
            serde_json::json!({ "Streams": { "Consumers": [{ "Topic": "t", "Filter": items }] } });
        let imported = Settings::import_redis_events_with(&imported.to_string(), []);
        for result in [
            start(streams.consumer("t").name("c").filter(items.clone())),
            start(streams.reader("t").filter(items.clone())),
            streams.admin().create("t", existing).map(drop),
            imported.and_then(|settings| settings.check()).map(drop),
        ] {
            let e = result.unwrap_err();
            assert!(
                e.to_string().contains("list that was written as text"),
                "{e}"
            );
        }
    }

    let unusual = ["[v1] Placed", "Order Paid", "List`1[[A, B]]"];
    start(streams.consumer("t").name("c").filter(unusual)).unwrap();
}

#[test]
fn mistaken_settings_of_a_handle_created_during_an_outage_degrade_health() {
    type Create = fn(&Streams) -> Box<dyn std::any::Any>;
    let handles: [Create; 6] = [
        |s| Box::new(s.publisher("t").unwrap()),
        |s| Box::new(s.publisher("t").unwrap().dedicated()),
        |s| Box::new(s.buffered("t").unwrap()),
        |s| Box::new(s.outbox("t").unwrap()),
        |s| Box::new(s.event_store("t").unwrap()),
        |s| Box::new(s.forwarder("t").unwrap()),
    ];

    let server = server();
    admin_with_topic(&server, "t", 1);
    run_command(&server, &["HSET", "re:m:{t}", "partitioner", "other"]);
    run_command(&server, &["SAVE"]);
    let clients = handles.map(|_| open(&server.url(), "t", 1));
    server.kill();
    let created = handles.iter().zip(&clients).map(|(create, s)| create(s));
    let mut created: Vec<_> = created.collect();
    server.restart().unwrap();

    for (i, streams) in clients.iter().enumerate() {
        wait_until(&format!("the error of handle {i}"), || {
            let health = streams.health();
            health.status == health::Status::Degraded && health.description.contains("partitioner")
        });
    }

    // The problem ends with the handle or with its cause, without a call.
    let is_healthy = |streams: &Streams| streams.health().status == health::Status::Healthy;
    created.remove(0);
    wait_until("the dropped handle to be ignored", || {
        is_healthy(&clients[0])
    });
    run_command(&server, &["HSET", "re:m:{t}", "partitioner", "xxh3"]);
    wait_until("recovery", || clients.iter().all(is_healthy));
}

#[test]
fn open_retries_while_a_sidecar_closes_or_refuses_connections() {
    for refuses in [false, true] {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        relay.refuse_new(refuses).unwrap();
        relay.fault_new(Direction::Requests, Fault::CutAfter(0));

        let settings = settings(&relay.url(), "t", 1).connect_timeout(TOO_LONG);
        thread::scope(|s| {
            let opened = s.spawn(|| Streams::open(settings));
            let waiting = ["event=server_not_ready", &format!("{}:", relay.addr())];
            wait_until("a failed attempt", || {
                opened.is_finished() || !logged(&waiting).is_empty()
            });

            relay.heal();
            relay.refuse_new(false).unwrap();
            opened.join().unwrap().unwrap();
        });
    }
}

in_modes!(start_retries_if_a_connection_is_cut: ordered, work_queue, leased_queue);

fn start_retries_if_a_connection_is_cut(Mode { delivery, .. }: Mode) {
    let server = server();
    for request in (1..40).step_by(4) {
        let until_cut = Arc::new(AtomicI32::new(0));
        let remaining = Arc::clone(&until_cut);
        let proxy = intercepting_proxy(&server, move |_, _| {
            (remaining.fetch_sub(1, Relaxed) == 1).then_some(StubResponse::Close)
        });
        let topic = &unique_topic();
        let settings = settings(&proxy.url(), topic, 1).connect_timeout(WAIT_TIMEOUT);
        let streams = Streams::open(settings).unwrap();

        until_cut.store(request, Relaxed);
        let seen = Seen::default();
        let consumer = streams.consumer(topic).name("c").delivery(delivery);
        let started = recording(consumer, &seen).start();
        let _consumer = started.unwrap_or_else(|e| panic!("request {request}: {e}"));

        until_cut.store(0, Relaxed);
        publish(&open(&server.url(), topic, 1), topic, 0..1);
        assert_eq!(seen.wait_for(1), ["0"]);
    }
}

#[test]
fn open_fails_after_connect_timeout_unless_abort_connect_is_false() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    relay.fault_new(Direction::Requests, Fault::CutAfter(0));

    for url in [relay.url(), relay.addr().to_string()] {
        let settings = settings(&url, "t", 1).connect_timeout(SHORT);
        let e = Streams::open(settings.clone().start_timeout(NEVER)).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Connect, "{e}");
        Streams::open(settings.url_option("abortConnect", false)).unwrap();
    }
}
