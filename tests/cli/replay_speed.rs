//! `streamlane publish --from-json --speed`.
//!
//! The tests assert that no message is early. The benchmark `replay:` measures lateness.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    os::unix::process::ExitStatusExt,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use jiff::Timestamp;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use signal_hook::consts::SIGINT;
use streamlane::testing::PrivateServer;

use crate::support::*;

const STREAM: &str = "re:s:{t}:0";
const HOUR: i64 = 3_600_000;

/// Returns a line for each time, in milliseconds. Each body is its line's index.
fn lines(times: &[i64]) -> String {
    let line = |(n, ms): (usize, &i64)| {
        let at = Timestamp::from_millisecond(1_769_846_400_000 + ms).unwrap();
        let object = json!({ "at": at.to_string(), "type": "T", "body": n.to_string() });
        format!("{object}\n")
    };
    times.iter().enumerate().map(line).collect()
}

fn with_topic() -> PrivateServer {
    let server = server();
    topic(&server, "t", 1);
    server
}

fn replay(server: &PrivateServer, options: &str) -> Command {
    let line = format!("publish t --from-json {options}");
    let mut command = program_for(server, &line.split(' ').collect::<Vec<_>>());
    command.stdin(Stdio::piped());
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    command
}

fn replay_file(server: &PrivateServer, options: &str, input: &str) -> Command {
    let path = server.dir().join("input");
    fs::write(&path, input).unwrap();
    let mut command = replay(server, options);
    command.stdin(File::open(path).unwrap());
    command
}

fn finish(child: Child) -> CliOutput {
    CliOutput::of(&child.wait_with_output().unwrap())
}

fn wait_for_messages(server: &PrivateServer, count: usize) {
    let is_reached = eventually(TIMEOUT, || ids(server, STREAM).len() >= count);
    assert!(is_reached, "{count}");
}

/// Asserts that the topic has exactly the first `count` lines, in order.
fn assert_published(server: &PrivateServer, count: usize) {
    let tail = run(server, &["tail", "t", "--from", "start", "--raw"]).stdout(0);
    assert!(tail.lines().eq((0..count).map(|n| n.to_string())), "{tail}");
}

#[test]
fn lines_keep_their_order_and_are_never_early() {
    for (speed, times, earliest) in [
        ("1", &[0, 0, 100, 300][..], &[0, 0, 100, 300][..]),
        ("0.1", &[0, 10, 30], &[0, 100, 300]),
        ("36000", &[0, HOUR, 3 * HOUR], &[0, 100, 300]),
        ("1e308", &[0, 24 * HOUR], &[0, 0]),
        ("1", &[0, 200, -800, 300], &[0, 200, 200, 300]),
    ] {
        let server = with_topic();
        let mut command = replay_file(&server, &format!("--speed {speed}"), &lines(times));
        let output = finish(command.stdout(Stdio::piped()).spawn().unwrap());
        let summary = format!("replayed {} messages in ", times.len());
        let has_summary = output.status == 0 && output.err.contains(&summary);
        assert!(has_summary, "{output:?}");
        assert_published(&server, times.len());

        let ids = ids(&server, STREAM);
        assert!(output.out.lines().eq(&ids));
        let ms = |id: &String| id.split('-').next().unwrap().parse::<i64>().unwrap();
        for (id, earliest) in ids.iter().zip(earliest) {
            assert!(ms(id) - ms(&ids[0]) >= *earliest, "{speed}: {ids:?}");
        }
    }
}

#[test]
fn input_larger_than_the_read_ahead_is_complete() {
    let server = with_topic();
    let padding = format!("{}}}\n\n", " ".repeat(1 << 20));
    let input = lines(&[0, 1, 2, 3, 4, 5, 6]).replace("}\n", &padding);
    let output = finish(replay_file(&server, "--speed 1", &input).spawn().unwrap());
    assert_eq!(output.status, 0, "{output:?}");
    assert_published(&server, 7);
}

#[test]
fn invalid_speeds_and_times_publish_nothing() {
    let server = with_topic();
    let refuse = |options: &str, input: &str, cause: &str| {
        let error = finish(replay_file(&server, options, input).spawn().unwrap()).stderr(64);
        assert!(error.contains(cause), "{options}: {input}: {error}");
    };

    let first = lines(&[0]);
    for speed in ["0", "-1", "NaN", "inf", "1e999", "1e-999", "2x", "0,5"] {
        refuse(&format!("--speed {speed}"), &first, "a number above 0");
    }
    refuse("--speed 1 --delay 1s", &first, "cannot be used with");
    let plain = ["publish", "t", "--type", "T", "--lines", "--speed", "1"];
    run_with(&server, &plain, b"x\n").stderr(64);

    let with_at = |at| format!("{first}\n{{\"type\":\"T\",\"body\":\"1\"{at}}}\n");
    let inputs = [
        (with_at(""), r#"line 3 has no "at""#),
        (with_at(r#","at":null"#), r#"line 3 has no "at""#),
        (with_at(r#","at":1769846400"#), "RFC 3339"),
        (with_at(r#","at":"2026-01-31 08:00:00""#), "RFC 3339"),
        (lines(&[0, 24 * HOUR, HOUR]), "23 h 00 m before"),
    ];
    for (input, cause) in &inputs {
        refuse("--speed 1", input, cause);
    }
    assert_published(&server, 0);

    // Only `--speed` reads the times.
    for (input, _) in &inputs {
        finish(replay_file(&server, "--json", input).spawn().unwrap()).stdout(0);
    }
}

#[test]
fn stalled_input_holds_back_no_line_and_is_reported() {
    let server = with_topic();
    let mut child = replay(&server, "--speed 1").spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = lines(&[0, 50, 51]);
    let (start, end) = input.split_at(input.len() - 5);
    stdin.write_all(start.as_bytes()).unwrap();
    wait_for_messages(&server, 2);

    thread::sleep(Duration::from_millis(200)); // Makes the last line late.
    stdin.write_all(end.as_bytes()).unwrap();
    drop(stdin);
    let report = finish(child).stderr(0);
    for words in ["cannot keep up: line ", "could not keep up: "] {
        assert_eq!(report.matches(words).count(), 1, "{report}");
    }
    assert_published(&server, 3);
}

#[test]
fn frozen_replay_reports_its_lateness_and_catches_up() {
    let server = with_topic();
    let times: Vec<_> = (0..100).map(|n| n * 10).chain([HOUR]).collect();
    let mut command = replay_file(&server, "--speed 1", &lines(&times));
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut printed = BufReader::new(child.stdout.take().unwrap()).lines();
    printed.nth(1).unwrap().unwrap();

    let pid = Pid::from_child(&child);
    kill_process(pid, Signal::STOP).unwrap();
    thread::sleep(Duration::from_secs(1));
    kill_process(pid, Signal::CONT).unwrap();
    wait_for_messages(&server, 100);

    interrupt(&child);
    let report = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
    for words in ["cannot keep up: line ", "could not keep up: "] {
        assert_eq!(report.matches(words).count(), 1, "{report}");
    }
    assert!(!report.contains("the input is too slow"), "{report}");
    assert_published(&server, 100);
}

#[test]
fn blocked_publish_is_reported_while_it_lasts() {
    let server = with_topic();
    let mut child = replay(&server, "--speed 1").spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = lines(&[0, 1, 1]);
    let (first, rest) = input.split_at(lines(&[0]).len());
    stdin.write_all(first.as_bytes()).unwrap();
    wait_for_messages(&server, 1);

    query(&server, "CLIENT PAUSE 60000 WRITE");
    stdin.write_all(rest.as_bytes()).unwrap();
    drop(stdin);
    let mut notice = String::new();
    let mut stderr = BufReader::new(child.stderr.as_mut().unwrap());
    stderr.read_line(&mut notice).unwrap();
    assert!(notice.starts_with("cannot keep up: line 2 "), "{notice}");

    query(&server, "CLIENT UNPAUSE");
    let report = finish(child).stderr(0);
    assert!(report.contains("2 messages were more than"), "{report}");
    assert_published(&server, 3);
}

#[test]
fn long_gap_is_shown_and_ctrl_c_ends_it() {
    for (speed, is_terminal) in [("1", true), ("1", false), ("1e-300", false)] {
        let server = with_topic();
        let terminal = Terminal::new();
        let input = lines(&[0, 0, 3 * HOUR]);
        let mut command = replay_file(&server, &format!("--speed {speed}"), &input);
        if !is_terminal {
            command.env("TERM", "dumb");
        }
        let mut child = command.stderr(terminal.stdio()).spawn().unwrap();

        let shown = terminal.read_until("published 2 up to 2026-01-31T08:00:00Z (next in ");
        interrupt(&child);
        assert_eq!(shown.contains('\u{1b}'), is_terminal, "{shown:?}");
        assert_eq!(child.wait().unwrap().signal(), Some(SIGINT));
        terminal.read_until("interrupted: only the first 2 lines were published");
        assert_published(&server, 2);
    }
}

#[test]
fn failure_during_a_replay_names_the_published_lines() {
    let input = lines(&[0, 1]);
    let (first, second) = input.split_at(lines(&[0]).len());
    for (command, line, status, cause) in [
        ("PING", "{\n", 64, "only the first line was published"),
        (
            "ACL SETUSER default -xadd",
            second,
            2,
            "not published: lines 2",
        ),
    ] {
        let server = with_topic();
        let mut child = replay(&server, "--speed 1").spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(first.as_bytes()).unwrap();
        wait_for_messages(&server, 1);

        // The input stays open.
        query(&server, command);
        stdin.write_all(line.as_bytes()).unwrap();
        let report = finish(child).stderr(status);
        assert!(report.contains(cause), "{report}");
        assert_published(&server, 1);
    }
}
