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

use crate::{
    Error, ErrorKind, Result, clock,
    fence::Sent,
    log,
    net::{
        Connection, STOP,
        script::{Form, Script, by_hash_first},
    },
    quiet::{HeldBack, Quiet},
    wire::Claimant,
};

use super::{
    desk::{CLOSE, HEAR, LOOK, Lanes},
    faults::FaultTracker,
    grace::Grace,
    lease::Lease,
    map::{Member, Ranges, Standing},
    renewal::{Renewal, read},
    script::{CYCLE, RELEASE},
    share::{Rhythm, Share, View},
};

/// The minimum request timeout.
const LEAST_WAIT: Duration = Duration::from_millis(10);

/// The last observed server time.
#[derive(Clone, Copy, Default)]
struct ServerClock {
    ms: u64,
    /// When the request was sent, on the local boot clock.
    asked_ms: u64,
}

impl ServerClock {
    /// Estimates the server time after `time` has passed. Errs on the late side.
    fn after(self, time: Duration) -> u64 {
        let since = clock::boot_ms().saturating_sub(self.asked_ms);
        self.ms + since + clock::ceil_ms(time)
    }
}

pub(super) struct Renewer<'a> {
    lease: &'a Lease,
    lanes: &'a dyn Lanes,
    share: Share,
    grace: Grace,
    connection: Option<Connection>,
    server: ServerClock,
    /// No renewal has succeeded yet.
    first: bool,
    superseded: bool,
    /// When each partition's lane failed to start. Such a partition is not acquired for one
    /// interval.
    unable: BTreeMap<u32, Instant>,
    /// The size of the ownership hash at the last poll.
    length: Option<u64>,
    looked: Instant,
    /// The deadline for the lanes to exit during shutdown.
    closing: Option<Instant>,
    is_over: bool,
    /// The start of the current renewal outage, if it was logged.
    trouble: Option<Instant>,
    quiet: Quiet,
    quiet_orphans: Quiet,
    quiet_faults: Quiet,
    faults: FaultTracker,
}

impl<'a> Renewer<'a> {
    pub(super) fn new(lease: &'a Lease, lanes: &'a dyn Lanes) -> Self {
        Self {
            lease,
            lanes,
            share: Share::default(),
            grace: Grace::default(),
            connection: None,
            server: ServerClock::default(),
            first: true,
            superseded: false,
            unable: BTreeMap::new(),
            length: None,
            looked: clock::now(),
            closing: None,
            is_over: false,
            trouble: None,
            quiet: Quiet::default(),
            quiet_orphans: Quiet::default(),
            quiet_faults: Quiet::default(),
            faults: FaultTracker::default(),
        }
    }

    pub(super) fn run(&mut self, begun: &mut dyn FnMut(Result<()>), over: &mut dyn FnMut()) {
        let mut begun = Some(begun);
        loop {
            // Clear first, so that later signals interrupt the next wait.
            self.lease.desk.interrupt.clear(LOOK | HEAR);
            if self.is_over {
                return;
            }
            if self.is_closed() {
                self.is_over = true;
                let stuck = self.give_everything_up(over);
                return self.linger(stuck);
            }
            let renewed = self.renew();
            let pause = match &renewed {
                Ok(pause) => *pause,
                Err(e) => self.failed(e),
            };
            if let Some(begun) = begun.take() {
                begun(renewed.map(drop));
            }
            self.watch(clock::now() + pause);
            if self.lease.desk.interrupt.bits() & STOP != 0 {
                return self.lease.fence.end();
            }
        }
    }

    /// Returns `true` if the consumer is stopping and its lanes have exited or timed out.
    fn is_closed(&mut self) -> bool {
        if self.lease.desk.interrupt.bits() & CLOSE == 0 {
            return false;
        }
        let until = clock::now() + self.lease.terms.shutdown_timeout;
        let until = *self.closing.get_or_insert(until);
        self.lanes.all_done() || clock::now() >= until
    }

    fn rhythm(&self) -> Rhythm {
        Rhythm {
            renew: self.lease.terms.renew,
            ttl: self.lease.terms.ttl,
        }
    }

    /// Returns the request timeout, capped so that lease expiry is handled on time.
    fn timeout(&self) -> Duration {
        let most = self.lease.terms.timeout();
        if self.share.held().is_empty() {
            return most;
        }
        most.min(self.lease.fence.left().max(LEAST_WAIT))
    }

    /// Renews the leases and applies the result. Returns the delay until the next renewal.
    fn renew(&mut self) -> Result<Duration> {
        self.connect()?;
        self.release()?;
        let (sent, renewal) = self.cycle()?;
        // If the fence expired during the request, the lanes have already abandoned their
        // partitions.
        self.end_if_over();
        let view = match renewal {
            Renewal::Superseded(by) => return Ok(self.stand_down(&by)),
            Renewal::Renewed(view) => view,
        };
        self.lease.fence.extend(sent, self.lease.terms.ttl);
        if !self.lease.fence.holds_for_certain() {
            let what = "the reply arrived after the renewed leases may have expired";
            return Err(self.about(Error::new(ErrorKind::Timeout, "renew", what)));
        }
        (self.first, self.superseded) = (false, false);
        let trouble = self.trouble.take();
        let next = self.apply(&view);
        if let Some(since) = trouble {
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
    fn apply(&mut self, view: &View) -> Duration {
        let (lease, lanes) = (self.lease, self.lanes);
        self.length = Some(view.length);
        self.grace.update(view, lanes.partitions(), clock::now());
        self.looked = clock::now();
        let rhythm = self.rhythm();
        let step = self
            .share
            .renewed(view, lanes.partitions(), clock::now(), rhythm);
        // Act before logging, because the logger is user code and may block.
        step.lost.iter().for_each(|p| lanes.cut(*p));
        for p in &step.give_up {
            if !lanes.give_up(*p) {
                lease.desk.left(*p);
            }
        }
        // Start no lanes during shutdown. The final release covers these partitions.
        for p in step.taken {
            if self.closing.is_none() && !lanes.take(p) {
                self.cannot_read(p);
            }
        }
        let changed = self.draw(view);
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
        if !step.give_up.is_empty() {
            let to = ranges(&step.give_up);
            log::info!(
                "revoking partitions to rebalance (event=partitions_revoked {lease} \
             partitions={to})"
            );
        }
        if changed {
            // Log outside the lock, because the logger may query health.
            let seen = lease.desk.map.lock().seen.clone();
            log::info!("{seen} (event=ownership_changed {lease})");
        }
        self.record_fault_handover(&step.give_up);
        self.warn_of_orphans(view);
        step.next
    }

    /// The partitions to leave to other instances because of read faults: all but those that are read here.
    fn declined(&self, unclaimed: &BTreeSet<u32>) -> Vec<u32> {
        let seen = self.lease.desk.ownership();
        // Partitions that no other instance takes are still worth a try.
        let is_needed =
            seen.unowned_for > Some(2 * self.lease.terms.renew.max(Duration::from_secs(1)));
        let accepts = |p: &u32| {
            let keeps = self.share.held().contains(p) && !self.share.is_leaving(*p);
            let reads = keeps && !self.faults.unreadable().contains(p);
            reads || seen.members.len() <= 1 || is_needed && unclaimed.contains(p)
        };
        (0..self.lanes.partitions())
            .filter(|p| !accepts(p))
            .collect()
    }

    /// Starts the cooldown and logs a warning if unreadable partitions are among those being released.
    fn record_fault_handover(&mut self, releasing: &BTreeSet<u32>) {
        let (unreadable, terms) = (releasing & self.faults.unreadable(), &self.lease.terms);
        if unreadable.is_empty() {
            return;
        }
        self.faults.start_cooldown(clock::now(), terms.ttl);
        if self.quiet_faults.permit().is_some() {
            log::warn!(
                "releasing partitions that this instance cannot read (event=unreadable_partitions_released \
                 topic={} partitions={} consumer={}); see the preceding read errors, and check the open file \
                 limit, maxclients and ACL permissions",
                terms.topic,
                ranges(&unreadable),
                terms.consumer
            );
        }
    }

    /// Logs a warning while partitions are leased to a process that is gone.
    fn warn_of_orphans(&mut self, view: &View) {
        let orphaned = self.lease.desk.map.lock().seen.orphaned();
        let Some((p, owner)) = orphaned.first().and_then(|p| view.owners.get_key_value(p)) else {
            return;
        };
        if self.quiet_orphans.permit().is_none() {
            return;
        }
        let terms = &self.lease.terms;
        let remaining = self.remaining_lease(*p, view.now_ms).unwrap_or(terms.ttl);
        log::warn!(
            "partitions are not read until the leases of a previous process expire (event=waiting_for_leases \
             topic={} partitions={} consumer={} owner={} epoch={} remaining_ms={}); stop consumers before \
             exiting, or lower the lease TTL",
            terms.topic,
            Ranges(&orphaned),
            terms.consumer,
            owner.pod(),
            owner.incarnation(),
            remaining.as_millis()
        );
    }

    /// Queries the remaining lifetime of a partition's lease. `now_ms` is the server's time.
    fn remaining_lease(&mut self, partition: u32, now_ms: u64) -> Option<Duration> {
        let (terms, timeout) = (&self.lease.terms, self.timeout());
        let connection = self.connection.as_mut()?;
        let ms = if self.lease.by_field() {
            let mut cmd = redis::cmd("HPTTL");
            cmd.arg(&terms.hash).arg("FIELDS").arg(1).arg(partition);
            connection
                .ask(&cmd, timeout)
                .map(|(ms,): (i64,)| u64::try_from(ms).unwrap_or(0))
        } else {
            let mut cmd = redis::cmd("ZSCORE");
            cmd.arg(&terms.set).arg(partition);
            connection
                .ask(&cmd, timeout)
                .map(|end: Option<u64>| end.unwrap_or(0).saturating_sub(now_ms))
        };
        if ms.as_ref().is_err_and(|e| !e.keeps_connection()) {
            self.connection = None;
        }
        ms.ok().map(Duration::from_millis)
    }

    /// Updates the ownership map. Returns `true` if it changed.
    fn draw(&self, view: &View) -> bool {
        let mut map = self.lease.desk.map.lock();
        let mut seen = map.seen.clone();
        let owners = |p| view.owners.get(&p).map(Member::from);
        seen.owners = (0..self.lanes.partitions()).map(owners).collect();
        seen.members = view.members.iter().map(Member::from).collect();
        seen.owned = view.held.iter().copied().collect();
        seen.standing = Standing::Holding;
        map.draw(seen)
    }

    fn failed(&mut self, e: &Error) -> Duration {
        self.faults.reset();
        self.connection.take_if(|_| !e.keeps_connection());
        if self.lease.desk.interrupt.bits() & STOP == 0
            && let Some(more) = self.quiet.permit()
        {
            self.trouble.get_or_insert_with(clock::now);
            let left = self.lease.fence.left().as_secs_f64();
            log::warn!(
                "lease renewal failed, retrying: {e} (event=lease_renewal_failed {} \
                 expires_in={left:.1}s){}",
                self.lease,
                HeldBack(more)
            );
        }
        Share::failed(self.rhythm())
    }

    fn stand_down(&mut self, by: &Claimant) -> Duration {
        let (lease, by) = (self.lease, Member::from(by));
        self.end();
        lease.standing(Standing::Superseded);
        if !std::mem::replace(&mut self.superseded, true) {
            log::error!(
                "a newer process has the same instance ID, so this one stops consuming \
                 (event=instance_superseded {lease} other={by} other_epoch={} epoch={}); \
                 give each process a unique POD_NAME",
                by.epoch,
                lease.claimant.incarnation()
            );
        }
        lease.terms.renew
    }

    /// Waits until `wake`, a renewal request or a change in the ownership hash. Handles lease
    /// expiry and stalled lanes meanwhile.
    fn watch(&mut self, wake: Instant) {
        let wake = self.closing.map_or(wake, |until| wake.min(until));
        let interrupt = Arc::clone(&self.lease.desk.interrupt);
        loop {
            self.end_if_over();
            let now = clock::now();
            if now >= wake {
                return;
            }
            let look = self.looked + self.rhythm().look();
            let mut nap = wake.min(look).saturating_duration_since(now);
            if !self.share.held().is_empty() {
                nap = nap.min(self.lease.fence.left());
            }
            let mut called = STOP | LOOK | HEAR;
            if self.closing.is_none() {
                called |= CLOSE;
            }
            let nap = nap.max(Duration::from_millis(1));
            if interrupt.sleep(nap, called) {
                if interrupt.bits() & (called & !HEAR) != 0 || self.closing.is_some() {
                    return;
                }
                interrupt.clear(HEAR);
                if self.lease.desk.is_heard() {
                    return; // The next renewal releases the partitions.
                }
            }
            self.hand_over();
            let (faults, ttl) = (self.lanes.faults(), self.lease.terms.ttl);
            if self.faults.update(&faults, clock::now(), ttl) {
                return;
            }
            if clock::now() >= look && self.has_changed() {
                return;
            }
        }
    }

    /// Polls the size of the ownership hash. A change, including a newly failing poll, returns
    /// `true`.
    fn has_changed(&mut self) -> bool {
        self.looked = clock::now();
        let timeout = self.timeout();
        let Some(connection) = &mut self.connection else {
            return false; // Reconnect at the next scheduled renewal.
        };
        let mut cmd = redis::cmd("HLEN");
        cmd.arg(&self.lease.terms.hash);
        let length: Result<u64> = connection.ask(&cmd, timeout);
        if length.as_ref().is_err_and(|e| !e.keeps_connection()) {
            self.connection = None;
        }
        let length = length.ok();
        std::mem::replace(&mut self.length, length) != length
    }

    /// Releases the partitions of stalled lanes, if another instance exists.
    fn hand_over(&mut self) {
        let others = self.lease.desk.map.lock().seen.members.len() > 1;
        let stalled = self.lanes.stalled();
        let mut ours: Vec<u32> = stalled.intersection(self.share.held()).copied().collect();
        let left = self.lease.desk.left.lock().clone();
        ours.retain(|p| !left.contains(p)); // Skip those already being released.
        if !others || ours.is_empty() || self.closing.is_some() {
            return;
        }
        for p in &ours {
            self.lanes.cut(*p);
            self.share.leave(*p);
            self.lease.desk.left(*p);
        }
        log::error!(
            "releasing partitions to another instance until their stalled handlers return, \
             as set by HandOverWhenStalled (event=stalled_partitions_released {} \
             partitions={})",
            self.lease,
            Ranges(&ours)
        );
    }

    /// Stops all lanes if the leases may have expired.
    fn end_if_over(&mut self) {
        if !self.share.held().is_empty() && !self.lease.fence.holds_for_certain() {
            self.end();
            log::error!(
                "leases expired without renewal, delivery is suspended until they are \
                 reacquired (event=leases_expired {})",
                self.lease
            );
        }
    }

    fn end(&mut self) {
        self.lease.fence.end();
        self.lease.standing(Standing::Lapsed);
        self.grace = Grace::default();
        self.lease.desk.left.lock().clear();
        for p in self.share.ended() {
            self.lanes.cut(p);
        }
    }

    /// Releases a partition whose lane failed to start, so that another instance can take it.
    fn cannot_read(&mut self, partition: u32) {
        self.share.leave(partition);
        self.lease.desk.left(partition);
        self.unable.insert(partition, clock::now());
    }

    /// Releases the partitions whose lanes have exited.
    fn release(&mut self) -> Result<()> {
        let unread = std::mem::take(&mut *self.lease.desk.unread.lock());
        for p in unread {
            self.cannot_read(p);
        }
        let mut left = self.lease.desk.left.lock().clone();
        // Ignore stale events for partitions that were reacquired since.
        left.retain(|p| self.share.is_leaving(*p));
        if !left.is_empty() {
            self.give_up(&left, false)?;
            self.share.released(&left);
        }
        // Keep events that arrived during the request for the next round.
        let leaving = |p: &u32| self.share.is_leaving(*p) && !left.contains(p);
        self.lease.desk.left.lock().retain(leaving);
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
    fn give_everything_up(&mut self, over: &mut dyn FnMut()) -> BTreeSet<u32> {
        let lease = self.lease;
        let running = self.lanes.running();
        let held = self.share.held();
        let free = held.difference(&running).copied().collect();
        let stuck = held.intersection(&running).copied().collect();
        let done = self.connect().and_then(|()| self.give_up(&free, true));
        lease.fence.end();
        self.share.ended();
        lease.standing(Standing::Joining);
        over();
        match done {
            Ok(()) => log::debug!(
                "released partitions at shutdown ({lease} partitions={})",
                ranges(&free)
            ),
            Err(e) => log::warn!(
                "cannot release leases, they expire within {:?}: {e} (event=release_failed \
                 {lease})",
                lease.terms.ttl
            ),
        }
        stuck
    }

    /// Releases the leases of lanes that exit late, for up to one TTL.
    fn linger(&mut self, mut stuck: BTreeSet<u32>) {
        let until = clock::now() + self.lease.terms.ttl;
        while !stuck.is_empty() && clock::now() < until {
            let left = until.saturating_duration_since(clock::now());
            if self.lease.desk.interrupt.sleep(left, STOP | HEAR)
                && self.lease.desk.interrupt.bits() & STOP != 0
            {
                return;
            }
            self.lease.desk.interrupt.clear(HEAR);
            let running = self.lanes.running();
            let ended = stuck.difference(&running).copied().collect();
            if self
                .connect()
                .and_then(|()| self.give_up(&ended, false))
                .is_err()
            {
                return;
            }
            stuck.retain(|p| running.contains(p));
        }
    }

    /// Deletes the leases that this instance still owns.
    fn give_up(&mut self, partitions: &BTreeSet<u32>, presence: bool) -> Result<()> {
        let claimant = &self.lease.claimant;
        let mut args = vec![claimant.as_str().to_owned()];
        args.extend(partitions.iter().map(u32::to_string));
        if presence {
            args.push(claimant.presence());
        }
        self.call(&RELEASE, &args, "release leases").map(drop)
    }

    /// Connects if needed, and reads the server's time and capabilities.
    fn connect(&mut self) -> Result<()> {
        let kept = self.connection.take();
        if let Some(kept) = kept.and_then(|mut c| c.check_idle().is_ok().then_some(c)) {
            self.connection = Some(kept);
            return Ok(());
        }
        let Lease { terms, desk, .. } = self.lease;
        let timeout = self.timeout();
        let (mut connection, by_field) = terms.dial(&desk.interrupt, timeout)?;
        let asked_ms = clock::boot_ms();
        let ms = terms.time(&mut connection, timeout).map_err(|e| {
            let e = e.during("renew leases");
            CYCLE.saying_what_to_grant(e, &[&terms.hash, &terms.set])
        })?;
        self.server = ServerClock { ms, asked_ms };
        self.lease.by_field.store(by_field, Relaxed);
        self.faults.reset();
        self.connection = Some(connection);
        Ok(())
    }

    fn cycle(&mut self) -> Result<(Sent, Renewal)> {
        let (lease, lanes) = (self.lease, self.lanes);
        let (terms, me) = (&lease.terms, &lease.claimant);
        let (now, rhythm, n) = (clock::now(), self.rhythm(), lanes.partitions());
        let holds = lease.fence.holds_for_certain();
        self.unable
            .retain(|_, then| now.duration_since(*then) < terms.renew);
        let mut refused: BTreeSet<u32> = (0..n)
            .filter(|p| p % terms.modulo != terms.remainder)
            .collect();
        refused.extend(lanes.occupied());
        refused.extend(self.unable.keys());
        let beyond = &self.share.beyond(now, rhythm) - self.faults.unreadable();
        if self.faults.declines_more(now) {
            refused.extend(self.declined(&beyond));
        }
        let may_claim = self.closing.is_none() && self.share.may_claim(now, rhythm);
        let held = if holds {
            self.share.held().clone()
        } else {
            BTreeSet::new()
        };
        let mode = if lease.by_field() { "f" } else { "s" };
        let args = [
            me.as_str().to_owned(),
            clock::ceil_ms(terms.ttl).to_string(),
            n.to_string(),
            me.presence(),
            mode.to_owned(),
            match (self.first, holds) {
                (true, _) => "first",
                (false, true) => "again",
                (false, false) => "back",
            }
            .to_owned(),
            terms.most.unwrap_or(n).to_string(),
            u8::from(may_claim).to_string(),
            blanks(&held),
            blanks(&beyond),
            blanks(&refused),
            blanks(&self.grace.deferred(n, now, terms.shutdown_timeout)),
        ];
        let (sent, asked_ms) = (Sent::now(), clock::boot_ms());
        let answer = self.call(&CYCLE, &args, "renew leases")?;
        let renewal = read(answer).ok_or_else(|| {
            let what = "unexpected script reply";
            self.about(Error::new(ErrorKind::Protocol, "renew leases", what))
        })?;
        if let Renewal::Renewed(View { now_ms: ms, .. }) = renewal {
            self.server = ServerClock { ms, asked_ms };
        }
        Ok((sent, renewal))
    }

    /// Runs a lease script with a deadline, so that it has no effect if it arrives after the
    /// timeout.
    fn call(&mut self, script: &Script, args: &[String], operation: &'static str) -> Result<Value> {
        let (terms, timeout, server) = (&self.lease.terms, self.timeout(), self.server);
        let Some(connection) = &mut self.connection else {
            return Err(Error::new(ErrorKind::Io, operation, "not connected"));
        };
        let answer = by_hash_first(|form: Form| {
            let (name, text) = script.named(form);
            let mut cmd = redis::cmd(name);
            cmd.arg(text)
                .arg(2)
                .arg(&terms.hash)
                .arg(&terms.set)
                .arg(args)
                .arg(server.after(timeout));
            connection.call(&cmd, timeout)
        });
        answer.map_err(|e| {
            if e.server_code() == Some("LATE") {
                // Clock drift also causes this. Reconnecting reads the server time again.
                let what = "the request reached the server after its deadline";
                return self.about(Error::new(ErrorKind::Timeout, operation, what));
            }
            let e = script.saying_what_to_grant(e, &[&terms.hash, &terms.set]);
            self.about(e.during(operation))
        })
    }

    fn about(&self, e: Error) -> Error {
        self.lease.terms.about(e)
    }
}

fn ranges(partitions: &BTreeSet<u32>) -> String {
    let partitions: Vec<u32> = partitions.iter().copied().collect();
    Ranges(&partitions).to_string()
}

fn blanks(partitions: &BTreeSet<u32>) -> String {
    let partitions: Vec<String> = partitions.iter().map(u32::to_string).collect();
    partitions.join(" ")
}

#[cfg(all(test, not(loom)))]
mod tests;
