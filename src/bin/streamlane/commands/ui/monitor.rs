//! Reads the status at a fixed rate while there are viewers, and keeps the samples for the charts. All viewers share them.

use std::{
    collections::{HashMap, VecDeque},
    time::{Duration, SystemTime},
};

use crossbeam_channel::Receiver;
use parking_lot::RwLock;
use streamlane::{__private::current_endpoint, admin::Admin};

use super::route::Scope;
use crate::{
    clock,
    exit::Result,
    overview::{Lag, Overview, TopicStatus, Unassigned, rates::RateTracker},
};

/// Each refresh reads all topics and consumers, so a shorter interval adds load on the server.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);
/// A read that spanned an outage must not delay the next read for as long again.
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// The time span of the charts. Memory use grows with it, for each topic and consumer.
const MAX_SAMPLE_AGE: Duration = Duration::from_mins(5);
/// How late a refresh can be before the data is marked as outdated.
/// Must exceed `INTERVAL` and the wait for a handover, or the normal age of the data is shown as a delay.
const MAX_DELAY: Duration = Duration::from_secs(6);

/// The figures of one scope at one time. `None` is unknown.
#[derive(Clone, Copy, Default)]
pub(super) struct Sample {
    pub(super) at_ns: u64,
    pub(super) published: Option<f64>,
    pub(super) processed: Option<f64>,
    pub(super) failures: Option<f64>,
    pub(super) lag: Lag,
}

#[derive(Default)]
pub(super) struct Snapshot {
    pub(super) endpoint: String,
    /// The latest status that could be read, and its time.
    pub(super) latest: Option<(Overview, SystemTime)>,
    pub(super) rates: RateTracker,
    /// Oldest first. Has an entry for each topic and consumer in `latest`.
    pub(super) history: HashMap<Scope, VecDeque<Sample>>,
    admin: Option<Admin>,
    error: Option<String>,
    expected_ns: Option<u64>,
    /// When the topics in `latest` were read, which is before any wait for a handover.
    read_ns: u64,
}

/// Refreshes `snapshot` from each request until `idle_after` has passed without another.
pub(super) fn run(
    connect: &dyn Fn() -> streamlane::Result<Admin>,
    snapshot: &RwLock<Snapshot>,
    requests: &Receiver<()>,
    idle_after: Duration,
) {
    for () in requests {
        let mut requested_ns = clock::now_ns();
        while Duration::from_nanos(clock::now_ns() - requested_ns) < idle_after {
            let interval = match refresh(connect, snapshot) {
                Ok(interval) => interval,
                Err(e) => {
                    snapshot.write().record_error(e.to_string());
                    INTERVAL
                }
            };
            clock::sleep(interval);
            if requests.try_recv().is_ok() {
                requested_ns = clock::now_ns();
            }
        }

        // The next viewer must not see an old status.
        let mut snapshot = snapshot.write();
        let previous = std::mem::take(&mut *snapshot);
        snapshot.history = previous.history;
        snapshot.interrupt_lines();
    }
}

/// Reads the status once, and returns the time until the next read.
fn refresh(
    connect: &dyn Fn() -> streamlane::Result<Admin>,
    snapshot: &RwLock<Snapshot>,
) -> Result<Duration> {
    let admin = snapshot.read().admin.clone();
    let admin = match admin {
        Some(admin) => admin,
        None => connect()?.for_monitoring(),
    };
    snapshot.write().admin = Some(admin.clone());

    let started_ns = clock::now_ns();
    let mut overview = Overview::gather(&admin, None, None)?;
    let read_ns = clock::now_ns();
    let elapsed = Duration::from_nanos(read_ns - started_ns);

    let unassigned = snapshot
        .read()
        .latest
        .as_ref()
        .map(|(previous, _)| Unassigned::of(previous));
    overview.wait_for_handovers(&admin, &unassigned.unwrap_or_default());

    // A failover can change the address without any error.
    if let Ok(endpoint) = current_endpoint(&admin) {
        snapshot.write().endpoint = endpoint;
    }

    // A large system is read less often.
    let interval = next_interval(&overview).max(elapsed).min(MAX_INTERVAL);
    snapshot
        .write()
        .record(overview, read_ns, interval + elapsed + MAX_DELAY);
    Ok(interval)
}

/// Returns the time until the next read. If the report of an instance is late, that is when the instance becomes silent,
/// so that a crash is shown without a further delay.
fn next_interval(overview: &Overview) -> Duration {
    // Redis has a clock of whole milliseconds.
    const MARGIN: Duration = Duration::from_millis(10);

    match overview.consumers().filter_map(|c| c.until_silent).min() {
        // A shorter interval would distort the rates, because positions are committed once a second.
        Some(time) if time < INTERVAL * 3 / 2 => (time + MARGIN).max(INTERVAL / 2),
        _ => INTERVAL,
    }
}

/// Blocks until there is a status or an error to show, for at most `timeout`.
pub(super) fn wait_for_first_read(snapshot: &RwLock<Snapshot>, timeout: Duration) {
    let is_empty = |snapshot: &Snapshot| snapshot.latest.is_none() && snapshot.error.is_none();
    let until_ns = clock::now_ns() + timeout.as_nanos() as u64;
    while is_empty(&snapshot.read()) && clock::now_ns() < until_ns {
        clock::sleep(INTERVAL / 100);
    }
}

impl Snapshot {
    /// Returns the reason that the data is missing or outdated.
    pub(super) fn outage(&self) -> Option<&str> {
        let is_late = self.expected_ns.is_some_and(|at| clock::now_ns() > at);
        self.error
            .as_deref()
            .or(is_late.then_some("the server is not replying"))
    }

    /// Returns the age of the data if the next read is taking long.
    pub(super) fn delay(&self) -> Option<Duration> {
        let (_, read_at) = self.latest.as_ref()?;
        let age = clock::now().duration_since(*read_at).ok();
        age.filter(|age| *age > MAX_DELAY)
    }

    pub(super) fn is_connected(&self) -> bool {
        self.latest.is_some() && self.outage().is_none()
    }

    /// Returns the handle that reads the lists of a scope, unless it is unknown or Redis is unreachable.
    pub(super) fn admin_for(&self, scope: &Scope) -> Option<Admin> {
        let is_readable = self.is_connected() && self.history.contains_key(scope);
        is_readable.then_some(self.admin.as_ref()?.without_payloads())
    }

    pub(super) fn sample(&self, scope: &Scope) -> Sample {
        let samples = self.history.get(scope).into_iter().flatten();
        samples
            .copied()
            .rfind(|sample| sample.at_ns != 0)
            .unwrap_or_default()
    }

    fn record_error(&mut self, error: String) {
        if self.error.is_none() {
            self.interrupt_lines();
        }
        self.error = Some(error);
    }

    fn interrupt_lines(&mut self) {
        for samples in self.history.values_mut() {
            samples.push_back(Sample::default());
        }
    }

    fn record(&mut self, overview: Overview, read_ns: u64, valid_for: Duration) {
        let at_ns = clock::now_ns();
        self.rates.record(&overview);
        let mut samples = Vec::new();
        let mut topics = Vec::new();
        for topic in &overview.topics {
            let published = self.publish_rate(topic, read_ns);
            let sample = |consumer| Sample {
                at_ns,
                published,
                processed: self.rates.processed(consumer),
                failures: self.rates.failures(consumer),
                lag: Lag::of(consumer),
            };
            let consumers: Vec<_> = topic.consumers.iter().map(sample).collect();
            let total = Sample {
                published,
                ..sum(at_ns, &consumers)
            };
            let scopes = topic
                .consumers
                .iter()
                .map(|c| Scope::consumer(&c.topic, &c.consumer));
            samples.extend(scopes.zip(consumers));
            samples.push((Scope::Topic(topic.name.clone()), total));
            topics.push(total);
        }

        samples.push((Scope::All, sum(at_ns, &topics)));
        let mut previous = std::mem::take(&mut self.history);
        for (scope, sample) in samples {
            let mut history = previous.remove(&scope).unwrap_or_default();
            let is_old = |s: &&Sample| Duration::from_nanos(at_ns - s.at_ns) > MAX_SAMPLE_AGE;
            history.drain(..history.iter().take_while(is_old).count());
            history.push_back(sample);
            self.history.insert(scope, history);
        }

        self.expected_ns = Some(at_ns + valid_for.as_nanos() as u64);
        self.latest = Some((overview, clock::now()));
        self.read_ns = read_ns;
        self.error = None;
    }

    /// Does not use the rate tracker, which covers only topics with consumers.
    #[expect(clippy::cast_precision_loss, reason = "the value is only displayed")]
    fn publish_rate(&self, topic: &TopicStatus, read_ns: u64) -> Option<f64> {
        let added = |topic: &TopicStatus| -> Option<f64> {
            let partitions = &topic.description.as_ref()?.partitions;
            Some(partitions.iter().map(|p| p.added as f64).sum())
        };
        let (overview, _) = self.latest.as_ref()?;
        let before = overview.topics.iter().find(|t| t.name == topic.name)?;
        let seconds = Duration::from_nanos(read_ns - self.read_ns).as_secs_f64();
        Some((added(topic)? - added(before)?).max(0.0) / seconds)
    }
}

fn sum(at_ns: u64, parts: &[Sample]) -> Sample {
    let add =
        |value: fn(&Sample) -> Option<f64>| parts.iter().filter_map(value).reduce(|a, b| a + b);
    Sample {
        at_ns,
        published: add(|part| part.published),
        processed: add(|part| part.processed),
        failures: add(|part| part.failures),
        lag: parts
            .iter()
            .map(|part| part.lag)
            .fold(Lag::default(), Lag::plus),
    }
}
