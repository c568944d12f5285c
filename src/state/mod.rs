//! Application state in Redis that changes together with the messages that are published or consumed.
//!
//! - A consumer's [`HandlerTransaction`] updates [`KeyedState`] and publishes exactly once; see the
//!   [guide](crate::guide::state). A [`StateReader`] reads that state from any client.
//! - An [`Outbox`] creates a [`Transaction`] of [`Command`]s and messages, which runs only if its
//!   [`Condition`]s hold. See [outbox and idempotency](crate::guide::state#outbox).
//! - An [`EventStore`] appends events to one stream per entity, with optimistic concurrency, and
//!   publishes them.
//! - A [`LatestReader`] reads the latest message of a key from a topic with `keep_latest`.

// `outbox` collects `command`s, `condition`s and messages, and `event_store` builds on it.
// `transaction` sends them, interprets the replies with `exec_reply`, and returns a `commit_result`.
// `batch` commits the `handler_transaction`s of several consumed messages with the same two round trips.
// Both run a `script_check` for their timers and large bodies in the first round trip.
// `state_cache` holds their `keyed_state`, which is loaded according to a `load_plan`.
// `unknown_fields` carries the fields that a value's type lacks from its read to its write.
// `prefix_client` runs single commands outside a transaction, also for the `latest_reader`.
// `commit_probe` tests a server for the tool.

mod batch;
mod command;
mod commit_guard;
#[cfg(feature = "admin")]
mod commit_probe;
mod commit_result;
mod condition;
mod event_store;
mod exec_reply;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
mod handler_transaction;
mod keyed_state;
mod latest_reader;
mod load_plan;
mod outbox;
mod pending_reply;
mod prefix_client;
mod rejection;
mod script_check;
mod state_cache;
mod transaction;
mod unknown_fields;

pub(crate) use self::{
    batch::{BatchResult, BatchTransaction, TransactionScope},
    commit_guard::CommitGuard,
    handler_transaction::TransactionBackend,
    keyed_state::StateKey,
    outbox::conflict_backoff,
    pending_reply::{CommitTerms, PendingReply},
    prefix_client::PrefixClient,
    rejection::Rejection,
    state_cache::StateValue,
};
pub use self::{
    command::{Command, Reply, ToArg},
    commit_result::{CommitResult, Committed, PartialFailure},
    condition::Condition,
    event_store::{AppendResult, EventStore, StoredEvent},
    handler_transaction::HandlerTransaction,
    keyed_state::{KeyedState, StateReader},
    latest_reader::LatestReader,
    outbox::{Outbox, Transaction, Update},
};
#[cfg(feature = "admin")]
pub(crate) use self::{
    commit_probe::probe_commit,
    keyed_state::{INVALID_NAME, is_valid_name, key_hash},
};
