//! Checks exclusive ownership against the lease history in the AOF. No handler call may start under
//! an old lease after the first call under a newer lease.

use std::collections::{BTreeMap, HashMap};

use streamlane::testing::Kind;

use crate::{command_log, fleet::Fleet};

/// Identifies a lane by its instance and the creation time of its handler.
type Life = (String, u64);

/// The start of a handler call.
#[derive(Debug)]
struct Start {
    ns: u64,
    life: Life,
    /// The process was frozen just before the call, possibly after its lease check.
    was_under_way: bool,
}

/// Matches lease values to instances.
struct Names {
    /// The epoch that each instance logged.
    epochs: HashMap<String, String>,
}

/// Asserts that handler calls started in lease order. The server must be stopped and must not have
/// rewritten its AOF.
#[track_caller]
pub fn one_at_a_time(fleet: &Fleet) {
    let names = Names {
        epochs: fleet.epochs(),
    };
    let tenures = command_log::tenures(&fleet.server);
    let (mut changes, mut under_way) = (0, 0);
    for (p, starts) in starts(fleet) {
        let tenures = &tenures[&p];
        changes += tenures.len() - 1;
        let mut at = 0;
        let mut of: HashMap<&Life, usize> = HashMap::new();
        for (n, start) in starts.iter().enumerate() {
            let tenure = of.get(&start.life).copied().or_else(|| {
                let mut later = (at..).zip(&tenures[at..]);
                let found = later.find(|(_, claim)| names.is_of(claim, &start.life.0));
                found.map(|(i, _)| i)
            });
            match tenure {
                Some(i) if i >= at => {
                    of.insert(&start.life, i);
                    at = i;
                }
                _ if start.was_under_way => under_way += 1,
                _ => panic!(
                    "stale owner of partition {p} started a call: {start:?} after {:?}, \
                     leases {:?}",
                    &starts[n.saturating_sub(3)..n],
                    &tenures[at.saturating_sub(3)..(at + 3).min(tenures.len())]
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
            life: (e.instance.to_string(), e.epoch),
            was_under_way: false,
        }),
        _ => {}
    });
    for starts in all.values_mut() {
        starts.sort_by_key(|s| s.ns);
        let mut latest: HashMap<Life, u64> = HashMap::new();
        for start in starts {
            let before = latest.insert(start.life.clone(), start.ns);
            let before = before.unwrap_or(start.life.1);
            let ends = ends.get(&start.life.0).into_iter().flatten();
            // A freeze is recorded twice, and the first record can predate the previous call.
            start.was_under_way = ends.clone().any(|end| (before..start.ns).contains(end));
        }
    }
    all
}

impl Names {
    /// Returns whether the lease `<id>|<pod>` belongs to the instance `<pod>.<number>`.
    fn is_of(&self, claim: &str, instance: &str) -> bool {
        let (_, pod) = claim.split_once('|').unwrap();
        let Some((pod, epoch)) = pod.split_once('#') else {
            return instance == format!("foreign-{pod}");
        };
        if let Some(said) = self.epochs.get(instance) {
            return said == epoch;
        }
        // The instance was killed before it logged its epoch.
        let of_pod = instance.split_once('.').is_some_and(|(of, _)| of == pod);
        of_pod && self.epochs.values().all(|said| said != epoch)
    }
}
