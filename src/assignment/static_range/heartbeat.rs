//! The heartbeat thread for static assignment.
//!
//! The instance index alone determines ownership. The entries in Redis only make it visible, reveal
//! unassigned and doubly assigned partitions, and show whether a conflicting instance is alive.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    config::AssignmentConfig,
    conflict::{ConflictAction, ConflictResolver, ConflictingWriters, RecheckResult},
    mailbox,
    mailbox::{CLOSE, Mailbox, NOTIFY, RebalanceListener},
    map::{LeaseState, Member},
    owner_store::OwnerStore,
    range_assignor::{COUNT_VAR, CommaList, InstanceSlot},
    static_state::{HeartbeatFindings, OwnerEntries, StaticState},
};
use crate::{
    config::Instances,
    error::{Error, Result},
    net::{STOP, supervise},
    runtime::{LogThrottle, Suppressed, clock, log},
    wire::{InstanceId, LeaseHolder},
};

/// Settings for conflicts with instances that commit to the same partitions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConflictConfig {
    /// How long a conflict is only logged.
    pub(crate) grace: Duration,
    /// How often to check whether yielded partitions can be resumed. Zero disables the check.
    pub(crate) recheck: Duration,
}

/// The static partition assignment of one consumer instance.
#[derive(Debug)]
pub(crate) struct StaticAssignor {
    config: AssignmentConfig,
    slot: InstanceSlot,
    conflict_config: ConflictConfig,
    claimant: LeaseHolder,
    conflicts: Arc<ConflictingWriters>,
    mailbox: Mailbox,
}

/// The polling interval for conflicts and for partitions awaiting release.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Delay after a failed heartbeat.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl StaticAssignor {
    pub(crate) fn new(
        config: AssignmentConfig,
        slot: InstanceSlot,
        conflict_config: ConflictConfig,
        claimant: LeaseHolder,
    ) -> Self {
        Self {
            mailbox: Mailbox::new(config.initial_map(Instances::Static, &claimant)),
            conflicts: Arc::new(ConflictingWriters::new(claimant.instance())),
            config,
            slot,
            conflict_config,
            claimant,
        }
    }

    pub(crate) fn claimant(&self) -> &LeaseHolder {
        &self.claimant
    }

    pub(crate) fn conflicts(&self) -> &Arc<ConflictingWriters> {
        &self.conflicts
    }

    pub(crate) fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    /// Starts the assigned lanes and sends heartbeats until the consumer stops.
    ///
    /// The first callback receives the result of the first heartbeat; lanes start unless it failed
    /// permanently. The second callback runs after the final release.
    pub(crate) fn run(
        &self,
        lanes: &dyn RebalanceListener,
        mut on_started: impl FnMut(Result<()>),
        mut on_released: impl FnMut(),
    ) {
        let mut worker = HeartbeatLoop::new(self, lanes);
        supervise(
            format_args!("{self} thread=leases"),
            &self.mailbox.interrupt,
            || {
                worker.run(&mut on_started, &mut on_released);
            },
        );
    }
}

impl fmt::Display for StaticAssignor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "topic={} consumer={}",
            self.config.topic, self.config.consumer
        )
    }
}

/// The state of the heartbeat thread.
struct HeartbeatLoop<'a> {
    assignor: &'a StaticAssignor,
    lanes: &'a dyn RebalanceListener,
    store: Option<OwnerStore<'a>>,
    /// Set until the first heartbeat completes.
    first: bool,
    assignment_logged: bool,
    state: StaticState,
    /// The ownership hash after the last heartbeat.
    entries: OwnerEntries,
    resolver: ConflictResolver,
    /// Partitions whose lane could not be started yet.
    to_start: Vec<u32>,
    /// When yielded partitions were last rechecked.
    rechecked: Instant,
    /// The deadline for the lanes to exit during shutdown.
    closing: Option<Instant>,
    /// The start of the current heartbeat outage, if it was logged.
    failing_since: Option<Instant>,
    /// The unassigned partitions that were last logged. The next field holds the doubly assigned
    /// ones.
    unassigned: Vec<u32>,
    duplicates: Vec<(u32, LeaseHolder)>,
    log_throttle: LogThrottle,
    unassigned_throttle: LogThrottle,
    duplicate_throttle: LogThrottle,
}

impl<'a> HeartbeatLoop<'a> {
    fn new(assignor: &'a StaticAssignor, lanes: &'a dyn RebalanceListener) -> Self {
        Self {
            assignor,
            lanes,
            store: None,
            first: true,
            assignment_logged: false,
            state: StaticState::default(),
            entries: OwnerEntries::default(),
            resolver: ConflictResolver::new(
                assignor.claimant.instance(),
                assignor.conflict_config.grace,
            ),
            to_start: Vec::new(),
            rechecked: clock::now(),
            closing: None,
            failing_since: None,
            unassigned: Vec::new(),
            duplicates: Vec::new(),
            log_throttle: LogThrottle::default(),
            unassigned_throttle: LogThrottle::default(),
            duplicate_throttle: LogThrottle::default(),
        }
    }

    fn run(&mut self, on_started: &mut dyn FnMut(Result<()>), on_released: &mut dyn FnMut()) {
        loop {
            // Clear first, so that later signals interrupt the next wait.
            self.assignor
                .mailbox
                .interrupt
                .clear(mailbox::RENEW_NOW | NOTIFY);
            if self.is_closed() {
                self.release_all();
                return on_released();
            }
            let result = self.run_once();
            let pause = match &result {
                Ok(()) if !self.awaited().is_empty() => self.until_release(),
                Ok(()) if self.resolver.has_yielded() => self.until_recheck(),
                Ok(()) => self.assignor.config.renew,
                Err(e) => self.on_failure(e),
            };
            if std::mem::take(&mut self.first) {
                on_started(result);
            }
            self.wait(clock::now() + pause.min(self.assignor.config.renew));
            if self.assignor.mailbox.interrupt.bits() & STOP != 0 {
                return;
            }
        }
    }

    /// Returns `true` if the consumer is stopping and its lanes have exited or timed out.
    fn is_closed(&mut self) -> bool {
        if self.assignor.mailbox.interrupt.bits() & CLOSE == 0 {
            return false;
        }
        let until = clock::now() + self.assignor.config.shutdown_timeout;
        let until = *self.closing.get_or_insert(until);
        self.lanes.all_done() || clock::now() >= until
    }

    /// Sends one heartbeat and starts or stops lanes.
    fn run_once(&mut self) -> Result<()> {
        let assignor = self.assignor;
        let n = self.lanes.partitions();
        let range = assignor.slot.range(n);
        self.resolver.retain(|p| range.contains(&p));
        let waived = |p| self.resolver.is_yielded(p);
        let step = self
            .state
            .step(range, n, &self.entries.owners, &assignor.claimant, waived);
        self.to_start.extend(step.assigned);
        self.to_start
            .extend(std::mem::take(&mut *assignor.mailbox.start_failed.lock()));
        for p in &step.revoked {
            if !self.lanes.on_revoked(*p) {
                assignor.mailbox.mark_releasable(*p);
            }
        }
        if !std::mem::replace(&mut self.assignment_logged, true) {
            self.log_assignment(n);
        }
        if !step.revoked.is_empty() {
            log::info!(
                "the topic has grown to {n} partitions, moving some to another instance \
                 (event=partitions_revoked {assignor} partitions={})",
                CommaList(&step.revoked)
            );
        }
        let result = self.heartbeat(n);
        if !(self.first && result.as_ref().is_err_and(|e| !e.is_retryable())) {
            // Start lanes even if the heartbeat failed, except during shutdown.
            let (lanes, state, closing) = (self.lanes, &self.state, self.closing);
            self.to_start
                .retain(|p| closing.is_none() && state.keeps(*p) && !lanes.on_assigned(*p));
            let mut map = assignor.mailbox.map.lock();
            map.latest.lease_state = LeaseState::Held;
            map.latest.owned = self.owned();
        }
        result
    }

    /// Logs the initial assignment and any configuration warnings.
    fn log_assignment(&self, partitions: u32) {
        let assignor = self.assignor;
        log::info!(
            "{} (event=static_assignment {assignor})",
            assignor.slot.summary(partitions)
        );
        for (level, description) in assignor.slot.warnings(partitions) {
            log::log!(
                level,
                "{description} (event=static_instance_idle {assignor})"
            );
        }
    }

    /// Writes this instance's entries and checks those of the others.
    fn heartbeat(&mut self, partitions: u32) -> Result<()> {
        self.connect()?;
        self.release()?;
        let Some(store) = &mut self.store else {
            return Ok(());
        };
        let [before, after] = store.heartbeat(self.state.held())?;
        let me = &self.assignor.claimant;
        let findings = self.state.on_heartbeat(&before, &after, me, partitions);
        self.entries = after;
        if let Some(since) = self.failing_since.take() {
            let seconds = since.elapsed().as_secs_f64();
            log::info!(
                "heartbeats resumed after {seconds:.1} s (event=heartbeat_recovered {})",
                self.assignor
            );
        }
        self.resolve_conflicts();
        self.recheck();
        self.update_map(&findings, partitions);
        self.report(findings, partitions);
        Ok(())
    }

    /// Returns the held partitions that are not being released.
    fn owned(&self) -> Vec<u32> {
        let held = self.state.held().iter().copied();
        held.filter(|p| self.state.keeps(*p)).collect()
    }

    /// Returns the assigned partitions that the previous owner has yet to release.
    fn awaited(&self) -> Vec<u32> {
        let range = self.assignor.slot.range(self.lanes.partitions());
        let held = self.state.held();
        range
            .filter(|p| !held.contains(p) && !self.resolver.is_yielded(*p))
            .collect()
    }

    /// Returns the delay until the next check for released partitions.
    fn until_release(&self) -> Duration {
        let free = |p: &u32| !self.entries.owners.contains_key(p);
        if self.awaited().iter().any(free) {
            return Duration::ZERO; // Already released.
        }
        POLL_INTERVAL.min(self.assignor.config.renew / 2)
    }

    /// Resolves the conflicts detected since the last heartbeat.
    fn resolve_conflicts(&mut self) {
        let (assignor, now) = (self.assignor, clock::now());
        if !self.resolver.has_yielded() {
            self.rechecked = now;
        }
        for (p, other) in assignor.conflicts.take() {
            if !self.state.keeps(p) {
                continue; // The other writer is the new owner.
            }
            let member = self.member(other);
            let me = assignor.claimant.instance();
            match self
                .resolver
                .on_conflict(p, other, self.is_present(other), now)
            {
                ConflictAction::Keep => {}
                ConflictAction::Stale => log::info!(
                    "the previous position was committed by an instance that is gone \
                     (event=previous_writer_gone {assignor} partition={p} other={member})"
                ),
                ConflictAction::Warn => log::warn!(
                    "another instance also commits to this partition; if that continues for \
                     {:?} (ContestedGraceSeconds), the instance with the greater ID yields \
                     (event=position_conflict {assignor} partition={p} other={member})",
                    assignor.conflict_config.grace
                ),
                ConflictAction::Hold => log::error!(
                    "partition is processed twice, keeping it because this instance has the \
                     lower ID (event=conflict_kept {assignor} partition={p} instance={me} \
                     other={member}); give each instance a unique index, for example with a \
                     StatefulSet"
                ),
                ConflictAction::Yield => {
                    let reason = format!(
                        "contested position: yielded the partition to instance {other}, \
                         which also commits to it"
                    );
                    self.lanes.on_yielded(p, reason);
                    self.begin_release(p);
                    log::error!(
                        "partition is processed twice, yielding it because this instance has \
                         the greater ID (event=conflict_yielded {assignor} partition={p} \
                         instance={me} other={member}); give each instance a unique index, for \
                         example with a StatefulSet"
                    );
                }
            }
        }
    }

    /// Checks whether yielded partitions are free again. The next heartbeat resumes them.
    fn recheck(&mut self) {
        let (assignor, every) = (self.assignor, self.assignor.conflict_config.recheck);
        if every.is_zero() || self.rechecked.elapsed() < every {
            return;
        }
        self.rechecked = clock::now();
        let members = &self.entries.members;
        let present = |id| members.iter().any(|m| m.instance() == id);
        for (p, other, result) in self.resolver.recheck(present) {
            let member = self.member(other);
            match result {
                RecheckResult::Resume => log::warn!(
                    "resuming a yielded partition because the other instance is gone \
                     (event=conflict_resolved {assignor} partition={p} other={member})"
                ),
                RecheckResult::Wait => log::warn!(
                    "partition stays yielded because the other instance is still running \
                     (event=conflict_persists {assignor} partition={p} other={member} \
                     recheck={every:?})"
                ),
                RecheckResult::Never => log::error!(
                    "partition was yielded too often and is not resumed, although the other \
                     instance is gone (event=conflict_limit_reached {assignor} partition={p} \
                     other={member}); give each instance a unique index, then restart this one"
                ),
            }
        }
    }

    /// Returns the delay until yielded partitions are rechecked.
    fn until_recheck(&self) -> Duration {
        let ConflictConfig { recheck, .. } = self.assignor.conflict_config;
        if recheck.is_zero() {
            return self.assignor.config.renew;
        }
        recheck.saturating_sub(self.rechecked.elapsed())
    }

    /// Queues a yielded partition for release.
    fn begin_release(&mut self, partition: u32) {
        self.state.begin_release(partition);
        self.assignor.mailbox.mark_releasable(partition);
    }

    fn is_present(&self, id: InstanceId) -> bool {
        self.entries.members.iter().any(|m| m.instance() == id)
    }

    /// Looks up an instance's details for display.
    fn member(&self, id: InstanceId) -> Member {
        let known = self
            .entries
            .members
            .iter()
            .chain(self.entries.owners.values());
        let mut known = known.filter(|c| c.instance() == id).map(Member::from);
        known.next().unwrap_or_else(|| Member {
            instance: id.to_string(),
            pod: "instance".to_owned(),
            epoch: String::new(),
        })
    }

    fn update_map(&self, findings: &HeartbeatFindings, partitions: u32) {
        let assignor = self.assignor;
        let mut map = assignor.mailbox.map.lock();
        let mut ownership = map.latest.clone();
        let owner = |p| self.entries.owners.get(&p).map(Member::from);
        ownership.owners = (0..partitions).map(owner).collect();
        ownership.members = self.entries.members.iter().map(Member::from).collect();
        ownership.owned = self.owned();
        let claims = findings.contested.iter();
        ownership.contested = claims.map(|(p, c)| (*p, Member::from(c))).collect();
        for (p, other) in self.resolver.unresolved() {
            if ownership.contested.iter().all(|(q, _)| *q != p) {
                ownership.contested.push((p, self.member(other)));
            }
        }
        ownership.contested.sort();
        ownership.lease_state = LeaseState::Held;
        let changed = map.update(ownership).then(|| map.latest.clone());
        drop(map); // The logger is user code and may query the ownership.
        if let Some(map) = changed {
            log::info!(
                "{map} (event=ownership_changed {assignor} partitions={})",
                CommaList(&map.owned)
            );
        }
    }

    /// Logs unassigned and doubly assigned partitions. Repeats are throttled.
    fn report(&mut self, findings: HeartbeatFindings, partitions: u32) {
        let assignor = self.assignor;
        let map = assignor.mailbox.map.lock().snapshot();
        let HeartbeatFindings { unowned, contested } = findings;
        // Allow one interval for the other instances to start.
        let lasts = map.unowned_for.is_some_and(|t| t >= assignor.config.renew);
        if unowned.is_empty() {
            self.unassigned.clear();
            self.unassigned_throttle.reset();
        } else if lasts {
            let suppressed = self.unassigned_throttle.permit();
            let before = std::mem::replace(&mut self.unassigned, unowned);
            let unowned = &self.unassigned;
            if before != *unowned || suppressed.is_some() {
                log::error!(
                    "ownership gap: partitions {} of {partitions} are unassigned and not \
                     consumed (event=partitions_unassigned {assignor} instances={}){}; check \
                     that {COUNT_VAR} or Instances:Count equals the number of running instances; \
                     {map}",
                    CommaList(unowned),
                    assignor.slot.count(),
                    Suppressed(suppressed.unwrap_or(0))
                );
            }
        }
        let before = std::mem::replace(&mut self.duplicates, contested);
        let contested = &self.duplicates;
        let mut changed = false;
        for (p, other) in contested {
            if before.iter().any(|(q, c)| q == p && c == other) {
                continue;
            }
            changed = true;
            let (me, other) = (Member::from(&assignor.claimant), Member::from(other));
            log::error!(
                "partition is processed twice because two instances own it \
                 (event=duplicate_owner {assignor} partition={p} instance={me} other={other} \
                 other_epoch={:?}); give each instance a unique index, for example with a \
                 StatefulSet",
                other.epoch
            );
        }
        if contested.is_empty() {
            self.duplicate_throttle.reset();
        } else if let Some(suppressed) = self.duplicate_throttle.permit().filter(|_| !changed) {
            let those: Vec<u32> = contested.iter().map(|(p, _)| *p).collect();
            log::error!(
                "partitions are still processed twice (event=duplicate_owner_persists {assignor} \
                 partitions={}){}",
                CommaList(&those),
                Suppressed(suppressed)
            );
        }
    }

    fn on_failure(&mut self, e: &Error) -> Duration {
        self.store.take_if(|_| !e.is_connection_reusable());
        if self.assignor.mailbox.interrupt.bits() & STOP == 0
            && let Some(suppressed) = self.log_throttle.permit()
        {
            self.failing_since.get_or_insert_with(clock::now);
            log::warn!(
                "heartbeat failed, retrying while reading continues: {e} \
                 (event=heartbeat_failed {}){}",
                self.assignor,
                Suppressed(suppressed)
            );
        }
        RETRY_DELAY
    }

    /// Waits until `wake`, a signal, a mailbox event or a detected conflict.
    fn wait(&mut self, wake: Instant) {
        let wake = self.closing.map_or(wake, |until| wake.min(until));
        let interrupt = &self.assignor.mailbox.interrupt;
        let mut signals = STOP | mailbox::RENEW_NOW | NOTIFY;
        if self.closing.is_none() {
            signals |= CLOSE;
        }
        loop {
            let now = clock::now();
            if now >= wake {
                return;
            }
            // Poll for conflicts. Commits do not signal them, because every commit may find one.
            let delay = wake.saturating_duration_since(now).min(POLL_INTERVAL);
            if interrupt.sleep(delay, signals) {
                if interrupt.bits() & (signals & !NOTIFY) != 0 || self.closing.is_some() {
                    return;
                }
                interrupt.clear(NOTIFY);
                if self.assignor.mailbox.has_events() {
                    return; // A partition needs a release or another lane start.
                }
            } else if self.assignor.conflicts.any() {
                return;
            }
        }
    }

    /// Releases the partitions whose lanes have exited.
    fn release(&mut self) -> Result<()> {
        let mut left = self.assignor.mailbox.releasable.lock().clone();
        left.retain(|p| self.state.is_releasing(*p));
        if let Some(store) = self.store.as_mut().filter(|_| !left.is_empty()) {
            store.release(&left, false)?;
            for p in &left {
                self.state.mark_released(*p);
            }
            let left: Vec<u32> = left.iter().copied().collect();
            log::info!(
                "released partitions (event=partitions_released {} partitions={})",
                self.assignor,
                CommaList(&left)
            );
        }
        let mut all = self.assignor.mailbox.releasable.lock();
        all.retain(|p| self.state.is_releasing(*p));
        Ok(())
    }

    /// Deletes this instance's heartbeat and entries. Entries of lanes that are still running are
    /// left to expire.
    fn release_all(&mut self) {
        let assignor = self.assignor;
        let running = self.lanes.running();
        let free = self.state.held().difference(&running).copied().collect();
        let done = self.connect().and_then(|()| match &mut self.store {
            Some(store) => store.release(&free, true),
            None => Ok(()),
        });
        let mut map = assignor.mailbox.map.lock();
        map.latest.lease_state = LeaseState::Joining;
        map.latest.owned.clear();
        drop(map); // The logger is user code and may query the ownership.
        if let Err(e) = done {
            log::warn!(
                "cannot release partitions, their entries expire within {:?}: {e} \
                 (event=release_failed {assignor})",
                assignor.config.ttl
            );
        }
    }

    fn connect(&mut self) -> Result<()> {
        self.store.take_if(|r| r.connection.check_idle().is_err());
        if self.store.is_none() {
            let StaticAssignor {
                config: terms,
                claimant,
                mailbox: desk,
                ..
            } = self.assignor;
            self.store = Some(OwnerStore::new(
                terms,
                claimant,
                terms.dial(&desk.interrupt, terms.timeout())?,
            ));
        }
        Ok(())
    }
}
