//! Checks event logs for lost, duplicated and reordered messages, and for overlapping
//! partition ownership.

use std::{
    env,
    io::{self, Write},
    process::ExitCode,
    time::Duration,
};

use streamlane::testing::{Checker, Rules};

const USAGE: &str = "\
usage: streamlane-check [OPTION]... LOG...

Check the combined logs written by streamlane::testing::Recorder.

  --duplicate-window MS
                       allow duplicates first processed at most MS milliseconds before
                       their handler stopped (set this to the commit interval)
  --unordered          do not require ordering per key
  --shared             allow several concurrent owners of a partition
  --open               allow messages that have no publish record

Exit status: 0 no violations, 1 violations found, 2 invalid arguments or unreadable logs.
";

fn main() -> ExitCode {
    let mut out = io::stdout().lock();
    let done = match read(env::args().skip(1)) {
        Ok(None) => out.write_all(USAGE.as_bytes()).map(|()| 0),
        Ok(Some(checker)) => {
            let report = checker.finish();
            write!(out, "{report}").map(|()| u8::from(!report.is_clean()))
        }
        Err(message) => {
            eprintln!("streamlane-check: {message}");
            Ok(2)
        }
    };
    ExitCode::from(done.unwrap_or(2))
}

/// Returns `None` for `--help`.
fn read(mut args: impl Iterator<Item = String>) -> Result<Option<Checker>, String> {
    let (mut rules, mut logs) = (Rules::default(), Vec::new());
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--help" | "-h" => return Ok(None),
            "--unordered" => rules.ordered = false,
            "--shared" => rules.exclusive = false,
            "--open" => rules.closed = false,
            "--duplicate-window" => {
                let ms = args.next().and_then(|ms| ms.parse().ok());
                let ms = ms.ok_or("--duplicate-window needs a number of milliseconds")?;
                rules.duplicate_window = Duration::from_millis(ms);
            }
            option if option.starts_with('-') => {
                return Err(format!("unknown option {option}\n\n{USAGE}"));
            }
            _ => logs.push(arg),
        }
    }
    if logs.is_empty() {
        return Err(format!("no log given\n\n{USAGE}"));
    }
    let mut checker = Checker::new(rules);
    for log in logs {
        checker.add_file(log).map_err(|e| e.to_string())?;
    }
    Ok(Some(checker))
}
