//! A lane: the thread that fetches, delivers and commits the messages of one stream.
//!
//! Start with `run_loop`. Messages pass through these parts in order:
//!
//! - `fetcher`: sends `XREAD` or `XREADGROUP`. The trait in `source` decides what it reads.
//! - `read`: the connection, and the batch that receives the reply.
//! - `replica_wait`: holds the batch back while the replicas lack it.
//! - `workers`: under `concurrency`, runs the following parts on other threads.
//! - `deliver`: the dispatcher, which applies the error policy and commits through a [`Tracker`].
//! - `gates`: the conditions that the dispatcher checks before each call.
//! - `handlers`: the user code that it calls.
//!
//! Each step receives a `context`, which has the connection and the `control`. That checks the signals and the fence, and
//! returns an `interruption`. `connect` opens connections. `outage` reports
//! failed requests and backs off, and `stream_faults` reports a stream that has changed. `spec` identifies a lane, and
//! `resources` has the objects that all lanes share. `retry_budget` limits the retries if no error policy was chosen.
//!
//! `consumer::ordered` and `consumer::queue` each implement [`Source`] and [`Tracker`].

mod connect;
mod context;
mod control;
mod deliver;
mod fetcher;
mod gates;
mod handlers;
mod interruption;
mod outage;
mod read;
mod replica_wait;
mod resources;
mod retry_budget;
mod run_loop;
mod source;
mod spec;
mod stream_faults;
mod workers;

#[cfg(feature = "testing")]
pub(crate) use self::deliver::offline::OfflineLane;
pub use self::handlers::rebalance_hooks::RevokeCause;
pub(crate) use self::{
    connect::{commit_on_exit, connect, dial_separate},
    context::LaneContext,
    control::Control,
    deliver::{
        crashes::{counting_threshold, set_counted, suspicion_threshold},
        dead_letter::{
            FailedMessage, FailureSummary, PendingDeadLetter, StoredDeadLetter, WhenLettersFull,
        },
        dispatcher::Dispatcher,
        joined::{FinalFailure, JoinPolicy},
        settle::RetryState,
        tracker::{
            CallPlan, CommitPoint, FailureReport, Tracker, Transacted, TransactionCall, Transactor,
            Wait, poll_signals, retry,
        },
    },
    fetcher::{Cursor, FetchResult, Fetcher, REQUEST_BYTES},
    gates::isolation::IsolationLock,
    handlers::{
        call_thread::is_call_thread,
        kinds::{Handler, HandlerFactory},
        loan::{Lender, Loan, LoanQueue},
    },
    interruption::{Interruption, LaneExit, Step},
    outage::RETRY_DELAY,
    read::{batch::FetchedBatch, io::LaneIo, payloads::Oversized, retry_metadata::RetryMetadata},
    resources::{Hooks, LaneResources},
    run_loop::run_lane,
    source::{Fetched, Source},
    spec::LaneSpec,
    stream_faults::{position_ahead_error, report_history_change},
    workers::{
        pool::{LaneWork, PoolSender, PooledLane, WorkerPool, wait_until},
        worker::run_worker,
    },
};
pub(crate) use crate::metrics::LaneId;
pub use crate::metrics::gap::{Gap, GapCause};
