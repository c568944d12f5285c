//! The age of unfinished work in health, the metrics and `status`, for each place in which work can wait.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    thread,
    time::{Duration, SystemTime},
};

use streamlane::{
    Consumer, HandlerResult, Message, OrAction, Record, Settings, Streams,
    config::Delivery::{self, LeasedQueue, Ordered, WorkQueue},
    consumer::LaneState,
    health::{Cause, PartitionStatus, Status},
    publisher::DeliveryTime,
    testing::PrivateServer,
};

use crate::{prometheus, support::*};

const DEGRADED_LAG: Duration = Duration::from_secs(2);
const BRIEF: Duration = Duration::from_millis(50);
const HOUR: Duration = Duration::from_hours(1);

struct Place {
    name: &'static str,
    deliveries: &'static [Delivery],
    messages: u32,
    /// Receives the number of earlier calls.
    handle: fn(u32, &Message<'_>) -> HandlerResult,
    stage: fn(&Scene),
}

const QUEUES: Place = Place {
    name: "",
    deliveries: &[WorkQueue, LeasedQueue],
    messages: 1,
    handle: |_, _| Ok(()),
    stage: |_| {},
};

const PARTITIONS: &[Place] = &[
    Place {
        name: "unread",
        deliveries: &[Ordered, WorkQueue, LeasedQueue],
        messages: 0,
        stage: |scene| {
            scene.pause();
            query(&scene.server, "XADD re:s:{orders}:0 * b x t T");
        },
        ..QUEUES
    },
    Place {
        name: "read behind a long call",
        deliveries: &[Ordered, WorkQueue, LeasedQueue],
        // A work queue reads many jobs at once only after fast ones.
        messages: 544,
        handle: |calls, message| if calls < 540 { Ok(()) } else { hang(message) },
        ..QUEUES
    },
];

const RETRIES: &[Place] = &[
    Place {
        name: "always deferred",
        handle: |_, _| defer(DEGRADED_LAG / 4),
        ..QUEUES
    },
    Place {
        name: "retried, then always deferred",
        handle: |calls, _| match calls {
            0 => Err("connection refused".into()),
            _ => defer(DEGRADED_LAG / 4),
        },
        ..QUEUES
    },
    Place {
        name: "scheduled again",
        handle: |calls, _| defer(if calls < 2 { BRIEF } else { HOUR }),
        ..QUEUES
    },
    Place {
        name: "retry that is due",
        handle: |_, _| defer(HOUR),
        stage: |scene| {
            scene.wait_for_key("re:r:{orders}:billing");
            scene.pause();
            let retries = scene.streams.admin().retries("orders", "billing");
            retries.run_now(&retries.ids().unwrap()).unwrap();
        },
        ..QUEUES
    },
    Place {
        name: "retry stream",
        handle: |calls, message| match calls {
            0 => defer(BRIEF),
            _ => hang(message),
        },
        ..QUEUES
    },
];

const REPLAYS_AND_TIMERS: &[Place] = &[
    Place {
        name: "replay",
        deliveries: &[Ordered, WorkQueue],
        handle: |calls, message| match calls {
            0 => Err("invalid").or_dead_letter(),
            _ => hang(message),
        },
        stage: |scene| {
            scene.wait_for_key("re:d:{orders}:billing");
            let replay = "dead-letters replay orders billing --all --yes";
            let args: Vec<_> = replay.split(' ').collect();
            run(&scene.server, &args).stdout(0);
        },
        ..QUEUES
    },
    Place {
        name: "timer",
        deliveries: &[Ordered, WorkQueue],
        messages: 0,
        stage: |scene| {
            let hold = "HSET re:m:{orders} delaysHeldUntilMs 9999999999999";
            query(&scene.server, hold);
            scene.schedule(BRIEF);
        },
        ..QUEUES
    },
];

const NOT_LATE: &[Place] = &[
    Place {
        name: "deferred once",
        handle: |_, _| defer(HOUR),
        stage: |scene| scene.wait_for_key("re:r:{orders}:billing"),
        ..QUEUES
    },
    Place {
        name: "retried on schedule",
        handle: |_, _| Err("connection refused".into()),
        ..QUEUES
    },
    Place {
        name: "deferred, then retried on schedule",
        handle: |calls, _| match calls {
            0 | 1 => defer(BRIEF),
            _ => Err("connection refused".into()),
        },
        ..QUEUES
    },
    Place {
        name: "finished after retries",
        handle: |calls, _| if calls < 3 { defer(BRIEF) } else { Ok(()) },
        ..QUEUES
    },
    Place {
        name: "future timer",
        deliveries: &[Ordered],
        stage: |scene| scene.schedule(HOUR),
        ..QUEUES
    },
];

fn defer(delay: Duration) -> HandlerResult {
    Err("too many requests").or_retry_after(delay)
}

fn hang(message: &Message<'_>) -> HandlerResult {
    loop {
        message.check_cancelled()?;
        thread::sleep(BRIEF);
    }
}

struct Scene {
    consumer: Consumer,
    streams: Streams,
    server: PrivateServer,
}

impl Scene {
    fn start(place: &Place, delivery: Delivery) -> Self {
        let server = server();
        drop(fill_topic(&server, "orders", place.messages));
        let settings = Settings::default().url(server.url());
        let streams = Streams::open(settings.sample_interval(Duration::from_secs(1))).unwrap();

        let handle = place.handle;
        let calls = AtomicU32::new(0);
        let mut builder = streams.consumer("orders");
        if delivery != Ordered {
            builder = builder.retry_backoff_with(|retry| if retry < 3 { BRIEF } else { HOUR });
        }
        let consumer = builder
            .name("billing")
            .delivery(delivery)
            .degraded_lag(DEGRADED_LAG)
            .handler(move |message| handle(calls.fetch_add(1, Relaxed), message))
            .start()
            .unwrap();

        let scene = Self {
            consumer,
            streams,
            server,
        };
        (place.stage)(&scene);
        scene
    }

    /// Also waits for the reads to end, because they could still take a message.
    fn pause(&self) {
        let is_running = |p: &PartitionStatus| p.state == LaneState::Running;
        let has_started = || {
            let lanes = self.consumer.partitions();
            lanes.iter().any(|p| p.partition == 0) && lanes.iter().all(is_running)
        };
        assert!(eventually(TIMEOUT, has_started));

        self.consumer.pause();
        let is_read = |line: &str| line.contains(" name=streams-rd") && line.contains(" flags=b");
        let has_no_read = || {
            !query(&self.server, "CLIENT LIST")
                .text()
                .lines()
                .any(is_read)
        };
        assert!(eventually(TIMEOUT, has_no_read));
    }

    fn schedule(&self, delay: Duration) {
        let publisher = self.streams.publisher("orders").unwrap();
        let time = DeliveryTime::After(delay);
        publisher.schedule(&Record::new("T", "x"), time).unwrap();
    }

    fn wait_for_key(&self, key: &str) {
        let exists = || query(&self.server, &format!("TYPE {key}")).text() != "none";
        assert!(eventually(TIMEOUT, exists), "{key}");
    }

    fn is_lagging(&self) -> bool {
        let health = self.streams.health();
        health.problems.iter().any(|p| p.cause == Cause::Lagging)
    }

    /// Returns whether these show late work: health, the metric of the age, a problem in `status`, and its age.
    fn is_late(&self) -> [bool; 4] {
        let metrics = prometheus::parse(&self.streams.metrics().to_prometheus()).unwrap();
        let lags = metrics.get("streams_lag_seconds");
        let mut ages = lags.iter().flat_map(|family| &family.series);

        let line = status_line(&self.server);
        let problems = line["problems"].as_array().unwrap();
        [
            self.is_lagging(),
            ages.any(|(_, (_, age))| *age > DEGRADED_LAG.as_secs_f64()),
            problems.iter().any(|p| p["cause"] == "lagging"),
            line["oldest_age_ms"].as_u64() > Some(DEGRADED_LAG.as_millis() as u64),
        ]
    }
}

/// Returns the only line of JSON, whatever the exit status is.
fn status_line(server: &PrivateServer) -> serde_json::Value {
    let output = program_for(server, &["status", "--json"]).output();
    serde_json::from_slice(&output.unwrap().stdout).unwrap()
}

fn for_each_scene(places: &[Place], check: impl Fn(&Scene, &str) + Sync) {
    thread::scope(|scope| {
        for place in places {
            let check = &check;
            for &delivery in place.deliveries {
                let name = format!("{}, {delivery:?}", place.name);
                scope.spawn(move || check(&Scene::start(place, delivery), &name));
            }
        }
    });
}

fn wait_until_shown(scene: &Scene, name: &str, is_late: bool) {
    let is_shown = eventually(TIMEOUT, || {
        // Health is far cheaper to poll than the tool.
        thread::sleep(DEGRADED_LAG / 4);
        scene.is_lagging() == is_late && scene.is_late() == [is_late; 4]
    });
    assert!(is_shown, "{name}: {:?}", scene.is_late());
}

#[test]
fn late_messages_in_a_partition_are_shown() {
    for_each_scene(PARTITIONS, |scene, name| {
        wait_until_shown(scene, name, true);
    });
}

#[test]
fn late_retries_are_shown() {
    for_each_scene(RETRIES, |scene, name| wait_until_shown(scene, name, true));
}

#[test]
fn late_replays_and_timers_are_shown() {
    for_each_scene(REPLAYS_AND_TIMERS, |scene, name| {
        wait_until_shown(scene, name, true);
    });
}

#[test]
fn work_that_is_processed_or_was_never_due_is_not_late() {
    for_each_scene(NOT_LATE, |scene, name| {
        thread::sleep(2 * DEGRADED_LAG);
        wait_until_shown(scene, name, false);

        let is_healthy = || scene.streams.health().status == Status::Healthy;
        assert!(eventually(TIMEOUT, is_healthy), "{name}");
    });
}

#[test]
fn timers_for_a_past_time_age_from_their_scheduling_and_keep_their_order() {
    let scene = Scene::start(
        &Place {
            messages: 0,
            ..QUEUES
        },
        Ordered,
    );
    query(
        &scene.server,
        "HSET re:m:{orders} delaysHeldUntilMs 9999999999999",
    );
    let start = SystemTime::now();
    let hours_ago = |hours: u32| DeliveryTime::At(start - hours * HOUR);
    let record = |body| Record::new("T", body);

    let publisher = scene.streams.publisher("orders").unwrap();
    publisher
        .schedule_named("z", &record("1"), hours_ago(6))
        .unwrap();
    publisher.schedule(&record("2"), hours_ago(5)).unwrap();
    let outbox = scene.streams.outbox("orders").unwrap();
    let committed = outbox
        .transaction()
        .schedule(&record("6"), hours_ago(1))
        .schedule(&record("7"), hours_ago(1))
        .schedule_named("a", &record("5"), hours_ago(2))
        .schedule_named("c", &record("4"), hours_ago(3))
        .schedule_named("b", &record("3"), hours_ago(3))
        .commit();
    committed.unwrap().committed().unwrap();

    let line = status_line(&scene.server);
    let max_ms = (start.elapsed().unwrap() + DEGRADED_LAG).as_millis() as u64;
    for field in ["overdue_ms", "oldest_age_ms"] {
        assert!(line[field].as_u64() < Some(max_ms), "{line}");
    }
    wait_until_shown(&scene, "held timers", true);

    query(&scene.server, "HDEL re:m:{orders} delaysHeldUntilMs");
    let stream = "re:s:{orders}:0";
    assert!(eventually(TIMEOUT, || ids(&scene.server, stream).len() == 7));
    for (n, id) in (1..).zip(ids(&scene.server, stream)) {
        let body = ("b".to_owned(), format!("{n}"));
        assert!(fields(&scene.server, stream, &id).contains(&body), "{n}");
    }
}

#[test]
fn lag_after_a_reset_to_the_end_is_exact_beyond_the_count_limit() {
    const FILL: &str =
        "for n = 1, 12000 do redis.call('XADD', KEYS[1], '*', 'b', 'x', 't', 'T') end";

    let server = server();
    drop(seed_topic(&server, "orders", 1, 3));
    let reset = [
        "reset", "orders", "billing", "--to", "end", "--create", "--yes",
    ];
    run(&server, &reset).stdout(0);

    server
        .command(&["EVAL", FILL, "1", "re:s:{orders}:0"])
        .unwrap();
    assert_eq!(status_line(&server)["lag"], 12_000);
}

#[test]
fn late_retry_is_found_at_either_end_of_a_long_schedule() {
    const FILL: &str = "
        for n = 1, 1000 do redis.call('ZADD', KEYS[1], 9000000000000 + n, '0-1-' .. n .. '-0') end";

    for due in ["8000000000000", "9999999999999"] {
        let server = server();
        drop(seed_topic(&server, "orders", 1, 0));
        query(&server, "XGROUP CREATE re:s:{orders}:0 billing $ MKSTREAM");
        let queue = "re:r:{orders}:billing";
        server.command(&["EVAL", FILL, "1", queue]).unwrap();
        let line = status_line(&server);
        assert_eq!(line["oldest_age_ms"], 0);

        query(&server, &format!("ZADD {queue} {due} r0-1-5000-0-1000"));
        let line = status_line(&server);
        assert_eq!(line["state"], "lagging", "{line}");
        assert!(line["oldest_age_ms"].as_u64() > Some(3_600_000), "{line}");
    }
}

#[test]
fn topic_that_would_fill_without_a_consumer_is_named() {
    const OLD: &str = "1700000000000-0";

    for (option, id, has_consumer, is_named) in [
        ("--when-full=reject", OLD, false, true),
        ("--when-full=reject", "*", false, false),
        ("--when-full=reject", OLD, true, false),
        ("--when-full=drop_oldest", OLD, false, false),
        ("--keep-latest", OLD, false, false),
    ] {
        let server = server();
        let options = ["--partitions", "2", option];
        run(
            &server,
            &[&["topics", "create", "webhook"], &options[..]].concat(),
        )
        .stdout(0);
        query(&server, &format!("XADD re:s:{{webhook}}:1 {id} b x t T"));
        if has_consumer {
            query(&server, "XGROUP CREATE re:s:{webhook}:0 other $ MKSTREAM");
            query(&server, "XGROUP CREATE re:s:{webhook}:1 other $");
        }

        let text = run(&server, &["status"]).stdout(0);
        let start = if is_named {
            "warning: webhook: unassigned: no consumer has read"
        } else {
            "no problems"
        };
        assert!(text.starts_with(start), "{option} {id}: {text}");
    }
}
