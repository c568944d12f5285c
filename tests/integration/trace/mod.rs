//! Tests of the `trace` module.

mod spans;
#[cfg(feature = "tracing")]
mod tracing_hooks;
