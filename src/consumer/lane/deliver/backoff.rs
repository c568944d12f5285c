//! Computes the delay before a failed message is retried.

use std::time::Duration;

use crate::{
    base::{exponential, log, unwind},
    consumer::lane::control::Control,
};

/// Returns the delay before retry number `nth`, counted from 1.
pub(crate) fn retry_delay(control: &Control, nth: u32) -> Duration {
    let s = control.settings();
    let built_in = || exponential(nth, s.retry_backoff, s.retry_backoff_max, s.retry_jitter);
    let Some(backoff) = &control.resources().hooks.backoff else {
        return built_in();
    };

    unwind::catch(|| backoff(nth)).unwrap_or_else(|cause| {
        log::error!(
            "backoff function panicked, using the built-in backoff: {cause} \
             (event=panicked {control})"
        );
        built_in()
    })
}
