//! Tests of the `metrics` module.

mod instruments;
mod latency;
