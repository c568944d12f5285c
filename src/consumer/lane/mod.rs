//! A lane: the thread that fetches, delivers and commits the messages of one stream.
//!
//! Start with `run_loop`, which drives four parts:
//!
//! - `fetcher`: the connection, `XREAD` or `XREADGROUP`, and the arena. Uses `fetch_size`.
//! - `dispatcher`: handler calls and the error policy. Uses `handlers`, `handler_timer`, `semaphore` and `failure_log`.
//! - `tracker`: the trait for committing progress, which `ordered` and `group` implement.
//! - `control`: signals, the fence, reconnect backoff and the reported state. Uses `history` after a failover.
//!
//! `config` and `spec` describe a lane. `backoff` computes retry delays, `dead_letter` builds dead letters, `gap`
//! describes lost messages and `span` adds tracing to handlers.

mod backoff;
mod config;
mod control;
mod dead_letter;
mod dispatcher;
mod failure_log;
mod fetch_size;
mod fetcher;
mod gap;
mod handler_timer;
mod handlers;
mod history;
mod run_loop;
mod semaphore;
mod span;
mod spec;
mod tracker;

pub use self::gap::{Gap, GapCause};
pub(crate) use self::{
    backoff::{BackoffFn, RetryConfig},
    config::{Classify, LaneConfig},
    control::{Control, INTERRUPTS, LOST, LaneExit, PAUSE, RESET, Step},
    dead_letter::{FailedMessage, FailureHistory, PendingDeadLetter, StoredDeadLetter},
    fetcher::{Buffers, FetchResult, Fetcher, GroupIdentity, ReadConfig},
    gap::GapHook,
    handlers::{Handler, HandlerFactory},
    history::ReadHistories,
    run_loop::Lane,
    semaphore::Semaphore,
    span::traced,
    spec::{LaneId, LaneSpec, LaneSpecFactory},
    tracker::{Delivery, Fetched, LaneEvent, Tracker, poll_signals, retry},
};
