//! Tools for testing your services (Cargo feature `testing`).
//!
//! # Without a server
//!
//! - [`TestMessage`] and [`TestBatch`]: arguments for calling a handler directly.
//! - [`TestConsumer`]: runs a handler through the real error policy, with state, timers and a clock.
//! - [`MemoryPublisher`]: records published messages and injects failures.
//! - [`MemoryRequester`]: passes requests to a `TestConsumer`, and injects failures.
//! - [`error()`] and [`server_error`]: create library errors.
//!
//! # With a server
//!
//! - [`PrivateServer`]: a temporary Redis or Valkey server that can be killed, paused and
//!   restarted.
//! - [`Relay`]: a TCP proxy that cuts and refuses connections.
//!
//! Calls block, timeouts are generous and failures are [`std::io::Error`]s. All traffic is local.
//! These tools have their own protocol code, so a bug in the library cannot hide itself.
//!
#![doc = include_str!("../docs/links.txt")]
#![doc = include_str!("examples.md")]

mod consumer;
mod listener;
mod load;
mod message;
mod publisher;
mod relay;
mod replies;
mod report;
mod requester;
mod resp;
mod server;
#[cfg(test)]
#[path = "../../tests/support/harness/stub.rs"]
#[allow(dead_code, unreachable_pub)]
#[allow(clippy::disallowed_methods, clippy::disallowed_types)]
pub(crate) mod stub;
#[cfg(test)]
mod tests;
mod transactions;

use std::time::Duration;

pub use self::{
    consumer::TestConsumer,
    message::{TestBatch, TestMessage},
    publisher::MemoryPublisher,
    relay::Relay,
    report::{DeliveryReport, Disposition},
    requester::MemoryRequester,
    server::{Aof, PrivateServer, ServerBuilder},
};
// For this crate's own tests. Not covered by semantic versioning.
#[doc(hidden)]
pub use self::{
    relay::{Direction, Fault},
    resp::{Client, Reply},
};
use crate::{
    base::clock,
    error::{Error, ErrorKind, Outcome},
};

/// Creates an error of the given kind and outcome.
pub fn error(kind: ErrorKind, outcome: Outcome) -> Error {
    Error::new(kind, "test", format!("injected {kind:?} error")).with_outcome(outcome)
}

/// Creates the error for a Redis error reply, such as `OOM command not allowed`.
pub fn server_error(reply: &str) -> Error {
    Error::server("test", reply.as_bytes())
}

/// Polls a condition until it holds or the timeout elapses. Returns whether it held.
///
/// The pauses grow from 2 ms to 25 ms, so that a long wait does not starve the code under test.
pub fn eventually(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let start = clock::now();
    loop {
        if condition() {
            return true;
        }

        let elapsed = start.elapsed();
        if elapsed >= timeout {
            return false;
        }
        sleep((elapsed / 16).clamp(Duration::from_millis(2), Duration::from_millis(25)));
    }
}

/// Sleeps uninterruptibly.
fn sleep(d: Duration) {
    let _ = crossbeam_channel::never::<()>().recv_timeout(d);
}
