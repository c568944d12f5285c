//! Tests of the `topic::retention` module.
//!
//! `background_trim`, `backlog` and `memory` test the limits on age, backlog and server memory.
//! `history` tests which processed messages are kept.
//! `measuring` tests the requests that those limits cost. `uncounted` tests backlogs that have no entry count.
//! `event_store`, `recreation` and `redis_events_defaults` test which rules a topic gets.

mod background_trim;
mod backlog;
mod event_store;
mod history;
mod measuring;
mod memory;
mod recreation;
mod redis_events_defaults;
mod uncounted;
