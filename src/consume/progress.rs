//! The interface between the lane loop and its commit strategy: positions or consumer group
//! acknowledgements.

use std::time::Duration;

use crate::{Result, StreamId, batch::Record};

use super::{
    lane::{Flow, Lane, Plan},
    park::Failures,
    reader::Brought,
};

/// Tracks and commits processed messages.
pub(crate) trait Progress: Sized {
    /// Returns the ID after which the first read starts.
    fn start(&self) -> StreamId;
    /// Called after the lane connects.
    fn reconnected(&mut self);
    /// Completes pending commits and resets, then fetches the next batch. Blocks for the duration
    /// of the read.
    fn read(lane: &mut Lane<Self>) -> Result<Brought>;
    /// Returns `true` if the next batch may be prefetched during delivery.
    fn may_read_ahead(&self) -> bool;
    /// Called after a non-empty read, before delivery.
    fn arrived(lane: &mut Lane<Self>);
    /// Called when all fetched entries are processed.
    fn passed(lane: &mut Lane<Self>);
    /// Returns how many of the `records` messages from `start` may go into one handler call.
    fn together(&self, plan: &Plan, start: usize, records: usize) -> usize;
    /// Returns the earlier deliveries and retries of the message at `start`.
    fn before(&self, start: usize) -> Before;
    /// Sets the handler context for the message at `start`, given its attempt number in this lane.
    fn about(lane: &mut Lane<Self>, start: usize, made: u32);
    /// Returns `true` if [`admit`](Self::admit) and [`came_back`](Self::came_back) need not be
    /// called.
    fn is_calm(&self) -> bool {
        true
    }
    /// Does the bookkeeping required before delivering the message at `start`, retrying as needed.
    fn admit(_: &mut Lane<Self>, _start: usize) -> Flow {
        Flow::On
    }
    /// Called before a long delay during which no handler runs.
    fn came_back(_: &mut Lane<Self>) {}
    /// Called before the lane pauses indefinitely.
    fn holds_still(_: &mut Lane<Self>) {}
    /// Called during a handler call that marks all messages up to `record` as done.
    fn done(&mut self, record: &Record);
    /// Marks the first `end` of `total` messages as processed.
    fn finished(lane: &mut Lane<Self>, end: usize, total: usize) -> Flow;
    /// Like [`finished`](Self::finished), for a lane that is about to exit.
    fn finished_at_the_end(lane: &mut Lane<Self>, end: usize);
    /// Marks all fetched entries as processed, including filtered ones.
    fn pass_over(lane: &mut Lane<Self>);
    /// Dead-letters the message at `index` and marks it as processed, retrying as needed.
    fn park(lane: &mut Lane<Self>, index: usize, failures: &Failures<'_>) -> Flow;
    /// Schedules a delayed, out-of-order retry of the message at `index` and marks it as processed,
    /// retrying as needed.
    fn retry_later(
        lane: &mut Lane<Self>,
        index: usize,
        pause: Duration,
        failures: &Failures<'_>,
    ) -> Flow;
    /// Applies a pending reset.
    fn take_reset(lane: &mut Lane<Self>);
    /// Discards fetched messages and waits until the lease is valid again.
    fn wait_for_claim(lane: &mut Lane<Self>);
    /// Returns `true` if a commit is required before the next delivery.
    fn owes(&self) -> bool;
    /// Returns `true` if an empty read proves that the lane has caught up.
    fn knows_the_end(&self) -> bool {
        true
    }
    /// Returns `true` if the lane waits for an operator and its connection is healthy.
    fn waits_for_a_person(&self) -> bool;
    /// Discards uncommitted progress after the partition was lost.
    fn forget(&mut self);
    /// Called when the lane exits because of a stop request or its error policy.
    fn ended(lane: &mut Lane<Self>);
}

/// Delivery and retry counts from earlier attempts.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Before {
    /// Deliveries that ended without a result.
    pub(crate) deliveries: u32,
    /// Out-of-order retries made by the error policy.
    pub(crate) attempts: u32,
}
