//! Renews, acquires and releases leases. The [parent module](super) describes the protocol.
//!
//! Mailbox events are handled between renewals, because a concurrent renewal would reacquire a
//! partition that was just released.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    change_poll::{ChangePoll, OwnershipPoll},
    client::{LeaseClient, Readiness},
    faults::FaultTracker,
    lease::Lease,
    lease_log::LeaseLog,
    local_members::LocalMembers,
    mailbox::{Mailbox, RebalanceListener, Unreleased},
    member_list::MemberList,
    rebalance::{Rebalancer, RenewalView},
    release::ReleaseRequest,
    renew::{Phase, RenewRequest, Renewal},
    stamps::Stamp,
    takeover::Takeover,
    takeover_delay::TakeoverDelay,
};
use crate::{
    base::{clock, fence::RenewalTime, log},
    error::{Error, ErrorKind, Result},
    metrics::Cause,
    net::{IdleCheck, PooledConnection},
    topic::{LeaseState, Member},
    wire::LeaseHolder,
};

/// The minimum request timeout: one tick of the coarse clock, by which the fence measures its remaining time.
const MIN_TIMEOUT: Duration = Duration::from_millis(10);

pub(crate) struct Renewer {
    lease: Arc<Lease>,
    lanes: Arc<dyn RebalanceListener>,
    rebalancer: Rebalancer,
    client: LeaseClient,
    changes: ChangePoll,
    takeover: Takeover,
    takeover_delay: TakeoverDelay,
    local_members: LocalMembers,
    member_list: MemberList,
    faults: FaultTracker,
    log: LeaseLog,
    /// When this member's fields have certainly expired. `None` until a renewal was sent.
    expires_by: Option<Instant>,
}

impl Drop for Renewer {
    fn drop(&mut self) {
        self.lease.fence().expire();
    }
}

impl Renewer {
    pub(crate) fn new(lease: &Arc<Lease>, lanes: &Arc<dyn RebalanceListener>) -> Self {
        Self {
            lease: Arc::clone(lease),
            lanes: Arc::clone(lanes),
            rebalancer: Rebalancer::default(),
            client: LeaseClient::new(lease),
            changes: ChangePoll::new(lease.timing().poll_interval()),
            takeover: Takeover::default(),
            takeover_delay: TakeoverDelay::default(),
            local_members: LocalMembers::default(),
            member_list: MemberList::default(),
            faults: FaultTracker::default(),
            log: LeaseLog::new(lease),
            expires_by: None,
        }
    }

    /// Makes wake-ups replace most polls, unless the consumer has no partitions to assign or must not use `BLOCK`.
    pub(crate) fn subscribe(&mut self) {
        if self.lanes.partitions() > 0 && self.lease.env.block().is_some() {
            self.changes.subscribe(&self.lease);
        }
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    pub(crate) fn mailbox(&self) -> &Mailbox {
        self.lease.mailbox()
    }

    pub(crate) fn connection(&mut self) -> &mut PooledConnection {
        &mut self.client.connection
    }

    /// Renews the leases, and starts or stops lanes. Returns the delay until the next renewal.
    pub(crate) fn renew(&mut self) -> Result<Duration> {
        self.check_expiry();
        self.connect()?;
        self.release()?;
        self.release_exited()?;
        let mut reply = self.send_renewal()?;

        // The first reply lists the previous process. Take over before the consumer reports its start.
        if self.phase() == Phase::First && self.release_exited()? {
            reply = self.send_renewal()?;
        }
        let (sent, renewal) = reply;

        // If the fence expired during the request, the lanes have already abandoned their
        // partitions.
        self.check_expiry();
        let view = match renewal {
            Renewal::Superseded(successor) => return Ok(self.on_superseded(&successor)),
            Renewal::Removed => return Ok(self.on_removed()),
            Renewal::Renewed(view) => view,
        };

        if sent.has_expired(self.lease.ttl()) {
            let description = "the reply arrived after the renewed leases may have expired";
            let e = Error::new(ErrorKind::Timeout, "renew", description);
            return Err(self.lease.with_context(e));
        }

        let next = self.apply(sent, &view);

        let partitions = self.lanes.partitions();
        let timeout = self.timeout();
        self.takeover
            .watch(&mut self.client, &view, partitions, timeout);

        self.log.renewed();
        Ok(next.min(self.takeover.until_due(&self.lease, sent)))
    }

    /// Handles a failed renewal and returns the retry delay.
    pub(crate) fn on_failure(&mut self, e: &Error) -> Duration {
        self.faults.reset();
        self.on_connection_error(e);

        let rejection = Cause::of_rejection(e).map(|cause| (cause, e.to_string()));
        self.mailbox()
            .update_ownership(|ownership| ownership.renewal_rejection = rejection);

        if !self.mailbox().is_aborted() {
            self.log.renewal_failed(e);
        }

        // After a request has timed out, a third of the takeover timeout remains to connect and renew.
        let max = self.lease.takeover_timeout().map(|timeout| timeout / 12);
        Rebalancer::retry_delay(self.lease.timing()).min(max.unwrap_or(Duration::MAX))
    }

    /// During a stop, releases all partitions but the `unfinished` ones.
    pub(crate) fn release_finished(&mut self, unfinished: &BTreeSet<u32>) -> Result<()> {
        let finished = self.rebalancer.held() - unfinished;
        if finished.is_empty() {
            return Ok(());
        }

        // If the request fails, the next renewal repeats it first.
        for p in &finished {
            self.rebalancer.begin_release(*p);
            self.mailbox().report_releasable(*p);
        }
        self.connect()?;
        self.release()?;

        self.mailbox()
            .update_ownership(|ownership| ownership.owned.retain(|p| !finished.contains(p)));
        Ok(())
    }

    /// Deletes the heartbeat, and releases all partitions. No renewal may follow.
    pub(crate) fn leave(&mut self) -> Result<()> {
        let Some(expires_by) = self.expires_by else {
            return Ok(());
        };

        self.check_expiry();
        let free = self.rebalancer.held().clone();
        let result = self
            .connect()
            .and_then(|()| self.delete_leases(&free, true));
        // Once the fields have expired, nothing is left to release, so a failure is no error.
        if result.is_err() && clock::now() < expires_by {
            return result;
        }

        self.rebalancer.mark_released(&free);
        self.log.left(&free);
        Ok(())
    }

    /// Ends the stop, and reports the leases that remain. `error` is why the last [`leave`](Self::leave) has failed.
    pub(crate) fn shut_down(&mut self, error: Option<&Error>) {
        self.lease.fence().expire();
        let remaining = self.rebalancer.clear();
        self.mailbox().set_unreleased(Unreleased {
            partitions: remaining.clone(),
            error: error.cloned(),
        });
        self.mailbox().set_state(LeaseState::Joining);

        if let Some(e) = error {
            self.log.leave_failed(e, &remaining);
        }
    }

    /// Runs before each sleep between renewals, and returns its maximum duration.
    pub(crate) fn before_sleep(&mut self) -> Duration {
        self.check_expiry();
        let until_poll = clock::until(self.changes.due());
        if self.rebalancer.held().is_empty() {
            return until_poll;
        }
        until_poll.min(self.lease.fence().remaining())
    }

    /// Runs after each sleep. Returns `true` to renew early.
    pub(crate) fn poll(&mut self) -> bool {
        self.release_stalled();
        let faults = self.lanes.faults();
        let now = clock::now();
        let faults_changed = self.faults.update(&faults, now, self.lease.ttl());
        faults_changed || (now >= self.changes.due() && self.has_changed())
    }

    fn timeout(&self) -> Duration {
        self.until_expiry(self.lease.timeout())
    }

    /// Caps a timeout, so that lease expiry is handled on time.
    fn until_expiry(&self, max: Duration) -> Duration {
        if self.rebalancer.held().is_empty() {
            return max;
        }
        max.min(self.lease.fence().remaining().max(MIN_TIMEOUT))
    }

    /// Extends the fence, and starts and stops lanes according to a renewal's result.
    fn apply(&mut self, sent: RenewalTime, view: &RenewalView) -> Duration {
        let lease = Arc::clone(&self.lease);
        let lanes = Arc::clone(&self.lanes);
        let partitions = lanes.partitions();
        let now = clock::now();

        self.changes.on_renewed(view.length);
        self.takeover_delay.update(view, partitions, now);
        let timing = self.lease.timing();
        let actions = self.rebalancer.on_renewed(view, partitions, now, timing);
        if !actions.assigned.is_empty() {
            self.changes.on_partition_moved();
        }

        // Act before logging, because the logger is user code and may block.
        for p in &actions.lost {
            lanes.on_lost(*p);
        }
        // Suspended lanes resume from here, so the lost ones were stopped first.
        lease
            .fence()
            .extend(sent, lease.ttl(), lease.takeover_timeout());
        for p in &actions.revoked {
            if !lanes.on_revoked(*p) {
                self.mailbox().report_releasable(*p);
            }
        }

        // Start no lanes during shutdown. The final release covers these partitions.
        // If the previous reply was not applied, a partition can be both assigned and revoked.
        let mut unstarted = BTreeSet::new();
        for &p in actions.assigned.difference(&actions.revoked) {
            if !self.mailbox().is_closing() && !lanes.on_assigned(p) {
                self.on_start_failed(p);
                unstarted.insert(p);
            }
        }

        self.log.removals(&view.removed);
        let changed = self.mailbox().update_ownership(|ownership| {
            // A lease without a lane is released at once, and must not hide that its partition is not read.
            let holder = |p| view.owners.get(&p).filter(|_| !unstarted.contains(&p));
            let owner = |p| holder(p).map(Member::from);
            ownership.owners = (0..partitions).map(owner).collect();
            ownership.members = view.members.iter().map(Member::from).collect();
            ownership.owned = view.held.difference(&unstarted).copied().collect();
            ownership.lease_state = LeaseState::Held;
            ownership.renewal_rejection = None;
        });

        self.log.rebalance(view, &actions);
        if let Some(ownership) = changed {
            log::info!("{ownership} ({lease})");
        }

        self.record_fault_handover(&actions.revoked);
        self.log.missing_instances();
        if view.lists_all {
            return actions.next;
        }

        // When many members expire in turn, a large fleet must not renew for each of them.
        let until_refresh = self.member_list.refresh_at().map(clock::until);
        let next = actions.next.min(until_refresh.unwrap_or(Duration::MAX));
        next.max(timing.poll_interval())
    }

    /// The partitions to leave to other instances because of read faults: all but those that are read here.
    fn declined(&self, adoptable: &BTreeSet<u32>) -> Vec<u32> {
        let ownership = self.mailbox().ownership();
        // Partitions that no other instance takes are still worth a try.
        let is_needed =
            ownership.unowned_for > Some(2 * self.lease.renew().max(Duration::from_secs(1)));

        let accepts = |p: &u32| {
            let keeps = self.rebalancer.held().contains(p) && !self.rebalancer.is_releasing(*p);
            let reads = keeps && !self.faults.unreadable().contains(p);
            reads || ownership.members.len() <= 1 || is_needed && adoptable.contains(p)
        };
        (0..self.lanes.partitions())
            .filter(|p| !accepts(p))
            .collect()
    }

    /// Starts the cooldown and logs a warning if unreadable partitions are among those being released.
    fn record_fault_handover(&mut self, releasing: &BTreeSet<u32>) {
        let unreadable = releasing & self.faults.unreadable();
        let lease = &self.lease;
        if unreadable.is_empty() {
            return;
        }

        self.faults.start_cooldown(clock::now(), lease.ttl());
        self.log.unreadable(&unreadable);
    }

    /// Gives up all partitions. The next renewal joins again.
    fn on_removed(&mut self) -> Duration {
        let lost = self.rebalancer.held().clone();
        self.expire_all();
        self.lanes.on_taken_over();
        self.log.taken_over(&lost);
        Duration::ZERO
    }

    fn on_superseded(&mut self, successor: &LeaseHolder) -> Duration {
        let is_new = self.mailbox().lease_state() != LeaseState::Superseded;
        self.expire_all();
        self.mailbox().set_state(LeaseState::Superseded);

        if is_new {
            self.log.superseded(successor);
        }

        self.lease.renew()
    }

    /// Polls the local members, and the ownership hash if it may have changed. A change, including a newly
    /// failing poll, returns `true`.
    fn has_changed(&mut self) -> bool {
        self.changes.reschedule();
        if self.client.has_failed() {
            return false; // Reconnect at the next scheduled renewal.
        }
        if self.client.connection.get(IdleCheck::Open).is_none() {
            return true; // The renewal connects.
        }

        // Foreign members append no wake-ups.
        let has_news = self.changes.take_news();
        if !has_news && !self.rebalancer.has_foreign_member() {
            return self.local_members.find_exited().is_some();
        }

        let timeout = self.timeout();
        let poll = OwnershipPoll::read(&mut self.client, self.lanes.partitions(), timeout);
        if poll.is_none() {
            self.takeover.restart();
        }
        let has_changed = self.changes.record(poll);
        has_changed || self.local_members.find_exited().is_some()
    }

    /// Releases the partitions of stalled lanes, if another instance exists.
    fn release_stalled(&mut self) {
        let stalled = &self.lanes.stalled() & self.rebalancer.held();
        // Skip those already being released.
        let own = &stalled - &self.mailbox().retain_releasable(|_| true);
        if own.is_empty() || self.mailbox().ownership().members.len() <= 1 {
            return;
        }

        for p in &own {
            self.lanes.on_lost(*p);
            self.rebalancer.begin_release(*p);
            self.mailbox().report_releasable(*p);
        }

        self.log.stalled(&own);
    }

    /// Stops all lanes if the leases may have expired.
    fn check_expiry(&mut self) {
        if !self.rebalancer.held().is_empty() && !self.lease.fence().is_valid_strict() {
            self.expire_all();
            self.log.expired();
        }
    }

    fn expire_all(&mut self) {
        self.lease.fence().expire();
        self.mailbox().set_state(LeaseState::LeaseExpired);
        self.takeover_delay = TakeoverDelay::default();
        self.mailbox().retain_releasable(|_| false);
        for p in self.rebalancer.clear() {
            self.lanes.on_lost(p);
        }
    }

    /// Releases a partition whose lane failed to start, so that another instance can take it.
    fn on_start_failed(&mut self, partition: u32) {
        self.rebalancer.begin_release(partition);
        self.mailbox().report_releasable(partition);
        self.faults.on_start_failed(partition, clock::now());
    }

    /// Releases the partitions whose lanes have exited.
    fn release(&mut self) -> Result<()> {
        for p in self.mailbox().take_start_failures() {
            self.on_start_failed(p);
        }

        // Ignore stale events for partitions that were reacquired since.
        let released = self
            .mailbox()
            .retain_releasable(|p| self.rebalancer.is_releasing(p));
        if !released.is_empty() {
            self.delete_leases(&released, false)?;
            self.rebalancer.mark_released(&released);
            self.changes.on_partition_moved();
            self.mailbox()
                .retain_releasable(|p| self.rebalancer.is_releasing(p));
            self.log.released(&released);
        }

        Ok(())
    }

    /// Releases the leases of local members whose process has exited. Returns `true` if there were any.
    fn release_exited(&mut self) -> Result<bool> {
        let mut found = false;
        while let Some(member) = self.local_members.find_exited() {
            let token = member.token;
            let partitions = self.lanes.partitions();
            let request = ReleaseRequest {
                partitions,
                owner: &token,
                leases: &(0..partitions).collect(),
                leaving_process: Some(&member.field),
            };
            let timeout = self.timeout();
            if request.send(&mut self.client, timeout)? {
                self.log.exited(&token, member.process.pid);
            }

            self.local_members.mark_released(token);
            found = true;
        }

        Ok(found)
    }

    /// Deletes the leases that this instance still owns. If it `leaves`, also deletes its heartbeat.
    fn delete_leases(&mut self, partitions: &BTreeSet<u32>, leaves: bool) -> Result<()> {
        let request = ReleaseRequest {
            partitions: self.lanes.partitions(),
            owner: self.lease.token(),
            leases: partitions,
            leaving_process: leaves.then(|| self.local_members.own_field()),
        };
        let timeout = self.timeout();
        let result = request.send(&mut self.client, timeout);

        // `on_failure` does not run at shutdown, and other tasks must not inherit a failed connection.
        result
            .map(drop)
            .inspect_err(|e| self.on_connection_error(e))
    }

    fn on_connection_error(&mut self, e: &Error) {
        self.takeover.restart();
        self.client.on_error(e);
    }

    /// Prepares the connection for a script.
    fn connect(&mut self) -> Result<()> {
        match self.client.readiness() {
            Readiness::Ready => return Ok(()),
            Readiness::Replaced => {}
            Readiness::Interrupted => self.faults.reset(),
        }

        // A handshake takes several round trips, so it may never fit into the timeout of one request.
        let connect_timeout = self.until_expiry(self.lease.env.dial_timeout());
        let server_ms = self.client.connect(connect_timeout, self.timeout())?;

        let ttl_ms = clock::ceil_ms(self.lease.ttl());
        self.local_members
            .on_connect(self.lease.token(), ttl_ms, server_ms);
        Ok(())
    }

    /// Returns how many of the `partitions` the plan may give to this instance.
    fn max_partitions(&self, partitions: u32) -> u32 {
        // A stop can take long, and acquires nothing meanwhile.
        if self.mailbox().is_closing() {
            return 0;
        }
        self.lease.env.settings.max_partitions.unwrap_or(partitions)
    }

    fn phase(&self) -> Phase {
        match self.mailbox().lease_state() {
            LeaseState::Joining => Phase::First,
            // A member without partitions stays in this state when its fence expires.
            LeaseState::Held if self.lease.fence().is_valid_strict() => Phase::Again,
            _ => Phase::Back,
        }
    }

    /// Decides what the next renewal asks for.
    fn next_request(&mut self, silent: Vec<Stamp>, now: Instant) -> RenewRequest {
        let lease = &self.lease;
        let timing = lease.timing();
        let partitions = self.lanes.partitions();
        let phase = self.phase();

        // A static instance does not wait for the plan or for foreign members, which ignore its range.
        let (adoptable, deferred) = match lease.slot {
            Some(slot) => (slot.range(partitions).collect(), BTreeSet::new()),
            None => (
                self.rebalancer.adoptable(now, timing),
                self.takeover_delay
                    .deferred(partitions, now, lease.env.settings.shutdown_timeout),
            ),
        };
        let adopted = &adoptable - self.faults.unreadable();

        let mut excluded = self.lanes.lost_but_running();
        excluded.extend((0..partitions).filter(|p| !lease.is_eligible(*p, partitions)));
        excluded.extend(self.faults.failed_starts(now, lease.renew()));
        if self.faults.declines_more(now) {
            excluded.extend(self.declined(&adopted));
        }

        let wants_members = phase == Phase::First
            || self.mailbox().watches_members()
            || self.member_list.refresh_at().is_some_and(|at| at <= now);
        RenewRequest {
            partitions,
            phase,
            max_partitions: self.max_partitions(partitions),
            may_acquire: !self.mailbox().is_closing() && self.rebalancer.may_acquire(now, timing),
            held: self.rebalancer.held().clone(),
            adopted,
            excluded,
            deferred,
            process_field: self.local_members.own_field().to_owned(),
            wants_members,
            stamp: self.takeover.next_stamp(lease),
            silent,
        }
    }

    fn send_renewal(&mut self) -> Result<(RenewalTime, Renewal)> {
        let timeout = self.timeout();
        let silent = self.takeover.take_silent(&mut self.client, timeout)?;
        let now = clock::now();
        let request = self.next_request(silent, now);

        // Set before the request, which may extend the fields even if its reply is lost.
        let timeout = self.timeout();
        self.expires_by = Some(clock::now() + timeout + self.lease.ttl());
        let sent = RenewalTime::now();
        let mut renewal = request.send(&mut self.client, timeout)?;

        if let Renewal::Renewed(view) = &mut renewal {
            self.member_list.merge(view, now);
            if view.lists_all {
                self.local_members.update(&view.processes);
            }
        }
        Ok((sent, renewal))
    }
}

#[cfg(all(test, not(loom)))]
mod tests;
