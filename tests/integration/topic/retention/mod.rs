//! Tests of the `topic::retention` module.

mod background_trim;
mod backlog;
mod memory;
mod recreation;
mod redis_events_defaults;
