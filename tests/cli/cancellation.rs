//! Progress display and Ctrl-C handling.

use std::{os::unix::process::ExitStatusExt, process::Stdio, time::Duration};

use crate::support::*;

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
