//! Tests of the `delay` module.

mod delayed_messages;
