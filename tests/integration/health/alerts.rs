//! Evaluates the guide's Prometheus rules with `promtool`.

use std::fs;

use serde_json::{Value, json};
use streamlane::{OrAction, testing::PrivateServer};

use crate::support::{prometheus::promtool, *};

const PAGE: &str = include_str!("../../../src/docs/operations.md");

/// Each counter of single events, with its alert.
const EVENTS: [(&str, &str); 9] = [
    ("streams_gaps_total", "StreamlaneMessagesLost"),
    ("streams_lost_total", "StreamlaneMessagesLost"),
    ("streams_trimmed_unread_total", "StreamlaneMessagesLost"),
    ("streams_dead_displaced_total", "StreamlaneMessagesLost"),
    ("streams_buffer_dropped_total", "StreamlaneMessagesLost"),
    ("streams_skipped_total", "StreamlaneMessagesSkipped"),
    ("streams_dead_total", "StreamlaneDeadLetters"),
    ("streams_publish_refused_total", "StreamlanePublishFailing"),
    ("streams_publish_unknown_total", "StreamlanePublishFailing"),
];

/// Returns a test with one sample per minute. Only `alert` fires from minute 30 to 39, and no alert in the minutes
/// from 15 to 29 and from 42 to 60.
fn case(name: &str, series: impl Iterator<Item = (String, String)>, alert: Option<&str>) -> Value {
    let up = (r#"up{job="billing"}"#.into(), "1+0x60".into());
    let input = series.chain([up]);
    let input = input.map(|(series, values)| json!({ "series": series, "values": values }));

    let checks = (15..40).chain(42..=60).map(|minute| {
        let firing = alert.filter(|_| (30..40).contains(&minute));
        let sample = |name| json!({ "labels": format!("{{alertname={name:?}}}"), "value": 1 });
        json!({
            "expr": r#"group by (alertname) (ALERTS{alertstate="firing"})"#,
            "eval_time": format!("{minute}m"),
            "exp_samples": firing.map(sample).as_slice(),
        })
    });

    json!({
        "name": name,
        "interval": "1m",
        "input_series": input.collect::<Value>(),
        "promql_expr_test": checks.collect::<Value>(),
    })
}

fn check(cases: &[Value]) {
    let rules = PAGE.split("```").find_map(|b| b.strip_prefix("yaml\n"));
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, rules.unwrap()).unwrap();

    let tests = json!({ "rule_files": [file.path()], "tests": cases });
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
