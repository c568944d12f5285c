//! Conditions that delay or prevent a handler call.
//!
//! These types hold shared state and send no requests. `deliver::admit` takes them in this order:
//!
//! - `skips`: the messages that an operator has asked to dead-letter.
//! - `isolation`: runs one suspected poison message at a time.
//! - The partition's `CallLock`: allows one call per partition of a leased queue, including retries.
//! - `semaphore`: limits the consumer's concurrent calls (`max_in_flight`).
//!
//! `rate_limit` and `max_deliveries` need Redis, and are in `deliver`.

pub(super) mod isolation;
pub(super) mod semaphore;
pub(super) mod skips;
