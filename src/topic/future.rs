//! Refuses to start reading in the future, which would skip every message until then.

use crate::{
    error::{Error, Result},
    wire::StreamId,
};

/// The largest difference between two clocks that is not taken for a mistake.
/// A loose bound, far above the skew of synchronized clocks.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;

/// Fails if `position` is further ahead of `now_ms` than clock skew explains. `name` describes it in the error.
///
/// Accepts any position if the stream's `last` ID is that far ahead too, because its IDs do not follow the clock.
pub(crate) fn reject_future(
    name: &str,
    position: StreamId,
    last: StreamId,
    now_ms: u64,
) -> Result<()> {
    let latest_ms = now_ms.saturating_add(MAX_CLOCK_SKEW_MS);
    if position.ms() <= latest_ms || last.ms() > latest_ms {
        return Ok(());
    }

    let seconds = (position.ms() - now_ms) / 1000;
    Err(Error::config(format!(
        "{name} is {seconds} s in the future by the server's clock; check its date and time zone"
    )))
}
