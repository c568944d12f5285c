//! Counts the entries in an ID range.

use redis::Value;

use crate::{
    commands::StreamInfo,
    error::{Error, ErrorKind, Result},
    net::Connection,
    runtime::Deadline,
    wire::StreamId,
};

/// Target size of one reply. Only IDs are needed, but `XRANGE` always returns the fields too.
const PAGE_BYTES: usize = 1 << 20;
const INITIAL_COUNT: usize = 16;
const MAX_COUNT: usize = 1000;

/// Counts the entries in `(after, upto]` and returns whether the count is exact. Stops at `cap`
/// entries or at `until`. Reads at most 1000 entries per round trip.
pub(super) fn count(
    connection: &mut Connection,
    key: &str,
    (after, upto): (StreamId, StreamId),
    stream: &StreamInfo,
    cap: u64,
    [until, deadline]: [Deadline; 2],
) -> Result<(u64, bool)> {
    let Some((oldest, newest)) = stream.first.zip(stream.newest) else {
        return Ok((0, true));
    };
    if after < oldest && upto >= newest {
        return Ok((stream.length(), true));
    }
    let (mut after, mut found, mut page) = (after, 0, INITIAL_COUNT);
    while after < upto {
        if found >= cap || until.remaining().is_zero() {
            return Ok((found, false));
        }
        let requested = page.min(usize::try_from(cap - found).unwrap_or(page));
        let mut cmd = redis::cmd("XRANGE");
        cmd.arg(key)
            .arg(after.next().to_string())
            .arg(upto.to_string())
            .arg("COUNT")
            .arg(requested);
        let entries: Vec<(Vec<u8>, Value)> = connection.query(&cmd, deadline.remaining())?;
        found += entries.len() as u64;
        match entries.last().map(|(id, _)| StreamId::parse(id)) {
            Some(Some(last)) if entries.len() == requested => after = last,
            Some(None) => {
                let message = "the reply contains an invalid entry ID";
                return Err(Error::new(ErrorKind::Protocol, "XRANGE", message).with_key(key));
            }
            _ => break,
        }
        let bytes: usize = entries.iter().map(|(_, fields)| size_of(fields)).sum();
        page = (PAGE_BYTES / (bytes / requested).max(1)).clamp(1, MAX_COUNT);
    }
    Ok((found, true))
}

fn size_of(value: &Value) -> usize {
    match value {
        Value::BulkString(bytes) => bytes.len(),
        Value::Array(values) => values.iter().map(size_of).sum(),
        _ => 8,
    }
}
