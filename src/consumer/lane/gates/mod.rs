//! Conditions that delay or prevent a handler call.
//!
//! These types hold shared state and send no requests. The dispatcher checks them in this order:
//!
//! - `failure_run`: slows a lane down while one message after another fails.
//! - `skips`: the messages that an operator has asked to dead-letter.
//! - `partition_lock`: allows one call per partition of a leased queue, including retries.
//! - `semaphore`: limits the consumer's concurrent calls (`max_in_flight`).
//!
//! `rate_limit` and `max_deliveries` need Redis, and are in `deliver`.

pub(super) mod failure_run;
pub(super) mod partition_lock;
pub(super) mod semaphore;
pub(super) mod skips;
