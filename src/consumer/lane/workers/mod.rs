//! Runs the dispatcher on a pool of worker threads (`concurrency`).
//!
//! - `pool`: assigns idle workers to the lanes that offer messages.
//! - `worker`: the loop of one thread, which has a dispatcher for each lane.
//!
//! A lane's `LaneWork` selects the messages for a worker. `ordered::workers` implements it with order per key, and
//! `queue::pool` without order.

pub(super) mod pool;
pub(super) mod worker;
