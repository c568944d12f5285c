//! Tests of the `handler` module.

mod batch_failures;
mod conversions;
mod error_policies;
mod panics;
mod typed;
