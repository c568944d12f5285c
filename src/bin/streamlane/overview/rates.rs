//! Computes rates from successive progress samples.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, SystemTime},
};

use streamlane::admin::consumers::ConsumerProgress;

use super::Overview;
use crate::output::format::with_commas;

const MAX_SAMPLES: usize = 120;
/// The time to catch up is extrapolated from this many samples.
const TREND_SAMPLES: usize = 10;

/// The throughput of one partition. `None` marks an unknown rate.
#[derive(Clone, Default, PartialEq, Debug)]
pub(crate) struct Rates {
    /// Entries processed per second, oldest sample first.
    pub(crate) processed: VecDeque<Option<f64>>,
    /// Entries published per second in the latest sample.
    pub(crate) added: Option<f64>,
}

impl Rates {
    /// Returns the latest processing rate per second.
    pub(crate) fn latest(&self) -> Option<f64> {
        *self.processed.back()?
    }
}

/// The rates of a whole consumer, per second. `None` marks an unknown value.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Totals {
    pub(crate) added: Option<f64>,
    pub(crate) processed: Option<f64>,
    /// The time until the lag is 0. Also `None` if the lag is not shrinking.
    pub(crate) catch_up: Option<Duration>,
}

/// The rates of all consumers of the last sample, by topic and consumer.
#[derive(Clone, Default)]
pub(crate) struct RateTracker(BTreeMap<(String, String), ConsumerRates>);

impl RateTracker {
    pub(crate) fn record(&mut self, overview: &Overview) {
        let mut previous = std::mem::take(&mut self.0);
        for progress in overview.consumers() {
            let mut rates = previous.remove(&key(progress)).unwrap_or_default();
            rates.record(progress);
            self.0.insert(key(progress), rates);
        }
    }

    /// Returns the rates of each partition.
    pub(crate) fn of(&self, progress: &ConsumerProgress) -> Vec<Rates> {
        self.0
            .get(&key(progress))
            .map(ConsumerRates::rates)
            .unwrap_or_default()
    }

    pub(crate) fn total(&self, progress: &ConsumerProgress) -> Totals {
        self.0
            .get(&key(progress))
            .map(ConsumerRates::total)
            .unwrap_or_default()
    }
}

fn key(progress: &ConsumerProgress) -> (String, String) {
    (progress.topic.clone(), progress.consumer.clone())
}

/// The rates of one consumer.
#[derive(Clone, Default)]
pub(crate) struct ConsumerRates {
    at: Option<SystemTime>,
    /// The recent numbers of unprocessed messages, oldest first. Empty while the lag is unknown.
    unprocessed: VecDeque<(SystemTime, u64)>,
    partitions: Vec<PartitionRates>,
}

#[derive(Clone, Default)]
struct PartitionRates {
    added: u64,
    /// The total number of processed entries, if known.
    processed: Option<u64>,
    rates: Rates,
}

impl ConsumerRates {
    /// Records a sample, unless it has the same timestamp as the previous one.
    pub(crate) fn record(&mut self, sample: &ConsumerProgress) {
        let since = self.at.and_then(|at| sample.at.duration_since(at).ok());
        if since.is_some_and(|since| since.is_zero()) {
            return;
        }
        let seconds = since.map(|since| since.as_secs_f64());
        self.at = Some(sample.at);
        match sample.lag() {
            Some(lag) => self
                .unprocessed
                .push_back((sample.at, lag + sample.pending())),
            None => self.unprocessed.clear(),
        }
        if self.unprocessed.len() > TREND_SAMPLES {
            self.unprocessed.pop_front();
        }
        self.partitions
            .resize(sample.partitions.len(), PartitionRates::default());
        for (p, sample) in self.partitions.iter_mut().zip(&sample.partitions) {
            let processed = sample.lag.map(|lag| {
                sample
                    .added
                    .saturating_sub(lag + sample.pending.unwrap_or(0))
            });
            if let Some(seconds) = seconds {
                let grown = p.processed.zip(processed);
                p.rates
                    .processed
                    .push_back(grown.map(|(then, now)| rate(then, now, seconds)));
                p.rates.added = Some(rate(p.added, sample.added, seconds));
                while p.rates.processed.len() > MAX_SAMPLES {
                    p.rates.processed.pop_front();
                }
            }
            (p.added, p.processed) = (sample.added, processed);
        }
    }

    pub(crate) fn rates(&self) -> Vec<Rates> {
        self.partitions.iter().map(|p| p.rates.clone()).collect()
    }

    pub(crate) fn total(&self) -> Totals {
        let sum = |of: fn(&Rates) -> Option<f64>| {
            let known = self.partitions.iter().filter_map(|p| of(&p.rates));
            known.reduce(|a, b| a + b)
        };
        Totals {
            added: sum(|rates| rates.added),
            processed: sum(Rates::latest),
            catch_up: self.catch_up(),
        }
    }

    fn catch_up(&self) -> Option<Duration> {
        let (&(then, before), &(now, left)) =
            self.unprocessed.front().zip(self.unprocessed.back())?;
        if left == 0 {
            return Some(Duration::ZERO);
        }
        let elapsed_ms = now.duration_since(then).ok()?.as_millis();
        let ms = (elapsed_ms * u128::from(left)).checked_div(before.saturating_sub(left).into())?;
        Some(Duration::from_millis(ms.try_into().ok()?))
    }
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
