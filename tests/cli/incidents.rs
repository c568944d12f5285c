//! Stages incidents, and checks that `status` and the overview of the dashboard each name their causes.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use streamlane::{
    Consumer, HandlerResult, Message, OrAction, Settings, Streams,
    config::{Assignment, Delivery, OnError, TopicSettings},
    consumer::ConsumerBuilder,
    testing::{PrivateServer, Relay, eventually},
};

use crate::{support::*, ui::Dashboard};

const HOUR: Duration = Duration::from_hours(1);
const MESSAGES: u32 = 200;

/// An incident in its own topic, whose consumer is `billing`.
struct Incident {
    topic: &'static str,
    configure: fn(ConsumerBuilder) -> ConsumerBuilder,
    handler: fn(&Message<'_>) -> HandlerResult,
    exit_status: i32,
    /// What `status` must print.
    words: &'static [&'static str],
}

const INCIDENTS: &[Incident] = &[
    Incident {
        topic: "blocked",
        configure: |b| b,
        handler: |_| Err("the ledger is down").or_block(),
        exit_status: 1,
        words: &[
            "error: blocked[0] / billing: blocked: ",
            "the ledger is down",
            "$ streamlane ",
        ],
    },
    Incident {
        topic: "blocked-pool",
        configure: |b| b.delivery(Delivery::WorkQueue).concurrency(2),
        handler: |_| Err("the ledger is down").or_block(),
        exit_status: 1,
        words: &[
            ": blocked: ",
            "the ledger is down",
            "$ streamlane tail blocked-pool --partition 0 --id ",
        ],
    },
    Incident {
        topic: "stopped",
        configure: |b| b.assignment(Assignment::Static { index: 0, count: 1 }),
        handler: |_| Err("unknown schema").or_stop(),
        exit_status: 1,
        words: &[
            ": stopped: ",
            "unknown schema",
            "$ streamlane tail stopped --partition 0 --id ",
        ],
    },
    // The instance is cut off, and its lease expires.
    Incident {
        topic: "dead",
        configure: |b| b.lease_ttl(Duration::from_secs(3)),
        handler: |_| Err("out of memory").or_block(),
        exit_status: 1,
        words: &[
            ": unassigned: no instance is running (last report from ",
            "out of memory",
        ],
    },
    // The instance is cut off, and keeps its lease.
    Incident {
        topic: "dead-owner",
        configure: |b| b.lease_ttl(HOUR),
        handler: |_| Err("out of memory").or_block(),
        exit_status: 1,
        words: &[
            ": stale: the instance has crashed or cannot reach Redis",
            "out of memory",
        ],
    },
    Incident {
        topic: "full",
        configure: |b| b,
        handler: slow,
        exit_status: 1,
        words: &[
            "error: full[0]: full: ",
            "publishes are rejected; the slowest consumer is billing",
            "$ streamlane topics alter full --max-backlog ",
        ],
    },
    Incident {
        topic: "storm",
        configure: |b| {
            b.delivery(Delivery::LeasedQueue)
                .on_error(OnError::Retry)
                .retry_backoff(HOUR)
                .retry_backoff_max(HOUR)
        },
        handler: |_| Err("503 from the mail server".into()),
        exit_status: 0,
        words: &[
            "200 failed messages are waiting for a retry",
            "503 from the mail server",
            "$ streamlane retries list storm billing",
        ],
    },
    Incident {
        topic: "slow",
        configure: |b| b,
        handler: slow,
        exit_status: 0,
        words: &[
            "warning: slow[0] / billing: slow: the handler has been busy",
            " ms per message",
        ],
    },
    Incident {
        topic: "held",
        configure: |b| b.concurrency(2),
        handler: |m| {
            while m.body() == b"1" && !m.is_cancelled() {
                thread::sleep(Duration::from_millis(50));
            }
            Ok(())
        },
        exit_status: 0,
        words: &[
            ": slow: message ",
            " has held the position for ",
            "$ streamlane tail held --partition 0 --id ",
        ],
    },
    Incident {
        topic: "limited",
        configure: |b| b.rate_limit(1, Duration::from_secs(1)),
        handler: |_| Ok(()),
        exit_status: 0,
        words: &["warning: limited[0] / billing: rate limit: messages have been waiting"],
    },
    Incident {
        topic: "skipping",
        configure: |b| b.on_error(OnError::Skip),
        handler: |_| Err("invalid address".into()),
        exit_status: 0,
        words: &["200 failed messages were skipped", "invalid address"],
    },
    Incident {
        topic: "one-failure",
        configure: |b| b,
        handler: |_| {
            static HAS_FAILED: AtomicBool = AtomicBool::new(false);
            if HAS_FAILED.swap(true, Relaxed) {
                Ok(())
            } else {
                Err("invalid address".into())
            }
        },
        exit_status: 0,
        words: &["1 message was dead-lettered"],
    },
];

#[expect(clippy::unnecessary_wraps, reason = "must match the handler signature")]
fn slow(_: &Message<'_>) -> HandlerResult {
    thread::sleep(Duration::from_millis(500));
    Ok(())
}

/// Starts all incidents. They last until the consumers are dropped.
fn stage(server: &PrivateServer) -> Vec<Consumer> {
    let relay = Relay::to(server).unwrap();
    let start = |incident: &Incident| {
        let name = incident.topic;
        drop(fill_topic(server, name, MESSAGES));
        let url = if name.starts_with("dead") {
            relay.url()
        } else {
            server.url()
        };
        let settings = Settings::default()
            .url(url)
            .with_topic(name, TopicSettings::default().partitions(1));
        let builder = Streams::open(settings)
            .unwrap()
            .consumer(name)
            .name("billing");
        (incident.configure)(builder)
            .handler(incident.handler)
            .start()
            .unwrap()
    };
    let consumers = INCIDENTS.iter().map(start).collect();
    run(
        server,
        &["topics", "alter", "full", "--max-backlog", "10", "--yes"],
    )
    .stdout(0);
    let report = |topic| query(server, &format!("HGETALL re:st:{{{topic}}}:billing"));
    let has_reported = |topic| {
        report(topic)
            .items()
            .iter()
            .any(|value| value.text().contains("blocked"))
    };
    assert!(eventually(TIMEOUT, || has_reported("dead")
        && has_reported("dead-owner")));
    drop(relay);
    // Makes the last report 20 s older, instead of waiting.
    let [field, value] = [0, 1].map(|i| report("dead-owner").items()[i].text());
    let mut value: serde_json::Value = serde_json::from_str(&value).unwrap();
    value["at"] = (value["at"].as_u64().unwrap() - 20_000).into();
    server
        .command(&[
            "HSET",
            "re:st:{dead-owner}:billing",
            &field,
            &value.to_string(),
        ])
        .unwrap();
    consumers
}

#[test]
fn status_and_the_dashboard_name_the_cause_of_each_incident() {
    let server = server();
    let ui = Dashboard::start(&server);
    let _consumers = stage(&server);
    for incident in INCIDENTS {
        let status = || {
            let mut status = program(&["status", incident.topic]);
            CliOutput::of(&status.env("STREAMLANE_URL", server.url()).output().unwrap())
        };
        let names_cause = || {
            thread::sleep(Duration::from_millis(100));
            let output = status();
            output.status == incident.exit_status
                && incident.words.iter().all(|w| output.out.contains(w))
        };
        assert!(
            eventually(TIMEOUT, names_cause),
            "{}: {}",
            incident.topic,
            status().out
        );
        let shows_cause = || {
            thread::sleep(Duration::from_millis(100));
            let problems = ui.problems(incident.topic);
            incident.words.iter().all(|w| problems.contains(w))
        };
        assert!(
            eventually(TIMEOUT, shows_cause),
            "{}: {}",
            incident.topic,
            ui.problems(incident.topic)
        );
    }
    let all = run(&server, &["status"]).stdout(1);
    let (last_error, first_warning) = (all.rfind("\nerror: "), all.find("\nwarning: "));
    assert!(
        last_error < first_warning && first_warning < all.find("\npartition "),
        "{all}"
    );
    let skipping = run(&server, &["status", "skipping", "--json"]).object(0);
    assert!(
        skipping["skipped"] == MESSAGES && skipping["last_error"] == "invalid address",
        "{skipping}"
    );
    let dead = run(&server, &["status", "dead", "--json"]).object(1);
    assert!(
        dead["stale"] == true && dead["problems"][0]["kind"] == "unassigned",
        "{dead}"
    );

    // Every suggested command runs, or asks for confirmation.
    for command in all
        .lines()
        .filter_map(|line| line.strip_prefix("  $ streamlane "))
    {
        let mut args: Vec<_> = command.split(' ').collect();
        let is_watch = args.contains(&"--watch");
        if is_watch {
            args.extend(["--times", "1"]);
        }
        let output = CliOutput::of(&program(&args).output().unwrap());
        assert!(
            matches!(output.status, 0 | 3) || is_watch && output.status == 1,
            "{command}: {output:?}"
        );
    }
}
