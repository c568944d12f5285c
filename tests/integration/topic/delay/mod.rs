//! Tests of the `topic::delay` module.

mod delayed_messages;
mod growth;
mod names;
