//! Invariants checked after each step and after convergence.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    plan::{FOREIGN_FULL, rank},
    world::{DUMP, Field, MemberProfile, N, SLACK, TIMING, World},
};
use crate::{
    consumer::leases::rebalance::RenewalView,
    wire::{LeaseHolder, STAMP, SUMMARY},
};

impl World {
    /// Asserts that the server's values and expiries match the model.
    pub(super) fn compare(&mut self) {
        let dump = self.run(DUMP, &[self.mode()]);
        let mut server = BTreeMap::new();
        for field in dump.items() {
            let [name, value, left] = field.items() else {
                panic!("{field:?}");
            };
            let left = left.text().parse::<i64>().ok();
            server.insert(name.text(), (value.text(), left));
        }
        server.remove(SUMMARY);

        let values = |(name, field): (&String, &Field)| (name.clone(), field.value.clone());
        let model: BTreeMap<_, _> = self.fields.iter().map(values).collect();
        let found: BTreeMap<_, _> = server
            .iter()
            .map(|(name, (value, _))| (name.clone(), value.clone()))
            .collect();
        assert_eq!(found, model);

        for (name, (_, left)) in &server {
            let end = self.fields[name].expiry;
            assert_eq!(
                left.is_some(),
                end.is_some(),
                "only one of server and model has an expiry for {name}"
            );

            if let (Some(left), Some(end)) = (left, end) {
                let ahead = end.saturating_duration_since(self.now).as_millis() as i64;
                let ago = self.now.saturating_duration_since(end).as_millis() as i64;
                let off = (left - (ahead - ago)).unsigned_abs();
                let slack = SLACK.as_millis() as u64;
                assert!(off < slack, "the expiry of {name} is off by {off} ms");
            }
        }
    }

    pub(super) fn compare_view(&self, view: &RenewalView, me: &str, has_surveyed: bool) {
        for p in 0..N {
            assert_eq!(view.owners.get(&p).map(LeaseHolder::as_str), self.owner(p));
        }

        let present = self.present_members();
        let members: BTreeSet<&str> = view.members.iter().map(LeaseHolder::as_str).collect();
        assert_eq!(members, present);
        assert_eq!(
            view.length,
            self.fields.len() as u64 + 1,
            "with the summary"
        );

        let instance = LeaseHolder::read(me.as_bytes()).instance();
        let own = ["takes:", STAMP].map(|prefix| format!("{prefix}{instance}"));
        let others = self
            .fields
            .iter()
            .filter(|(name, f)| f.value != me && !own.contains(name) && *name != FOREIGN_FULL);
        let end = others.filter_map(|(_, field)| field.expiry).min();
        let expected = end.map_or(TIMING.ttl, |end| end.duration_since(self.now));
        let left = view.next_expiry.unwrap();
        assert!(left <= expected, "{left:?}");
        assert!(!has_surveyed || left + SLACK >= expected, "{left:?}");
    }

    /// Asserts that the fence allows calls only in partitions that a member owns, unless a lease was deleted externally.
    pub(super) fn assert_one_holder(&mut self) {
        let mut settled: BTreeSet<u32> = (0..N).collect();
        for m in &self.members {
            for p in m.valid(self.now) {
                let owner = self.owner(p);
                if owner != Some(m.token.as_str()) {
                    settled.remove(&p);
                    assert!(
                        self.tampered.contains(&p),
                        "partition {p} is owned by {owner:?}, but {m:?} believes it holds \
                         the lease"
                    );
                }
            }
        }
        self.tampered.retain(|p| !settled.contains(p));
    }

    /// Runs renewals without faults until all stale fields have expired.
    pub(super) fn converge(&mut self) {
        for _ in 0..25 {
            for i in self.alive() {
                self.renew(i);
                self.release(i, false);
            }
            self.wait(30);
        }
    }

    /// Asserts that the assignment is complete, stable, and balanced if all members are
    /// unrestricted.
    pub(super) fn assert_converged(&mut self) {
        let mut members: Vec<_> = self.members.iter().collect();
        members.sort_by_key(|m| rank(&self.hash, &m.token.presence()));
        let live = members.iter().filter(|m| m.alive && !m.superseded);
        let live: Vec<(&MemberProfile, BTreeSet<u32>)> = live
            .map(|m| (&m.profile, self.owned_by(m.token.as_str())))
            .collect();
        for p in (0..N).filter(|p| live.iter().all(|(_, owned)| !owned.contains(p))) {
            assert_eq!(
                self.owner(p),
                None,
                "partition {p} is owned by a dead member"
            );

            for (profile, owned) in &live {
                let full = owned.len() >= profile.max as usize;
                let takes = !profile.foreign && !full && !profile.excluded.contains(&p);
                assert!(
                    !takes,
                    "partition {p} is unassigned although a member has capacity: {live:?}"
                );
            }
        }

        for (profile, owned) in &live {
            assert!(owned.len() <= profile.max as usize && owned.is_disjoint(&profile.excluded));
        }

        if live
            .iter()
            .all(|(profile, _)| !profile.foreign && !profile.is_restricted())
        {
            let counts = live.iter().map(|(_, owned)| owned.len());
            assert!(counts.clone().rev().is_sorted(), "not by rank: {live:?}");

            let spread = counts.clone().max().unwrap() - counts.min().unwrap();
            assert!(spread <= 1, "{live:?}");
        }

        let owners = |w: &Self| {
            (0..N)
                .map(|p| w.owner(p).map(str::to_owned))
                .collect::<Vec<_>>()
        };
        let settled = owners(self);
        for _ in 0..2 {
            for i in self.alive() {
                self.renew(i);
            }
            assert_eq!(owners(self), settled, "the assignment must be stable");
        }
    }
}
