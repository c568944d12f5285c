//! Tests of the `metrics` module.

mod instruments;
