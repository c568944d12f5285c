//! Runs the dispatcher on a pool of worker threads.

pub(super) mod pool;
pub(super) mod worker;
