//! Tools for [testing](crate::guide::testing) your services (Cargo feature `testing`).
//!
//! # Without a server
//!
//! - [`TestMessage`] and [`TestBatch`]: arguments for calling a handler directly.
//! - [`TestConsumer`]: runs a handler through the real error policy.
//! - [`MemoryPublisher`]: records published messages and injects failures.
//! - [`error()`] and [`server_error`]: create library errors.
//!
//! # With a server
//!
//! - [`PrivateServer`]: a temporary Redis or Valkey server that can be killed, paused and
//!   restarted.
//! - [`PrivateCluster`]: a temporary Redis Cluster.
//! - [`Relay`]: a TCP proxy that injects network faults.
//! - [`Stub`]: a server with scripted replies.
//! - [`Recorder`] logs published and handled messages. [`Checker`] then reports losses, duplicates,
//!   reordering and overlapping owners. The `streamlane-check` binary (feature `cli`) runs it from
//!   the command line.
//!
//! Calls block, timeouts are generous and failures are [`std::io::Error`]s. All traffic is local.
//! These tools have their own protocol code, so a bug in the library cannot hide itself.

mod checker;
mod cluster;
mod consumer;
mod event_log;
mod listener;
mod message;
mod publisher;
mod relay;
mod report;
mod resp;
mod server;
mod stub;

use std::{io, time::Duration};

pub use self::{
    checker::Checker,
    cluster::PrivateCluster,
    consumer::{DeliveryReport, Disposition, TestConsumer},
    event_log::{Event, Kind, Line, Recorder, now_ns},
    message::{TestBatch, TestMessage},
    publisher::MemoryPublisher,
    relay::{Direction, Fault, Relay},
    report::{Counts, Duplicate, MessageRef, Overlap, Owner, Reorder, Report, Rules},
    resp::{Client, Reply},
    server::{Aof, Engine, PrivateServer, ServerBuilder},
    stub::{ReceivedCommand, Stub, StubResponse},
};
use crate::{
    error::{Error, ErrorKind, Outcome},
    runtime::clock,
};

/// Creates an error of the given kind and outcome.
pub fn error(kind: ErrorKind, outcome: Outcome) -> Error {
    Error::new(kind, "test", format!("injected {kind:?} error")).with_outcome(outcome)
}

/// Creates the error for a Redis error reply, such as `OOM command not allowed`.
pub fn server_error(reply: &str) -> Error {
    Error::server("test", reply.as_bytes())
}

/// Polls a condition every 2 ms until it holds or the timeout elapses. Returns whether it held.
pub fn eventually(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let start = clock::now();
    loop {
        if condition() {
            return true;
        }
        if start.elapsed() >= timeout {
            return false;
        }
        sleep(Duration::from_millis(2));
    }
}

/// Sleeps uninterruptibly.
fn sleep(d: Duration) {
    let _ = crossbeam_channel::never::<()>().recv_timeout(d);
}

fn io_error(message: impl Into<String>) -> io::Error {
    io::Error::other(message.into())
}

/// Returns a field of an `INFO` or `CLUSTER INFO` reply.
fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}
