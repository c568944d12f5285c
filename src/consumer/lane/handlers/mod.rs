//! The kinds of handler, and the ways to call them.
//!
//! - `kinds`: the `Handler` enum. Creates handlers, and replaces them after a panic.
//! - `span`: wraps a handler in tracing spans.
//! - `call_thread`: runs a handler on a thread that a worker can abandon after `handler_timeout`.
//! - `loan`: lends a batch to an application that polls, instead of calling a handler.
//! - `rebalance_hooks`: calls `on_assigned` and `on_revoked`.

pub(super) mod call_thread;
pub(super) mod kinds;
pub(super) mod loan;
pub(super) mod rebalance_hooks;
pub(super) mod span;
