//! `streamlane state`.

use std::time::Duration;

use serde_json::json;
use streamlane::{
    Settings, Streams,
    config::AclRole,
    health::Cause,
    state::KeyedState,
    testing::{PrivateServer, eventually},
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
            for n in 0..2500 {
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
        assert_eq!(sizes, [json!(["bal*", 1]), json!(["balances", 2500])]);
        assert!(tables[1]["memory_bytes"].as_u64().unwrap() > 25_000);
        assert!(cli("state list").stdout(0).contains("2,500"));

        assert_eq!(cli("state get balances 7").stdout(0), "7\n");
        assert_eq!(cli("state get balances 7 --json").object(0)["value"], 7);
        assert_eq!(cli("state export bal*").object(0)["key_hex"], "ff7d3a");
        let lines = cli("state export balances").objects(0);
        let mut values: Vec<_> = lines.iter().map(|l| l["value"].as_u64().unwrap()).collect();
        values.sort_unstable();
        assert!(values.into_iter().eq(0..2500));

        for (line, status, text) in [
            ("get balances nobody", 1, "no value"),
            ("get typo 7", 1, "or does not exist"),
            ("export typo", 1, "no values"),
            ("delete typo -y --discard --force", 1, "no values"),
            ("delete balances}:1 -y --discard --force", 2, "braces"),
            (
                "delete balances -y --force",
                2,
                "2500 values (needs --discard)",
            ),
            (
                "delete balances -y --discard",
                2,
                "payments of topic orders",
            ),
            ("delete balances --discard --force", 3, "--yes"),
            ("delete balances -y --discard --force --dry-run", 0, ""),
            ("delete bal* -y --discard --force", 0, ""),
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

        consumer.stop();
        let cancelled = streams.admin().on_progress(|deleted| deleted == 0);
        let first = cancelled
            .delete_state("balances")
            .discard()
            .apply()
            .unwrap();
        assert!((1..1000).contains(&first));
        let rest = cli("state delete balances -y --discard --json").object(0);
        assert_eq!(rest["values"], 2500 - first);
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

#[test]
fn export_keeps_each_value_exact_and_on_one_line() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    query(&server, "ACL SETUSER operator on >pw ~re:*");
    for command in AclRole::Admin.commands().filter(|c| *c != "memory|usage") {
        query(&server, &format!("ACL SETUSER operator +{command}"));
    }
    let url = server.tcp_url().replace("://", "://operator:pw@");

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
        cli(&url, "state delete t -y --discard --json").object(0)["values"],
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
