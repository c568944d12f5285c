//! A lane: the thread that fetches, delivers and commits the messages of one stream.
//!
//! Start with `run_loop`, which drives four parts:
//!
//! - `fetcher`: the connection, `XREAD` or `XREADGROUP`, and the arena. Uses `fetch_size`.
//! - `dispatcher`: handler calls and the error policy. Uses `handlers`, `handler_timer`, `semaphore`,
//!   `partition_lock` and `failure_log`.
//! - `tracker`: the trait for committing progress, which `ordered` and `group` implement.
//! - `control`: signals, the fence, reconnect backoff and the reported state. Uses `history` after a failover.
//!
//! `config` and `spec` describe a lane. `backoff` computes retry delays, `dead_letter` builds dead letters,
//! and `span` adds tracing to handlers. `loan` replaces the handler call when the application
//! polls, and `rebalance_hooks` reports assignments.

mod backoff;
mod config;
mod control;
mod dead_letter;
mod dispatcher;
mod failure_log;
mod fetch_size;
mod fetcher;

mod handler_timer;
mod handlers;
mod history;
mod loan;
mod partition_lock;
mod rebalance_hooks;
mod run_loop;
mod semaphore;
mod span;
mod spec;
mod tracker;

pub use self::rebalance_hooks::RevokeCause;
pub(crate) use self::{
    backoff::{BackoffFn, RetryConfig},
    config::{Classify, GapHook, LaneConfig},
    control::{Control, INTERRUPTS, Interruption, LOST, LaneExit, PAUSE, RESET, RETRY_DELAY, Step},
    dead_letter::{FailedMessage, FailureHistory, PendingDeadLetter, StoredDeadLetter},
    dispatcher::Dispatcher,
    failure_log::SharedFailureLog,
    fetcher::{FetchResult, Fetcher, GroupIdentity, ReadConfig},
    handlers::{Handler, HandlerFactory},
    history::ReadHistories,
    loan::{Lender, Loan, LoanQueue},
    partition_lock::PartitionLocks,
    rebalance_hooks::RebalanceHooks,
    run_loop::Lane,
    semaphore::Semaphore,
    span::traced,
    spec::{LaneId, LaneSpec, LaneSpecFactory},
    tracker::{Delivery, Fetched, LaneEvent, Tracker, poll_signals, retry},
};
pub use crate::metrics::gap::{Gap, GapCause};
