//! Checks exclusive ownership against the lease changes in the AOF. No handler call may start under
//! an old lease after the first call under a newer lease.

use std::collections::{BTreeMap, HashMap};

use super::{aof, fleet::Fleet};
use crate::support::harness::Kind;

/// Identifies a lane by its instance and the creation time of its handler.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct LaneId {
    instance: String,
    created_ns: u64,
}

/// The start of a handler call.
#[derive(Debug)]
struct Start {
    ns: u64,
    lane: LaneId,
    /// The process was frozen just before the call, possibly after its lease check.
    was_frozen: bool,
}

/// Matches lease values to instances.
struct InstanceEpochs {
    /// The epoch that each instance logged.
    epochs: HashMap<String, String>,
}

/// Asserts that handler calls started in lease order. The server must be stopped and must not have
/// rewritten its AOF.
#[track_caller]
pub fn assert_exclusive(fleet: &Fleet) {
    let names = InstanceEpochs {
        epochs: fleet.epochs(),
    };
    let leases = aof::lease_owners(&fleet.server);

    let mut changes = 0;
    let mut under_way = 0;
    for (p, starts) in starts(fleet) {
        let leases = &leases[&p];
        changes += leases.len() - 1;

        let mut current = 0;
        let mut lease_of_lane: HashMap<&LaneId, usize> = HashMap::new();
        for (n, start) in starts.iter().enumerate() {
            let lease_index = lease_of_lane.get(&start.lane).copied().or_else(|| {
                let mut later = (current..).zip(&leases[current..]);
                let found = later.find(|(_, lease)| names.belongs_to(lease, &start.lane.instance));
                found.map(|(i, _)| i)
            });

            match lease_index {
                Some(i) if i >= current => {
                    lease_of_lane.insert(&start.lane, i);
                    current = i;
                }
                _ if start.was_frozen => under_way += 1,
                _ => panic!(
                    "stale owner of partition {p} started a call: {start:?} after {:?}, \
                     leases {:?}",
                    &starts[n.saturating_sub(3)..n],
                    &leases[current.saturating_sub(3)..(current + 3).min(leases.len())]
                ),
            }
        }
    }

    eprintln!("{changes} ownership changes; {under_way} calls were frozen as they started");
}

/// Returns the handler calls of each partition in chronological order.
fn starts(fleet: &Fleet) -> BTreeMap<u32, Vec<Start>> {
    let mut ends: HashMap<String, Vec<u64>> = HashMap::new();
    let mut all: BTreeMap<u32, Vec<Start>> = BTreeMap::new();
    fleet.logs.each_handled(|e| match e.kind {
        Kind::Killed => {
            let ends = ends.entry(e.instance.to_string()).or_default();
            ends.push(e.time_ns);
        }
        Kind::Started => all.entry(e.partition).or_default().push(Start {
            ns: e.time_ns,
            lane: LaneId {
                instance: e.instance.to_string(),
                created_ns: e.epoch,
            },
            was_frozen: false,
        }),
        _ => {}
    });

    for starts in all.values_mut() {
        starts.sort_by_key(|s| s.ns);
        let mut latest: HashMap<LaneId, u64> = HashMap::new();
        for start in starts {
            let before = latest.insert(start.lane.clone(), start.ns);
            let before = before.unwrap_or(start.lane.created_ns);
            let ends = ends.get(&start.lane.instance).into_iter().flatten();
            // A freeze is recorded twice, and the first record can predate the previous call.
            start.was_frozen = ends.clone().any(|end| (before..start.ns).contains(end));
        }
    }

    all
}

impl InstanceEpochs {
    /// Returns whether the lease `<id>|<pod>` belongs to the instance `<pod>.<number>`.
    fn belongs_to(&self, lease: &str, instance: &str) -> bool {
        let (_, pod) = lease.split_once('|').unwrap();
        let Some((pod, epoch)) = pod.split_once('#') else {
            return instance == format!("foreign-{pod}");
        };
        if let Some(logged) = self.epochs.get(instance) {
            return logged == epoch;
        }
        // The instance was killed before it logged its epoch.
        let of_pod = instance.split_once('.').is_some_and(|(of, _)| of == pod);
        of_pod && self.epochs.values().all(|logged| logged != epoch)
    }
}
