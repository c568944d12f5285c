mod table;

use std::{collections::BTreeSet, time::Duration};

use LaneState::{
    Ahead, Blocked, Disconnected, LeaseExpired, Paused, Refused, Running, Starting, Stopped,
};
use Status::{Degraded, Healthy, Unhealthy};
use proptest::prelude::*;

use self::table::*;
use super::*;
use crate::metrics::RequestTotals;
use crate::{
    config::{Assignment, settings_table},
    wire::{Position, StreamId},
};

fn first_problem(partition: &PartitionStatus) -> (Status, Cause) {
    let problems = diagnose(partition);
    problems
        .first()
        .map_or((Healthy, Cause::Healthy), |p| (p.status, p.cause))
}

/// Cases in which several rules match.
#[allow(clippy::too_many_lines)]
fn priority_cases() -> Vec<Row> {
    let one = || consumers(1, 1);
    let p = in_state;
    let many = [
        behind(Running, 3000),
        lags(Running, 120_001, None),
        p(Blocked, 301),
    ];

    let without_the_first = |n: usize| {
        let mut order = [2, 0, 1].map(|i| many[i].clone()).to_vec();
        order.drain(..n);
        order
    };

    let lagging = || vec![lags(Running, 120_001, None)];
    let rejected = |state| {
        with_ownership(|o| {
            o.lease_state = state;
            o.renewal_rejection = Some((Cause::Refused, "NOREPLICAS".into()));
        })
    };
    let superseded = || with_ownership(|o| o.lease_state = LeaseState::Superseded);
    vec![
        (without_the_first(0), one(), Unhealthy, Cause::Blocked),
        (without_the_first(1), one(), Unhealthy, Cause::Stalled),
        (without_the_first(2), one(), Degraded, Cause::Lagging),
        (
            vec![behind(Running, 3000)],
            consumers(1, 0),
            Unhealthy,
            Cause::Stopped,
        ),
        // A slot that migrates for longer than `lease_ttl` is the cause of the expiry.
        (
            vec![p(LeaseExpired, 0)],
            with_ownership(|o| o.renewal_rejection = Some((Cause::Migrating, "TRYAGAIN".into()))),
            Unhealthy,
            Cause::Migrating,
        ),
        (
            vec![PartitionStatus {
                reported_cause: Cause::Unreplicated,
                ..p(Blocked, 1)
            }],
            one(),
            Degraded,
            Cause::Unreplicated,
        ),
        // Assignment rules.
        (vec![p(Blocked, 1)], superseded(), Unhealthy, Cause::Stopped),
        (vec![p(Ahead, 0)], superseded(), Unhealthy, Cause::Stopped),
        (
            vec![p(Running, 1)],
            with_ownership(|o| o.lease_state = LeaseState::LeaseExpired),
            Unhealthy,
            Cause::Unassigned,
        ),
        (
            vec![p(Running, 1)],
            rejected(LeaseState::Held),
            Degraded,
            Cause::Refused,
        ),
        (
            vec![],
            rejected(LeaseState::LeaseExpired),
            Unhealthy,
            Cause::Refused,
        ),
        (
            vec![],
            rejected(LeaseState::Joining),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![],
            with_ownership(|o| o.lease_state = LeaseState::Joining),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![p(Running, 1)],
            with_ownership(|o| o.unowned_for = Some(s(10))),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![p(Running, 1)],
            with_ownership(|o| o.unowned_for = Some(ms(10_001))),
            Degraded,
            Cause::Unassigned,
        ),
        (
            lagging(),
            with_ownership(|o| o.unowned_for = Some(s(11))),
            Degraded,
            Cause::Unassigned,
        ),
        (
            vec![with(Running, |p| p.since_gap = Some(s(1)))],
            unassigned(),
            Degraded,
            Cause::Unassigned,
        ),
        (
            vec![p(Blocked, 1)],
            unassigned(),
            Degraded,
            Cause::Unassigned,
        ),
        (
            vec![idle_partition(0, 60_001)],
            unassigned(),
            Degraded,
            Cause::Unassigned,
        ),
        // Priority among the degraded rules.
        (
            vec![with(Running, |p| p.since_gap = Some(s(1))), p(Stopped, 1)],
            one(),
            Degraded,
            Cause::Stopped,
        ),
        (
            vec![
                lags(Running, 120_001, None),
                with(Running, |p| p.handler_elapsed = Some(s(301))),
            ],
            one(),
            Degraded,
            Cause::Stalled,
        ),
        (
            vec![with(Paused, |p| p.is_state_requested = false)],
            one(),
            Degraded,
            Cause::Paused,
        ),
        (
            vec![with(Running, |p| {
                p.unanswered = Some(RequestTotals::default());
            })],
            one(),
            Degraded,
            Cause::Unanswered,
        ),
        (
            vec![idle_partition(0, 60_001), p(Running, 1)],
            one(),
            Healthy,
            Cause::Healthy,
        ),
    ]
}

#[test]
fn highest_priority_rule_determines_status() {
    let rows: Vec<Row> = [lane_cases(), progress_cases(), priority_cases()].concat();
    assert!(rows.len() >= 100, "{}", rows.len());
    let mut covered = BTreeSet::new();
    for (partitions, context, status, cause) in rows {
        let h = evaluate(&partitions, &context);
        let states: Vec<_> = partitions.iter().map(|p| (p.state, p.in_state)).collect();
        let shown = format!("{states:?} {context:?}: {h}");
        assert_eq!((h.status, h.cause), (status, cause), "{shown}");
        assert_eq!(h.description.is_empty(), cause == Cause::Healthy, "{shown}");
        assert_eq!(h.problems.is_empty(), cause == Cause::Healthy, "{shown}");
        covered.insert(cause);
    }

    let all: BTreeSet<_> = Cause::ALL.iter().copied().collect();
    assert_eq!(covered, all, "every rule needs a test case");
}

#[test]
fn single_partition_uses_per_partition_rules() {
    let rows = [
        (in_state(Running, 9), Healthy, Cause::Healthy),
        (in_state(Starting, 9), Healthy, Cause::Healthy),
        (in_state(Paused, 99_999), Healthy, Cause::Healthy),
        (stopped_on_request(), Healthy, Cause::Healthy),
        (in_state(Disconnected, 0), Unhealthy, Cause::Unreachable),
        (in_state(Refused, 0), Unhealthy, Cause::Refused),
        (in_state(Ahead, 0), Unhealthy, Cause::Stopped),
        (in_state(LeaseExpired, 0), Unhealthy, Cause::Unassigned),
        (in_state(Blocked, 300), Degraded, Cause::Blocked),
        (in_state(Blocked, 301), Unhealthy, Cause::Blocked),
        // Only a process is unhealthy if all its partitions are stopped.
        (in_state(Stopped, 99_999), Degraded, Cause::Stopped),
        (behind(Running, 3000), Unhealthy, Cause::Stalled),
        (lags(Running, 120_001, Some(1)), Degraded, Cause::Lagging),
        (
            with(Running, |p| p.is_failing = true),
            Degraded,
            Cause::Failing,
        ),
        (
            with(Running, |p| p.since_skip = Some(s(600))),
            Degraded,
            Cause::Lost,
        ),
        (
            with(Running, |p| p.since_skip = Some(s(601))),
            Healthy,
            Cause::Healthy,
        ),
        (idle_partition(0, 99_999_999), Healthy, Cause::Healthy),
    ];
    for (partition, status, cause) in rows {
        let g = first_problem(&partition);
        assert_eq!(g, (status, cause), "{partition:?}");
    }
}

#[test]
fn consumer_is_idle_only_if_all_partitions_are_caught_up() {
    let silent = |partitions: &[PartitionStatus]| {
        let found = find_idle(partitions);
        found
            .iter()
            .map(|s| {
                (
                    format!("{}/{}", s.topic, s.consumer),
                    s.position_unchanged.unwrap(),
                )
            })
            .collect::<Vec<_>>()
    };

    let of = |consumer: &str, p: PartitionStatus| PartitionStatus {
        consumer: consumer.into(),
        ..p
    };

    let quiet = || idle_partition(0, 61_000);
    assert_eq!(silent(&[]), []);
    let expected = [("orders/billing".to_owned(), s(61))];
    assert_eq!(silent(&[quiet()]), expected);
    assert_eq!(
        silent(&[idle_partition(1, 99_000), quiet()]),
        expected,
        "the shortest idle time is reported"
    );

    // Consumers are evaluated independently.
    let other = of("other", idle_partition(0, 5));
    assert_eq!(silent(&[other.clone(), quiet()]), expected);
    let loud = of("other", idle_partition(1, 70_000));
    assert_eq!(silent(&[other, quiet(), loud]), expected);

    for (name, change) in [
        (
            "off",
            (|p| p.thresholds.degraded_silence = Duration::ZERO) as fn(&mut PartitionStatus),
        ),
        ("old", |p| p.sample_is_fresh = false),
        ("unknown", |p| p.tail = None),
        ("behind", |p| p.behind_for = Some(Duration::ZERO)),
        ("nowhere", |p| p.position_unchanged = None),
        ("blocked", |p| p.state = Blocked),
        ("starting", |p| p.state = Starting),
        ("paused", |p| p.state = Paused),
    ] {
        let mut p = quiet();
        change(&mut p);
        assert_eq!(silent(&[quiet(), p]), [], "{name}");
    }

    // The retry lane is ignored.
    let retries = PartitionStatus {
        partition: LaneId::Retry,
        ..idle_partition(0, 1)
    };
    assert_eq!(silent(&[retries, quiet()]), expected);
}

#[test]
fn description_includes_partition_duration_and_reason() {
    let one = consumers(1, 1);
    let description = |p: &[PartitionStatus]| evaluate(p, &one).description;
    assert_eq!(evaluate(&[], &one).to_string(), "Healthy");
    let h = evaluate(&[in_state(Blocked, 301)], &one);
    assert!(
        h.to_string()
            .starts_with("Unhealthy (blocked): orders[3]/billing")
    );
    assert_eq!(
        h.description,
        "orders[3]/billing: why; unhealthy_blocked is 5m (blocked for 301.0 s)"
    );

    let mut frozen = behind(Running, 3040);
    frozen.position = Position {
        id: StreamId::new(7, 1),
        ..Position::default()
    };
    frozen.tail = Some(StreamId::new(9, 0));

    let text = description(&[frozen]);
    for part in [
        "behind the tail for 3.0 s",
        "unhealthy_behind of 3",
        "7-1",
        "9-0",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }

    let uncounted = with(Running, |p| {
        p.since_gap = Some(s(1));
        p.gaps = 2;
    });
    let text = description(&[uncounted]);
    assert!(
        text.ends_with("lost an unknown number of messages"),
        "{text}"
    );

    // Each rule appears once, in priority order.
    let gap = with(Running, |p| {
        p.since_gap = Some(s(1));
        p.gaps = 2;
        p.lost = 85;
    });
    let all = [
        gap,
        in_state(Blocked, 1),
        in_state(Blocked, 2),
        lags(Running, 121_000, None),
    ];
    assert_eq!(
        description(&all),
        "orders[3]/billing: why (blocked for 1.0 s) (and 1 more); orders[3]/billing: an unknown number \
         of messages waiting, the oldest for up to 121.0 s; degraded_lag is 2m; orders[3]/billing: found a \
         gap 1.0 s ago; 2 gaps since start lost 85 messages, plus any that cannot be counted"
    );

    let causes: Vec<_> = evaluate(&all, &one)
        .problems
        .iter()
        .map(|r| r.cause)
        .collect();
    assert_eq!(
        causes,
        [Cause::Blocked, Cause::Blocked, Cause::Lagging, Cause::Lost]
    );
}

#[test]
fn outage_and_idleness_do_not_fail_liveness() {
    let live = |partitions: &[PartitionStatus], context: &HealthContext| {
        let h = evaluate(partitions, context);
        (h.is_live(), h.is_ready())
    };

    let one = consumers(1, 1);
    let worst = [behind(Running, 9999), in_state(Stopped, 9)];
    assert_eq!(live(&worst, &down()), (true, false), "Redis is unreachable");
    assert_eq!(live(&worst, &one), (false, true));

    let disk_is_full = HealthContext {
        write_rejection: Some("MISCONF".into()),
        ..consumers(1, 1)
    };
    assert_eq!(live(&worst, &disk_is_full), (true, false));

    // A lane can detect an outage before any connection attempt has failed.
    let disconnected = [behind(Running, 9999), in_state(Disconnected, 0)];
    assert_eq!(live(&disconnected, &one), (true, false));
    assert_eq!(live(&[in_state(Stopped, 9)], &one), (true, true));
    let dead = HealthContext {
        liveness_failures: vec!["its thread has ended".into()],
        ..consumers(1, 1)
    };
    assert_eq!(live(&[], &dead), (false, true));
    assert_eq!(live(&[in_state(Paused, 99_999)], &one), (true, true));
    assert_eq!(live(&[idle_partition(0, 99_999_999)], &one), (true, true));
    assert_eq!(live(&[], &one), (true, true));
    assert_eq!(live(&[in_state(Starting, 0)], &one), (true, false));
    for cause in [
        Cause::Blocked,
        Cause::Unreachable,
        Cause::Refused,
        Cause::Full,
        Cause::DeadLetters,
    ] {
        let mut blocked = in_state(Blocked, 999);
        blocked.reported_cause = cause;
        assert_eq!(live(&[blocked], &one), (true, true), "{cause}");
    }
    assert_eq!(live(&[in_state(Blocked, 9)], &one), (true, true));
    assert_eq!(
        live(&[stopped_on_request()], &consumers(1, 0)),
        (true, false)
    );
}

#[test]
fn only_exited_or_stalled_lanes_fail_liveness() {
    let limit = Duration::from_mins(5);
    let second = Duration::from_secs(1);
    for state in LaneState::ALL {
        for (has_exited, call, limit, is_live) in [
            (false, None, limit, true),
            (true, None, limit, state == Stopped),
            (false, Some(limit), limit, true),
            (false, Some(limit + second), limit, false),
            (false, Some(limit * 9), Duration::ZERO, true),
        ] {
            let mut p = in_state(state, 0);
            p.handler_elapsed = call;
            p.thresholds.degraded_stalled = limit;
            let failure = liveness_failure(&p, has_exited);
            assert_eq!(failure.is_none(), is_live, "{state:?} {call:?} {failure:?}");
        }
    }
}

/// Compares the names, order and default thresholds.
#[test]
fn documented_causes_match_code() {
    let page = include_str!("../causes.md");
    let rows: Vec<Vec<&str>> = page
        .lines()
        .filter(|l| l.starts_with("| `"))
        .map(|l| l.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    let mut documented: Vec<_> = rows.iter().map(|r| r[0].trim_matches('`')).collect();
    documented.dedup();
    let names: Vec<_> = Cause::ALL.iter().map(|cause| cause.name()).collect();
    assert_eq!(documented, names);

    let keys = settings_table();
    let mut thresholds = 0;
    for row in &rows {
        assert_eq!(row.len(), 4, "{row:?}");
        let Some((key, default)) = row[3].split_once("` ") else {
            assert!(["", "15 minutes", "10", "100"].contains(&row[3]), "{row:?}");
            continue;
        };

        thresholds += 1;
        let key = key.trim_matches('`');
        let default = default.trim_matches(['(', ')']).trim_end_matches(": off");
        let line = keys
            .lines()
            .find(|l| l.starts_with(&format!("| `consumers.<name>.{key}` |")));
        let line = line.unwrap_or_else(|| panic!("{key} is not a setting"));
        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        assert_eq!(cells[3], default, "{key}");
    }
    assert_eq!(thresholds, 7);
}

fn any_state() -> impl Strategy<Value = LaneState> {
    prop::sample::select(&LaneState::ALL[..])
}

/// Durations up to 8 s, plus the extremes.
fn any_time() -> impl Strategy<Value = Duration> {
    prop_oneof![
        (0..8000u64).prop_map(ms),
        Just(Duration::MAX),
        Just(Duration::ZERO)
    ]
}

fn maybe_time() -> impl Strategy<Value = Option<Duration>> {
    prop::option::of(any_time())
}

prop_compose! {
    fn any_partition()(
        (state, is_state_requested, partition, in_state) in
            (any_state(), any::<bool>(), prop::sample::select(vec![0.into(), 1.into(), LaneId::Retry]), any_time()),
        (entries, lag, behind_for, handler_elapsed) in
            (prop::option::of(0..3u64), maybe_time(), maybe_time(), maybe_time()),
        (unchanged, since_gap, fresh, tail, caught_up) in
            (maybe_time(), maybe_time(), any::<bool>(), prop::option::of(0..3u64), any::<bool>()),
        (idle, deliveries, letters) in (maybe_time(), prop::option::of(0..20u64), 0..200u64),
        limits in prop::array::uniform6(any_time()),
        (degraded_deliveries, degraded_dead_letters) in (0..12u64, 0..120u64),
        consumer in 0..2u8,
    ) -> PartitionStatus {
        let mut p = crate::health::PartitionStatus {
            state,
            partition,
            in_state,
            lag_entries: entries,
            lag,
            behind_for,
            handler_elapsed,
            position_unchanged: unchanged,
            since_gap,
            sample_is_fresh: fresh,
            tail: tail.map(|n| StreamId::new(n, 0)),
            caught_up,
            oldest_idle: idle,
            max_deliveries: deliveries,
            recent_dead_letters: letters,
            is_state_requested,
            consumer: if consumer == 0 { "a".into() } else { "b".into() },
            ..PartitionStatus::default()
        };
        [
            p.thresholds.unhealthy_blocked,
            p.thresholds.unhealthy_behind, p.thresholds.degraded_lag,
            p.thresholds.degraded_stalled, p.thresholds.degraded_silence,
            p.thresholds.degraded_pending,
        ] = limits;
        p.thresholds.degraded_deliveries = degraded_deliveries;
        p.thresholds.degraded_dead_letters = degraded_dead_letters;
        p
    }
}

/// Makes one property of a partition worse.
fn worsen(p: &PartitionStatus, how: usize, by: Duration) -> PartitionStatus {
    let mut p = p.clone();
    let later = |t: Option<Duration>| Some(t.unwrap_or_default().saturating_add(by));
    match how {
        0 => p.in_state = p.in_state.saturating_add(by),
        1 => p.lag = later(p.lag),
        2 => p.behind_for = p.behind_for.map(|t| t.saturating_add(by)),
        3 => p.handler_elapsed = later(p.handler_elapsed),
        4 => p.oldest_idle = later(p.oldest_idle),
        5 => p.max_deliveries = Some(p.max_deliveries.unwrap_or_default() + 1),
        6 => p.recent_dead_letters += 1,
        7 => p.position_unchanged = later(p.position_unchanged),
        8 => p.since_gap = p.since_gap.map(|t| t.saturating_sub(by)),
        9 => p.lag_entries = p.lag_entries.map(|n| n + 1),
        _ => p.state = Disconnected,
    }

    p
}

const MUTATIONS: usize = 11;

proptest! {
    /// The overall status is also never better than that of any partition.
    #[test]
    fn evaluation_is_deterministic_and_monotonic(
        partitions in prop::collection::vec(any_partition(), 0..5),
        (all, started, connection_error) in (0..3usize, 0..3usize, prop::option::of(Just("away".to_owned()))),
        (which, how, by) in (any::<prop::sample::Index>(), 0..MUTATIONS, any_time()),
    ) {
        let context = HealthContext { connection_error, ..consumers(all, started.min(all)) };
        let h = evaluate(&partitions, &context);
        prop_assert_eq!(&h, &evaluate(&partitions, &context));
        prop_assert_eq!(h.status == Healthy, h.description.is_empty());
        prop_assert!(h.problems.windows(2).all(|w| w[0].status >= w[1].status));
        for p in &partitions {
            prop_assert!(h.status >= first_problem(p).0, "{:?}", p);
        }
        prop_assert!(h.is_live() || h.status == Unhealthy);
        prop_assert!(context.connection_error.is_none() || h.is_live());
        if partitions.is_empty() {
            return Ok(());
        }
        let at = which.index(partitions.len());
        let worse = worsen(&partitions[at], how, by);
        prop_assert!(first_problem(&worse).0 >= first_problem(&partitions[at]).0, "{:?}", worse);
        let mut after = partitions.clone();
        after[at] = worse;
        let then = evaluate(&after, &context);
        prop_assert!(then.status >= h.status, "{h}\n{then}\n{:?}", after[at]);
        // An outage is always unhealthy.
        let away = HealthContext { connection_error: Some("away".into()), ..context };
        prop_assert!(evaluate(&partitions, &away).status == Unhealthy);
    }
}

#[test]
fn earlier_loss_is_reported_once_and_for_ten_minutes() {
    let gap = |consumer: &str, seconds: Option<u64>| PartitionStatus {
        consumer: consumer.into(),
        since_gap: seconds.map(Duration::from_secs),
        ..PartitionStatus::default()
    };

    for (name, age, lane, expected) in [
        ("moved", 600, None, 1),
        ("expired", 601, None, 0),
        ("returned", 1, Some(gap("c", None)), 1),
        ("not moved", 1, Some(gap("c", Some(1))), 0),
        ("another consumer", 1, Some(gap("d", Some(1))), 1),
    ] {
        let losses = earlier_losses(&gap("c", Some(age)), lane.as_slice());
        assert_eq!(losses.len(), expected, "{name}");
    }
}
