//! Tests of the `idempotency` module.
//!
//! `claims` tests idempotency markers, and `forwarder` exactly-once forwarding.

mod claims;
mod forwarder;
mod repeated_calls;
mod sources;
