//! Conditions that delay or prevent a handler call.

pub(super) mod failure_run;
pub(super) mod partition_lock;
pub(super) mod semaphore;
pub(super) mod skips;
