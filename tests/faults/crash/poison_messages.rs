//! A message that crashes or hangs its handler is dead-lettered after `max_deliveries`. Other
//! messages are unaffected.

use std::{collections::BTreeMap, fs, ops::Range, time::Duration};

use streamlane::{
    Publisher, StreamId,
    admin::dead_letters::{DeadLetter, DeadLetterReason},
    testing::{PrivateServer, eventually},
};

use super::{PARTITIONS, serial_guard};
use crate::{
    support::event_logs::Logs,
    support::harness::{Event, Kind, Recorder, Rules},
    workload::{
        CONSUMER, SLACK, TOPIC, WAIT_TIMEOUT, load, open, positions_key,
        worker::{CommitPolicy, Worker, WorkerConfig},
    },
};

const INTERVAL: Duration = Duration::from_millis(50);
/// Extra allowance for duplicates, because an abort is recorded only once the parent detects it.
const ABORT_SLACK: Duration = Duration::from_secs(1);
const POISON_KEY: &str = "killer";

#[test]
fn only_the_crashing_message_is_dead_lettered() {
    let _serial = serial_guard();
    for (batches, commit_policy, at, delivery_limit) in [
        (false, CommitPolicy::Within(INTERVAL), 20, 5),
        (true, CommitPolicy::Within(INTERVAL), 20, 4),
        (false, CommitPolicy::EachMessage, 20, 4),
        (true, CommitPolicy::EachMessage, 0, 5),
        (false, CommitPolicy::Default, 0, 5), // 5 is the default.
        (true, CommitPolicy::Default, 29, 1),
    ] {
        let fixture = Fixture::new();
        let ids = fixture.publish_with_poison(at);

        // A lower limit does not protect other partitions from the crashes before the message is counted.
        if delivery_limit == 5 {
            for p in 1..PARTITIONS {
                fixture.publish(p, 100 * p..100 * p + 30);
            }
        }

        let crashes = fixture.restart_until_done(|run| WorkerConfig {
            dead_letters: true,
            batches,
            commit_policy,
            max_deliveries: (delivery_limit != 5).then_some(delivery_limit),
            aborts_at: Some((at.to_string(), Duration::ZERO)),
            ..WorkerConfig::new(
                &fixture.server,
                &fixture.logs,
                format!("life-{run}"),
                PARTITIONS,
            )
        });
        let [letter] = &fixture.dead_letters()[..] else {
            panic!("{:?}", fixture.dead_letters())
        };

        let case = format!(
            "batches: {batches}, index {at}, max deliveries {delivery_limit}: {crashes} crashes"
        );
        eprintln!("{case}");
        assert_eq!(letter.last_id, ids[at], "{case}");
        assert_eq!(letter.reason, Some(DeadLetterReason::Deliveries), "{case}");
        assert_eq!(
            (letter.deliveries, letter.attempts),
            (delivery_limit, 0),
            "{case}"
        );
        let expected = format!("delivered {delivery_limit} times without a result");
        assert!(letter.error.contains(&expected), "{}", letter.error);

        // The crashes before a lane has counted the message are additional.
        assert!(
            (delivery_limit..=delivery_limit + 2).contains(&crashes),
            "{case}"
        );
        fixture.check(&[ids[at]]);
    }
}

#[test]
fn slow_message_survives_four_kills_with_default_settings() {
    let _serial = serial_guard();
    for dead_letters in [true, false] {
        let fixture = Fixture::new();
        let ids = fixture.publish(0, 0..3);
        let job = WorkerConfig {
            dead_letters,
            ..WorkerConfig::new(&fixture.server, &fixture.logs, "first", PARTITIONS)
        };
        for n in 0..4 {
            let worker = Worker::start(WorkerConfig {
                hangs_at: Some("0".into()),
                ..job.replacement(&format!("life-{n}"))
            });
            fixture.await_started(ids[0], n + 1);
            worker.kill();
        }

        Worker::start(job.replacement("last")).drain();
        assert!(fixture.dead_letters().is_empty());
        fixture.check(&[]);
    }
}

#[test]
fn slow_message_is_not_blamed_for_crash_in_another_partition() {
    let _serial = serial_guard();
    let fixture = Fixture::new();
    let poison = fixture.publish_with_poison(0)[0];
    fixture.publish(1, 100..103);
    fixture.restart_until_done(|run| WorkerConfig {
        dead_letters: true,
        commit_policy: CommitPolicy::Within(INTERVAL),
        max_deliveries: Some(5),
        aborts_at: Some(("0".into(), Duration::from_millis(100))),
        slow_at: Some(("100".into(), Duration::from_millis(700))),
        ..WorkerConfig::new(
            &fixture.server,
            &fixture.logs,
            format!("life-{run}"),
            PARTITIONS,
        )
    });

    let letters = fixture.dead_letters();
    let last_ids: Vec<_> = letters.iter().map(|l| l.last_id).collect();
    assert_eq!(last_ids, [poison]);
    fixture.check(&[poison]);
}

#[test]
fn graceful_stop_does_not_count_as_failed_delivery() {
    let _serial = serial_guard();
    let fixture = Fixture::new();
    let ids = fixture.publish(0, 0..3);
    let job = WorkerConfig {
        dead_letters: true,
        max_deliveries: Some(2),
        ..WorkerConfig::new(&fixture.server, &fixture.logs, "first", PARTITIONS)
    };
    for n in 0..5 {
        let mut worker = Worker::start(WorkerConfig {
            cancels_at: Some("0".into()),
            ..job.replacement(&format!("life-{n}"))
        });
        fixture.await_started(ids[0], n + 1);
        worker.send_command("stop");
        worker.await_exit();

        let delivery_record = fixture.delivery_record(0);
        assert!(
            delivery_record.ends_with(" 0"),
            "run {n}: {delivery_record}"
        );
    }

    Worker::start(job.replacement("last")).drain();
    assert!(fixture.dead_letters().is_empty());
    fixture.check(&[]);
}

#[test]
fn hanging_message_is_dead_lettered_after_max_deliveries() {
    let _serial = serial_guard();
    let fixture = Fixture::new();
    let ids = fixture.publish_with_poison(0);
    let job = |name: &str| {
        let job = WorkerConfig::new(&fixture.server, &fixture.logs, name, PARTITIONS);
        Worker::start(WorkerConfig {
            dead_letters: true,
            min_partitions: 1,
            commit_policy: CommitPolicy::Within(INTERVAL),
            max_deliveries: Some(3),
            release_degraded_stalled: Some(Duration::from_secs(1)),
            hangs_at: Some("0".into()),
            ..job
        })
    };

    let a = job("a");
    a.await_ready();
    fixture.await_started(ids[0], 1);
    let b = job("b"); // Takes over the stalled partition.
    fixture.await_started(ids[0], 2);
    a.kill(); // Simulates a failed liveness probe.

    let c = job("c");
    fixture.await_started(ids[0], 3);
    b.kill();
    let mut d = job("d");
    let last = ids[ids.len() - 1];
    let all_committed = || fixture.stored(0) == Some(last);
    assert!(
        eventually(WAIT_TIMEOUT, all_committed),
        "{:?}",
        fixture.dead_letters()
    );

    let [letter] = &fixture.dead_letters()[..] else {
        panic!("{:?}", fixture.dead_letters())
    };
    assert_eq!((letter.last_id, letter.deliveries), (ids[0], 3));
    assert_eq!(letter.reason, Some(DeadLetterReason::Deliveries));

    // A stalled instance still processes its other partitions.
    let others: Vec<_> = (1..PARTITIONS)
        .map(|p| fixture.publish(p, 100 * p..100 * p + 3)[2])
        .collect();
    let done = || (1..PARTITIONS).all(|p| fixture.stored(p) == Some(others[p as usize - 1]));
    assert!(
        eventually(WAIT_TIMEOUT, done),
        "the other partitions should be processed"
    );

    c.kill();
    d.send_command("stop");
    d.await_exit();
    fixture.check(&[ids[0]]);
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
    fn publish(&self, partition: u32, numbers: Range<u32>) -> Vec<StreamId> {
        let key = format!("key-{partition}-x");
        let one = |n| self.publish_one(partition, &key, n);
        numbers.map(one).collect()
    }

    /// Publishes 30 messages to partition 0, with the poison message at the given index.
    fn publish_with_poison(&self, index: usize) -> Vec<StreamId> {
        let at = index as u32;
        let mut ids = self.publish(0, 0..at);
        ids.push(self.publish_one(0, POISON_KEY, at));
        ids.extend(self.publish(0, at + 1..30));
        ids
    }

    fn publish_one(&self, partition: u32, key: &str, number: u32) -> StreamId {
        let body = number.to_string();
        load::publish(&self.publisher, &self.log, partition, key, &body).unwrap()
    }

    /// Restarts the worker until all messages are committed. Returns the number of crashes.
    #[track_caller]
    fn restart_until_done(&self, job: impl Fn(u32) -> WorkerConfig) -> u32 {
        let last: BTreeMap<u32, StreamId> = (0..PARTITIONS)
            .filter_map(|p| Some((p, self.last(p)?)))
            .collect();
        for run in 0..50 {
            let mut worker = Worker::start(job(run));
            let all_committed = || last.iter().all(|(p, id)| self.stored(*p) == Some(*id));
            if !worker.await_death(all_committed) {
                worker.send_command("stop");
                worker.await_exit();
                return run;
            }
        }
        panic!("still crashing after 50 restarts");
    }

    fn last(&self, partition: u32) -> Option<StreamId> {
        let stream = format!("re:s:{{{TOPIC}}}:{partition}");
        let range = ["XREVRANGE", &stream, "+", "-", "COUNT", "1"];
        let range = self.server.command(&range).unwrap();
        range.items().first()?.items()[0].text().parse().ok()
    }

    fn dead_letters(&self) -> Vec<DeadLetter> {
        let admin = open(&self.server.url(), PARTITIONS).admin();
        let page = admin.dead_letters(TOPIC, CONSUMER).page(None, 1000);
        page.unwrap().items
    }

    /// Returns the stored delivery count record of a partition.
    fn delivery_record(&self, partition: u32) -> String {
        let key = format!("{}:meta", positions_key());
        let field = format!("{partition}:deliveries");
        self.server.command(&["HGET", &key, &field]).unwrap().text()
    }

    /// Waits until a message of partition 0 has been delivered `times` times.
    #[track_caller]
    fn await_started(&self, id: StreamId, times: usize) {
        let at = format!(" {TOPIC} 0 {id} ");
        let started = || {
            let log = fs::read_to_string(&self.logs.handled).unwrap_or_default();
            let starts = |l: &&str| l.starts_with(">started") && l.contains(&at);
            log.lines().filter(starts).count() >= times
        };
        assert!(
            eventually(WAIT_TIMEOUT, started),
            "{id} should be delivered {times} times"
        );
    }

    fn stored(&self, partition: u32) -> Option<StreamId> {
        let field = partition.to_string();
        let value = self.server.command(&["HGET", &positions_key(), &field]);
        value.unwrap().text().split('|').next()?.parse().ok()
    }

    /// Asserts that all messages were processed except these poison messages of partition 0.
    #[track_caller]
    fn check(&self, given_up: &[StreamId]) {
        let log = Logs::recorder(&self.logs.handled);
        for id in given_up {
            let id = (id.ms(), id.seq());
            let event = Event::now(Kind::DeadLettered, TOPIC, 0, id, POISON_KEY.as_bytes());
            let instance = "checker".into();
            log.record(&Event { instance, ..event }).unwrap();
        }

        self.logs.check(Rules {
            duplicate_window: INTERVAL + SLACK + ABORT_SLACK,
            ..Rules::default()
        });
    }
}
