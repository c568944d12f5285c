//! Tests of the `idempotency` module.
//!
//! `claims` tests idempotency markers, `handler` forwarding handlers, `forwarder` their request, `batches` requests
//! for several messages, and `sources` source IDs.

mod batches;
mod claims;
mod forwarder;
mod handler;
mod sources;
