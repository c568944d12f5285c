//! Progress display and Ctrl-C handling.

use std::{
    io::{BufRead, BufReader, Write},
    os::unix::process::ExitStatusExt,
    process::Stdio,
    sync::mpsc,
    time::Duration,
};

use streamlane::testing::PrivateServer;

use crate::{
    proxy::{cutting_proxy, has_arg},
    support::*,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const REPLAY: [&str; 6] = ["dead-letters", "replay", "lost", "billing", "--all", "--to"];

#[test]
fn ctrl_c_reports_partial_results() {
    const LETTERS: i64 = 400;

    let server = with_dead_letters(LETTERS as u32);
    let slowly = ["everyone", "--yes", "--json", "--rate", "20"];
    let child = program_for(&server, &[&REPLAY[..], &slowly].concat())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let replayed = || number(&server, "XLEN re:s:{lost}:0") - LETTERS;
    assert!(eventually(TIMEOUT, || replayed() >= 5));

    interrupt(&child);
    let output = CliOutput::of(&child.wait_with_output().unwrap());
    assert_eq!(output.status, 130, "{output:?}");
    assert!(output.err.contains("interrupted"), "{output:?}");
    let report: serde_json::Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(report["replayed"], replayed());
    assert!((5..LETTERS).contains(&replayed()), "{report}");
}

#[test]
fn terminal_shows_progress_and_ctrl_c_aborts_prompt() {
    let server = with_dead_letters(60);
    let terminal = Terminal::new();
    let replay = |more: &[&str]| {
        program_for(&server, &[&REPLAY[..], more].concat())
            .stdin(terminal.stdio())
            .stderr(terminal.stdio())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap()
    };
    let mut prompting = replay(&["everyone"]);
    let prompt = terminal.read_until("[y/N]");
    assert!(prompt.contains("60 dead letter(s)"), "{prompt}");

    interrupt(&prompting);
    assert_eq!(prompting.wait().unwrap().signal(), Some(2));
    assert_eq!(number(&server, "XLEN re:s:{lost}:0"), 60);

    let child = replay(&["everyone", "--yes", "--rate", "5", "--json"]);
    // The progress line is redrawn in place.
    for n in 0..3 {
        let line = terminal.read_until(" of 60 dead letters");
        assert!(
            line.contains("replaying: ") && !line.contains('\n'),
            "{n}: {line:?}"
        );
    }

    interrupt(&child);
    let out = child.wait_with_output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    let replayed = number(&server, "XLEN re:s:{lost}:0") - 60;
    let ended = (out.status.code(), &report["replayed"]);
    assert_eq!(ended, (Some(130), &replayed.into()));
}

#[test]
fn ctrl_c_finishes_a_batch_of_lines_and_ends_a_wait_for_input() {
    for is_sending in [true, false] {
        let server = PrivateServer::builder().tcp().start().unwrap();
        topic(&server, "t", 1);
        let (hold, held) = mpsc::channel();
        let (release, released) = mpsc::channel();
        let proxy = cutting_proxy(&server, move |args| {
            if has_arg(args, "held") {
                hold.send(()).unwrap();
                released.recv_timeout(TIMEOUT).unwrap();
            }
            false
        });

        let mut child = program(&[
            "publish",
            "t",
            "--type",
            "T",
            "--lines",
            "--url",
            &proxy.url(),
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
        let mut input = child.stdin.take().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        input.write_all(b"first\n").unwrap();
        let mut printed = vec![lines.next().unwrap().unwrap()];

        if is_sending {
            input.write_all(b"second\nheld\nlast\n").unwrap();
            held.recv_timeout(TIMEOUT).unwrap();
        }
        interrupt(&child);
        release.send(()).unwrap();

        assert!(eventually(TIMEOUT, || child.try_wait().unwrap().is_some()));
        let output = child.wait_with_output().unwrap();
        printed.extend(lines.map(Result::unwrap));
        assert_eq!(printed, ids(&server, "re:s:{t}:0"));
        assert!(!output.status.success());
        if is_sending {
            let note = CliOutput::of(&output).stderr(130);
            assert!(note.contains("first 4 lines"), "{note}");
        }
    }
}
