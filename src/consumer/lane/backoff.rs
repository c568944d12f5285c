//! Computes the delay before a failed message is retried.

use std::{sync::Arc, time::Duration};

use super::spec::LaneSpec;
use crate::runtime::{exponential, log, unwind};

/// A user function that maps the retry number (from 1) to a delay.
pub(crate) type BackoffFn = Arc<dyn Fn(u32) -> Duration + Send + Sync>;

/// Retry and dead-letter settings.
pub(crate) struct RetryConfig {
    /// The maximum number of retries.
    pub(crate) attempts: u32,
    pub(crate) base: Duration,
    pub(crate) max: Duration,
    /// In percent.
    pub(crate) jitter: u32,
    /// Replaces the built-in exponential backoff.
    pub(crate) backoff: Option<BackoffFn>,
    /// Maximum number and age of dead letters. A zero age means no age limit.
    pub(crate) retention: (u64, Duration),
}

impl RetryConfig {
    /// Returns the delay before retry number `nth`, counted from 1.
    pub(super) fn delay(&self, nth: u32, lane: &LaneSpec) -> Duration {
        let built_in = || exponential(nth, self.base, self.max, self.jitter);
        let Some(backoff) = &self.backoff else {
            return built_in();
        };
        unwind::catch(|| backoff(nth)).unwrap_or_else(|cause| {
            log::error!(
                "backoff function panicked, using the built-in backoff: {cause} \
             (event=backoff_panicked {lane})"
            );
            built_in()
        })
    }
}
