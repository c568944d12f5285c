//! Writes through each API in the background, and records the acknowledged writes.

use std::{
    collections::{HashMap, VecDeque},
    fmt::Display,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use streamlane::{
    __private::forward_at,
    event_sourcing::{RedisViewStore, ViewStore},
    publisher::Receipt,
    testing::PrivateServer,
    *,
};

use super::TOPIC;
use crate::support::{timers::IN_AN_HOUR, *};

/// Limits each writer to 100 messages per second.
const INTERVAL: Duration = ms(10);
const BATCH_SIZE: u32 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Api {
    Send,
    /// Shares its connection with [`Api::Send`].
    SecondSend,
    Dedicated,
    Batch,
    Buffered,
    Timer,
    Outbox,
    EventStore,
    ViewStore,
    Forwarder,
    /// A handler that publishes once for each message of [`Api::Send`].
    Handler,
}

impl Api {
    pub(super) const ALL: [Self; 11] = [
        Self::Send,
        Self::SecondSend,
        Self::Dedicated,
        Self::Batch,
        Self::Buffered,
        Self::Timer,
        Self::Outbox,
        Self::EventStore,
        Self::ViewStore,
        Self::Forwarder,
        Self::Handler,
    ];

    pub(super) fn is_send(self) -> bool {
        matches!(self, Self::Send | Self::SecondSend | Self::Dedicated)
    }
}

/// The results of one writer. Its writes are numbered from 1.
pub(super) struct WriteLog {
    pub(super) api: Api,
    started: AtomicU64,
    last_acknowledged: AtomicU64,
    /// The bodies of the acknowledged writes.
    pub(super) acknowledged: Seen<String>,
    pub(super) errors: Seen<String>,
}

impl WriteLog {
    fn new(api: Api) -> Self {
        Self {
            api,
            started: AtomicU64::new(0),
            last_acknowledged: AtomicU64::new(0),
            acknowledged: Seen::default(),
            errors: Seen::default(),
        }
    }

    fn start_write(&self) -> u64 {
        self.started.fetch_add(1, Relaxed) + 1
    }

    fn body(&self, n: u64) -> String {
        format!("{:?}-{n}", self.api)
    }

    fn message(&self, n: u64) -> Record<'static> {
        Record::new("T", self.body(n)).key("k").into_owned()
    }

    fn record<T>(&self, n: u64, result: Result<T, impl Display>) {
        match result {
            Ok(_) => {
                self.acknowledged.push(self.body(n));
                self.last_acknowledged.fetch_max(n, Relaxed);
            }
            Err(e) => self.errors.push(format!("{}: {e}", self.body(n))),
        }
    }
}

/// One thread for each API. Dropping the writers stops them.
pub(super) struct Writers {
    logs: Vec<Arc<WriteLog>>,
    stop: Switch,
    threads: Vec<JoinHandle<()>>,
}

impl Writers {
    /// Starts the writers, and waits until each has had writes acknowledged.
    pub(super) fn start(streams: &Streams, apis: &[Api]) -> Self {
        let logs: Vec<_> = apis.iter().map(|api| WriteLog::new(*api).into()).collect();
        let stop = Switch::default();
        let spawn = |log: &Arc<WriteLog>| {
            let (streams, log, stop) = (streams.clone(), Arc::clone(log), stop.clone());
            thread::spawn(move || write_until_stopped(&streams, &log, &stop))
        };
        let threads = logs.iter().map(spawn).collect();
        let writers = Self {
            logs,
            stop,
            threads,
        };
        writers.wait_for_progress();
        writers
    }

    /// Waits until each writer has started ten more writes, and the last or a later one is acknowledged.
    #[track_caller]
    pub(super) fn wait_for_progress(&self) {
        let target = |log: &Arc<WriteLog>| log.started.load(Relaxed) + 10;
        let targets: Vec<_> = self.logs.iter().map(target).collect();
        for (log, target) in self.logs.iter().zip(targets) {
            let has_progressed = || log.last_acknowledged.load(Relaxed) >= target;
            assert!(
                testing::eventually(TOO_LONG, has_progressed),
                "{:?} makes no progress; its last error: {:?}",
                log.api,
                log.errors.all().last()
            );
        }
    }

    /// Stops the writers and returns their results. Panics if the buffered publisher cannot flush.
    pub(super) fn finish(mut self) -> Vec<Arc<WriteLog>> {
        self.stop.turn_on();
        for writer in self.threads.drain(..) {
            writer.join().unwrap();
        }
        self.logs.clone()
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.stop.turn_on();
    }
}

fn write_until_stopped(streams: &Streams, log: &Arc<WriteLog>, stop: &Switch) {
    let publisher = streams.publisher(TOPIC).unwrap();
    match log.api {
        Api::Send | Api::SecondSend => repeat(log, stop, |n| publisher.send(&log.message(n))),
        Api::Dedicated => {
            let dedicated = publisher.dedicated();
            repeat(log, stop, |n| dedicated.send(&log.message(n)));
        }
        Api::Batch => send_batches(&publisher, log, stop),
        Api::Buffered => enqueue(streams, log, stop),
        Api::Timer => repeat(log, stop, |n| {
            publisher.schedule(&log.message(n), IN_AN_HOUR)
        }),
        Api::Outbox => {
            let outbox = streams.outbox(TOPIC).unwrap();
            repeat(log, stop, |n| {
                outbox.transaction().send(&log.message(n)).commit()
            });
        }
        Api::EventStore => {
            let store = streams.event_store(TOPIC).unwrap();
            repeat(log, stop, |n| store.append_always("s", &[log.message(n)]));
        }
        Api::ViewStore => {
            let views = view_store(streams);
            repeat(log, stop, |n| views.set(&log.body(n), &n));
        }
        Api::Forwarder => {
            let forwarder = streams.forwarder(TOPIC).unwrap();
            repeat(log, stop, |n| {
                forward_at(&forwarder, ("s", StreamId::new(n, 0)), &[log.message(n)])
            });
        }
        Api::Handler => publish_from_handler(streams, publisher, Arc::clone(log), stop),
    }
}

fn repeat<T, E: Display>(log: &WriteLog, stop: &Switch, write: impl Fn(u64) -> Result<T, E>) {
    while !stop.is_on() {
        let n = log.start_write();
        log.record(n, write(n));
        thread::sleep(INTERVAL);
    }
}

fn send_batches(publisher: &Publisher, log: &WriteLog, stop: &Switch) {
    while !stop.is_on() {
        let numbers: Vec<_> = (0..BATCH_SIZE).map(|_| log.start_write()).collect();
        let batch: Vec<_> = numbers.iter().map(|n| log.message(*n)).collect();
        for (n, result) in numbers.into_iter().zip(publisher.send_batch(&batch)) {
            log.record(n, result);
        }
        thread::sleep(INTERVAL * BATCH_SIZE);
    }
}

fn enqueue(streams: &Streams, log: &WriteLog, stop: &Switch) {
    let record_results = |receipts: &mut VecDeque<(u64, Receipt)>, timeout| {
        while let Some((n, receipt)) = receipts.front_mut() {
            let result = receipt.wait(timeout);
            if !receipt.is_final() {
                break;
            }
            log.record(*n, result);
            receipts.pop_front();
        }
    };

    let mut buffered = streams.buffered(TOPIC).unwrap();
    let mut receipts = VecDeque::new();
    while !stop.is_on() {
        let n = log.start_write();
        receipts.push_back((n, buffered.enqueue_tracked(&log.message(n)).unwrap()));
        record_results(&mut receipts, Duration::ZERO);
        thread::sleep(INTERVAL);
    }

    let report = buffered.flush(WAIT_TIMEOUT);
    assert_eq!(report.queued, 0, "{report:?}");
    record_results(&mut receipts, WAIT_TIMEOUT);
    assert_eq!(receipts.len(), 0, "receipts without a result");
}

fn publish_from_handler(streams: &Streams, output: Publisher, log: Arc<WriteLog>, stop: &Switch) {
    let handler = move |m: &Message<'_>| -> HandlerResult {
        if m.body().starts_with(b"Send-") {
            let n = log.start_write();
            log.record(n, output.send(&log.message(n)));
        }
        Ok(())
    };
    let consumer = streams.consumer(TOPIC).name("c").handler(handler);
    let consumer = consumer.start().unwrap();
    while !stop.is_on() {
        thread::sleep(INTERVAL);
    }
    let _ = consumer.stop();
}

fn view_store(streams: &Streams) -> RedisViewStore<u64> {
    RedisViewStore::new(streams.outbox(TOPIC).unwrap(), "service", "views").unwrap()
}

/// Returns how often `primary` stores each body, as a message, a timer or the ID of a view.
pub(super) fn count_stored(primary: &PrivateServer) -> HashMap<String, usize> {
    let streams = open(&primary.tcp_url(), TOPIC, 1);
    let mut bodies = stored_bodies(primary, TOPIC, 0);
    bodies.extend(view_store(&streams).list().unwrap().into_keys());

    let timers = streams.admin().delayed(TOPIC);
    let mut from = None;
    loop {
        let page = timers.page(from, 1000).unwrap();
        let page_bodies = page.items.iter().map(|timer| timer.message.body());
        bodies.extend(page_bodies.map(|body| String::from_utf8_lossy(body).into_owned()));
        from = page.next;
        if from.is_none() {
            break;
        }
    }

    let mut counts = HashMap::new();
    for body in bodies {
        *counts.entry(body).or_default() += 1;
    }
    counts
}
