//! Integration tests. Each starts its own server; `STREAMLANE_TEST_SERVER` selects the binary.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::too_many_lines,
    clippy::unwrap_used,
    unreachable_pub
)]

mod admin;
mod config;
mod consumer;
#[cfg(feature = "event-sourcing")]
mod event_sourcing;
mod handler;
mod health;
mod idempotency;
mod metrics;
mod net;
mod publisher;
mod request;
mod state;
mod testing;
mod topic;
mod trace;
mod wire;
mod write_paths;

#[path = "../support/mod.rs"]
mod support;
