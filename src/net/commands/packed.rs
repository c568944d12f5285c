//! Reads and counts the messages of a stream with [packed entries](crate::wire::packed).

use std::{ops::RangeInclusive, time::Duration};

use super::{
    request::{Request, eval},
    stream::{StreamEntry, first_entry_without_body, first_packed_id, xlen, xrange, xrevrange},
    stream_info::StreamInfo,
};
use crate::{
    base::Deadline,
    error::Result,
    net::{Connection, scripts::scripts},
    wire::{StreamId, packed},
};

scripts! {
    PACKED_LENGTH = "packed_length", "no-writes", [map, stream_id, "prelude/packed", "prelude/packed_trim"];
}

/// The maximum number of entries per request, which is about 1 MiB.
const MAX_PAGE_LEN: usize = 32;

/// Returns the number of messages in a stream.
pub(crate) fn length(key: impl AsRef<[u8]>, is_packed: bool) -> Request<u64> {
    if is_packed {
        eval((PACKED_LENGTH.text, 1, key.as_ref()))
    } else {
        xlen(key)
    }
}

/// Counts the messages in `(after, upto]`, as of `info`, in up to two round trips. Returns `None` if an entry at either
/// end is not packed.
pub(crate) fn count_packed(
    c: &mut Connection,
    key: &[u8],
    after: StreamId,
    upto: StreamId,
    info: &StreamInfo,
    timeout: Duration,
) -> Result<Option<u64>> {
    let mut offset_at = |id: StreamId| -> Result<Option<u64>> {
        if id >= info.last {
            return Ok(Some(info.added));
        }
        let Some((next, entry)) =
            first_entry_without_body(key, id.next(), info.last).run(c, timeout)?
        else {
            return Ok(Some(info.added));
        };
        Ok(first_packed_id(&entry).map(|_| next.seq() - 1))
    };

    let offsets = offset_at(after)?.zip(offset_at(upto)?);
    Ok(offsets.map(|(after, upto)| upto.saturating_sub(after)))
}

/// Like `XRANGE` or `XREVRANGE`, but the bounds, `count` and the result refer to messages.
pub(crate) fn read_packed(
    c: &mut Connection,
    key: &[u8],
    range: RangeInclusive<StreamId>,
    newest_first: bool,
    count: usize,
    by: Deadline,
) -> Result<Vec<StreamEntry>> {
    let (min, max) = range.into_inner();
    // The entry that contains `max` has the ID of its last message, which can be higher.
    let containing = first_entry_without_body(key, max, max).run(c, by)?;
    let mut from = min;
    let mut to = containing.map_or(max, |(_, (id, _))| id);

    let mut messages = Vec::new();
    let mut page_len = 1;
    while messages.len() < count && from <= to {
        let page = if newest_first {
            xrevrange(key, to, from, page_len).run(c, by)?
        } else {
            xrange(key, from, to, page_len).run(c, by)?
        };
        let last = page.get(page_len - 1).map(|(id, _)| *id);

        for entry in page {
            let mut unpacked = packed::unpack(entry);
            unpacked.retain(|(id, _)| (min..=max).contains(id));
            if newest_first {
                unpacked.reverse();
            }
            messages.append(&mut unpacked);
        }

        match last {
            Some(last) if newest_first => to = last.before(),
            Some(last) if last < to => from = last.next(),
            _ => break,
        }
        page_len = MAX_PAGE_LEN.min(2 * page_len);
    }

    messages.truncate(count);
    Ok(messages)
}
