//! Decides which duplicates and ownership overlaps a kill or freeze can legitimately cause.
//!
//! A duplicate is allowed if the message was processed just before a kill or freeze, or was in
//! flight during a freeze. One late handler call is allowed if the lane was frozen between its
//! lease check and recording the start of the call.

use std::{collections::HashMap, time::Duration};

use crate::{
    support::{
        event_logs::Logs,
        harness::{Duplicate, Kind, Overlap, Owner, Report, Rules},
    },
    workload::stalls,
};

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct LaneKey {
    instance: String,
    epoch: u64,
    partition: u32,
}

impl LaneKey {
    fn new(owner: &Owner, partition: u32) -> Self {
        Self {
            instance: owner.instance.to_string(),
            epoch: owner.epoch,
            partition,
        }
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
struct DeliveryKey {
    lane: LaneKey,
    id: (u64, u64),
}

pub struct AllowedDuplicates {
    /// Kill and freeze timestamps by instance.
    ends: HashMap<String, Vec<u64>>,
    /// Start times of handler calls that were running or about to start at a freeze, and later
    /// returned.
    in_flight: HashMap<DeliveryKey, u64>,
    /// Start times of all handler calls.
    begun: HashMap<LaneKey, Vec<u64>>,
}

impl AllowedDuplicates {
    pub fn of(logs: &Logs) -> Self {
        let mut ends: HashMap<String, Vec<u64>> = HashMap::new();
        let mut begins = HashMap::<DeliveryKey, u64>::new();
        let mut finished = Vec::new();
        logs.each_handled(|e| {
            let lane = LaneKey {
                instance: e.instance.to_string(),
                epoch: e.epoch,
                partition: e.partition,
            };
            let delivery = DeliveryKey { lane, id: e.id };
            match e.kind {
                Kind::Killed => ends
                    .entry(delivery.lane.instance)
                    .or_default()
                    .push(e.time_ns),
                Kind::Started => {
                    begins.insert(delivery, e.time_ns);
                }
                _ => finished.push((e.time_ns, delivery)),
            }
        });

        finished.sort_unstable();
        let mut this = Self {
            ends,
            in_flight: HashMap::new(),
            begun: HashMap::new(),
        };

        // End time of each lane's previous call.
        let mut before: HashMap<LaneKey, u64> = HashMap::new();
        for (end, delivery) in finished {
            let begin = begins[&delivery];
            let lane = delivery.lane.clone();
            this.begun.entry(lane.clone()).or_default().push(begin);
            let idle_since = before.insert(lane, end).unwrap_or(begin);
            if this.ended_within(&delivery.lane.instance, idle_since, end) {
                this.in_flight.insert(delivery, begin);
            }
        }

        this
    }

    fn ended_within(&self, instance: &str, from: u64, to: u64) -> bool {
        let mut ends = self.ends.get(instance).into_iter().flatten();
        ends.any(|at| (from..=to).contains(at))
    }

    /// Returns whether the old owner started exactly one call after the takeover, and was frozen
    /// around that call.
    fn explains(&self, overlap: &Overlap) -> bool {
        let lane = |by: &Owner| LaneKey::new(by, overlap.partition);
        let begun = |by: &Owner| self.begun.get(&lane(by)).map_or(&[][..], Vec::as_slice);
        let older = begun(&overlap.older);
        let Some(takeover) = begun(&overlap.newer).first() else {
            return false;
        };
        let late: Vec<_> = older.iter().filter(|ns| *ns > takeover).collect();
        let [late] = late[..] else { return false };
        self.in_flight
            .iter()
            .any(|(delivery, begin)| delivery.lane == lane(&overlap.older) && begin == late)
    }

    fn covers(&self, duplicate: &Duplicate, window: Duration) -> bool {
        let in_flight = |by: &Owner| {
            let delivery = DeliveryKey {
                lane: LaneKey::new(by, duplicate.message.partition),
                id: duplicate.message.id,
            };
            self.in_flight.contains_key(&delivery)
        };

        let ended = self
            .ends
            .get(&*duplicate.first_by.instance)
            .is_some_and(|ends| {
                ends.iter()
                    .any(|at| (duplicate.first_ns..=duplicate.again_ns).contains(at))
            });
        (ended && stalls::time_to_commit(duplicate) <= window)
            || in_flight(&duplicate.first_by)
            || in_flight(&duplicate.again_by)
    }

    /// Asserts that the logs contain only allowed anomalies. `window` is the maximum commit delay.
    /// Exclusive ownership is checked separately.
    #[track_caller]
    pub fn check(logs: &Logs, window: Duration) -> Report {
        let report = logs.check(Rules {
            duplicate_window: Duration::MAX,
            exclusive: false,
            ..Rules::default()
        });
        let allowed = Self::of(logs);
        for overlap in &report.overlaps {
            assert!(allowed.explains(overlap), "{overlap}");
        }

        let unexplained: Vec<_> = report
            .duplicates
            .iter()
            .filter(|d| !allowed.covers(d, window))
            .collect();
        let shown = unexplained.iter().take(10).map(ToString::to_string);
        assert!(
            unexplained.is_empty(),
            "{} of {} duplicates are unexplained: {:#?}",
            unexplained.len(),
            report.duplicates.len(),
            shown.collect::<Vec<_>>()
        );
        report
    }
}
