//! Computes rates from successive progress samples.

use std::{collections::VecDeque, time::SystemTime};

use streamlane::ConsumerProgress;

const KEPT: usize = 120;

/// The throughput of one partition. `None` marks an unknown rate.
#[derive(Clone, Default, PartialEq, Debug)]
pub(crate) struct Rates {
    /// Entries processed per second, oldest sample first.
    pub(crate) finished: VecDeque<Option<f64>>,
    /// Entries published per second in the latest sample.
    pub(crate) added: Option<f64>,
}

impl Rates {
    /// Returns the latest processing rate per second.
    pub(crate) fn now(&self) -> Option<f64> {
        *self.finished.back()?
    }
}

#[derive(Default)]
pub(crate) struct History {
    at: Option<SystemTime>,
    partitions: Vec<Partition>,
}

#[derive(Clone, Default)]
struct Partition {
    added: u64,
    /// The total number of processed entries, if known.
    finished: Option<u64>,
    rates: Rates,
}

impl History {
    /// Records a sample, unless it has the same timestamp as the previous one.
    pub(crate) fn note(&mut self, seen: &ConsumerProgress) {
        let since = self.at.and_then(|at| seen.at.duration_since(at).ok());
        if since.is_some_and(|since| since.is_zero()) {
            return;
        }
        let seconds = since.map(|since| since.as_secs_f64());
        self.at = Some(seen.at);
        self.partitions
            .resize(seen.partitions.len(), Partition::default());
        for (p, seen) in self.partitions.iter_mut().zip(&seen.partitions) {
            let finished = seen.lag.map(|lag| seen.added.saturating_sub(lag));
            if let Some(seconds) = seconds {
                let grown = p.finished.zip(finished);
                p.rates
                    .finished
                    .push_back(grown.map(|(then, now)| rate(then, now, seconds)));
                p.rates.added = Some(rate(p.added, seen.added, seconds));
                while p.rates.finished.len() > KEPT {
                    p.rates.finished.pop_front();
                }
            }
            (p.added, p.finished) = (seen.added, finished);
        }
    }

    pub(crate) fn rates(&self) -> Vec<Rates> {
        self.partitions.iter().map(|p| p.rates.clone()).collect()
    }
}

/// Returns 0 if the count decreased, as it does after a reset.
#[expect(clippy::cast_precision_loss, reason = "the value is only displayed")]
fn rate(then: u64, now: u64, seconds: f64) -> f64 {
    now.saturating_sub(then) as f64 / seconds
}
