//! Claims the pending entries of other members.

use crate::{
    Result, StreamId,
    error::{Error, ErrorKind},
    net::{Connection, script::by_hash_first},
};

use super::{
    plan::{GroupPlan, Source},
    scripts::TAKE,
};

/// The maximum number of entries per request, to avoid blocking the server.
const AT_ONCE: u64 = 200;

#[derive(Debug, Default)]
pub(super) struct Taken {
    pub(super) entries: u64,
    /// Pending entries that were deleted from the stream. Not included in `entries`.
    pub(super) gone: Vec<StreamId>,
    /// Whether more entries may remain.
    pub(super) more: bool,
}

const SHOWN: usize = 10;

/// Formats the first few IDs for a log message.
pub(super) fn shown(ids: &[StreamId]) -> String {
    let mut texts: Vec<_> = ids.iter().take(SHOWN).map(StreamId::to_string).collect();
    if ids.len() > SHOWN {
        texts.push("...".into());
    }
    texts.join(" ")
}

/// Claims the pending entries of `other`, or of all other members if it is empty, in at most
/// `rounds` requests. Delivery counts do not change.
///
/// # Errors
///
/// On a Redis error, the output argument still holds the earlier rounds' results. The failed
/// request may also have claimed entries.
pub(super) fn take_over(
    connection: &mut Connection,
    plan: &GroupPlan,
    of: (Source, &[u8]),
    (other, rounds): (&str, usize),
    taken: &mut Taken,
) -> Result<()> {
    for _ in 0..rounds {
        let some = take_some(connection, plan, of, other)?;
        taken.entries += some.entries;
        taken.gone.extend(some.gone);
        taken.more = some.more;
        if !taken.more {
            break;
        }
    }
    Ok(())
}

fn take_some(
    connection: &mut Connection,
    plan: &GroupPlan,
    (source, stream): (Source, &[u8]),
    other: &str,
) -> Result<Taken> {
    let answer: redis::Value = by_hash_first(|form| {
        let cmd = plan.command(
            (&TAKE, form),
            (source, stream),
            &[other, &AT_ONCE.to_string()],
        );
        connection.ask(&cmd, plan.timeout)
    })
    .map_err(|e| {
        let e = TAKE.saying_what_to_grant(e, &[&*String::from_utf8_lossy(stream)]);
        e.during("claim pending messages").on_key(stream)
    })?;
    let wrong = || {
        let what = "unexpected script reply";
        Error::new(ErrorKind::Protocol, "claim pending messages", what)
    };
    let redis::Value::Array(answer) = answer else {
        return Err(wrong());
    };
    let Some((redis::Value::Int(found), gone)) = answer.split_first() else {
        return Err(wrong());
    };
    let id = |value: &redis::Value| match value {
        redis::Value::BulkString(text) => StreamId::parse(text),
        _ => None,
    };
    let found = u64::try_from(*found).unwrap_or_default();
    Ok(Taken {
        entries: found.saturating_sub(gone.len() as u64),
        gone: gone.iter().filter_map(id).collect(),
        more: found >= AT_ONCE,
    })
}
