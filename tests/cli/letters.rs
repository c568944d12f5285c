//! `streamlane dead-letters`.

use std::time::Duration;

use streamlane::{
    Message, Settings, Streams, TopicSettings,
    testing::{PrivateServer, eventually},
};

use crate::support::*;

const PATIENCE: Duration = Duration::from_secs(30);
const LETTERS: &str = "re:d:{lost}:billing";

/// Creates a single-partition topic and dead-letters its `n` messages.
pub(crate) fn lost(n: u32) -> PrivateServer {
    let server = server();
    fails_at(&filled(&server, "lost", 1, n), &server, n);
    server
}

/// Runs a consumer that dead-letters every message.
fn fails_at(streams: &Streams, server: &PrivateServer, messages: u32) {
    let consumer = streams.consumer("lost").name("billing").park(0);
    let consumer = consumer.messages(|_| |_: &Message<'_>| Err("no such\taccount".into()));
    let consumer = consumer.start().unwrap();
    let there = || number(server, &format!("XLEN {LETTERS}")) == i64::from(messages);
    assert!(eventually(PATIENCE, there));
    drop(consumer);
}

fn of(server: &PrivateServer, what: &str, more: &[&str]) -> Said {
    run(
        server,
        &[&["dead-letters", what, "lost", "billing"], more].concat(),
    )
}

#[test]
fn list_count_and_show_match_stored_dead_letters() {
    let server = lost(12);
    let stored = ids(&server, LETTERS);
    let listed = of(&server, "list", &["--json"]).objects(0);
    assert_eq!(listed.len(), 12);
    for (n, (letter, id)) in listed.iter().zip(&stored).enumerate() {
        assert_eq!(letter["id"], **id);
        let fields = fields(&server, LETTERS, id);
        let of = |name: &str| {
            fields
                .iter()
                .rev()
                .find(|(n, _)| n == name)
                .unwrap()
                .1
                .clone()
        };
        assert_eq!(letter["last_id"], of("!last"));
        assert_eq!(letter["error"], of("!error"));
        assert_eq!(
            (&letter["body"], &letter["key"]),
            (&of("b").into(), &of("k").into())
        );
        assert_eq!(letter["body"], n.to_string());
        assert_eq!(
            (&letter["type"], &letter["reason"]),
            (&"T".into(), &"retries".into())
        );
        assert_eq!(
            (&letter["partition"], &letter["replayed"]),
            (&0.into(), &().into())
        );
    }
    let table = of(&server, "list", &["--limit", "5"]).well(0);
    assert_eq!(table.lines().count(), 7, "{table}");
    assert!(
        table.contains("truncated") && table.contains("no such\\taccount"),
        "{table}"
    );

    assert_eq!(of(&server, "list", &["--count"]).well(0), "12\n");
    assert_eq!(
        of(&server, "list", &["--count", "--json", "--type", "U"]).object(0)["count"],
        0
    );
    assert_eq!(
        of(&server, "list", &["--json", "--reason", "handler"])
            .objects(0)
            .len(),
        0
    );
    assert_eq!(
        of(&server, "list", &["--json", "--since", "1h"])
            .objects(0)
            .len(),
        12
    );
    assert_eq!(
        of(&server, "list", &["--json", "--until", "1h"])
            .objects(0)
            .len(),
        0
    );
    assert_eq!(
        of(&server, "list", &["--json", "--partition", "1"])
            .objects(0)
            .len(),
        0
    );

    let whole = of(&server, "show", &[&stored[3]]).well(0);
    assert!(
        whole.contains(&stored[3]) && whole.contains("body           3\n"),
        "{whole}"
    );
    assert_eq!(
        of(&server, "show", &[&stored[3], "--json"]).object(0)["body"],
        "3"
    );
    assert!(of(&server, "show", &["1-1"]).complaint(1).contains("1-1"));
}

#[test]
fn show_includes_headers() {
    let server = server();
    let streams = filled(&server, "lost", 1, 1);
    ask(
        &server,
        "XADD re:s:{lost}:0 * b x t T h 6:source3:web1:a1:\t",
    );
    fails_at(&streams, &server, 2);
    let stored = ids(&server, LETTERS);
    for (id, expected) in stored.iter().zip(["(none)", "source=web; a=\\t"]) {
        let text = of(&server, "show", &[id]).well(0);
        assert!(
            text.contains(&format!("headers        {expected}\n")),
            "{text}"
        );
    }
    assert_eq!(
        of(&server, "show", &[&stored[1], "--json"]).object(0)["headers"],
        serde_json::json!([{ "name": "source", "value": "web" }, { "name": "a", "value": "\t" }])
    );
}

#[test]
fn replay_to_ordered_consumer_suggests_the_flag() {
    let error = of(&lost(1), "replay", &["--all", "--to", "consumer", "--yes"]).complaint(2);
    assert!(
        error.contains("--to everyone") && !error.contains("ReplayTo"),
        "{error}"
    );
}

#[test]
fn replay_requires_confirmation_and_publishes_once() {
    let server = lost(4);
    let stored = ids(&server, LETTERS);
    let refused = of(&server, "replay", &["--all", "--to", "everyone"]).complaint(3);
    assert!(
        refused.contains("4 dead letter(s)") && refused.contains("every consumer"),
        "{refused}"
    );
    assert_eq!(number(&server, "XLEN re:s:{lost}:0"), 4);

    let one = of(
        &server,
        "replay",
        &[&stored[0], "9-9", "--to", "everyone", "--yes", "--json"],
    )
    .after("dead letter 9-9 not found")
    .object(1);
    assert_eq!(
        (&one["replayed"], &one["not_found"]),
        (&1.into(), &1.into())
    );
    let text = of(
        &server,
        "replay",
        &["--all", "--to", "everyone", "--yes", "--rate", "1000"],
    )
    .well(0);
    assert!(text.contains("replayed 3, already replayed 1,"), "{text}");
    let stream = ids(&server, "re:s:{lost}:0");
    assert_eq!(stream.len(), 8);
    let listed = of(&server, "list", &["--json"]).objects(0);
    let replayed: Vec<_> = listed
        .iter()
        .map(|l| l["replayed"].as_str().unwrap())
        .collect();
    assert_eq!(replayed, stream[4..]);
    assert_eq!(
        of(&server, "list", &["--json", "--unreplayed"])
            .objects(0)
            .len(),
        0
    );
}

#[test]
fn delete_requires_confirmation_and_removes_selected_ids() {
    let server = lost(6);
    let stored = ids(&server, LETTERS);
    let refused = of(&server, "delete", &[&stored[0], "--force"]).complaint(3);
    assert!(
        refused.contains("deletes 1 dead letter(s)") && refused.contains("--yes"),
        "{refused}"
    );
    let refused = of(&server, "delete", &["--all", "--force"]).complaint(3);
    assert!(refused.contains("deletes 6 dead letter(s)"), "{refused}");
    assert_eq!(ids(&server, LETTERS), stored);

    assert_eq!(
        of(&server, "delete", &[&stored[1], "--yes", "--force"]).well(0),
        "deleted 1\n"
    );
    assert_eq!(ids(&server, LETTERS), [&stored[..1], &stored[2..]].concat());
    let missed = of(&server, "delete", &[&stored[1], "--yes", "--json"])
        .after(&format!("dead letter {} not found", stored[1]));
    assert_eq!(missed.object(1)["deleted"], 0);
    assert_eq!(
        of(
            &server,
            "delete",
            &["--all", "--until", "1h", "--yes", "--json"]
        )
        .object(0)["deleted"],
        0
    );
    assert_eq!(
        of(&server, "delete", &["--all", "--yes", "--force"]).well(0),
        "deleted 5\n"
    );
    assert_eq!(number(&server, &format!("XLEN {LETTERS}")), 0);
}

#[test]
fn list_fails_for_unknown_consumer() {
    let server = server();
    let streams = filled(&server, "lost", 1, 1);
    let consumer = streams.consumer("lost").name("billing");
    let consumer = consumer.messages(|_| |_: &Message<'_>| Ok(()));
    consumer.start().unwrap().drain(PATIENCE).unwrap();
    of(&server, "list", &[]).well(0);
    let wrong = run(&server, &["dead-letters", "list", "lost", "biling"]).complaint(1);
    assert!(wrong.contains("consumers list lost"), "{wrong}");
}

#[test]
fn show_prints_external_payload_or_reports_it_missing() {
    let server = server();
    let topic = TopicSettings::default().partitions(1).claim_check(true);
    let settings = Settings::default().connection_string(server.url());
    let streams = Streams::open(settings.with_topic("lost", topic)).unwrap();
    let publisher = streams.publisher("lost").unwrap();
    publisher.publish("k", "T", "x".repeat(70_000)).unwrap();
    for key in ask(&server, "KEYS re:x:*").items() {
        ask(&server, &format!("DEL {}", key.text()));
    }
    let there = "y".repeat(80_000);
    publisher.publish("k", "T", &there).unwrap();
    fails_at(&streams, &server, 2);
    let stored = ids(&server, LETTERS);
    let text = |id| of(&server, "show", &[id]).well(0);
    let gone = "body           missing: 70000 bytes, stored externally, expired or deleted\n";
    assert!(text(&stored[0]).contains(gone), "{}", text(&stored[0]));
    assert!(text(&stored[1]).contains(&format!("body           {there}\n")));
    let listed = of(&server, "list", &["--json"]).objects(0);
    let told = |n: usize| (&listed[n]["payload"], &listed[n]["body"]);
    assert_eq!(told(0), (&"missing".into(), &().into()));
    assert_eq!(told(1), (&"fetched".into(), &there.into()));
}
