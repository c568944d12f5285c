//! Tests of poison detection, including simulated crash loops.

use std::{collections::BTreeMap, time::Duration};

use proptest::{collection::btree_set, prelude::*};

use super::*;
use crate::{
    config::{Commit, ConsumerSettings},
    runtime::clock,
};

fn id(n: u64) -> StreamId {
    StreamId::new(n, 0)
}

fn delivery_count(n: u64, times: u32) -> DeliveryCount {
    DeliveryCount {
        message: id(n),
        count: times,
    }
}

fn env_with(settings: ConsumerSettings) -> Arc<ConsumerEnv> {
    Arc::new(ConsumerEnv::for_test("unix:///dev/null", settings))
}

fn env(max: u32, batch: u32) -> Arc<ConsumerEnv> {
    env_with(
        ConsumerSettings::new("t")
            .max_deliveries(max)
            .batch_size(batch),
    )
}

/// Creates a detector that has loaded the given count.
fn lane(max: u32, found: Option<DeliveryCount>) -> PoisonDetector {
    let mut lane = PoisonDetector::new(env(max, 2));
    assert_eq!(lane.phase, PoisonPhase::Unknown);
    lane.on_loaded(found);
    lane
}

/// Admits message `n` and simulates storing its count.
fn deliver(lane: &mut PoisonDetector, n: u64) -> Admission {
    let next = lane.admit(id(n));
    if let Admission::CountAndDeliver(delivery_count) = next {
        lane.written = Some(delivery_count);
    }
    next
}

#[test]
fn delivery_count_round_trips() {
    for (text, found) in [
        ("5-1 3", Some((StreamId::new(5, 1), 3))),
        ("0-0 0", Some((StreamId::MIN, 0))),
        ("5-1", None),
        ("5-1 ", None),
        ("5-1 -1", None),
        ("5-1 3 4", None),
        ("x 3", None),
        ("", None),
        ("5-1 4294967296", None),
    ] {
        let found = found.map(|(message, times)| DeliveryCount {
            message,
            count: times,
        });
        assert_eq!(DeliveryCount::parse(text.as_bytes()), found, "{text:?}");
        if let Some(delivery_count) = found {
            assert_eq!(delivery_count.to_string(), text);
        }
    }
    assert_eq!(DeliveryCount::parse(b"\xff 1"), None);
}

#[test]
fn admission_depends_on_stored_count() {
    use Admission::{CountAndDeliver, Deliver, Reject};
    use PoisonPhase::{First, Isolating, Normal};
    let (max, isolating) = (4, Isolating(2));
    #[rustfmt::skip]
    let table = [
        // Columns: stored count -> phase, decision for message 5, decision for message 6, final
        // phase.
        (None,                  First, CountAndDeliver(delivery_count(5, 1)), Deliver,                  Normal),
        (Some(delivery_count(5, 0)),     First, CountAndDeliver(delivery_count(5, 1)), Deliver,                  Normal),
        (Some(delivery_count(5, 1)),     First, CountAndDeliver(delivery_count(5, 2)), Deliver,                  Normal),
        (Some(delivery_count(5, 2)),     isolating,  CountAndDeliver(delivery_count(5, 3)), CountAndDeliver(delivery_count(6, 1)), isolating),
        (Some(delivery_count(5, 3)),     isolating,  CountAndDeliver(delivery_count(5, 4)), CountAndDeliver(delivery_count(6, 1)), isolating),
        (Some(delivery_count(5, 4)),     isolating,  Reject(4),              CountAndDeliver(delivery_count(6, 1)), isolating),
        (Some(delivery_count(5, 9)),     isolating,  Reject(9),              CountAndDeliver(delivery_count(6, 1)), isolating),
        // The count belongs to a different message, which was processed or deleted.
        (Some(delivery_count(4, 1)),     First, CountAndDeliver(delivery_count(5, 1)), Deliver,                  Normal),
        (Some(delivery_count(4, 9)),     isolating,  CountAndDeliver(delivery_count(5, 1)), CountAndDeliver(delivery_count(6, 1)), isolating),
        (Some(delivery_count(6, 9)),     isolating,  CountAndDeliver(delivery_count(5, 1)), CountAndDeliver(delivery_count(6, 1)), isolating),
    ];
    for (found, phase, first, second, then) in table {
        let mut lane = lane(max, found);
        assert_eq!(lane.phase, phase, "{found:?}");
        assert_eq!(deliver(&mut lane, 5), first, "{found:?}");
        assert_eq!(deliver(&mut lane, 6), second, "{found:?}");
        assert_eq!(lane.phase, then, "{found:?}");
    }
}

#[test]
fn disabled_detector_never_counts() {
    let none = ConsumerSettings::new("t").commit(Commit::Never);
    for env in [env(0, 2), env_with(none)] {
        let mut lane = PoisonDetector::new(env);
        lane.invalidate();
        assert!(lane.is_normal());
        lane.reset();
        assert!(lane.is_normal() && !lane.needs_sync_commit());
    }
}

#[test]
fn count_is_undone_when_handler_returns() {
    let mut lane = lane(4, Some(delivery_count(5, 1)));
    for _ in 0..9 {
        assert_eq!(
            deliver(&mut lane, 5),
            Admission::CountAndDeliver(delivery_count(5, 2))
        );
        assert_eq!(lane.undo_count(id(4)), Some(delivery_count(5, 1)));
        assert_eq!(lane.undo_count(id(4)), None, "undone only once");
    }
    assert_eq!(
        deliver(&mut lane, 5),
        Admission::CountAndDeliver(delivery_count(5, 2))
    );
    assert_eq!(lane.undo_count(id(5)), None, "the message was processed");
    assert_eq!(deliver(&mut lane, 6), Admission::Deliver);
    assert_eq!(lane.undo_count(id(5)), None);
}

/// A stop closes the connection, so the reply to the write can be lost.
#[test]
fn unconfirmed_count_is_undone() {
    let mut lane = lane(4, Some(delivery_count(5, 1)));
    assert_eq!(
        lane.admit(id(5)),
        Admission::CountAndDeliver(delivery_count(5, 2))
    );
    lane.maybe_written = Some(delivery_count(5, 2));
    assert_eq!(
        lane.admit(id(5)),
        Admission::CountAndDeliver(delivery_count(5, 2)),
        "must be written again"
    );
    assert_eq!(lane.undo_count(id(4)), Some(delivery_count(5, 1)));
    assert_eq!(lane.undo_count(id(4)), None, "undone only once");
}

#[test]
fn reacquiring_lane_discounts_its_own_delivery() {
    for (others, times) in [
        (None, 2),
        (Some(delivery_count(5, 3)), 4),
        (Some(delivery_count(6, 1)), 1),
    ] {
        let mut lane = lane(9, Some(delivery_count(5, 1)));
        assert_eq!(
            deliver(&mut lane, 5),
            Admission::CountAndDeliver(delivery_count(5, 2))
        );
        lane.invalidate();
        lane.on_loaded(others.or(Some(delivery_count(5, 2))));
        assert_eq!(
            deliver(&mut lane, 5),
            Admission::CountAndDeliver(delivery_count(5, times))
        );
    }
}

#[test]
fn reset_clears_count() {
    let mut lane = lane(3, Some(delivery_count(5, 3)));
    assert_eq!(lane.admit(id(5)), Admission::Reject(3));
    lane.reset();
    assert_eq!(lane.phase, PoisonPhase::First);
    assert_eq!(
        deliver(&mut lane, 5),
        Admission::CountAndDeliver(delivery_count(5, 1))
    );
}

#[test]
fn isolation_is_followed_by_sync_commits_then_normal_operation() {
    let mut lane = lane(9, Some(delivery_count(5, 7)));
    let now = clock::now();
    for n in 0..2 {
        lane.before_read(now);
        assert!(matches!(lane.phase, PoisonPhase::Isolating(_)) && lane.needs_sync_commit());
        lane.on_fetched();
        assert!(matches!(
            deliver(&mut lane, 5 + n),
            Admission::CountAndDeliver(_)
        ));
    }
    let sync_phase = Duration::from_secs(1) * SYNC_COMMIT_INTERVALS;
    lane.before_read(now);
    assert_eq!(lane.phase, PoisonPhase::SyncCommit(now + sync_phase));
    assert_eq!(lane.admit(id(8)), Admission::Deliver);
    assert!(lane.needs_sync_commit() && !lane.is_normal());
    lane.before_read(now + sync_phase);
    assert!(lane.is_normal() && !lane.needs_sync_commit());
}

#[test]
fn catching_up_ends_counting_unless_nothing_was_delivered() {
    let mut new = lane(9, None);
    new.on_caught_up();
    assert_eq!(new.phase, PoisonPhase::First);
    assert_eq!(
        deliver(&mut new, 5),
        Admission::CountAndDeliver(delivery_count(5, 1))
    );
    new.on_caught_up();
    assert!(new.is_normal());
    let mut isolating = lane(9, Some(delivery_count(5, 7)));
    isolating.on_caught_up();
    assert!(isolating.is_normal());
    let mut filtered = lane(9, None);
    filtered.on_batch_done();
    assert_eq!(filtered.phase, PoisonPhase::First, "nothing was delivered");
    deliver(&mut filtered, 5);
    filtered.on_batch_done();
    assert!(filtered.is_normal());
}

/// Simulates a one-partition consumer that crashes on some messages and is restarted.
struct CrashLoop {
    messages: u64,
    poison_ids: std::collections::BTreeSet<u64>,
    env: Arc<ConsumerEnv>,
    /// Messages between commits in normal operation.
    flush: u64,
    /// The length of the synchronous commit phase, in messages.
    sync_phase: u64,
    stored: u64,
    record: Option<DeliveryCount>,
    delivered: BTreeMap<u64, u32>,
    rejected: BTreeMap<u64, u32>,
    finished: std::collections::BTreeSet<u64>,
}

impl CrashLoop {
    /// Simulates one process. Returns `true` if it reaches the end without crashing.
    fn run_process(&mut self) -> bool {
        let mut lane = PoisonDetector::new(self.env.clone());
        if !lane.is_normal() {
            lane.on_loaded(self.record);
        }
        let (mut position, mut since_flush, mut sync_phase) = (self.stored, 0, 0);
        let now = clock::now();
        loop {
            if !lane.is_normal() {
                let over = lane.env.settings.commit_interval * SYNC_COMMIT_INTERVALS
                    + Duration::from_secs(1);
                lane.before_read(if sync_phase > self.sync_phase {
                    now + over
                } else {
                    now
                });
            }
            if lane.needs_sync_commit() {
                self.stored = position; // Committed together with the read.
            }
            if position == self.messages {
                return true;
            }
            let isolating = matches!(lane.phase, PoisonPhase::Isolating(_));
            let count = if isolating {
                1
            } else {
                u64::from(self.env.settings.batch_size)
            };
            lane.on_fetched();
            for n in position + 1..=(position + count).min(self.messages) {
                let next = if lane.is_normal() {
                    Admission::Deliver
                } else {
                    lane.admit(id(n))
                };
                if let Admission::CountAndDeliver(delivery_count) = next {
                    self.record = Some(delivery_count);
                    lane.written = Some(delivery_count);
                }
                if let Admission::Reject(times) = next {
                    assert_eq!(self.rejected.insert(n, times), None, "rejected twice");
                } else {
                    *self.delivered.entry(n).or_default() += 1;
                    if self.poison_ids.contains(&n) {
                        return false;
                    }
                    self.finished.insert(n);
                }
                position = n;
                sync_phase += u64::from(!isolating);
                since_flush += 1;
                if since_flush >= self.flush {
                    (self.stored, since_flush) = (position, 0);
                }
            }
        }
    }
}

proptest! {
    /// Holds for any placement of poison messages and any commit frequency.
    #[test]
    fn rejects_exactly_the_poison_messages(
        messages in 1..60_u64,
        poison_ids in btree_set(1..60_u64, 0..4),
        max in 1..12_u32,
        batch in 1..8_u32,
        flush in 1..100_u64,
        sync_phase in 0..100_u64,
    ) {
        let poison_ids: std::collections::BTreeSet<_> =
            poison_ids.into_iter().filter(|n| *n <= messages).collect();
        let mut sim = CrashLoop {
            messages,
            poison_ids: poison_ids.clone(),
            env: env(max, batch),
            flush,
            sync_phase,
            stored: 0,
            record: None,
            delivered: BTreeMap::new(),
            rejected: BTreeMap::new(),
            finished: std::collections::BTreeSet::new(),
        };
        let mut crashes = 0;
        while !sim.run_process() {
            crashes += 1;
            prop_assert!(crashes < 1000, "{:?}", sim.delivered);
        }
        let rejected: std::collections::BTreeSet<_> = sim.rejected.keys().copied().collect();
        prop_assert_eq!(&rejected, &poison_ids);
        for (poison_id, times) in &sim.rejected {
            // Not every delivery is counted, so the real number can be higher.
            prop_assert_eq!(*times, max);
            prop_assert!(sim.delivered[poison_id] >= max);
        }
        for n in 1..=messages {
            prop_assert!(poison_ids.contains(&n) || sim.finished.contains(&n));
        }
        // Crashes are bounded if synchronous commits last until the next poison message.
        if sync_phase > messages {
            let each = max + 2 * ISOLATION_THRESHOLD;
            prop_assert!(crashes <= each * poison_ids.len() as u32, "{crashes}");
        }
    }
}
