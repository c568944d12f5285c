//! Reads all values of one index with `HSCAN`.

use std::time::Duration;

use super::PageSize;
use crate::{
    error::{Error, ErrorKind, Result},
    net::{Connection, HistoryId, commands},
};

pub(crate) const LISTING: &str = "list the latest messages";

/// A scan of one index. It returns each value that exists throughout the scan at least once.
pub(super) struct IndexScan {
    index: String,
    /// Set if the caller's connection would follow the index to another cluster node, where the cursor is invalid.
    pinned: Option<Connection>,
    server: HistoryId,
    /// `None` after the last page.
    cursor: Option<u64>,
    page_size: PageSize,
}

impl IndexScan {
    /// Blocks for one round trip. All calls must get the same connection.
    pub(super) fn start(
        c: &mut Connection,
        mut pinned: Option<Connection>,
        index: String,
        timeout: Duration,
    ) -> Result<Self> {
        Ok(Self {
            index,
            server: commands::refresh_history_id(pinned.as_mut().unwrap_or(c), timeout)?,
            pinned,
            cursor: Some(0),
            page_size: PageSize::default(),
        })
    }

    /// Returns the keys and values of the next page, or `None` once the scan has ended and is [valid](Self::check).
    pub(super) fn next_page(
        &mut self,
        c: &mut Connection,
        timeout: Duration,
    ) -> Result<Option<commands::Fields>> {
        let Some(cursor) = self.cursor else {
            return self.check(c, timeout).map(|()| None);
        };

        let count = self.page_size.get();
        let scan = commands::hscan(&self.index, cursor, count);
        let (cursor, mut values) = scan.run(self.pinned.as_mut().unwrap_or(c), timeout)?;
        self.cursor = (cursor != 0).then_some(cursor);

        let bytes = values.iter().map(|(key, value)| key.len() + value.len());
        self.page_size.update(count, bytes.sum());
        values.retain(|(key, _)| !key.is_empty()); // The head.
        Ok(Some(values))
    }

    /// Fails unless all pages so far came from one server with one history.
    pub(super) fn check(&mut self, c: &mut Connection, timeout: Duration) -> Result<()> {
        let c = self.pinned.as_mut().unwrap_or(c);
        commands::require_stable_slot(c, &self.index, timeout)?;
        if commands::refresh_history_id(c, timeout)?.has_changed_from(self.server) {
            return Err(interrupted_error("Redis has failed over"));
        }
        Ok(())
    }
}

pub(super) fn interrupted_error(cause: &str) -> Error {
    let message = format!("{cause} during the listing, so keys can be missing; list them again");
    Error::new(ErrorKind::Incomplete, LISTING, message)
}
