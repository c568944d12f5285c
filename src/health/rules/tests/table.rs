//! Hand-written health cases that cover both sides of every threshold.

use super::*;

pub(super) fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(super) fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A partition that has been in `state` for `seconds`, with default thresholds.
pub(super) fn in_state(state: LaneState, seconds: u64) -> PartitionStatus {
    let reason = if matches!(state, Running | Starting | Paused) {
        ""
    } else {
        "why"
    };

    PartitionStatus {
        topic: "orders".into(),
        consumer: "billing".into(),
        partition: 3.into(),
        is_state_requested: state == Paused,
        state,
        reason: reason.into(),
        in_state: s(seconds),
        connects: 1,
        ..PartitionStatus::default()
    }
}

pub(super) fn with(state: LaneState, change: impl FnOnce(&mut PartitionStatus)) -> PartitionStatus {
    let mut p = in_state(state, 9);
    change(&mut p);
    p
}

fn payload_missing(ms_ago: u64) -> Vec<PartitionStatus> {
    vec![with(Running, |p| {
        p.since_payload_missing = Some(ms(ms_ago));
    })]
}

fn failed_start(seconds_ago: u64, running: usize) -> HealthContext {
    HealthContext {
        failed_starts: vec![crate::health::FailedStart {
            subject: "orders/audit".into(),
            error: "why".into(),
            age: s(seconds_ago),
            is_live_reader: false,
        }],
        ..consumers(running, running)
    }
}

/// A partition without progress for `ms_behind`, with a 3 s threshold.
pub(super) fn behind(state: LaneState, ms_behind: u64) -> PartitionStatus {
    with(state, |p| {
        p.thresholds.unhealthy_behind = s(3);
        p.behind_for = Some(ms(ms_behind));
        p.lag_entries = Some(7);
    })
}

pub(super) fn lags(state: LaneState, lag_ms: u64, entries: Option<u64>) -> PartitionStatus {
    with(state, |p| {
        p.lag = Some(ms(lag_ms));
        p.lag_entries = entries;
    })
}

/// A caught-up, idle partition with a fresh sample and a 60 s threshold.
pub(super) fn idle_partition(partition: u32, idle_ms: u64) -> PartitionStatus {
    with(Running, |p| {
        p.partition = partition.into();
        p.thresholds.degraded_silence = s(60);
        p.position_unchanged = Some(ms(idle_ms));
        p.sample_is_fresh = true;
        p.tail = Some(StreamId::new(5, 0));
        p.caught_up = true;
    })
}

/// A queue partition with a fresh sample.
pub(super) fn queue(
    state: LaneState,
    change: impl FnOnce(&mut PartitionStatus),
) -> PartitionStatus {
    with(state, |p| {
        p.sample_is_fresh = true;
        change(p);
    })
}

pub(super) fn stopped_on_request() -> PartitionStatus {
    PartitionStatus {
        is_state_requested: true,
        ..in_state(Stopped, 99_999)
    }
}

pub(super) fn consumers(all: usize, started: usize) -> HealthContext {
    HealthContext {
        consumers: all,
        consumers_started: started,
        ..HealthContext::default()
    }
}

pub(super) fn down() -> HealthContext {
    HealthContext {
        connection_error: Some("refused".into()),
        ..consumers(1, 1)
    }
}

pub(super) fn with_ownership(change: impl FnOnce(&mut Ownership)) -> HealthContext {
    let mut o = Ownership {
        topic: "orders".into(),
        consumer: "billing".into(),
        mode: Assignment::Lease,
        me: None,
        lease_state: LeaseState::Held,
        owned: vec![0],
        owners: vec![None],
        members: Vec::new(),
        unowned_for: None,
        unowned_threshold: s(10),
        renewal_rejection: None,
        start_error: None,
    };
    change(&mut o);

    HealthContext {
        ownership: vec![o],
        ..consumers(1, 1)
    }
}

pub(super) fn unassigned() -> HealthContext {
    with_ownership(|o| o.unowned_for = Some(s(11)))
}

/// The inputs, followed by the expected status and rule.
pub(super) type Row = (Vec<PartitionStatus>, HealthContext, Status, Cause);

#[allow(clippy::too_many_lines)]
pub(super) fn lane_cases() -> Vec<Row> {
    let one = || consumers(1, 1);
    let p = in_state;
    let long = 99_999;
    vec![
        // No partitions, or idle partitions.
        (vec![], consumers(0, 0), Healthy, Cause::Healthy),
        (vec![], one(), Healthy, Cause::Healthy),
        (vec![p(Running, 9)], one(), Healthy, Cause::Healthy),
        (vec![p(Running, long)], one(), Healthy, Cause::Healthy),
        (vec![p(Paused, long)], one(), Healthy, Cause::Healthy),
        (
            vec![p(Running, 9), p(Paused, long)],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        // Connection and server failures.
        (vec![], down(), Unhealthy, Cause::Unreachable),
        (vec![p(Running, 9)], down(), Unhealthy, Cause::Unreachable),
        (
            vec![p(Running, 1), p(Disconnected, 0)],
            one(),
            Unhealthy,
            Cause::Unreachable,
        ),
        (
            vec![p(Refused, 1), p(Disconnected, 0)],
            one(),
            Unhealthy,
            Cause::Unreachable,
        ),
        (
            vec![p(Running, 1), p(Refused, 0)],
            one(),
            Unhealthy,
            Cause::Refused,
        ),
        (
            vec![p(Blocked, 301), p(Refused, 0)],
            one(),
            Unhealthy,
            Cause::Refused,
        ),
        (
            vec![p(Ahead, 0), p(Refused, 0)],
            one(),
            Unhealthy,
            Cause::Refused,
        ),
        (
            vec![p(Running, 9), p(Ahead, 0)],
            one(),
            Unhealthy,
            Cause::Stopped,
        ),
        (
            vec![p(Running, 9), p(LeaseExpired, 0)],
            one(),
            Unhealthy,
            Cause::Unassigned,
        ),
        // Blocked: unhealthy after more than 300 s.
        (
            vec![p(Running, 1), p(Blocked, 0)],
            one(),
            Degraded,
            Cause::Blocked,
        ),
        (
            vec![p(Running, 1), p(Blocked, 300)],
            one(),
            Degraded,
            Cause::Blocked,
        ),
        (
            vec![with(Blocked, |p| p.in_state = ms(300_001))],
            one(),
            Unhealthy,
            Cause::Blocked,
        ),
        (
            vec![p(Blocked, 1), p(Blocked, 301)],
            one(),
            Unhealthy,
            Cause::Blocked,
        ),
        (
            vec![with(Blocked, |p| {
                p.thresholds.unhealthy_blocked = Duration::ZERO;
            })],
            one(),
            Degraded,
            Cause::Blocked,
        ),
        // Full dead letters need no threshold.
        (
            vec![with(Blocked, |p| {
                p.thresholds.unhealthy_blocked = Duration::ZERO;
                p.reported_cause = Cause::DeadLetters;
            })],
            one(),
            Unhealthy,
            Cause::DeadLetters,
        ),
        // Lag rules do not apply to a blocked partition.
        (vec![behind(Blocked, 4000)], one(), Degraded, Cause::Blocked),
        (
            vec![lags(Blocked, 999_999, Some(9))],
            one(),
            Degraded,
            Cause::Blocked,
        ),
        // A blocked partition does not count as stopped.
        (
            vec![p(Blocked, 1), p(Stopped, 1)],
            one(),
            Degraded,
            Cause::Blocked,
        ),
        // Stopped by the error policy: only degraded while another partition runs.
        (
            vec![p(Stopped, long), p(Running, 1)],
            one(),
            Degraded,
            Cause::Stopped,
        ),
        (
            vec![
                with(Stopped, |p| {
                    p.in_state = s(1_000_000);
                    p.lag_entries = Some(1_000_000);
                }),
                p(Running, 1),
            ],
            one(),
            Degraded,
            Cause::Stopped,
        ),
        // All partitions stopped.
        (
            vec![p(Stopped, 1), p(Stopped, 1)],
            one(),
            Unhealthy,
            Cause::Stopped,
        ),
        (vec![p(Stopped, 1)], one(), Unhealthy, Cause::Stopped),
        (
            vec![p(Stopped, 1), p(Paused, 1)],
            one(),
            Degraded,
            Cause::Stopped,
        ),
        (
            vec![p(Stopped, 1), p(Starting, 0)],
            one(),
            Degraded,
            Cause::Starting,
        ),
        (
            vec![
                p(Stopped, 1),
                with(Running, |p| p.partition = LaneId::Retry),
            ],
            one(),
            Unhealthy,
            Cause::Stopped,
        ),
        (
            vec![with(Stopped, |p| p.partition = LaneId::Retry)],
            one(),
            Degraded,
            Cause::Stopped,
        ),
        // Stopped on request.
        (vec![stopped_on_request()], one(), Healthy, Cause::Healthy),
        (
            vec![stopped_on_request(), p(Running, 9)],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![stopped_on_request(), p(Stopped, 9)],
            one(),
            Unhealthy,
            Cause::Stopped,
        ),
        (
            vec![stopped_on_request()],
            consumers(1, 0),
            Unhealthy,
            Cause::Stopped,
        ),
        (vec![], consumers(2, 0), Unhealthy, Cause::Stopped),
        (vec![], consumers(2, 1), Healthy, Cause::Healthy),
        (
            vec![p(Stopped, 9)],
            consumers(1, 0),
            Unhealthy,
            Cause::Stopped,
        ),
        // Still starting.
        (
            vec![p(Starting, 0), p(Starting, 0)],
            one(),
            Degraded,
            Cause::Starting,
        ),
        (
            vec![p(Starting, 0), p(Running, 1)],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![p(Starting, 0), p(Paused, 1)],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![p(Starting, 0), p(Blocked, 1)],
            one(),
            Degraded,
            Cause::Blocked,
        ),
        (
            vec![p(Starting, 0), p(Blocked, 301)],
            one(),
            Unhealthy,
            Cause::Blocked,
        ),
    ]
}

#[allow(clippy::too_many_lines)]
pub(super) fn progress_cases() -> Vec<Row> {
    let one = || consumers(1, 1);
    let p = in_state;
    let day = 24 * 3600;
    let stalls = |for_ms: u64| vec![with(Running, |p| p.handler_elapsed = Some(ms(for_ms)))];

    let gap = |ago_ms: u64| {
        vec![
            with(Running, |p| p.since_gap = Some(ms(ago_ms))),
            p(Running, 9),
        ]
    };
    vec![
        // Behind the tail: the threshold is inclusive.
        (
            vec![behind(Running, 3000)],
            one(),
            Unhealthy,
            Cause::Stalled,
        ),
        (
            vec![behind(Starting, 3000)],
            one(),
            Unhealthy,
            Cause::Stalled,
        ),
        (vec![behind(Running, 2999)], one(), Healthy, Cause::Healthy),
        (vec![behind(Paused, 9999)], one(), Healthy, Cause::Healthy),
        // The rule is disabled by default.
        (
            vec![with(Running, |p| p.behind_for = Some(s(day)))],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        // Caught up and idle for a day.
        (
            vec![with(Running, |p| {
                p.thresholds.unhealthy_behind = s(3);
                p.position_unchanged = Some(s(day));
                p.caught_up = true;
                p.lag = Some(Duration::ZERO);
            })],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        // Stalled handler: more than 300 s.
        (stalls(300_000), one(), Healthy, Cause::Healthy),
        (stalls(300_001), one(), Degraded, Cause::Stalled),
        (
            vec![with(Running, |p| {
                p.thresholds.degraded_stalled = Duration::ZERO;
                p.handler_elapsed = Some(s(day));
            })],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        // Lag: more than 120 s, unless the backlog is known to be empty.
        (
            vec![lags(Running, 120_000, Some(5))],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![lags(Running, 120_001, Some(5))],
            one(),
            Degraded,
            Cause::Lagging,
        ),
        (
            vec![with(Running, |p| {
                p.thresholds.degraded_lag = Duration::ZERO;
                p.lag = Some(s(day));
                p.retry_lag = Some(s(day));
                p.delayed_lag = Some(s(day));
            })],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![lags(Running, 120_001, None)],
            one(),
            Degraded,
            Cause::Lagging,
        ),
        (
            vec![lags(Running, 120_001, Some(0))],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![lags(Paused, 120_001, Some(5))],
            one(),
            Degraded,
            Cause::Lagging,
        ),
        (
            vec![lags(Stopped, 120_001, Some(5)), p(Running, 1)],
            one(),
            Degraded,
            Cause::Stopped,
        ),
        (
            vec![with(Running, |p| p.lag_entries = Some(1_000_000))],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        // A gap degrades health for 10 minutes, inclusive.
        (gap(0), one(), Degraded, Cause::Lost),
        (gap(600_000), one(), Degraded, Cause::Lost),
        (gap(600_001), one(), Healthy, Cause::Healthy),
        (payload_missing(600_000), one(), Degraded, Cause::Lost),
        (payload_missing(600_001), one(), Healthy, Cause::Healthy),
        // A failed start is unhealthy for as long as no consumer runs.
        (vec![], failed_start(600, 1), Degraded, Cause::Stopped),
        (vec![], failed_start(601, 1), Healthy, Cause::Healthy),
        (vec![], failed_start(601, 0), Unhealthy, Cause::Stopped),
        // Pending message: idle for more than 900 s.
        (
            vec![queue(Running, |p| p.oldest_idle = Some(s(900)))],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![queue(Running, |p| p.oldest_idle = Some(ms(900_001)))],
            one(),
            Degraded,
            Cause::Stalled,
        ),
        (
            vec![queue(Paused, |p| p.oldest_idle = Some(s(day)))],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![with(Running, |p| p.oldest_idle = Some(s(day)))],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![queue(Running, |p| {
                p.thresholds.degraded_pending = Duration::ZERO;
                p.oldest_idle = Some(s(day));
            })],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        // Deliveries: 10 or more.
        (
            vec![queue(Running, |p| p.max_deliveries = Some(9))],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![queue(Running, |p| p.max_deliveries = Some(10))],
            one(),
            Degraded,
            Cause::Failing,
        ),
        (
            vec![with(Running, |p| p.max_deliveries = Some(99))],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![queue(Running, |p| {
                p.thresholds.degraded_deliveries = 0;
                p.max_deliveries = Some(99);
            })],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![with(Running, |p| p.commit_error = Some("why".into()))],
            one(),
            Degraded,
            Cause::Refused,
        ),
        (
            vec![with(Running, |p| {
                p.commit_error = Some("why".into());
                p.commit_cause = Cause::Unreachable;
            })],
            one(),
            Degraded,
            Cause::Unreachable,
        ),
        // Dead letters: 100 or more.
        (
            vec![with(Running, |p| p.recent_dead_letters = 99)],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![with(Running, |p| p.recent_dead_letters = 100)],
            one(),
            Degraded,
            Cause::DeadLetters,
        ),
        (
            vec![with(Running, |p| {
                p.thresholds.degraded_dead_letters = 0;
                p.recent_dead_letters = 100;
                p.dead_lettered = 1_000_000;
            })],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        // Stored dead letters: 50,000 or more.
        (
            vec![with(Running, |p| p.dead_letters = Some(49_999))],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![with(Running, |p| p.dead_letters = Some(50_000))],
            one(),
            Degraded,
            Cause::DeadLetters,
        ),
        (
            vec![with(Running, |p| p.reported_cause = Cause::Failing)],
            one(),
            Degraded,
            Cause::Failing,
        ),
        (
            vec![with(Blocked, |p| p.reported_cause = Cause::Conflict)],
            one(),
            Degraded,
            Cause::Conflict,
        ),
        (
            vec![with(Blocked, |p| p.reported_cause = Cause::Full)],
            one(),
            Degraded,
            Cause::Full,
        ),
        (
            vec![with(Blocked, |p| p.reported_cause = Cause::DeadLetters)],
            one(),
            Unhealthy,
            Cause::DeadLetters,
        ),
        (
            vec![with(Running, |p| p.filter_difference = Some("why".into()))],
            one(),
            Degraded,
            Cause::Misconfigured,
        ),
        // Idle consumer: more than 60 s in all partitions.
        (
            vec![idle_partition(0, 60_000)],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![idle_partition(0, 60_001)],
            one(),
            Degraded,
            Cause::Idle,
        ),
        (
            vec![idle_partition(0, 60_001)],
            HealthContext {
                problems: vec![Problem::new(Degraded, Cause::Failing, "why")],
                ..one()
            },
            Degraded,
            Cause::Failing,
        ),
        (
            vec![idle_partition(0, 60_001)],
            HealthContext {
                primary_conflict: Some("a, b".into()),
                ..one()
            },
            Unhealthy,
            Cause::Unreachable,
        ),
        (
            vec![idle_partition(0, 60_001)],
            HealthContext {
                sentinel_error: Some("refused".into()),
                ..one()
            },
            Degraded,
            Cause::Unreachable,
        ),
        (
            vec![idle_partition(0, 60_001)],
            HealthContext {
                problems: vec![Problem::new(Degraded, Cause::Lost, "failover")],
                ..one()
            },
            Degraded,
            Cause::Lost,
        ),
        (
            vec![],
            HealthContext {
                backlogs: vec![backlog(79, false)],
                ..one()
            },
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![],
            HealthContext {
                backlogs: vec![backlog(100, false)],
                ..one()
            },
            Degraded,
            Cause::Full,
        ),
        (
            vec![],
            HealthContext {
                backlogs: vec![backlog(100, true)],
                ..one()
            },
            Unhealthy,
            Cause::Full,
        ),
        (
            vec![idle_partition(0, 60_001), idle_partition(1, 60_000)],
            one(),
            Healthy,
            Cause::Healthy,
        ),
        (
            vec![idle_partition(0, 60_001), stopped_on_request()],
            one(),
            Degraded,
            Cause::Idle,
        ),
    ]
}

fn backlog(percent: u64, has_rejected: bool) -> crate::metrics::Backlog {
    crate::metrics::Backlog {
        percent,
        has_rejected,
        ..Default::default()
    }
}
