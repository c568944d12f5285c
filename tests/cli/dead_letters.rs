//! `streamlane dead-letters`.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::Stdio,
};

use streamlane::{
    Message, Settings, Streams,
    config::{OnError, TopicSettings},
    testing::PrivateServer,
};

use crate::support::*;

fn dead_letters(server: &PrivateServer, subcommand: &str, more: &[&str]) -> CliOutput {
    run(
        server,
        &[&["dead-letters", subcommand, "lost", "billing"], more].concat(),
    )
}

#[test]
fn list_count_and_show_match_stored_dead_letters() {
    let server = with_dead_letters(12);
    let stored = ids(&server, DEAD_LETTERS);
    let listed = dead_letters(&server, "list", &["--json"]).objects(0);
    assert_eq!(listed.len(), 12);

    for (n, (letter, id)) in listed.iter().zip(&stored).enumerate() {
        assert_eq!(letter["id"], **id);
        let fields = fields(&server, DEAD_LETTERS, id);
        let field = |name: &str| {
            let (_, value) = fields.iter().rev().find(|(n, _)| n == name).unwrap();
            value.clone()
        };

        assert_eq!(letter["last_id"], field("!last"));
        assert_eq!(letter["error"], field("!error"));
        assert_eq!(
            (&letter["body"], &letter["key"]),
            (&field("b").into(), &field("k").into())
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

    for (filter, value, count) in [
        ("--key", "k1", 2),
        ("--key", "k", 0),
        ("--error", "such", 12),
        ("--error", "other", 0),
    ] {
        let found = dead_letters(&server, "list", &["--json", filter, value]).objects(0);
        assert_eq!(found.len(), count, "{filter} {value}");
    }

    let table = dead_letters(&server, "list", &["--limit", "5"]).stdout(0);
    assert_eq!(table.lines().count(), 7, "{table}");
    assert!(
        table.contains("truncated") && table.contains("no such\\taccount"),
        "{table}"
    );

    assert_eq!(
        dead_letters(&server, "list", &["--count"]).stdout(0),
        "12\n"
    );
    assert_eq!(
        dead_letters(&server, "list", &["--count", "--json", "--type", "U"]).object(0)["count"],
        0
    );

    assert_eq!(
        dead_letters(&server, "list", &["--json", "--reason", "handler"])
            .objects(0)
            .len(),
        0
    );

    assert_eq!(
        dead_letters(&server, "list", &["--json", "--since", "1h"])
            .objects(0)
            .len(),
        12
    );
    assert_eq!(
        dead_letters(&server, "list", &["--json", "--until", "1h"])
            .objects(0)
            .len(),
        0
    );

    assert_eq!(
        dead_letters(&server, "list", &["--json", "--partition", "1"])
            .objects(0)
            .len(),
        0
    );

    let details = dead_letters(&server, "show", &[&stored[3]]).stdout(0);
    assert!(
        details.contains(&stored[3]) && details.contains("body           3\n"),
        "{details}"
    );
    assert_eq!(
        dead_letters(&server, "show", &[&stored[3], "--json"]).object(0)["body"],
        "3"
    );
    assert!(
        dead_letters(&server, "show", &["1726000000000-1"])
            .stderr(1)
            .contains("1726000000000-1")
    );
}

#[test]
fn list_shows_both_ends_of_a_long_error() {
    let error = format!("cannot store {}: missing field `celsius`", "x".repeat(300));
    let server = server();
    let streams = seed_topic(&server, "lost", 1, 1);
    let returned = error.clone();
    let consumer = streams.consumer("lost").name("billing");
    let consumer = consumer.handler(move |_| Err(returned.clone().into()));
    consumer.start().unwrap().drain(TIMEOUT).unwrap();

    let table = dead_letters(&server, "list", &[]).stdout(0);
    assert!(table.contains(&error), "{table}");
}

#[test]
fn status_counts_only_unreplayed_dead_letters() {
    let server = with_dead_letters(5);
    let stored = ids(&server, DEAD_LETTERS);
    let assert_status = |expected: &str| {
        let output = program_for(&server, &["status"]).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains(expected), "{text}");
    };

    dead_letters(&server, "replay", &[&stored[0], &stored[3], "--yes"]).stdout(0);
    assert_status(": 3 dead letters; fix");

    // The record of a trimmed dead letter remains.
    query(&server, &format!("XTRIM {DEAD_LETTERS} MAXLEN 4"));
    assert_status(": 3 dead letters; fix");

    dead_letters(&server, "replay", &["--all", "--yes"]).stdout(0);
    let streams = Streams::connect(server.url()).unwrap();
    let consumer = streams.consumer("lost").name("billing");
    let consumer = consumer.handler(|m| match m.body() {
        b"1" | b"2" => Err("fails again".into()),
        _ => Ok(()),
    });
    consumer.start().unwrap().drain(TIMEOUT).unwrap();
    assert_status(": 2 dead letters; fix");

    let fill = "for n = 1, 10000 do redis.call('HSET', KEYS[1], '1-' .. n, '1 1-0') end";
    let records = format!("{DEAD_LETTERS}:meta");
    server.command(&["EVAL", fill, "1", &records]).unwrap();
    assert_status(": 6 dead letters, including any replayed ones;");
}

#[test]
fn preview_counts_what_the_replay_does() {
    let server = server();
    let streams = seed_topic(&server, "lost", 1, 6);
    query(&server, "XADD re:s:{lost}:0 * b untyped");
    dead_letter_all(&streams, &server, 7);
    let stored = ids(&server, DEAD_LETTERS);

    let text = dead_letters(&server, "replay", &["--all", "--rate", "2", "--dry-run"]).stdout(0);
    assert!(text.contains("at least 2.5 s at 2 per second"), "{text}");

    let table: [(&[&str], u64); _] = [
        (&[&stored[0], &stored[0], "1726000000000-9"], 1),
        (&[&stored[0], &stored[1], &stored[6]], 1),
        (&["--all"], 4),
        (&["--all"], 0),
    ];
    for (selection, count) in table {
        for (flag, field) in [("--dry-run", "count"), ("--yes", "replayed")] {
            let replay = ["dead-letters", "replay", "lost", "billing", "--json", flag];
            let output = program_for(&server, &[&replay, selection].concat()).output();
            let object: serde_json::Value =
                serde_json::from_slice(&output.unwrap().stdout).unwrap();
            assert_eq!(object[field], count, "{selection:?} {flag}");
        }
    }
}

#[test]
fn show_includes_headers() {
    let server = server();
    let streams = seed_topic(&server, "lost", 1, 1);
    query(
        &server,
        "XADD re:s:{lost}:0 * b x t T h 6:source3:web1:a1:\t",
    );
    dead_letter_all(&streams, &server, 2);

    let stored = ids(&server, DEAD_LETTERS);
    for (id, expected) in stored.iter().zip(["(none)", "source=web; a=\\t"]) {
        let text = dead_letters(&server, "show", &[id]).stdout(0);
        assert!(
            text.contains(&format!("headers        {expected}\n")),
            "{text}"
        );
    }

    assert_eq!(
        dead_letters(&server, "show", &[&stored[1], "--json"]).object(0)["headers"],
        serde_json::json!([{ "name": "source", "value": "web" }, { "name": "a", "value": "\t" }])
    );
}

#[test]
fn replay_reaches_only_the_consumer_that_failed_by_default() {
    let server = with_dead_letters(2);
    let refused = dead_letters(&server, "replay", &["--all"]).stderr(3);
    assert!(refused.contains("this consumer only"), "{refused}");

    dead_letters(&server, "replay", &["--all", "--yes"]).stdout(0);
    assert_eq!(number(&server, "XLEN re:s:{lost}:0"), 2);

    let streams = Streams::connect(server.url()).unwrap();
    let consumer = streams.consumer("lost").name("billing");
    let consumer = consumer.handler(|_| Ok(())).start().unwrap();
    consumer.drain(std::time::Duration::from_mins(1)).unwrap();
    assert_eq!(consumer.partitions()[0].handled, 2);
}

#[test]
fn replay_requires_confirmation_and_publishes_once() {
    let server = with_dead_letters(4);
    let stored = ids(&server, DEAD_LETTERS);
    let refused = dead_letters(&server, "replay", &["--all", "--to", "everyone"]).stderr(3);
    assert!(
        refused.contains("4 dead letter(s)") && refused.contains("every consumer"),
        "{refused}"
    );
    assert_eq!(number(&server, "XLEN re:s:{lost}:0"), 4);

    let one = dead_letters(
        &server,
        "replay",
        &[
            &stored[0],
            "1726000000000-9",
            "--to",
            "everyone",
            "--yes",
            "--json",
        ],
    )
    .expect_stderr("dead letter 1726000000000-9 not found")
    .object(1);
    assert_eq!(
        (&one["replayed"], &one["not_found"]),
        (&1.into(), &1.into())
    );

    let text = dead_letters(
        &server,
        "replay",
        &["--all", "--to", "everyone", "--yes", "--rate", "1000"],
    )
    .stdout(0);
    assert!(text.contains("replayed 3, already replayed 1,"), "{text}");

    let stream = ids(&server, "re:s:{lost}:0");
    assert_eq!(stream.len(), 8);
    let listed = dead_letters(&server, "list", &["--json"]).objects(0);
    let replayed: Vec<_> = listed
        .iter()
        .map(|l| l["replayed"].as_str().unwrap())
        .collect();
    assert_eq!(replayed, stream[4..]);
    assert_eq!(
        dead_letters(&server, "list", &["--json", "--unreplayed"])
            .objects(0)
            .len(),
        0
    );
}

#[test]
fn delete_requires_confirmation_and_removes_selected_ids() {
    let server = with_dead_letters(6);
    let stored = ids(&server, DEAD_LETTERS);
    let refused = dead_letters(&server, "delete", &[&stored[0], "--discard"]).stderr(3);
    assert!(
        refused.contains("deletes 1 dead letter(s)") && refused.contains("--yes"),
        "{refused}"
    );
    let refused = dead_letters(&server, "delete", &["--all", "--discard"]).stderr(3);
    assert!(refused.contains("deletes 6 dead letter(s)"), "{refused}");
    assert_eq!(ids(&server, DEAD_LETTERS), stored);

    assert_eq!(
        dead_letters(&server, "delete", &[&stored[1], "--yes", "--discard"]).stdout(0),
        "deleted 1\n"
    );
    assert_eq!(
        ids(&server, DEAD_LETTERS),
        [&stored[..1], &stored[2..]].concat()
    );

    let missed = dead_letters(&server, "delete", &[&stored[1], "--yes", "--json"])
        .expect_stderr(&format!("dead letter {} not found", stored[1]));
    assert_eq!(missed.object(1)["deleted"], 0);
    assert_eq!(
        dead_letters(
            &server,
            "delete",
            &["--all", "--until", "1h", "--yes", "--json"]
        )
        .object(0)["deleted"],
        0
    );
    assert_eq!(
        dead_letters(&server, "delete", &["--all", "--yes", "--discard"]).stdout(0),
        "deleted 5\n"
    );
    assert_eq!(number(&server, &format!("XLEN {DEAD_LETTERS}")), 0);
}

#[test]
fn list_fails_for_unknown_consumer() {
    let server = server();
    let streams = seed_topic(&server, "lost", 1, 1);
    let consumer = streams.consumer("lost").name("billing");
    let consumer = consumer.handler_factory(|_| |_: &Message<'_>| Ok(()));
    consumer.start().unwrap().drain(TIMEOUT).unwrap();
    dead_letters(&server, "list", &[]).stdout(0);
    let wrong = run(&server, &["dead-letters", "list", "lost", "biling"]).stderr(1);
    assert!(wrong.contains("consumers list lost"), "{wrong}");
}

#[test]
fn show_prints_external_payload_or_reports_it_missing() {
    let server = server();
    let topic = TopicSettings::default()
        .partitions(1)
        .claim_check_above(64 << 10);
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.with_topic("lost", topic)).unwrap();
    let publisher = streams.publisher("lost").unwrap();
    publisher.publish("k", "T", "x".repeat(70_000)).unwrap();
    for key in query(&server, "KEYS re:x:*").items() {
        query(&server, &format!("DEL {}", key.text()));
    }

    let body = "y".repeat(80_000);
    publisher.publish("k", "T", &body).unwrap();
    dead_letter_all(&streams, &server, 2);
    let stored = ids(&server, DEAD_LETTERS);
    let text = |id| dead_letters(&server, "show", &[id]).stdout(0);
    let gone = "body           missing: 70000 bytes, stored externally, expired or deleted\n";
    assert!(text(&stored[0]).contains(gone), "{}", text(&stored[0]));
    assert!(text(&stored[1]).contains(&format!("body           {body}\n")));

    let listed = dead_letters(&server, "list", &["--json"]).objects(0);
    let payload = |n: usize| (&listed[n]["payload"], &listed[n]["body"]);
    assert_eq!(payload(0), (&"missing".into(), &().into()));
    assert_eq!(payload(1), (&"fetched".into(), &body.into()));
}

#[test]
fn list_shows_the_type_and_key_of_an_existing_stream() {
    let server = server();
    query(&server, "XADD cdc * row customer-7 op Inserted");
    let topic = TopicSettings::default()
        .stream_keys(["cdc"])
        .key_field("row")
        .type_field("op");
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.with_topic("lost", topic)).unwrap();
    let consumer = streams
        .consumer("lost")
        .name("billing")
        .on_error(OnError::DeadLetter)
        .retries(0);
    let consumer = consumer.handler(|_| Err("failed".into())).start().unwrap();
    consumer.drain(std::time::Duration::from_secs(30)).unwrap();

    let table = dead_letters(&server, "list", &[]).stdout(0);
    assert!(table.contains("Inserted  customer-7"), "{table}");
}

#[test]
fn deleting_dead_letters_logs_an_admin_change() {
    let server = with_dead_letters(3);
    let first = ids(&server, DEAD_LETTERS).remove(0);
    for (selection, count) in [(&*first, 1), (&*first, 0), ("--all", 2)] {
        let log = dead_letters(&server, "delete", &[selection, "--discard", "-y", "-v"]).err;
        let line = format!("(event=admin_change topic=lost consumer=billing count={count})");
        assert_eq!(log.matches(&line).count(), usize::from(count > 0), "{log}");
    }
}

#[test]
fn json_listing_does_not_keep_its_rows_in_memory() {
    const LETTERS: usize = 8000;
    const ERROR_KIB: usize = 2;

    let server = with_dead_letters(1);
    let copy = format!(
        "local f = redis.call('XRANGE', KEYS[1], '-', '+')[1][2] \
         for i = 1, #f, 2 do if f[i] == '!error' then f[i + 1] = string.rep('e', {ERROR_KIB} * 1024) end end \
         for n = 2, {LETTERS} do redis.call('XADD', KEYS[1], '*', unpack(f)) end"
    );
    server.command(&["EVAL", &copy, "1", DEAD_LETTERS]).unwrap();

    let args = "dead-letters list lost billing --json --limit 100000";
    let mut command = program_for(&server, &args.split(' ').collect::<Vec<_>>());
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut rows = BufReader::new(child.stdout.take().unwrap()).lines();

    // The unread rows exceed the capacity of the pipe, so the process still runs.
    let mut peak_kib_after = |count| -> usize {
        assert_eq!(rows.by_ref().take(count).count(), count);
        let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
        let (_, peak) = status.split_once("VmHWM:").unwrap();
        peak.split_whitespace().next().unwrap().parse().unwrap()
    };
    let early = peak_kib_after(1600);
    let growth = peak_kib_after(6000).saturating_sub(early);
    assert_eq!(rows.count(), LETTERS - 7600);
    assert!(child.wait().unwrap().success());
    assert!(growth < 6000 * ERROR_KIB / 2, "{growth} KiB");
}
