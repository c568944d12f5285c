//! Fetches external payloads (`claim_check_above`) in chunks, to avoid blocking the server.

use std::time::Duration;

use super::{
    StoredEntry,
    payload_fetch::{self, PayloadFetch},
};
use crate::{
    admin::{Admin, paging::MAX_PAGE_BYTES},
    error::Result,
    net::Connection,
};

/// Returns how many leading entries fit in a page, optionally counting unfetched payloads.
pub(super) fn page_len(entries: &[StoredEntry], with_payloads: bool) -> usize {
    let mut bytes = 0;
    for (index, entry) in entries.iter().enumerate() {
        if bytes >= MAX_PAGE_BYTES {
            return index;
        }

        bytes += entry.size();
        if with_payloads {
            bytes += entry
                .payload
                .as_ref()
                .map_or(0, PayloadFetch::unfetched_len);
        }
    }
    entries.len()
}

/// Fetches the payloads of the leading entries that fit in a page, and returns the number of those
/// entries.
pub(in crate::admin) fn fetch_page(
    connection: &mut Connection,
    entries: &mut [StoredEntry],
    timeout: Duration,
) -> Result<usize> {
    let n = page_len(entries, true);
    let unfetched = entries[..n]
        .iter_mut()
        .filter_map(|entry| entry.payload.as_mut())
        .filter(|payload| payload.is_unfetched())
        .collect();
    payload_fetch::fetch(connection, unfetched, timeout)?;
    Ok(n)
}

impl Admin {
    /// Returns an `Admin` that reads entries without their external payloads (`claim_check_above`).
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
    /// entries.retain(|entry| entry.key() == "customer-7");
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

    /// Fetches the [unfetched](super::PayloadState::NotFetched) payloads of the leading entries, until their total
    /// reaches 16 MiB.
    ///
    /// All entries must belong to one topic. Returns the number of entries covered, which is at
    /// least 1 for a non-empty slice. Blocks for one round trip per MiB, each at most the [timeout](Admin::with_timeout).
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
            let deadline = self.context.deadline();
            let mut connection = self.context.connect_for_key(&key, deadline)?;
            fetch_page(&mut connection, entries, self.context.timeout)
        };
        fetch().map_err(|e| e.with_operation("fetch external payloads"))
    }
}
