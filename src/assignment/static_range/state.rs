//! The state machine of static assignment. Pure logic, with no I/O or clock access.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use crate::{assignment::ownership::OwnerEntries, wire::LeaseHolder};

/// The partitions an instance holds between heartbeats.
#[derive(Debug, Default)]
pub(super) struct StaticState {
    /// The partition count at the last step.
    known: u32,
    held: BTreeSet<u32>,
    /// Held partitions to release once their lane has exited.
    releasing: BTreeSet<u32>,
    /// The partitions written by the last successful heartbeat.
    written: BTreeSet<u32>,
}

/// The assignment changes to apply before a heartbeat.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct StaticChanges {
    /// Partitions to start a lane for.
    pub(super) assigned: Vec<u32>,
    /// Partitions to commit and release, because they now belong to another instance.
    pub(super) revoked: Vec<u32>,
}

/// Problems detected by a heartbeat.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct HeartbeatFindings {
    /// Partitions without an owner.
    pub(super) unowned: Vec<u32>,
    /// Held partitions that another instance also holds.
    pub(super) contested: Vec<(u32, LeaseHolder)>,
}

impl StaticState {
    /// Updates the held partitions to match `range`, except for the `yielded` ones.
    ///
    /// New partitions are taken immediately. A partition that moves here because the topic grew is
    /// taken only once `owners` shows that the previous owner has released it.
    pub(super) fn step(
        &mut self,
        range: Range<u32>,
        partitions: u32,
        owners: &BTreeMap<u32, LeaseHolder>,
        me: &LeaseHolder,
        yielded: impl Fn(u32) -> bool,
    ) -> StaticChanges {
        let kept = self.held.difference(&self.releasing);
        let revoked: Vec<u32> = kept.copied().filter(|p| !range.contains(p)).collect();
        self.releasing.extend(&revoked);
        let known = std::mem::replace(&mut self.known, partitions);
        let is_free = |p: u32| known == partitions && owners.get(&p).is_none_or(|o| o == me);
        let assigned: Vec<u32> = range
            .filter(|p| !self.held.contains(p) && !yielded(*p) && (*p >= known || is_free(*p)))
            .collect();
        self.held.extend(&assigned);
        StaticChanges { assigned, revoked }
    }

    /// Compares the ownership hash from before and after a heartbeat.
    ///
    /// An entry with our instance ID from another run is expected on the first write: a previous
    /// process left it. If it replaces our own entry, that process is still running.
    pub(super) fn on_heartbeat(
        &mut self,
        before: &OwnerEntries,
        after: &OwnerEntries,
        me: &LeaseHolder,
        partitions: u32,
    ) -> HeartbeatFindings {
        let conflicting = |p: u32, entries: &OwnerEntries| {
            let owner = entries.owners.get(&p).filter(|owner| *owner != me)?;
            let predecessor = owner.instance() == me.instance() && !self.written.contains(&p);
            (!predecessor).then(|| owner.clone())
        };
        let contested = self.held.iter().filter_map(|p| {
            let conflicting = conflicting(*p, before).or_else(|| conflicting(*p, after))?;
            Some((*p, conflicting))
        });
        let findings = HeartbeatFindings {
            contested: contested.collect(),
            unowned: (0..partitions)
                .filter(|p| !after.owners.contains_key(p))
                .collect(),
        };
        self.written.clone_from(&self.held);
        findings
    }

    /// Call this after reconnecting, because a failover can restore the entries of a previous process.
    pub(super) fn forget_writes(&mut self) {
        self.written.clear();
    }

    pub(super) fn held(&self) -> &BTreeSet<u32> {
        &self.held
    }

    /// Returns `true` if the partition is held and not being released.
    pub(super) fn keeps(&self, partition: u32) -> bool {
        self.held.contains(&partition) && !self.releasing.contains(&partition)
    }

    pub(super) fn is_releasing(&self, partition: u32) -> bool {
        self.releasing.contains(&partition)
    }

    /// Marks a held partition for release.
    pub(super) fn begin_release(&mut self, partition: u32) {
        if self.held.contains(&partition) {
            self.releasing.insert(partition);
        }
    }

    pub(super) fn mark_released(&mut self, partition: u32) {
        self.held.remove(&partition);
        self.releasing.remove(&partition);
        self.written.remove(&partition);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::InstanceId;

    fn token(pod: &str) -> LeaseHolder {
        LeaseHolder::new(InstanceId::derive(pod), pod)
    }

    fn entries(owners: &[(u32, &LeaseHolder)]) -> OwnerEntries {
        OwnerEntries {
            owners: owners.iter().map(|(p, c)| (*p, (*c).clone())).collect(),
            members: owners.iter().map(|(_, c)| (*c).clone()).collect(),
        }
    }

    fn step(
        h: &mut StaticState,
        range: Range<u32>,
        n: u32,
        owners: &OwnerEntries,
        me: &LeaseHolder,
    ) -> StaticChanges {
        h.step(range, n, &owners.owners, me, |_| false)
    }

    #[test]
    fn initial_assignment_ignores_existing_owners() {
        let (me, other) = (token("svc-0"), token("svc-1"));
        let mut h = StaticState::default();
        let theirs = entries(&[(0, &other), (1, &other)]);
        let first = step(&mut h, 0..2, 4, &theirs, &me);
        assert_eq!((first.assigned, first.revoked), (vec![0, 1], vec![]));
        let next = step(&mut h, 0..2, 4, &theirs, &me);
        assert_eq!((next.assigned, next.revoked), (vec![], vec![]));
    }

    #[test]
    fn moved_partition_is_taken_only_after_release() {
        let (a, b) = (token("svc-0"), token("svc-1"));
        let (mut of_a, mut of_b) = (StaticState::default(), StaticState::default());
        let none = OwnerEntries::default();
        step(&mut of_a, 0..2, 4, &none, &a);
        step(&mut of_b, 2..4, 4, &none, &b);
        let seen = entries(&[(0, &a), (1, &a), (2, &b), (3, &b)]);

        // With six partitions, partition 2 moves to the first instance.
        let step_of_a = step(&mut of_a, 0..3, 6, &seen, &a);
        assert_eq!(
            step_of_a.assigned,
            Vec::<u32>::new(),
            "the previous owner still holds it"
        );
        let mut early = StaticState::default();
        step(&mut early, 0..2, 4, &none, &a);
        let unseen = step(&mut early, 0..3, 6, &none, &a);
        assert!(
            unseen.assigned.is_empty(),
            "owners seen before the growth are stale"
        );
        let step_of_b = step(&mut of_b, 3..6, 6, &seen, &b);
        assert_eq!(
            (step_of_b.assigned, step_of_b.revoked),
            (vec![4, 5], vec![2]),
            "new partitions are taken immediately"
        );
        assert!(of_b.is_releasing(2) && of_b.held().contains(&2));
        assert_eq!(
            step(&mut of_b, 3..6, 6, &seen, &b).revoked,
            Vec::<u32>::new(),
            "revoked only once"
        );
        of_b.mark_released(2);
        assert!(!of_b.held().contains(&2));
        let seen = entries(&[(0, &a), (1, &a), (3, &b)]);
        assert_eq!(step(&mut of_a, 0..3, 6, &seen, &a).assigned, [2]);
    }

    #[test]
    fn yielded_partition_is_retaken_when_other_owner_is_gone() {
        let (me, other) = (token("svc-0"), token("svc-1"));
        let mut h = StaticState::default();
        step(&mut h, 0..2, 2, &OwnerEntries::default(), &me);
        h.begin_release(1);
        h.begin_release(7);
        assert!(
            h.is_releasing(1) && !h.is_releasing(7),
            "only held partitions can be released"
        );
        h.mark_released(1);
        let theirs = entries(&[(0, &me), (1, &other)]);
        let yielded = h.step(0..2, 2, &theirs.owners, &me, |p| p == 1);
        assert!(yielded.assigned.is_empty());
        assert!(step(&mut h, 0..2, 2, &theirs, &me).assigned.is_empty());
        let gone = entries(&[(0, &me)]);
        assert_eq!(step(&mut h, 0..2, 2, &gone, &me).assigned, [1]);
    }

    #[test]
    fn detects_conflict_before_or_after_heartbeat() {
        // Name, owner before, owner after, whether we had written the entry, expected conflict.
        type Case<'a> = (
            &'a str,
            Option<&'a LeaseHolder>,
            Option<&'a LeaseHolder>,
            bool,
            Option<&'a LeaseHolder>,
        );
        let (me, other, old) = (token("svc-0"), token("svc-1"), token("svc-0"));
        let foreign = LeaseHolder::read(format!("{}|svc-0", me.instance()).as_bytes());
        let cases: &[Case<'_>] = &[
            ("first write", None, Some(&me), false, None),
            ("renewal", Some(&me), Some(&me), true, None),
            (
                "other instance before the write",
                Some(&other),
                Some(&me),
                false,
                Some(&other),
            ),
            (
                "other instance after the write",
                Some(&me),
                Some(&other),
                true,
                Some(&other),
            ),
            ("previous run", Some(&old), Some(&me), false, None),
            (
                "duplicate ID before the write",
                Some(&old),
                Some(&me),
                true,
                Some(&old),
            ),
            (
                "duplicate ID after the write",
                Some(&me),
                Some(&old),
                true,
                Some(&old),
            ),
            (
                "other implementation",
                Some(&foreign),
                Some(&me),
                true,
                Some(&foreign),
            ),
        ];
        for (description, before, after, written, conflicting) in cases {
            let mut h = StaticState::default();
            let at = |c: Option<&LeaseHolder>| {
                entries(&c.map(|c| (0, c)).into_iter().collect::<Vec<_>>())
            };
            step(&mut h, 0..1, 2, &OwnerEntries::default(), &me);
            if *written {
                h.on_heartbeat(&OwnerEntries::default(), &at(Some(&me)), &me, 2);
            }
            let found = h.on_heartbeat(&at(*before), &at(*after), &me, 2);
            let contested: Vec<_> = found.contested.iter().map(|(_, c)| c).collect();
            assert_eq!(
                contested,
                conflicting.iter().copied().collect::<Vec<_>>(),
                "{description}"
            );
            assert_eq!(found.unowned, [1]);
        }
    }
}
