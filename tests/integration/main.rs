//! Integration tests. Each starts its own server; `STREAMLANE_TEST_SERVER` selects the binary.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::too_many_lines,
    clippy::unwrap_used,
    unreachable_pub
)]

mod admin;
mod assignment;
mod config;
mod conformance;
mod consumer;
mod delay;
#[cfg(feature = "event-sourcing")]
mod event_sourcing;
mod handler;
mod harness;
mod health;
mod idempotency;
mod metrics;
mod net;
mod outbox;
mod producer;
mod retention;
mod testing;
mod topic;
mod topology;
mod trace;
mod transactional;
mod wire;

#[path = "../support/mod.rs"]
mod support;
