//! A lane: the thread that fetches, delivers and commits the messages of one stream.
//!
//! Start with `run_loop`. Messages pass through these parts in order:
//!
//! - `io`: the connection.
//! - `fetcher`: `XREAD` or `XREADGROUP`. The `reader` trait decides what it reads. Uses `fetch_size`.
//! - `batch`: the reply in the arena, with its index. Uses `payloads`.
//! - `dispatcher`: handler calls and the error policy. Uses `handlers`, `handler_timer`, `semaphore`,
//!   `tokens`, `partition_lock` and `failure_log`. `crashes` has the rule for `max_deliveries`, `failure_run` slows
//!   the lane down during an outage, and `call_thread` lets a worker abandon a call.
//! - `tracker`: the trait for committing progress. `ordered` and `group` implement both traits.
//!
//! `control` checks the `signals` and the fence, backs off and reports the state. It uses `history` after a failover.
//! `spec` identifies a lane, and `resources` has what all lanes share. `backoff` computes retry delays, `dead_letter` builds
//! dead letters and `span` adds tracing to handlers. `loan` replaces the handler call when the application polls, and
//! `rebalance_hooks` reports assignments. `pool` and `worker` run the dispatcher on other threads. `offline` serves the
//! test consumer. `retry_metadata` parses the entries of the retry stream.

mod backoff;
mod batch;
mod call_thread;
mod control;
mod crashes;
mod dead_letter;
mod dispatcher;
mod failure_log;
mod failure_run;
mod fetch_size;
mod fetcher;
mod handler_timer;
mod handlers;
mod history;
mod io;
mod loan;
#[cfg(feature = "testing")]
mod offline;
mod partition_lock;
mod payloads;
mod pool;
mod reader;
mod rebalance_hooks;
mod resources;
mod retry_metadata;
mod run_loop;
mod semaphore;
mod signals;
mod skips;
mod span;
mod spec;
mod tokens;
mod tracker;
mod worker;

#[cfg(feature = "testing")]
pub(crate) use self::offline::OfflineLane;
pub use self::rebalance_hooks::RevokeCause;
pub(crate) use self::{
    batch::FetchedBatch,
    call_thread::is_call_thread,
    control::{Control, Interruption, LaneExit, RETRY_DELAY, Step},
    crashes::{set_counted, suspicion_threshold},
    dead_letter::{FailedMessage, FailureSummary, PendingDeadLetter, StoredDeadLetter},
    dispatcher::{Dispatcher, RetryState},
    fetcher::{FetchResult, Fetcher},
    handlers::{Handler, HandlerFactory},
    history::ReadHistories,
    io::LaneIo,
    loan::{Lender, Loan, LoanQueue},
    partition_lock::PartitionLocks,
    pool::{PoolSender, PooledLane, Task, WorkerPool, wait_until},
    reader::{Fetched, Reader},
    resources::{Hooks, LaneResources},
    retry_metadata::RetryMetadata,
    run_loop::Lane,
    signals::{CHECK_INTERVAL, INTERRUPTS, LOCAL_PAUSE, LOST, PAUSE, RESET, STORED_PAUSE, WAKE},
    spec::{LaneId, LaneSpec},
    tracker::{CallPlan, Tracker, TransactionCall, poll_signals, retry},
    worker::run_worker,
};
pub use crate::metrics::gap::{Gap, GapCause};
