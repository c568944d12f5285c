//! Builder options for dead-lettering.

use std::{sync::Arc, time::Duration};

use super::ConsumerBuilder;
use crate::config::OnError;

/// Dead-letter options.
impl<H> ConsumerBuilder<H> {
    /// Selects [`OnError::DeadLetter`]: retries a failed message in place up to `attempts` times with
    /// backoff, then dead-letters it and continues.
    ///
    /// See [`Admin::dead_letters`](crate::admin::Admin::dead_letters) to inspect and replay dead letters.
    pub fn dead_letter_after(self, attempts: u32) -> Self {
        self.with(move |s| {
            s.on_error(OnError::DeadLetter)
                .dead_letter_attempts(attempts)
        })
    }

    /// Sets the initial and maximum delay between in-place retries. The delay doubles on each
    /// retry. Default: 100 ms and 10 s.
    pub fn dead_letter_delays(self, initial: Duration, max: Duration) -> Self {
        self.with(move |s| {
            s.dead_letter_backoff_base(initial)
                .dead_letter_backoff_max(max)
        })
    }

    setters! {
        /// Sets the maximum random increase of each in-place retry delay, in percent. Default: 25.
        pub fn dead_letter_jitter(percent: u32);

        /// Limits the deliveries of a message that crashes the process or hangs the handler.
        ///
        /// Beyond the limit, the message fails without a handler call and [`OnError`] applies. Zero
        /// means no limit. Default: 20.
        pub fn max_deliveries(max: u32);

        /// Sets whether a full dead-letter stream permanently deletes its oldest entries instead of
        /// blocking the partition. Default: false.
        pub fn dead_letters_evict(evict: bool);
    }

    /// Sets a custom backoff function, which maps the retry number (from 1) to the delay before
    /// that retry.
    ///
    /// It runs on the lane's thread. If it panics, the built-in backoff applies.
    pub fn dead_letter_backoff(
        mut self,
        backoff: impl Fn(u32) -> Duration + Send + Sync + 'static,
    ) -> Self {
        self.hooks.backoff = Some(Arc::new(backoff));
        self
    }

    /// Sets the maximum number of dead letters and their approximate maximum age. Default: 100,000 and
    /// zero (no age limit).
    ///
    /// At the maximum number, a failed message blocks its partition until dead letters are deleted.
    /// See [`dead_letters_evict`](Self::dead_letters_evict).
    pub fn dead_letter_retention(self, max: u64, age: Duration) -> Self {
        self.with(move |s| s.dead_letters_max_len(max).dead_letters_max_age(age))
    }
}
