//! A publisher that keeps a consumer behind the end of a stream.

use std::{
    panic,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    thread::{self, JoinHandle},
};

use parking_lot::Mutex;
use streamlane::{testing::eventually, *};

use super::{NEVER, Switch, body_text, ms};

const BODY_PREFIX: &str = "traffic ";

/// Holds the handler calls for traffic, so that they never catch up with the publisher.
#[derive(Clone, Default)]
pub struct Pace(Arc<Counters>);

#[derive(Default)]
struct Counters {
    published: AtomicU64,
    /// The number of messages that handlers may process.
    released: AtomicU64,
}

impl Pace {
    /// If the message is traffic, waits until it is released, and returns the result of its call.
    pub fn handle(&self, m: &Message<'_>) -> Option<HandlerResult> {
        let number: u64 = body_text(m).strip_prefix(BODY_PREFIX)?.parse().unwrap();
        let is_released = || number < self.0.released.load(SeqCst);
        eventually(NEVER, || is_released() || m.check_cancelled().is_err());
        Some(m.check_cancelled().map_err(Into::into))
    }

    /// Returns the number of messages of all traffic so far.
    pub fn published(&self) -> u64 {
        self.0.published.load(SeqCst)
    }

    /// Publishes messages without releasing any. A filter for `a` hides the last one.
    fn publish(&self, publisher: &Publisher, count: u64) -> Vec<StreamId> {
        let start = self.published();
        let end = start + count;
        let bodies: Vec<_> = (start..end).map(|n| format!("{BODY_PREFIX}{n}")).collect();
        let record = |(n, body)| {
            let message_type = if n + 1 < end { "a" } else { "filtered" };
            Record::new(message_type, body).key("traffic").partition(0)
        };

        let records: Vec<_> = (start..).zip(&bodies).map(record).collect();
        let acks = publisher.send_batch(&records);
        self.0.published.store(end, SeqCst);
        acks.into_iter().map(|ack| ack.unwrap().id).collect()
    }

    fn release_all_but(&self, count: u64) {
        self.0.released.store(self.published() - count, SeqCst);
    }
}

/// Publishes up to 300 messages per second to partition 0, until it is dropped.
#[must_use]
pub struct Traffic {
    publisher: Arc<Mutex<Publisher>>,
    pace: Pace,
    stop: Switch,
    thread: Option<JoinHandle<()>>,
}

impl Traffic {
    /// Publishes a backlog of `distance` messages before it returns.
    pub fn start(publisher: Publisher, pace: &Pace, distance: u64) -> Self {
        pace.publish(&publisher, distance);

        let publisher = Arc::new(Mutex::new(publisher));
        let stop = Switch::default();
        let thread = {
            let publisher = Arc::clone(&publisher);
            let pace = pace.clone();
            let stop = stop.clone();
            thread::spawn(move || {
                while !stop.is_on() {
                    thread::sleep(ms(10));
                    let publisher = publisher.lock();
                    pace.publish(&publisher, 3);
                    pace.release_all_but(distance);
                }
            })
        };

        Self {
            publisher,
            pace: pace.clone(),
            stop,
            thread: Some(thread),
        }
    }

    /// Runs `f` while no further message is released. Its argument publishes that many messages.
    pub fn hold(&self, f: impl FnOnce(&dyn Fn(u64) -> Vec<StreamId>)) {
        let publisher = self.publisher.lock();
        f(&|count| self.pace.publish(&publisher, count));
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.stop.turn_on();
        let result = self.thread.take().unwrap().join();
        self.pace.release_all_but(0);

        if let Err(cause) = result
            && !thread::panicking()
        {
            panic::resume_unwind(cause);
        }
    }
}
