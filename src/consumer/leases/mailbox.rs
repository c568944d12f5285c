//! Communication between a consumer's lanes and its assignment task. The task calls [`RebalanceListener`],
//! and other threads post events to its [`Mailbox`].

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    base::{clock, lock::Mutex},
    client::ConsumerEnv,
    error::Error,
    net::{
        Interrupt, STOP,
        signals::{CLOSING, NOTIFY, RENEW_NOW, WATCH_MEMBERS},
    },
    topic::{LeaseState, Ownership},
    wire::LeaseHolder,
};

/// Why a lane cannot read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadFault {
    /// It cannot open a connection.
    Connect,
    /// Its reads fail, or its handler factory panics.
    Other,
}

impl ReadFault {
    /// How long the fault must last. The minimum leaves time for an ordinary retry.
    pub(super) fn grace(self, ttl: Duration) -> Duration {
        let min_seconds = match self {
            Self::Connect => 1,
            Self::Other => 3,
        };
        (ttl / 3).max(Duration::from_secs(min_seconds))
    }
}

/// Callbacks from the assignment task to the consumer. They must not wait for Redis or a handler.
pub(crate) trait RebalanceListener: Send + Sync {
    /// Returns the number of partitions to assign.
    fn partitions(&self) -> u32;
    /// Starts the lane of a newly assigned partition. Returns `false` on failure.
    fn on_assigned(&self, partition: u32) -> bool;
    /// Asks the lane to finish and commit, which is then reported through [`Mailbox::report_releasable`]. Returns
    /// `false` if there is no lane or final commit to wait for.
    fn on_revoked(&self, partition: u32) -> bool;
    /// Stops the lane of a lost partition without further deliveries or commits.
    fn on_lost(&self, partition: u32);
    /// Reports that another instance has taken over, after `on_lost` for each partition.
    fn on_taken_over(&self);
    /// Returns the partitions to release because their handler is stalled, or delays a handover past its timeout.
    fn stalled(&self) -> BTreeSet<u32>;

    /// Partitions whose lane cannot read, and why.
    fn faults(&self) -> HashMap<u32, ReadFault>;
    /// Returns the leased partitions whose lane has not exited.
    fn running(&self) -> BTreeSet<u32>;
    /// Returns the lost partitions whose lane has not exited.
    fn lost_but_running(&self) -> BTreeSet<u32>;
    /// Returns the partitions whose lane has not exited, or whose progress is not committed yet.
    fn unfinished(&self) -> BTreeSet<u32>;
    /// Returns `true` once all lanes have exited and nothing is left to commit.
    fn all_done(&self) -> bool;
}

/// Events for the assignment task, and the ownership map it publishes. No method blocks.
#[derive(Debug)]
pub(crate) struct Mailbox {
    /// Wakes or stops the task.
    interrupt: Arc<Interrupt>,
    /// Revoked partitions that are ready to be released.
    releasable: Mutex<BTreeSet<u32>>,
    /// Partitions whose deferred lane start failed.
    start_failed: Mutex<BTreeSet<u32>>,
    ownership: Mutex<OwnershipState>,
    unreleased: Mutex<Unreleased>,
}

/// The leases that a stop has left in Redis.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unreleased {
    pub(crate) partitions: BTreeSet<u32>,
    /// Set if the release has failed, which also leaves the heartbeat.
    pub(crate) error: Option<Error>,
}

#[derive(Clone, Debug)]
struct OwnershipState {
    latest: Ownership,
    /// Since when partitions have been unassigned.
    unowned_since: Option<Instant>,
}

impl Mailbox {
    pub(super) fn new(env: &ConsumerEnv, me: &LeaseHolder) -> Self {
        let mode = env.settings.assignment;
        let renew = env.settings.lease_renew;
        let ownership = Ownership::initial(&env.topic, &env.name, mode, Some(me), renew);
        Self {
            interrupt: Arc::default(),
            releasable: Mutex::default(),
            start_failed: Mutex::default(),
            unreleased: Mutex::default(),
            ownership: Mutex::new(OwnershipState {
                latest: ownership,
                unowned_since: None,
            }),
        }
    }

    /// Requests an immediate renewal, after a lease was found missing or the topic grew.
    pub(crate) fn request_renewal(&self) {
        self.interrupt.set(RENEW_NOW);
    }

    /// Keeps the list of members current from now on, which is expensive in a large fleet.
    pub(crate) fn watch_members(&self) {
        self.interrupt.set(WATCH_MEMBERS | RENEW_NOW);
    }

    pub(super) fn watches_members(&self) -> bool {
        self.interrupt.bits() & WATCH_MEMBERS != 0
    }

    /// Reports that a revoked partition's lane has exited and committed.
    pub(crate) fn report_releasable(&self, partition: u32) {
        self.releasable.lock().insert(partition);
        self.interrupt.set(NOTIFY);
    }

    /// Reports that the lane of an [assigned](RebalanceListener::on_assigned) partition failed to start.
    pub(crate) fn report_start_failure(&self, partition: u32) {
        self.start_failed.lock().insert(partition);
        self.interrupt.set(NOTIFY);
    }

    /// Records why a lane failed to start. Health reports it until no partition is unassigned.
    pub(crate) fn set_start_error(&self, error: &Error) {
        let text = error.to_string();
        self.ownership.lock().latest.start_error = Some(text);
    }

    pub(super) fn has_events(&self) -> bool {
        !self.releasable.lock().is_empty() || !self.start_failed.lock().is_empty()
    }

    /// Wakes the task after a change in the lanes.
    pub(crate) fn notify(&self) {
        self.interrupt.set(NOTIFY);
    }

    /// Makes the task release each partition once it is finished, and then leave.
    pub(crate) fn close(&self) {
        self.interrupt.set(CLOSING);
    }

    /// Stops the task immediately, interrupting any request.
    pub(crate) fn abort(&self) {
        self.interrupt.abort(STOP);
    }

    /// Returns the ownership as of the last renewal.
    pub(crate) fn ownership(&self) -> Ownership {
        let state = self.ownership.lock().clone();
        let mut ownership = state.latest;
        ownership.unowned_for = state.unowned_since.map(|since| since.elapsed());
        ownership
    }

    pub(super) fn lease_state(&self) -> LeaseState {
        self.ownership.lock().latest.lease_state
    }

    /// Includes all owned partitions while the stop is in progress.
    pub(crate) fn unreleased(&self) -> Unreleased {
        // Read in this order, because the task records the unreleased partitions before it clears the owned ones.
        let owned = self.ownership().owned;
        let mut unreleased = self.unreleased.lock().clone();
        unreleased.partitions.extend(owned);
        unreleased
    }

    pub(super) fn set_unreleased(&self, unreleased: Unreleased) {
        *self.unreleased.lock() = unreleased;
    }

    /// Returns whether the last renewal found no other instance.
    pub(crate) fn is_only_member(&self) -> bool {
        self.ownership.lock().latest.members.len() == 1
    }

    /// Modifies the ownership, and returns it if it changed.
    pub(super) fn update_ownership(
        &self,
        update: impl FnOnce(&mut Ownership),
    ) -> Option<Ownership> {
        let mut state = self.ownership.lock();
        let previous = state.latest.clone();
        update(&mut state.latest);

        if state.latest.owners.contains(&None) {
            state.unowned_since.get_or_insert_with(clock::now);
        } else {
            state.unowned_since = None;
            state.latest.start_error = None;
        }

        (state.latest != previous).then(|| state.latest.clone())
    }

    /// Records a state in which this instance owns no partition.
    pub(super) fn set_state(&self, state: LeaseState) {
        self.update_ownership(|ownership| {
            ownership.lease_state = state;
            ownership.owned.clear();
        });
    }

    /// Drops the release events that are not `is_current`, and returns the others.
    pub(super) fn retain_releasable(&self, is_current: impl Fn(u32) -> bool) -> BTreeSet<u32> {
        let mut releasable = self.releasable.lock();
        releasable.retain(|p| is_current(*p));
        releasable.clone()
    }

    pub(super) fn take_start_failures(&self) -> BTreeSet<u32> {
        std::mem::take(&mut self.start_failed.lock())
    }

    pub(super) fn interrupt(&self) -> &Arc<Interrupt> {
        &self.interrupt
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.interrupt.bits() & CLOSING != 0
    }

    pub(super) fn is_aborted(&self) -> bool {
        self.interrupt.bits() & STOP != 0
    }
}
