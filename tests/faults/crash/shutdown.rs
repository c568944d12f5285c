//! Stopping or killing a consumer in the middle of a batch.

use std::{fs, time::Duration};

use streamlane::{
    Message, Publisher, StreamId,
    testing::{PrivateServer, eventually},
};

use super::{PARTITIONS, serial_guard};
use crate::{
    support::event_logs::Logs,
    support::harness::{Recorder, Rules},
    workload::{
        CONSUMER, SLACK, TOPIC, WAIT_TIMEOUT, load, open, positions_key,
        worker::{CommitPolicy, Worker, WorkerConfig},
    },
};

const INTERVAL: Duration = Duration::from_millis(200);

#[test]
fn kill_during_shutdown_does_not_skip_prefetched_messages() {
    let _serial = serial_guard();
    for batches in [false, true] {
        let fixture = Fixture::new();
        let ids = fixture.publish(0, 0..300);
        fixture.publish(1, 1000..3000);
        let job = WorkerConfig {
            commit_policy: CommitPolicy::Within(INTERVAL),
            batches,
            work: Duration::from_millis(1),
            ..WorkerConfig::new(&fixture.server, &fixture.logs, "first", PARTITIONS)
        };
        let mut worker = Worker::start(WorkerConfig {
            hangs_at: Some("150".into()),
            ..job.clone()
        });
        fixture.await_started(ids[150]);
        worker.send_command("stop");

        // Processed messages are committed even though the shutdown never completes.
        let is_stored = || fixture.stored(0) == ids[149];
        assert!(eventually(WAIT_TIMEOUT, is_stored), "batches: {batches}");

        worker.kill();
        Worker::start(WorkerConfig {
            work: Duration::ZERO,
            ..job.replacement("second")
        })
        .drain();

        fixture.logs.check(Rules {
            duplicate_window: INTERVAL + SLACK,
            ..Rules::default()
        });
    }
}

#[test]
fn position_does_not_pass_message_still_in_handler() {
    let _serial = serial_guard();
    for batches in [false, true] {
        let fixture = Fixture::new();
        let ids = fixture.publish(0, 0..10);
        let job = WorkerConfig {
            batches,
            ..WorkerConfig::new(&fixture.server, &fixture.logs, "first", PARTITIONS)
        };
        let worker = Worker::start(WorkerConfig {
            hangs_at: Some("3".into()),
            ..job.clone()
        });
        fixture.await_started(ids[3]);

        // Use another partition to observe two flushes.
        for n in 100..102 {
            let other = fixture.publish(1, n..n + 1)[0];
            let flushed = || fixture.stored(1) == other;
            assert!(eventually(WAIT_TIMEOUT, flushed), "positions are stored");
        }

        worker.kill();
        assert_eq!(fixture.stored(0), ids[2], "batches: {batches}");
        Worker::start(job.replacement("second")).drain();
        let report = fixture.logs.check(Rules::default());
        assert_eq!(report.counts.handled, 12);
        assert_eq!(report.counts.started, 13, "one message is redelivered");
    }
}

#[test]
fn stopped_consumer_can_restart_immediately() {
    let _serial = serial_guard();
    let fixture = Fixture::new();
    let streams = open(&fixture.server.url(), PARTITIONS);
    let mut stopped = Vec::new();
    for round in 0..50 {
        let consumer = streams
            .consumer(TOPIC)
            .name(CONSUMER)
            .handler(|_: &Message<'_>| Ok(()))
            .start();
        let consumer = consumer.unwrap_or_else(|e| panic!("round {round}: {e}"));
        let _ = consumer.stop();
        stopped.push(consumer); // A stopped handle must not block the next start.
    }
}

struct Fixture {
    server: PrivateServer,
    logs: Logs,
    log: Recorder,
    publisher: Publisher,
}

impl Fixture {
    fn new() -> Self {
        let server = PrivateServer::start().unwrap();
        let logs = Logs::of(&server);
        Self {
            log: Logs::recorder(&logs.published),
            publisher: open(&server.url(), PARTITIONS).publisher(TOPIC).unwrap(),
            logs,
            server,
        }
    }

    /// Publishes the numbers as message bodies, all with the same key.
    fn publish(&self, partition: u32, numbers: std::ops::Range<u32>) -> Vec<StreamId> {
        let one = |n: u32| {
            let key = format!("key-{partition}");
            let body = n.to_string();
            load::publish(&self.publisher, &self.log, partition, &key, &body).unwrap()
        };
        numbers.map(one).collect()
    }

    /// Waits until a message of partition 0 is delivered.
    #[track_caller]
    fn await_started(&self, id: StreamId) {
        let at = format!(" {TOPIC} 0 {id} ");
        let started = || {
            let log = fs::read_to_string(&self.logs.handled).unwrap_or_default();
            log.lines()
                .any(|l| l.starts_with(">started") && l.contains(&at))
        };
        assert!(
            eventually(WAIT_TIMEOUT, started),
            "{id} should be delivered"
        );
    }

    fn stored(&self, partition: u32) -> StreamId {
        let field = partition.to_string();
        let value = self
            .server
            .command(&["HGET", &positions_key(), &field])
            .unwrap()
            .text();
        value.split('|').next().unwrap().parse().unwrap()
    }
}
