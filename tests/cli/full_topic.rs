//! `streamlane publish` waits while the topic is full.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{BufRead, BufReader},
    os::unix::process::ExitStatusExt,
    process::{Child, Stdio},
};

use signal_hook::consts::SIGINT;
use streamlane::{Message, Streams, testing::PrivateServer};

use crate::support::*;

/// More than two batches.
const MESSAGES: usize = 5000;

fn cli(server: &PrivateServer, line: &str) -> CliOutput {
    run(server, &line.split(' ').collect::<Vec<_>>())
}

/// Starts to publish to a topic with a full partition, and returns the first notice. Each body is its line's number.
fn start_waiting(server: &PrivateServer, format: &str) -> (Child, String) {
    let limits = "--partitions 2 --max-backlog 3000 --max-len 100000";
    cli(
        server,
        &format!("topics create t {limits} --format {format}"),
    )
    .stdout(0);
    let fill = "publish t --type Old --lines --partition 0";
    let fill: Vec<_> = fill.split(' ').collect();
    run_with(server, &fill, "old\n".repeat(3000).as_bytes()).stdout(0);

    let line = |n| format!("k{}\t{}\n\n", n % 7, 2 * n + 1);
    let lines: String = (0..MESSAGES).map(line).collect();
    let path = |name| server.dir().join(name);
    fs::write(path("input"), lines).unwrap();
    let mut child = program_for(server, &["publish", "t", "--type", "T", "--keyed"])
        .stdin(File::open(path("input")).unwrap())
        .stdout(File::create(path("ids")).unwrap())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut notice = String::new();
    let mut stderr = BufReader::new(child.stderr.as_mut().unwrap());
    stderr.read_line(&mut notice).unwrap();
    (child, notice)
}

/// Returns the published line numbers. Asserts their order per key, and that their IDs were printed in input order.
fn published_lines(server: &PrivateServer) -> Vec<usize> {
    let mut last_of_key = BTreeMap::new();
    let mut ids = BTreeMap::new();
    for message in cli(server, "tail t --from start --type T --json").objects(0) {
        let text = |name: &str| message[name].as_str().unwrap().to_owned();
        let line: usize = text("body").parse().unwrap();
        assert!(last_of_key.insert(text("key"), line) < Some(line), "{line}");
        ids.insert(line, text("id"));
    }

    let printed = fs::read_to_string(server.dir().join("ids")).unwrap();
    assert!(printed.lines().eq(ids.values()));
    ids.into_keys().collect()
}

#[test]
fn lines_wait_for_the_consumer_and_keep_their_order() {
    for format in ["plain", "packed"] {
        let server = server();
        let (mut child, notice) = start_waiting(&server, format);
        let has_reason = notice.contains("the backlog of t[0]");
        assert!(
            notice.starts_with("waiting after ") && has_reason,
            "{notice}"
        );

        let streams = Streams::open(streamlane::Settings::default().url(server.url())).unwrap();
        let builder = streams.consumer("t").name("c");
        let builder = builder.handler_factory(|_| |_: &Message<'_>| Ok(()));
        let _consumer = builder.start().unwrap();
        let has_ended = eventually(TIMEOUT, || child.try_wait().unwrap().is_some());
        child.kill().unwrap();
        assert!(child.wait().unwrap().success() && has_ended);

        let expected = (0..MESSAGES).map(|n| 2 * n + 1);
        assert!(published_lines(&server).into_iter().eq(expected));
    }
}

#[test]
fn ctrl_c_ends_the_wait_and_reports_exactly_the_missing_lines() {
    let server = server();
    let (child, _) = start_waiting(&server, "plain");
    interrupt(&child);
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.signal(), Some(SIGINT), "{output:?}");

    let report = String::from_utf8(output.stderr).unwrap();
    let after = |start, end| {
        let (_, rest) = report.split_once(start).expect(&report);
        rest.split_once(end).unwrap().0
    };
    let parse = |n: &str| n.parse::<usize>().unwrap();
    let mut reported: Vec<_> = (1..=parse(after("up to ", ' '))).step_by(2).collect();
    for range in after("not published: lines ", '\n').split(", ") {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let range = parse(first)..=parse(last);
        reported.retain(|n| !range.contains(n));
    }

    assert!(report.contains("interrupted") && !reported.is_empty());
    assert_eq!(reported, published_lines(&server));
}
