//! The interface between the lane loop and its commit strategy: positions or consumer group
//! acknowledgements.

use std::time::Duration;

use super::{
    dead_letter::FailureHistory,
    reader::FetchResult,
    run_loop::{Flow, Lane, LaneConfig},
};
use crate::{error::Result, message::IndexEntry, wire::StreamId};

/// Tracks and commits processed messages.
pub(crate) trait Tracker: Sized {
    /// Returns the ID after which the first read starts.
    fn start(&self) -> StreamId;
    /// Called after the lane connects.
    fn on_reconnect(&mut self);
    /// Completes pending commits and resets, then fetches the next batch. Blocks for the duration
    /// of the read.
    fn fetch(lane: &mut Lane<Self>) -> Result<FetchResult>;
    /// Returns `true` if the next batch may be prefetched during delivery.
    fn may_read_ahead(&self) -> bool;
    /// Called after a non-empty read, before delivery.
    fn on_fetched(lane: &mut Lane<Self>);
    /// Called when all fetched entries are processed.
    fn on_batch_done(lane: &mut Lane<Self>);
    /// Returns how many of the `records` messages from `start` may go into one handler call.
    fn max_per_call(&self, plan: &LaneConfig, start: usize, records: usize) -> usize;
    /// Returns the earlier deliveries and retries of the message at `start`.
    fn history(&self, start: usize) -> DeliveryHistory;
    /// Sets the handler context for the message at `start`, given its attempt number in this lane.
    fn set_context(lane: &mut Lane<Self>, start: usize, attempt: u32);
    /// Returns `true` if [`admit`](Self::admit) and [`on_long_delay`](Self::on_long_delay) need not be
    /// called.
    fn is_fast_path(&self) -> bool {
        true
    }
    /// Does the bookkeeping required before delivering the message at `start`, retrying as needed.
    fn admit(_: &mut Lane<Self>, _start: usize) -> Flow {
        Flow::Continue
    }
    /// Called before a long delay during which no handler runs.
    fn on_long_delay(_: &mut Lane<Self>) {}
    /// Called before the lane pauses indefinitely.
    fn on_pause(_: &mut Lane<Self>) {}
    /// Called during a handler call that marks all messages up to `record` as done.
    fn mark_done(&mut self, record: &IndexEntry);
    /// Marks the first `end` of `total` messages as processed.
    fn mark_processed(lane: &mut Lane<Self>, end: usize, total: usize) -> Flow;
    /// Like [`mark_processed`](Self::mark_processed), for a lane that is about to exit.
    fn mark_processed_on_exit(lane: &mut Lane<Self>, end: usize);
    /// Marks all fetched entries as processed, including filtered ones.
    fn mark_all_processed(lane: &mut Lane<Self>);
    /// Dead-letters the message at `index` and marks it as processed, retrying as needed.
    fn dead_letter(lane: &mut Lane<Self>, index: usize, failures: &FailureHistory<'_>) -> Flow;
    /// Schedules a delayed, out-of-order retry of the message at `index` and marks it as processed,
    /// retrying as needed.
    fn retry_later(
        lane: &mut Lane<Self>,
        index: usize,
        pause: Duration,
        failures: &FailureHistory<'_>,
    ) -> Flow;
    /// Applies a pending reset.
    fn apply_reset(lane: &mut Lane<Self>);
    /// Discards fetched messages and waits until the lease is valid again.
    fn wait_for_lease(lane: &mut Lane<Self>);
    /// Returns `true` if a commit is required before the next delivery.
    fn has_pending_commit(&self) -> bool;
    /// Returns `true` if an empty read proves that the lane has caught up.
    fn empty_read_is_conclusive(&self) -> bool {
        true
    }
    /// Returns `true` if the lane waits for an operator and its connection is healthy.
    fn needs_operator(&self) -> bool;
    /// Discards uncommitted progress after the partition was lost.
    fn discard_uncommitted(&mut self);
    /// Called when the lane exits because of a stop request or its error policy.
    fn on_exit(lane: &mut Lane<Self>);
}

/// Delivery and retry counts from earlier attempts.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct DeliveryHistory {
    /// Deliveries that ended without a result.
    pub(crate) deliveries: u32,
    /// Out-of-order retries made by the error policy.
    pub(crate) attempts: u32,
}
