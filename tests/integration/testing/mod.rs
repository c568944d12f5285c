//! Tests of the tools for unit tests.

mod consumer;
mod publisher;
