//! Computes processing and failure rates from successive progress samples.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    time::{Duration, SystemTime},
};

use streamlane::{
    __private::LaneReport,
    admin::consumers::{ConsumerKind, ConsumerProgress, PartitionProgress},
    health::Cause,
};

use super::{Overview, blocked_lanes, lanes, max_age};
use crate::output::format::{format_duration, with_commas};

/// The time to catch up is extrapolated from this many samples.
const TREND_SAMPLES: usize = 10;
/// A running consumer falls behind if its lag has grown in this many successive samples. Fewer can be a burst.
const MIN_INCREASES: usize = 5;
/// With the default settings, a younger message may be processed and only wait for its commit.
const MAX_COMMIT_DELAY: Duration = Duration::from_secs(2);
/// The failure rate of a blocked consumer is averaged over this time, because its attempts are up to 30 s apart.
const BLOCKED_WINDOW: Duration = Duration::from_mins(1);

/// The previous sample of each consumer, by topic and consumer.
#[derive(Clone, Default)]
pub(crate) struct RateTracker(BTreeMap<(String, String), Totals>);

#[derive(Clone, Default)]
struct Totals {
    at: Option<SystemTime>,
    /// The number of processed entries in each partition, if known.
    processed: Vec<Option<u64>>,
    per_second: Option<f64>,
    /// The recent counts of failed calls, oldest first.
    failures: VecDeque<(SystemTime, u64)>,
    failures_per_second: Option<f64>,
    /// The recent samples, oldest first.
    points: VecDeque<Point>,
}

#[derive(Clone, Copy)]
struct Point {
    at: SystemTime,
    /// The number of entries ever added to the topic.
    added: u64,
    unprocessed: Option<u64>,
}

/// How the lag of a consumer develops.
#[derive(Clone, Copy)]
pub(crate) enum Trend {
    /// The consumer has processed every message that existed at the oldest sample.
    KeepsUp,
    /// The lag will be 0 after this time.
    CatchesUp(Duration),
    FallsBehind,
    /// The lag is constant or unknown, or there are too few samples.
    Unknown,
}

impl fmt::Display for Trend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KeepsUp => f.write_str("keeps up"),
            Self::CatchesUp(time) => f.write_str(&format_duration(*time)),
            Self::FallsBehind => f.write_str("falls behind"),
            Self::Unknown => f.write_str("-"),
        }
    }
}

impl RateTracker {
    pub(crate) fn record(&mut self, overview: &Overview) {
        let mut previous = std::mem::take(&mut self.0);
        for progress in overview.consumers() {
            let mut totals = previous.remove(&key(progress)).unwrap_or_default();
            totals.record(progress);
            self.0.insert(key(progress), totals);
        }
    }

    /// Returns the entries processed per second between the last two samples, if known.
    pub(crate) fn processed(&self, progress: &ConsumerProgress) -> Option<f64> {
        self.0.get(&key(progress))?.per_second
    }

    /// Returns the recent failed handler calls per second, if known.
    pub(crate) fn failures(&self, progress: &ConsumerProgress) -> Option<f64> {
        self.0.get(&key(progress))?.failures_per_second
    }

    /// Compares the consumer's recent samples.
    pub(crate) fn trend(&self, progress: &ConsumerProgress) -> Trend {
        let totals = self.0.get(&key(progress));
        totals
            .and_then(|totals| totals.trend(progress))
            .unwrap_or(Trend::Unknown)
    }
}

/// Returns whether a partition has unread messages, and does not read them.
fn is_halted(p: &PartitionProgress) -> bool {
    let is_paused = |lane: &LaneReport| lane.is_paused_by_application && !lane.is_stale;
    let is_halted = p.cause() <= Cause::Paused || p.lanes.iter().any(is_paused);
    is_halted && p.position < p.tail
}

impl Totals {
    fn record(&mut self, sample: &ConsumerProgress) {
        let processed: Vec<_> = sample
            .partitions
            .iter()
            .map(|p| Some(p.added.saturating_sub(p.lag? + p.pending.unwrap_or(0))))
            .collect();
        let elapsed = self.at.and_then(|at| sample.at.duration_since(at).ok());
        let seconds = elapsed.filter(|t| !t.is_zero()).map(|t| t.as_secs_f64());
        self.per_second = seconds.and_then(|seconds| {
            self.processed
                .iter()
                .zip(&processed)
                .filter_map(|(then, now)| Some(rate((*then)?, (*now)?, seconds)))
                .reduce(|a, b| a + b)
        });

        self.at = Some(sample.at);
        self.processed = processed;

        // Other libraries do not report failures.
        if sample.registered {
            let failures = lanes(sample)
                .map(|lane| lane.failures)
                .fold(0, u64::saturating_add);
            self.record_failures(sample.at, failures, blocked_lanes(sample) > 0);
        }

        self.points.push_back(Point {
            at: sample.at,
            added: sample
                .partitions
                .iter()
                .map(|p| p.added)
                .fold(0, u64::saturating_add),
            unprocessed: sample.lag().map(|lag| lag + sample.pending()),
        });
        if self.points.len() > TREND_SAMPLES {
            self.points.pop_front();
        }
    }

    fn trend(&self, progress: &ConsumerProgress) -> Option<Trend> {
        let last = self.points.back()?;

        // The samples from before the halt do not predict anything, and the lag may be too large to count.
        if progress.kind != ConsumerKind::Ephemeral && progress.partitions.iter().any(is_halted) {
            return (last.added > self.points.front()?.added).then_some(Trend::FallsBehind);
        }

        let left = last.unprocessed?;
        let newest_first = self.points.iter().rev();
        let known: Vec<_> = newest_first
            .map_while(|p| Some((p.at, p.unprocessed?)))
            .collect();
        let &(then, before) = known.last()?;
        let elapsed = last.at.duration_since(then).ok()?;

        let age = max_age(progress);
        let increases = known.windows(2).take_while(|pair| pair[0].1 > pair[1].1);
        if increases.count() >= MIN_INCREASES && age > Some(MAX_COMMIT_DELAY) {
            return Some(Trend::FallsBehind);
        }
        if left == 0 || age.is_some_and(|age| age < elapsed) {
            return Some(Trend::KeepsUp);
        }
        if left > before {
            // A fresh trend is shorter than the normal age of an uncommitted message.
            return (known.len() > MIN_INCREASES).then_some(Trend::FallsBehind);
        }

        let ms = (elapsed.as_millis() * u128::from(left)).checked_div((before - left).into())?;
        Some(Trend::CatchesUp(Duration::from_millis(ms.try_into().ok()?)))
    }

    fn record_failures(&mut self, now: SystemTime, count: u64, is_blocked: bool) {
        self.failures.push_back((now, count));
        let is_outdated = |(at, _): (SystemTime, u64)| !is_blocked || at + BLOCKED_WINDOW < now;
        while self.failures.len() > 2 && is_outdated(self.failures[0]) {
            self.failures.pop_front();
        }

        let (then, before) = self.failures[0];
        let elapsed = now.duration_since(then).unwrap_or_default();
        // The rate of a blocked consumer is not 0, but unknown until its next attempt.
        let is_known = !elapsed.is_zero() && (count > before || !is_blocked);
        self.failures_per_second = is_known.then(|| rate(before, count, elapsed.as_secs_f64()));
    }
}

fn key(progress: &ConsumerProgress) -> (String, String) {
    (progress.topic.clone(), progress.consumer.clone())
}

/// Formats a rate that may be unknown.
#[expect(clippy::cast_sign_loss, reason = "rates are never negative")]
pub(crate) fn format_rate(rate: Option<f64>) -> String {
    match rate {
        None => "?".into(),
        Some(0.0) => "0".into(),
        Some(rate) if rate < 0.1 => format!("{rate:.2}"),
        Some(rate) if rate < 10.0 => format!("{rate:.1}"),
        Some(rate) => with_commas(rate.round() as u64),
    }
}

/// Returns 0 if the count decreased, as it does after a reset.
#[expect(clippy::cast_precision_loss, reason = "the value is only displayed")]
fn rate(then: u64, now: u64, seconds: f64) -> f64 {
    now.saturating_sub(then) as f64 / seconds
}

#[cfg(test)]
mod tests {
    use streamlane::StreamId;

    use super::*;

    fn id_at(seconds: u64) -> StreamId {
        StreamId::new((1_700_000_000 + seconds) * 1000, 0)
    }

    #[test]
    fn blocked_consumer_never_shows_a_failure_rate_of_zero() {
        let mut totals = Totals::default();
        for (seconds, count, is_blocked, expected) in [
            (0, 5, true, "?"),
            (2, 5, true, "?"),
            (30, 6, true, "0.03"),
            (32, 6, true, "0.03"),
            (34, 6, false, "0"),
            (36, 26, false, "10"),
        ] {
            totals.record_failures(id_at(seconds).timestamp(), count, is_blocked);
            assert_eq!(
                format_rate(totals.failures_per_second),
                expected,
                "{seconds}"
            );
        }
    }

    #[test]
    fn trend_follows_the_lag_unless_the_consumer_is_halted() {
        use Cause::{Blocked, DeadLetters, Healthy, Paused, Unassigned};
        const UNKNOWN: u64 = u64::MAX;

        // The samples are 2 s apart. The age and the cause are those of the last one.
        for (lags, per_sample, age, cause, expected) in [
            (&[8, 7][..], 10, 1, Healthy, "keeps up"),
            (&[7, 8], 10, 1, DeadLetters, "keeps up"),
            (&[1, 2, 3, 4, 5, 6], 10, 1, Healthy, "keeps up"),
            (&[9, 1, 3, 5, 7, 9], 10, 9, Healthy, "keeps up"),
            (
                &[8, 7],
                10,
                60,
                Healthy,
                &*format_duration(Duration::from_secs(14)),
            ),
            (&[7, 8], 10, 60, Healthy, "-"),
            (&[7, 8, 7, 8, 9, 8], 10, 60, Healthy, "falls behind"),
            (&[0, 5, 10, 15, 20, 25], 10, 5, Healthy, "falls behind"),
            (&[UNKNOWN, UNKNOWN], 10, 60, Healthy, "-"),
            (&[0, 0, 0, 10], 10, 2, Paused, "falls behind"),
            (&[0, 0, 0, 10], 10, 2, Blocked, "falls behind"),
            (&[90, 50, 10, 20], 10, 60, Unassigned, "falls behind"),
            (&[UNKNOWN, UNKNOWN], 10, 60, Paused, "falls behind"),
            (&[5, 5], 0, 1, Paused, "-"),
        ] {
            let mut totals = Totals::default();
            let mut progress = ConsumerProgress::default();
            for (n, &lag) in (100..).zip(lags) {
                let mut partition = PartitionProgress::default();
                partition.lag = Some(lag).filter(|lag| *lag != UNKNOWN);
                partition.added = n * per_sample;
                partition.tail = Some(id_at(2 * n));
                partition.oldest = Some(id_at(2 * n - age));
                partition.causes = vec![cause];
                progress.at = id_at(2 * n).timestamp();
                progress.partitions = vec![partition];
                totals.record(&progress);
            }

            let trend = totals.trend(&progress).unwrap_or(Trend::Unknown);
            assert_eq!(trend.to_string(), expected, "{lags:?} {cause}");
        }
    }
}
