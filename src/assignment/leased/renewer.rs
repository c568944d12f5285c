//! The lease renewal thread. It does no other work, so that nothing can delay a renewal.
//!
//! Mailbox events are handled between renewals, because a concurrent renewal would reacquire a
//! partition that was just released.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use redis::Value;

use super::{
    faults::FaultTracker,
    fence::RenewalTime,
    grace::Grace,
    lease::Lease,
    mailbox::{CLOSE, NOTIFY, RENEW_NOW, RebalanceListener},
    map::{LeaseState, Member, Ranges},
    rebalance::{LeaseTiming, Rebalancer, RenewalView},
    renewal::{Renewal, parse_renewal},
};
use crate::{
    commands,
    error::{Error, ErrorKind, Result},
    net::{LazyConnection, STOP},
    runtime::{LogThrottle, Suppressed, clock, log},
    scripts::{EvalMode, RELEASE_LEASES, RENEW_LEASES, Script, with_eval_fallback},
    wire::LeaseHolder,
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

pub(super) struct Renewer<'a> {
    lease: &'a Lease,
    lanes: &'a dyn RebalanceListener,
    rebalancer: Rebalancer,
    grace: Grace,
    connection: LazyConnection,
    server: ServerClock,
    /// No renewal has succeeded yet.
    first: bool,
    superseded: bool,
    /// When each partition's lane failed to start. Such a partition is not acquired for one
    /// interval.
    start_failures: BTreeMap<u32, Instant>,
    /// The size of the ownership hash at the last poll.
    length: Option<u64>,
    last_poll: Instant,
    /// The deadline for the lanes to exit during shutdown.
    closing: Option<Instant>,
    finished: bool,
    /// The start of the current renewal outage, if it was logged.
    failing_since: Option<Instant>,
    log_throttle: LogThrottle,
    quiet_orphans: LogThrottle,
    quiet_faults: LogThrottle,
    faults: FaultTracker,
}

impl<'a> Renewer<'a> {
    pub(super) fn new(lease: &'a Lease, lanes: &'a dyn RebalanceListener) -> Self {
        Self {
            lease,
            lanes,
            rebalancer: Rebalancer::default(),
            grace: Grace::default(),
            connection: LazyConnection::default(),
            server: ServerClock::default(),
            first: true,
            superseded: false,
            start_failures: BTreeMap::new(),
            length: None,
            last_poll: clock::now(),
            closing: None,
            finished: false,
            failing_since: None,
            log_throttle: LogThrottle::default(),
            quiet_orphans: LogThrottle::default(),
            quiet_faults: LogThrottle::default(),
            faults: FaultTracker::default(),
        }
    }

    pub(super) fn run(
        &mut self,
        on_started: &mut dyn FnMut(Result<()>),
        on_released: &mut dyn FnMut(),
    ) {
        let mut on_started = Some(on_started);
        loop {
            // Clear first, so that later signals interrupt the next wait.
            self.lease.mailbox.interrupt.clear(RENEW_NOW | NOTIFY);
            if self.finished {
                return;
            }
            if self.is_closed() {
                self.finished = true;
                let stuck = self.release_all(on_released);
                return self.release_late(stuck);
            }
            let renewed = self.renew();
            let pause = match &renewed {
                Ok(pause) => *pause,
                Err(e) => self.on_failure(e),
            };
            if let Some(on_started) = on_started.take() {
                on_started(renewed.map(drop));
            }
            self.wait_for_renewal(clock::now() + pause);
            if self.lease.mailbox.interrupt.bits() & STOP != 0 {
                return self.lease.fence.expire();
            }
        }
    }

    /// Returns `true` if the consumer is stopping and its lanes have exited or timed out.
    fn is_closed(&mut self) -> bool {
        if self.lease.mailbox.interrupt.bits() & CLOSE == 0 {
            return false;
        }
        let until = clock::now() + self.lease.config.shutdown_timeout;
        let until = *self.closing.get_or_insert(until);
        self.lanes.all_done() || clock::now() >= until
    }

    fn timing(&self) -> LeaseTiming {
        LeaseTiming {
            renew: self.lease.config.renew,
            ttl: self.lease.config.ttl,
        }
    }

    /// Returns the request timeout, capped so that lease expiry is handled on time.
    fn timeout(&self) -> Duration {
        let max = self.lease.config.timeout();
        if self.rebalancer.held().is_empty() {
            return max;
        }
        max.min(self.lease.fence.remaining().max(MIN_TIMEOUT))
    }

    /// Renews the leases and applies the result. Returns the delay until the next renewal.
    fn renew(&mut self) -> Result<Duration> {
        self.connect()?;
        self.release()?;
        let (sent, renewal) = self.cycle()?;
        // If the fence expired during the request, the lanes have already abandoned their
        // partitions.
        self.check_expiry();
        let view = match renewal {
            Renewal::Superseded(successor) => return Ok(self.on_superseded(&successor)),
            Renewal::Renewed(view) => view,
        };
        self.lease.fence.extend(sent, self.lease.config.ttl);
        if !self.lease.fence.is_valid_strict() {
            let description = "the reply arrived after the renewed leases may have expired";
            return Err(self.with_context(Error::new(ErrorKind::Timeout, "renew", description)));
        }
        (self.first, self.superseded) = (false, false);
        let failing_since = self.failing_since.take();
        let next = self.apply(&view);
        if let Some(since) = failing_since {
            let seconds = since.elapsed().as_secs_f64();
            log::info!(
                "lease renewal resumed after {seconds:.1} s (event=lease_renewal_recovered \
                 {})",
                self.lease
            );
        }
        Ok(next)
    }

    /// Starts and stops lanes according to a renewal's result.
    fn apply(&mut self, view: &RenewalView) -> Duration {
        let (lease, lanes) = (self.lease, self.lanes);
        self.length = Some(view.length);
        self.grace.update(view, lanes.partitions(), clock::now());
        self.last_poll = clock::now();
        let timing = self.timing();
        let step = self
            .rebalancer
            .on_renewed(view, lanes.partitions(), clock::now(), timing);
        // Act before logging, because the logger is user code and may block.
        step.lost.iter().for_each(|p| lanes.on_lost(*p));
        for p in &step.revoked {
            if !lanes.on_revoked(*p) {
                lease.mailbox.mark_releasable(*p);
            }
        }
        // Start no lanes during shutdown. The final release covers these partitions.
        for p in step.assigned {
            if self.closing.is_none() && !lanes.on_assigned(p) {
                self.on_start_failed(p);
            }
        }
        let changed = self.update_map(view);
        if !view.restored.is_empty() || view.presence_gone {
            log::error!(
                "leases were deleted on the server and restored from memory \
                 (event=leases_deleted {lease} partitions={})",
                ranges(&view.restored)
            );
        }
        for p in &step.lost {
            let owner = view.owners.get(p).map(Member::from);
            let to = owner.map_or("none".into(), |m| format!("{m} owner_epoch={:?}", m.epoch));
            log::error!(
                "partition lease lost, stopping its lane and discarding in-flight results \
                 (event=partition_lost {lease} partition={p} owner={to} epoch={:?})",
                lease.claimant.incarnation()
            );
        }
        if !step.revoked.is_empty() {
            let to = ranges(&step.revoked);
            log::info!(
                "revoking partitions to rebalance (event=partitions_revoked {lease} \
             partitions={to})"
            );
        }
        if changed {
            // Log outside the lock, because the logger may query health.
            let seen = lease.mailbox.map.lock().latest.clone();
            log::info!("{seen} (event=ownership_changed {lease})");
        }
        self.record_fault_handover(&step.revoked);
        self.warn_of_orphans(view);
        step.next
    }

    /// The partitions to leave to other instances because of read faults: all but those that are read here.
    fn declined(&self, unclaimed: &BTreeSet<u32>) -> Vec<u32> {
        let seen = self.lease.mailbox.ownership();
        // Partitions that no other instance takes are still worth a try.
        let is_needed =
            seen.unowned_for > Some(2 * self.lease.config.renew.max(Duration::from_secs(1)));
        let accepts = |p: &u32| {
            let keeps = self.rebalancer.held().contains(p) && !self.rebalancer.is_releasing(*p);
            let reads = keeps && !self.faults.unreadable().contains(p);
            reads || seen.members.len() <= 1 || is_needed && unclaimed.contains(p)
        };
        (0..self.lanes.partitions())
            .filter(|p| !accepts(p))
            .collect()
    }

    /// Starts the cooldown and logs a warning if unreadable partitions are among those being released.
    fn record_fault_handover(&mut self, releasing: &BTreeSet<u32>) {
        let (unreadable, config) = (releasing & self.faults.unreadable(), &self.lease.config);
        if unreadable.is_empty() {
            return;
        }
        self.faults.start_cooldown(clock::now(), config.ttl);
        if self.quiet_faults.permit().is_some() {
            log::warn!(
                "releasing partitions that this instance cannot read (event=unreadable_partitions_released \
                 topic={} partitions={} consumer={}); see the preceding read errors, and check the open file \
                 limit, maxclients and ACL permissions",
                config.topic,
                ranges(&unreadable),
                config.consumer
            );
        }
    }

    /// Logs a warning while partitions are leased to a process that is gone.
    fn warn_of_orphans(&mut self, view: &RenewalView) {
        let orphaned = self.lease.mailbox.map.lock().latest.orphaned();
        let Some((p, owner)) = orphaned.first().and_then(|p| view.owners.get_key_value(p)) else {
            return;
        };
        if self.quiet_orphans.permit().is_none() {
            return;
        }
        let config = &self.lease.config;
        let remaining = self.remaining_lease(*p, view.now_ms).unwrap_or(config.ttl);
        log::warn!(
            "partitions are not read until the leases of a previous process expire (event=waiting_for_leases \
             topic={} partitions={} consumer={} owner={} epoch={} remaining_ms={}); stop consumers before \
             exiting, or lower the lease TTL",
            config.topic,
            Ranges(&orphaned),
            config.consumer,
            owner.pod(),
            owner.incarnation(),
            remaining.as_millis()
        );
    }

    /// Queries the remaining lifetime of a partition's lease. `now_ms` is the server's time.
    fn remaining_lease(&mut self, partition: u32, now_ms: u64) -> Option<Duration> {
        let (config, timeout) = (&self.lease.config, self.timeout());
        let connection = self.connection.current()?;
        let ms = if self.lease.has_field_ttl() {
            commands::hpttl(&config.owners_key, partition).run(connection, timeout)
        } else {
            let expiry = commands::zscore(&config.expiries_key, partition).run(connection, timeout);
            expiry.map(|ms| (ms.unwrap_or(0.0) as u64).saturating_sub(now_ms))
        };
        if ms.as_ref().is_err_and(|e| !e.is_connection_reusable()) {
            self.connection.close();
        }
        ms.ok().map(Duration::from_millis)
    }

    /// Updates the ownership map. Returns `true` if it changed.
    fn update_map(&self, view: &RenewalView) -> bool {
        let mut map = self.lease.mailbox.map.lock();
        let mut seen = map.latest.clone();
        let owners = |p| view.owners.get(&p).map(Member::from);
        seen.owners = (0..self.lanes.partitions()).map(owners).collect();
        seen.members = view.members.iter().map(Member::from).collect();
        seen.owned = view.held.iter().copied().collect();
        seen.lease_state = LeaseState::Held;
        map.update(seen)
    }

    fn on_failure(&mut self, e: &Error) -> Duration {
        self.faults.reset();
        self.connection.on_error(e);
        if self.lease.mailbox.interrupt.bits() & STOP == 0
            && let Some(more) = self.log_throttle.permit()
        {
            self.failing_since.get_or_insert_with(clock::now);
            let left = self.lease.fence.remaining().as_secs_f64();
            log::warn!(
                "lease renewal failed, retrying: {e} (event=lease_renewal_failed {} \
                 expires_in={left:.1}s){}",
                self.lease,
                Suppressed(more)
            );
        }
        Rebalancer::retry_delay(self.timing())
    }

    fn on_superseded(&mut self, successor: &LeaseHolder) -> Duration {
        let (lease, successor) = (self.lease, Member::from(successor));
        self.expire_all();
        lease.set_state(LeaseState::Superseded);
        if !std::mem::replace(&mut self.superseded, true) {
            log::error!(
                "a newer process has the same instance ID, so this one stops consuming \
                 (event=instance_superseded {lease} other={successor} other_epoch={} epoch={}); \
                 give each process a unique POD_NAME",
                successor.epoch,
                lease.claimant.incarnation()
            );
        }
        lease.config.renew
    }

    /// Waits until `wake`, a renewal request or a change in the ownership hash. Handles lease
    /// expiry and stalled lanes meanwhile.
    fn wait_for_renewal(&mut self, wake: Instant) {
        let wake = self.closing.map_or(wake, |until| wake.min(until));
        let interrupt = Arc::clone(&self.lease.mailbox.interrupt);
        loop {
            self.check_expiry();
            let now = clock::now();
            if now >= wake {
                return;
            }
            let next_poll = self.last_poll + self.timing().poll_interval();
            let mut delay = wake.min(next_poll).saturating_duration_since(now);
            if !self.rebalancer.held().is_empty() {
                delay = delay.min(self.lease.fence.remaining());
            }
            let mut signals = STOP | RENEW_NOW | NOTIFY;
            if self.closing.is_none() {
                signals |= CLOSE;
            }
            let delay = delay.max(Duration::from_millis(1));
            if interrupt.sleep(delay, signals) {
                if interrupt.bits() & (signals & !NOTIFY) != 0 || self.closing.is_some() {
                    return;
                }
                interrupt.clear(NOTIFY);
                if self.lease.mailbox.has_events() {
                    return; // The next renewal releases the partitions.
                }
            }
            self.release_stalled();
            let (faults, ttl) = (self.lanes.faults(), self.lease.config.ttl);
            if self.faults.update(&faults, clock::now(), ttl) {
                return;
            }
            if clock::now() >= next_poll && self.has_changed() {
                return;
            }
        }
    }

    /// Polls the size of the ownership hash. A change, including a newly failing poll, returns
    /// `true`.
    fn has_changed(&mut self) -> bool {
        self.last_poll = clock::now();
        let timeout = self.timeout();
        let Some(connection) = self.connection.current() else {
            return false; // Reconnect at the next scheduled renewal.
        };
        let length = commands::hlen(&self.lease.config.owners_key).run(connection, timeout);
        if length.as_ref().is_err_and(|e| !e.is_connection_reusable()) {
            self.connection.close();
        }
        let length = length.ok();
        std::mem::replace(&mut self.length, length) != length
    }

    /// Releases the partitions of stalled lanes, if another instance exists.
    fn release_stalled(&mut self) {
        let others = self.lease.mailbox.map.lock().latest.members.len() > 1;
        let stalled = self.lanes.stalled();
        let mut own: Vec<u32> = stalled
            .intersection(self.rebalancer.held())
            .copied()
            .collect();
        let left = self.lease.mailbox.releasable.lock().clone();
        own.retain(|p| !left.contains(p)); // Skip those already being released.
        if !others || own.is_empty() || self.closing.is_some() {
            return;
        }
        for p in &own {
            self.lanes.on_lost(*p);
            self.rebalancer.begin_release(*p);
            self.lease.mailbox.mark_releasable(*p);
        }
        log::error!(
            "releasing partitions to another instance until their stalled handlers return, \
             as set by HandOverWhenStalled (event=stalled_partitions_released {} \
             partitions={})",
            self.lease,
            Ranges(&own)
        );
    }

    /// Stops all lanes if the leases may have expired.
    fn check_expiry(&mut self) {
        if !self.rebalancer.held().is_empty() && !self.lease.fence.is_valid_strict() {
            self.expire_all();
            log::error!(
                "leases expired without renewal, delivery is suspended until they are \
                 reacquired (event=leases_expired {})",
                self.lease
            );
        }
    }

    fn expire_all(&mut self) {
        self.lease.fence.expire();
        self.lease.set_state(LeaseState::LeaseExpired);
        self.grace = Grace::default();
        self.lease.mailbox.releasable.lock().clear();
        for p in self.rebalancer.clear() {
            self.lanes.on_lost(p);
        }
    }

    /// Releases a partition whose lane failed to start, so that another instance can take it.
    fn on_start_failed(&mut self, partition: u32) {
        self.rebalancer.begin_release(partition);
        self.lease.mailbox.mark_releasable(partition);
        self.start_failures.insert(partition, clock::now());
    }

    /// Releases the partitions whose lanes have exited.
    fn release(&mut self) -> Result<()> {
        let unread = std::mem::take(&mut *self.lease.mailbox.start_failed.lock());
        for p in unread {
            self.on_start_failed(p);
        }
        let mut left = self.lease.mailbox.releasable.lock().clone();
        // Ignore stale events for partitions that were reacquired since.
        left.retain(|p| self.rebalancer.is_releasing(*p));
        if !left.is_empty() {
            self.delete_leases(&left, false)?;
            self.rebalancer.mark_released(&left);
        }
        // Keep events that arrived during the request for the next round.
        let leaving = |p: &u32| self.rebalancer.is_releasing(*p) && !left.contains(p);
        self.lease.mailbox.releasable.lock().retain(leaving);
        if !left.is_empty() {
            log::info!(
                "released partitions (event=partitions_released {} partitions={})",
                self.lease,
                ranges(&left)
            );
        }
        Ok(())
    }

    /// Releases the heartbeat and all leases whose lanes have exited. Returns the remaining
    /// partitions.
    fn release_all(&mut self, on_released: &mut dyn FnMut()) -> BTreeSet<u32> {
        let lease = self.lease;
        let running = self.lanes.running();
        let held = self.rebalancer.held();
        let free = held.difference(&running).copied().collect();
        let stuck = held.intersection(&running).copied().collect();
        let done = self
            .connect()
            .and_then(|()| self.delete_leases(&free, true));
        lease.fence.expire();
        self.rebalancer.clear();
        lease.set_state(LeaseState::Joining);
        on_released();
        match done {
            Ok(()) => log::debug!(
                "released partitions at shutdown ({lease} partitions={})",
                ranges(&free)
            ),
            Err(e) => log::warn!(
                "cannot release leases, they expire within {:?}: {e} (event=release_failed \
                 {lease})",
                lease.config.ttl
            ),
        }
        stuck
    }

    /// Releases the leases of lanes that exit late, for up to one TTL.
    fn release_late(&mut self, mut stuck: BTreeSet<u32>) {
        let until = clock::now() + self.lease.config.ttl;
        while !stuck.is_empty() && clock::now() < until {
            let left = until.saturating_duration_since(clock::now());
            if self.lease.mailbox.interrupt.sleep(left, STOP | NOTIFY)
                && self.lease.mailbox.interrupt.bits() & STOP != 0
            {
                return;
            }
            self.lease.mailbox.interrupt.clear(NOTIFY);
            let running = self.lanes.running();
            let ended = stuck.difference(&running).copied().collect();
            if self
                .connect()
                .and_then(|()| self.delete_leases(&ended, false))
                .is_err()
            {
                return;
            }
            stuck.retain(|p| running.contains(p));
        }
    }

    /// Deletes the leases that this instance still owns.
    fn delete_leases(&mut self, partitions: &BTreeSet<u32>, presence: bool) -> Result<()> {
        let claimant = &self.lease.claimant;
        let mut args = vec![claimant.as_str().to_owned()];
        args.extend(partitions.iter().map(u32::to_string));
        if presence {
            args.push(claimant.presence());
        }
        self.call(&RELEASE_LEASES, &args, "release leases")
            .map(drop)
    }

    /// Connects if needed, and reads the server's time and capabilities.
    fn connect(&mut self) -> Result<()> {
        if let Some(cached) = self.connection.take() {
            self.connection.set(cached);
            return Ok(());
        }
        let Lease {
            config: terms,
            mailbox: desk,
            ..
        } = self.lease;
        let timeout = self.timeout();
        let (mut connection, has_field_ttl) = terms.dial(&desk.interrupt, timeout)?;
        let requested_ms = clock::boot_ms();
        let ms = terms.time(&mut connection, timeout).map_err(|e| {
            let e = e.with_operation("renew leases");
            RENEW_LEASES.with_acl_hint(e, &[&terms.owners_key, &terms.expiries_key])
        })?;
        self.server = ServerClock { ms, requested_ms };
        self.lease.has_field_ttl.store(has_field_ttl, Relaxed);
        self.faults.reset();
        self.connection.set(connection);
        Ok(())
    }

    fn cycle(&mut self) -> Result<(RenewalTime, Renewal)> {
        let (lease, lanes) = (self.lease, self.lanes);
        let (config, me) = (&lease.config, &lease.claimant);
        let (now, timing, n) = (clock::now(), self.timing(), lanes.partitions());
        let holds = lease.fence.is_valid_strict();
        self.start_failures
            .retain(|_, then| now.duration_since(*then) < config.renew);
        let mut excluded: BTreeSet<u32> = (0..n)
            .filter(|p| p % config.modulo != config.remainder)
            .collect();
        excluded.extend(lanes.lost_but_running());
        excluded.extend(self.start_failures.keys());
        let beyond = &self.rebalancer.adoptable(now, timing) - self.faults.unreadable();
        if self.faults.declines_more(now) {
            excluded.extend(self.declined(&beyond));
        }
        let may_acquire = self.closing.is_none() && self.rebalancer.may_acquire(now, timing);
        let held = if holds {
            self.rebalancer.held().clone()
        } else {
            BTreeSet::new()
        };
        let mode = if lease.has_field_ttl() { "f" } else { "s" };
        let args = [
            me.as_str().to_owned(),
            clock::ceil_ms(config.ttl).to_string(),
            n.to_string(),
            me.presence(),
            mode.to_owned(),
            match (self.first, holds) {
                (true, _) => "first",
                (false, true) => "again",
                (false, false) => "back",
            }
            .to_owned(),
            config.max_partitions.unwrap_or(n).to_string(),
            u8::from(may_acquire).to_string(),
            space_separated(&held),
            space_separated(&beyond),
            space_separated(&excluded),
            space_separated(&self.grace.deferred(n, now, config.shutdown_timeout)),
        ];
        let (sent, requested_ms) = (RenewalTime::now(), clock::boot_ms());
        let reply = self.call(&RENEW_LEASES, &args, "renew leases")?;
        let renewal = parse_renewal(reply).ok_or_else(|| {
            let description = "unexpected script reply";
            self.with_context(Error::new(ErrorKind::Protocol, "renew leases", description))
        })?;
        if let Renewal::Renewed(RenewalView { now_ms: ms, .. }) = renewal {
            self.server = ServerClock { ms, requested_ms };
        }
        Ok((sent, renewal))
    }

    /// Runs a lease script with a deadline, so that it has no effect if it arrives after the
    /// timeout.
    fn call(&mut self, script: &Script, args: &[String], operation: &'static str) -> Result<Value> {
        let (config, timeout, server) = (&self.lease.config, self.timeout(), self.server);
        let Some(connection) = self.connection.current() else {
            return Err(Error::new(ErrorKind::Io, operation, "not connected"));
        };
        let reply = with_eval_fallback(|form: EvalMode| {
            let (name, text) = script.command_and_script(form);
            let mut cmd = redis::cmd(name);
            cmd.arg(text)
                .arg(2)
                .arg(&config.owners_key)
                .arg(&config.expiries_key)
                .arg(args)
                .arg(server.after(timeout));
            connection.call(&cmd, timeout)
        });
        reply.map_err(|e| {
            if e.server_code() == Some("LATE") {
                // Clock drift also causes this. Reconnecting reads the server time again.
                let description = "the request reached the server after its deadline";
                return self.with_context(Error::new(ErrorKind::Timeout, operation, description));
            }
            let e = script.with_acl_hint(e, &[&config.owners_key, &config.expiries_key]);
            self.with_context(e.with_operation(operation))
        })
    }

    fn with_context(&self, e: Error) -> Error {
        self.lease.config.with_context(e)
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
