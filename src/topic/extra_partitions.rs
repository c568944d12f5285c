//! Finds partition streams beyond the recorded partition count.
//!
//! The `RedisEvents` outbox uses the partition count from its own settings and writes no topic
//! metadata. Consumers read these streams, but the record stays unchanged: raising it would reroute keys
//! and stop services with a lower `partitions` setting from starting.

use std::ops::Range;

use crate::{
    commands::{self, Request},
    error::Result,
    net::Connection,
    runtime::Deadline,
    wire::{slot_of, topic::MAX_PARTITIONS},
};

/// The search ends after this many consecutive missing streams.
const WINDOW: u32 = 64;

fn window(first: u32) -> Range<u32> {
    first..first.saturating_add(WINDOW)
}

/// Returns one more than the highest partition that has a stream, and at least `known`.
///
/// Usually blocks for one round trip. Streams that the ACL hides count as missing.
pub(crate) fn count_streams(
    connection: &mut Connection,
    key: impl Fn(u32) -> String,
    mut known: u32,
    by: Deadline,
) -> Result<u32> {
    // The outbox cannot write to partitions that are spread over a cluster.
    if connection.is_in_cluster() && slot_of(key(0).as_bytes()) != slot_of(key(1).as_bytes()) {
        return Ok(known);
    }
    let mut any_exists = |partitions: Range<u32>| {
        let keys: Vec<_> = partitions.map(&key).collect();
        match commands::exists(&keys).run(connection, by) {
            // A migrating slot accepts only single-key commands.
            Err(e) if e.server_code() == Some("TRYAGAIN") => {
                Ok(
                    commands::run_all(connection, keys.iter().map(commands::exists), by)?
                        .contains(&true),
                )
            }
            Err(e) if e.is_permanent_rejection() => Ok(false),
            exists => exists,
        }
    };
    while known < MAX_PARTITIONS && any_exists(window(known))? {
        // Binary search for the highest stream in the window.
        let Range { mut start, mut end } = window(known);
        while end - start > 1 {
            let middle = start.midpoint(end);
            if any_exists(middle..end)? {
                start = middle;
            } else {
                end = middle;
            }
        }
        known = end.min(MAX_PARTITIONS);
    }
    Ok(known)
}

/// Returns the first request of [`count_streams`], for checking many topics in one round trip.
pub(crate) fn has_more_streams(key: impl Fn(u32) -> String, known: u32) -> Request<bool> {
    commands::exists(window(known).map(key).collect::<Vec<_>>())
}
