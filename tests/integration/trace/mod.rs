//! Tests of the `trace` module.

mod spans;
