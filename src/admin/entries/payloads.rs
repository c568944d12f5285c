//! Fetches external payloads (`ClaimCheck`) in chunks, to avoid blocking the server.

use std::time::Duration;

use super::{
    StoredEntry,
    payload_fetch::{self, PayloadFetch},
};
use crate::{
    admin::{Admin, context::DEFAULT_TIMEOUT, paging::MAX_PAGE_BYTES},
    error::Result,
    net::Connection,
    runtime::Deadline,
};

/// Returns how many leading entries fit in a page, optionally counting unfetched payloads.
pub(super) fn page_len(entries: &[StoredEntry], with_payloads: bool) -> usize {
    let mut bytes = 0;
    let fits = |entry: &&StoredEntry| {
        let has_room = bytes < MAX_PAGE_BYTES;
        let payload = entry.payload.as_ref().filter(|_| with_payloads);
        bytes += entry.size() + payload.and_then(PayloadFetch::paged_len).unwrap_or(0);
        has_room
    };
    entries.iter().take_while(fits).count()
}

/// Fetches the payloads of the leading entries that fit in a page, and returns the number of those
/// entries. Large payloads are only checked for existence.
pub(super) fn fetch_page(
    c: &mut Connection,
    entries: &mut [StoredEntry],
    timeout: Duration,
) -> Result<usize> {
    let n = page_len(entries, true);
    let page = entries[..n].iter_mut();
    let payloads = page.filter_map(|entry| entry.payload.as_mut());
    let (small, large) = payloads
        .filter(|p| p.is_unfetched())
        .partition(|p| p.paged_len().is_some());
    payload_fetch::fetch(c, small, timeout)?;
    payload_fetch::check_exist(c, large, timeout)?;
    Ok(n)
}

impl Admin {
    /// Returns an `Admin` that reads entries without their external payloads (`ClaimCheck`).
    ///
    /// Use it to filter many entries and then [fetch](Self::fetch_payloads) only the payloads you
    /// need.
    ///
    /// ```no_run
    /// use streamlane::Streams;
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let admin = streams.admin().without_payloads();
    /// let mut entries = admin.recent("orders", 1000)?;
    /// entries.retain(|entry| entry.key() == Some(b"customer-7"));
    /// while !entries.is_empty() {
    ///     let page = admin.fetch_payloads(&mut entries)?;
    ///     for entry in entries.drain(..page) {
    ///         println!("{entry}");
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn without_payloads(&self) -> Self {
        self.with(|context| context.fetch_payloads = false)
    }

    /// Fetches the [unfetched](super::PayloadState::NotFetched) payloads of the leading entries, up to 16 MiB in
    /// total.
    ///
    /// All entries must belong to one topic. Returns the number of entries covered, which is at
    /// least 1 for a non-empty slice. Payloads over 1 MiB are skipped; read them with
    /// [`entry`](Self::entry). Blocks for one round trip per MiB, each at most 30 s.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error.
    pub fn fetch_payloads(&self, entries: &mut [StoredEntry]) -> Result<usize> {
        let mut payloads = entries.iter().filter_map(|entry| entry.payload.as_ref());
        let Some(first) = payloads.find(|p| p.is_unfetched()) else {
            return Ok(entries.len());
        };
        let key = first.key().to_vec();
        let mut fetch = || {
            let deadline = Deadline::after(DEFAULT_TIMEOUT);
            let mut c = self.context.connect_for_key(&key, deadline)?;
            fetch_page(&mut c, entries, DEFAULT_TIMEOUT)
        };
        fetch().map_err(|e| e.with_operation("fetch external payloads"))
    }
}
