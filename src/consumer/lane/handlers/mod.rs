//! The kinds of handler, and the ways to call them.

pub(super) mod call_thread;
pub(super) mod kinds;
pub(super) mod loan;
pub(super) mod rebalance_hooks;
pub(super) mod span;
