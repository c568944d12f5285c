//! Tests of the `topic` module.
//!
//! `existing_streams`, `growth`, `layout` and `packed` test the layout of a topic, `limits` and `retention`
//! its size, and `delay` delayed messages.

mod delay;
mod existing_streams;
mod growth;
mod layout;
mod limits;
mod packed;
mod retention;
