//! Stopping or killing a consumer in the middle of a batch.

use std::{fs, time::Duration};

use streamlane::{
    Message, Publisher, StreamId,
    testing::{PrivateServer, Recorder, Rules, eventually},
};

use crate::{
    CONSUMER, PATIENCE, SLACK, TOPIC, load, open, positions_key,
    proof::Logs,
    turn,
    worker::{Job, Keeps, Worker},
};

const INTERVAL: Duration = Duration::from_millis(200);

#[test]
fn kill_during_shutdown_does_not_skip_prefetched_messages() {
    let _turn = turn();
    for batches in [false, true] {
        let scene = Scene::new();
        let ids = scene.publish(0, 0..300);
        scene.publish(1, 1000..3000);
        let job = Job {
            keeps: Keeps::Within(INTERVAL),
            batches,
            work: Duration::from_millis(1),
            ..Job::new(&scene.server, &scene.logs, "first")
        };
        let mut worker = Worker::start(Job {
            hangs_at: Some("150".into()),
            ..job.clone()
        });
        scene.await_started(ids[150]);
        worker.tell("stop");
        // Processed messages are committed even though the shutdown never completes.
        let is_stored = || scene.stored(0) == ids[149];
        assert!(eventually(PATIENCE, is_stored), "batches: {batches}");
        worker.kill();
        Worker::start(Job {
            work: Duration::ZERO,
            ..job.again("second")
        })
        .drain();
        scene.logs.check(Rules {
            doubles: INTERVAL + SLACK,
            ..Rules::default()
        });
    }
}

#[test]
fn position_does_not_pass_message_still_in_handler() {
    let _turn = turn();
    for batches in [false, true] {
        let scene = Scene::new();
        let ids = scene.publish(0, 0..10);
        let job = Job {
            batches,
            ..Job::new(&scene.server, &scene.logs, "first")
        };
        let worker = Worker::start(Job {
            hangs_at: Some("3".into()),
            ..job.clone()
        });
        scene.await_started(ids[3]);
        // Use another partition to observe two flushes.
        for n in 100..102 {
            let other = scene.publish(1, n..n + 1)[0];
            let flushed = || scene.stored(1) == other;
            assert!(eventually(PATIENCE, flushed), "positions are stored");
        }
        worker.kill();
        assert_eq!(scene.stored(0), ids[2], "batches: {batches}");
        Worker::start(job.again("second")).drain();
        let report = scene.logs.check(Rules::default());
        assert_eq!(report.counts.handled, 12);
        assert_eq!(report.counts.started, 13, "one message is redelivered");
    }
}

#[test]
fn stopped_consumer_can_restart_immediately() {
    let _turn = turn();
    let scene = Scene::new();
    let streams = open(&scene.server.url());
    let mut stopped = Vec::new();
    for round in 0..50 {
        let consumer = streams.consumer(TOPIC).name(CONSUMER);
        let consumer = consumer.shared(|_: &Message<'_>| Ok(())).start();
        let consumer = consumer.unwrap_or_else(|e| panic!("round {round}: {e}"));
        consumer.stop();
        stopped.push(consumer); // A stopped handle must not block the next start.
    }
}

struct Scene {
    server: PrivateServer,
    logs: Logs,
    log: Recorder,
    publisher: Publisher,
}

impl Scene {
    fn new() -> Self {
        let server = PrivateServer::start().unwrap();
        let logs = Logs::of(&server);
        Self {
            log: Logs::recorder(&logs.published),
            publisher: open(&server.url()).publisher(TOPIC).unwrap(),
            logs,
            server,
        }
    }

    /// Publishes the numbers as message bodies, all with the same key.
    fn publish(&self, partition: u32, numbers: std::ops::Range<u32>) -> Vec<StreamId> {
        let one = |n: u32| {
            let (key, body) = (format!("key-{partition}"), n.to_string());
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
        assert!(eventually(PATIENCE, started), "{id} should be delivered");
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
