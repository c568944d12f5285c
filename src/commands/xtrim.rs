//! Trims streams in small steps, to avoid blocking the server.
//!
//! Redis stores entries in nodes of up to 100 by default. Approximate trims drop whole nodes
//! cheaply. A final exact trim then rewrites only one node.

use std::time::Duration;

use redis::{Cmd, Value};

use crate::{consumer::is_group_missing, error::Result, net::Connection, wire::StreamId};

/// The maximum number of entries per `XTRIM`.
const MAX_TRIM_STEP: u32 = 1000;
/// The maximum number of entries per `XDEL`.
const MAX_XDEL_IDS: usize = 16;

/// The entries to keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TrimStrategy {
    /// Keep entries with this ID or a higher one.
    MinId(StreamId),
    /// Keep this many of the newest entries.
    MaxLen(u64),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct TrimOptions {
    /// If `false`, up to one node of extra entries may remain.
    pub(crate) exact: bool,
    /// The timeout of each step.
    pub(crate) timeout: Duration,
}

impl TrimStrategy {
    fn command(self, stream: &[u8], token: &str) -> Cmd {
        let mut cmd = redis::cmd("XTRIM");
        cmd.arg(stream);
        match self {
            Self::MinId(id) => cmd.arg("MINID").arg(token).arg(id.to_string()),
            Self::MaxLen(n) => cmd.arg("MAXLEN").arg(token).arg(n),
        };
        cmd
    }
}

/// Trims a stream and returns the number of deleted entries, or 0 if it does not exist. Pending
/// lists are not changed.
///
/// Between steps, the callback receives the running total and returns whether to continue. A step
/// deletes about 1000 entries at most, unless nodes are larger. After an error, some entries may
/// have been deleted.
pub(crate) fn trim(
    connection: &mut Connection,
    stream: &[u8],
    strategy: TrimStrategy,
    options: TrimOptions,
    should_continue: &mut dyn FnMut(u64) -> bool,
) -> Result<u64> {
    if strategy == TrimStrategy::MinId(StreamId::MIN) {
        return Ok(0);
    }
    let mut all = 0;
    let mut bounded = strategy.command(stream, "~");
    bounded.arg("LIMIT").arg(MAX_TRIM_STEP);
    // A node larger than LIMIT is only removed under the server's default limit.
    for cmd in [bounded, strategy.command(stream, "~")] {
        loop {
            let done = run_delete(connection, &cmd, options.timeout)?;
            all += done;
            if done == 0 {
                break;
            }
            if !should_continue(all) {
                return Ok(all);
            }
        }
    }
    if !options.exact {
        return Ok(all);
    }
    if let TrimStrategy::MinId(id) = strategy
        && has_holes(connection, stream, id, options.timeout)?
    {
        let mut should_continue = |more| should_continue(all + more);
        return Ok(all
            + delete_individually(
                connection,
                stream,
                id,
                options.timeout,
                &mut should_continue,
            )?);
    }
    let exact = strategy.command(stream, "=");
    Ok(all + run_delete(connection, &exact, options.timeout)?)
}

/// Like an exact [`trim`], but deletes a limited number of the oldest entries before `id`.
pub(crate) fn trim_oldest(
    connection: &mut Connection,
    stream: &[u8],
    (id, max): (StreamId, u64),
    timeout: Duration,
    should_continue: &mut dyn FnMut(u64) -> bool,
) -> Result<u64> {
    let mut left = max;
    while left > 0 {
        let mut cmd = TrimStrategy::MinId(id).command(stream, "~");
        cmd.arg("LIMIT").arg(left.min(MAX_TRIM_STEP.into()));
        let done = run_delete(connection, &cmd, timeout)?;
        left = left.saturating_sub(done);
        if done == 0 || !should_continue(max - left) {
            break;
        }
    }
    // The remainder is less than a node.
    while left > 0 && should_continue(max - left) {
        let few = left.min(MAX_XDEL_IDS as u64) as usize;
        let done = delete_few(connection, stream, id, few, timeout)?;
        left = left.saturating_sub(done);
        if done == 0 {
            break;
        }
    }
    Ok(max - left)
}

/// Returns `true` if `XDEL` removed an entry at or after `id`.
///
/// If a node ends with deleted entries and an exact trim removes the rest, some servers keep the
/// empty node and then cannot load their own dump.
pub(crate) fn has_holes(
    connection: &mut Connection,
    stream: &[u8],
    id: StreamId,
    timeout: Duration,
) -> Result<bool> {
    let mut cmd = redis::cmd("XINFO");
    cmd.arg("STREAM").arg(stream);
    let fields = match connection.call(&cmd, timeout) {
        Err(e) if is_group_missing(&e) => return Ok(false),
        fields => fields?,
    };
    let Value::Array(fields) = fields else {
        return Ok(true); // Assume the worst for an unknown reply format.
    };
    let found = fields.chunks_exact(2).find_map(|pair| match pair {
        [Value::BulkString(name), Value::BulkString(last)] if name == b"max-deleted-entry-id" => {
            StreamId::parse(last)
        }
        _ => None,
    });
    Ok(found.is_none_or(|last| last >= id))
}

/// Uses `XDEL` on the entries before `id` that approximate trimming left.
fn delete_individually(
    connection: &mut Connection,
    stream: &[u8],
    id: StreamId,
    timeout: Duration,
    should_continue: &mut dyn FnMut(u64) -> bool,
) -> Result<u64> {
    let mut all = 0;
    loop {
        let done = delete_few(connection, stream, id, MAX_XDEL_IDS, timeout)?;
        all += done;
        if done == 0 || !should_continue(all) {
            return Ok(all);
        }
    }
}

/// Uses `XDEL` on up to `few` of the oldest entries before `id`.
fn delete_few(
    connection: &mut Connection,
    stream: &[u8],
    id: StreamId,
    few: usize,
    timeout: Duration,
) -> Result<u64> {
    let mut cmd = redis::cmd("XRANGE");
    cmd.arg(stream).arg("-").arg(id.before().to_string());
    cmd.arg("COUNT").arg(few);
    let entries: Vec<(Vec<u8>, Value)> = connection.query(&cmd, timeout)?;
    if entries.is_empty() {
        return Ok(0);
    }
    let mut cmd = redis::cmd("XDEL");
    cmd.arg(stream);
    for (id, _) in &entries {
        cmd.arg(id);
    }
    run_delete(connection, &cmd, timeout)
}

fn run_delete(connection: &mut Connection, cmd: &Cmd, timeout: Duration) -> Result<u64> {
    let n: i64 = connection.query(cmd, timeout)?;
    Ok(n.unsigned_abs())
}

#[cfg(all(test, not(loom)))]
mod tests;
