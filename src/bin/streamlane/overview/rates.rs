//! Computes processing and failure rates from successive progress samples.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, SystemTime},
};

use streamlane::admin::consumers::ConsumerProgress;

use super::{Overview, blocked_lanes, lanes, max_age};
use crate::output::format::with_commas;

/// The time to catch up is extrapolated from this many samples.
const TREND_SAMPLES: usize = 10;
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
    /// The recent numbers of unprocessed messages, oldest first. Empty while the lag is unknown.
    unprocessed: VecDeque<(SystemTime, u64)>,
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

    /// Returns the time until the lag is 0, or `None` if the lag is unknown or not shrinking.
    ///
    /// It is zero for a consumer that keeps up: it has processed every message that existed when the trend began.
    pub(crate) fn catch_up(&self, progress: &ConsumerProgress) -> Option<Duration> {
        let trend = &self.0.get(&key(progress))?.unprocessed;
        let (&(then, before), &(now, left)) = trend.front().zip(trend.back())?;
        let elapsed = now.duration_since(then).ok()?;
        if left == 0 || max_age(progress).is_some_and(|age| age < elapsed) {
            return Some(Duration::ZERO);
        }

        let elapsed_ms = elapsed.as_millis();
        let ms = (elapsed_ms * u128::from(left)).checked_div(before.saturating_sub(left).into())?;
        Some(Duration::from_millis(ms.try_into().ok()?))
    }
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

        match sample.lag() {
            Some(lag) => self
                .unprocessed
                .push_back((sample.at, lag + sample.pending())),
            None => self.unprocessed.clear(),
        }

        if self.unprocessed.len() > TREND_SAMPLES {
            self.unprocessed.pop_front();
        }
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
    use streamlane::{StreamId, admin::consumers::PartitionProgress};

    use super::*;
    use crate::overview::TopicStatus;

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
    fn consumer_that_keeps_up_needs_no_time_to_catch_up() {
        for (lags, age, expected) in [
            ([8, 7], 1, Some(0)),
            ([7, 8], 1, Some(0)),
            ([8, 7], 60, Some(70)),
            ([7, 8], 60, None),
        ] {
            let mut tracker = RateTracker::default();
            let mut progress = ConsumerProgress::default();
            for (seconds, lag) in [100, 110].into_iter().zip(lags) {
                let mut partition = PartitionProgress::default();
                partition.lag = Some(lag);
                partition.tail = Some(id_at(seconds));
                partition.oldest = Some(id_at(seconds - age));
                progress.at = id_at(seconds).timestamp();
                progress.partitions = vec![partition];

                let mut overview = Overview::default();
                overview.topics.push(TopicStatus {
                    consumers: vec![progress.clone()],
                    ..TopicStatus::default()
                });
                tracker.record(&overview);
            }
            assert_eq!(
                tracker.catch_up(&progress),
                expected.map(Duration::from_secs)
            );
        }
    }
}
