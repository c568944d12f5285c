//! Tests of the `metrics` module.

pub(crate) mod instruments;
