//! Communication between a consumer's lanes and its assignment thread. The thread calls [`Lanes`],
//! and other threads post events to its [`Desk`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;

use crate::net::{Interrupt, STOP};

use super::{
    faults::ReadFault,
    map::{Map, Ownership},
};

/// Callbacks from the assignment thread to the consumer. They must not wait for Redis or a handler.
pub(crate) trait Lanes {
    /// Returns the number of partitions to assign.
    fn partitions(&self) -> u32;
    /// Starts the lane of a newly assigned partition. Returns `false` on failure.
    fn take(&self, partition: u32) -> bool;
    /// Asks the lane to finish and commit, which is then reported through [`Desk::left`]. Returns
    /// `false` if there is no lane to wait for.
    fn give_up(&self, partition: u32) -> bool;
    /// Stops the lane of a lost partition without further deliveries or commits.
    fn cut(&self, partition: u32);
    /// Returns the partitions to release because their handler is stalled.
    fn stalled(&self) -> BTreeSet<u32>;

    /// Partitions whose lane cannot read, and why.
    fn faults(&self) -> BTreeMap<u32, ReadFault>;
    /// Returns the partitions whose lane has not exited.
    fn running(&self) -> BTreeSet<u32>;
    /// Returns the lost partitions whose lane has not exited.
    fn occupied(&self) -> BTreeSet<u32>;
    /// Like [`cut`](Self::cut), but the partition stays in status reports with the given reason.
    fn stand_down(&self, partition: u32, why: String);
    /// Returns `true` once all lanes have exited and the final commit was attempted.
    fn all_done(&self) -> bool;
}

/// Requests an immediate renewal.
pub(super) const LOOK: u32 = 1 << 1;
/// The mailbox has new events.
pub(super) const HEAR: u32 = 1 << 2;
/// The consumer is stopping.
pub(super) const CLOSE: u32 = 1 << 3;

/// Events for the assignment thread, and the ownership map it publishes. No method blocks.
#[derive(Debug)]
pub(crate) struct Desk {
    /// Wakes or stops the thread.
    pub(super) interrupt: Arc<Interrupt>,
    /// Revoked partitions that are ready to be released.
    pub(super) left: Mutex<BTreeSet<u32>>,
    /// Partitions whose deferred lane start failed.
    pub(super) unread: Mutex<BTreeSet<u32>>,
    pub(super) map: Mutex<Map>,
}

impl Desk {
    pub(super) fn new(map: Map) -> Self {
        Self {
            interrupt: Arc::default(),
            left: Mutex::default(),
            unread: Mutex::default(),
            map: Mutex::new(map),
        }
    }

    /// Requests an immediate renewal, after a lease was found missing or the topic grew.
    pub(crate) fn look_again(&self) {
        self.interrupt.set(LOOK);
    }

    /// Reports that a revoked partition's lane has exited and committed.
    pub(crate) fn left(&self, partition: u32) {
        self.left.lock().insert(partition);
        self.interrupt.set(HEAR);
    }

    /// Reports that the lane of an [assigned](Lanes::take) partition failed to start.
    pub(crate) fn unread(&self, partition: u32) {
        self.unread.lock().insert(partition);
        self.interrupt.set(HEAR);
    }

    pub(super) fn is_heard(&self) -> bool {
        !self.left.lock().is_empty() || !self.unread.lock().is_empty()
    }

    /// Wakes the thread after a change in the lanes.
    pub(crate) fn hear(&self) {
        self.interrupt.set(HEAR);
    }

    /// Makes the thread release all partitions once the lanes have exited.
    pub(crate) fn close(&self) {
        self.interrupt.set(CLOSE);
    }

    /// Stops the thread immediately, interrupting any request.
    pub(crate) fn abandon(&self) {
        self.interrupt.cut(STOP);
    }

    /// Returns the ownership as of the last renewal.
    pub(crate) fn ownership(&self) -> Ownership {
        self.map.lock().now()
    }
}
