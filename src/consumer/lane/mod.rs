//! Lane internals: fetching, delivery and position commits.

mod dead_letter;
mod dispatcher;
mod fetch_size;
mod handler_timer;
mod lane_spec;
mod payloads;
mod reader;
mod run_loop;
mod semaphore;
mod span;
mod tracker;

pub(crate) use self::{
    dead_letter::{BackoffFn, FailureHistory, RetryConfig, StoredDeadLetter},
    dispatcher::{Classify, Handler, HandlerFactory},
    lane_spec::LaneSpecFactory,
    payloads::dead_letter_fields,
    reader::{FetchResult, GroupIdentity, ReadConfig},
    run_loop::{Flow, INTERRUPTS, LOST, Lane, LaneConfig, LaneExit, LaneSpec, PAUSE, RETRIES},
    semaphore::Semaphore,
    span::traced,
    tracker::{DeliveryHistory, Tracker},
};
