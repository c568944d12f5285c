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

mod control;
mod deliver;
mod fetcher;
mod gates;
mod handlers;
mod read;
mod reader;
mod resources;
mod run_loop;
mod signals;
mod spec;
mod workers;

#[cfg(feature = "testing")]
pub(crate) use self::deliver::offline::OfflineLane;
pub use self::handlers::rebalance_hooks::RevokeCause;
pub(crate) use self::{
    control::{Control, Interruption, LaneExit, RETRY_DELAY, Step},
    deliver::{
        crashes::{set_counted, suspicion_threshold},
        dead_letter::{FailedMessage, FailureSummary, PendingDeadLetter, StoredDeadLetter},
        dispatcher::{Dispatcher, RetryState},
        tracker::{CallPlan, Tracker, TransactionCall, poll_signals, retry},
    },
    fetcher::{FetchResult, Fetcher},
    gates::partition_lock::PartitionLocks,
    handlers::{
        call_thread::is_call_thread,
        kinds::{Handler, HandlerFactory},
        loan::{Lender, Loan, LoanQueue},
    },
    read::{
        batch::FetchedBatch, history::ReadHistories, io::LaneIo, retry_metadata::RetryMetadata,
    },
    reader::{Fetched, Reader},
    resources::{Hooks, LaneResources},
    run_loop::Lane,
    signals::{CHECK_INTERVAL, INTERRUPTS, LOCAL_PAUSE, LOST, PAUSE, RESET, STORED_PAUSE, WAKE},
    spec::{LaneId, LaneSpec},
    workers::{
        pool::{PoolSender, PooledLane, Task, WorkerPool, wait_until},
        worker::run_worker,
    },
};
pub use crate::metrics::gap::{Gap, GapCause};
