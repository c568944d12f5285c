//! Computes processing and failure rates from successive progress samples.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, SystemTime},
};

use streamlane::admin::consumers::ConsumerProgress;

use super::Overview;
use crate::output::format::with_commas;

/// The time to catch up is extrapolated from this many samples.
const TREND_SAMPLES: usize = 10;

/// The previous sample of each consumer, by topic and consumer.
#[derive(Clone, Default)]
pub(crate) struct RateTracker(BTreeMap<(String, String), Totals>);

#[derive(Clone, Default)]
struct Totals {
    at: Option<SystemTime>,
    /// The number of processed entries in each partition, if known.
    processed: Vec<Option<u64>>,
    per_second: Option<f64>,
    failures: u64,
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

    /// Returns the failed handler calls per second between the last two samples, if known.
    pub(crate) fn failures(&self, progress: &ConsumerProgress) -> Option<f64> {
        self.0.get(&key(progress))?.failures_per_second
    }

    /// Returns the time until the lag is 0, or `None` if the lag is unknown or not shrinking.
    pub(crate) fn catch_up(&self, progress: &ConsumerProgress) -> Option<Duration> {
        let trend = &self.0.get(&key(progress))?.unprocessed;
        let (&(then, before), &(now, left)) = trend.front().zip(trend.back())?;
        if left == 0 {
            return Some(Duration::ZERO);
        }
        let elapsed_ms = now.duration_since(then).ok()?.as_millis();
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

        let failures = sample
            .partitions
            .iter()
            .flat_map(|p| &p.lanes)
            .chain(&sample.retry_lanes)
            .map(|lane| lane.failures)
            .fold(0, u64::saturating_add);

        // Other libraries do not report failures.
        self.failures_per_second = seconds
            .filter(|_| sample.registered)
            .map(|s| rate(self.failures, failures, s));
        self.at = Some(sample.at);
        self.processed = processed;
        self.failures = failures;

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
        Some(rate) if rate < 10.0 => format!("{rate:.1}"),
        Some(rate) => with_commas(rate.round() as u64),
    }
}

/// Returns 0 if the count decreased, as it does after a reset.
#[expect(clippy::cast_precision_loss, reason = "the value is only displayed")]
fn rate(then: u64, now: u64, seconds: f64) -> f64 {
    now.saturating_sub(then) as f64 / seconds
}
