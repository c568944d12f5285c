//! Progress display and Ctrl-C handling.

use std::{os::unix::process::ExitStatusExt, process::Stdio, time::Duration};

use streamlane::testing::eventually;

use crate::{letters::lost, support::*};

const PATIENCE: Duration = Duration::from_secs(30);
const REPLAY: [&str; 6] = ["dead-letters", "replay", "lost", "billing", "--all", "--to"];

#[test]
fn ctrl_c_reports_partial_results() {
    const LETTERS: i64 = 400;
    let server = lost(LETTERS as u32);
    let slowly = ["everyone", "--yes", "--json", "--rate", "20"];
    let child = at(&server, &[&REPLAY[..], &slowly].concat())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let replayed = || number(&server, "XLEN re:s:{lost}:0") - LETTERS;
    assert!(eventually(PATIENCE, || replayed() >= 5));
    interrupt(&child);
    let said = Said::of(&child.wait_with_output().unwrap());
    assert_eq!(said.status, 130, "{said:?}");
    assert!(said.err.contains("interrupted"), "{said:?}");
    let told: serde_json::Value = serde_json::from_str(&said.out).unwrap();
    assert_eq!(told["replayed"], replayed());
    assert!((5..LETTERS).contains(&replayed()), "{told}");
}

#[test]
fn terminal_shows_progress_and_ctrl_c_aborts_prompt() {
    let server = lost(60);
    let terminal = Terminal::new();
    let replay = |more: &[&str]| {
        at(&server, &[&REPLAY[..], more].concat())
            .stdin(terminal.end())
            .stderr(terminal.end())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap()
    };
    let mut asked = replay(&["everyone"]);
    let question = terminal.until("[y/N]");
    assert!(question.contains("60 dead letter(s)"), "{question}");
    interrupt(&asked);
    assert_eq!(asked.wait().unwrap().signal(), Some(2));
    assert_eq!(number(&server, "XLEN re:s:{lost}:0"), 60);

    let child = replay(&["everyone", "--yes", "--rate", "5", "--json"]);
    // The progress line is redrawn in place.
    for n in 0..3 {
        let line = terminal.until(" of 60 dead letters");
        assert!(line.contains("\r\x1b[Kreplaying: "), "{n}: {line:?}");
    }
    interrupt(&child);
    let out = child.wait_with_output().unwrap();
    let told: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    let replayed = number(&server, "XLEN re:s:{lost}:0") - 60;
    let ended = (out.status.code(), &told["replayed"]);
    assert_eq!(ended, (Some(130), &replayed.into()));
}
