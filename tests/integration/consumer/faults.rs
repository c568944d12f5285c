//! Faults that concern only leases, pending entries or positions. The conformance suite has those of all modes.

use streamlane::{
    admin::consumers::ConsumerProgress,
    config::OnError,
    consumer::{ConsumerBuilder, GapCause, LaneState, LeaseState},
    health::{Cause, Status},
    *,
};

use crate::support::{case::Case, *};

/// Appends entries with the IDs `1-1` to `count-1` to partition 0, and makes them pending for `member`.
fn add_pending(case: &Case, member: &str, count: u32) {
    let script =
        "for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], n .. '-1', 'b', n, 't', 'T') end";
    let key = stream_key(&case.topic, 0);
    run_command(
        &case.server,
        &["EVAL", script, "1", &key, &count.to_string()],
    );
    case.redis(&format!("XGROUP CREATE {key} c 0"));
    case.redis(&format!("XREADGROUP GROUP c {member} STREAMS {key} >"));
}

fn progress(case: &Case) -> ConsumerProgress {
    case.streams.admin().progress(&case.topic, "c").unwrap()
}

fn drain_handles_the_pending_entries_of_a_crashed_member(mode: Mode) {
    let case = Case::new(mode, 1);
    add_pending(&case, "a#0a1b2c3d", 5);
    case.start(|b| b.max_deliveries(1)).finish();
    assert_eq!(case.calls.len(), 5);
}
in_modes!(drain_handles_the_pending_entries_of_a_crashed_member: work_queue, pool, leased_queue);

fn one_scan_reclaims_stale_entries_behind_many_fresh_ones(mode: Mode) {
    let case = Case::new(mode, 1);
    add_pending(&case, "other", 6250);
    let ids: Vec<_> = (6001..=6250).map(|n| format!("{n}-1")).collect();
    let key = stream_key(&case.topic, 0);
    let ids = ids.join(" ");
    case.redis(&format!("XCLAIM {key} c other 0 {ids} IDLE 999000 JUSTID"));
    // The default claim interval is longer than the wait below.
    let _instance = case.start(|b| b);
    assert_eq!(case.calls.wait_for(250).len(), 250);
}
in_modes!(one_scan_reclaims_stale_entries_behind_many_fresh_ones: work_queue);

fn waiting_for_the_leases_of_a_previous_process_is_reported(mode: Mode) {
    let case = Case::new(mode, 1);
    let hash = format!("re:o:{{{}}}:c", case.topic);
    let crashed = case.start(|b| b);
    let lease = case.redis(&format!("HGET {hash} 0")).text();
    drop(crashed);
    let (owner, _) = lease.rsplit_once('#').unwrap();

    // A RedisEvents process cannot be fenced, so its successor must wait.
    case.redis(&format!("HSET {hash} 0 {owner}"));
    case.publish(0, &numbers(0..3));

    let instance = case.start(|b| b);
    let health = instance.streams.health();
    assert_eq!(
        (health.status, health.is_ready()),
        (Status::Degraded, false)
    );
    assert_eq!(progress(&case).partitions[0].cause(), Cause::Unassigned);
    let mut reasons = health.problems.iter().map(ToString::to_string);
    assert!(reasons.any(|reason| reason.contains("previous process of a")));

    let e = instance.with(|c| c.drain(10 * SHORT)).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Timeout);
    assert!(e.to_string().contains("partitions=[0]"), "{e}");

    let instance = case.start(|b| b);
    case.redis(&format!("HDEL {hash} 0"));
    instance.finish();
    assert_eq!(case.calls.len(), 3);
}
in_modes!(waiting_for_the_leases_of_a_previous_process_is_reported: ordered, leased_queue);

fn a_standby_beside_a_live_owner_is_ready_and_drains(mode: Mode) {
    let case = Case::new(mode, 1);
    let start = |pod| case.start_as(pod, |b| b, case.handler()).unwrap();
    let [_owner, standby] = leases::owner_and_standby(&case.topic).map(start);
    standby.wait_for_all(LaneState::Running);
    assert_eq!(standby.streams.health().cause, Cause::Healthy);
    standby.finish();
}
in_modes!(a_standby_beside_a_live_owner_is_ready_and_drains: ordered, leased_queue);

fn drain_fails_after_the_leases_have_lapsed(mode: Mode) {
    let case = Case::new(mode, 1);
    let instance = case.start(|b| b.lease_ttl(20 * SHORT).lease_renew(2 * SHORT));
    case.redis("ACL SETUSER default -hgetall");
    wait_until("the leases to lapse", || {
        instance.with(Consumer::owned).is_empty()
    });
    case.append(0, "b a t T");
    let e = instance.with(|c| c.drain(10 * SHORT)).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Timeout);
}
in_modes!(drain_fails_after_the_leases_have_lapsed: ordered, leased_queue);

fn failing_commits_degrade_health_until_they_succeed(mode: Mode) {
    let case = Case::new(mode, 1);
    let instance = case.start(|b| b);
    instance.wait_for_all(LaneState::Running);
    set_wrong_type(&case.server, &positions_key(&case.topic));
    case.append(0, "b a t T");
    instance.wait_for_cause(Cause::Refused);
    case.redis(&format!("DEL {}", positions_key(&case.topic)));
    instance.wait_for_cause(Cause::Healthy);
}
in_modes!(failing_commits_degrade_health_until_they_succeed: ordered);

fn status_and_drain_report_waiting_retries(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["fail"; 3]);
    let instance = case.start(|b| {
        b.on_error(OnError::Retry)
            .retries(1)
            .retry_backoff(HOUR)
            .retry_backoff_max(HOUR)
    });
    wait_until("the retries", || progress(&case).retries == 3);
    let e = instance.with(|c| c.drain(20 * SHORT)).unwrap_err();
    assert!(e.to_string().contains("retries=3"), "{e}");
}
in_modes!(status_and_drain_report_waiting_retries: work_queue, pool, leased_queue);

/// Starts two instances, applies a fault to the ACL user of one, and expects a full handover.
fn check_handover(mode: Mode, fault: &str) {
    let mut case = Case::new(mode, 4);
    case.redis("ACL SETUSER limited on >pw ~* +@all");
    let limited = format!("redis://limited:pw@127.0.0.1:{}", case.server.port());
    let [faulty, healthy] = [("limited", limited), ("a", case.server.url())].map(|(pod, url)| {
        case.settings = case.settings.clone().url(url);
        let configure = |b: ConsumerBuilder| b.lease_ttl(60 * SHORT).lease_renew(10 * SHORT);
        case.start_as(pod, configure, case.handler()).unwrap()
    });
    let owned = || healthy.with(Consumer::owned).len();
    wait_until("equal shares", || owned() == 2);

    case.redis(fault);
    for id in connections(&case.server, "streams-rd:") {
        case.redis(&format!("CLIENT KILL ID {id} USER limited"));
    }
    wait_until("the handover", || owned() == 4);

    for partition in 0..4 {
        case.publish(partition, &["a"]);
    }
    case.calls.wait_for(4);
    assert_eq!(
        faulty.with(Consumer::ownership).lease_state,
        LeaseState::Held
    );

    case.only_line(&["event=unreadable_partitions_released"]);
    assert!(!testing::eventually(20 * SHORT, || owned() < 4));
}

fn an_instance_that_cannot_connect_releases_its_partitions(mode: Mode) {
    check_handover(mode, "ACL SETUSER limited resetpass >other");
}
in_modes!(an_instance_that_cannot_connect_releases_its_partitions: ordered, leased_queue);

fn an_instance_whose_reads_are_denied_releases_its_partitions(mode: Mode) {
    check_handover(mode, "ACL SETUSER limited -xread -xreadgroup");
}
in_modes!(an_instance_whose_reads_are_denied_releases_its_partitions: ordered, leased_queue);

/// The lane has read the message and has committed nothing when the stream is deleted.
fn stream_that_is_deleted_before_the_first_commit_is_a_gap(mode: Mode) {
    for closes_connections in [false, true] {
        let case = Case::new(mode, 1);
        let gaps = Seen::default();
        case.publish(0, &["hold", "a"]);
        let record = gaps.clone();
        let instance = case.start(|b| b.on_gap(move |gap| record.push(gap.cause)));
        case.gate.wait_for(0);

        case.redis(&format!("DEL {}", stream_key(&case.topic, 0)));
        if closes_connections {
            case.redis("CLIENT KILL TYPE normal");
        }

        case.gate.open();
        gaps.wait_for(1);
        instance.wait_for_cause(Cause::Lost);

        case.publish(0, &["new"]);
        wait_until("the new message", || !case.attempts("new").is_empty());
        assert_eq!(gaps.all(), [GapCause::Recreated]);
    }
}
in_modes!(
    stream_that_is_deleted_before_the_first_commit_is_a_gap:
    ordered, keyed, transactional, work_queue, pool, leased_queue
);

fn queue_calls_on_gap_if_its_stream_was_deleted_but_not_only_its_group(mode: Mode) {
    let case = Case::new(mode, 1);
    let gaps = Seen::default();
    let key = stream_key(&case.topic, 0);
    let record = gaps.clone();
    case.publish(0, &["a"]);
    let instance = case.start(|b| b.on_gap(move |gap| record.push(gap.cause)));
    case.processed.wait_for(1);

    case.redis(&format!("XGROUP DESTROY {key} c"));
    let last = case.publish(0, &["b"])[0];
    instance.finish();
    assert_eq!(gaps.all(), []);

    let instance = case.start(|b| b);
    let checkpoint = format!("HGET re:p:{{{}}}:c:meta 0:group", case.topic);
    wait_until("a checkpoint at the last message", || {
        case.redis(&checkpoint).text() == format!(" {last}")
    });
    instance.finish();

    case.redis(&format!("DEL {key}"));
    case.publish(0, &["c"]);
    let record = gaps.clone();
    case.start(|b| b.on_gap(move |gap| record.push(gap.cause)))
        .finish();
    assert_eq!(gaps.all(), [GapCause::Recreated]);
}
in_modes!(queue_calls_on_gap_if_its_stream_was_deleted_but_not_only_its_group: work_queue, leased_queue);

#[test]
fn takeover_timeout_below_a_second_logs_a_warning() {
    for (timeout, warnings) in [(ms(999), 1), (SECOND, 0)] {
        let case = Case::new(Mode::ORDERED, 1);
        let _instance = case.start(|b| b.takeover_timeout(timeout));
        let lines = case.logged(&["WARN", "event=questionable_setting", "takeover_timeout"]);
        assert_eq!(lines.len(), warnings, "{timeout:?}");
    }
}
