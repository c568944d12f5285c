//! Tests of the `topic::delay` module.

mod delayed_messages;
mod drain;
mod growth;
mod names;
