//! The scripts that measure a stream or a range of it.

use crate::{
    net::{
        commands::{Request, Work, eval},
        scripts::scripts,
    },
    wire::StreamId,
};

scripts! {
    MEASURE_RANGE = "measure_range", "no-writes", [work, "../../net/commands/prelude/range"];
    MEASURE_STREAM = "measure_stream", "no-writes", [];
}

/// Estimates the size of a stream in bytes. Its approximate `length` decides how many of these share a round trip.
pub(super) fn measure_stream(key: impl AsRef<[u8]>, length: u64) -> Request<u64> {
    eval((MEASURE_STREAM.text, 1, key.as_ref())).with_work(Work::of_measuring(length))
}

/// The size of the first entries of a range.
#[derive(Clone, Copy, Debug)]
pub(super) struct RangeSize {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    /// Whether those entries are the whole range.
    pub(super) is_complete: bool,
}

/// Measures up to `count` entries with `command`, which is `XRANGE` or `XREVRANGE`.
pub(super) fn measure_range(
    key: &[u8],
    command: &str,
    from: StreamId,
    to: StreamId,
    count: u32,
) -> Request<RangeSize> {
    let args = (command, from.to_string(), to.to_string(), count);
    eval((MEASURE_RANGE.text, 1, key, args))
        .with_work(Work::MAX)
        .map(|(messages, bytes, is_complete)| RangeSize {
            messages,
            bytes,
            is_complete,
        })
}
