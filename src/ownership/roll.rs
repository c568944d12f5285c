//! The heartbeat thread for static assignment.
//!
//! The instance index alone determines ownership. The entries in Redis only make it visible, reveal
//! unassigned and doubly assigned partitions, and show whether a conflicting instance is alive.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    Error, Instances, Result, clock, log,
    net::{STOP, keep_at},
    quiet::{HeldBack, Quiet},
    wire::{Claimant, InstanceId},
};

use super::{
    contest::{Contest, Return, Rivals, Verdict},
    desk::{self, CLOSE, Desk, HEAR, Lanes},
    fixed::{COUNT, Each, Place},
    holding::{Entries, Findings, Holding},
    map::{Member, Standing},
    register::Register,
    terms::Terms,
};

/// Settings for conflicts with instances that commit to the same partitions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Contention {
    /// How long a conflict is only logged.
    pub(crate) grace: Duration,
    /// How often to check whether yielded partitions can be resumed. Zero disables the check.
    pub(crate) recheck: Duration,
}

/// The static partition assignment of one consumer instance.
#[derive(Debug)]
pub(crate) struct Roll {
    terms: Terms,
    place: Place,
    contention: Contention,
    claimant: Claimant,
    rivals: Arc<Rivals>,
    desk: Desk,
}

/// The polling interval for conflicts and for partitions awaiting release.
const LOOK: Duration = Duration::from_millis(500);

/// Delay after a failed heartbeat.
const RETRY: Duration = Duration::from_secs(1);

impl Roll {
    pub(crate) fn new(
        terms: Terms,
        place: Place,
        contention: Contention,
        claimant: Claimant,
    ) -> Self {
        Self {
            desk: Desk::new(terms.unseen(Instances::Static, &claimant)),
            rivals: Arc::new(Rivals::new(claimant.instance())),
            terms,
            place,
            contention,
            claimant,
        }
    }

    pub(crate) fn claimant(&self) -> &Claimant {
        &self.claimant
    }

    pub(crate) fn rivals(&self) -> &Arc<Rivals> {
        &self.rivals
    }

    pub(crate) fn desk(&self) -> &Desk {
        &self.desk
    }

    /// Starts the assigned lanes and sends heartbeats until the consumer stops.
    ///
    /// The first callback receives the result of the first heartbeat; lanes start unless it failed
    /// permanently. The second callback runs after the final release.
    pub(crate) fn run(
        &self,
        lanes: &dyn Lanes,
        mut begun: impl FnMut(Result<()>),
        mut over: impl FnMut(),
    ) {
        let mut caller = Caller::new(self, lanes);
        keep_at(
            format_args!("{self} thread=leases"),
            &self.desk.interrupt,
            || {
                caller.run(&mut begun, &mut over);
            },
        );
    }
}

impl fmt::Display for Roll {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "topic={} consumer={}",
            self.terms.topic, self.terms.consumer
        )
    }
}

/// The state of the heartbeat thread.
struct Caller<'a> {
    roll: &'a Roll,
    lanes: &'a dyn Lanes,
    register: Option<Register<'a>>,
    /// Set until the first heartbeat completes.
    first: bool,
    introduced: bool,
    holding: Holding,
    /// The ownership hash after the last heartbeat.
    seen: Entries,
    contest: Contest,
    /// Partitions whose lane could not be started yet.
    unread: Vec<u32>,
    /// When yielded partitions were last rechecked.
    rechecked: Instant,
    /// The deadline for the lanes to exit during shutdown.
    closing: Option<Instant>,
    /// The start of the current heartbeat outage, if it was logged.
    trouble: Option<Instant>,
    /// The unassigned partitions that were last logged. The next field holds the doubly assigned
    /// ones.
    gap: Vec<u32>,
    doubles: Vec<(u32, Claimant)>,
    quiet: Quiet,
    quiet_gap: Quiet,
    quiet_doubles: Quiet,
}

impl<'a> Caller<'a> {
    fn new(roll: &'a Roll, lanes: &'a dyn Lanes) -> Self {
        Self {
            roll,
            lanes,
            register: None,
            first: true,
            introduced: false,
            holding: Holding::default(),
            seen: Entries::default(),
            contest: Contest::new(roll.claimant.instance(), roll.contention.grace),
            unread: Vec::new(),
            rechecked: clock::now(),
            closing: None,
            trouble: None,
            gap: Vec::new(),
            doubles: Vec::new(),
            quiet: Quiet::default(),
            quiet_gap: Quiet::default(),
            quiet_doubles: Quiet::default(),
        }
    }

    fn run(&mut self, begun: &mut dyn FnMut(Result<()>), over: &mut dyn FnMut()) {
        loop {
            // Clear first, so that later signals interrupt the next wait.
            self.roll.desk.interrupt.clear(desk::LOOK | HEAR);
            if self.is_closed() {
                self.give_everything_up();
                return over();
            }
            let called = self.turn();
            let pause = match &called {
                Ok(()) if !self.awaited().is_empty() => self.until_release(),
                Ok(()) if self.contest.leaves_any() => self.until_recheck(),
                Ok(()) => self.roll.terms.renew,
                Err(e) => self.failed(e),
            };
            if std::mem::take(&mut self.first) {
                begun(called);
            }
            self.watch(clock::now() + pause.min(self.roll.terms.renew));
            if self.roll.desk.interrupt.bits() & STOP != 0 {
                return;
            }
        }
    }

    /// Returns `true` if the consumer is stopping and its lanes have exited or timed out.
    fn is_closed(&mut self) -> bool {
        if self.roll.desk.interrupt.bits() & CLOSE == 0 {
            return false;
        }
        let until = clock::now() + self.roll.terms.shutdown_timeout;
        let until = *self.closing.get_or_insert(until);
        self.lanes.all_done() || clock::now() >= until
    }

    /// Sends one heartbeat and starts or stops lanes.
    fn turn(&mut self) -> Result<()> {
        let roll = self.roll;
        let n = self.lanes.partitions();
        let range = roll.place.range(n);
        self.contest.retain(|p| range.contains(&p));
        let waived = |p| self.contest.is_left(p);
        let step = self
            .holding
            .step(range, n, &self.seen.owners, &roll.claimant, waived);
        self.unread.extend(step.take);
        self.unread
            .extend(std::mem::take(&mut *roll.desk.unread.lock()));
        for p in &step.give_up {
            if !self.lanes.give_up(*p) {
                roll.desk.left(*p);
            }
        }
        if !std::mem::replace(&mut self.introduced, true) {
            self.introduce(n);
        }
        if !step.give_up.is_empty() {
            log::info!(
                "the topic has grown to {n} partitions, moving some to another instance \
                 (event=partitions_revoked {roll} partitions={})",
                Each(&step.give_up)
            );
        }
        let called = self.call(n);
        if !(self.first && called.as_ref().is_err_and(|e| !e.is_retryable())) {
            // Start lanes even if the heartbeat failed, except during shutdown.
            let (lanes, holding, closing) = (self.lanes, &self.holding, self.closing);
            self.unread
                .retain(|p| closing.is_none() && holding.keeps(*p) && !lanes.take(*p));
            let mut map = roll.desk.map.lock();
            map.seen.standing = Standing::Holding;
            map.seen.owned = self.kept();
        }
        called
    }

    /// Logs the initial assignment and any configuration warnings.
    fn introduce(&self, partitions: u32) {
        let roll = self.roll;
        log::info!(
            "{} (event=static_assignment {roll})",
            roll.place.line(partitions)
        );
        for (level, what) in roll.place.oddities(partitions) {
            log::log!(level, "{what} (event=static_instance_idle {roll})");
        }
    }

    /// Writes this instance's entries and checks those of the others.
    fn call(&mut self, partitions: u32) -> Result<()> {
        self.connect()?;
        self.release()?;
        let Some(register) = &mut self.register else {
            return Ok(());
        };
        let [before, after] = register.call(self.holding.held())?;
        let me = &self.roll.claimant;
        let findings = self.holding.called(&before, &after, me, partitions);
        self.seen = after;
        if let Some(since) = self.trouble.take() {
            let seconds = since.elapsed().as_secs_f64();
            log::info!(
                "heartbeats resumed after {seconds:.1} s (event=heartbeat_recovered {})",
                self.roll
            );
        }
        self.judge();
        self.recheck();
        self.draw(&findings, partitions);
        self.report(findings, partitions);
        Ok(())
    }

    /// Returns the held partitions that are not being released.
    fn kept(&self) -> Vec<u32> {
        let held = self.holding.held().iter().copied();
        held.filter(|p| self.holding.keeps(*p)).collect()
    }

    /// Returns the assigned partitions that the previous owner has yet to release.
    fn awaited(&self) -> Vec<u32> {
        let range = self.roll.place.range(self.lanes.partitions());
        let held = self.holding.held();
        range
            .filter(|p| !held.contains(p) && !self.contest.is_left(*p))
            .collect()
    }

    /// Returns the delay until the next check for released partitions.
    fn until_release(&self) -> Duration {
        let free = |p: &u32| !self.seen.owners.contains_key(p);
        if self.awaited().iter().any(free) {
            return Duration::ZERO; // Already released.
        }
        LOOK.min(self.roll.terms.renew / 2)
    }

    /// Resolves the conflicts detected since the last heartbeat.
    fn judge(&mut self) {
        let (roll, now) = (self.roll, clock::now());
        if !self.contest.leaves_any() {
            self.rechecked = now;
        }
        for (p, rival) in roll.rivals.take() {
            if !self.holding.keeps(p) {
                continue; // The other writer is the new owner.
            }
            let who = self.member(rival);
            let me = roll.claimant.instance();
            match self.contest.met(p, rival, self.is_present(rival), now) {
                Verdict::Keep => {}
                Verdict::Stale => log::info!(
                    "the previous position was committed by an instance that is gone \
                     (event=previous_writer_gone {roll} partition={p} other={who})"
                ),
                Verdict::Warn => log::warn!(
                    "another instance also commits to this partition; if that continues for \
                     {:?} (ContestedGraceSeconds), the instance with the greater ID yields \
                     (event=position_conflict {roll} partition={p} other={who})",
                    roll.contention.grace
                ),
                Verdict::Hold => log::error!(
                    "partition is processed twice, keeping it because this instance has the \
                     lower ID (event=conflict_kept {roll} partition={p} instance={me} \
                     other={who}); give each instance a unique index, for example with a \
                     StatefulSet"
                ),
                Verdict::StandDown => {
                    let why = format!(
                        "contested position: yielded the partition to instance {rival}, \
                         which also commits to it"
                    );
                    self.lanes.stand_down(p, why);
                    self.leave(p);
                    log::error!(
                        "partition is processed twice, yielding it because this instance has \
                         the greater ID (event=conflict_yielded {roll} partition={p} \
                         instance={me} other={who}); give each instance a unique index, for \
                         example with a StatefulSet"
                    );
                }
            }
        }
    }

    /// Checks whether yielded partitions are free again. The next heartbeat resumes them.
    fn recheck(&mut self) {
        let (roll, every) = (self.roll, self.roll.contention.recheck);
        if every.is_zero() || self.rechecked.elapsed() < every {
            return;
        }
        self.rechecked = clock::now();
        let members = &self.seen.members;
        let present = |id| members.iter().any(|m| m.instance() == id);
        for (p, rival, what) in self.contest.recheck(present) {
            let who = self.member(rival);
            match what {
                Return::Back => log::warn!(
                    "resuming a yielded partition because the other instance is gone \
                     (event=conflict_resolved {roll} partition={p} other={who})"
                ),
                Return::Wait => log::warn!(
                    "partition stays yielded because the other instance is still running \
                     (event=conflict_persists {roll} partition={p} other={who} \
                     recheck={every:?})"
                ),
                Return::Never => log::error!(
                    "partition was yielded too often and is not resumed, although the other \
                     instance is gone (event=conflict_limit_reached {roll} partition={p} \
                     other={who}); give each instance a unique index, then restart this one"
                ),
            }
        }
    }

    /// Returns the delay until yielded partitions are rechecked.
    fn until_recheck(&self) -> Duration {
        let Contention { recheck, .. } = self.roll.contention;
        if recheck.is_zero() {
            return self.roll.terms.renew;
        }
        recheck.saturating_sub(self.rechecked.elapsed())
    }

    /// Queues a yielded partition for release.
    fn leave(&mut self, partition: u32) {
        self.holding.leave(partition);
        self.roll.desk.left(partition);
    }

    fn is_present(&self, id: InstanceId) -> bool {
        self.seen.members.iter().any(|m| m.instance() == id)
    }

    /// Looks up an instance's details for display.
    fn member(&self, id: InstanceId) -> Member {
        let known = self.seen.members.iter().chain(self.seen.owners.values());
        let mut known = known.filter(|c| c.instance() == id).map(Member::from);
        known.next().unwrap_or_else(|| Member {
            instance: id.to_string(),
            pod: "instance".to_owned(),
            epoch: String::new(),
        })
    }

    fn draw(&self, findings: &Findings, partitions: u32) {
        let roll = self.roll;
        let mut map = roll.desk.map.lock();
        let mut seen = map.seen.clone();
        let owner = |p| self.seen.owners.get(&p).map(Member::from);
        seen.owners = (0..partitions).map(owner).collect();
        seen.members = self.seen.members.iter().map(Member::from).collect();
        seen.owned = self.kept();
        let claims = findings.contested.iter();
        seen.contested = claims.map(|(p, c)| (*p, Member::from(c))).collect();
        for (p, rival) in self.contest.open() {
            if seen.contested.iter().all(|(q, _)| *q != p) {
                seen.contested.push((p, self.member(rival)));
            }
        }
        seen.contested.sort();
        seen.standing = Standing::Holding;
        let news = map.draw(seen).then(|| map.seen.clone());
        drop(map); // The logger is user code and may query the ownership.
        if let Some(map) = news {
            log::info!(
                "{map} (event=ownership_changed {roll} partitions={})",
                Each(&map.owned)
            );
        }
    }

    /// Logs unassigned and doubly assigned partitions. Repeats are throttled.
    fn report(&mut self, findings: Findings, partitions: u32) {
        let roll = self.roll;
        let map = roll.desk.map.lock().now();
        let Findings { unowned, contested } = findings;
        // Allow one interval for the other instances to start.
        let lasts = map.unowned_for.is_some_and(|t| t >= roll.terms.renew);
        if unowned.is_empty() {
            self.gap.clear();
            self.quiet_gap.reset();
        } else if lasts {
            let more = self.quiet_gap.permit();
            let before = std::mem::replace(&mut self.gap, unowned);
            let unowned = &self.gap;
            if before != *unowned || more.is_some() {
                log::error!(
                    "ownership gap: partitions {} of {partitions} are unassigned and not \
                     consumed (event=partitions_unassigned {roll} instances={}){}; check \
                     that {COUNT} or Instances:Count equals the number of running instances; \
                     {map}",
                    Each(unowned),
                    roll.place.count(),
                    HeldBack(more.unwrap_or(0))
                );
            }
        }
        let before = std::mem::replace(&mut self.doubles, contested);
        let contested = &self.doubles;
        let mut news = false;
        for (p, by) in contested {
            if before.iter().any(|(q, c)| q == p && c == by) {
                continue;
            }
            news = true;
            let (me, by) = (Member::from(&roll.claimant), Member::from(by));
            log::error!(
                "partition is processed twice because two instances own it \
                 (event=duplicate_owner {roll} partition={p} instance={me} other={by} \
                 other_epoch={:?}); give each instance a unique index, for example with a \
                 StatefulSet",
                by.epoch
            );
        }
        if contested.is_empty() {
            self.quiet_doubles.reset();
        } else if let Some(more) = self.quiet_doubles.permit().filter(|_| !news) {
            let those: Vec<u32> = contested.iter().map(|(p, _)| *p).collect();
            log::error!(
                "partitions are still processed twice (event=duplicate_owner_persists {roll} \
                 partitions={}){}",
                Each(&those),
                HeldBack(more)
            );
        }
    }

    fn failed(&mut self, e: &Error) -> Duration {
        self.register.take_if(|_| !e.keeps_connection());
        if self.roll.desk.interrupt.bits() & STOP == 0
            && let Some(more) = self.quiet.permit()
        {
            self.trouble.get_or_insert_with(clock::now);
            log::warn!(
                "heartbeat failed, retrying while reading continues: {e} \
                 (event=heartbeat_failed {}){}",
                self.roll,
                HeldBack(more)
            );
        }
        RETRY
    }

    /// Waits until `wake`, a signal, a mailbox event or a detected conflict.
    fn watch(&mut self, wake: Instant) {
        let wake = self.closing.map_or(wake, |until| wake.min(until));
        let interrupt = &self.roll.desk.interrupt;
        let mut called = STOP | desk::LOOK | HEAR;
        if self.closing.is_none() {
            called |= CLOSE;
        }
        loop {
            let now = clock::now();
            if now >= wake {
                return;
            }
            // Poll for conflicts. Commits do not signal them, because every commit may find one.
            let nap = wake.saturating_duration_since(now).min(LOOK);
            if interrupt.sleep(nap, called) {
                if interrupt.bits() & (called & !HEAR) != 0 || self.closing.is_some() {
                    return;
                }
                interrupt.clear(HEAR);
                if self.roll.desk.is_heard() {
                    return; // A partition needs a release or another lane start.
                }
            } else if self.roll.rivals.any() {
                return;
            }
        }
    }

    /// Releases the partitions whose lanes have exited.
    fn release(&mut self) -> Result<()> {
        let mut left = self.roll.desk.left.lock().clone();
        left.retain(|p| self.holding.is_leaving(*p));
        if let Some(register) = self.register.as_mut().filter(|_| !left.is_empty()) {
            register.release(&left, false)?;
            for p in &left {
                self.holding.released(*p);
            }
            let left: Vec<u32> = left.iter().copied().collect();
            log::info!(
                "released partitions (event=partitions_released {} partitions={})",
                self.roll,
                Each(&left)
            );
        }
        let mut all = self.roll.desk.left.lock();
        all.retain(|p| self.holding.is_leaving(*p));
        Ok(())
    }

    /// Deletes this instance's heartbeat and entries. Entries of lanes that are still running are
    /// left to expire.
    fn give_everything_up(&mut self) {
        let roll = self.roll;
        let running = self.lanes.running();
        let free = self.holding.held().difference(&running).copied().collect();
        let done = self.connect().and_then(|()| match &mut self.register {
            Some(register) => register.release(&free, true),
            None => Ok(()),
        });
        let mut map = roll.desk.map.lock();
        map.seen.standing = Standing::Joining;
        map.seen.owned.clear();
        drop(map); // The logger is user code and may query the ownership.
        if let Err(e) = done {
            log::warn!(
                "cannot release partitions, their entries expire within {:?}: {e} \
                 (event=release_failed {roll})",
                roll.terms.ttl
            );
        }
    }

    fn connect(&mut self) -> Result<()> {
        self.register
            .take_if(|r| r.connection.check_idle().is_err());
        if self.register.is_none() {
            let Roll {
                terms,
                claimant,
                desk,
                ..
            } = self.roll;
            self.register = Some(Register::new(
                terms,
                claimant,
                terms.dial(&desk.interrupt, terms.timeout())?,
            ));
        }
        Ok(())
    }
}
