//! Turns renewal results into lane starts and stops. Pure logic, with no I/O or clock access.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use crate::wire::Claimant;

/// The ownership state returned by a renewal.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct View {
    /// Our partitions, including newly acquired ones.
    pub(super) held: BTreeSet<u32>,
    /// Held partitions that are planned for another member.
    pub(super) surplus: BTreeSet<u32>,
    /// The members with a heartbeat.
    pub(super) members: BTreeSet<Claimant>,
    pub(super) owners: BTreeMap<u32, Claimant>,
    /// Our leases that had been deleted and were restored.
    pub(super) restored: BTreeSet<u32>,
    /// Whether our heartbeat had been deleted.
    pub(super) presence_gone: bool,
    /// The time until another member's field next expires.
    pub(super) first_end: Option<Duration>,
    /// The `HLEN` of the ownership hash after the renewal.
    pub(super) length: u64,
    /// The server's clock.
    pub(super) now_ms: u64,
}

/// The actions that follow from a renewal.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Step {
    /// Partitions to start a lane for.
    pub(super) taken: BTreeSet<u32>,
    /// Partitions lost unexpectedly. Their lanes must stop immediately.
    pub(super) lost: BTreeSet<u32>,
    /// Partitions to finish, commit and release.
    pub(super) give_up: BTreeSet<u32>,
    /// The delay until the next renewal.
    pub(super) next: Duration,
}

/// The renewal interval and lease lifetime.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rhythm {
    pub(super) renew: Duration,
    pub(super) ttl: Duration,
}

impl Rhythm {
    /// Returns the polling interval between renewals. Joins, exits and releases change the hash's
    /// [length](View::length), which is cheap to poll.
    pub(super) fn look(self) -> Duration {
        LOOK.min(self.renew / 2)
    }
}

/// See [`Rhythm::look`].
const LOOK: Duration = Duration::from_millis(500);

/// After this many polling intervals, every member is assumed to have polled.
const LOOKS: u32 = 4;

/// An adopted partition is kept for this many renewal intervals. The time doubles, up to a limit,
/// whenever its planned owner again fails to take it.
const KEPT: u32 = 10;
const DOUBLINGS: u32 = 10;

/// How long an unassigned partition is left for a foreign member. `RedisEvents` claims partitions only
/// when it renews, by default every 10 s. The time doubles after each unaccepted offer, up to a limit.
const FOREIGN_OFFER: Duration = Duration::from_secs(15);
const MAX_OFFER_DOUBLINGS: u32 = 2;

/// The renewal interval while any partition is unassigned.
const UNOWNED: Duration = Duration::from_secs(1);

/// Added to an expiry time so that the field is gone at the next renewal.
const A_MOMENT: Duration = Duration::from_millis(1);

/// The rebalancing state kept between renewals.
#[derive(Debug, Default)]
pub(super) struct Share {
    held: BTreeSet<u32>,
    /// Revoked partitions that are not released yet.
    leaving: BTreeSet<u32>,
    free_since: BTreeMap<u32, Instant>,
    /// Partitions adopted because their planned owner did not acquire them. They are kept until
    /// membership changes or it is time to offer them again.
    beyond: BTreeMap<u32, Kept>,
    members: BTreeSet<Claimant>,
    /// Other members' partitions at the last renewal.
    others: BTreeSet<u32>,
    deleted: Option<Deleted>,
}

/// A partition adopted because its planned owner did not acquire it.
#[derive(Debug)]
struct Kept {
    /// `None` after it was released.
    since: Option<Instant>,
    /// How often it was released without another member acquiring it.
    vain: u32,
}

impl Kept {
    /// Returns `true` while the partition should be kept. The time grows exponentially to limit
    /// unassigned periods.
    fn lasts(&self, now: Instant, offer: Duration) -> bool {
        let time = KEPT * offer * (1 << self.vain.min(DOUBLINGS));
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

impl Share {
    pub(super) fn held(&self) -> &BTreeSet<u32> {
        &self.held
    }

    /// What may be claimed and kept whoever it is meant for: what was free for the whole offer time,
    /// unless others may be holding off.
    pub(super) fn beyond(&self, now: Instant, rhythm: Rhythm) -> BTreeSet<u32> {
        let since = |then: &Instant| now.duration_since(*then);
        let kept = self
            .beyond
            .iter()
            .filter(|(_, kept)| kept.lasts(now, self.offer_time(0, rhythm)))
            .map(|(p, _)| *p);
        let others_hold_off = self
            .deleted
            .as_ref()
            .is_some_and(|d| since(&d.at) < rhythm.ttl + rhythm.renew);
        let overdue = self
            .free_since
            .iter()
            .filter(|(p, then)| {
                let unaccepted = self.beyond.get(p).map_or(0, |kept| kept.vain + 1);
                !others_hold_off && since(then) >= self.offer_time(unaccepted, rhythm)
            })
            .map(|(p, _)| *p);
        kept.chain(overdue).collect()
    }

    /// How long other members get to claim an unassigned partition, after `unaccepted` earlier offers.
    fn offer_time(&self, unaccepted: u32, rhythm: Rhythm) -> Duration {
        if !self.members.iter().any(Claimant::is_foreign) {
            return rhythm.renew;
        }
        rhythm
            .renew
            .max(FOREIGN_OFFER * (1 << unaccepted.min(MAX_OFFER_DOUBLINGS)))
    }

    /// Returns `true` if free partitions may be acquired.
    ///
    /// After a deletion, a partition may look free while its owner is still processing it. Wait
    /// until all members have polled, and all known leases are restored or would have expired.
    pub(super) fn may_claim(&self, now: Instant, rhythm: Rhythm) -> bool {
        self.deleted.as_ref().is_none_or(|deleted| {
            let since = now.duration_since(deleted.at);
            let quiet = deleted.missing.is_empty() && since >= LOOKS * rhythm.look();
            quiet || since >= rhythm.ttl
        })
    }

    /// Applies a successful renewal.
    pub(super) fn renewed(
        &mut self,
        view: &View,
        partitions: u32,
        now: Instant,
        rhythm: Rhythm,
    ) -> Step {
        let owned = |p: &u32| view.owners.contains_key(p);
        if view.presence_gone || !view.restored.is_empty() {
            let mut missing = std::mem::take(&mut self.others);
            missing.extend(self.deleted.take().into_iter().flat_map(|d| d.missing));
            self.deleted = Some(Deleted { at: now, missing });
        }
        if let Some(deleted) = &mut self.deleted {
            deleted.missing.retain(|p| !owned(p));
        }
        let others = view.owners.keys().filter(|p| !view.held.contains(p));
        self.others = others.copied().collect();
        let beyond = self.beyond(now, rhythm);
        if self.members == view.members {
            self.beyond.retain(|p, kept| {
                kept.since.take_if(|_| !view.held.contains(p));
                view.held.contains(p) || !owned(p) // Otherwise another member acquired it.
            });
            let anew = beyond.intersection(&view.held);
            for p in anew.filter(|p| !self.held.contains(p)) {
                let vain = self.beyond.get(p).map_or(0, |kept| kept.vain + 1);
                let since = Some(now);
                self.beyond.insert(*p, Kept { since, vain });
            }
        } else {
            self.beyond.clear();
        }
        self.members.clone_from(&view.members);

        let free: BTreeSet<u32> = (0..partitions)
            .filter(|p| !view.owners.contains_key(p))
            .collect();
        self.free_since.retain(|p, _| free.contains(p));
        for p in &free {
            self.free_since.entry(*p).or_insert(now);
        }

        let taken = view.held.difference(&self.held).copied().collect();
        let lost: BTreeSet<u32> = self.held.difference(&view.held).copied().collect();
        self.leaving.retain(|p| view.held.contains(p));
        let give_up: BTreeSet<u32> = view.surplus.difference(&self.leaving).copied().collect();
        self.leaving.extend(&give_up);
        self.held.clone_from(&view.held);

        let unowned = (!free.is_empty()).then_some(UNOWNED);
        let end = view.first_end.map(|end| end + A_MOMENT);
        let next = [unowned, end].into_iter().flatten().min();
        Step {
            taken,
            lost,
            give_up,
            next: next.unwrap_or(rhythm.renew).min(rhythm.renew),
        }
    }

    /// Marks a partition for release for a local reason, such as a stalled handler.
    pub(super) fn leave(&mut self, partition: u32) {
        if self.held.contains(&partition) {
            self.leaving.insert(partition);
        }
    }

    pub(super) fn is_leaving(&self, partition: u32) -> bool {
        self.leaving.contains(&partition)
    }

    /// Records released partitions. Call only on the renewal thread, between renewals.
    pub(super) fn released(&mut self, partitions: &BTreeSet<u32>) {
        for p in partitions {
            self.held.remove(p);
            self.leaving.remove(p);
            if let Some(kept) = self.beyond.get_mut(p) {
                kept.since = None;
            }
        }
    }

    /// Clears all state and returns the partitions that were held.
    pub(super) fn ended(&mut self) -> BTreeSet<u32> {
        std::mem::take(self).held
    }

    /// Returns the delay after a failed renewal.
    pub(super) fn failed(rhythm: Rhythm) -> Duration {
        UNOWNED.min(rhythm.renew)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_set, prelude::*};

    use super::*;
    use crate::clock;

    const RENEW: Duration = Duration::from_secs(10);
    const RHYTHM: Rhythm = Rhythm {
        renew: RENEW,
        ttl: Duration::from_secs(30),
    };

    fn set(numbers: &[u32]) -> BTreeSet<u32> {
        numbers.iter().copied().collect()
    }

    fn member(name: &str) -> Claimant {
        Claimant::read(format!("{name}#0badcafe").as_bytes())
    }

    /// Builds a renewal result from our partitions, another member's partitions and the live
    /// members.
    fn view(held: &[u32], others: &[u32], members: &[&str]) -> View {
        let owned = |who, partitions: &[u32]| -> Vec<_> {
            partitions.iter().map(|p| (*p, member(who))).collect()
        };
        View {
            held: set(held),
            owners: [owned("me", held), owned("other", others)]
                .into_iter()
                .flatten()
                .collect(),
            members: members.iter().map(|m| member(m)).collect(),
            ..View::default()
        }
    }

    fn step(taken: &[u32], lost: &[u32], give_up: &[u32], next: Duration) -> Step {
        Step {
            taken: set(taken),
            lost: set(lost),
            give_up: set(give_up),
            next,
        }
    }

    /// Each step holds the time in seconds, the renewal result and the expected actions.
    #[test]
    fn renewals_start_and_stop_lanes() {
        let start = clock::now();
        let mut share = Share::default();
        let second = Duration::from_secs(1);
        let mut surplus = view(&[0, 1, 2, 3], &[], &["me", "other"]);
        surplus.surplus = set(&[2, 3]);
        let mut less = view(&[0, 1, 3], &[2], &["me", "other"]);
        less.surplus = set(&[1, 3]);
        let mut dying = view(&[0], &[1, 2, 3], &["me", "other"]);
        dying.first_end = Some(Duration::from_millis(2300));
        let story: [(u64, View, Step); 7] = [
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
        for (at, view, step) in story {
            let now = start + Duration::from_secs(at);
            assert_eq!(share.renewed(&view, 4, now, RHYTHM), step, "at {at} s");
            assert_eq!(share.held(), &view.held, "at {at} s");
        }
    }

    #[test]
    fn released_partition_can_be_reacquired_and_revoked_again() {
        let now = clock::now();
        let mut share = Share::default();
        let mut too_much = view(&[0, 1], &[], &["me", "other"]);
        too_much.surplus = set(&[1]);
        assert_eq!(share.renewed(&too_much, 2, now, RHYTHM).give_up, set(&[1]));
        share.released(&set(&[1]));
        assert_eq!(
            share.held(),
            &set(&[0]),
            "a released partition is no longer held"
        );
        let step = share.renewed(&too_much, 2, now, RHYTHM);
        assert_eq!(
            (step.taken, step.lost, step.give_up),
            (set(&[1]), set(&[]), set(&[1]))
        );
    }

    #[test]
    fn offers_outlast_the_renewal_interval_of_a_foreign_member() {
        let second = Duration::from_secs(1);
        let rhythm = Rhythm {
            renew: second,
            ttl: 3 * second,
        };
        let (start, mut share) = (clock::now(), Share::default());
        let is_offered: Vec<bool> = (0..1300)
            .map(|n| {
                let now = start + n * second;
                let held: Vec<u32> = share.beyond(now, rhythm).into_iter().chain([0]).collect();
                let mut view = view(&held, &[], &["me"]);
                view.members.insert(Claimant::read(b"foreign"));
                share.renewed(&view, 2, now, rhythm);
                held.len() == 1
            })
            .collect();
        let offers = is_offered.chunk_by(PartialEq::eq).filter(|run| run[0]);
        assert_eq!(
            offers.map(<[bool]>::len).collect::<Vec<_>>(),
            [15, 30, 60, 60]
        );
    }

    #[test]
    fn expiry_clears_all_state() {
        let now = clock::now();
        let mut share = Share::default();
        let half = view(&[0, 1], &[], &["me"]);
        share.renewed(&half, 4, now, RHYTHM);
        assert_eq!(share.ended(), set(&[0, 1]));
        assert_eq!(share.ended(), set(&[]));
        let later = now + RENEW;
        assert_eq!(
            share.beyond(later, RHYTHM),
            set(&[]),
            "the time a partition was free must restart"
        );
        assert_eq!(share.renewed(&half, 4, later, RHYTHM).taken, set(&[0, 1]));
    }

    #[test]
    fn free_partition_is_adopted_until_membership_changes() {
        let now = clock::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        let mut share = Share::default();
        share.renewed(&view(&[0], &[1], &["me", "other"]), 4, now, RHYTHM);
        assert_eq!(share.beyond(at(9), RHYTHM), set(&[]));
        // Partition 2 was briefly owned, so its timer restarts.
        share.renewed(&view(&[0], &[1, 2], &["me", "other"]), 4, at(9), RHYTHM);
        assert_eq!(share.beyond(at(10), RHYTHM), set(&[3]));
        share.renewed(&view(&[0, 3], &[1], &["me", "other"]), 4, at(10), RHYTHM);
        assert_eq!(share.beyond(at(19), RHYTHM), set(&[3]));
        assert_eq!(share.beyond(at(20), RHYTHM), set(&[2, 3]));
        share.renewed(&view(&[0, 3], &[1, 2], &["me", "other"]), 4, at(20), RHYTHM);
        assert_eq!(share.beyond(at(99), RHYTHM), set(&[3]));
        // The same number of members, but a different set.
        share.renewed(&view(&[0, 3], &[1, 2], &["me", "third"]), 4, at(99), RHYTHM);
        assert_eq!(share.beyond(at(199), RHYTHM), set(&[]));
    }

    #[test]
    fn acquisition_is_delayed_after_leases_are_deleted() {
        let now = clock::now();
        let at = |ms| now + Duration::from_millis(ms);
        let deleted = || {
            let mut share = Share::default();
            share.renewed(&view(&[0], &[1], &["me", "other"]), 3, now, RHYTHM);
            let mut gone = view(&[0], &[], &["me"]);
            gone.restored = set(&[0]);
            gone.presence_gone = true;
            let step = share.renewed(&gone, 3, now, RHYTHM);
            assert_eq!(
                (step.taken, step.lost),
                (set(&[]), set(&[])),
                "the lane must keep running"
            );
            share
        };
        let mut back = deleted();
        back.renewed(&view(&[0], &[1], &["me", "other"]), 3, at(500), RHYTHM);
        for (ms, may) in [(500, false), (1999, false), (2000, true)] {
            assert_eq!(
                back.may_claim(at(ms), RHYTHM),
                may,
                "all leases restored, {ms} ms"
            );
        }
        let missing = deleted();
        for (ms, may) in [(2000, false), (29_999, false), (30_000, true)] {
            assert_eq!(
                missing.may_claim(at(ms), RHYTHM),
                may,
                "lease 1 missing, {ms} ms"
            );
        }
        for (ms, beyond) in [(39_999, set(&[])), (40_000, set(&[1, 2]))] {
            assert_eq!(missing.beyond(at(ms), RHYTHM), beyond, "{ms} ms");
        }
        // A second deletion restarts the delay.
        let mut again = deleted();
        let mut gone = view(&[0], &[], &["me"]);
        gone.restored = set(&[0]);
        again.renewed(&gone, 3, at(20_000), RHYTHM);
        assert!(!again.may_claim(at(49_999), RHYTHM) && again.may_claim(at(50_000), RHYTHM));
    }

    #[test]
    fn adopted_partition_is_offered_again_after_ten_intervals() {
        let now = clock::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        let mut share = Share::default();
        share.renewed(&view(&[0], &[], &["me", "other"]), 2, now, RHYTHM);
        share.renewed(&view(&[0, 1], &[], &["me", "other"]), 2, at(10), RHYTHM);
        assert_eq!(share.beyond(at(109), RHYTHM), set(&[1]));
        assert_eq!(share.beyond(at(110), RHYTHM), set(&[]));
    }

    #[test]
    fn adoption_time_doubles_until_membership_changes() {
        let now = clock::now();
        let (mut share, mut of_nobody) = (Share::default(), 0);
        let mut held = vec![0, 1];
        let members = |n| if n < 1000 { "other" } else { "third" };
        for n in 0..1012 {
            let at = now + n * RENEW;
            let live = ["me", members(n)];
            share.renewed(&view(&held, &[], &live), 2, at, RHYTHM);
            // Partition 1 is planned for the other member, which never acquires it.
            held = vec![0];
            held.extend(share.beyond(at + RENEW, RHYTHM));
            of_nobody += u32::from(held.len() == 1);
        }
        assert!((8..=10).contains(&of_nobody), "{of_nobody} times of 1012");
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
        for (free, first_end, renew, next) in [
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
            view.first_end = first_end.map(ms);
            let rhythm = Rhythm {
                renew: ms(renew),
                ttl: 3 * ms(renew),
            };
            let step = Share::default().renewed(&view, 2, now, rhythm);
            assert_eq!(step.next, ms(next), "{free} {first_end:?} {renew}");
            assert_eq!(Share::failed(rhythm), ms(renew.min(1000)));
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
            let mut share = Share::default();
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
                        let may_hold: BTreeSet<u32> = share.beyond(now, RHYTHM);
                        let step = share.renewed(&view, 8, now, RHYTHM);
                        for p in step.taken {
                            prop_assert!(lanes.insert(p, false).is_none(), "{p} was started twice");
                        }
                        for p in step.lost {
                            prop_assert!(lanes.remove(&p).is_some(), "partition {p} was lost without a lane");
                        }
                        for p in step.give_up {
                            prop_assert_eq!(lanes.insert(p, true), Some(false));
                        }
                        let asked: BTreeSet<u32> = lanes.iter().filter(|l| *l.1).map(|l| *l.0).collect();
                        prop_assert!(asked.is_superset(&view.surplus));
                        prop_assert!(step.next <= RENEW);
                        free_for.retain(|p, _| !view.owners.contains_key(p));
                        for p in (0..8).filter(|p| !view.owners.contains_key(p)) {
                            free_for.entry(p).or_insert(0);
                        }
                        let kept = share.beyond(now, RHYTHM);
                        let kept: BTreeSet<u32> = kept.intersection(&view.held).copied().collect();
                        prop_assert!(kept.is_subset(&may_hold), "{kept:?} of {may_hold:?}");
                        let free = |p: &u32| !view.owners.contains_key(p);
                        prop_assert!(share.beyond.keys().all(|p| view.held.contains(p) || free(p)));
                    }
                    Event::Released(some) => {
                        let ended = some.iter().filter(|p| lanes.get(p) == Some(&true)).copied().collect();
                        share.released(&ended);
                        lanes.retain(|p, _| !ended.contains(p));
                    }
                    Event::Ended => {
                        let held: Vec<u32> = share.ended().into_iter().collect();
                        prop_assert_eq!(held, lanes.keys().copied().collect::<Vec<_>>());
                        lanes.clear();
                        free_for.clear();
                    }
                }
                let held: Vec<u32> = share.held().iter().copied().collect();
                prop_assert_eq!(held, lanes.keys().copied().collect::<Vec<_>>());
                for p in share.beyond(now, RHYTHM) {
                    let free = free_for.get(&p).is_some_and(|age| *age >= RENEW.as_secs());
                    prop_assert!(free || share.beyond.contains_key(&p), "partition {p} was adopted too early");
                }
            }
        }
    }
}
