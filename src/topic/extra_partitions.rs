//! Finds partition streams beyond the recorded partition count.
//!
//! The `RedisEvents` outbox uses the partition count from its own settings and writes no topic
//! metadata. Consumers read these streams, but the record stays unchanged: raising it would reroute keys
//! and stop `RedisEvents` services with a lower count from starting.

use super::client::TopicClient;
use crate::{
    error::Result,
    net::{
        Connection,
        commands::{self, Request},
    },
    wire::{slot_of, topic::MAX_PARTITIONS},
};

/// The search ends at the first window of this many partitions that has no stream.
const WINDOW: u32 = 64;

/// Returns one more than the highest partition that has a stream, and at least `known`.
///
/// Usually blocks for one round trip. Streams that the ACL hides count as missing.
pub(crate) fn count_streams(
    client: &mut TopicClient<'_>,
    key: impl Fn(u32) -> String,
    known: u32,
) -> Result<u32> {
    if !may_have_more_streams(client.connection, &key) {
        return Ok(known);
    }

    let count = match client.run(&has_more_streams(&key, known)) {
        Ok(false) => Ok(known),
        // A migrating slot accepts only single-key commands.
        Err(e) if e.server_code() != Some("TRYAGAIN") => Err(e),
        _ => probe_streams(client, key, known),
    };

    match count {
        Err(e) if e.is_permanent_rejection() => Ok(known),
        count => count,
    }
}

/// Returns `false` if the partitions are spread over a cluster, where the outbox cannot write to them.
pub(crate) fn may_have_more_streams(connection: &Connection, key: impl Fn(u32) -> String) -> bool {
    !connection.is_in_cluster() || slot_of(key(0).as_bytes()) == slot_of(key(1).as_bytes())
}

/// Like [`count_streams`], but sends one command per key and returns every error.
pub(super) fn probe_streams(
    client: &mut TopicClient<'_>,
    key: impl Fn(u32) -> String,
    mut known: u32,
) -> Result<u32> {
    for first in (known..MAX_PARTITIONS).step_by(WINDOW as usize) {
        let probes = (first..MAX_PARTITIONS.min(first + WINDOW)).map(|p| commands::exists(key(p)));
        let exists = client.run_all(probes)?;
        let Some(highest) = exists.iter().rposition(|exists| *exists) else {
            break;
        };
        known = first + highest as u32 + 1;
    }
    Ok(known)
}

/// Returns the first request of [`count_streams`], for checking many topics in one round trip.
pub(crate) fn has_more_streams(key: impl Fn(u32) -> String, known: u32) -> Request<bool> {
    commands::exists((known..known + WINDOW).map(key).collect::<Vec<_>>())
}
