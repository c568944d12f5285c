//! Tests of the `idempotency` module.

mod claims;
mod forwarder;
