//! Tests of the `topic::retention` module.
//!
//! `background_trim`, `backlog` and `memory` test the limits on age, backlog and server memory.
//! `memory_readings` tests how and where the server's memory is read.
//! `history` tests which processed messages are kept. `new_consumers` tests that reading them is no backlog.
//! `measuring` tests the requests that those limits cost. `uncounted` tests backlogs that have no entry count.
//! `defaults`, `event_store`, `recreation` and `redis_events_defaults` test which rules a topic gets.

mod background_trim;
mod backlog;
mod defaults;
mod event_store;
mod history;
mod measuring;
mod memory;
mod memory_readings;
mod new_consumers;
mod recreation;
mod redis_events_defaults;
mod uncounted;
