//! Faults that every delivery mode must survive and report.

use std::{collections::BTreeSet, thread};

use streamlane::{
    admin::consumers::ProgressState,
    config::{Delivery, StartFrom},
    consumer::{ConsumerBuilder, LaneState, LeaseState},
    health::{Rule, Status},
    testing::PrivateServer,
    *,
};

use crate::support::*;

/// A private server with one topic, consumed in one delivery mode.
struct Case {
    streams: Streams,
    server: PrivateServer,
    topic: String,
    mode: Delivery,
    seen: Seen<String>,
}

/// Runs `test` for all `modes` in parallel.
fn for_cases(name: &str, modes: &[Delivery], partitions: u32, test: impl Fn(&Case) + Sync) {
    for_modes(name, modes, |mode, topic| {
        let server = server();
        test(&Case {
            streams: open_as_pod(&server, topic, partitions, "a"),
            server,
            topic: topic.into(),
            mode,
            seen: Seen::default(),
        });
    });
}

impl Case {
    fn builder(&self, streams: &Streams) -> ConsumerBuilder {
        let builder = streams.consumer(&self.topic).name("c");
        builder.delivery(self.mode).block(SHORT)
    }

    fn start_with(&self, configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> Consumer {
        recording(configure(self.builder(&self.streams)), &self.seen)
            .start()
            .unwrap()
    }

    fn start(&self) -> Consumer {
        self.start_with(|builder| builder)
    }

    /// Runs a command whose arguments are separated by spaces.
    fn redis(&self, command: &str) -> testing::Reply {
        self.server
            .command(&command.split(' ').collect::<Vec<_>>())
            .unwrap()
    }

    fn key(&self) -> String {
        stream_key(&self.topic, 0)
    }

    /// Appends entries with the IDs `1-1` to `count-1`, even at `maxmemory`.
    fn fill(&self, partition: u32, count: u32) {
        let script = "#!lua flags=allow-oom
            for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], n .. '-1', 'b', n, 't', 'T') end";
        let key = stream_key(&self.topic, partition);
        self.server
            .command(&["EVAL", script, "1", &key, &count.to_string()])
            .unwrap();
    }

    /// Makes all entries of partition 0 pending for `member`.
    fn deliver_to(&self, member: &str) {
        self.redis(&format!("XGROUP CREATE {} c 0", self.key()));
        self.redis(&format!(
            "XREADGROUP GROUP c {member} STREAMS {} >",
            self.key()
        ));
    }

    fn limit_replies(&self, size: &str) {
        let limit = format!("normal {size} 0 0");
        self.server
            .command(&["CONFIG", "SET", "client-output-buffer-limit", &limit])
            .unwrap();
    }

    fn append_large(&self, bytes: usize) {
        self.redis(&format!(
            "XADD {} * t T b {}",
            self.key(),
            "x".repeat(bytes)
        ));
    }

    fn state(&self) -> ProgressState {
        self.streams
            .admin()
            .progress(&self.topic, "c")
            .unwrap()
            .partitions[0]
            .state
    }

    #[track_caller]
    fn expect_rule(&self, rule: Rule) {
        wait_until(rule.name(), || self.streams.health().rule == rule);
    }
}

fn has_state(consumer: &Consumer, state: LaneState) -> bool {
    consumer
        .partitions()
        .iter()
        .any(|p| p.partition == 0 && p.state == state)
}

#[test]
fn cut_off_reads_are_not_deliveries_while_running_or_after_restarts() {
    for_cases("cut-off", ALL_MODES, 1, |case| {
        let start = || case.start_with(|b| b.max_deliveries(1));
        let mut consumer = start();
        wait_until_running(&consumer);
        case.limit_replies("200kb");
        case.append_large(400_000);
        for _ in 0..3 {
            wait_until("failed reads", || consumer.partitions()[0].connects >= 3);
            assert_eq!(case.streams.health().status, Status::Unhealthy);
            drop(consumer);
            consumer = start();
        }
        case.limit_replies("0");
        assert_eq!(case.seen.wait_for(1)[0].len(), 400_000);
    });
}

#[test]
fn an_oversized_entry_is_handled_once_the_limit_is_raised() {
    for_cases("oversized", ALL_MODES, 1, |case| {
        case.append_large(1_200_000);
        let strict = settings(&case.server.url(), &case.topic, 1).max_message_bytes(1000);
        let strict = Streams::open(strict).unwrap();
        let consumer = recording(case.builder(&strict), &case.seen)
            .start()
            .unwrap();
        wait_until("failed reads", || consumer.partitions()[0].connects >= 4);
        drop(consumer);
        let _consumer = case.start_with(|b| b.max_deliveries(2));
        case.seen.wait_for(1);
    });
}

#[test]
fn a_consumer_starts_and_samples_lag_when_xinfo_exceeds_the_output_limit() {
    for_cases("large-xinfo", ALL_MODES, 1, |case| {
        case.append_large(400_000);
        case.limit_replies("200kb");
        let consumer = case.start_with(|b| b.start_from_when_missing(StartFrom::Now));
        wait_until("a sample", || {
            consumer.partitions()[0].stream_length == Some(1)
        });
    });
}

#[test]
fn a_blocked_message_survives_more_clean_restarts_than_max_deliveries() {
    for_cases("blocked-restarts", ALL_MODES, 1, |case| {
        case.fill(0, 2);
        for _ in 0..5 {
            let builder = case.builder(&case.streams).max_deliveries(2);
            let consumer = builder
                .handler(|_| Err("database is down").or_block())
                .start()
                .unwrap();
            wait_until("the lane to block", || {
                has_state(&consumer, LaneState::Blocked)
            });
        }
        let _consumer = case.start_with(|b| b.max_deliveries(2));
        assert_eq!(case.seen.wait_for(2), ["1", "2"]);
    });
}

#[test]
fn drain_handles_the_pending_entries_of_a_crashed_member() {
    for_cases("crashed-member", QUEUE_MODES, 1, |case| {
        case.fill(0, 5);
        case.deliver_to("a#0a1b2c3d");
        case.start_with(|b| b.max_deliveries(1))
            .drain(WAIT_TIMEOUT)
            .unwrap();
        assert_eq!(case.seen.len(), 5);
    });
}

#[test]
fn a_backlog_is_handled_on_a_full_server() {
    for history in ["new", "restarted", "running"] {
        for_cases(&format!("full-{history}"), ALL_MODES, 1, |case| {
            let name = if history == "new" { "other" } else { "c" };
            let earlier = Some(case.start_with(|b| b.name(name)));
            let earlier = earlier.filter(|_| history == "running");
            case.redis("CONFIG SET maxmemory 1");
            case.fill(0, 600);
            let consumer = earlier.unwrap_or_else(|| case.start());
            wait_until_running(&consumer);
            consumer.drain(WAIT_TIMEOUT).unwrap();
            assert_eq!(case.seen.len(), 600);
        });
    }
}

/// Checks that a fault is reported, and that the backlog is handled after the `fix`.
fn check_recovery(name: &str, fault: &str, fix: &str) {
    for at_start in [false, true] {
        for_cases(&format!("{name}-{at_start}"), ALL_MODES, 1, |case| {
            let start = || case.start_with(|b| b.max_deliveries(1).persist_interval(SHORT));
            let earlier = Some(start()).filter(|_| !at_start);
            if let Some(consumer) = &earlier {
                wait_until_running(consumer);
                consumer.pause();
            }
            case.fill(0, 50);
            case.redis(fault);
            thread::scope(|scope| {
                let consumer =
                    scope.spawn(|| earlier.inspect(Consumer::resume).unwrap_or_else(start));
                if at_start {
                    // `start` may block until the fault is fixed, so there is no condition to wait for.
                    thread::sleep(5 * SHORT);
                } else {
                    wait_until("the fault to be reported", || {
                        case.streams.health().status != Status::Healthy
                    });
                }
                case.redis(fix);
                let _consumer = consumer.join().unwrap();
                wait_until("the backlog", || {
                    BTreeSet::from_iter(case.seen.all()).len() == 50
                });
                case.expect_rule(Rule::Healthy);
            });
        });
    }
}

#[test]
fn consumers_recover_from_missing_replicas() {
    check_recovery(
        "no-replicas",
        "CONFIG SET min-replicas-to-write 1",
        "CONFIG SET min-replicas-to-write 0",
    );
}

#[test]
fn consumers_recover_from_a_demoted_server() {
    check_recovery("demoted", "REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE");
}

#[test]
fn consumers_recover_from_denied_reads() {
    check_recovery(
        "denied",
        "ACL SETUSER default -xread -xreadgroup",
        "ACL SETUSER default +@all",
    );
}

#[test]
fn consumers_recover_from_paused_writes() {
    check_recovery("write-pause", "CLIENT PAUSE 60000 WRITE", "CLIENT UNPAUSE");
}

#[test]
fn one_scan_reclaims_stale_entries_behind_many_fresh_ones() {
    for_cases("stale", &[Delivery::WorkQueue], 1, |case| {
        case.fill(0, 6250);
        case.deliver_to("other");
        let ids: Vec<_> = (6001..=6250).map(|n| format!("{n}-1")).collect();
        let (key, ids) = (case.key(), ids.join(" "));
        case.redis(&format!("XCLAIM {key} c other 0 {ids} IDLE 999000 JUSTID"));
        // The default claim interval is longer than the wait below.
        let _consumer = case.start();
        assert_eq!(case.seen.wait_for(250).len(), 250);
    });
}

#[test]
fn waiting_for_the_leases_of_a_previous_process_is_reported() {
    for_cases("old-leases", LEASED_MODES, 1, |case| {
        let hash = format!("re:o:{{{}}}:c", case.topic);
        let crashed = case.start();
        let lease = case.redis(&format!("HGET {hash} 0")).text();
        drop(crashed);
        let (instance, _) = lease.rsplit_once('#').unwrap();
        // A RedisEvents process cannot be fenced, so its successor must wait.
        case.redis(&format!("HSET {hash} 0 {instance}"));
        case.fill(0, 3);

        let consumer = case.start();
        let health = case.streams.health();
        assert_eq!(
            (health.status, health.is_ready()),
            (Status::Degraded, false)
        );
        assert_eq!(case.state(), ProgressState::Unassigned);
        let lines = logged(&["WARN", "event=waiting_for_leases", &case.topic, "owner=a "]);
        let (_, rest) = lines[0].split_once("remaining_ms=").unwrap();
        let ms: u32 = rest.split(')').next().unwrap().parse().unwrap();
        assert!((10_000..=30_000).contains(&ms), "{ms}");
        let e = consumer.drain(10 * SHORT).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Timeout);
        assert!(e.to_string().contains("partitions=[0]"), "{e}");

        let consumer = case.start();
        case.redis(&format!("HDEL {hash} 0"));
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(case.seen.len(), 3);
    });
}

#[test]
fn a_standby_beside_a_live_owner_is_ready_and_drains() {
    for_cases("standby", LEASED_MODES, 1, |case| {
        let _owner = case.start();
        let streams = open_as_pod(&case.server, &case.topic, 1, "b");
        let standby = recording(case.builder(&streams), &case.seen)
            .start()
            .unwrap();
        wait_until_running(&standby);
        assert_eq!(streams.health().rule, Rule::Healthy);
        standby.drain(WAIT_TIMEOUT).unwrap();
    });
}

#[test]
fn drain_fails_after_the_leases_have_lapsed() {
    for_cases("lapsed-drain", LEASED_MODES, 1, |case| {
        let consumer = case.start_with(|b| b.lease_ttl(20 * SHORT).lease_renew(2 * SHORT));
        case.redis("ACL SETUSER default -hgetall");
        wait_until("the leases to lapse", || consumer.owned().is_empty());
        case.fill(0, 3);
        assert_eq!(
            consumer.drain(10 * SHORT).unwrap_err().kind(),
            ErrorKind::Timeout
        );
    });
}

#[test]
fn failing_commits_degrade_health_until_they_succeed() {
    for_cases("commit-failing", &[Delivery::Ordered], 1, |case| {
        let consumer = case.start_with(|b| b.persist_interval(SHORT));
        wait_until_running(&consumer);
        let positions = format!("re:p:{{{}}}:c", case.topic);
        case.redis(&format!("SET {positions} wrong-type"));
        case.fill(0, 1);
        case.expect_rule(Rule::CommitFailing);
        case.redis(&format!("DEL {positions}"));
        case.expect_rule(Rule::Healthy);
    });
}

#[test]
fn status_and_drain_report_waiting_retries() {
    for_cases("waiting-retries", &[Delivery::WorkQueue], 1, |case| {
        case.fill(0, 3);
        let builder = case
            .builder(&case.streams)
            .retry(1)
            .retry_delays(HOUR, HOUR);
        let consumer = builder.handler(|_| Err("failed".into())).start().unwrap();
        wait_until("the retries", || case.state() == ProgressState::Retrying);
        let e = consumer.drain(20 * SHORT).unwrap_err();
        assert!(e.to_string().contains("retries=3"), "{e}");
    });
}

/// Starts two instances, applies a fault to the ACL user of one, and expects a full handover.
fn check_handover(name: &str, fault: &str) {
    for_cases(name, LEASED_MODES, 4, |case| {
        case.redis("ACL SETUSER limited on >pw ~* +@all");
        let url = format!("redis://limited:pw@127.0.0.1:{}", case.server.port());
        let limited = Streams::open(settings(&url, &case.topic, 4).pod_name("limited")).unwrap();
        let [faulty, healthy] = [&limited, &case.streams].map(|streams| {
            let builder = case
                .builder(streams)
                .lease_ttl(60 * SHORT)
                .lease_renew(10 * SHORT);
            recording(builder, &case.seen).start().unwrap()
        });
        wait_until("equal shares", || healthy.owned().len() == 2);
        case.redis(fault);
        for id in connections(&case.server, "streams-rd:") {
            case.redis(&format!("CLIENT KILL ID {id} USER limited"));
        }
        wait_until("the handover", || healthy.owned().len() == 4);
        (0..4).for_each(|p| case.fill(p, 1));
        case.seen.wait_for(4);
        assert_eq!(faulty.ownership().lease_state, LeaseState::Held);
        assert_eq!(
            logged(&["event=unreadable_partitions_released", &case.topic]).len(),
            1
        );
        assert!(!testing::eventually(20 * SHORT, || healthy.owned().len() < 4));
    });
}

#[test]
fn an_instance_that_cannot_connect_releases_its_partitions() {
    check_handover("no-connect", "ACL SETUSER limited resetpass >other");
}

#[test]
fn an_instance_whose_reads_are_denied_releases_its_partitions() {
    check_handover("no-read", "ACL SETUSER limited -xread -xreadgroup");
}
