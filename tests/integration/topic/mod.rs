//! Tests of the `topic` module.

mod delay;
mod existing_streams;
mod growth;
mod limits;
mod packed;
mod retention;
