//! Tests of the `state` module.
//!
//! `outbox` tests the outbox and the event store, and `transactional` transactional handlers.

mod outbox;
mod transactional;
