//! `streamlane state`.

use std::{fs, time::Duration};

use serde_json::{Value, json};
use streamlane::{
    Settings, Streams, admin::state::StateEntry, config::AclRole, consumer::LaneState,
    health::Cause, state::KeyedState, testing::PrivateServer,
};

use crate::{harness::PrivateCluster, support::*};

const TIMEOUT: Duration = Duration::from_mins(1);
const BALANCES: KeyedState<u32> = KeyedState::new("balances");

fn cli(url: &str, line: &str) -> CliOutput {
    let words: Vec<_> = line.split(' ').collect();
    CliOutput::of(&program(&words).args(["--url", url]).output().unwrap())
}

#[test]
fn table_is_listed_read_exported_and_deleted_only_on_request() {
    let server = server();
    let cluster = PrivateCluster::start(3, 0).unwrap();
    for (url, prefix) in [(server.url(), "re:"), (cluster.url(), "{bank}:")] {
        let cli = |line: &str| cli(&url, &format!("{line} --key-prefix {prefix}"));
        let streams = Streams::open(Settings::default().url(&*url).key_prefix(prefix)).unwrap();
        cli("publish orders --create --type T x").stdout(0);
        let builder = streams.consumer("orders").name("payments");
        let builder = builder.transactional_handler(|_, tx| {
            // More than one page of `SCAN`, and enough for a thousands separator.
            for n in 0..1001 {
                tx.set(BALANCES, n.to_string(), &n)?;
            }
            Ok(tx.set(KeyedState::new("bal*"), b"\xff}:", &true)?)
        });
        let consumer = builder.start().unwrap();
        let reader = streams.state_reader(BALANCES);
        assert!(eventually(TIMEOUT, || reader.get("7").unwrap().is_some()));

        let tables = cli("state list --json").objects(0);
        let sizes: Vec<_> = tables
            .iter()
            .map(|t| json!([t["table"], t["values"]]))
            .collect();
        assert_eq!(sizes, [json!(["bal*", 1]), json!(["balances", 1001])]);
        assert!(tables[1]["memory_bytes"].as_u64().unwrap() > 10_010);
        assert!(cli("state list").stdout(0).contains("1,001"));

        assert_eq!(cli("state get balances 7").stdout(0), "7\n");
        assert_eq!(cli("state get balances 7 --json").object(0)["value"], 7);
        assert_eq!(cli("state export bal*").object(0)["key_hex"], "ff7d3a");
        let lines = cli("state export balances").objects(0);
        let mut values: Vec<_> = lines.iter().map(|l| l["value"].as_u64().unwrap()).collect();
        values.sort_unstable();
        assert!(values.into_iter().eq(0..1001));

        for (line, status, text) in [
            ("get balances nobody", 1, "no value"),
            ("get typo 7", 1, "or does not exist"),
            ("export typo", 1, "no values"),
            ("delete typo --all -y --discard --force", 1, "no values"),
            ("delete balances}:1 --all -y --discard", 64, "braces"),
            (
                "delete balances --all -y --force",
                2,
                "1001 values (needs --discard)",
            ),
            (
                "delete balances --all -y --discard",
                2,
                "payments of topic orders",
            ),
            ("delete balances --all --discard --force", 3, "--yes"),
            (
                "delete balances --all -y --discard --force --dry-run",
                0,
                "",
            ),
            ("delete bal* --all -y --discard --force", 0, ""),
        ] {
            let output = cli(&format!("state {line}"));
            assert!(
                output.status == status && output.err.contains(text),
                "{line}: {output:?}"
            );
        }
        assert!(
            streams
                .admin()
                .delete_state("balances")
                .discard()
                .apply()
                .is_err()
        );

        let file = server.dir().join("balances.jsonl");
        fs::write(&file, cli("state export balances").stdout(0)).unwrap();
        let import = format!("state import copy {} -y --json", file.display());
        assert!(cli(&import).stderr(2).contains("payments of topic orders"));
        assert_eq!(cli(&format!("{import} --force")).object(0)["added"], 1001);
        cli("state set copy 7 -1 -y --discard --force").stdout(0);
        assert_eq!(cli("state get copy 7").stdout(0), "-1\n");
        cli("state delete copy 8 -y --discard --force").stdout(0);
        let deleted = cli("state delete copy --all -y --discard --force --json");
        assert_eq!(deleted.object(0)["values"], 1000);

        let _ = consumer.stop();
        let cancelled = streams.admin().on_progress(|deleted| deleted == 0);
        let first = cancelled
            .delete_state("balances")
            .discard()
            .apply()
            .unwrap();
        assert!((1..400).contains(&first));
        let rest = cli("state delete balances --all -y --discard --json").object(0);
        assert_eq!(rest["values"], 1001 - first);
        assert!(cli("state list --json").objects(0).is_empty());
    }

    // Without a hash tag in the prefix, these tables are on different nodes.
    for table in ["orders", "payments"] {
        let key = format!("re:kv:{{{table}}}:k");
        cluster.command(&key, &["SET", &key, "1"]).unwrap();
        let line = cli(&cluster.url(), &format!("state export {table}")).object(0);
        assert_eq!(line["key"], "k");
    }
    assert_eq!(cli(&cluster.url(), "state list --json").objects(0).len(), 2);
}

/// Returns a server, and the URL of a user with only the operator's permissions.
fn server_with_operator() -> (PrivateServer, String) {
    let server = PrivateServer::builder().tcp().start().unwrap();
    query(&server, "ACL SETUSER operator on >pw ~re:*");
    for command in AclRole::Admin.commands().filter(|c| *c != "memory|usage") {
        query(&server, &format!("ACL SETUSER operator +{command}"));
    }
    let url = server.tcp_url().replace("://", "://operator:pw@");
    (server, url)
}

/// Returns the values of a table, sorted by key.
fn stored(server: &PrivateServer, table: &str) -> Vec<StateEntry> {
    let mut entries = Vec::new();
    let admin = Streams::connect(server.url()).unwrap().admin();
    let visit = |entry| {
        entries.push(entry);
        true
    };
    admin.export_state(table, visit).unwrap();
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    entries
}

#[test]
fn import_restores_an_export_with_its_expiry_times() {
    let (server, url) = server_with_operator();
    let large = format!("\"{}\"", "x".repeat(1_100_000));
    let deep = "[".repeat(200) + &"]".repeat(200);
    let values: [&[u8]; 9] = [
        b"340282366920938463463374607431768211455",
        b"[1.10, -0, 1e999]",
        br#"{"b":"\",\"value\":}","a":null,"a":"\u00e9"}"#,
        b"null",
        large.as_bytes(),
        deep.as_bytes(),
        b"{not json",
        b"\xff\0",
        b"",
    ];
    let mut client = server.client().unwrap();
    for (i, value) in (0..).zip(values) {
        let key = [b"re:kv:{t}:", &[i * 30][..]].concat();
        client.send(&[&b"SET"[..], &key, value]).unwrap();
        client.receive().unwrap();
    }
    query(&server, "SET re:kv:{t}:expiring 1 PXAT 9000000000123");

    let export = cli(&url, "state export t").stdout(0);
    assert!(export.contains(r#""expires_at":"2255-03-14T16:00:00.123Z""#));
    let file = server.dir().join("t.jsonl");
    let expired = r#" { "value" : 1 , "key" : "old", "expires_at": "2020-01-01T00:00:00Z" } "#;
    fs::write(&file, format!("{export}\r\n{expired}")).unwrap();
    let import = format!("state import a {} -y --json", file.display());
    let counts = |o: Value| ["added", "replaced", "expired", "malformed"].map(|n| o[n].clone());
    assert_eq!(counts(cli(&url, &import).object(0)), [10, 0, 1, 4]);
    assert!(stored(&server, "a") == stored(&server, "t"));
    assert_eq!(
        number(&server, "PEXPIRETIME re:kv:{a}:expiring"),
        9_000_000_000_123
    );

    // A replaced value loses its expiry, and the other keys stay.
    query(&server, "SET re:kv:{b}:Z 1 EX 3600");
    query(&server, "SET re:kv:{b}:other 1");
    let args = ["state", "import", "b", "-y", "--discard", "--json"];
    let report = run_with(&server, &args, export.as_bytes()).object(0);
    assert_eq!(counts(report), [9, 1, 0, 4]);
    cli(&url, "state delete b other -y --discard").stdout(0);
    assert!(stored(&server, "b") == stored(&server, "t"));

    // A change keeps the expiry, unless it has its own.
    cli(&url, "state set a expiring 2 -y --discard").stdout(0);
    assert_eq!(
        number(&server, "PEXPIRETIME re:kv:{a}:expiring"),
        9_000_000_000_123
    );
    cli(&url, "state set a expiring 3 --ttl 2h -y --discard").stdout(0);
    assert!((3600..=7200).contains(&number(&server, "TTL re:kv:{a}:expiring")));

    let args = ["state", "set", "a", "00", "--hex", "-y", "--discard"];
    run_with(&server, &args, b"[4]\n").stdout(0);
    assert_eq!(cli(&url, "state get a 00 --hex").stdout(0), "[4]\n");
    cli(&url, "state delete a 00 --hex -y --discard").stdout(0);
    assert_eq!(stored(&server, "a").len(), 9);
}

#[test]
fn invalid_or_unconfirmed_change_writes_nothing() {
    let server = server();
    query(&server, "SET re:kv:{t}:ann 1");
    let assert_refused = |output: CliOutput, status, text: &str| {
        assert!(
            output.status == status && output.err.contains(text),
            "{text}: {output:?}"
        );
        assert_eq!(
            stored(&server, "t"),
            [StateEntry::new("ann", "1")],
            "{text}"
        );
    };

    // Each input starts with more valid lines than one round trip writes.
    let valid: Vec<_> = (0..300)
        .map(|n| json!({ "key": n.to_string(), "value": n }).to_string())
        .collect();
    for (last, status, text) in [
        (r#"{"key":"a","value":[1"#, 64, "line 301 is not valid JSON"),
        ("[]", 64, "not an object"),
        (r#"{"key":"a","value":1,"value":2}"#, 64, "unique fields"),
        ("{}", 64, "no \"key\""),
        (r#"{"key":1,"value":1}"#, 64, "not a string"),
        (r#"{"key_hex":"x","value":1}"#, 64, "invalid \"key\""),
        (r#"{"key":"a"}"#, 64, "either"),
        (r#"{"key":"a","value":1,"malformed":"x"}"#, 64, "either"),
        (r#"{"key":"a","value":1,"ttl":"1h"}"#, 64, "unknown field"),
        (r#"{"key":"a","value":1,"expires_at":"1h"}"#, 64, "RFC 3339"),
        (r#"{"key":"","value":1}"#, 64, "line 301 has an empty key"),
        (r#"{"key":"7","value":1}"#, 64, "same key as line 8"),
        (r#"{"key":"ann","value":2}"#, 2, "needs --discard"),
    ] {
        let input = format!("{}\n{last}", valid.join("\n"));
        let args = ["state", "import", "t", "-", "-y"];
        assert_refused(run_with(&server, &args, input.as_bytes()), status, text);
    }

    for (line, status, text) in [
        ("import t -y", 64, "no lines"),
        ("import t missing.jsonl -y", 64, "missing.jsonl"),
        ("set t ann text -y --discard", 64, "not JSON"),
        ("set t ann -y --discard", 64, "not JSON"),
        ("set t ann 2 -y", 2, "needs --discard"),
        ("set t ann 2 --discard", 3, "--yes"),
        ("set t ann 2 -y --discard --dry-run", 0, ""),
        ("delete t ann -y", 2, "needs --discard"),
        ("delete t bob -y --discard", 1, "no value"),
        ("delete t -y --discard --force", 64, "<KEY>"),
        ("delete t  -y --discard --force", 64, "the key is empty"),
        ("delete t ann --all -y --discard", 64, "cannot be used with"),
    ] {
        assert_refused(cli(&server.url(), &format!("state {line}")), status, text);
    }
}

#[test]
fn set_accepts_only_the_depth_that_a_handler_can_read() {
    const TREES: KeyedState<Value> = KeyedState::new("trees");

    let server = server();
    let reader = Streams::connect(server.url()).unwrap().state_reader(TREES);
    let nested = |open: &str, close: &str, n| open.repeat(n) + "1" + &close.repeat(n);
    for (value, status) in [
        (nested("[", "]", 127), 0),
        (nested("[", "]", 128), 64),
        (nested(r#"{"\"]":"#, "}", 127), 0),
        (nested(r#"{"\"]":"#, "}", 128), 64),
        (json!("[".repeat(200)).to_string(), 0),
        (json!(vec![[1]; 200]).to_string(), 0),
    ] {
        let args = ["state", "set", "trees", "k", "-y", "--discard"];
        let output = run_with(&server, &args, value.as_bytes());
        assert_eq!(output.status, status, "{value}: {output:?}");
        reader.get("k").unwrap().unwrap();
    }
}

#[test]
fn preview_warns_that_a_table_is_new() {
    let server = server();
    query(&server, "SET re:kv:{balances}:ann 1");
    for (table, is_new) in [("balances", false), ("balance", true), ("bal*", true)] {
        let line = format!("state set {table} bob 1 --dry-run");
        let preview = cli(&server.url(), &line).stdout(0);
        assert_eq!(preview.contains("creates the table"), is_new, "{preview}");
    }
}

#[test]
fn import_writes_in_chunks_and_replaces_no_value_that_appears_meanwhile() {
    let server = server();
    let admin = Streams::connect(server.url()).unwrap().admin();
    let entries = || (0..1000).map(|n| StateEntry::new(n.to_string(), "1"));
    let cancelled = admin.on_progress(|written| written == 0);
    assert_eq!(cancelled.import_state("a", entries()).apply().unwrap(), 250);
    assert_eq!(stored(&server, "a").len(), 250);

    let client = parking_lot::Mutex::new(server.client().unwrap());
    let raced = admin.on_progress(move |written| {
        written > 0
            || client
                .lock()
                .command(&["SET", "re:kv:{b}:999", "2"])
                .is_ok()
    });
    assert_eq!(raced.import_state("b", entries()).apply().unwrap(), 999);
    assert_eq!(query(&server, "GET re:kv:{b}:999").text(), "2");
}

#[test]
fn documented_repair_resumes_a_blocked_partition() {
    let page = include_str!("../../src/docs/state.md");
    let section = page
        .split("\n##")
        .find(|s| s.starts_with("# Repair a value"))
        .unwrap();
    let commands: Vec<_> = section
        .lines()
        .filter_map(|l| l.strip_prefix("streamlane "))
        .collect();
    let [get, set, delete] = commands[..] else {
        panic!("{commands:?}");
    };
    let flags = "--discard --force";
    assert!(section.contains(flags));

    for (repair, balance) in [(set, 121), (delete, 1)] {
        let server = server();
        let url = server.url();
        let streams = seed_topic(&server, "orders", 1, 0);
        query(&server, "SET re:kv:{balances}:ann \"secret\"");
        cli(&url, "publish orders --key ann --type T x").stdout(0);
        let builder = streams.consumer("orders").name("payments");
        let builder = builder.transactional_handler(|m, tx| {
            let balance = tx.get(BALANCES, m.key())?.unwrap_or(0);
            Ok(tx.set(BALANCES, m.key(), &(balance + 1))?)
        });
        let consumer = builder.start().unwrap();

        let mut status = String::new();
        let is_named = eventually(TIMEOUT, || {
            status = cli(&url, "status").out;
            status.contains("{balances}:: key \"ann\"")
        });
        assert!(is_named && !status.contains("secret"), "{status}");
        for text in ["state set", "state delete", "state import", "expected u32"] {
            assert!(status.contains(text), "{status}");
        }

        assert_eq!(cli(&url, get).stdout(0), "\"secret\"\n");
        assert!(cli(&url, repair).stdout(0).contains("Dry run"));
        cli(&url, &repair.replace("--dry-run", &format!("{flags} -y"))).stdout(0);
        let reader = streams.state_reader(BALANCES);
        let has_resumed = eventually(TIMEOUT, || {
            reader.get("ann").unwrap() == Some(balance)
                && consumer.partitions()[0].state == LaneState::Running
        });
        assert!(has_resumed, "{repair}");
    }
}

#[test]
fn reset_preview_warns_that_state_would_count_twice() {
    let server = server();
    let streams = fill_topic(&server, "orders", 3);
    let consumer = |name| streams.consumer("orders").name(name);
    for builder in [
        consumer("payments").transactional_handler(|_, tx| Ok(tx.set(BALANCES, "ann", &1)?)),
        consumer("plain").handler(|_| Ok(())),
    ] {
        builder.start().unwrap().drain(TIMEOUT).unwrap();
    }

    for (name, to, is_transactional, counts_twice) in [
        ("payments", "start", true, true),
        ("payments", "end", true, false),
        ("plain", "start", false, false),
    ] {
        let line = format!("reset orders {name} --to {to} --dry-run");
        let text = cli(&server.url(), &line).stdout(0);
        assert_eq!(
            text.contains("is transactional"),
            is_transactional,
            "{text}"
        );
        assert_eq!(text.contains("twice"), counts_twice, "{text}");
        let object = cli(&server.url(), &format!("{line} --json")).object(0);
        assert_eq!(object["transactional"], is_transactional);
    }
}

#[test]
fn export_keeps_each_value_exact_and_on_one_line() {
    let (server, url) = server_with_operator();

    let integer = u128::MAX.to_string();
    let large = format!("\"{}\"", "x".repeat(1_100_000));
    let cases = [
        (&*integer, &*integer),
        (&*large, &*large),
        ("{\n\"a\":1.10}", r#""value":{"a":1.10}"#),
        ("\"\u{9b}\"", r#""value":"\u009b""#),
        ("1}\n\x1b", r#""malformed":"1}\n\u001b""#),
    ];
    for (i, (stored, _)) in cases.iter().enumerate() {
        server
            .command(&["SET", &format!("re:kv:{{t}}:{i}"), stored])
            .unwrap();
    }

    let text = cli(&url, "state export t").stdout(0);
    assert_eq!(text.lines().count(), cases.len());
    for (_, printed) in cases {
        assert!(text.contains(printed), "{printed:.50}");
    }
    assert!(cli(&url, "state list --json").object(0)["memory_bytes"].is_null());

    query(&server, "HSET re:kv:{t}:hash a 1");
    let output = cli(&url, "state export t");
    assert!(
        output.status == 2 && output.err.contains("re:kv:{t}:hash"),
        "{}",
        output.err
    );
    assert_eq!(
        cli(&url, "state delete t --all -y --discard --json").object(0)["values"],
        6
    );
}

#[test]
fn health_and_status_name_a_conflict_with_another_client() {
    let server = server();
    let streams = fill_topic(&server, "orders", 1);
    let client = parking_lot::Mutex::new(server.client().unwrap());
    let builder = streams.consumer("orders").name("payments");
    let builder = builder.transactional_handler(move |_, tx| {
        tx.get(BALANCES, "ann")?;
        client.lock().command(&["INCR", "re:kv:{balances}:ann"])?;
        Ok(())
    });
    let _consumer = builder.start().unwrap();

    let mut status = String::new();
    let is_named = eventually(TIMEOUT, || {
        status = cli(&server.url(), "status").out;
        status.contains("error: orders[0] / payments: conflict: ")
    });
    assert!(is_named && !status.contains("skip"), "{status}");
    assert_eq!(streams.health().cause, Cause::Conflict);
}
