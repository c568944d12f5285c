//! Logging macros that catch panics in the application's logger. A panic loses only that record.

use std::panic::Location;

pub(crate) use ::log::Level;
use ::log::{Metadata, Record, STATIC_MAX_LEVEL, logger, max_level};

use super::unwind;

/// Logs a record. The arguments are evaluated only if the level is enabled.
macro_rules! log {
    ($level:expr, $($text:tt)+) => {{
        let (level, module) = ($level, module_path!());
        if $crate::runtime::log::is_enabled(level, module) {
            $crate::runtime::log::write(level, module, format_args!($($text)+));
        }
    }};
}

macro_rules! error {
    ($($text:tt)+) => { $crate::runtime::log::log!($crate::runtime::log::Level::Error, $($text)+) };
}

// The name `warn` would conflict with the built-in attribute.
macro_rules! warning {
    ($($text:tt)+) => { $crate::runtime::log::log!($crate::runtime::log::Level::Warn, $($text)+) };
}

macro_rules! info {
    ($($text:tt)+) => { $crate::runtime::log::log!($crate::runtime::log::Level::Info, $($text)+) };
}

macro_rules! debug {
    ($($text:tt)+) => { $crate::runtime::log::log!($crate::runtime::log::Level::Debug, $($text)+) };
}

pub(crate) use debug;
pub(crate) use error;
pub(crate) use info;
pub(crate) use log;
pub(crate) use warning as warn;

#[inline]
pub(crate) fn is_enabled(level: Level, module: &str) -> bool {
    let logger_enabled = || {
        let metadata = Metadata::builder().level(level).target(module).build();
        unwind::catch(|| logger().enabled(&metadata)).unwrap_or(false)
    };
    level <= STATIC_MAX_LEVEL && level <= max_level() && logger_enabled()
}

#[cold]
#[track_caller]
pub(crate) fn write(level: Level, module: &'static str, text: std::fmt::Arguments<'_>) {
    let location = Location::caller();
    let _ = unwind::catch(|| {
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
