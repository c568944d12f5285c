//! Logging macros that catch panics in the application's logger. A panic loses only that record.
//!
//! Each record is [`Escaped`], so callers can include stored names and the errors of handlers.

use std::panic::Location;

pub(crate) use ::log::Level;
use ::log::{Metadata, Record, STATIC_MAX_LEVEL, logger, max_level};

use super::{Escaped, unwind};

/// Logs a record. The arguments are evaluated only if the level is enabled.
macro_rules! log {
    ($level:expr, $($text:tt)+) => {{
        let level = $level;
        let module = module_path!();
        if $crate::base::log::is_enabled(level, module) {
            $crate::base::log::write(level, module, format_args!($($text)+));
        }
    }};
}

macro_rules! error {
    ($($text:tt)+) => { $crate::base::log::log!($crate::base::log::Level::Error, $($text)+) };
}

// The name `warn` would conflict with the built-in attribute.
macro_rules! warning {
    ($($text:tt)+) => { $crate::base::log::log!($crate::base::log::Level::Warn, $($text)+) };
}

macro_rules! info {
    ($($text:tt)+) => { $crate::base::log::log!($crate::base::log::Level::Info, $($text)+) };
}

macro_rules! debug {
    ($($text:tt)+) => { $crate::base::log::log!($crate::base::log::Level::Debug, $($text)+) };
}

/// Logs a record if a [`LogThrottle`](super::LogThrottle) or [`OutageLog`](super::OutageLog) permits it.
///
/// The format string must contain `{suppressed}`, which reports the records dropped since the last
/// one. A lock taken by the throttle expression is released before the logger runs.
macro_rules! throttled {
    ($level:expr, $throttle:expr, $format:literal $(, $arg:expr)* $(,)?) => {{
        let permit = $throttle.permit();
        if let Some(count) = permit {
            $crate::base::log::log!(
                $level, $format, $($arg,)* suppressed = $crate::base::Suppressed(count)
            );
        }
    }};
}

macro_rules! error_throttled {
    ($($args:tt)+) => { $crate::base::log::throttled!($crate::base::log::Level::Error, $($args)+) };
}

macro_rules! warn_throttled {
    ($($args:tt)+) => { $crate::base::log::throttled!($crate::base::log::Level::Warn, $($args)+) };
}

pub(crate) use debug;
pub(crate) use error;
pub(crate) use error_throttled;
pub(crate) use info;
pub(crate) use log;
pub(crate) use throttled;
pub(crate) use warn_throttled;
pub(crate) use warning as warn;

#[inline]
pub(crate) fn is_enabled(level: Level, module: &str) -> bool {
    level <= STATIC_MAX_LEVEL && level <= max_level() && is_accepted(level, module)
}

#[cold]
#[inline(never)]
fn is_accepted(level: Level, module: &str) -> bool {
    let metadata = Metadata::builder().level(level).target(module).build();
    unwind::catch(|| logger().enabled(&metadata)).unwrap_or(false)
}

/// Makes the logger write the records that it has buffered.
pub(crate) fn flush() {
    let _ = unwind::catch(|| logger().flush());
}

#[cold]
#[track_caller]
pub(crate) fn write(level: Level, module: &'static str, text: std::fmt::Arguments<'_>) {
    let location = Location::caller();
    let _ = unwind::catch(|| {
        let text = format_args!("{}", Escaped(text));
        let line = Record::builder()
            .level(level)
            .target(module)
            .module_path_static(Some(module))
            .file_static(Some(location.file()))
            .line(Some(location.line()))
            .args(text)
            .build();
        logger().log(&line);
    });
}
