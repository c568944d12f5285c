//! Computes rates from successive progress samples.

use std::{collections::VecDeque, time::SystemTime};

use streamlane::admin::consumers::ConsumerProgress;

const MAX_SAMPLES: usize = 120;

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
    pub(super) fn latest(&self) -> Option<f64> {
        *self.processed.back()?
    }
}

#[derive(Default)]
pub(crate) struct RateTracker {
    at: Option<SystemTime>,
    partitions: Vec<PartitionRates>,
}

#[derive(Clone, Default)]
struct PartitionRates {
    added: u64,
    /// The total number of processed entries, if known.
    processed: Option<u64>,
    rates: Rates,
}

impl RateTracker {
    /// Records a sample, unless it has the same timestamp as the previous one.
    pub(super) fn record(&mut self, sample: &ConsumerProgress) {
        let since = self.at.and_then(|at| sample.at.duration_since(at).ok());
        if since.is_some_and(|since| since.is_zero()) {
            return;
        }
        let seconds = since.map(|since| since.as_secs_f64());
        self.at = Some(sample.at);
        self.partitions
            .resize(sample.partitions.len(), PartitionRates::default());
        for (p, sample) in self.partitions.iter_mut().zip(&sample.partitions) {
            let processed = sample.lag.map(|lag| sample.added.saturating_sub(lag));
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

    pub(super) fn rates(&self) -> Vec<Rates> {
        self.partitions.iter().map(|p| p.rates.clone()).collect()
    }
}

/// Returns 0 if the count decreased, as it does after a reset.
#[expect(clippy::cast_precision_loss, reason = "the value is only displayed")]
fn rate(then: u64, now: u64, seconds: f64) -> f64 {
    now.saturating_sub(then) as f64 / seconds
}
