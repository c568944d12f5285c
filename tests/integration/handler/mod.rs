//! Tests of the `handler` module.

mod batch_failures;
mod closures;
mod conversions;
mod error_policies;
mod panics;
mod typed;
