//! Turns renewal results into lane starts and stops. Pure logic, with no I/O or clock access.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::{Duration, Instant},
};

use super::stamps::Stamp;
use crate::wire::LeaseHolder;

/// The ownership state returned by a renewal.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct RenewalView {
    /// Our partitions, including newly acquired ones.
    pub(super) held: BTreeSet<u32>,
    /// Held partitions that are planned for another member.
    pub(super) surplus: BTreeSet<u32>,
    /// The members with a heartbeat.
    pub(super) members: BTreeSet<LeaseHolder>,
    /// Whether the reply listed all members and processes, instead of only the owners.
    pub(super) lists_all: bool,
    /// Changes with the streamlane members, and with the number of foreign ones.
    pub(super) checksum: u64,
    pub(super) owners: BTreeMap<u32, LeaseHolder>,
    /// The names and values of the process fields.
    pub(super) processes: Vec<(String, LeaseHolder)>,
    /// The stamps of the listed members.
    pub(super) stamps: BTreeSet<Stamp>,
    /// The instance IDs of the silent members that this renewal has removed.
    pub(super) removed: Vec<String>,
    /// Our leases that had been deleted and were restored.
    pub(super) restored: BTreeSet<u32>,
    /// Whether our heartbeat had been deleted.
    pub(super) presence_gone: bool,
    /// No field of another member expires before this time has passed.
    pub(super) next_expiry: Option<Duration>,
    /// The `HLEN` of the ownership hash after the renewal.
    pub(super) length: u64,
    /// The server's clock.
    pub(super) now_ms: u64,
}

/// The actions that follow from a renewal.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct RebalanceActions {
    /// Partitions to start a lane for.
    pub(super) assigned: BTreeSet<u32>,
    /// Partitions lost unexpectedly. Their lanes must stop immediately.
    pub(super) lost: BTreeSet<u32>,
    /// Partitions to finish, commit and release.
    pub(super) revoked: BTreeSet<u32>,
    /// The delay until the next renewal.
    pub(super) next: Duration,
}

/// The renewal interval and lease lifetime.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseTiming {
    pub(super) renew: Duration,
    pub(super) ttl: Duration,
}

impl LeaseTiming {
    /// Returns the polling interval between renewals. Joins, exits and releases change the hash's
    /// [length](RenewalView::length) or its summary, which are cheap to poll.
    pub(super) fn poll_interval(self) -> Duration {
        POLL_INTERVAL.min(self.renew / 2)
    }
}

/// Without wake-ups, a handover takes two polls, and so about a second.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// After this many polling intervals, every member is assumed to have polled.
const SETTLE_POLLS: u32 = 4;

/// An adopted partition is kept for this many renewal intervals. The time doubles, up to a limit,
/// whenever its planned owner again fails to take it.
const ADOPTION_INTERVALS: u32 = 10;
const MAX_DOUBLINGS: u32 = 10;

/// How long an unassigned partition is left for a foreign member. `RedisEvents` acquires partitions only
/// when it renews, by default every 10 s.
const FOREIGN_OFFER: Duration = Duration::from_secs(15);

/// The renewal interval while any partition is unassigned. Its messages wait, but each renewal may be a survey.
const UNOWNED_INTERVAL: Duration = Duration::from_secs(1);

/// Added to an expiry time so that the field is gone at the next renewal.
const EXPIRY_MARGIN: Duration = Duration::from_millis(1);

/// The rebalancing state kept between renewals.
#[derive(Debug, Default)]
pub(super) struct Rebalancer {
    held: BTreeSet<u32>,
    /// Revoked partitions that are not released yet.
    releasing: BTreeSet<u32>,
    free_since: HashMap<u32, Instant>,
    /// Partitions adopted because their planned owner did not acquire them. They are kept until
    /// membership changes or it is time to offer them again.
    adopted: HashMap<u32, Adoption>,
    members: BTreeSet<LeaseHolder>,
    /// Other members' partitions at the last renewal.
    others: BTreeSet<u32>,
    deleted: Option<Deleted>,
}

/// A partition adopted because its planned owner did not acquire it.
#[derive(Debug)]
struct Adoption {
    /// `None` after it was released.
    since: Option<Instant>,
    /// How often it was released without another member acquiring it.
    failed_offers: u32,
}

impl Adoption {
    /// Returns `true` while the partition should be kept. The time grows exponentially to limit
    /// unassigned periods.
    fn is_active(&self, now: Instant, offer: Duration) -> bool {
        let time = ADOPTION_INTERVALS * offer * (1 << self.failed_offers.min(MAX_DOUBLINGS));
        self.since
            .is_some_and(|then| now.duration_since(then) < time)
    }
}

/// A detected deletion of leases. Other members may not have restored theirs yet.
#[derive(Debug)]
struct Deleted {
    at: Instant,
    /// Other members' leases that are not restored yet.
    missing: BTreeSet<u32>,
}

impl Rebalancer {
    pub(super) fn held(&self) -> &BTreeSet<u32> {
        &self.held
    }

    /// Returns the partitions to acquire and keep regardless of the plan: those that stayed free
    /// for the whole offer time, unless other members may be waiting after a deletion.
    pub(super) fn adoptable(&self, now: Instant, timing: LeaseTiming) -> BTreeSet<u32> {
        let since = |then: &Instant| now.duration_since(*then);
        let kept = self
            .adopted
            .iter()
            .filter(|(_, kept)| kept.is_active(now, self.offer_time(timing)))
            .map(|(p, _)| *p);

        let others_are_waiting = self
            .deleted
            .as_ref()
            .is_some_and(|d| since(&d.at) < timing.ttl + timing.renew);
        let overdue = self
            .free_since
            .iter()
            .filter(|(_, then)| !others_are_waiting && since(then) >= self.offer_time(timing))
            .map(|(p, _)| *p);
        kept.chain(overdue).collect()
    }

    pub(super) fn has_foreign_member(&self) -> bool {
        self.members.iter().any(LeaseHolder::is_foreign)
    }

    /// How long other members get to acquire an unassigned partition.
    fn offer_time(&self, timing: LeaseTiming) -> Duration {
        if !self.has_foreign_member() {
            return timing.renew;
        }
        timing.renew.max(FOREIGN_OFFER)
    }

    /// Returns `true` if free partitions may be acquired.
    ///
    /// After a deletion, a partition may look free while its owner is still processing it. Wait
    /// until all members have polled, and all known leases are restored or would have expired.
    pub(super) fn may_acquire(&self, now: Instant, timing: LeaseTiming) -> bool {
        self.deleted.as_ref().is_none_or(|deleted| {
            let since = now.duration_since(deleted.at);
            let settled =
                deleted.missing.is_empty() && since >= SETTLE_POLLS * timing.poll_interval();
            settled || since >= timing.ttl
        })
    }

    /// Applies a successful renewal.
    pub(super) fn on_renewed(
        &mut self,
        view: &RenewalView,
        partitions: u32,
        now: Instant,
        timing: LeaseTiming,
    ) -> RebalanceActions {
        self.track_deletion(view, now);
        self.update_adoptions(view, now, timing);
        self.members.clone_from(&view.members);

        let free: BTreeSet<u32> = (0..partitions)
            .filter(|p| !view.owners.contains_key(p))
            .collect();
        self.free_since.retain(|p, _| free.contains(p));
        for p in &free {
            self.free_since.entry(*p).or_insert(now);
        }

        let assigned = view.held.difference(&self.held).copied().collect();
        let lost: BTreeSet<u32> = self.held.difference(&view.held).copied().collect();
        self.releasing.retain(|p| view.held.contains(p));
        let revoked: BTreeSet<u32> = view.surplus.difference(&self.releasing).copied().collect();
        self.releasing.extend(&revoked);
        self.held.clone_from(&view.held);

        let mut next = timing.renew;
        if !free.is_empty() {
            next = next.min(UNOWNED_INTERVAL);
        }
        if let Some(expiry) = view.next_expiry {
            next = next.min(expiry + EXPIRY_MARGIN);
        }

        RebalanceActions {
            assigned,
            lost,
            revoked,
            next,
        }
    }

    /// Detects deleted leases, and tracks those that other members have not restored yet.
    fn track_deletion(&mut self, view: &RenewalView, now: Instant) {
        if view.presence_gone || !view.restored.is_empty() {
            let mut missing = std::mem::take(&mut self.others);
            if let Some(earlier) = self.deleted.take() {
                missing.extend(earlier.missing);
            }
            self.deleted = Some(Deleted { at: now, missing });
        }

        if let Some(deleted) = &mut self.deleted {
            deleted.missing.retain(|p| !view.owners.contains_key(p));
        }

        let others = view.owners.keys().filter(|p| !view.held.contains(p));
        self.others = others.copied().collect();
    }

    /// Records adopted and released partitions. A change of the members ends all adoptions.
    fn update_adoptions(&mut self, view: &RenewalView, now: Instant, timing: LeaseTiming) {
        if self.members != view.members {
            self.adopted.clear();
            return;
        }

        let adoptable = self.adoptable(now, timing);
        self.adopted.retain(|p, adoption| {
            if view.held.contains(p) {
                return true;
            }
            adoption.since = None;
            !view.owners.contains_key(p) // Otherwise another member acquired it.
        });

        for p in adoptable.intersection(&view.held) {
            if self.held.contains(p) {
                continue;
            }
            let failed_offers = self.adopted.get(p).map_or(0, |kept| kept.failed_offers + 1);
            let adoption = Adoption {
                since: Some(now),
                failed_offers,
            };
            self.adopted.insert(*p, adoption);
        }
    }

    /// Marks a partition for release for a local reason, such as a stalled handler.
    pub(super) fn begin_release(&mut self, partition: u32) {
        if self.held.contains(&partition) {
            self.releasing.insert(partition);
        }
    }

    pub(super) fn is_releasing(&self, partition: u32) -> bool {
        self.releasing.contains(&partition)
    }

    /// Records released partitions. Call only on the renewal thread, between renewals.
    pub(super) fn mark_released(&mut self, partitions: &BTreeSet<u32>) {
        for p in partitions {
            self.held.remove(p);
            self.releasing.remove(p);
            if let Some(kept) = self.adopted.get_mut(p) {
                kept.since = None;
            }
        }
    }

    /// Clears all state and returns the partitions that were held.
    pub(super) fn clear(&mut self) -> BTreeSet<u32> {
        std::mem::take(self).held
    }

    /// Returns the delay after a failed renewal.
    pub(super) fn retry_delay(timing: LeaseTiming) -> Duration {
        UNOWNED_INTERVAL.min(timing.renew)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_set, prelude::*};

    use super::*;
    use crate::base::clock;

    const RENEW: Duration = Duration::from_secs(10);
    const TIMING: LeaseTiming = LeaseTiming {
        renew: RENEW,
        ttl: Duration::from_secs(30),
    };

    fn set(numbers: &[u32]) -> BTreeSet<u32> {
        numbers.iter().copied().collect()
    }

    fn member(name: &str) -> LeaseHolder {
        LeaseHolder::read(format!("{name}#0badcafe").as_bytes())
    }

    /// Builds a renewal result from our partitions, another member's partitions and the live
    /// members.
    fn view(held: &[u32], others: &[u32], members: &[&str]) -> RenewalView {
        let owned = |who, partitions: &[u32]| -> Vec<_> {
            partitions.iter().map(|p| (*p, member(who))).collect()
        };
        RenewalView {
            held: set(held),
            owners: [owned("me", held), owned("other", others)]
                .into_iter()
                .flatten()
                .collect(),
            members: members.iter().map(|m| member(m)).collect(),
            ..RenewalView::default()
        }
    }

    fn step(assigned: &[u32], lost: &[u32], revoked: &[u32], next: Duration) -> RebalanceActions {
        RebalanceActions {
            assigned: set(assigned),
            lost: set(lost),
            revoked: set(revoked),
            next,
        }
    }

    /// Each step holds the time in seconds, the renewal result and the expected actions.
    #[test]
    fn renewals_start_and_stop_lanes() {
        let start = clock::now();
        let mut rebalancer = Rebalancer::default();
        let second = Duration::from_secs(1);
        let mut surplus = view(&[0, 1, 2, 3], &[], &["me", "other"]);
        surplus.surplus = set(&[2, 3]);

        let mut less = view(&[0, 1, 3], &[2], &["me", "other"]);
        less.surplus = set(&[1, 3]);
        let mut dying = view(&[0], &[1, 2, 3], &["me", "other"]);
        dying.next_expiry = Some(Duration::from_millis(2300));

        let steps: [(u64, RenewalView, RebalanceActions); 7] = [
            (
                0,
                view(&[0, 1], &[], &["me"]),
                step(&[0, 1], &[], &[], second),
            ),
            (
                1,
                view(&[0, 1, 2, 3], &[], &["me"]),
                step(&[2, 3], &[], &[], RENEW),
            ),
            (2, surplus.clone(), step(&[], &[], &[2, 3], RENEW)),
            // Partitions are revoked only once.
            (3, surplus, step(&[], &[], &[], RENEW)),
            // Partition 2 is lost before its lane exits, and partition 1 is revoked.
            (4, less, step(&[], &[2], &[1], RENEW)),
            // The other member's leases are about to expire.
            (
                5,
                dying,
                step(&[], &[1, 3], &[], Duration::from_millis(2301)),
            ),
            (
                6,
                view(&[], &[0, 1, 2, 3], &["other"]),
                step(&[], &[0], &[], RENEW),
            ),
        ];
        for (at, view, step) in steps {
            let now = start + Duration::from_secs(at);
            assert_eq!(
                rebalancer.on_renewed(&view, 4, now, TIMING),
                step,
                "at {at} s"
            );
            assert_eq!(rebalancer.held(), &view.held, "at {at} s");
        }
    }

    #[test]
    fn released_partition_can_be_reacquired_and_revoked_again() {
        let now = clock::now();
        let mut rebalancer = Rebalancer::default();
        let mut too_much = view(&[0, 1], &[], &["me", "other"]);
        too_much.surplus = set(&[1]);
        assert_eq!(
            rebalancer.on_renewed(&too_much, 2, now, TIMING).revoked,
            set(&[1])
        );

        rebalancer.mark_released(&set(&[1]));
        assert_eq!(
            rebalancer.held(),
            &set(&[0]),
            "a released partition is no longer held"
        );
        let step = rebalancer.on_renewed(&too_much, 2, now, TIMING);
        assert_eq!(
            (step.assigned, step.lost, step.revoked),
            (set(&[1]), set(&[]), set(&[1]))
        );
    }

    #[test]
    fn offers_outlast_the_renewal_interval_of_a_foreign_member() {
        let second = Duration::from_secs(1);
        let timing = LeaseTiming {
            renew: second,
            ttl: 3 * second,
        };
        let start = clock::now();
        let mut rebalancer = Rebalancer::default();
        let mut view = view(&[0], &[], &["me"]);
        view.members.insert(LeaseHolder::read(b"foreign"));
        rebalancer.on_renewed(&view, 2, start, timing);
        let adoptable = [14, 15].map(|n| rebalancer.adoptable(start + n * second, timing));
        assert_eq!(adoptable, [set(&[]), set(&[1])]);
    }

    #[test]
    fn expiry_clears_all_state() {
        let now = clock::now();
        let mut rebalancer = Rebalancer::default();
        let half = view(&[0, 1], &[], &["me"]);
        rebalancer.on_renewed(&half, 4, now, TIMING);
        assert_eq!(rebalancer.clear(), set(&[0, 1]));
        assert_eq!(rebalancer.clear(), set(&[]));
        let later = now + RENEW;
        assert_eq!(
            rebalancer.adoptable(later, TIMING),
            set(&[]),
            "the time a partition was free must restart"
        );
        assert_eq!(
            rebalancer.on_renewed(&half, 4, later, TIMING).assigned,
            set(&[0, 1])
        );
    }

    #[test]
    fn free_partition_is_adopted_until_membership_changes() {
        let now = clock::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        let mut rebalancer = Rebalancer::default();
        rebalancer.on_renewed(&view(&[0], &[1], &["me", "other"]), 4, now, TIMING);
        assert_eq!(rebalancer.adoptable(at(9), TIMING), set(&[]));

        // Partition 2 was briefly owned, so its timer restarts.
        rebalancer.on_renewed(&view(&[0], &[1, 2], &["me", "other"]), 4, at(9), TIMING);
        assert_eq!(rebalancer.adoptable(at(10), TIMING), set(&[3]));

        rebalancer.on_renewed(&view(&[0, 3], &[1], &["me", "other"]), 4, at(10), TIMING);
        assert_eq!(rebalancer.adoptable(at(19), TIMING), set(&[3]));
        assert_eq!(rebalancer.adoptable(at(20), TIMING), set(&[2, 3]));

        rebalancer.on_renewed(&view(&[0, 3], &[1, 2], &["me", "other"]), 4, at(20), TIMING);
        assert_eq!(rebalancer.adoptable(at(99), TIMING), set(&[3]));

        // The same number of members, but a different set.
        rebalancer.on_renewed(&view(&[0, 3], &[1, 2], &["me", "third"]), 4, at(99), TIMING);
        assert_eq!(rebalancer.adoptable(at(199), TIMING), set(&[]));
    }

    #[test]
    fn acquisition_is_delayed_after_leases_are_deleted() {
        let now = clock::now();
        let at = |ms| now + Duration::from_millis(ms);
        let deleted = || {
            let mut rebalancer = Rebalancer::default();
            rebalancer.on_renewed(&view(&[0], &[1], &["me", "other"]), 3, now, TIMING);
            let mut gone = view(&[0], &[], &["me"]);
            gone.restored = set(&[0]);
            gone.presence_gone = true;

            let step = rebalancer.on_renewed(&gone, 3, now, TIMING);
            assert_eq!(
                (step.assigned, step.lost),
                (set(&[]), set(&[])),
                "the lane must keep running"
            );
            rebalancer
        };

        let mut back = deleted();
        back.on_renewed(&view(&[0], &[1], &["me", "other"]), 3, at(500), TIMING);
        for (ms, may) in [(500, false), (1999, false), (2000, true)] {
            assert_eq!(
                back.may_acquire(at(ms), TIMING),
                may,
                "all leases restored, {ms} ms"
            );
        }

        let missing = deleted();
        for (ms, may) in [(2000, false), (29_999, false), (30_000, true)] {
            assert_eq!(
                missing.may_acquire(at(ms), TIMING),
                may,
                "lease 1 missing, {ms} ms"
            );
        }

        for (ms, adoptable) in [(39_999, set(&[])), (40_000, set(&[1, 2]))] {
            assert_eq!(missing.adoptable(at(ms), TIMING), adoptable, "{ms} ms");
        }

        // A second deletion restarts the delay.
        let mut again = deleted();
        let mut gone = view(&[0], &[], &["me"]);
        gone.restored = set(&[0]);
        again.on_renewed(&gone, 3, at(20_000), TIMING);
        assert!(!again.may_acquire(at(49_999), TIMING) && again.may_acquire(at(50_000), TIMING));
    }

    #[test]
    fn partition_above_fair_share_is_released_again_after_ten_renewal_intervals() {
        let now = clock::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        let mut rebalancer = Rebalancer::default();
        rebalancer.on_renewed(&view(&[0], &[], &["me", "other"]), 2, now, TIMING);
        rebalancer.on_renewed(&view(&[0, 1], &[], &["me", "other"]), 2, at(10), TIMING);
        assert_eq!(rebalancer.adoptable(at(109), TIMING), set(&[1]));
        assert_eq!(rebalancer.adoptable(at(110), TIMING), set(&[]));
    }

    #[test]
    fn adoption_time_doubles_until_membership_changes() {
        let now = clock::now();
        let mut rebalancer = Rebalancer::default();
        let mut unassigned = 0;
        let mut held = vec![0, 1];
        let members = |n| if n < 1000 { "other" } else { "third" };
        for n in 0..1012 {
            let at = now + n * RENEW;
            let live = ["me", members(n)];
            rebalancer.on_renewed(&view(&held, &[], &live), 2, at, TIMING);
            // Partition 1 is planned for the other member, which never acquires it.
            held = vec![0];
            held.extend(rebalancer.adoptable(at + RENEW, TIMING));
            unassigned += u32::from(held.len() == 1);
        }

        assert!((8..=10).contains(&unassigned), "{unassigned} times of 1012");
        assert_eq!(
            held,
            [0],
            "a membership change resets the time to ten intervals"
        );
    }

    #[test]
    fn renewal_delay_shrinks_but_never_exceeds_interval() {
        let now = clock::now();
        let ms = Duration::from_millis;
        for (free, next_expiry, renew, next) in [
            (false, None, 10_000, 10_000),
            (false, Some(20_000), 10_000, 10_000),
            (false, Some(0), 10_000, 1),
            (true, None, 10_000, 1000),
            (true, Some(20_000), 10_000, 1000),
            (true, Some(10), 10_000, 11),
            (true, None, 100, 100),
            (false, Some(150), 100, 100),
        ] {
            let mut view = view(&[0], if free { &[] } else { &[1] }, &["me"]);
            view.next_expiry = next_expiry.map(ms);
            let timing = LeaseTiming {
                renew: ms(renew),
                ttl: 3 * ms(renew),
            };
            let step = Rebalancer::default().on_renewed(&view, 2, now, timing);
            assert_eq!(step.next, ms(next), "{free} {next_expiry:?} {renew}");
            assert_eq!(Rebalancer::retry_delay(timing), ms(renew.min(1000)));
        }
    }

    #[derive(Clone, Debug)]
    enum Event {
        Renewed {
            held: BTreeSet<u32>,
            surplus: BTreeSet<u32>,
            others: BTreeSet<u32>,
            members: u8,
        },
        Released(BTreeSet<u32>),
        Ended,
    }

    fn events() -> impl Strategy<Value = Vec<(u64, Event)>> {
        let some = || btree_set(0u32..8, 0..8);
        let event = prop_oneof![
            6 => (some(), some(), some(), 0u8..3)
                .prop_map(|(held, surplus, others, members)| Event::Renewed { held, surplus, others, members }),
            2 => some().prop_map(Event::Released),
            1 => Just(Event::Ended),
        ];
        prop::collection::vec((0u64..8, event), 1..40)
    }

    proptest! {
        #[test]
        fn each_lane_is_started_revoked_and_stopped_once(events in events()) {
            let mut now = clock::now();
            let mut rebalancer = Rebalancer::default();
            // The running lanes, and whether each was revoked.
            let mut lanes: BTreeMap<u32, bool> = BTreeMap::new();
            let mut free_for: BTreeMap<u32, u64> = (0..8).map(|p| (p, 0)).collect();
            for (seconds, event) in events {
                now += Duration::from_secs(seconds);
                for age in free_for.values_mut() {
                    *age += seconds;
                }

                match event {
                    Event::Renewed { held, surplus, others, members } => {
                        let others: Vec<u32> = others.difference(&held).copied().collect();
                        let held: Vec<u32> = held.into_iter().collect();
                        let members = ["a", "b", "c"][usize::from(members)];
                        let mut view = view(&held, &others, &[members]);
                        view.surplus = surplus.intersection(&view.held).copied().collect();

                        let may_hold: BTreeSet<u32> = rebalancer.adoptable(now, TIMING);
                        let step = rebalancer.on_renewed(&view, 8, now, TIMING);
                        for p in step.assigned {
                            prop_assert!(lanes.insert(p, false).is_none(), "{p} was started twice");
                        }
                        for p in step.lost {
                            prop_assert!(lanes.remove(&p).is_some(), "partition {p} was lost without a lane");
                        }
                        for p in step.revoked {
                            prop_assert_eq!(lanes.insert(p, true), Some(false));
                        }

                        let revoking: BTreeSet<u32> = lanes.keys().copied().filter(|p| lanes[p]).collect();
                        prop_assert!(revoking.is_superset(&view.surplus));
                        prop_assert!(step.next <= RENEW);

                        free_for.retain(|p, _| !view.owners.contains_key(p));
                        for p in (0..8).filter(|p| !view.owners.contains_key(p)) {
                            free_for.entry(p).or_insert(0);
                        }

                        let kept = rebalancer.adoptable(now, TIMING);
                        let kept: BTreeSet<u32> = kept.intersection(&view.held).copied().collect();
                        prop_assert!(kept.is_subset(&may_hold), "{kept:?} of {may_hold:?}");
                        let free = |p: &u32| !view.owners.contains_key(p);
                        prop_assert!(rebalancer.adopted.keys().all(|p| view.held.contains(p) || free(p)));
                    }
                    Event::Released(some) => {
                        let ended = some.iter().filter(|p| lanes.get(p) == Some(&true)).copied().collect();
                        rebalancer.mark_released(&ended);
                        lanes.retain(|p, _| !ended.contains(p));
                    }
                    Event::Ended => {
                        let held: Vec<u32> = rebalancer.clear().into_iter().collect();
                        prop_assert_eq!(held, lanes.keys().copied().collect::<Vec<_>>());
                        lanes.clear();
                        free_for.clear();
                    }
                }

                let held: Vec<u32> = rebalancer.held().iter().copied().collect();
                prop_assert_eq!(held, lanes.keys().copied().collect::<Vec<_>>());
                for p in rebalancer.adoptable(now, TIMING) {
                    let free = free_for.get(&p).is_some_and(|age| *age >= RENEW.as_secs());
                    prop_assert!(free || rebalancer.adopted.contains_key(&p), "partition {p} was adopted too early");
                }
            }
        }
    }
}
