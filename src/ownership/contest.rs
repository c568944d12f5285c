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
const RECOVERIES: u32 = 5;

/// Other instances that were seen committing to this instance's partitions.
#[derive(Debug)]
pub(crate) struct Rivals {
    me: InstanceId,
    met: Mutex<BTreeMap<u32, InstanceId>>,
}

impl Rivals {
    pub(super) fn new(me: InstanceId) -> Self {
        Self {
            me,
            met: Mutex::default(),
        }
    }

    /// Inspects the value that a commit overwrote (empty if none). Locks only if another instance
    /// wrote it.
    pub(crate) fn saw(&self, partition: u32, value: &[u8]) {
        let Some(PositionValue { writer, .. }) = PositionValue::parse(value) else {
            return;
        };
        // Anonymous writers and admin resets are not conflicts.
        if ![self.me, InstanceId::default(), InstanceId::ADMIN].contains(&writer) {
            self.met.lock().insert(partition, writer);
        }
    }

    /// Returns `true` if a writer was recorded since the last `take`.
    pub(super) fn any(&self) -> bool {
        !self.met.lock().is_empty()
    }

    /// Removes and returns the latest conflicting writer of each partition.
    pub(super) fn take(&self) -> BTreeMap<u32, InstanceId> {
        std::mem::take(&mut *self.met.lock())
    }
}

/// The conflict state of one instance.
#[derive(Debug)]
pub(super) struct Contest {
    me: InstanceId,
    /// How long a conflict is only logged.
    grace: Duration,
    disputes: BTreeMap<u32, Dispute>,
    /// Partitions yielded to another instance.
    left: BTreeMap<u32, InstanceId>,
    /// Partitions for which a write by a dead instance was already reported.
    stale: BTreeSet<u32>,
    recoveries: u32,
}

#[derive(Debug)]
struct Dispute {
    rival: InstanceId,
    since: Instant,
    last: Instant,
    /// Whether the decision to keep the partition was reported.
    kept: bool,
}

/// The response to a conflicting write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// Nothing new to report.
    Keep,
    /// The writer is no longer alive. Returned once per partition.
    Stale,
    /// A new conflict with a live instance. The grace period starts.
    Warn,
    /// The grace period is over and the other instance must yield. Returned once.
    Hold,
    /// The grace period is over and this instance must yield.
    StandDown,
}

/// The result of rechecking a yielded partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Return {
    /// The other instance is gone, so resume the partition.
    Back,
    /// The other instance is still alive.
    Wait,
    /// The other instance is gone, but the recovery limit was reached.
    Never,
}

impl Contest {
    pub(super) fn new(me: InstanceId, grace: Duration) -> Self {
        Self {
            me,
            grace,
            disputes: BTreeMap::new(),
            left: BTreeMap::new(),
            stale: BTreeSet::new(),
            recoveries: 0,
        }
    }

    /// Records a conflicting write. `present` is whether the writer has a heartbeat.
    ///
    /// The grace period starts at the first write. It restarts if two writes are more than one
    /// grace period apart.
    pub(super) fn met(
        &mut self,
        partition: u32,
        rival: InstanceId,
        present: bool,
        now: Instant,
    ) -> Verdict {
        if self.left.contains_key(&partition) {
            return Verdict::Keep;
        }
        if !present {
            self.disputes.remove(&partition);
            let is_new = self.stale.insert(partition);
            return if is_new {
                Verdict::Stale
            } else {
                Verdict::Keep
            };
        }
        let fresh = Dispute {
            rival,
            since: now,
            last: now,
            kept: false,
        };
        let (dispute, is_new) = match self.disputes.entry(partition) {
            Entry::Vacant(none) => (none.insert(fresh), true),
            Entry::Occupied(old) => {
                let old = old.into_mut();
                let over = old.rival != rival || now - old.last > self.grace;
                let kept = old.kept && old.rival == rival;
                if over {
                    *old = Dispute { kept, ..fresh };
                }
                old.last = now;
                (old, over && !kept)
            }
        };
        if now - dispute.since < self.grace {
            return if is_new { Verdict::Warn } else { Verdict::Keep };
        }
        if self.me > rival {
            self.disputes.remove(&partition);
            self.left.insert(partition, rival);
            return Verdict::StandDown;
        }
        let told = std::mem::replace(&mut dispute.kept, true);
        if told { Verdict::Keep } else { Verdict::Hold }
    }

    /// Checks whether yielded partitions can be resumed.
    pub(super) fn recheck(
        &mut self,
        present: impl Fn(InstanceId) -> bool,
    ) -> Vec<(u32, InstanceId, Return)> {
        let spent = self.recoveries >= RECOVERIES;
        let of = |(p, rival): (&u32, &InstanceId)| {
            let what = match (present(*rival), spent) {
                (true, _) => Return::Wait,
                (false, false) => Return::Back,
                (false, true) => Return::Never,
            };
            (*p, *rival, what)
        };
        let all: Vec<_> = self.left.iter().map(of).collect();
        for (p, ..) in all.iter().filter(|(.., what)| *what == Return::Back) {
            self.left.remove(p);
        }
        let some = all.iter().any(|(.., what)| *what == Return::Back);
        self.recoveries += u32::from(some);
        all
    }

    /// Drops the state of partitions that are no longer assigned to this instance.
    pub(super) fn retain(&mut self, keeps: impl Fn(u32) -> bool) {
        self.disputes.retain(|p, _| keeps(*p));
        self.left.retain(|p, _| keeps(*p));
    }

    pub(super) fn is_left(&self, partition: u32) -> bool {
        self.left.contains_key(&partition)
    }

    pub(super) fn leaves_any(&self) -> bool {
        !self.left.is_empty()
    }

    /// Returns the partitions whose conflict outlasted the grace period, with the other instance.
    pub(super) fn open(&self) -> impl Iterator<Item = (u32, InstanceId)> {
        let kept = self.disputes.iter().filter(|(_, d)| d.kept);
        let kept = kept.map(|(p, d)| (*p, d.rival));
        kept.chain(self.left.iter().map(|(p, rival)| (*p, *rival)))
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};
    use crate::clock;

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
        type Case<'a> = (&'a str, InstanceId, &'a [(u64, bool, Verdict)]);
        let [low, me, high] = ids();
        let cases: &[Case<'_>] = &[
            (
                "yields once to a lower ID",
                low,
                &[
                    (0, true, Warn),
                    (30, true, Keep),
                    (59, true, Keep),
                    (60, true, StandDown),
                    (61, true, Keep),
                    (999, true, Keep),
                ],
            ),
            (
                "keeps the partition against a higher ID and reports it once",
                high,
                &[
                    (0, true, Warn),
                    (50, true, Keep),
                    (70, true, Hold),
                    (71, true, Keep),
                    (500, true, Keep),
                    (540, true, Keep),
                    (560, true, Keep),
                    (580, true, Keep),
                ],
            ),
            (
                "a write by a dead instance is stale",
                low,
                &[(0, false, Stale), (1, false, Keep), (99, false, Keep)],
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
                    (120, true, Keep),
                    (121, true, StandDown),
                ],
            ),
        ];
        for (what, rival, seen) in cases {
            let (mut contest, start) = (Contest::new(me, GRACE), clock::now());
            for (at, present, verdict) in *seen {
                let now = start + Duration::from_secs(*at);
                let said = contest.met(3, *rival, *present, now);
                assert_eq!(said, *verdict, "{what}, at {at}");
            }
        }
    }

    #[test]
    fn zero_grace_resolves_each_partition_immediately() {
        let [low, me, high] = ids();
        let (mut contest, now) = (Contest::new(me, Duration::ZERO), clock::now());
        assert_eq!(contest.met(0, low, true, now), StandDown);
        assert_eq!(contest.met(1, high, true, now), Hold);
        assert_eq!(contest.met(1, low, false, now), Stale);
        assert_eq!(contest.met(1, low, true, now), StandDown);
        assert_eq!(contest.met(2, high, true, now), Hold);
        assert_eq!(
            contest.met(2, low, true, now),
            StandDown,
            "a second writer appears"
        );
        assert!(contest.is_left(0) && contest.is_left(1) && !contest.is_left(3));
        let open: Vec<_> = contest.open().collect();
        assert_eq!(open, [(0, low), (1, low), (2, low)]);
        contest.retain(|p| p == 1);
        assert_eq!(contest.open().collect::<Vec<_>>(), [(1, low)]);
    }

    #[test]
    fn yielded_partition_resumes_up_to_recovery_limit() {
        let [low, me, _] = ids();
        let (mut contest, now) = (Contest::new(me, Duration::ZERO), clock::now());
        for _ in 0..RECOVERIES {
            for p in [4, 5] {
                assert_eq!(contest.met(p, low, true, now), StandDown);
            }
            let waits = [(4, low, Return::Wait), (5, low, Return::Wait)];
            assert_eq!(contest.recheck(|_| true), waits);
            let back = [(4, low, Return::Back), (5, low, Return::Back)];
            assert_eq!(contest.recheck(|id| id != low), back);
            assert!(!contest.leaves_any() && contest.recheck(|_| false).is_empty());
        }
        assert_eq!(contest.met(4, low, true, now), StandDown);
        assert_eq!(contest.recheck(|_| true), [(4, low, Return::Wait)]);
        assert_eq!(contest.recheck(|_| false), [(4, low, Return::Never)]);
        assert!(contest.is_left(4), "the partition must stay yielded");
    }

    #[test]
    fn only_other_instances_count_as_conflicts() {
        let [low, me, _] = ids();
        let rivals = Rivals::new(me);
        for harmless in [
            String::new(),
            "5-0".into(),
            "garbage".into(),
            format!("5-0|{me}"),
            "5-0|who knows".into(),
            format!("no id|{low}"),
            format!("5-0|{}", InstanceId::ADMIN),
        ] {
            rivals.saw(1, harmless.as_bytes());
            assert!(!rivals.any(), "{harmless}");
        }
        rivals.saw(2, format!("5-0|{low}").as_bytes());
        rivals.saw(2, format!("7-0|{me}").as_bytes());
        assert_eq!(rivals.take(), BTreeMap::from([(2, low)]));
        assert!(!rivals.any());
    }
}
