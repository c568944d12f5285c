//! Random membership changes among one to eight processes under load.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use streamlane::testing::eventually;

use super::{
    allowed_duplicates::AllowedDuplicates,
    aof, exclusive_ownership,
    fleet::{Fleet, INTERVAL, TTL, WINDOW},
    leases::LeaseTable,
    serial_guard,
};
use crate::{
    support::{harness::now_ns, number_from_env, rng::Rng},
    workload::{stalls, worker::CommitPolicy},
};

const MAX_PROCESSES: usize = 8;
/// Longer than the lease TTL.
const FREEZE_DURATION: Duration = TTL.saturating_mul(3);
/// Time limit for a rebalance: lease expiry, detection and handover.
const REBALANCE_LIMIT: Duration = TTL.saturating_add(Duration::from_secs(3));

#[derive(Clone, Copy, Debug)]
enum Step {
    Join,
    Leave,
    Kill,
    Freeze,
}

/// Precedes the random steps, so that even a short run covers every kind of step.
const OPENING: [Step; 7] = [
    Step::Join,
    Step::Join,
    Step::Join,
    Step::Join,
    Step::Freeze,
    Step::Kill,
    Step::Leave,
];

#[test]
fn ownership_stays_exclusive_under_random_joins_leaves_kills_and_freezes() {
    let _serial = serial_guard();
    let random_steps = number_from_env("STREAMLANE_CLUSTER_STEPS").unwrap_or(8);
    let steps = OPENING.len() as u64 + random_steps;
    let mut churn = Churn {
        rng: Rng::new("churn"),
        fleet: Fleet::under_load(CommitPolicy::Within(INTERVAL)),
        frozen: BTreeMap::new(),
    };
    churn.fleet.join("svc-0");
    churn.fleet.await_balanced(1);

    for n in 0..steps {
        churn.wait(200..1000);
        churn.step(n);

        // The process that the opening freezes must resume before a random step can kill it.
        let ends_opening = n + 1 == OPENING.len() as u64;
        if churn.rng.one_in(4) || ends_opening {
            churn.await_stable();
        }
    }

    churn.await_stable();
    let Churn { mut fleet, .. } = churn;
    fleet.await_published(1001);
    fleet.settle();
    fleet.end();
    let report = AllowedDuplicates::check(&fleet.logs, WINDOW);
    fleet.server.stop().unwrap();
    exclusive_ownership::assert_exclusive(&fleet);

    let stored = aof::positions_only_rise(&fleet.server).len();
    eprintln!("{stored} positions committed in increasing order");
    assert!(stored as u64 > steps && report.counts.handled > 1000);
}

struct Churn {
    rng: Rng,
    fleet: Fleet,
    /// Resume time of each frozen pod.
    frozen: BTreeMap<String, Instant>,
}

impl Churn {
    fn step(&mut self, n: u64) {
        let awake = self.awake();
        let all: Vec<String> = self.fleet.workers.keys().cloned().collect();
        let mut steps = Vec::new();
        if all.len() < MAX_PROCESSES {
            // Weight joins double so that the fleet does not stay small.
            steps.extend([Step::Join, Step::Join]);
        }

        // Keep at least one process running.
        if awake.len() > 1 {
            steps.extend([Step::Leave, Step::Kill, Step::Freeze]);
        }

        // The fleet is full, and all processes but one are frozen.
        if steps.is_empty() {
            return;
        }

        let fixed = OPENING.get(n as usize).copied();
        let step = fixed.unwrap_or_else(|| self.pick(&steps));

        let pod = match step {
            Step::Join => {
                let free = (0..MAX_PROCESSES).map(|n| format!("svc-{n}"));
                let free: Vec<_> = free.filter(|pod| !all.contains(pod)).collect();
                self.pick(&free)
            }
            // The process that the opening freezes must resume.
            Step::Kill if fixed.is_none() => self.pick(&all),
            Step::Kill | Step::Leave | Step::Freeze => self.pick(&awake),
        };

        let last_awake = awake == [pod.clone()];
        eprintln!("step {n}: {step:?} {pod}, of {}", all.len());
        match step {
            Step::Join => self.fleet.join(&pod),
            Step::Leave => {
                self.fleet.leave(&pod);
            }
            Step::Kill => {
                assert!(!last_awake);
                self.frozen.remove(&pod);
                self.fleet.workers.remove(&pod).unwrap().kill();
            }
            Step::Freeze => {
                self.fleet.workers[&pod].freeze();
                self.frozen.insert(pod, Instant::now() + FREEZE_DURATION);
            }
        }
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.rng.below(from.len() as u64) as usize].clone()
    }

    fn awake(&self) -> Vec<String> {
        self.fleet
            .workers
            .keys()
            .filter(|pod| !self.frozen.contains_key(*pod))
            .cloned()
            .collect()
    }

    /// Sleeps for a random time, resuming frozen processes as they become due.
    fn wait(&mut self, ms: std::ops::Range<u64>) {
        let until = Instant::now() + self.rng.ms(ms);
        self.thaw(until);
    }

    fn thaw(&mut self, until: Instant) {
        while let Some((pod, at)) = self.frozen.iter().min_by_key(|(_, at)| **at)
            && *at <= until
        {
            thread::sleep(at.saturating_duration_since(Instant::now()));
            eprintln!("resuming {pod}");
            self.fleet.workers[pod].thaw();
            let pod = pod.clone();
            self.frozen.remove(&pod);
        }
        thread::sleep(until.saturating_duration_since(Instant::now()));
    }

    /// Resumes all processes and waits for a balanced assignment.
    #[track_caller]
    fn await_stable(&mut self) {
        let last = self.frozen.values().max().copied();
        self.thaw(last.unwrap_or_else(Instant::now));
        for worker in self.fleet.workers.values() {
            worker.await_ready();
        }

        // The loads can be balanced while a partition is still moving to a member with an earlier rank.
        let n = self.fleet.workers.len();
        let begun = now_ns();
        loop {
            self.fleet.await_balanced(n);
            let took = stalls::running_time_since(begun);
            eprintln!("{n} members balanced after {took:?}");
            assert!(took < REBALANCE_LIMIT, "{took:?}");
            if self.stays_balanced(n) {
                break;
            }
        }

        assert!(self.stays_balanced(n), "the assignment must be stable");
    }

    /// Returns whether the assignment is balanced, and no partition changes its owner for 300 ms.
    fn stays_balanced(&self, members: usize) -> bool {
        let first = LeaseTable::read(&self.fleet.server);
        !eventually(Duration::from_millis(300), || {
            let table = LeaseTable::read(&self.fleet.server);
            !table.is_balanced(members) || table.owners != first.owners
        })
    }
}
