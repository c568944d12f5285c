//! The ownership hash and its public view.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use crate::{
    base::Escaped,
    config::Assignment,
    metrics::Cause,
    wire::{LeaseHolder, PRESENCE, topic::parse_partition},
};

/// The assignment of a consumer's partitions to its instances, as last seen by this process.
///
/// Displays as one line with this instance's partitions and the full map. For a work queue, which
/// has no owners, it lists the members.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Ownership {
    /// The topic.
    pub topic: Arc<str>,
    /// The consumer's name.
    pub consumer: Arc<str>,
    /// The assignment mode.
    pub mode: Assignment,
    /// This instance, or `None` if the process is not a member, as in admin queries.
    pub me: Option<Member>,
    /// The state of this instance's leases.
    pub lease_state: LeaseState,
    /// The partitions that this process owns, ascending.
    pub owned: Vec<u32>,
    /// The owner of each partition, indexed by partition number.
    pub owners: Vec<Option<Member>>,
    /// All live instances. Among more than 16, a running consumer can see a join or an exit late, by up
    /// to 250 ms per instance. The owners of partitions, and admin queries, have no such delay.
    pub members: Vec<Member>,
    /// How long there have been unassigned partitions; `None` if there are none.
    pub unowned_for: Option<Duration>,
    /// How long partitions may be unassigned before health is affected: one renewal interval.
    pub unowned_threshold: Duration,
    /// The cause and the error, if Redis has rejected the last renewal and an operator may have to act.
    pub(crate) renewal_rejection: Option<(Cause, String)>,
    /// The last error, if this instance has failed to start the lane of an unassigned partition.
    pub(crate) start_error: Option<String>,
}

/// The state of an instance's leases.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum LeaseState {
    /// The leases are valid.
    Held,
    /// The instance has no leases, because it has not joined yet or has stopped.
    Joining,
    /// The leases were not renewed in time. No messages are delivered until they are reacquired.
    LeaseExpired,
    /// A newer process has the same instance ID, so this one has stopped consuming.
    Superseded,
}

/// An instance of a consumer.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, serde::Serialize)]
#[non_exhaustive]
pub struct Member {
    /// The instance ID stored in leases and positions; all zeros if the lease has none.
    pub instance: String,
    /// The pod or host name.
    pub pod: String,
    /// Distinguishes runs of the same instance. Empty for other RedisEvents implementations.
    pub epoch: String,
}

impl Member {
    /// Whether this lease owner has left or was replaced by a restart. Other implementations may hold leases
    /// without a heartbeat, so they only count as gone once replaced.
    pub(crate) fn is_gone(&self, members: &[Self]) -> bool {
        let replaces = |m: &Self| m.instance == self.instance && m.epoch != self.epoch;
        !members.contains(self) && (!self.epoch.is_empty() || members.iter().any(replaces))
    }
}

impl From<&LeaseHolder> for Member {
    fn from(c: &LeaseHolder) -> Self {
        Self {
            instance: c.instance().to_string(),
            pod: c.pod().to_owned(),
            epoch: c.incarnation().to_owned(),
        }
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pod = Escaped(&self.pod);
        if self.instance.bytes().all(|b| b"0-".contains(&b)) {
            return pod.fmt(f); // The lease has no instance ID.
        }
        write!(f, "{pod}({:.8})", self.instance)
    }
}

impl Ownership {
    /// Returns the state before the first renewal.
    pub(crate) fn initial(
        topic: &Arc<str>,
        consumer: &Arc<str>,
        mode: Assignment,
        me: Option<&LeaseHolder>,
        unowned_threshold: Duration,
    ) -> Self {
        Self {
            topic: Arc::clone(topic),
            consumer: Arc::clone(consumer),
            mode,
            me: me.map(Member::from),
            lease_state: LeaseState::Joining,
            owned: Vec::new(),
            owners: Vec::new(),
            members: Vec::new(),
            unowned_for: None,
            unowned_threshold,
            renewal_rejection: None,
            start_error: None,
        }
    }

    /// Returns the unassigned partitions in ascending order.
    pub fn unowned(&self) -> Vec<u32> {
        let all = (0..).zip(&self.owners);
        all.filter_map(|(p, o)| o.is_none().then_some(p)).collect()
    }

    /// The partitions leased to a process that is no longer a member, ascending. They are not read until the leases
    /// expire. This happens if a RedisEvents process is replaced by one with the same name.
    pub fn orphaned(&self) -> Vec<u32> {
        let is_gone = |owner: &Member| owner.is_gone(&self.members);
        let all = (0..).zip(&self.owners);
        all.filter_map(|(p, o)| is_gone(o.as_ref()?).then_some(p))
            .collect()
    }

    /// Whether every partition has one owner, and none is [orphaned](Self::orphaned).
    pub fn is_fully_assigned(&self) -> bool {
        self.owners.iter().all(Option::is_some) && self.orphaned().is_empty()
    }
}

/// The contents of the ownership hash.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct OwnerEntries {
    pub(crate) owners: BTreeMap<u32, LeaseHolder>,
    /// The instances with a heartbeat.
    pub(crate) members: BTreeSet<LeaseHolder>,
}

impl OwnerEntries {
    pub(crate) fn parse(fields: Vec<(Vec<u8>, Vec<u8>)>) -> Self {
        let mut entries = Self::default();
        for (field, value) in fields {
            if field.starts_with(PRESENCE.as_bytes()) {
                entries.members.insert(LeaseHolder::read(&value));
            } else if let Some(p) = parse_partition(&field) {
                entries.owners.insert(p, LeaseHolder::read(&value));
            }
        }
        entries
    }
}

impl fmt::Display for Ownership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_work_queue = self.owners.is_empty();
        if let Some(me) = &self.me {
            write!(f, "{me}")?;
            if !is_work_queue {
                let owned = Ranges(&self.owned);
                let n = self.owners.len();
                write!(f, " owns partitions {owned} of {n}")?;
            }
            if !me.epoch.is_empty() {
                write!(f, ", epoch {}", me.epoch)?;
            }
            f.write_str(" | ")?;
        }

        if is_work_queue {
            f.write_str("members:")?;
            return self.members.iter().try_for_each(|m| write!(f, " {m}"));
        }

        f.write_str("full map:")?;
        for (p, owner) in self.owners.iter().enumerate() {
            match owner {
                Some(owner) => write!(f, " {p}->{owner}")?,
                None => write!(f, " {p}->(none)")?,
            }
        }

        Ok(())
    }
}

/// Displays partitions as ranges: `[0-3,7]`.
pub(crate) struct Ranges<'a>(pub(crate) &'a [u32]);

impl fmt::Display for Ranges<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        let mut comma = "";
        for run in self.0.chunk_by(|a, b| a + 1 == *b) {
            match run {
                [.., last] if run.len() > 1 => write!(f, "{comma}{}-{last}", run[0])?,
                _ => write!(f, "{comma}{}", run[0])?,
            }
            comma = ",";
        }
        f.write_str("]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::InstanceId;

    #[test]
    fn display_lists_owners_or_members() {
        let me = LeaseHolder::new(InstanceId::derive("svc-0"), "svc-0");
        let foreign = LeaseHolder::read(b"11c7db43-78ec-ec85-be43-a32aea5fd96e|svc-1");
        let odd = LeaseHolder::read(b"who knows");
        let names = ["orders".into(), "billing".into()];
        let mut map = Ownership::initial(
            &names[0],
            &names[1],
            Assignment::Lease,
            Some(&me),
            Duration::ZERO,
        );
        assert!(
            map.is_fully_assigned(),
            "an empty map has no unassigned partitions"
        );

        map.owned = vec![0, 1, 2, 5];
        map.owners = [&me, &me, &me, &foreign, &odd, &me]
            .map(|c| Some(Member::from(c)))
            .to_vec();
        map.owners.push(None);
        assert_eq!(
            map.to_string(),
            format!(
                "svc-0(1b3a45ca) owns partitions [0-2,5] of 7, epoch {} | full map: \
                 0->svc-0(1b3a45ca) 1->svc-0(1b3a45ca) 2->svc-0(1b3a45ca) 3->svc-1(11c7db43) \
                 4->who knows 5->svc-0(1b3a45ca) 6->(none)",
                me.incarnation()
            )
        );
        assert_eq!((map.unowned(), map.is_fully_assigned()), (vec![6], false));

        map.me = None;
        map.owners.truncate(1);
        assert_eq!(map.to_string(), "full map: 0->svc-0(1b3a45ca)");
        assert_eq!(Ranges(&[]).to_string(), "[]");

        // A work queue has no owners.
        map.me = Some(Member::from(&me));
        map.owners.clear();
        map.members = [&me, &foreign].map(Member::from).to_vec();
        assert_eq!(
            map.to_string(),
            format!(
                "svc-0(1b3a45ca), epoch {} | members: svc-0(1b3a45ca) svc-1(11c7db43)",
                me.incarnation()
            )
        );
    }
}
