//! The types that an application uses.
//!
//! - `builder`: collects the options, and starts the consumer.
//! - `handle`: [`Consumer`]. `drain` waits for its backlog.
//! - `polling`: replaces the handler with the application's own loop.

mod builder;
mod drain;
mod handle;
mod polling;

pub use self::{
    builder::ConsumerBuilder,
    handle::{Consumer, ShutdownReport},
    polling::{PolledBatch, PollingConsumer},
};
