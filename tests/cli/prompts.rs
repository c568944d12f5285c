//! A command does what its preview has shown, although the topic changes while its prompt waits.

use std::{ops::RangeInclusive, process::Stdio};

use serde_json::Value;
use streamlane::testing::PrivateServer;

use crate::support::*;

const STREAM: &str = "re:s:{t}:0";
const GROW: &str = "HSET re:m:{t} partitions 2; XADD re:s:{t}:1 1-0 b x";
const READ: &str = "XREADGROUP GROUP c gone#0a1b2c3d STREAMS re:s:{t}:0 >";

/// Runs the tool, and calls `meanwhile` before it confirms the prompt. Discards stderr.
fn confirm_after(server: &PrivateServer, line: &str, meanwhile: impl FnOnce()) -> CliOutput {
    confirm_on(&Terminal::new(), server, line, meanwhile)
}

fn confirm_on(
    terminal: &Terminal,
    server: &PrivateServer,
    line: &str,
    meanwhile: impl FnOnce(),
) -> CliOutput {
    let mut command = program_for(server, &line.split(' ').collect::<Vec<_>>());
    command.stdin(terminal.stdio()).stderr(terminal.stdio());
    let child = command.stdout(Stdio::piped()).spawn().unwrap();

    terminal.read_until("[y/N]");
    meanwhile();
    terminal.type_line("y");
    CliOutput::of(&child.wait_with_output().unwrap())
}

/// Runs Redis commands that are separated by semicolons.
fn query_all(server: &PrivateServer, commands: &str) {
    for command in commands.split_terminator("; ") {
        query(server, command);
    }
}

fn add(server: &PrivateServer, numbers: RangeInclusive<u32>) {
    for n in numbers {
        query(server, &format!("XADD {STREAM} {n}-0 b x"));
    }
}

/// Recreates topic `t` with the messages 1-0 to 10-0, and runs `setup`.
fn recreate(server: &PrivateServer, setup: &str) {
    query(server, "FLUSHDB");
    topic(server, "t", 1);
    add(server, 1..=10);
    query_all(server, setup);
}

#[test]
fn trim_deletes_only_the_previewed_messages() {
    const RETENTION: &str = "XTRIM re:s:{t}:0 MAXLEN 10";

    let server = server();
    for (options, change, oldest) in [
        ("--max-len 0 --discard", RETENTION, "11-0"),
        ("--max-len 3 --discard", RETENTION, "8-0"),
        ("--max-len 8 --discard", RETENTION, "6-0"),
        ("--max-len 3 --discard", "", "8-0"),
        ("--max-len 0 --discard", "XDEL re:s:{t}:0 12-0", "11-0"),
        ("--older-than 1h --discard", "", "11-0"),
        ("--max-len 0", "HSET re:p:{t}:c 0 15-0", "4-0"),
    ] {
        recreate(&server, "HSET re:p:{t}:c 0 4-0");
        let output = confirm_after(&server, &format!("trim t {options}"), || {
            add(&server, 11..=15);
            query_all(&server, change);
            query_all(&server, GROW);
        });

        output.stdout(0);
        let kept = ids(&server, STREAM);
        assert_eq!(kept.first().map(String::as_str), Some(oldest), "{options}");
        assert_eq!(number(&server, "XLEN re:s:{t}:1"), 1, "{options}");
    }
}

/// The trim cannot know that the deleted entry is a later one, so it keeps one more.
#[test]
fn trim_reports_if_it_deletes_fewer_messages_than_previewed() {
    let server = server();
    recreate(&server, "");

    let terminal = Terminal::new();
    let output = confirm_on(&terminal, &server, "trim t --max-len 3 --discard", || {
        add(&server, 11..=11);
        query(&server, &format!("XDEL {STREAM} 11-0"));
    });

    assert!(output.stdout(0).contains("6 messages were deleted"));
    terminal.type_line("the end");
    assert!(
        terminal
            .read_until("the end")
            .contains("1 of the previewed")
    );
}

#[test]
fn reset_does_not_report_the_deletion_of_jobs_that_were_read() {
    let server = server();
    recreate(&server, &format!("XGROUP CREATE {STREAM} c 0"));

    let line = "reset t c --to 3-0 --discard --pending keep --json";
    let process = || query_all(&server, &format!("{READ}; XTRIM {STREAM} MAXLEN 0"));
    let result = confirm_after(&server, line, process).object(0);
    assert_eq!(result["trimmed_since_preview"], false);
}

#[test]
fn reset_drops_no_later_job() {
    let server = server();
    for (options, pending, unread) in [
        ("--to end", 5, 1),
        ("--to end --repeat", 5, 1),
        ("--to 3-0 --repeat", 0, 13),
    ] {
        recreate(&server, &format!("XGROUP CREATE {STREAM} c 0; {READ}"));
        let line = format!("reset t c {options} --pending drop --discard");
        let output = confirm_after(&server, &line, || {
            add(&server, 11..=15);
            query(&server, READ);
            add(&server, 16..=16);
        });
        output.stdout(0);

        let jobs = query(&server, &format!("XPENDING {STREAM} c - + 99"));
        assert_eq!(jobs.items().len(), pending, "{options}");
        let read = query(&server, READ);
        assert_eq!(read.items()[0].items()[1].items().len(), unread);
    }
}

#[test]
fn reset_skips_nothing_in_an_added_partition() {
    let server = server();
    for progress in ["HSET re:p:{t}:c 0 4-0", "XGROUP CREATE re:s:{t}:0 c 4-0"] {
        recreate(&server, progress);
        let grow = || query_all(&server, GROW);
        confirm_after(&server, "reset t c --to end --discard", grow).stdout(0);

        let consumer = run(&server, &["consumers", "list", "t", "--json"]).object(0);
        assert_eq!(consumer["lag"], 1, "{progress}");
    }
}

#[test]
fn reset_is_applied_and_reports_if_retention_passes_its_target() {
    let server = server();
    for progress in ["HSET re:p:{t}:c 0 6-0", "XGROUP CREATE re:s:{t}:0 c 6-0"] {
        for (to, oldest, is_reported) in [
            ("3-0", 5, true),
            ("3-0", 4, false),
            ("3-0", 99, true),
            ("start", 3, true),
            ("start", 2, false),
            ("8-0", 10, true),
            ("end", 99, false),
        ] {
            recreate(&server, &format!("{progress}; XTRIM {STREAM} MINID 2"));
            let line = format!("reset t c --to {to} --repeat --discard --json");
            let trim = || query_all(&server, &format!("XTRIM {STREAM} MINID {oldest}"));
            let result = confirm_after(&server, &line, trim).object(0);

            let fields = ["applied", "trimmed_away", "trimmed_since_preview"];
            assert_eq!(
                fields.map(|name| result.get(name).and_then(Value::as_bool)),
                [true, is_reported || to == "start", is_reported].map(Some),
                "{progress}, {to}, {oldest}"
            );
        }
    }
}

#[test]
fn deletion_of_later_messages_needs_force() {
    const PUBLISH: &str = "XADD re:s:{t}:0 MAXLEN 10 * b x";
    const FAIL: &str = "XADD re:d:{t}:c * ! 12 !since 1 !until 1 !topic t !partition 0 !first 1-0 !last 1-0 \
        !attempts 0 !deliveries 1 !error e !consumer c !reason handler b x";

    let server = server();
    for (line, change, is_refused) in [
        ("topics delete t", PUBLISH, true),
        ("topics delete t", GROW, true),
        ("topics delete t", "ZADD re:dl:{t} 1 item", true),
        ("topics delete t", "XTRIM re:s:{t}:0 MAXLEN 1", false),
        ("topics delete t --force", PUBLISH, false),
        ("consumers delete t c --dead-letters", FAIL, true),
        ("consumers delete t c", "ZADD re:r:{t}:c 1 item", true),
        ("consumers delete t c --dead-letters --force", FAIL, false),
        ("consumers delete t c", FAIL, false),
        ("consumers delete t c", PUBLISH, false),
    ] {
        recreate(&server, "HSET re:p:{t}:c 0 4-0");
        let line = format!("{line} --discard --repeat");
        let output = confirm_after(&server, &line, || query_all(&server, change));

        assert_eq!(
            (output.status, number(&server, "EXISTS re:p:{t}:c")),
            if is_refused { (2, 1) } else { (0, 0) },
            "{line}: {change}"
        );
    }
}
