//! Finds the members that have been silent for their takeover timeout. Pure logic, with no I/O or clock access.
//!
//! Each renewal stores a new *stamp*. A member is silent if this instance has seen its stamp unchanged for the
//! timeout. The stamp was stored before it was first seen, so the member's fence is suspended by then. The server's
//! clock plays no part.
//!
//! The time counts only while the member could have renewed. It restarts after a failed request, after a gap between
//! replies, and on another server history, which may lack the latest stamps.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    time::{Duration, Instant},
};

use crate::{
    base::clock,
    net::HistoryId,
    wire::{InstanceId, LeaseHolder, STAMP},
};

/// A stamp field. It is named `stamp:<instance ID>`, and holds `<incarnation>,<count>,<takeover timeout in ms>`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Stamp {
    instance: String,
    value: String,
    timeout: Duration,
}

impl Stamp {
    /// Returns the value for a member's renewal number `count`.
    pub(super) fn value(token: &LeaseHolder, count: u64, timeout: Duration) -> String {
        let timeout_ms = clock::ceil_ms(timeout);
        format!("{},{count},{timeout_ms}", token.incarnation())
    }

    /// Returns `None` for any other field.
    pub(super) fn parse(name: &[u8], value: &[u8]) -> Option<Self> {
        let instance = InstanceId::parse(name.strip_prefix(STAMP.as_bytes())?)?;
        let value = str::from_utf8(value).ok()?;
        let timeout_ms: u32 = value.rsplit_once(',')?.1.parse().ok()?;
        Some(Self {
            instance: instance.to_string(),
            value: value.into(),
            timeout: Duration::from_millis(timeout_ms.into()),
        })
    }

    /// Returns whether two replies that are `gap` apart show that the server was available in between. They are
    /// normally a third of the timeout apart.
    fn allows_gap(&self, gap: Duration) -> bool {
        gap <= self.timeout / 2
    }
}

/// Displays the stamp as `renew.lua` takes it.
impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.instance, self.value)
    }
}

/// Returns the stamps of the other members. Omits an owner if this instance could take none of its partitions.
pub(super) fn stamps_to_watch(
    stamps: &BTreeSet<Stamp>,
    owners: &BTreeMap<u32, LeaseHolder>,
    me: &LeaseHolder,
    is_eligible: impl Fn(u32) -> bool,
) -> BTreeSet<Stamp> {
    let mut is_replaceable = HashMap::new();
    for (partition, owner) in owners {
        let instance = owner.instance().to_string();
        *is_replaceable.entry(instance).or_default() |= is_eligible(*partition);
    }
    is_replaceable.insert(me.instance().to_string(), false);

    let is_watched = |stamp: &&Stamp| is_replaceable.get(&stamp.instance) != Some(&false);
    stamps.iter().filter(is_watched).cloned().collect()
}

/// The stamps of an unbroken run of replies.
#[derive(Debug, Default)]
pub(super) struct StampWatch {
    /// The server of the last reply, and the time after that reply.
    last: Option<(HistoryId, Instant)>,
    first_seen: BTreeMap<Stamp, Instant>,
}

impl StampWatch {
    /// Records the stamps of a reply that has arrived before `now`.
    pub(super) fn record(&mut self, stamps: BTreeSet<Stamp>, history: HistoryId, now: Instant) {
        let with_time = |stamp: Stamp| {
            let earlier = self.first_seen.get(&stamp).copied();
            let since = earlier.filter(|_| self.is_unbroken(&stamp, history, now));
            (stamp, since.unwrap_or(now))
        };
        self.first_seen = stamps.into_iter().map(with_time).collect();
        self.last = Some((history, now));
    }

    /// Restarts all times.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Returns `false` if [`take_silent`](Self::take_silent) finds no member on any server.
    pub(super) fn has_overdue(&self, now: Instant) -> bool {
        let mut all = self.first_seen.iter();
        all.any(|(stamp, since)| now >= *since + stamp.timeout)
    }

    /// Returns the stamps of the members that a request to the server with this `history` may remove. If such a
    /// member stays, its time restarts.
    pub(super) fn take_silent(&mut self, history: HistoryId, now: Instant) -> Vec<Stamp> {
        let is_silent = |(stamp, since): &(&Stamp, &Instant)| {
            now >= **since + stamp.timeout && self.is_unbroken(stamp, history, now)
        };
        let silent = self.first_seen.iter().filter(is_silent);
        let silent: Vec<_> = silent.map(|(stamp, _)| stamp.clone()).collect();
        self.first_seen.retain(|stamp, _| !silent.contains(stamp));
        silent
    }

    /// Returns when the first member that has missed a renewal becomes silent.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let (_, last_reply) = self.last?;
        let all = self.first_seen.iter();
        let due = all.filter(|(_, since)| **since < last_reply);
        due.map(|(stamp, since)| *since + stamp.timeout).min()
    }

    fn is_unbroken(&self, stamp: &Stamp, history: HistoryId, now: Instant) -> bool {
        self.last
            .is_some_and(|(known, at)| known == history && stamp.allows_gap(now - at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(6);

    fn token(pod: &str) -> LeaseHolder {
        LeaseHolder::read(format!("{}|{pod}#0badcafe", InstanceId::derive(pod)).as_bytes())
    }

    fn stamp(pod: &str, count: u64) -> Stamp {
        let token = token(pod);
        let name = format!("{STAMP}{}", token.instance());
        let value = Stamp::value(&token, count, TIMEOUT);
        Stamp::parse(name.as_bytes(), value.as_bytes()).unwrap()
    }

    /// Each renewal is its time in seconds, the stamp in its reply and the server's history. Stamp 0 is a failure.
    #[test]
    fn member_is_silent_after_an_unbroken_run_of_replies() {
        let start = clock::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (case, renewals, first_silent) in [
            ("dead", "0,1,1 2,1,1 4,1,1 5,1,1 6,1,1", Some(6)),
            ("alive", "0,1,1 2,2,1 4,3,1 6,4,1 8,5,1", None),
            ("paused", "0,1,1 2,1,1 4,1,1 5,2,1 7,2,1 9,2,1", None),
            ("slow replies", "0,1,1 3,1,1 6,1,1", Some(6)),
            ("gap", "0,1,1 4,1,1 6,1,1 8,1,1 10,1,1", Some(10)),
            ("gap at the end", "0,1,1 2,1,1 6,1,1 8,1,1", None),
            ("failure", "0,1,1 1,0,1 2,1,1 4,1,1 6,1,1 8,1,1", Some(8)),
            ("failover", "0,1,1 2,1,2 4,1,2 6,1,2 8,1,2", Some(8)),
            ("failover at the end", "0,1,1 2,1,1 4,1,1 6,1,2", None),
        ] {
            let mut watch = StampWatch::default();
            let mut found = None;
            for renewal in renewals.split(' ') {
                let numbers: Vec<u64> = renewal.split(',').map(|n| n.parse().unwrap()).collect();
                let (now, history) = (at(numbers[0]), HistoryId::Known(numbers[2]));
                if !watch.take_silent(history, now).is_empty() {
                    found.get_or_insert(numbers[0]);
                }

                match numbers[1] {
                    0 => watch.reset(),
                    count => watch.record([stamp("a", count)].into(), history, now),
                }
            }
            assert_eq!(found, first_silent, "{case}");
        }
    }

    #[test]
    fn renewal_is_due_once_for_a_member_that_has_missed_one() {
        let start = clock::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut watch = StampWatch::default();
        for (seconds, due) in [(0, None), (2, Some(6)), (5, Some(6)), (6, None)] {
            watch.take_silent(HistoryId::Known(1), at(seconds));
            watch.record([stamp("a", 1)].into(), HistoryId::Known(1), at(seconds));
            assert_eq!(watch.next_due(), due.map(at), "at {seconds} s");
        }
    }

    #[test]
    fn owner_is_watched_only_if_this_instance_can_take_one_of_its_partitions() {
        let owners = ["me", "mixed", "mixed", "ineligible"].map(token);
        let stamps = |pods: &[&str]| pods.iter().map(|pod| stamp(pod, 1)).collect();
        let owners = (0..).zip(owners).collect();
        let all = stamps(&["me", "mixed", "ineligible", "spare"]);
        let watched = stamps_to_watch(&all, &owners, &token("me"), |p| p < 2);
        assert_eq!(watched, stamps(&["mixed", "spare"]));
    }
}
