//! Fault injection and history checking for tests (Cargo feature `testing`).
//!
//! - [`PrivateServer`]: a temporary Redis or Valkey server that can be killed, paused and
//!   restarted.
//! - [`PrivateCluster`]: a temporary Redis Cluster.
//! - [`Relay`]: a TCP proxy that injects network faults.
//! - [`Stub`]: a server with scripted replies.
//! - [`Recorder`] logs published and handled messages. [`Checker`] then reports losses, duplicates,
//!   reordering and overlapping owners. The `streamlane-check` binary runs it from the command
//!   line.
//!
//! Calls block, timeouts are generous and failures are [`std::io::Error`]s. All traffic is local.
//! The tools have their own protocol code, so a bug in the library cannot hide itself.

mod checker;
mod cluster;
mod event_log;
mod listener;
mod relay;
mod report;
mod resp;
mod server;
mod stub;

use std::{io, time::Duration};

pub use self::{
    checker::Checker,
    cluster::PrivateCluster,
    event_log::{Event, Kind, Line, Recorder, now_ns},
    relay::{Direction, Fault, Relay},
    report::{Counts, Duplicate, MessageRef, Overlap, Owner, Reorder, Report, Rules},
    resp::{Client, Reply},
    server::{Aof, Engine, PrivateServer, ServerBuilder},
    stub::{ReceivedCommand, Stub, StubResponse},
};
use crate::runtime::clock;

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
