//! `drain` includes the delayed messages that are due at its call.

use std::{iter, thread, time::UNIX_EPOCH};

use streamlane::{
    config::{OnError, TopicSettings},
    publisher::DeliveryTime,
    testing::PrivateServer,
    *,
};

use crate::support::{leases::add_foreign_member, timers::*, *};

/// A topic `t` with due timers, which no process is publishing.
struct Job {
    streams: Streams,
    seen: Seen<String>,
    server: PrivateServer,
}

impl Job {
    fn new(settings: TopicSettings, due: u32) -> Self {
        const MAKE_DUE: &str = "
            for _, key in ipairs(redis.call('KEYS', 're:dl:*')) do
              for _, id in ipairs(redis.call('ZRANGE', key, 0, -1)) do redis.call('ZADD', key, 1, id) end
            end";

        let server = server();
        {
            let earlier = open_with_topic(&server.url(), "t", settings.clone());
            let publisher = earlier.publisher("t").unwrap();
            for body in numbers(0..due) {
                let timer = Record::new("T", &body).key(&body);
                publisher.schedule(&timer, IN_AN_HOUR).unwrap();
            }
        }
        run_command(&server, &["EVAL", MAKE_DUE, "0"]);

        Self {
            streams: open_with_topic(&server.url(), "t", settings),
            seen: Seen::default(),
            server,
        }
    }

    /// Leaves the lock of each delay queue to a process that has exited. It outlasts the test.
    fn abandon_locks(&self) {
        const LOCK: &str = "
            for _, key in ipairs(redis.call('KEYS', 're:dl:*')) do
              redis.call('SET', key .. ':mover', 'exited', 'PX', 3600000)
            end";

        run_command(&self.server, &["EVAL", LOCK, "0"]);
    }

    fn start(&self, mode: Mode) -> Consumer {
        self.start_on(&self.streams, mode)
    }

    fn start_on(&self, streams: &Streams, mode: Mode) -> Consumer {
        let seen = self.seen.clone();
        let builder = mode.set_handler(mode.builder(streams, "t"), move |m| {
            seen.push(body_text(m));
            Ok(())
        });
        builder.start().unwrap()
    }
}

fn one_partition() -> TopicSettings {
    TopicSettings::default().partitions(1)
}

fn drain_includes_due_timers_and_leaves_future_ones(mode: Mode) {
    for is_co_located in [true, false] {
        let settings = TopicSettings::default().partitions(3);
        let job = Job::new(settings.co_locate_partitions(is_co_located), 300);
        let publisher = job.streams.publisher("t").unwrap();
        publisher
            .schedule(&Record::new("T", "future"), IN_AN_HOUR)
            .unwrap();

        job.start(mode).drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(sort_numeric(job.seen.all()), numbers(0..300));
        assert_eq!(timers(&job.streams, "t"), ["future"]);
    }
}
in_modes!(drain_includes_due_timers_and_leaves_future_ones: ordered, keyed, transactional, pool, leased_queue);

#[test]
fn drain_includes_the_timers_of_a_crashed_instance() {
    let job = Job::new(one_partition(), 1);
    add_foreign_member(&job.server, "t", "3000", &["0"]);

    job.start(Mode::ORDERED).drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(job.seen.all(), ["0"]);
}

fn drain_does_not_wait_for_the_lock_of_an_exited_process(mode: Mode) {
    let spread = TopicSettings::default()
        .partitions(3)
        .co_locate_partitions(false);
    for (settings, due) in [(one_partition(), 1), (spread, 30)] {
        let job = Job::new(settings, due);
        job.abandon_locks();

        job.start(mode).drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(sort_numeric(job.seen.all()), numbers(0..due));
    }
}
in_modes!(drain_does_not_wait_for_the_lock_of_an_exited_process: ordered, pool);

#[test]
fn long_drain_does_not_wait_for_the_lock_either() {
    let job = Job::new(one_partition().max_backlog(100), 500);
    job.abandon_locks();
    let consumer = job.start(Mode::ORDERED);
    consumer.pause();

    // The topic stays full for longer than the scheduler's poll interval.
    thread::scope(|scope| {
        let drain = scope.spawn(|| consumer.drain(WAIT_TIMEOUT));
        thread::sleep(2 * SECOND);
        consumer.resume();
        drain.join().unwrap().unwrap();
    });
    assert_eq!(job.seen.all(), numbers(0..500));
}

#[test]
fn concurrent_drains_publish_each_timer_once_and_in_order() {
    let job = Job::new(one_partition(), 1000);
    job.abandon_locks();
    let pods = ["a", "b"].map(|pod| open_as_pod(&job.server, "t", 1, pod));
    let consumers = pods.each_ref().map(|s| job.start_on(s, Mode::WORK_QUEUE));

    thread::scope(|scope| {
        for consumer in &consumers {
            scope.spawn(|| consumer.drain(WAIT_TIMEOUT).unwrap());
        }
    });
    let stored = entries(&job.server, "t", 0).into_iter();
    let bodies: Vec<_> = stored.map(|(_, fields)| fields[1].clone()).collect();
    assert_eq!(bodies, numbers(0..1000));
}

/// Each poll takes several round trips, during which the scheduler publishes nothing.
#[test]
fn waiting_drain_rarely_makes_the_scheduler_poll() {
    let job = Job::new(one_partition().max_backlog(100), 500);
    let consumer = job.start(Mode::ORDERED);
    consumer.pause();

    let mut monitor = job.server.client().unwrap();
    monitor.command(&["MONITOR"]).unwrap();
    consumer.drain(2 * SECOND).unwrap_err();
    run_command(&job.server, &["ECHO", "end of the drain"]);

    let lines = iter::repeat_with(|| monitor.receive().unwrap().text());
    let lines = lines.take_while(|line| !line.contains("end of the drain"));
    let is_poll = |line: &String| line.contains(":mover") && !line.contains(" lua]");
    let polls = lines.filter(is_poll).count();
    assert!((1..15).contains(&polls), "{polls}");
}

#[test]
fn running_consumer_leaves_due_timers_to_the_lock_holder() {
    let job = Job::new(one_partition(), 1);
    job.abandon_locks();
    let _consumer = job.start(Mode::ORDERED);

    thread::sleep(2 * SECOND); // The scheduler polls at least once per second.
    assert_eq!(timers(&job.streams, "t"), ["0"]);
}

#[test]
fn drain_includes_more_timers_than_the_backlog_holds() {
    let job = Job::new(one_partition().max_backlog(100), 500);
    job.start(Mode::ORDERED).drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(job.seen.all(), numbers(0..500));
}

#[test]
fn repeating_timer_does_not_prolong_a_drain() {
    for next in [DeliveryTime::After(ms(0)), DeliveryTime::At(UNIX_EPOCH)] {
        let job = Job::new(one_partition(), 50);
        let seen = job.seen.clone();
        let builder = job.streams.consumer("t").name("c");
        let builder = builder.transactional_handler(move |m, tx| {
            seen.push(body_text(m));
            tx.schedule("t", &Record::new("T", "again"), next)?;
            Ok(())
        });

        builder.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        assert!(job.seen.all().contains(&"49".to_owned()));
    }
}

#[test]
fn drain_reports_why_a_due_timer_is_not_published() {
    let job = Job::new(one_partition(), 1);
    run_command(&job.server, &["ACL", "SETUSER", "default", "-xadd"]);
    run_command(
        &job.server,
        &["ACL", "SETUSER", "default", "(+xadd ~re:[^s]*)"],
    );

    let e = job.start(Mode::ORDERED).drain(3 * SECOND).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Timeout);
    case::assert_contains(&e.to_string(), &["delayed messages", "ACL SETUSER"]);
}

#[test]
fn drain_fails_while_a_full_topic_holds_timers_back() {
    let job = Job::new(one_partition().max_backlog(100), 1000);
    let builder = job.streams.consumer("t").name("stopped");
    let builder = builder.on_error(OnError::StopPartition);
    let stopped = builder.handler(|_| Err("bad".into())).start().unwrap();

    let e = assert_prompt("the drain", || stopped.drain(TOO_LONG).unwrap_err());
    assert_eq!(e.kind(), ErrorKind::Stopped);

    let e = job.start(Mode::ORDERED).drain(2 * SECOND).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Timeout);
    case::assert_contains(&e.to_string(), &["delayed messages", "another consumer"]);
}

#[test]
fn live_reader_does_not_wait_for_timers() {
    let job = Job::new(one_partition(), 1);
    job.start(Mode::LIVE).drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(timers(&job.streams, "t"), ["0"]);
}

#[test]
fn drain_that_may_not_read_the_timers_fails_only_after_the_backlog() {
    let job = Job::new(one_partition(), 1);
    publish_batch(&job.streams, "t", 1..2001);
    let rules = ["ACL", "SETUSER", "default", "resetkeys", "~re:?[^l]*"];
    run_command(&job.server, &rules);

    let e = job.start(Mode::ORDERED).drain(WAIT_TIMEOUT).unwrap_err();
    assert_eq!(e.server_code(), Some("NOPERM"), "{e}");
    assert_eq!(job.seen.len(), 2000);
}
