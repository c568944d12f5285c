//! Tests of the `topic` module.

mod growth;
mod limits;
