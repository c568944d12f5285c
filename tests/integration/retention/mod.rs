//! Tests of the `retention` module.

mod background_trim;
mod backlog;
mod redis_events_defaults;
