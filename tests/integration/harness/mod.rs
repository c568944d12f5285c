//! Tests of the harness that the other tests rely on.

mod checker;
mod event_log;
mod stub;
