//! The lane's connection, and the batches that it reads.
//!
//! The lane's `fetcher` sends the reads. These modules hold its state and its results:
//!
//! - `io`: the connection, which has at most one outstanding read.
//! - `fetch_size`: adapts `COUNT` to the size of the entries.
//! - `batch`: the reply in the arena, with its index.
//! - `payloads`: fetches externally stored bodies into the batch.
//! - `retry_metadata`: the leading fields of an entry in the retry stream.

pub(super) mod batch;
pub(super) mod fetch_size;
pub(super) mod io;
pub(super) mod payloads;
pub(super) mod retry_metadata;
