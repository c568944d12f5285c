//! Calls the handler, applies the error policy and records the result.

pub(super) mod backoff;
pub(super) mod crashes;
pub(super) mod dead_letter;
pub(super) mod dispatcher;
pub(super) mod failure_log;
pub(super) mod handler_timer;
#[cfg(feature = "testing")]
pub(super) mod offline;
pub(super) mod tokens;
pub(super) mod tracker;
