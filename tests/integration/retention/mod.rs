//! Tests of the `retention` module.

pub(crate) mod background_trim;
