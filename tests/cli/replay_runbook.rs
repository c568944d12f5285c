//! Follows the runbook that replays an hour into a test environment.

use std::collections::BTreeMap;

use serde_json::Value;
use streamlane::{StreamId, testing::PrivateServer};

use crate::{changes::page::Procedure, support::*, tail_range::tool};

const TITLE: &str = "Replay an hour into a test environment";

fn field<'a>(line: &'a Value, name: &str) -> &'a str {
    line[name].as_str().unwrap()
}

fn table(server: &PrivateServer) -> String {
    let lines = tool(server, "latest prices").objects(0);
    let values = lines.iter().map(|l| (field(l, "key"), field(l, "body")));
    let values = values.collect::<BTreeMap<_, _>>().into_iter();
    let pairs: Vec<_> = values.map(|(k, v)| format!("{k}={v}")).collect();
    pairs.join(" ")
}

/// Publishes each `key=value`, or a deletion for an empty value. Returns a time between these messages and later ones.
fn publish(server: &PrivateServer, changes: &str) -> String {
    let mut last = StreamId::MIN;
    for (key, value) in changes.split(' ').filter_map(|c| c.split_once('=')) {
        let command = match value {
            "" => format!("publish prices --key {key} --delete"),
            _ => format!("publish prices --key {key} --type Price {value}"),
        };
        last = tool(server, &command).stdout(0).trim().parse().unwrap();
    }

    let next = StreamId::new(last.ms() + 1, 0).timestamp();
    assert!(eventually(TIMEOUT, || std::time::SystemTime::now() > next));
    jiff::Timestamp::try_from(next).unwrap().to_string()
}

#[test]
fn hour_is_replayed_onto_the_documented_table() {
    let production = PrivateServer::builder().tcp().start().unwrap();
    tool(
        &production,
        "topics create prices --keep-latest --partitions 4",
    )
    .stdout(0);
    publish(&production, "quiet=1 trimmed=1 retained=1 gone=1 early=1");
    for p in 0..4 {
        query(&production, &format!("XTRIM re:s:{{prices}}:{p} MAXLEN 0"));
    }

    // Each partition needs a message before the listing, or its export could not rule out a gap.
    let deletion = |n| format!(r#"{{"type":"streamlane-deletion","key":"{n}","body":""}}"#);
    let fillers = (0..32).map(deletion).collect::<Vec<_>>().join("\n");
    run_with(
        &production,
        &["publish", "prices", "--from-json"],
        fillers.as_bytes(),
    )
    .stdout(0);
    let listed_at = publish(&production, "a=");
    let saved = tool(&production, "latest prices").stdout(0);
    let start = publish(&production, "retained=2 early=");
    let at_start = table(&production);
    let end = publish(&production, "retained=3 trimmed=3 new=3 gone= retained=4");
    let at_end = table(&production);
    publish(&production, "retained=5 trimmed=5 new=5 early=5");

    for has_saved_table in [false, true] {
        let test = PrivateServer::builder().tcp().start().unwrap();
        let mut page = Procedure::new(TITLE, &production);
        page.set_host("10.0.9.1", &test);
        page.replace("2026-01-31T08:00:00Z", &start);
        page.replace("2026-01-31T09:00:00Z", &end);

        page.run();
        page.run();
        let mut expected = "new=5 quiet=1 retained=2 trimmed=5";
        if has_saved_table {
            page.follow("use the last `table.jsonl` that was complete", || {
                std::fs::write(production.dir().join("table.jsonl"), &saved).unwrap();
            });
            page.follow("replace `--from start` with the time", || {});
            page.replace("--from start", &format!("--from {listed_at}"));
            page.follow("omit `--allow-trimmed`", || {});
            page.replace("--allow-trimmed", "");
            expected = &at_start;
        }
        for _ in 0..4 {
            page.run();
        }
        assert_eq!(table(&test), expected);

        let replayed_from = publish(&test, "a=");
        page.run();
        assert_eq!(table(&test), at_end);

        let messages = |server, range: &str| {
            let lines = tool(server, &format!("tail prices --json {range}")).objects(0);
            let message = |l| ["key", "type", "body"].map(|name| field(l, name).to_owned());
            let mut messages: Vec<_> = lines.iter().map(message).collect();

            // Messages of different partitions can share a millisecond.
            messages.sort_by(|a, b| a[0].cmp(&b[0]));
            messages
        };
        let hour = messages(&production, &format!("--from {start} --until {end}"));
        assert_eq!(hour.len(), 5);
        assert_eq!(messages(&test, &format!("--from {replayed_from}")), hour);
    }
}
