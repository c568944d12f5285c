//! Tests of the `idempotency` module.
//!
//! `claims` tests idempotency markers, `handler` forwarding handlers, `forwarder` their request, and `sources` source IDs.

mod claims;
mod forwarder;
mod handler;
mod sources;
