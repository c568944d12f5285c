//! Tests of the `handler` module.

mod batch_failures;
mod closures;
mod conversions;
mod panics;
mod typed;
