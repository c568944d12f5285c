//! Tests of the `state` module.

mod outbox;
mod transactional;
