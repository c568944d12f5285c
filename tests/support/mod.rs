//! Helpers shared by the test binaries.
//!
//! General helpers are re-exported here; the public modules serve one feature each. `workload/`
//! contains the entry point of a child process, so only the `faults` binary declares it.
//! Likewise, only the `cli` binary declares `cli.rs`, which needs the built tool.
//! `tests/` is a separate binary that tests these helpers.

// Each binary uses a subset.
#![allow(dead_code, unreachable_pub)]
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod commands;
mod consumers;
mod dead_letters;
mod handlers;
mod logs;
mod modes;
mod publishing;
mod setup;
mod stubs;
mod threads;
mod time;

pub mod case;
pub mod cluster;
pub mod event_logs;
pub mod harness;
pub mod instance;
pub mod key_audit;
pub mod leases;
pub mod process;
pub mod prometheus;
pub mod proxy;
pub mod queue;
pub mod replication;
pub mod retention;
pub mod rng;
pub mod round_trips;
pub mod senders;
pub mod timers;
pub mod tls;
#[cfg(feature = "tls")]
pub mod tls_keys;
pub mod traffic;

#[allow(unused_imports)]
pub use self::{
    commands::*, consumers::*, dead_letters::*, handlers::*, logs::*, modes::*, publishing::*,
    setup::*, stubs::*, threads::*, time::*,
};

pub fn number_from_env(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|e| panic!("{name}={text}: {e}")),
    )
}
