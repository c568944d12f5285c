//! Renews, acquires and releases leases.
//!
//! Mailbox events are handled between renewals, because a concurrent renewal would reacquire a
//! partition that was just released.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use redis::{ToRedisArgs, Value};

use super::{
    faults::FaultTracker,
    lease::Lease,
    local_members::LocalMembers,
    member_list::MemberList,
    rebalance::{LeaseTiming, RebalanceActions, Rebalancer, RenewalView},
    release::RELEASE_LEASES,
    renew::{RENEW_LEASES, Renewal, parse_renewal},
    stamps::{Stamp, StampWatch, stamps_to_watch},
    takeover_delay::TakeoverDelay,
};
use crate::{
    base::{LogThrottle, OutageLog, clock, fence::RenewalTime, log},
    consumer::leases::mailbox::{Mailbox, RENEW_NOW, RebalanceListener, Unreleased},
    error::{Error, ErrorKind, Result},
    metrics::Cause,
    net::{
        Connection, PooledConnection,
        commands::{self, Pipeline},
        scripts::Script,
    },
    services::Subscription,
    topic::{LeaseState, Member, Ranges},
    wire::{LeaseHolder, SUMMARY},
};

/// The minimum request timeout.
const MIN_TIMEOUT: Duration = Duration::from_millis(10);

/// The last observed server time.
#[derive(Clone, Copy, Default)]
struct ServerClock {
    ms: u64,
    /// When the request was sent, on the local boot clock.
    requested_ms: u64,
}

impl ServerClock {
    /// Estimates the server time after `time` has passed. Errs on the late side.
    fn after(self, time: Duration) -> u64 {
        let since = clock::boot_ms().saturating_sub(self.requested_ms);
        self.ms + since + clock::ceil_ms(time)
    }
}

/// The result of polling the ownership hash between renewals.
#[derive(Clone, Copy)]
struct OwnershipPoll {
    length: u64,
    /// Whether the last survey expects this member to acquire or release a partition.
    is_affected: bool,
}

pub(crate) struct Renewer {
    lease: Arc<Lease>,
    lanes: Arc<dyn RebalanceListener>,
    rebalancer: Rebalancer,
    takeover_delay: TakeoverDelay,
    stamp_watch: StampWatch,
    /// The number of renewals that were sent.
    renewals: u64,
    local_members: LocalMembers,
    member_list: MemberList,
    connection: PooledConnection,
    /// The ID of the connection on which the server was probed; `None` after a connection failure.
    probed: Option<u64>,
    /// When this member's fields have certainly expired. `None` until a renewal was sent.
    expires_by: Option<Instant>,
    server: ServerClock,
    /// No renewal has succeeded yet.
    first: bool,
    superseded: bool,
    /// When each partition's lane failed to start. Such a partition is not acquired for one
    /// interval.
    start_failures: BTreeMap<u32, Instant>,
    /// The size of the ownership hash at the last poll.
    length: Option<u64>,
    /// Whether the summary named this member at the last poll, and it has not acquired or released a partition since.
    was_affected: bool,
    next_poll: Instant,
    /// `None` if this member always polls.
    wakeups: Option<Subscription>,
    outage: OutageLog,
    unassigned_throttle: LogThrottle,
    fault_throttle: LogThrottle,
    faults: FaultTracker,
}

impl Drop for Renewer {
    fn drop(&mut self) {
        self.lease.fence().expire();
    }
}

impl Renewer {
    pub(crate) fn new(lease: &Arc<Lease>, lanes: &Arc<dyn RebalanceListener>) -> Self {
        let mailbox = lease.mailbox();
        Self {
            lease: Arc::clone(lease),
            lanes: Arc::clone(lanes),
            rebalancer: Rebalancer::default(),
            takeover_delay: TakeoverDelay::default(),
            stamp_watch: StampWatch::default(),
            renewals: 0,
            local_members: LocalMembers::default(),
            member_list: MemberList::default(),
            connection: lease
                .tasks
                .connection(&lease.env.target, mailbox.interrupt()),
            probed: None,
            expires_by: None,
            server: ServerClock::default(),
            first: true,
            superseded: false,
            start_failures: BTreeMap::new(),
            length: None,
            was_affected: false,
            next_poll: clock::now(),
            wakeups: None,
            outage: OutageLog::default(),
            unassigned_throttle: LogThrottle::default(),
            fault_throttle: LogThrottle::default(),
            faults: FaultTracker::default(),
        }
    }

    /// Makes wake-ups replace most polls, unless the consumer has no partitions to assign or must not use `BLOCK`.
    pub(crate) fn subscribe(&mut self) {
        let lease = &self.lease;
        if self.lanes.partitions() == 0 || lease.env.block().is_none() {
            return;
        }

        let name = lease.token().incarnation();
        let interrupt = lease.mailbox().interrupt();
        let subscription = lease
            .wakeups
            .subscribe(&lease.env, name, interrupt, RENEW_NOW);
        self.wakeups = Some(subscription);
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    pub(crate) fn mailbox(&self) -> &Mailbox {
        self.lease.mailbox()
    }

    pub(crate) fn connection(&mut self) -> &mut PooledConnection {
        &mut self.connection
    }

    /// Renews the leases, and starts or stops lanes. Returns the delay until the next renewal.
    pub(crate) fn renew(&mut self) -> Result<Duration> {
        self.check_expiry();
        self.connect()?;
        self.release()?;
        self.release_exited()?;
        let mut reply = self.send_renewal()?;

        // The first reply lists the previous process. Take over before the consumer reports its start.
        if self.first && self.release_exited()? {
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

        self.first = false;
        self.superseded = false;
        let outage = self.outage.end();
        let next = self.apply(sent, &view);
        self.watch_stamps(&view);

        if let Some(outage) = outage {
            log::log!(
                outage.recovery_level(),
                "lease renewal resumed after {outage} ({})",
                self.lease
            );
        }

        Ok(next.min(self.until_stamp_is_due(sent)))
    }

    /// Records the stamps of the other members.
    fn watch_stamps(&mut self, view: &RenewalView) {
        let lease = &self.lease;
        if lease.takeover_timeout().is_none() {
            return;
        }

        let partitions = self.lanes.partitions();
        let is_eligible = |p| lease.is_eligible(p, partitions);
        let stamps = stamps_to_watch(&view.stamps, &view.owners, lease.token(), is_eligible);
        if stamps.is_empty() {
            return self.stamp_watch.reset();
        }
        match self.query(commands::history_id) {
            Some(history) => self.stamp_watch.record(stamps, history, clock::now()),
            None => self.stamp_watch.reset(),
        }
    }

    /// Returns the time until this member must store a new stamp, or may remove a silent member.
    fn until_stamp_is_due(&self, sent: RenewalTime) -> Duration {
        let Some(timeout) = self.lease.takeover_timeout() else {
            return Duration::MAX;
        };
        // The other two thirds leave time for a request that times out, and for its retry.
        let own = (timeout / 3).saturating_sub(sent.elapsed());
        let other = self.stamp_watch.next_due().map(clock::until);
        own.min(other.unwrap_or(Duration::MAX))
    }

    /// Returns the script's arguments for this renewal's stamp, and for the members to remove.
    fn stamp_args(&mut self) -> Result<(String, String)> {
        let Some(takeover_timeout) = self.lease.takeover_timeout() else {
            return Ok(Default::default());
        };
        self.renewals += 1;
        let own = Stamp::value(self.lease.token(), self.renewals, takeover_timeout);

        // Only a removal is worth querying the history of a new connection first.
        let now = clock::now();
        let timeout = self.timeout();
        let is_due = self.stamp_watch.has_overdue(now);
        let Some(connection) = self.connection.current().filter(|_| is_due) else {
            return Ok((own, String::new()));
        };

        let history = commands::history_id(connection, timeout)?;
        let silent = self.stamp_watch.take_silent(history, clock::now());
        let silent: Vec<_> = silent.iter().map(ToString::to_string).collect();
        Ok((own, silent.join(" ")))
    }

    /// Handles a failed renewal and returns the retry delay.
    pub(crate) fn on_failure(&mut self, e: &Error) -> Duration {
        self.faults.reset();
        self.on_connection_error(e);

        let rejection = Cause::of_rejection(e).map(|cause| (cause, e.to_string()));
        self.mailbox()
            .update_ownership(|ownership| ownership.renewal_rejection = rejection);

        if !self.mailbox().is_aborted() {
            let left = self.lease.fence().remaining().as_secs_f64();
            let is_suspended = !self.lease.fence().allows_calls();
            log::warn_throttled!(
                self.outage,
                "lease renewal failed, retrying: {e} (event=lease_renewal_failed {} \
                 expires_in={left:.1}s suspended={is_suspended}){suppressed}",
                self.lease
            );
        }

        // After a request has timed out, a third of the takeover timeout remains to connect and renew.
        let max = self.lease.takeover_timeout().map(|timeout| timeout / 12);
        Rebalancer::retry_delay(self.timing()).min(max.unwrap_or(Duration::MAX))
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
            self.mailbox().mark_releasable(*p);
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
        log::debug!(
            "released partitions at shutdown ({} partitions={})",
            self.lease,
            ranges(&free)
        );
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
        self.mailbox().set_state(LeaseState::Joining, Vec::new());

        if let Some(e) = error {
            log::warn!(
                "stopped without deleting the heartbeat and the leases, so other instances take over as \
                 after a crash: {e} (event=release_failed {} partitions={})",
                self.lease,
                ranges(&remaining)
            );
        }
    }

    /// Runs before each sleep between renewals, and returns its maximum duration.
    pub(crate) fn before_sleep(&mut self) -> Duration {
        self.check_expiry();
        let until_poll = clock::until(self.next_poll);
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
        faults_changed || (now >= self.next_poll && self.has_changed())
    }

    fn timing(&self) -> LeaseTiming {
        LeaseTiming {
            renew: self.lease.renew(),
            ttl: self.lease.ttl(),
        }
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

        self.length = Some(view.length);
        self.takeover_delay.update(view, partitions, now);
        self.next_poll = clock::now() + self.timing().poll_interval();
        let timing = self.timing();
        let actions = self.rebalancer.on_renewed(view, partitions, now, timing);
        if !actions.assigned.is_empty() {
            self.was_affected = false;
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
                self.mailbox().mark_releasable(*p);
            }
        }

        // Start no lanes during shutdown. The final release covers these partitions.
        // If the previous reply was not applied, a partition can be both assigned and revoked.
        for &p in actions.assigned.difference(&actions.revoked) {
            if !self.mailbox().is_closing() && !lanes.on_assigned(p) {
                self.on_start_failed(p);
            }
        }

        self.log_removals(&view.removed);
        let changed = self.mailbox().update_ownership(|ownership| {
            let owner = |p| view.owners.get(&p).map(Member::from);
            ownership.owners = (0..partitions).map(owner).collect();
            ownership.members = view.members.iter().map(Member::from).collect();
            ownership.owned = view.held.iter().copied().collect();
            ownership.lease_state = LeaseState::Held;
            ownership.renewal_rejection = None;
        });

        self.log_rebalance(view, &actions);
        if let Some(ownership) = changed {
            log::info!("{ownership} ({lease})");
        }

        self.record_fault_handover(&actions.revoked);
        self.warn_of_missing_instances();
        if view.lists_all {
            return actions.next;
        }

        // When many members expire in turn, a large fleet must not renew for each of them.
        let until_refresh = self.member_list.refresh_at().map(clock::until);
        let next = actions.next.min(until_refresh.unwrap_or(Duration::MAX));
        next.max(timing.poll_interval())
    }

    /// Logs the silent members that a renewal has removed. Call while the ownership still lists them.
    fn log_removals(&self, instances: &[String]) {
        for instance in instances {
            let members = self.mailbox().ownership().members;
            let member = members.iter().find(|member| member.instance == *instance);
            log::warn!(
                "released the leases of an instance that was silent for its takeover_timeout \
                 (event=silent_instance {} instance={})",
                self.lease,
                member.map_or(instance.clone(), ToString::to_string)
            );
        }
    }

    /// Logs the leases that were restored, lost or revoked.
    fn log_rebalance(&self, view: &RenewalView, actions: &RebalanceActions) {
        let lease = &self.lease;
        if !view.restored.is_empty() || view.presence_gone {
            log::error!(
                "leases were deleted on the server and restored from memory \
                 (event=leases_deleted {lease} partitions={})",
                ranges(&view.restored)
            );
        }

        for p in &actions.lost {
            let owner = view.owners.get(p).map(Member::from);
            let to = owner.map_or("none".into(), |m| format!("{m} owner_epoch={:?}", m.epoch));
            log::error!(
                "partition lease lost, stopping its lane and discarding in-flight results \
                 (event=partition_lost {lease} partition={p} owner={to} epoch={:?})",
                lease.token().incarnation()
            );
        }

        if !actions.revoked.is_empty() {
            let revoked = ranges(&actions.revoked);
            log::info!("revoking partitions to rebalance ({lease} partitions={revoked})");
        }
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
        log::warn_throttled!(
            self.fault_throttle,
            "releasing partitions that this instance cannot read (event=unreadable_partitions_released \
                 topic={} partitions={} consumer={}); see the preceding read errors, and check the open file \
                 limit, maxclients and ACL permissions{suppressed}",
            lease.env.topic,
            ranges(&unreadable),
            lease.env.name
        );
    }

    /// Logs an error while the range of another static instance is unassigned.
    fn warn_of_missing_instances(&mut self) {
        let ownership = self.mailbox().ownership();
        if self.lease.slot.is_some() && ownership.unowned_for > Some(ownership.unowned_threshold) {
            log::error_throttled!(
                self.unassigned_throttle,
                "partitions are unassigned and not consumed (event=partitions_unassigned {} partitions={}); run \
                 one instance for each index of `assignment`{suppressed}",
                self.lease,
                Ranges(&ownership.unowned())
            );
        }
    }

    /// Runs a request if connected. Returns `None` on failure.
    fn query<T>(&mut self, run: impl FnOnce(&mut Connection, Duration) -> Result<T>) -> Option<T> {
        let timeout = self.timeout();
        let reply = run(self.connection.current()?, timeout);
        reply.inspect_err(|e| self.on_connection_error(e)).ok()
    }

    /// Gives up all partitions. The next renewal joins again.
    fn on_removed(&mut self) -> Duration {
        let lost = ranges(self.rebalancer.held());
        self.expire_all();
        self.lanes.on_taken_over();
        log::error!(
            "another instance has taken over, because this one was silent for takeover_timeout \
             (event=taken_over {} partitions={lost}); check for pauses and network faults, or raise that setting",
            self.lease
        );
        Duration::ZERO
    }

    fn on_superseded(&mut self, successor: &LeaseHolder) -> Duration {
        self.expire_all();
        let lease = &self.lease;
        let successor = Member::from(successor);
        self.mailbox().set_state(LeaseState::Superseded, Vec::new());

        if !self.superseded {
            self.superseded = true;
            log::error!(
                "a newer process has the same instance ID, so this one stops consuming \
                 (event=instance_superseded {lease} other={successor} other_epoch={} epoch={}); \
                 give each process a unique POD_NAME",
                successor.epoch,
                lease.token().incarnation()
            );
        }

        self.lease.renew()
    }

    /// Polls the local members, and the ownership hash if it may have changed. A change, including a newly
    /// failing poll, returns `true`.
    fn has_changed(&mut self) -> bool {
        self.next_poll = clock::now() + self.timing().poll_interval();
        if self.probed.is_none() {
            return false; // Reconnect at the next scheduled renewal.
        }
        if self.connection.get().is_none() {
            return true; // The renewal connects.
        }

        // Foreign members append no wake-ups.
        let has_news = self.wakeups.as_ref().is_none_or(Subscription::take_news);
        if !has_news && !self.rebalancer.has_foreign_member() {
            return self.local_members.find_exited().is_some();
        }

        let poll = self.poll_ownership();
        let length = poll.map(|poll| poll.length);
        let is_affected = poll.is_some_and(|poll| poll.is_affected);

        // The length alone misses changes that add as many fields as they delete, as a rolling deployment does.
        let is_newly_affected = is_affected && !self.was_affected;
        let has_changed = self.length != length || is_newly_affected;
        self.length = length;
        self.was_affected = is_affected;

        has_changed || self.local_members.find_exited().is_some()
    }

    /// Takes one round trip. Returns `None` on failure.
    fn poll_ownership(&mut self) -> Option<OwnershipPoll> {
        let key = &self.lease.env.keys.ownership;
        let length = commands::hlen(key);

        // A work queue has no partitions to assign.
        if self.lanes.partitions() == 0 {
            let length = self.query(|c, timeout| length.run(c, timeout))?;
            return Some(OwnershipPoll {
                length,
                is_affected: false,
            });
        }

        let summary = commands::hget::<Vec<u8>>(key, SUMMARY);
        let (length, summary) = self.query(|c, timeout| (length, summary).run(c, timeout))?;
        let is_affected = summary.is_some_and(|summary| self.lease.token().is_affected(&summary));
        Some(OwnershipPoll {
            length,
            is_affected,
        })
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
            self.mailbox().mark_releasable(*p);
        }

        log::error!(
            "releasing partitions to another instance until their stalled handlers return, \
             as set by release_stalled or handler_timeout (event=handler_stalled {} \
             partitions={})",
            self.lease,
            ranges(&own)
        );
    }

    /// Stops all lanes if the leases may have expired.
    fn check_expiry(&mut self) {
        if !self.rebalancer.held().is_empty() && !self.lease.fence().is_valid_strict() {
            self.expire_all();
            log::error!(
                "leases expired without renewal, delivery is suspended until they are \
                 reacquired (event=leases_expired {})",
                self.lease
            );
        }
    }

    fn expire_all(&mut self) {
        self.lease.fence().expire();
        self.mailbox()
            .set_state(LeaseState::LeaseExpired, Vec::new());
        self.takeover_delay = TakeoverDelay::default();
        self.mailbox().retain_releasable(|_| false);
        for p in self.rebalancer.clear() {
            self.lanes.on_lost(p);
        }
    }

    /// Releases a partition whose lane failed to start, so that another instance can take it.
    fn on_start_failed(&mut self, partition: u32) {
        self.rebalancer.begin_release(partition);
        self.mailbox().mark_releasable(partition);
        self.start_failures.insert(partition, clock::now());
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
            self.was_affected = false;
            self.mailbox()
                .retain_releasable(|p| self.rebalancer.is_releasing(p));
            log::info!(
                "released partitions ({} partitions={})",
                self.lease,
                ranges(&released)
            );
        }

        Ok(())
    }

    /// Releases the leases of local members whose process has exited. Returns `true` if there were any.
    fn release_exited(&mut self) -> Result<bool> {
        let mut found = false;
        while let Some(member) = self.local_members.find_exited() {
            let token = member.token;
            let partitions: Vec<_> = (0..self.lanes.partitions()).collect();
            let released =
                self.call_release(&token, (partitions, token.presence(), member.field))?;
            if released != Value::Int(0) {
                log::info!(
                    "released the leases of a process that has exited ({} \
                     owner={} pid={})",
                    self.lease,
                    Member::from(&token),
                    member.process.pid
                );
            }

            self.local_members.mark_released(token);
            found = true;
        }

        Ok(found)
    }

    /// Deletes the leases that this instance still owns. If it `leaves`, also deletes its heartbeat.
    fn delete_leases(&mut self, partitions: &BTreeSet<u32>, leaves: bool) -> Result<()> {
        let token = self.lease.token().clone();
        let process = leaves.then(|| self.local_members.own_field().to_owned());
        let presence = leaves.then(|| token.presence());
        let result = self.call_release(&token, (partitions, presence, process));
        // `on_failure` does not run at shutdown, and other tasks must not inherit a failed connection.
        result
            .map(drop)
            .inspect_err(|e| self.on_connection_error(e))
    }

    /// Deletes the `fields` that hold `token`, and wakes the successors.
    fn call_release(&mut self, token: &LeaseHolder, fields: impl ToRedisArgs) -> Result<Value> {
        let mode = self.lease.expiry_mode();
        let ttl_ms = clock::ceil_ms(self.lease.ttl());
        let args = (
            mode,
            ttl_ms,
            self.lanes.partitions(),
            token.as_str(),
            fields,
        );
        self.call(&RELEASE_LEASES, args, "release leases")
    }

    fn on_connection_error(&mut self, e: &Error) {
        self.stamp_watch.reset();
        self.connection.on_error(e);
        if self.connection.current().is_none() {
            self.probed = None;
        }
    }

    /// Connects if needed. Reads the server's time and capabilities if the connection has changed.
    fn connect(&mut self) -> Result<()> {
        let open = self.connection.get().map(|c| c.id());
        if open.is_some() && self.probed == open {
            return Ok(());
        }

        let previous = self.probed.take();
        if previous.is_none() || open.is_none() {
            self.faults.reset();
        }

        let lease = &self.lease;
        let timeout = self.timeout();
        // A handshake takes several round trips, so it may never fit into the timeout of one request.
        let connect_timeout = self.until_expiry(lease.env.timeout);
        let connection = self.connection.get_or_connect(connect_timeout)?;
        let id = connection.id();
        let has_field_ttl = lease.probe_field_ttl(connection, timeout)?;

        let requested_ms = clock::boot_ms();
        let ms = lease
            .time(connection, timeout)
            .map_err(|e| e.with_operation("renew leases"))?;
        self.server = ServerClock { ms, requested_ms };

        let ttl_ms = clock::ceil_ms(lease.ttl());
        self.local_members
            .on_connect(self.lease.token(), ttl_ms, ms);
        self.lease.set_has_field_ttl(has_field_ttl);
        self.probed = Some(id);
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

    fn send_renewal(&mut self) -> Result<(RenewalTime, Renewal)> {
        let stamps = self.stamp_args()?;
        let lease = Arc::clone(&self.lease);
        let lanes = Arc::clone(&self.lanes);
        let me = lease.token();
        let now = clock::now();
        let timing = self.timing();
        let partitions = lanes.partitions();
        let is_valid = lease.fence().is_valid_strict();
        self.start_failures
            .retain(|_, then| now.duration_since(*then) < lease.renew());

        let mut excluded: BTreeSet<u32> = (0..partitions)
            .filter(|p| !lease.is_eligible(*p, partitions))
            .collect();
        excluded.extend(lanes.lost_but_running());
        excluded.extend(self.start_failures.keys());

        // A static instance does not wait for the plan or for foreign members, which ignore its range.
        let (adoptable, deferred) = match lease.slot {
            Some(slot) => (slot.range(partitions).collect(), BTreeSet::new()),
            None => (
                self.rebalancer.adoptable(now, timing),
                self.takeover_delay
                    .deferred(partitions, now, lease.env.settings.shutdown_timeout),
            ),
        };

        let adoptable = &adoptable - self.faults.unreadable();
        if self.faults.declines_more(now) {
            excluded.extend(self.declined(&adoptable));
        }

        let may_acquire = !self.mailbox().is_closing() && self.rebalancer.may_acquire(now, timing);
        let (phase, valid) = match (self.first, is_valid) {
            (true, _) => ("first", String::new()),
            (false, true) => ("again", space_separated(self.rebalancer.held())),
            (false, false) => ("back", String::new()),
        };
        let args = (
            lease.expiry_mode(),
            clock::ceil_ms(lease.ttl()),
            partitions,
            me.presence(),
            me.as_str(),
            phase,
            self.max_partitions(partitions),
            may_acquire,
            valid,
            space_separated(&adoptable),
            space_separated(&excluded),
            space_separated(&deferred),
        );
        let wants_members = self.first
            || self.mailbox().watches_members()
            || self.member_list.refresh_at().is_some_and(|at| at <= now);
        let process = self.local_members.own_field().to_owned();
        // These become arguments 1 to 16 of `renew.lua`, where `stamps` is two. `call` appends the deadline.
        let args = (args, process, wants_members, stamps);

        // Set before the request, which may extend the fields even if its reply is lost.
        self.expires_by = Some(clock::now() + self.timeout() + lease.ttl());
        let sent = RenewalTime::now();
        let requested_ms = clock::boot_ms();
        let reply = self.call(&RENEW_LEASES, args, "renew leases")?;
        let invalid = || lease.with_context(Error::script_reply("renew leases"));
        let mut renewal = parse_renewal(reply).ok_or_else(invalid)?;
        if let Renewal::Renewed(view) = &mut renewal {
            self.server = ServerClock {
                ms: view.now_ms,
                requested_ms,
            };
            self.member_list.merge(view, now);
            if view.lists_all {
                self.local_members.update(&view.processes);
            }
        }

        Ok((sent, renewal))
    }

    /// Runs a lease script with a deadline, so that it has no effect if it arrives after the
    /// timeout.
    fn call(
        &mut self,
        script: &Script,
        args: impl ToRedisArgs,
        operation: &'static str,
    ) -> Result<Value> {
        let lease = &self.lease;
        let timeout = self.timeout();
        let server = self.server;
        let Some(connection) = self.connection.current() else {
            return Err(Error::new(ErrorKind::Io, operation, "not connected"));
        };

        let keys = &lease.env.keys;
        let keys = (&keys.ownership, &keys.expiries, &keys.wakeups);
        let reply = script.invoke(connection, keys, (args, server.after(timeout)), timeout);
        reply.map_err(|e| {
            if e.server_code() == Some("LATE") {
                // Clock drift also causes this. Reconnecting reads the server time again.
                let description = "the request reached the server after its deadline";
                return lease.with_context(Error::new(ErrorKind::Timeout, operation, description));
            }

            lease.with_context(e.with_operation(operation))
        })
    }
}

fn ranges(partitions: &BTreeSet<u32>) -> String {
    let partitions: Vec<u32> = partitions.iter().copied().collect();
    Ranges(&partitions).to_string()
}

fn space_separated(partitions: &BTreeSet<u32>) -> String {
    let partitions: Vec<String> = partitions.iter().map(u32::to_string).collect();
    partitions.join(" ")
}

#[cfg(all(test, not(loom)))]
mod tests;
