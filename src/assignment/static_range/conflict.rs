//! Resolves conflicts between statically assigned instances that commit to the same partition. Pure
//! logic, with no I/O or clock access.
//!
//! Both instances process the same messages, so one must yield. Leases prevent such conflicts.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::wire::{InstanceId, PositionValue};

/// How often yielded partitions are resumed. After that they stay stopped until a restart, to
/// prevent flapping.
const MAX_RECOVERIES: u32 = 5;

/// Other instances that were seen committing to this instance's partitions.
#[derive(Debug)]
pub(crate) struct ConflictingWriters {
    me: InstanceId,
    writers: Mutex<BTreeMap<u32, InstanceId>>,
}

impl ConflictingWriters {
    pub(super) fn new(me: InstanceId) -> Self {
        Self {
            me,
            writers: Mutex::default(),
        }
    }

    /// Inspects the value that a commit overwrote (empty if none). Locks only if another instance
    /// wrote it.
    pub(crate) fn observe(&self, partition: u32, value: &[u8]) {
        let Some(PositionValue { writer, .. }) = PositionValue::parse(value) else {
            return;
        };
        // Anonymous writers and admin resets are not conflicts.
        if ![self.me, InstanceId::default(), InstanceId::ADMIN].contains(&writer) {
            self.writers.lock().insert(partition, writer);
        }
    }

    /// Returns `true` if a writer was recorded since the last `take`.
    pub(super) fn any(&self) -> bool {
        !self.writers.lock().is_empty()
    }

    /// Removes and returns the latest conflicting writer of each partition.
    pub(super) fn take(&self) -> BTreeMap<u32, InstanceId> {
        std::mem::take(&mut *self.writers.lock())
    }
}

/// The conflict state of one instance.
#[derive(Debug)]
pub(super) struct ConflictResolver {
    me: InstanceId,
    /// How long a conflict is only logged.
    grace: Duration,
    conflicts: BTreeMap<u32, Conflict>,
    /// Partitions yielded to another instance.
    yielded: BTreeMap<u32, InstanceId>,
    /// Partitions for which a write by a dead instance was already reported.
    stale: BTreeSet<u32>,
    recoveries: u32,
}

#[derive(Debug)]
struct Conflict {
    other: InstanceId,
    since: Instant,
    last: Instant,
    /// Whether the decision to keep the partition was reported.
    kept: bool,
}

/// The response to a conflicting write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ConflictAction {
    /// Nothing new to report.
    Ignore,
    /// The writer is no longer alive. Returned once per partition.
    Stale,
    /// A new conflict with a live instance. The grace period starts.
    Warn,
    /// The grace period is over and the other instance must yield. Returned once.
    Keep,
    /// The grace period is over and this instance must yield.
    Yield,
}

/// The result of rechecking a yielded partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RecheckResult {
    /// The other instance is gone, so resume the partition.
    Resume,
    /// The other instance is still alive.
    Wait,
    /// The other instance is gone, but the recovery limit was reached.
    Never,
}

impl ConflictResolver {
    pub(super) fn new(me: InstanceId, grace: Duration) -> Self {
        Self {
            me,
            grace,
            conflicts: BTreeMap::new(),
            yielded: BTreeMap::new(),
            stale: BTreeSet::new(),
            recoveries: 0,
        }
    }

    /// Records a conflicting write. `present` is whether the writer has a heartbeat.
    ///
    /// The grace period starts at the first write. It restarts if two writes are more than one
    /// grace period apart.
    pub(super) fn on_conflict(
        &mut self,
        partition: u32,
        other: InstanceId,
        present: bool,
        now: Instant,
    ) -> ConflictAction {
        if self.yielded.contains_key(&partition) {
            return ConflictAction::Ignore;
        }
        if !present {
            self.conflicts.remove(&partition);
            let is_new = self.stale.insert(partition);
            return if is_new {
                ConflictAction::Stale
            } else {
                ConflictAction::Ignore
            };
        }
        let fresh = Conflict {
            other,
            since: now,
            last: now,
            kept: false,
        };
        let (conflict, is_new) = match self.conflicts.entry(partition) {
            Entry::Vacant(none) => (none.insert(fresh), true),
            Entry::Occupied(old) => {
                let old = old.into_mut();
                let over = old.other != other || now - old.last > self.grace;
                let kept = old.kept && old.other == other;
                if over {
                    *old = Conflict { kept, ..fresh };
                }
                old.last = now;
                (old, over && !kept)
            }
        };
        if now - conflict.since < self.grace {
            return if is_new {
                ConflictAction::Warn
            } else {
                ConflictAction::Ignore
            };
        }
        if self.me > other {
            self.conflicts.remove(&partition);
            self.yielded.insert(partition, other);
            return ConflictAction::Yield;
        }
        let reported = std::mem::replace(&mut conflict.kept, true);
        if reported {
            ConflictAction::Ignore
        } else {
            ConflictAction::Keep
        }
    }

    /// Checks whether yielded partitions can be resumed.
    pub(super) fn recheck(
        &mut self,
        present: impl Fn(InstanceId) -> bool,
    ) -> Vec<(u32, InstanceId, RecheckResult)> {
        let exhausted = self.recoveries >= MAX_RECOVERIES;
        let check = |(p, other): (&u32, &InstanceId)| {
            let result = match (present(*other), exhausted) {
                (true, _) => RecheckResult::Wait,
                (false, false) => RecheckResult::Resume,
                (false, true) => RecheckResult::Never,
            };
            (*p, *other, result)
        };
        let all: Vec<_> = self.yielded.iter().map(check).collect();
        let before = self.yielded.len();
        self.yielded.retain(|_, other| exhausted || present(*other));
        self.recoveries += u32::from(self.yielded.len() < before);
        all
    }

    /// Drops the state of partitions that are no longer assigned to this instance.
    pub(super) fn retain(&mut self, keeps: impl Fn(u32) -> bool) {
        self.conflicts.retain(|p, _| keeps(*p));
        self.yielded.retain(|p, _| keeps(*p));
    }

    pub(super) fn is_yielded(&self, partition: u32) -> bool {
        self.yielded.contains_key(&partition)
    }

    pub(super) fn has_yielded(&self) -> bool {
        !self.yielded.is_empty()
    }

    /// Returns the partitions whose conflict outlasted the grace period, with the other instance.
    pub(super) fn unresolved(&self) -> impl Iterator<Item = (u32, InstanceId)> {
        let kept = self.conflicts.iter().filter(|(_, d)| d.kept);
        let kept = kept.map(|(p, d)| (*p, d.other));
        kept.chain(self.yielded.iter().map(|(p, other)| (*p, *other)))
    }
}

#[cfg(test)]
mod tests {
    use super::{ConflictAction::*, *};
    use crate::runtime::clock;

    const GRACE: Duration = Duration::from_mins(1);

    /// Returns three instance IDs in ascending order.
    fn ids() -> [InstanceId; 3] {
        let mut ids = ["svc-0", "svc-1", "svc-2"].map(InstanceId::derive);
        ids.sort();
        ids
    }

    #[test]
    fn greater_id_yields_after_grace_period() {
        // Each step: time in seconds, whether the writer is alive, expected action.
        type Case<'a> = (&'a str, InstanceId, &'a [(u64, bool, ConflictAction)]);
        let [low, me, high] = ids();
        let cases: &[Case<'_>] = &[
            (
                "yields once to a lower ID",
                low,
                &[
                    (0, true, Warn),
                    (30, true, Ignore),
                    (59, true, Ignore),
                    (60, true, Yield),
                    (61, true, Ignore),
                    (999, true, Ignore),
                ],
            ),
            (
                "keeps the partition against a higher ID and reports it once",
                high,
                &[
                    (0, true, Warn),
                    (50, true, Ignore),
                    (70, true, Keep),
                    (71, true, Ignore),
                    (500, true, Ignore),
                    (540, true, Ignore),
                    (560, true, Ignore),
                    (580, true, Ignore),
                ],
            ),
            (
                "a write by a dead instance is stale",
                low,
                &[(0, false, Stale), (1, false, Ignore), (99, false, Ignore)],
            ),
            (
                "the conflict ends if the writer exits within the grace period",
                low,
                &[(0, true, Warn), (40, false, Stale), (61, true, Warn)],
            ),
            (
                "a long interval restarts the grace period",
                low,
                &[
                    (0, true, Warn),
                    (61, true, Warn),
                    (120, true, Ignore),
                    (121, true, Yield),
                ],
            ),
        ];
        for (case, other, seen) in cases {
            let (mut resolver, start) = (ConflictResolver::new(me, GRACE), clock::now());
            for (at, present, expected) in *seen {
                let now = start + Duration::from_secs(*at);
                let actual = resolver.on_conflict(3, *other, *present, now);
                assert_eq!(actual, *expected, "{case}, at {at}");
            }
        }
    }

    #[test]
    fn zero_grace_resolves_each_partition_immediately() {
        let [low, me, high] = ids();
        let (mut resolver, now) = (ConflictResolver::new(me, Duration::ZERO), clock::now());
        assert_eq!(resolver.on_conflict(0, low, true, now), Yield);
        assert_eq!(resolver.on_conflict(1, high, true, now), Keep);
        assert_eq!(resolver.on_conflict(1, low, false, now), Stale);
        assert_eq!(resolver.on_conflict(1, low, true, now), Yield);
        assert_eq!(resolver.on_conflict(2, high, true, now), Keep);
        assert_eq!(
            resolver.on_conflict(2, low, true, now),
            Yield,
            "a second writer appears"
        );
        assert!(resolver.is_yielded(0) && resolver.is_yielded(1) && !resolver.is_yielded(3));
        let unresolved: Vec<_> = resolver.unresolved().collect();
        assert_eq!(unresolved, [(0, low), (1, low), (2, low)]);
        resolver.retain(|p| p == 1);
        assert_eq!(resolver.unresolved().collect::<Vec<_>>(), [(1, low)]);
    }

    #[test]
    fn yielded_partition_resumes_up_to_recovery_limit() {
        let [low, me, _] = ids();
        let (mut resolver, now) = (ConflictResolver::new(me, Duration::ZERO), clock::now());
        for _ in 0..MAX_RECOVERIES {
            for p in [4, 5] {
                assert_eq!(resolver.on_conflict(p, low, true, now), Yield);
            }
            let waits = [(4, low, RecheckResult::Wait), (5, low, RecheckResult::Wait)];
            assert_eq!(resolver.recheck(|_| true), waits);
            let back = [
                (4, low, RecheckResult::Resume),
                (5, low, RecheckResult::Resume),
            ];
            assert_eq!(resolver.recheck(|id| id != low), back);
            assert!(!resolver.has_yielded() && resolver.recheck(|_| false).is_empty());
        }
        assert_eq!(resolver.on_conflict(4, low, true, now), Yield);
        assert_eq!(resolver.recheck(|_| true), [(4, low, RecheckResult::Wait)]);
        assert_eq!(
            resolver.recheck(|_| false),
            [(4, low, RecheckResult::Never)]
        );
        assert!(resolver.is_yielded(4), "the partition must stay yielded");
    }

    #[test]
    fn only_other_instances_count_as_conflicts() {
        let [low, me, _] = ids();
        let writers = ConflictingWriters::new(me);
        for harmless in [
            String::new(),
            "5-0".into(),
            "garbage".into(),
            format!("5-0|{me}"),
            "5-0|who knows".into(),
            format!("no id|{low}"),
            format!("5-0|{}", InstanceId::ADMIN),
        ] {
            writers.observe(1, harmless.as_bytes());
            assert!(!writers.any(), "{harmless}");
        }
        writers.observe(2, format!("5-0|{low}").as_bytes());
        writers.observe(2, format!("7-0|{me}").as_bytes());
        assert_eq!(writers.take(), BTreeMap::from([(2, low)]));
        assert!(!writers.any());
    }
}
