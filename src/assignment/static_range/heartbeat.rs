//! The heartbeat task for static assignment.
//!
//! The instance index alone determines ownership. The entries in Redis only make it visible, reveal
//! unassigned and doubly assigned partitions, and show whether a conflicting instance is alive.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    conflict::{ConflictAction, ConflictResolver, ConflictingWriters, RecheckResult},
    instance_slot::{InstanceSlot, comma_separated},
    owner_store::OwnerStore,
    state::{HeartbeatFindings, StaticState},
};
use crate::{
    assignment::{
        context::AssignmentContext,
        driver::{self, AssignmentCallbacks, Strategy},
        mailbox::{Mailbox, RebalanceListener},
        ownership::{LeaseState, Member, OwnerEntries},
    },
    background::TaskHandle,
    error::{Error, Result},
    net::PooledConnection,
    runtime::{LogThrottle, OutageLog, Suppressed, clock, log},
    wire::{InstanceId, LeaseHolder},
};

/// The static partition assignment of one consumer instance.
#[derive(Debug)]
pub(crate) struct StaticAssignor {
    context: AssignmentContext,
    slot: InstanceSlot,
    token: LeaseHolder,
    conflicts: Arc<ConflictingWriters>,
    mailbox: Mailbox,
}

/// The polling interval for conflicts and for partitions awaiting release.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Delay after a failed heartbeat.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl StaticAssignor {
    pub(crate) fn new(context: AssignmentContext, slot: InstanceSlot, token: LeaseHolder) -> Self {
        Self {
            mailbox: Mailbox::new(&context, context.env.settings.assignment, &token),
            conflicts: Arc::new(ConflictingWriters::new(token.instance())),
            context,
            slot,
            token,
        }
    }

    pub(crate) fn token(&self) -> &LeaseHolder {
        &self.token
    }

    pub(crate) fn conflicts(&self) -> &Arc<ConflictingWriters> {
        &self.conflicts
    }

    pub(crate) fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    /// Starts the assigned lanes and sends heartbeats until the consumer stops.
    ///
    /// The lanes start unless the first heartbeat fails permanently.
    pub(crate) fn spawn(self: &Arc<Self>, callbacks: AssignmentCallbacks) -> Result<TaskHandle> {
        let (context, mailbox) = (&self.context, &self.mailbox);
        let heartbeat = Heartbeat {
            assignor: Arc::clone(self),
            lanes: Arc::clone(&callbacks.lanes),
            store: OwnerStore::new(context, &self.token, mailbox.interrupt()),
            first: true,
            last_connection: None,
            state: StaticState::default(),
            entries: OwnerEntries::default(),
            resolver: ConflictResolver::new(
                self.token.instance(),
                self.context.env.settings.contested_grace,
            ),
            to_start: Vec::new(),
            rechecked: clock::now(),

            unassigned: Vec::new(),
            duplicates: Vec::new(),
            outage: OutageLog::default(),
            unassigned_throttle: LogThrottle::default(),
            duplicate_throttle: LogThrottle::default(),
        };
        driver::spawn(heartbeat, callbacks)
    }
}

/// The state of the heartbeat task.
struct Heartbeat {
    assignor: Arc<StaticAssignor>,
    lanes: Arc<dyn RebalanceListener>,
    store: OwnerStore,
    /// Set until the first heartbeat.
    first: bool,
    /// The connection of the last successful heartbeat.
    last_connection: Option<u64>,
    state: StaticState,
    /// The ownership hash after the last heartbeat.
    entries: OwnerEntries,
    resolver: ConflictResolver,
    /// Partitions whose lane could not be started yet.
    to_start: Vec<u32>,
    /// When yielded partitions were last rechecked.
    rechecked: Instant,
    /// The unassigned partitions that were last logged.
    unassigned: Vec<u32>,
    /// The doubly assigned partitions that were last logged.
    duplicates: Vec<(u32, LeaseHolder)>,
    outage: OutageLog,
    unassigned_throttle: LogThrottle,
    duplicate_throttle: LogThrottle,
}

impl Strategy for Heartbeat {
    fn context(&self) -> &AssignmentContext {
        &self.assignor.context
    }

    fn mailbox(&self) -> &Mailbox {
        &self.assignor.mailbox
    }

    fn connection(&mut self) -> &mut PooledConnection {
        self.store.connection()
    }

    fn renew(&mut self) -> Result<Duration> {
        let assignor = Arc::clone(&self.assignor);
        let context = &assignor.context;
        let n = self.lanes.partitions();
        let range = assignor.slot.range(n);
        self.resolver.retain(|p| range.contains(&p));
        let is_yielded = |p| self.resolver.is_yielded(p);
        let step = self
            .state
            .step(range, n, &self.entries.owners, &assignor.token, is_yielded);
        self.to_start.extend(step.assigned);
        self.to_start.extend(assignor.mailbox.take_start_failures());
        for p in &step.revoked {
            if !self.lanes.on_revoked(*p) {
                assignor.mailbox.mark_releasable(*p);
            }
        }
        let is_first = std::mem::take(&mut self.first);
        if is_first {
            self.log_assignment(n);
        }
        if !step.revoked.is_empty() {
            log::info!(
                "the topic has grown to {n} partitions, moving some to another instance \
                 (event=partitions_revoked {context} partitions={})",
                comma_separated(&step.revoked)
            );
        }
        let result = self.heartbeat(n);
        if !(is_first && result.as_ref().is_err_and(|e| !e.is_retryable())) {
            // Start lanes even if the heartbeat failed, except during shutdown.
            let (lanes, state, closing) = (&self.lanes, &self.state, assignor.mailbox.is_closing());
            self.to_start
                .retain(|p| !closing && state.keeps(*p) && !lanes.on_assigned(*p));
            assignor.mailbox.set_state(LeaseState::Held, self.owned());
        }
        result.map(|()| self.next_delay())
    }

    fn on_failure(&mut self, e: &Error) -> Duration {
        if !self.assignor.mailbox.is_aborted() {
            log::warn_throttled!(
                self.outage,
                "heartbeat failed, retrying while reading continues: {e} \
                 (event=heartbeat_failed {}){suppressed}",
                self.assignor.context
            );
        }
        RETRY_DELAY
    }

    fn shut_down(&mut self, on_released: impl FnOnce()) {
        let (assignor, context) = (&self.assignor, &self.assignor.context);
        let free = self.state.held() - &self.lanes.running();
        let result = self.store.release(&free, true);
        assignor.mailbox.set_state(LeaseState::Joining, Vec::new());
        if let Err(e) = result {
            log::warn!(
                "cannot release partitions, their entries expire within {:?}: {e} \
                 (event=release_failed {context})",
                context.ttl()
            );
        }
        on_released();
    }

    fn before_sleep(&mut self) -> Duration {
        POLL_INTERVAL
    }

    /// Commits do not signal conflicts, because every commit may find one.
    fn poll(&mut self) -> bool {
        self.assignor.conflicts.any()
    }
}

impl Heartbeat {
    /// Logs the initial assignment and any configuration warnings.
    fn log_assignment(&self, partitions: u32) {
        let (assignor, context) = (&self.assignor, &self.assignor.context);
        log::info!(
            "{} (event=static_assignment {context})",
            assignor.slot.summary(partitions)
        );
        for (level, description) in assignor.slot.warnings(partitions) {
            log::log!(
                level,
                "{description} (event=static_instance_idle {context})"
            );
        }
    }

    /// Writes this instance's entries and checks those of the others.
    fn heartbeat(&mut self, partitions: u32) -> Result<()> {
        self.release()?;
        let [before, after] = self.store.heartbeat(self.state.held())?;
        let connection = self.store.connection_id();
        if std::mem::replace(&mut self.last_connection, connection) != connection {
            self.state.forget_writes();
        }
        let me = &self.assignor.token;
        let findings = self.state.on_heartbeat(&before, &after, me, partitions);
        self.entries = after;
        if let Some(outage) = self.outage.end() {
            log::log!(
                outage.recovery_level(),
                "heartbeats resumed after {outage} (event=heartbeat_recovered {})",
                self.assignor.context
            );
        }
        self.resolve_conflicts();
        self.recheck();
        self.update_ownership(&findings, partitions);
        self.report(findings, partitions);
        Ok(())
    }

    /// Returns the held partitions that are not being released.
    fn owned(&self) -> Vec<u32> {
        let held = self.state.held().iter().copied();
        held.filter(|p| self.state.keeps(*p)).collect()
    }

    /// Returns the delay until the next heartbeat.
    fn next_delay(&self) -> Duration {
        let (renew, recheck) = (
            self.assignor.context.renew(),
            self.assignor.context.env.settings.contested_recheck,
        );
        let range = self.assignor.slot.range(self.lanes.partitions());
        // These partitions move here once their previous owner has released them.
        let is_awaited = |p: &u32| !self.state.held().contains(p) && !self.resolver.is_yielded(*p);
        let awaited: Vec<u32> = range.filter(is_awaited).collect();
        if awaited.iter().any(|p| !self.entries.owners.contains_key(p)) {
            Duration::ZERO
        } else if !awaited.is_empty() {
            POLL_INTERVAL.min(renew / 2)
        } else if self.resolver.has_yielded() && !recheck.is_zero() {
            recheck.saturating_sub(self.rechecked.elapsed())
        } else {
            renew
        }
    }

    /// Resolves the conflicts detected since the last heartbeat.
    fn resolve_conflicts(&mut self) {
        let (assignor, context, now) = (&self.assignor, &self.assignor.context, clock::now());
        if !self.resolver.has_yielded() {
            self.rechecked = now;
        }
        for (p, other) in assignor.conflicts.take() {
            if !self.state.keeps(p) {
                continue; // The other writer is the new owner.
            }
            let member = self.member(other);
            let me = assignor.token.instance();
            match self
                .resolver
                .on_conflict(p, other, self.is_present(other), now)
            {
                ConflictAction::Ignore => {}
                ConflictAction::Stale => log::info!(
                    "the previous position was committed by an instance that is gone \
                     (event=previous_writer_gone {context} partition={p} other={member})"
                ),
                ConflictAction::Warn => log::warn!(
                    "another instance also commits to this partition; if that continues for \
                     {:?}, the instance with the greater ID yields \
                     (event=position_conflict {context} partition={p} other={member})",
                    assignor.context.env.settings.contested_grace
                ),
                ConflictAction::Keep => log::error!(
                    "partition is processed twice, keeping it because this instance has the \
                     lower ID (event=conflict_kept {context} partition={p} instance={me} \
                     other={member}); give each instance a unique index, for example with a \
                     StatefulSet"
                ),
                ConflictAction::Yield => {
                    let reason = format!(
                        "contested position: yielded the partition to instance {other}, \
                         which also commits to it"
                    );
                    self.lanes.on_yielded(p, reason);
                    self.state.begin_release(p);
                    assignor.mailbox.mark_releasable(p);
                    log::error!(
                        "partition is processed twice, yielding it because this instance has \
                         the greater ID (event=conflict_yielded {context} partition={p} \
                         instance={me} other={member}); give each instance a unique index, for \
                         example with a StatefulSet"
                    );
                }
            }
        }
    }

    /// Checks whether yielded partitions are free again. The next heartbeat resumes them.
    fn recheck(&mut self) {
        let (context, every) = (
            &self.assignor.context,
            self.assignor.context.env.settings.contested_recheck,
        );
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
                     (event=conflict_resolved {context} partition={p} other={member})"
                ),
                RecheckResult::Wait => log::warn!(
                    "partition stays yielded because the other instance is still running \
                     (event=conflict_persists {context} partition={p} other={member} \
                     recheck={every:?})"
                ),
                RecheckResult::Never => log::error!(
                    "partition was yielded too often and is not resumed, although the other \
                     instance is gone (event=conflict_limit_reached {context} partition={p} \
                     other={member}); give each instance a unique index, then restart this one"
                ),
            }
        }
    }

    fn is_present(&self, id: InstanceId) -> bool {
        self.entries.members.iter().any(|m| m.instance() == id)
    }

    /// Looks up an instance's details for display.
    fn member(&self, id: InstanceId) -> Member {
        let OwnerEntries { owners, members } = &self.entries;
        let known = members.iter().chain(owners.values());
        let mut known = known.filter(|c| c.instance() == id).map(Member::from);
        known.next().unwrap_or_else(|| Member {
            instance: id.to_string(),
            pod: "instance".to_owned(),
            epoch: String::new(),
        })
    }

    fn update_ownership(&self, findings: &HeartbeatFindings, partitions: u32) {
        let (assignor, context) = (&self.assignor, &self.assignor.context);
        let changed = assignor.mailbox.update_ownership(|ownership| {
            let owner = |p| self.entries.owners.get(&p).map(Member::from);
            ownership.owners = (0..partitions).map(owner).collect();
            ownership.members = self.entries.members.iter().map(Member::from).collect();
            ownership.owned = self.owned();
            let contested = findings.contested.iter();
            ownership.contested = contested.map(|(p, c)| (*p, Member::from(c))).collect();
            for (p, other) in self.resolver.unresolved() {
                if ownership.contested.iter().all(|(q, _)| *q != p) {
                    ownership.contested.push((p, self.member(other)));
                }
            }
            ownership.contested.sort();
            ownership.lease_state = LeaseState::Held;
        });
        if let Some(map) = changed {
            log::info!(
                "{map} (event=ownership_changed {context} partitions={})",
                comma_separated(&map.owned)
            );
        }
    }

    /// Logs unassigned and doubly assigned partitions. Repeats are throttled.
    fn report(&mut self, findings: HeartbeatFindings, partitions: u32) {
        let (assignor, context) = (&self.assignor, &self.assignor.context);
        let map = assignor.mailbox.ownership();
        let HeartbeatFindings { unowned, contested } = findings;
        // Allow one interval for the other instances to start.
        let is_overdue = map.unowned_for.is_some_and(|t| t >= context.renew());
        if unowned.is_empty() {
            self.unassigned.clear();
            self.unassigned_throttle.reset();
        } else if is_overdue {
            let suppressed = self.unassigned_throttle.permit();
            let before = std::mem::replace(&mut self.unassigned, unowned);
            let unowned = &self.unassigned;
            if before != *unowned || suppressed.is_some() {
                log::error!(
                    "ownership gap: partitions {} of {partitions} are unassigned and not \
                     consumed (event=partitions_unassigned {context} instances={}){}; check \
                     that the count in `assignment` equals the number of running instances; \
                     {map}",
                    comma_separated(unowned),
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
            let (me, other) = (Member::from(&assignor.token), Member::from(other));
            log::error!(
                "partition is processed twice because two instances own it \
                 (event=duplicate_owner {context} partition={p} instance={me} other={other} \
                 other_epoch={:?}); give each instance a unique index, for example with a \
                 StatefulSet",
                other.epoch
            );
        }
        if contested.is_empty() {
            self.duplicate_throttle.reset();
        } else if let Some(suppressed) = self.duplicate_throttle.permit().filter(|_| !changed) {
            log::error!(
                "partitions are still processed twice (event=duplicate_owner_persists {context} \
                 partitions={}){}",
                comma_separated(contested.iter().map(|(p, _)| p)),
                Suppressed(suppressed)
            );
        }
    }

    /// Releases the partitions whose lanes have exited.
    fn release(&mut self) -> Result<()> {
        let mailbox = &self.assignor.mailbox;
        let released = mailbox.retain_releasable(|p| self.state.is_releasing(p));
        if !released.is_empty() {
            self.store.release(&released, false)?;
            for p in &released {
                self.state.mark_released(*p);
            }
            mailbox.retain_releasable(|p| self.state.is_releasing(p));
            log::info!(
                "released partitions (event=partitions_released {} partitions={})",
                self.assignor.context,
                comma_separated(&released)
            );
        }
        Ok(())
    }
}
