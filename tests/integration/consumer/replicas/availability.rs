//! Consumers while the replica is frozen or dead, or the primary is full.

use streamlane::{
    config::Delivery,
    consumer::RevokeCause,
    health::{Cause, Status},
};

use super::*;
use crate::support::queue::{RENEW, TTL};

#[test]
fn replicated_backlog_is_finished_while_the_replica_is_frozen() {
    // The last read of the backlog also returns any later messages.
    const BACKLOG: u32 = 44;
    const BATCH: u32 = 10;

    let modes = [("packed", Mode::PACKED)].into_iter();
    let rows = modes.chain(ORDERED_AND_QUEUE).flat_map(|(name, mode)| {
        [("with", true), ("without", false)]
            .map(|(with, has_more)| (format!("{name}, {with} later messages"), (mode, has_more)))
    });

    check_rows(rows, |(mode, has_more)| {
        let (servers, calls) = (Deployment::start(Topology::Pair, mode), Calls::default());
        let mut expected = [vec!["hold".to_owned()], numbers(0..BACKLOG)].concat();
        servers.store(&expected);
        let _consumer = servers.consume(mode, |b| b.batch_size(BATCH), calls.handler());
        let delivered = |n| Vec::from_iter(calls.seen.wait_for(n).into_iter().map(|call| call.0));

        calls.wait_for("hold");
        servers.freeze();
        if has_more {
            servers.store(&["later"]);
        }
        calls.gate.open();
        delivered(expected.len());
        assert!(!calls.receives("later"));

        servers.catch_up();
        expected.extend(has_more.then(|| "later".to_owned()));
        assert_eq!(delivered(expected.len()), expected);
    });
}

#[test]
fn backlog_that_has_grown_is_finished_while_the_replica_is_frozen() {
    /// Longer than the interval after a wait that a busy machine has delayed.
    const MAX_REFRESH_TIME: Duration = Duration::from_secs(20);

    check_rows(ORDERED_AND_QUEUE, |mode| {
        let (servers, calls) = (Deployment::start(Topology::Pair, mode), Calls::default());
        servers.store(&["hold"; 500]);
        let _consumer = servers.consume(mode, |b| b.batch_size(2), calls.handler());
        calls.wait_for("hold");
        servers.store(&["appended"]);
        servers.catch_up();

        // The wait for the appended message has ended once the lane has read twice more.
        let waits = call_count(servers.primary(), "wait");
        let has_waited = || {
            calls.gate.release(1);
            thread::sleep(ms(50));
            call_count(servers.primary(), "wait") > waits
        };
        assert!(testing::eventually(MAX_REFRESH_TIME, has_waited));
        calls.gate.release(6);
        calls.seen.wait_for(calls.seen.len() + 5);

        servers.freeze();
        calls.gate.open();
        calls.wait_for("appended");
    });
}

const MODES: [(&str, Mode); 5] = [
    ("ordered", Mode::ORDERED),
    ("concurrency", Mode::KEYED),
    ("work queue", Mode::WORK_QUEUE),
    ("pool", Mode::POOL),
    ("leased queue", Mode::LEASED_QUEUE),
];

#[test]
fn frozen_replica_is_reported_and_costs_no_lease() {
    check_rows(MODES, |mode| {
        let (servers, calls) = (Deployment::start(Topology::Pair, mode), Calls::default());
        let revoked = Seen::<RevokeCause>::default();
        let record = revoked.clone();
        let configure = |b: ConsumerBuilder| {
            let builder = b.lease_ttl(TTL).lease_renew(RENEW);
            if mode.delivery == Delivery::WorkQueue {
                return builder;
            }
            builder.on_revoked(move |_, cause| record.push(cause))
        };
        let consumer = servers.consume(mode, configure, calls.handler());
        servers.store(&["first"]);
        calls.wait_for("first");

        servers.freeze();
        servers.store(&["waiting"]);
        thread::sleep(TTL + RENEW);
        assert_eq!(calls.attempts("waiting"), [0; 0]);
        let is_reported = || {
            let health = consumer.streams.health();
            assert!(health.is_ready(), "{health}");
            health.status == Status::Degraded && health.cause.name() == "unreplicated"
        };
        let was_reported = testing::eventually(WAIT_TIMEOUT, is_reported);
        assert!(was_reported, "{:?}", consumer.streams.health());

        servers.catch_up();
        calls.wait_for("waiting");
        wait_until("the end of the report", || {
            let problems = consumer.streams.health().problems;
            problems.iter().all(|p| p.cause.name() != "unreplicated")
        });
        assert_eq!(calls.attempts("waiting"), [1]);
        assert_eq!(revoked.all(), []);
    });
}

#[test]
fn restarts_beside_a_frozen_replica_are_prompt_and_use_no_attempt() {
    const MAX_DELIVERIES: u32 = 2;

    check_rows(MODES, |mode| {
        let (servers, calls) = (Deployment::start(Topology::Pair, mode), Calls::default());
        let configure = |b: ConsumerBuilder| b.max_deliveries(MAX_DELIVERIES);
        let start = || servers.consume(mode, configure, calls.handler());

        let mut consumer = start();
        servers.freeze();
        servers.store(&["waiting"]);
        for _ in 0..=MAX_DELIVERIES {
            // With or without replicas, a stop that interrupts a read cannot uncount its delivery.
            consumer.wait_for_cause(Cause::Unreplicated);
            let report = assert_prompt("the stop", || consumer.stop());
            report.into_result().unwrap();
            consumer = start();
        }

        assert!(!calls.receives("waiting"));
        servers.catch_up();
        calls.wait_for("waiting");
        consumer.finish();
        assert_eq!(calls.attempts("waiting"), [1]);
        assert!(read_dead_letters(&servers.open(), &servers.topic).is_empty());
    });
}

#[test]
fn delivery_resumes_with_the_publishers_after_the_replica_dies() {
    check_rows(ORDERED_AND_QUEUE, |mode| {
        let (servers, calls) = (Deployment::start(Topology::Pair, mode), Calls::default());
        let _consumer = servers.consume(mode, |b| b.block_timeout(LONG_BLOCK), calls.handler());
        let publisher = servers.open().publisher(&servers.topic).unwrap();
        publisher.publish("", "T", "first").unwrap();
        calls.wait_for("first");

        servers.replica().kill();
        publisher.publish("", "T", "second").unwrap();
        assert_prompt("the delivery", || calls.wait_for("second"));
        assert_eq!(calls.attempts("second"), [1]);
    });
}

#[test]
fn full_primary_delivers_exactly_the_replicated_messages() {
    const XADD: &str = "#!lua flags=allow-oom
        return redis.call('XADD', KEYS[1], '*', 'b', ARGV[1], 't', 'T')";

    check_rows(ORDERED_AND_QUEUE, |mode| {
        let (servers, calls) = (Deployment::start(Topology::Pair, mode), Calls::default());
        let key = stream_key(&servers.topic, 0);
        let append = |body| run_command(servers.primary(), &["EVAL", XADD, "1", &key, body]);
        let _consumer = servers.consume(mode, |b| b, calls.handler());
        append("before");
        calls.wait_for("before");

        run_command(servers.primary(), &["CONFIG", "SET", "maxmemory", "1"]);
        for body in ["first", "second"] {
            append(body);
            calls.wait_for(body);
        }

        servers.freeze();
        append("frozen");
        assert!(!calls.receives("frozen"));
        servers.catch_up();
        calls.wait_for("frozen");
    });
}
