//! The packed entry format, which stores several messages in one stream entry.
//!
//! An entry has two fields. `packed` is the number of messages. The other is the *block*: `messages`, or `lz4` if it
//! is compressed in the LZ4 block format. In a block, each message is a RESP array of its field names and values.
//! A [token](super::TOKEN) can follow.
//!
//! The messages of a partition are numbered from 1. This *offset* is the sequence part of a message's ID, and an entry
//! has the ID of its last message. All messages of an entry have the same millisecond part.
//!
//! The append script sets the stream's `entries-added` to the last offset, so the count survives an empty stream.
//! `StreamInfo` and the index convert entries to messages, so trackers, gap detection and lag have no special case.
//! Readers recognize a packed entry by its fields, not by the topic's metadata.

use super::{decimal, id::StreamId};
use crate::wire::resp::{Cursor, Head};

pub(crate) const COUNT: &[u8] = b"packed";
pub(crate) const MESSAGES: &[u8] = b"messages";
pub(crate) const LZ4: &[u8] = b"lz4";

/// The maximum size of a block that is compressed or has several messages.
pub(crate) const MAX_BLOCK_BYTES: usize = 32 * 1024;
/// More than the number of empty messages that fit in a block.
const MAX_MESSAGES: u64 = 1024;

/// Name and value.
type Pair = (Vec<u8>, Vec<u8>);

/// Returns the ID of the first message of the entry `id`, given the entry's first field. Returns `None` if the entry is
/// not packed or its count is invalid.
pub(crate) fn first_id(id: StreamId, name: &[u8], value: &[u8]) -> Option<StreamId> {
    let count =
        decimal::parse(value).filter(|n| name == COUNT && (1..=MAX_MESSAGES).contains(n))?;
    Some(StreamId::new(id.ms(), id.seq().checked_sub(count)? + 1))
}

/// Reads the start of a message in a block, and returns its number of fields.
#[inline]
pub(crate) fn begin_message(c: &mut Cursor<'_>) -> Option<usize> {
    match c.aggregate() {
        Ok(Head::Array(n)) if n % 2 == 0 => Some(n / 2),
        _ => None,
    }
}

/// Returns the messages of an entry, oldest first. A plain or corrupt entry is returned unchanged.
///
/// Allocates for each field. Lanes use the index instead.
pub(crate) fn unpack(entry: (StreamId, Vec<Pair>)) -> Vec<(StreamId, Vec<Pair>)> {
    let (id, fields) = entry;
    try_unpack(id, &fields).unwrap_or_else(|| vec![(id, fields)])
}

fn try_unpack(id: StreamId, fields: &[Pair]) -> Option<Vec<(StreamId, Vec<Pair>)>> {
    let [(name, count), (kind, block), ..] = fields else {
        return None;
    };

    let first = first_id(id, name, count)?;
    let mut buffer;
    let block = match &kind[..] {
        MESSAGES => &block[..],
        LZ4 => {
            buffer = vec![0; MAX_BLOCK_BYTES];
            let len = lz4_flex::block::decompress_into(block, &mut buffer).ok()?;
            &buffer[..len]
        }
        _ => return None,
    };

    let mut c = Cursor::new(block, 0);
    let mut messages = Vec::new();
    for offset in first.seq()..=id.seq() {
        let pairs = begin_message(&mut c)?;
        let mut text = || Some(c.text().ok()?.unwrap_or_default().of(block).to_vec());
        let fields = (0..pairs)
            .map(|_| text().zip(text()))
            .collect::<Option<_>>()?;
        messages.push((StreamId::new(id.ms(), offset), fields));
    }

    (c.at() == block.len()).then_some(messages)
}
