//! Writes logs and errors to stderr without corrupting the progress bars.

use std::{
    fmt,
    io::{self, Write},
    sync::LazyLock,
};

use indicatif::MultiProgress;
use log::{Level, LevelFilter, Log, Metadata, Record};
use streamlane::__private::Escaped;

/// The active progress bars. They are hidden if stderr is not a terminal.
pub(super) static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// Warnings about possible message loss, which are shown even without `--verbose`.
const ALWAYS_SHOWN: [&str; 6] = [
    "grow_with_foreign_members",
    "replica_left",
    "replicas_not_awaited",
    "retention_not_recorded",
    "retention_setting_ignored",
    "trimming_suspended",
];

/// Connection logs are hidden by default, because commands report connection errors themselves.
const NET_LOG_TARGET: &str = "streamlane::net::";
const REPLICAS_LOG_TARGET: &str = "streamlane::net::replicas";

struct Logger {
    verbose: bool,
}

impl Log for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let target = metadata.target();
        self.verbose
            || !target.starts_with(NET_LOG_TARGET)
            || target.starts_with(REPLICAS_LOG_TARGET)
    }

    fn log(&self, record: &Record<'_>) {
        let text = record.args().to_string();
        if record.level() == Level::Error {
            print_err(format_args!("error: {text}"));
        } else if self.verbose || ALWAYS_SHOWN.iter().any(|event| text.contains(event)) {
            print_err(format_args!("warn: {text}"));
        }
    }

    fn flush(&self) {}
}

/// Installs the logger. With `verbose`, it prints all warnings and connection errors.
pub(crate) fn install_logger(verbose: bool) {
    if log::set_logger(Box::leak(Box::new(Logger { verbose }))).is_ok() {
        log::set_max_level(LevelFilter::Warn);
    }
}

pub(crate) fn print_err(line: fmt::Arguments<'_>) {
    // A failure to write to stderr cannot be reported.
    let _ = BARS.suspend(|| writeln!(io::stderr(), "{}", Escaped(line)));
}
