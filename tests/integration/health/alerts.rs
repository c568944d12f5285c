//! Evaluates the Prometheus rules of the production set-up with `promtool`.

use serde_json::{Value, json};
use streamlane::{OrAction, config::StartFrom, testing::PrivateServer};

use crate::support::{prometheus::promtool, *};

const RULES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/src/examples/production/alerts.yml"
);

/// Each counter of single events, with its alert.
const EVENTS: [(&str, &str); 11] = [
    ("streams_gaps_total", "StreamlaneMessagesLost"),
    ("streams_lost_total", "StreamlaneMessagesLost"),
    ("streams_trimmed_unread_total", "StreamlaneMessagesLost"),
    ("streams_dead_displaced_total", "StreamlaneMessagesLost"),
    ("streams_buffer_dropped_total", "StreamlaneMessagesLost"),
    ("streams_skipped_total", "StreamlaneMessagesSkipped"),
    ("streams_dead_total", "StreamlaneDeadLetters"),
    ("streams_requests_dropped_total", "StreamlaneDeadLetters"),
    (
        "streams_requests_unknown_total",
        "StreamlaneRequestOutcomeUnknown",
    ),
    ("streams_publish_refused_total", "StreamlanePublishFailing"),
    ("streams_publish_unknown_total", "StreamlanePublishFailing"),
];

/// Returns a check that only `alert` fires at that time.
fn expect_firing(seconds: u32, alert: Option<&str>) -> Value {
    let sample = |name| json!({ "labels": format!("{{alertname={name:?}}}"), "value": 1 });
    json!({
        "expr": r#"group by (alertname) (ALERTS{alertstate="firing"})"#,
        "eval_time": format!("{seconds}s"),
        "exp_samples": alert.map(sample).as_slice(),
    })
}

/// Returns a test with one sample per minute. Only `alert` fires from minute 30 to 39, and no alert in the minutes
/// from 15 to 29 and from 42 to 60.
fn case(name: &str, series: impl Iterator<Item = (String, String)>, alert: Option<&str>) -> Value {
    let up = (r#"up{job="billing"}"#.into(), "1+0x60".into());
    let input = series.chain([up]);
    let input = input.map(|(series, values)| json!({ "series": series, "values": values }));

    let checks = (15..40).chain(42..=60).map(|minute| {
        let firing = alert.filter(|_| (30..40).contains(&minute));
        expect_firing(60 * minute, firing)
    });

    json!({
        "name": name,
        "interval": "1m",
        "input_series": input.collect::<Value>(),
        "promql_expr_test": checks.collect::<Value>(),
    })
}

fn check(cases: &[Value]) {
    let interval = &cases[0]["interval"];
    let tests = json!({ "rule_files": [RULES], "evaluation_interval": interval, "tests": cases });
    promtool(&["test", "rules", "/dev/stdin"], &tests.to_string());
}

#[test]
fn each_counter_fires_its_alert_only_after_an_event() {
    const AT_START: &str = "an event at the start";

    // The samples of each instance. `5+0x9` is ten samples of 5, and `_x9` is nine minutes without one.
    let histories: [(&str, &[&str], bool); 14] = [
        ("an event while running", &["0+0x29 1+0x30"], true),
        ("a further event", &["5+0x29 6+0x30"], true),
        (AT_START, &["_x30 5+0x30"], true),
        ("a process that exits at once", &["_x30 5 stale"], true),
        (
            "a return after no event",
            &["0+0x9 stale _x19 5+0x30"],
            true,
        ),
        (
            "a return after more events",
            &["7+0x9 stale _x19 5+0x30"],
            true,
        ),
        (
            "the old count after a restart",
            &["5+0x27 0 0 5+0x30"],
            true,
        ),
        ("a crash after the first scrape", &["_x30 5 0+0x29"], true),
        ("a restart with fewer events", &["7+0x29 5+0x30"], true),
        ("a clean start", &["_x30 0+0x30"], false),
        ("a deployment", &["5+0x29 stale", "_x30 0+0x30"], false),
        ("a restart", &["5+0x29 stale 0+0x30"], false),
        ("a failed scrape", &["5+0x29 stale 5+0x30"], false),
        ("many failed scrapes", &["5+0x9 stale _x19 5+0x30"], false),
    ];

    for (history, instances, fires) in histories {
        println!("{history}");

        // The counters share their recording rules, so one history shows that an alert uses them.
        let events = if history == AT_START {
            &EVENTS[..]
        } else {
            &EVENTS[..1]
        };
        let cases = events.iter().map(|&(counter, alert)| {
            let series = instances.iter().enumerate();
            let series = series.map(|(n, values)| {
                let series = format!(r#"{counter}{{instance="{n}"}}"#);
                (series, values.to_string())
            });
            let name = format!("{counter}: {history}");
            case(&name, series, fires.then_some(alert))
        });
        check(&cases.collect::<Vec<_>>());
    }
}

#[test]
fn lost_host_fires_within_four_minutes_but_a_reboot_does_not() {
    const REPLICAS: &str = r#"redis_connected_slaves{job="redis",instance="primary"}"#;
    const HEALTHY_SENTINELS: &str = r#"redis_sentinel_master_ok_sentinels{job="sentinel"}"#;
    const KNOWN_SENTINELS: &str = r#"redis_sentinel_master_sentinels{job="sentinel"}"#;

    // Each series has its normal value, its value during a fault, and the alert for that.
    let faults = [
        (
            r#"up{job="billing",instance="1"}"#,
            1,
            0,
            "StreamlaneInstanceDown",
        ),
        (r#"up{job="redis"}"#, 1, 0, "RedisDown"),
        (r#"redis_up{job="redis"}"#, 1, 0, "RedisDown"),
        (r#"redis_up{job="sentinel"}"#, 1, 0, "RedisDown"),
        (REPLICAS, 2, 1, "RedisReplicaMissing"),
        (HEALTHY_SENTINELS, 3, 2, "RedisSentinelMissing"),
        (KNOWN_SENTINELS, 3, 4, "RedisSentinelMissing"),
    ];
    let constants = [
        (r#"up{job="billing",instance="2"}"#, 1),
        (
            r#"redis_instance_info{job="redis",instance="primary",role="master"}"#,
            1,
        ),
        (
            r#"redis_instance_info{job="redis",instance="replica",role="slave"}"#,
            1,
        ),
        (
            r#"redis_connected_slaves{job="redis",instance="replica"}"#,
            0,
        ),
    ];

    let mut cases = Vec::new();
    for (faulty, _, bad, alert) in faults {
        // With a sample every 15 s, a reboot lasts from 1:00 to 3:15, and the host is lost at 6:00.
        // On a data host, the sentinel's delay adds a minute.
        let delay = if alert.starts_with("Redis") { 60 } else { 0 };
        let (down, up) = (9 + delay / 15, 9 - delay / 15);
        let history = |series, good| {
            let bad = if series == faulty { bad } else { good };
            format!("{good}+0x3 {bad}+0x{down} {good}+0x{up} {bad}+0x20")
        };
        let all = faults.map(|(series, good, ..)| (series, good));
        let input = all.into_iter().chain(constants);
        let input = input.map(|(s, good)| json!({ "series": s, "values": history(s, good) }));

        let times = (0..=360).step_by(15).map(|seconds| (seconds, None));
        let checks = times.chain([(525 + delay, Some(alert))]);
        let checks = checks.map(|(seconds, alert)| expect_firing(seconds, alert));
        cases.push(json!({
            "name": faulty,
            "interval": "15s",
            "input_series": input.collect::<Value>(),
            "promql_expr_test": checks.collect::<Value>(),
        }));
    }
    check(&cases);
}

#[test]
fn replica_that_is_not_in_sync_fires_but_a_reboot_does_not() {
    // The replicas in sync and the connected ones, with one sample per minute.
    let histories = [
        ("lagging", "2+0x25 1+0x13 2+0x20", "2+0x60", true),
        ("never joined", "1+0x39 2+0x20", "1+0x25 2+0x34", true),
        ("lost", "1+0x25 0+0x13 1+0x20", "1+0x25 0+0x13 1+0x20", true),
        (
            "rebooted",
            "2+0x25 1+0x2 2+0x31",
            "2+0x25 1+0x1 2+0x32",
            false,
        ),
        ("no replica", "0+0x60", "0+0x60", false),
    ];
    check(&histories.map(|(name, in_sync, connected, fires)| {
        let series = [("in_sync", in_sync), ("connected", connected)].map(|(metric, values)| {
            let series = format!(r#"streams_replicas_{metric}{{server="a:1"}}"#);
            (series, values.to_owned())
        });
        let alert = fires.then_some("StreamlaneReplicaNotInSync");
        case(name, series.into_iter(), alert)
    }));
}

#[test]
fn unanswered_requests_fire_but_a_short_stall_does_not() {
    let histories = [
        ("an overload", "0+0x28 1+0x10 0+0x20", true),
        ("a stall", "0+0x28 1 0+0x30", false),
    ];
    check(&histories.map(|(name, values, fires)| {
        let series = r#"streams_problems{cause="unanswered"}"#;
        let alert = fires.then_some("StreamlaneRequestsUnanswered");
        case(name, [(series.into(), values.into())].into_iter(), alert)
    }));
}

#[test]
fn first_scrape_of_a_consumer_fires_for_dead_letters_but_not_for_a_trimmed_topic() {
    for (max_len, counter, alert) in [
        ("205", "streams_dead_total", Some("StreamlaneDeadLetters")),
        ("200", "streams_trimmed_before_start_total", None),
    ] {
        let server = PrivateServer::start().unwrap();
        let streams = open(&server.url(), "trades", 1);
        let publisher = streams.publisher("trades").unwrap();
        for n in 0..205 {
            let body = if n < 5 { "bad" } else { "1" };
            publisher.publish("", "T", body).unwrap();
        }
        let key = stream_key("trades", 0);
        run_command(&server, &["XTRIM", &key, "MAXLEN", max_len]);

        let builder = streams.consumer("trades").name("billing");
        let builder = builder.start_from(StartFrom::Beginning);
        let builder = builder.handler(|m| body_text(m).parse::<u8>().map(drop).or_dead_letter());
        let _consumer = builder.start().unwrap();
        let scrape = || streams.metrics().to_prometheus();
        let has = |name, value| {
            let is_match = |line: &str| line.starts_with(name) && line.ends_with(value);
            scrape().lines().any(is_match)
        };
        wait_until("the backlog", || {
            has("streams_consumed_total", " 200") && has(counter, " 5")
        });

        let text = scrape();
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        let series = samples.map(|line| {
            let (series, value) = line.rsplit_once(' ').unwrap();
            (series.into(), format!("_x30 {value}+0x30"))
        });
        check(&[case(counter, series, alert)]);
    }
}
