//! Tests of the `topic` module.

mod existing_streams;
mod growth;
mod limits;
mod packed;
