//! Writes logs, errors and the progress line to stderr without interleaving them.

use std::{
    fmt,
    io::{self, IsTerminal, Write},
    thread,
    time::Duration,
};

use crossbeam_channel::{RecvTimeoutError, bounded};
use log::{Level, LevelFilter, Log, Metadata, Record};

/// Moves the cursor to column 0 and erases the line.
const CLEAR: &str = "\r\x1b[K";
/// Redraw interval of the progress line.
const TICK: Duration = Duration::from_millis(100);

struct Logger {
    verbose: bool,
}

/// Warnings about retention limits are shown even without `--verbose`.
const LIMITS: &str = "streamlane::publish::limits";

/// Connection logs are hidden by default, because commands report connection errors themselves.
const NET_LOG_TARGET: &str = "streamlane::net::";

impl Log for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.verbose
            || metadata.target() == LIMITS
            || metadata.level() == Level::Error && !metadata.target().starts_with(NET_LOG_TARGET)
    }

    fn log(&self, record: &Record<'_>) {
        let level = record.level().as_str().to_ascii_lowercase();
        print_err(format_args!("{level}: {}", record.args()));
    }

    fn flush(&self) {}
}

/// Installs the logger. With `warnings`, it also prints warnings and connection errors.
pub(crate) fn install(warnings: bool) {
    let logger = if warnings {
        &Logger { verbose: true }
    } else {
        &Logger { verbose: false }
    };
    if log::set_logger(logger).is_ok() {
        log::set_max_level(LevelFilter::Warn);
    }
}

/// Clears the progress line and prints a message.
pub(crate) fn print_err(line: fmt::Arguments<'_>) {
    let mut err = io::stderr().lock();
    let clear = if err.is_terminal() { CLEAR } else { "" };
    // A failure to write to stderr cannot be reported.
    let _ = writeln!(err, "{clear}{line}");
}

/// Runs `work`, showing `line` as a progress indicator if stderr is a terminal.
pub(crate) fn with_progress<T>(
    line: impl Fn() -> String + Send,
    work: impl FnOnce() -> T,
) -> io::Result<T> {
    if !io::stderr().is_terminal() {
        return Ok(work());
    }
    let (working, done) = bounded::<()>(0);
    thread::scope(|scope| {
        thread::Builder::new()
            .name("progress".into())
            .spawn_scoped(scope, move || {
                while done.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                    show(&line());
                }
                show("");
            })?;
        let result = work();
        drop(working);
        Ok(result)
    })
}

fn show(line: &str) {
    let mut err = io::stderr().lock();
    let _ = write!(err, "{CLEAR}{line}").and_then(|()| err.flush());
}
