//! A load generator that publishes continuously and records each outcome.

use std::{
    fmt,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use streamlane::{Outcome, Publisher, Record, Result, StreamId, Streams, testing::eventually};

use super::{TOPIC, WAIT_TIMEOUT};
use crate::support::{
    event_logs::Logs,
    harness::{Event, Kind, Recorder},
    number_from_env,
};

/// Keys per partition.
const KEYS: u32 = 5;

/// Publish counts by outcome.
#[derive(Default)]
pub struct LoadStats {
    published: u64,
    unknown: u64,
    not_applied: u64,
    took: Duration,
}

impl fmt::Display for LoadStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rate = u128::from(self.published) * 1000 / self.took.as_millis().max(1);
        write!(
            f,
            "published {} in {:.1} s ({rate}/s), unknown {}, not applied {}",
            self.published,
            self.took.as_secs_f64(),
            self.unknown,
            self.not_applied
        )
    }
}

/// Converts a publish result to an event, or to `None` if the message was definitely not stored.
fn event<'a>(partition: u32, key: &'a str, result: &Result<StreamId>) -> Option<Event<'a>> {
    let (kind, id) = match result {
        Ok(id) => (Kind::Published, (id.ms(), id.seq())),
        Err(e) if e.outcome() == Outcome::NotApplied => return None,
        Err(_) => (Kind::Unknown, (0, 0)),
    };
    let instance = "publisher".into();
    let event = Event::now(kind, TOPIC, partition, id, key.as_bytes());
    Some(Event { instance, ..event })
}

/// Publishes one message and records it.
pub fn publish(
    publisher: &Publisher,
    log: &Recorder,
    partition: u32,
    key: &str,
    body: &str,
) -> Result<StreamId> {
    let message = Record::new("T", body).key(key).partition(partition);
    let result = publisher.send(&message).map(StreamId::from);
    log.record_all(event(partition, key, &result).iter())
        .unwrap();
    result
}

pub struct Load {
    shared: Arc<Shared>,
    /// Dropped to end the thread.
    stop: mpsc::Sender<()>,
    thread: JoinHandle<LoadStats>,
}

#[derive(Default)]
struct Shared {
    paused: AtomicBool,
    successful_batches: AtomicU64,
}

impl Load {
    /// Publishes a batch of two messages per key every `pause`. Each key has a fixed partition.
    pub fn start(streams: &Streams, log: &PathBuf, pause: Duration, partitions: u32) -> Self {
        Self::start_limited(streams, log, pause, partitions, || false)
    }

    /// Like [`Self::start`], but skips batches while `is_behind` holds, so that a busy machine can catch up.
    pub fn start_limited(
        streams: &Streams,
        log: &PathBuf,
        pause: Duration,
        partitions: u32,
        is_behind: impl Fn() -> bool + Send + 'static,
    ) -> Self {
        let pause = pause / number_from_env("STREAMLANE_LOAD_FACTOR").unwrap_or(1) as u32;
        let (stop, stopped) = mpsc::channel();
        let shared = Arc::new(Shared::default());
        let publisher = streams.publisher(TOPIC).unwrap();
        let log = Logs::recorder(log);
        let state = Arc::clone(&shared);

        let run = move || {
            let begun = Instant::now();
            let mut stats = LoadStats::default();
            while stopped.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout) {
                if state.paused.load(Relaxed) || is_behind() {
                    continue;
                }
                let is_stored = stats.publish_batch(&publisher, &log, partitions);
                if is_stored {
                    state.successful_batches.fetch_add(1, Relaxed);
                }
            }

            stats.took = begun.elapsed();
            stats
        };

        let thread = thread::Builder::new().name("load".into()).spawn(run);
        Self {
            shared,
            stop,
            thread: thread.unwrap(),
        }
    }

    pub fn pause(&self) {
        self.shared.paused.store(true, Relaxed);
    }

    /// Resumes publishing and waits for a fully successful batch.
    #[track_caller]
    pub fn resume(&self) {
        let before = self.shared.successful_batches.load(Relaxed);
        self.shared.paused.store(false, Relaxed);
        self.await_batches(before + 1);
    }

    /// Waits until `count` batches in all have been fully successful.
    #[track_caller]
    pub fn await_batches(&self, count: u64) {
        let through = || self.shared.successful_batches.load(Relaxed) >= count;
        assert!(eventually(WAIT_TIMEOUT, through), "publishing should work");
    }

    /// Stops the thread and returns its statistics.
    pub fn finish(self) -> LoadStats {
        drop(self.stop);
        self.thread.join().unwrap()
    }
}

impl LoadStats {
    /// Returns whether every message in the batch was stored.
    fn publish_batch(&mut self, publisher: &Publisher, log: &Recorder, partitions: u32) -> bool {
        let keys: Vec<(u32, String)> = (0..partitions)
            .flat_map(|p| (0..KEYS).map(move |k| (p, format!("key-{p}-{k}"))))
            .collect();
        let twice = || keys.iter().chain(&keys);
        let messages: Vec<_> = twice()
            .map(|(p, key)| Record::new("T", "body").key(key).partition(*p))
            .collect();
        let acks = publisher.send_batch(&messages).into_iter();
        let results: Vec<_> = acks.map(|ack| ack.map(StreamId::from)).collect();
        let events: Vec<_> = twice()
            .zip(&results)
            .filter_map(|((p, key), result)| event(*p, key, result))
            .collect();
        log.record_all(&events).unwrap();

        let published = results.iter().filter(|r| r.is_ok()).count();
        self.published += published as u64;
        self.unknown += (events.len() - published) as u64;
        self.not_applied += (results.len() - events.len()) as u64;
        published == results.len()
    }
}
