//! Communication between a consumer's lanes and its assignment thread. The thread calls [`RebalanceListener`],
//! and other threads post events to its [`Mailbox`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;

use super::{
    faults::ReadFault,
    map::{Ownership, OwnershipCache},
};
use crate::net::{Interrupt, STOP};

/// Callbacks from the assignment thread to the consumer. They must not wait for Redis or a handler.
pub(crate) trait RebalanceListener {
    /// Returns the number of partitions to assign.
    fn partitions(&self) -> u32;
    /// Starts the lane of a newly assigned partition. Returns `false` on failure.
    fn on_assigned(&self, partition: u32) -> bool;
    /// Asks the lane to finish and commit, which is then reported through [`Mailbox::left`]. Returns
    /// `false` if there is no lane to wait for.
    fn on_revoked(&self, partition: u32) -> bool;
    /// Stops the lane of a lost partition without further deliveries or commits.
    fn on_lost(&self, partition: u32);
    /// Returns the partitions to release because their handler is stalled.
    fn stalled(&self) -> BTreeSet<u32>;

    /// Partitions whose lane cannot read, and why.
    fn faults(&self) -> BTreeMap<u32, ReadFault>;
    /// Returns the partitions whose lane has not exited.
    fn running(&self) -> BTreeSet<u32>;
    /// Returns the lost partitions whose lane has not exited.
    fn lost_but_running(&self) -> BTreeSet<u32>;
    /// Like [`cut`](Self::cut), but the partition stays in status reports with the given reason.
    fn on_yielded(&self, partition: u32, reason: String);
    /// Returns `true` once all lanes have exited and the final commit was attempted.
    fn all_done(&self) -> bool;
}

/// Requests an immediate renewal.
pub(super) const RENEW_NOW: u32 = 1 << 1;
/// The mailbox has new events.
pub(super) const NOTIFY: u32 = 1 << 2;
/// The consumer is stopping.
pub(super) const CLOSE: u32 = 1 << 3;

/// Events for the assignment thread, and the ownership map it publishes. No method blocks.
#[derive(Debug)]
pub(crate) struct Mailbox {
    /// Wakes or stops the thread.
    pub(super) interrupt: Arc<Interrupt>,
    /// Revoked partitions that are ready to be released.
    pub(super) releasable: Mutex<BTreeSet<u32>>,
    /// Partitions whose deferred lane start failed.
    pub(super) start_failed: Mutex<BTreeSet<u32>>,
    pub(super) map: Mutex<OwnershipCache>,
}

impl Mailbox {
    pub(super) fn new(map: OwnershipCache) -> Self {
        Self {
            interrupt: Arc::default(),
            releasable: Mutex::default(),
            start_failed: Mutex::default(),
            map: Mutex::new(map),
        }
    }

    /// Requests an immediate renewal, after a lease was found missing or the topic grew.
    pub(crate) fn request_renewal(&self) {
        self.interrupt.set(RENEW_NOW);
    }

    /// Reports that a revoked partition's lane has exited and committed.
    pub(crate) fn mark_releasable(&self, partition: u32) {
        self.releasable.lock().insert(partition);
        self.interrupt.set(NOTIFY);
    }

    /// Reports that the lane of an [assigned](RebalanceListener::on_assigned) partition failed to start.
    pub(crate) fn mark_start_failed(&self, partition: u32) {
        self.start_failed.lock().insert(partition);
        self.interrupt.set(NOTIFY);
    }

    pub(super) fn has_events(&self) -> bool {
        !self.releasable.lock().is_empty() || !self.start_failed.lock().is_empty()
    }

    /// Wakes the thread after a change in the lanes.
    pub(crate) fn notify(&self) {
        self.interrupt.set(NOTIFY);
    }

    /// Makes the thread release all partitions once the lanes have exited.
    pub(crate) fn close(&self) {
        self.interrupt.set(CLOSE);
    }

    /// Stops the thread immediately, interrupting any request.
    pub(crate) fn abort(&self) {
        self.interrupt.abort(STOP);
    }

    /// Returns the ownership as of the last renewal.
    pub(crate) fn ownership(&self) -> Ownership {
        self.map.lock().snapshot()
    }
}
