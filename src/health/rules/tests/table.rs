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
        partition: 3,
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
        failed_starts: vec![("orders/audit".into(), "why".into(), s(seconds_ago))],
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
        p.partition = partition;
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
        reason: String::new(),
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
pub(super) type Row = (Vec<PartitionStatus>, HealthContext, Status, Rule);

#[allow(clippy::too_many_lines)]
pub(super) fn lane_cases() -> Vec<Row> {
    let one = || consumers(1, 1);
    let p = in_state;
    let long = 99_999;
    vec![
        // No partitions, or idle partitions.
        (vec![], consumers(0, 0), Healthy, Rule::Healthy),
        (vec![], one(), Healthy, Rule::Healthy),
        (vec![p(Running, 9)], one(), Healthy, Rule::Healthy),
        (vec![p(Running, long)], one(), Healthy, Rule::Healthy),
        (vec![p(Paused, long)], one(), Healthy, Rule::Healthy),
        (
            vec![p(Running, 9), p(Paused, long)],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        // Connection and server failures.
        (vec![], down(), Unhealthy, Rule::ConnectionDown),
        (vec![p(Running, 9)], down(), Unhealthy, Rule::ConnectionDown),
        (
            vec![p(Running, 1), p(Disconnected, 0)],
            one(),
            Unhealthy,
            Rule::ConnectionDown,
        ),
        (
            vec![p(Refused, 1), p(Disconnected, 0)],
            one(),
            Unhealthy,
            Rule::ConnectionDown,
        ),
        (
            vec![p(Running, 1), p(Refused, 0)],
            one(),
            Unhealthy,
            Rule::Refused,
        ),
        (
            vec![p(Blocked, 301), p(Refused, 0)],
            one(),
            Unhealthy,
            Rule::Refused,
        ),
        (
            vec![p(Ahead, 0), p(Refused, 0)],
            one(),
            Unhealthy,
            Rule::Refused,
        ),
        (
            vec![p(Running, 9), p(Ahead, 0)],
            one(),
            Unhealthy,
            Rule::PositionAhead,
        ),
        (
            vec![p(Running, 9), p(LeaseExpired, 0)],
            one(),
            Unhealthy,
            Rule::LeaseExpired,
        ),
        // Blocked: unhealthy after more than 300 s.
        (
            vec![p(Running, 1), p(Blocked, 0)],
            one(),
            Degraded,
            Rule::Blocked,
        ),
        (
            vec![p(Running, 1), p(Blocked, 300)],
            one(),
            Degraded,
            Rule::Blocked,
        ),
        (
            vec![with(Blocked, |p| p.in_state = ms(300_001))],
            one(),
            Unhealthy,
            Rule::BlockedTooLong,
        ),
        (
            vec![p(Blocked, 1), p(Blocked, 301)],
            one(),
            Unhealthy,
            Rule::BlockedTooLong,
        ),
        (
            vec![with(Blocked, |p| {
                p.thresholds.unhealthy_blocked = Duration::ZERO;
            })],
            one(),
            Unhealthy,
            Rule::BlockedTooLong,
        ),
        // Lag rules do not apply to a blocked partition.
        (vec![behind(Blocked, 4000)], one(), Degraded, Rule::Blocked),
        (
            vec![lags(Blocked, 999_999, Some(9))],
            one(),
            Degraded,
            Rule::Blocked,
        ),
        // A blocked partition does not count as stopped.
        (
            vec![p(Blocked, 1), p(Stopped, 1)],
            one(),
            Degraded,
            Rule::Blocked,
        ),
        // Stopped by the error policy: only degraded while another partition runs.
        (
            vec![p(Stopped, long), p(Running, 1)],
            one(),
            Degraded,
            Rule::Stopped,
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
            Rule::Stopped,
        ),
        // All partitions stopped.
        (
            vec![p(Stopped, 1), p(Stopped, 1)],
            one(),
            Unhealthy,
            Rule::AllPartitionsStopped,
        ),
        (
            vec![p(Stopped, 1)],
            one(),
            Unhealthy,
            Rule::AllPartitionsStopped,
        ),
        (
            vec![p(Stopped, 1), p(Paused, 1)],
            one(),
            Degraded,
            Rule::Stopped,
        ),
        (
            vec![p(Stopped, 1), p(Starting, 0)],
            one(),
            Degraded,
            Rule::Starting,
        ),
        (
            vec![
                p(Stopped, 1),
                with(Running, |p| p.partition = PartitionStatus::RETRIES),
            ],
            one(),
            Unhealthy,
            Rule::AllPartitionsStopped,
        ),
        (
            vec![with(Stopped, |p| p.partition = PartitionStatus::RETRIES)],
            one(),
            Degraded,
            Rule::Stopped,
        ),
        // Stopped on request.
        (vec![stopped_on_request()], one(), Healthy, Rule::Healthy),
        (
            vec![stopped_on_request(), p(Running, 9)],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![stopped_on_request(), p(Stopped, 9)],
            one(),
            Unhealthy,
            Rule::AllPartitionsStopped,
        ),
        (
            vec![stopped_on_request()],
            consumers(1, 0),
            Unhealthy,
            Rule::NoConsumerStarted,
        ),
        (vec![], consumers(2, 0), Unhealthy, Rule::NoConsumerStarted),
        (vec![], consumers(2, 1), Healthy, Rule::Healthy),
        (
            vec![p(Stopped, 9)],
            consumers(1, 0),
            Unhealthy,
            Rule::NoConsumerStarted,
        ),
        // Still starting.
        (
            vec![p(Starting, 0), p(Starting, 0)],
            one(),
            Degraded,
            Rule::Starting,
        ),
        (
            vec![p(Starting, 0), p(Running, 1)],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![p(Starting, 0), p(Paused, 1)],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![p(Starting, 0), p(Blocked, 1)],
            one(),
            Degraded,
            Rule::Blocked,
        ),
        (
            vec![p(Starting, 0), p(Blocked, 301)],
            one(),
            Unhealthy,
            Rule::BlockedTooLong,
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
            Rule::BehindTail,
        ),
        (
            vec![behind(Starting, 3000)],
            one(),
            Unhealthy,
            Rule::BehindTail,
        ),
        (vec![behind(Running, 2999)], one(), Healthy, Rule::Healthy),
        (vec![behind(Paused, 9999)], one(), Healthy, Rule::Healthy),
        // The rule is disabled by default.
        (
            vec![with(Running, |p| p.behind_for = Some(s(day)))],
            one(),
            Healthy,
            Rule::Healthy,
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
            Rule::Healthy,
        ),
        // Stalled handler: more than 300 s.
        (stalls(300_000), one(), Healthy, Rule::Healthy),
        (stalls(300_001), one(), Degraded, Rule::Stalled),
        (
            vec![with(Running, |p| {
                p.thresholds.degraded_stalled = Duration::ZERO;
                p.handler_elapsed = Some(s(day));
            })],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        // Lag: more than 120 s, unless the backlog is known to be empty.
        (
            vec![lags(Running, 120_000, Some(5))],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![lags(Running, 120_001, Some(5))],
            one(),
            Degraded,
            Rule::Lagging,
        ),
        (
            vec![lags(Running, 120_001, None)],
            one(),
            Degraded,
            Rule::Lagging,
        ),
        (
            vec![lags(Running, 120_001, Some(0))],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![lags(Paused, 120_001, Some(5))],
            one(),
            Degraded,
            Rule::Lagging,
        ),
        (
            vec![lags(Stopped, 120_001, Some(5)), p(Running, 1)],
            one(),
            Degraded,
            Rule::Stopped,
        ),
        (
            vec![with(Running, |p| p.lag_entries = Some(1_000_000))],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        // A gap degrades health for 10 minutes, inclusive.
        (gap(0), one(), Degraded, Rule::Gap),
        (gap(600_000), one(), Degraded, Rule::Gap),
        (gap(600_001), one(), Healthy, Rule::Healthy),
        (
            payload_missing(600_000),
            one(),
            Degraded,
            Rule::PayloadMissing,
        ),
        (payload_missing(600_001), one(), Healthy, Rule::Healthy),
        // A failed start is unhealthy for as long as no consumer runs.
        (vec![], failed_start(600, 1), Degraded, Rule::StartFailed),
        (vec![], failed_start(601, 1), Healthy, Rule::Healthy),
        (
            vec![],
            failed_start(601, 0),
            Unhealthy,
            Rule::NoConsumerStarted,
        ),
        // Pending message: idle for more than 900 s.
        (
            vec![queue(Running, |p| p.oldest_idle = Some(s(900)))],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![queue(Running, |p| p.oldest_idle = Some(ms(900_001)))],
            one(),
            Degraded,
            Rule::PendingTooLong,
        ),
        (
            vec![queue(Paused, |p| p.oldest_idle = Some(s(day)))],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![with(Running, |p| p.oldest_idle = Some(s(day)))],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![queue(Running, |p| {
                p.thresholds.degraded_pending = Duration::ZERO;
                p.oldest_idle = Some(s(day));
            })],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        // Deliveries: 10 or more.
        (
            vec![queue(Running, |p| p.max_deliveries = Some(9))],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![queue(Running, |p| p.max_deliveries = Some(10))],
            one(),
            Degraded,
            Rule::DeliveredTooOften,
        ),
        (
            vec![with(Running, |p| p.max_deliveries = Some(99))],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![queue(Running, |p| {
                p.thresholds.degraded_deliveries = 0;
                p.max_deliveries = Some(99);
            })],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![with(Running, |p| p.commit_error = Some("why".into()))],
            one(),
            Degraded,
            Rule::CommitFailing,
        ),
        // Dead letters: 100 or more.
        (
            vec![with(Running, |p| p.recent_dead_letters = 99)],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![with(Running, |p| p.recent_dead_letters = 100)],
            one(),
            Degraded,
            Rule::DeadLetters,
        ),
        (
            vec![with(Running, |p| {
                p.thresholds.degraded_dead_letters = 0;
                p.recent_dead_letters = 100;
                p.dead_lettered = 1_000_000;
            })],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        // Stored dead letters: 50,000 or more.
        (
            vec![with(Running, |p| p.dead_letters = Some(49_999))],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![with(Running, |p| p.dead_letters = Some(50_000))],
            one(),
            Degraded,
            Rule::DeadLettersHalfFull,
        ),
        (
            vec![with(Blocked, |p| p.dead_letters_full = true)],
            one(),
            Unhealthy,
            Rule::DeadLettersFull,
        ),
        // Idle consumer: more than 60 s in all partitions.
        (
            vec![idle_partition(0, 60_000)],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (vec![idle_partition(0, 60_001)], one(), Degraded, Rule::Idle),
        (
            vec![idle_partition(0, 60_001)],
            HealthContext {
                publish_failures: vec![("t".into(), "OOM".into())],
                ..one()
            },
            Degraded,
            Rule::PublishFailing,
        ),
        (
            vec![idle_partition(0, 60_001)],
            HealthContext {
                primary_conflict: Some("a, b".into()),
                ..one()
            },
            Unhealthy,
            Rule::MultiplePrimaries,
        ),
        (
            vec![idle_partition(0, 60_001)],
            HealthContext {
                sentinel_error: Some("refused".into()),
                ..one()
            },
            Degraded,
            Rule::SentinelsDown,
        ),
        (
            vec![idle_partition(0, 60_001)],
            HealthContext {
                lost_tails: vec![("t".into(), "failover".into())],
                ..one()
            },
            Degraded,
            Rule::TailLost,
        ),
        (
            vec![],
            HealthContext {
                backlogs: vec![(backlog(79), false)],
                ..one()
            },
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![],
            HealthContext {
                backlogs: vec![(backlog(100), false)],
                ..one()
            },
            Degraded,
            Rule::BacklogHigh,
        ),
        (
            vec![],
            HealthContext {
                backlogs: vec![(backlog(100), true)],
                ..one()
            },
            Unhealthy,
            Rule::TopicFull,
        ),
        (
            vec![idle_partition(0, 60_001), idle_partition(1, 60_000)],
            one(),
            Healthy,
            Rule::Healthy,
        ),
        (
            vec![idle_partition(0, 60_001), stopped_on_request()],
            one(),
            Degraded,
            Rule::Idle,
        ),
    ]
}

fn backlog(percent: u64) -> crate::metrics::Backlog {
    crate::metrics::Backlog {
        percent,
        ..Default::default()
    }
}
