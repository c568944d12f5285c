//! Claims the pending entries of other members.

use super::context::{GroupContext, LaneStream};
use crate::{
    error::{Error, Result},
    net::{
        Connection,
        commands::Work,
        scripts::{scripts, with_eval_fallback},
    },
    wire::StreamId,
};

scripts! {
    CLAIM = "claim", "allow-oom", [clock, "../leases/prelude/lease", "prelude/group"];
}

/// The maximum number of entries per request, to avoid blocking the server.
const MAX_CLAIMS_PER_REQUEST: u64 = Work::SCRIPT_READ.per_round_trip() as u64;

#[derive(Debug, Default)]
pub(super) struct ClaimedEntries {
    pub(super) entries: u64,
    /// Pending entries that were deleted from the stream. Not included in `entries`.
    pub(super) deleted: Vec<StreamId>,
    /// Whether more entries may remain.
    pub(super) more: bool,
}

/// Claims the pending entries of `other`, or of all other members if it is empty, in at most
/// `rounds` requests. Delivery counts do not change.
///
/// # Errors
///
/// On a Redis error, the output argument still holds the earlier rounds' results. The failed
/// request may also have claimed entries.
pub(super) fn claim_pending(
    connection: &mut Connection,
    group: &GroupContext,
    source: LaneStream<'_>,
    other: &str,
    rounds: usize,
    claimed: &mut ClaimedEntries,
) -> Result<()> {
    const OPERATION: &str = "claim pending messages";

    let args = [other, &MAX_CLAIMS_PER_REQUEST.to_string()];
    for _ in 0..rounds {
        let reply: Vec<String> = with_eval_fallback(|eval| {
            let cmd = group.command(&CLAIM, eval, source, &args);
            connection.query(&cmd, group.env.timeout)
        })
        .map_err(|e| e.with_operation(OPERATION).with_key(source.stream))?;

        let found = reply.first().and_then(|n| n.parse::<u64>().ok());
        let found = found.ok_or_else(|| Error::script_reply(OPERATION))?;
        let deleted = reply[1..].iter().map(String::as_bytes);
        claimed.entries += found.saturating_sub(deleted.len() as u64);
        claimed.deleted.extend(deleted.filter_map(StreamId::parse));
        claimed.more = found >= MAX_CLAIMS_PER_REQUEST;

        if !claimed.more {
            break;
        }
    }

    Ok(())
}
