//! Tests of the harness that the other tests rely on.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)]

mod checker;
mod event_log;
mod logs;
mod prometheus;
mod stub;

#[path = "../mod.rs"]
mod support;
