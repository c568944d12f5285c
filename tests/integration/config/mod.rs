//! Tests of the `config` module.

mod startup;
