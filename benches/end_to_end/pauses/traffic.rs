//! Publishes at a fixed rate, records deliveries, and measures Redis's own pause.

use std::{
    array,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    Publisher, Record,
    config::Delivery,
    testing::{PrivateServer, Reply},
};

use super::servers::SLOT_KEY;
use crate::{BenchResult, TYPE};

pub(super) const MODES: [Delivery; 3] = [
    Delivery::Ordered,
    Delivery::LeasedQueue,
    Delivery::WorkQueue,
];
pub(super) const PARTITIONS: u32 = 12;
pub(super) const PUBLISH_INTERVAL: Duration = Duration::from_millis(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(2);
/// After this time without a reply, the probe reconnects.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The time of each message's first handler call, for each of the [`MODES`].
#[derive(Clone)]
pub(super) struct Deliveries(Arc<[Vec<OnceLock<Instant>>; MODES.len()]>);

impl Deliveries {
    /// Makes room for the messages of a run of this duration.
    pub(super) fn new(duration: Duration) -> Self {
        let count = duration.as_micros() / PUBLISH_INTERVAL.as_micros();
        let times = array::from_fn(|_| vec![OnceLock::new(); count as usize]);
        Self(Arc::new(times))
    }

    pub(super) fn len(&self) -> usize {
        self.0[0].len()
    }

    pub(super) fn record(&self, mode: usize, number: usize) {
        self.0[mode][number].get_or_init(Instant::now);
    }

    pub(super) fn missing(&self) -> usize {
        let times = self.0.iter().flatten();
        times.filter(|time| time.get().is_none()).count()
    }

    /// Waits until every message is delivered, or until the deadline.
    pub(super) fn wait(&self, deadline: Instant) {
        while self.missing() > 0 && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Returns the wait of each message in milliseconds. An undelivered message has waited until now.
    pub(super) fn waits(&self, start: Instant) -> [Vec<f64>; MODES.len()] {
        let now = Instant::now();
        let wait = |(number, time): (usize, &OnceLock<Instant>)| {
            let delivered = time.get().unwrap_or(&now);
            delivered.duration_since(due(start, number)).as_secs_f64() * 1e3
        };
        array::from_fn(|mode| self.0[mode].iter().enumerate().map(wait).collect())
    }
}

fn due(start: Instant, number: usize) -> Instant {
    start + PUBLISH_INTERVAL * number as u32
}

/// Publishes `count` messages to the partitions in turn, but only to the first one during `idle_for`.
///
/// Each call has its own thread, so a call that blocks does not postpone later messages and hide their wait.
pub(super) fn publish(
    publisher: &Publisher,
    count: usize,
    start: Instant,
    idle_for: Duration,
    deadline: Instant,
) {
    thread::scope(|scope| {
        for number in 0..count {
            let due = due(start, number);
            thread::sleep(due.saturating_duration_since(Instant::now()));

            let partition = if due < start + idle_for {
                0
            } else {
                number as u32 % PARTITIONS
            };
            scope.spawn(move || {
                let body = number.to_string();
                let record = Record::new(TYPE, &body).partition(partition);
                while publisher.send(&record).is_err() && Instant::now() < deadline {
                    thread::sleep(PUBLISH_INTERVAL);
                }
            });
        }
    });
}

/// Writes to every server until `is_finished`. Returns the longest time in which none accepted a write.
pub(super) fn longest_pause(
    servers: &[PrivateServer],
    is_finished: &AtomicBool,
) -> BenchResult<Duration> {
    let mut accepted = Vec::new();
    thread::scope(|scope| -> BenchResult<()> {
        let probes: Vec<_> = servers
            .iter()
            .map(|server| scope.spawn(|| probe(server, is_finished)))
            .collect();
        for probe in probes {
            accepted.extend(probe.join().map_err(|_| "a probe panicked")?);
        }
        Ok(())
    })?;

    accepted.sort();
    let gaps = accepted.windows(2).map(|pair| pair[1] - pair[0]);
    Ok(gaps.max().ok_or("no server accepted a write")?)
}

/// Returns the times at which the server accepted a write.
fn probe(server: &PrivateServer, is_finished: &AtomicBool) -> Vec<Instant> {
    let connect = || {
        let mut client = server.client().ok()?;
        client.set_timeout(PROBE_TIMEOUT).ok()?;
        Some(client)
    };

    let mut accepted = Vec::new();
    let mut client = connect();
    while !is_finished.load(Relaxed) {
        match client.as_mut().map(|c| c.command(&["INCR", SLOT_KEY])) {
            Some(Ok(Reply::Int(_))) => accepted.push(Instant::now()),
            // A replica, or the node of another slot, rejects the write.
            Some(Ok(_)) => {}
            Some(Err(_)) | None => client = connect(),
        }
        thread::sleep(PROBE_INTERVAL);
    }
    accepted
}
