//! Claims the pending entries of other members.

use super::context::GroupContext;
use crate::{
    consumer::lane::LaneId,
    error::{Error, ErrorKind, Result},
    net::Connection,
    scripts::{CLAIM, with_eval_fallback},
    wire::StreamId,
};

/// The maximum number of entries per request, to avoid blocking the server.
const MAX_CLAIMS_PER_REQUEST: u64 = 200;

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
    source_key: (LaneId, &[u8]),
    (other, rounds): (&str, usize),
    claimed: &mut ClaimedEntries,
) -> Result<()> {
    for _ in 0..rounds {
        let chunk = claim_chunk(connection, group, source_key, other)?;
        claimed.entries += chunk.entries;
        claimed.deleted.extend(chunk.deleted);
        claimed.more = chunk.more;
        if !claimed.more {
            break;
        }
    }
    Ok(())
}

fn claim_chunk(
    connection: &mut Connection,
    group: &GroupContext,
    (lane, stream): (LaneId, &[u8]),
    other: &str,
) -> Result<ClaimedEntries> {
    let reply: redis::Value = with_eval_fallback(|eval| {
        let cmd = group.command(
            (&CLAIM, eval),
            (lane, stream),
            &[other, &MAX_CLAIMS_PER_REQUEST.to_string()],
        );
        connection.query(&cmd, group.env.timeout)
    })
    .map_err(|e| e.with_operation("claim pending messages").with_key(stream))?;
    let invalid_reply = || {
        let description = "unexpected script reply";
        Error::new(ErrorKind::Protocol, "claim pending messages", description)
    };
    let redis::Value::Array(reply) = reply else {
        return Err(invalid_reply());
    };
    let Some((redis::Value::Int(found), deleted)) = reply.split_first() else {
        return Err(invalid_reply());
    };
    let id = |value: &redis::Value| match value {
        redis::Value::BulkString(text) => StreamId::parse(text),
        _ => None,
    };
    let found = u64::try_from(*found).unwrap_or_default();
    Ok(ClaimedEntries {
        entries: found.saturating_sub(deleted.len() as u64),
        deleted: deleted.iter().filter_map(id).collect(),
        more: found >= MAX_CLAIMS_PER_REQUEST,
    })
}
