//! Delay queues, which store entries in Redis until they are due.
//!
//! A queue is a sorted set of item IDs, scored by due time (server clock, milliseconds), and a hash
//! of [items](item). An ID is the insertion time in microseconds (16 digits, incremented on
//! collision), `-`, and the scheduler token, so IDs sort in insertion order. The ID of a named item is
//! its name, so replacing and cancelling it need no index.
//!
//! - `item`: the encoding of a stored entry.
//! - `queue`: the keys of one queue, and publishing its due items. `cancel` removes an item.
//! - `scheduler`: the service that polls the queues of all active topics.

mod cancel;
pub(crate) mod item;
mod queue;
mod scheduler;
#[cfg(all(test, not(loom)))]
mod tests;

pub(crate) use self::{
    cancel::{CANCEL_SCHEDULED, CancelRequest},
    queue::{
        CHECK_DELAYS, DelayQueue, DelayQueueKeys, INITIAL_LOCK_TTL, SCHEDULE, Skip, UPDATE_DELAYS,
        first_due_ms,
    },
    scheduler::{DelayScheduler, WAKE_INTERVAL},
};
