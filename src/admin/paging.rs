//! Pages, and the size limits that keep admin reads from blocking the server or exhausting memory.

use crate::{net::commands::Work, wire::StreamId};

/// A part of a listing, with a cursor of type `C` for the rest.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Page<T, C = StreamId> {
    /// The items, in the order of the listing.
    pub items: Vec<T>,
    /// The cursor of the next page, or `None` on the last page.
    pub next: Option<C>,
}

/// A page ends early once it reaches this size.
pub(super) const MAX_PAGE_BYTES: usize = 16 << 20;
/// The target size of one reply.
pub(super) const REPLY_BYTES: usize = 1 << 20;
/// The `COUNT` of the first read, when the entry size is unknown.
pub(super) const INITIAL_COUNT: usize = 16;
const MAX_COUNT: usize = Work::COMMAND.per_round_trip();

/// Returns the `COUNT` of the next read, after a reply with this many bytes and entries.
pub(super) fn next_count(bytes: usize, entries: usize) -> usize {
    (REPLY_BYTES / (bytes / entries).max(1)).clamp(1, MAX_COUNT)
}

/// Returns the total size of the fields in bytes.
pub(super) fn fields_size(fields: &[(Vec<u8>, Vec<u8>)]) -> usize {
    fields.iter().map(|(n, v)| n.len() + v.len()).sum()
}
