//! `streamlane demo`.

use std::{
    process::{Command, Output, Stdio},
    time::Duration,
};

use serde_json::Value;
use streamlane::testing::{Aof, PrivateServer, eventually};

/// Covers both publishing phases and ends with a partial batch.
const SMALL_RUN: [&str; 4] = ["--messages", "3333", "--blocking", "301"];

fn demo(args: &[&str]) -> Output {
    command(args).output().unwrap()
}

fn command(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_streamlane"));
    command.arg("demo").args(SMALL_RUN).args(args);
    command
}

/// Asserts the exit status and an empty stderr, and returns stdout.
#[track_caller]
fn text(out: &Output, status: i32) -> &str {
    let stderr = String::from_utf8_lossy(&out.stderr);
    let stdout = str::from_utf8(&out.stdout).unwrap();
    assert_eq!(out.status.code(), Some(status), "{stdout}{stderr}");
    assert_eq!(stderr, "", "{stdout}");
    stdout
}

#[test]
fn demo_verifies_all_messages_and_fits_80_columns() {
    let out = demo(&[]);
    let text = text(&out, 0);
    for words in [
        "3,333 messages",
        "one at a time",
        "in batches",
        "p99.9",
        "cargo bench",
        "published 3,333, handled 3,333, compared id by id:\n\
         lost 0, duplicated 0, reordered 0, unexpected 0, unpublished 0\n\
         OK: ",
    ] {
        assert!(text.contains(words), "{words:?} is missing:\n{text}");
    }

    for line in text.lines() {
        assert!(line.chars().count() < 80, "{line}");
    }
}

#[test]
fn demo_json_totals_are_consistent() {
    let out = demo(&["--json"]);
    let report: Value = serde_json::from_str(text(&out, 0)).unwrap();
    assert_eq!(report["ok"], true);
    assert_eq!(report["verdict"]["published"], 3333);
    assert_eq!(report["verdict"]["handled"], 3333);

    let [single, batches] = &report["phases"].as_array().unwrap()[..] else {
        panic!("{report}")
    };
    assert_eq!(
        (&single["messages"], &batches["messages"]),
        (&301.into(), &3032.into())
    );

    for phase in [single, batches] {
        for rate in ["published_per_s", "handled_per_s"] {
            assert!(phase[rate].as_u64().unwrap() > 0, "{phase}");
        }
        for latency in ["publish", "end_to_end"] {
            let quantile = |q: &str| phase[latency][q].as_u64().unwrap();
            let [p50, p99, p99_9] = ["p50_ns", "p99_ns", "p99_9_ns"].map(quantile);
            assert!(0 < p50 && p50 <= p99 && p99 <= p99_9, "{phase}");
        }
    }

    let positions = report["positions"].as_array().unwrap();
    assert_eq!(positions.len(), 4);
    let handled: u64 = positions.iter().filter_map(|p| p["handled"].as_u64()).sum();
    assert_eq!(handled, 3333);

    for p in positions {
        assert_eq!(p["stored"], p["last_handled"], "{report}");
    }
}

#[test]
fn demo_runs_with_a_single_message() {
    let text = |args| {
        let out = Command::new(env!("CARGO_BIN_EXE_streamlane"))
            .args(["demo", "--messages", "1", "--blocking", args])
            .output()
            .unwrap();
        text(&out, 0).to_owned()
    };
    assert!(text("1").contains("one at a time"));
    assert!(text("0").contains("in batches"));
}

#[test]
fn injected_fault_exits_with_status_1() {
    for (fault, words) in [
        ("lose", "lost 1, duplicated 0, reordered 0, unexpected 0"),
        ("double", "lost 0, duplicated 1, reordered 0, unexpected 0"),
        ("reorder", "lost 0, duplicated 0, reordered 1, unexpected 0"),
        ("forge", "lost 1, duplicated 0, reordered 0, unexpected 1"),
    ] {
        let out = demo(&["--break-it", fault]);
        let text = text(&out, 1);
        assert!(text.contains(words) && text.contains("FAILED"), "{text}");
    }
}

#[test]
fn demo_deletes_its_topic_unless_keep_is_passed() {
    let server = PrivateServer::builder()
        .tcp()
        .password("p@ss")
        .aof(Aof::EverySecond)
        .start()
        .unwrap();
    let count = || server.command(&["DBSIZE"]).unwrap().int();
    for url in [server.url(), server.tcp_url()] {
        let out = demo(&["--url", &url]);
        let text = text(&out, 0);
        assert!(!text.contains("p@ss") && !text.contains("p%40ss"), "{text}");
        assert_eq!(count(), Some(0), "{url}");
    }

    text(&demo(&["--url", &server.url(), "--keep"]), 0);
    let kept = server.command(&["KEYS", "re:s:{demo-*}:?"]).unwrap();
    let lengths = kept.items().iter().map(|key| {
        let length = server.command(&["XLEN", &key.text()]).unwrap();
        length.int().unwrap()
    });
    assert_eq!(lengths.sum::<i64>(), 3333);
}

#[test]
fn demo_reports_server_crash_and_verifies_partial_results() {
    let server = PrivateServer::start().unwrap();
    let demo = Command::new(env!("CARGO_BIN_EXE_streamlane"))
        .args(["demo", "--messages", "5000000", "--url", &server.url()])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    // Wait until messages are being handled.
    let handling = || {
        let stats = server.command(&["INFO", "commandstats"]).unwrap().text();
        let reads = stats.split_once("cmdstat_xread:calls=");
        let reads = reads.and_then(|(_, rest)| rest.split(',').next()?.parse::<u32>().ok());
        reads > Some(100) && stats.contains("cmdstat_xadd")
    };
    assert!(eventually(Duration::from_secs(20), handling));

    server.kill();
    let out = demo.wait_with_output().unwrap();
    let stdout = String::from_utf8_lossy(&out.stdout);
    let stderr = String::from_utf8_lossy(&out.stderr);

    // The status is 2 instead of 1 because deleting the topic also fails.
    assert_eq!(out.status.code(), Some(2), "{stdout}{stderr}");
    assert!(stdout.contains("compared id by id"), "{stdout}");
    assert!(stdout.contains("FAILED"), "{stdout}");

    for words in ["error: publish on re:s:", "could not be deleted"] {
        assert!(stderr.contains(words), "{words:?} is missing: {stderr}");
    }
}

#[test]
fn startup_errors_do_not_reveal_passwords() {
    let failing = |status, mut command: Command, words: &str| {
        let out = command.output().unwrap();
        let stderr = String::from_utf8_lossy(&out.stderr);
        assert_eq!(
            (out.status.code(), &out.stdout[..]),
            (Some(status), &b""[..]),
            "{stderr}"
        );
        assert!(stderr.contains(words), "{stderr}");
        assert!(!stderr.contains("hush"), "{stderr}");
    };

    let mut without_server = command(&[]);
    without_server
        .env("PATH", "/nowhere")
        .env_remove("STREAMLANE_TEST_SERVER");
    failing(2, without_server, "apt-get install redis-server");

    for (url, words) in [
        ("redis+unix:///nowhere?pass=hush", "/nowhere"),
        ("http://:hush@localhost", "scheme"),
    ] {
        failing(2, command(&["--url", url]), words);
    }

    failing(64, command(&["--keep"]), "--url");
    failing(64, command(&["--messages", "0"]), "--messages");
}

#[test]
fn server_executable_can_be_a_relative_path() {
    let find = r#"command -v "${STREAMLANE_TEST_SERVER:-redis-server}""#;
    let found = Command::new("sh").args(["-c", find]).output().unwrap();
    let executable = std::path::absolute(text(&found, 0).trim_end()).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let bin = dir.path().join("bin");
    std::fs::create_dir(&bin).unwrap();
    std::os::unix::fs::symlink(executable, bin.join("server")).unwrap();

    // A name without a directory is searched in `PATH`.
    for path in ["server", "bin/server", "./bin/server"] {
        let out = crate::support::program(&["demo", "--messages", "1"])
            .current_dir(&dir)
            .env("PATH", &bin)
            .env("STREAMLANE_TEST_SERVER", path)
            .output();
        text(&out.unwrap(), 0);
    }
}
