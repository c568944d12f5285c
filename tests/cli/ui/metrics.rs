//! The dashboard's `/metrics`.

use std::collections::BTreeSet;

use serde_json::json;
use streamlane::{
    Streams,
    testing::{Direction, Fault, PrivateServer, Relay},
};

use super::Dashboard;
use crate::{
    prometheus::{parse, promtool},
    support::*,
};

const GUIDE: &str = include_str!("../../../src/docs/monitoring.md");

/// Stores five messages that `billing` has not read, after its only instance has stopped.
fn scaled_to_zero() -> PrivateServer {
    let server = server();
    let streams = seed_topic(&server, "orders", 2, 1);
    let consumer = streams
        .consumer("orders")
        .name("billing")
        .handler(|_| Ok(()));
    consumer.start().unwrap().drain(TIMEOUT).unwrap();

    for partition in [0, 0, 1, 1, 1] {
        query(
            &server,
            &format!("XADD re:s:{{orders}}:{partition} * b x t T"),
        );
    }
    server
}

fn scrape(ui: &Dashboard, path: &str) -> String {
    let response = ui.wait_for(path, "streams_dashboard_");
    response.split_once("\r\n\r\n").unwrap().1.into()
}

#[test]
fn consumers_without_instances_have_a_lag_and_the_cause_of_status() {
    let server = scaled_to_zero();
    for command in [
        "HSET re:c:{orders} new positions broken positions untracked nothing queue group a\"b\\c positions",
        "SET re:p:{orders}:broken text",
        "XGROUP CREATE re:s:{orders}:0 queue 0",
        "XGROUP CREATE re:s:{orders}:1 queue 0",
        "XREADGROUP GROUP queue m STREAMS re:s:{orders}:0 >",
        "ZADD re:r:{orders}:queue 9999999999999 retry",
    ] {
        query(&server, command);
    }

    let text = scrape(&Dashboard::start(&server), "prefix/metrics");
    promtool(&["check", "metrics"], &text);
    let families = parse(&text).unwrap();
    let find = |name: &str, consumer: &str| {
        let all = families[&format!("streams_dashboard_{name}")].series.iter();
        all.map(|(_, series)| series)
            .find(|(labels, _)| labels["consumer"] == consumer)
    };
    for (consumer, expected) in [
        ("billing", Some(5.0)),
        ("new", Some(6.0)),
        ("a\"b\\c", Some(6.0)),
        ("queue", Some(7.0)),
        ("broken", None),
        ("untracked", None),
    ] {
        let value = find("unprocessed", consumer).map(|(_, value)| *value);
        assert_eq!(value, expected, "{consumer}: {text}");
    }
    assert!(find("problems", "broken").is_some(), "{text}");
    assert!(find("oldest_age_seconds", "new").is_none(), "{text}");

    let status = run(&server, &["status"]).stdout(2);
    for name in ["state", "problems"] {
        let (labels, _) = find(name, "billing").unwrap();
        assert!(
            status.contains(&format!(" / billing: {}: ", labels["cause"])),
            "{status}{text}"
        );
    }

    let words = GUIDE.split(['`', '{']);
    let documented: BTreeSet<_> = words
        .filter(|word| word.starts_with("streams_dashboard_"))
        .collect();
    assert_eq!(documented, families.keys().map(String::as_str).collect());
}

#[test]
fn documented_query_returns_the_lag_once_for_two_dashboards() {
    let server = scaled_to_zero();
    let text = scrape(&Dashboard::start(&server), "metrics");
    let mut input = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (series, value) = line.split_once("} ").unwrap();
        for instance in ["a", "b"] {
            input.push(
                json!({ "series": format!("{series},instance=\"{instance}\"}}"), "values": value }),
            );
        }
    }

    let query = GUIDE
        .split("```")
        .find_map(|block| block.strip_prefix("promql\n"));
    let expected = json!([{ "labels": "{}", "value": 5 }]);
    let check = json!({ "expr": query.unwrap(), "eval_time": "0m", "exp_samples": expected });
    let test = json!({ "interval": "15s", "input_series": input, "promql_expr_test": [check] });
    promtool(
        &["test", "rules", "/dev/stdin"],
        &json!({ "tests": [test] }).to_string(),
    );
}

#[test]
fn documented_alert_ignores_a_consumer_without_instances_and_messages() {
    let server = scaled_to_zero();
    let streams = Streams::connect(server.url()).unwrap();
    let idle = streams.consumer("orders").name("idle").handler(|_| Ok(()));
    idle.start().unwrap().drain(TIMEOUT).unwrap();

    let text = scrape(&Dashboard::start(&server), "metrics");
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    let input: Vec<_> = samples
        .map(|line| line.rsplit_once(' ').unwrap())
        .map(|(series, value)| json!({ "series": series, "values": value }))
        .collect();

    let is_alert = |code: &&str| code.starts_with("streams_dashboard_problems");
    let alert = GUIDE.split('`').find(is_alert).unwrap();
    let query = format!("count by (consumer) ({alert})");
    let expected = json!([{ "labels": r#"{consumer="billing"}"#, "value": 1 }]);
    let check = json!({ "expr": query, "eval_time": "0m", "exp_samples": expected });
    let test = json!({ "interval": "15s", "input_series": input, "promql_expr_test": [check] });
    promtool(
        &["test", "rules", "/dev/stdin"],
        &json!({ "tests": [test] }).to_string(),
    );
}

#[test]
fn no_value_is_served_while_redis_is_down_or_silent() {
    let server = scaled_to_zero();
    let relay = Relay::to(&server).unwrap();
    let args = ["ui", "--listen", "127.0.0.1:0", "--url", &relay.url()];
    let ui = Dashboard::spawn(&mut program(&args));

    for fault in [Fault::BlackHole, Fault::CutAfter(0)] {
        scrape(&ui, "metrics");
        relay.fault(Direction::Replies, fault);
        let response = ui.wait_for("metrics", "HTTP/1.1 503");
        assert!(!response.contains("streams_"), "{response}");
        relay.heal();
    }
}
