//! Tests of the `trace` module: the span hooks (`spans`) and their adapter (`tracing_hooks`).

mod spans;
#[cfg(feature = "tracing")]
mod tracing_hooks;
