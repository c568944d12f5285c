//! Reads entries by ID, range or recency, without a consumer.

use std::{cmp::Reverse, fmt, sync::Arc, time::Duration};

use super::{
    Admin, AdminContext, DEFAULT_TIMEOUT,
    payloads::{MAX_PAGE_BYTES, fetch_page, page_len},
    stored::{EntryReply, StoredEntry, parse_entry},
    topics::{PIPELINE_SIZE, no_such_partition, topic_not_found},
};
use crate::{
    commands::StreamInfo,
    error::{Error, Result},
    net::Connection,
    runtime::Deadline,
    wire::{StreamId, check_topic},
};

/// Target size of one `XRANGE` reply.
const PAGE_BYTES: usize = 1 << 20;
const INITIAL_COUNT: usize = 16;
const MAX_COUNT: usize = 1000;
const MAX_PAGE_LEN: usize = 10_000;
const MAX_RECENT: usize = 1000;

/// A page of stream entries.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct EntryPage {
    /// The entries, in the requested order.
    pub entries: Vec<StoredEntry>,
    /// The cursor of the next page, or `None` on the last page.
    pub next: Option<StreamId>,
}

impl Admin {
    /// Returns the entry with this ID, if it exists.
    ///
    /// Fetches an external payload (`ClaimCheck`) of any size. Blocks for a few round trips plus
    /// one per MiB of payload, each at most 30 s.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, the topic or partition does not exist, or Redis is
    /// unreachable or returns an error.
    pub fn entry(
        &self,
        topic: impl Into<String>,
        partition: u32,
        id: StreamId,
    ) -> Result<Option<StoredEntry>> {
        let entry = || {
            let only = self.entries(topic, partition).since(id).until(id);
            let mut found = only.page(None, 1)?.entries.pop();
            if let Some(entry) = &mut found {
                self.shared.fetch_full_payload(entry)?;
            }
            Ok(found)
        };
        entry().map_err(|e: Error| e.with_operation("read an entry"))
    }

    /// Returns a query for the entries of a partition. By default it selects all entries, oldest
    /// first.
    ///
    /// ```no_run
    /// use streamlane::Streams;
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let newest = streams.admin().entries("orders", 0).newest_first();
    /// let mut page = newest.page(None, 20)?;
    /// while let Some(next) = page.next {
    ///     page = newest.page(Some(next), 20)?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn entries(&self, topic: impl Into<String>, partition: u32) -> Entries {
        Entries {
            shared: Arc::clone(&self.shared),
            topic: topic.into(),
            partition,
            since: StreamId::MIN,
            until: StreamId::MAX,
            newest_first: false,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Returns the newest entries across all partitions, newest first.
    ///
    /// `limit` is clamped to `1..=1000`, and the result ends early after 16 MiB. Blocks for a few
    /// round trips per partition, at most 30 s.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, the topic does not exist, or Redis is unreachable or
    /// returns an error.
    pub fn recent(&self, topic: impl AsRef<str>, limit: usize) -> Result<Vec<StoredEntry>> {
        let topic = topic.as_ref();
        let limit = limit.clamp(1, MAX_RECENT);
        check_topic(topic)?;
        let deadline = Deadline::after(DEFAULT_TIMEOUT);
        let mut c = self.shared.connect(topic, deadline)?;
        let recent = self.shared.recent(&mut c, topic, limit, deadline);
        recent.map_err(|e| e.with_operation("read recent entries"))
    }
}

/// A query for the entries of a partition, created by [`Admin::entries`].
///
/// Each call opens its own connection. Each round trip requests about 1 MiB to avoid blocking the
/// server, and has its own timeout (default 30 s). External payloads (`ClaimCheck`) are included
/// unless they [exceed 1 MiB](crate::admin::PayloadState::NotFetched).
#[derive(Clone)]
#[must_use = "this query does nothing until `page` is called"]
pub struct Entries {
    shared: Arc<AdminContext>,
    topic: String,
    partition: u32,
    since: StreamId,
    until: StreamId,
    newest_first: bool,
    timeout: Duration,
}

impl Entries {
    /// Sets the lowest ID, inclusive.
    pub fn since(mut self, id: StreamId) -> Self {
        self.since = id;
        self
    }

    /// Sets the highest ID, inclusive.
    pub fn until(mut self, id: StreamId) -> Self {
        self.until = id;
        self
    }

    /// Returns entries in descending ID order.
    pub fn newest_first(mut self) -> Self {
        self.newest_first = true;
        self
    }

    /// Sets the timeout of each round trip. Default: 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Returns up to `limit` entries.
    ///
    /// `from` is the previous page's `next`, or `None` for the first page. `limit` is clamped to
    /// `1..=10_000`, and a page ends early after 16 MiB. Blocks for a few round trips.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, the topic or partition does not exist, or Redis is
    /// unreachable or returns an error.
    pub fn page(&self, from: Option<StreamId>, limit: usize) -> Result<EntryPage> {
        let operation = "read entries";
        check_topic(&self.topic)?;
        let deadline = || Deadline::after(self.timeout);
        let read = || {
            let mut c = self.shared.connect(&self.topic, deadline())?;
            let layout = self.shared.layout(&mut c, &self.topic, deadline())?;
            if layout.partitions == 0 {
                return Err(topic_not_found(&self.topic));
            }
            if self.partition >= layout.partitions {
                let (topic, n) = (&self.topic, layout.partitions);
                return Err(no_such_partition(topic, self.partition, n));
            }
            let keys = &self.shared.keys;
            let key = keys.stream(&self.topic, self.partition, layout.co_located);
            let source = (self.topic.as_str(), self.partition, key.as_str());
            let mut range = (self.since, self.until);
            if let Some(from) = from {
                if self.newest_first {
                    range.1 = range.1.min(from);
                } else {
                    range.0 = range.0.max(from);
                }
            }
            let limit = limit.clamp(1, MAX_PAGE_LEN);
            let (order, timeout) = (self.newest_first, self.timeout);
            let mut page = self
                .shared
                .read(&mut c, source, range, order, limit, timeout)?;
            if self.shared.fetch_payloads {
                let n = fetch_page(&mut c, &mut page.entries, timeout)?;
                page.next = page.entries.get(n).map(|e| e.id).or(page.next);
                page.entries.truncate(n);
            }
            Ok(page)
        };
        read().map_err(|e| e.with_operation(operation))
    }
}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entries")
            .field("topic", &self.topic)
            .field("partition", &self.partition)
            .finish_non_exhaustive()
    }
}

/// Returns the ID that follows `last` in the read direction, or `None` on overflow.
fn next_cursor(last: StreamId, newest_first: bool) -> Option<StreamId> {
    if !newest_first {
        return (last < StreamId::MAX).then(|| last.next());
    }
    match (last.ms(), last.seq()) {
        (0, 0) => None,
        (ms, 0) => Some(StreamId::new(ms - 1, u64::MAX)),
        (ms, seq) => Some(StreamId::new(ms, seq - 1)),
    }
}

impl AdminContext {
    /// Reads a page, adapting `COUNT` to keep each reply near `PAGE_BYTES`.
    fn read(
        &self,
        c: &mut Connection,
        source: (&str, u32, &str),
        (mut since, mut until): (StreamId, StreamId),
        newest_first: bool,
        limit: usize,
        timeout: Duration,
    ) -> Result<EntryPage> {
        let (mut entries, mut bytes, mut step) = (Vec::new(), 0, INITIAL_COUNT);
        loop {
            let count = step.min(limit - entries.len());
            let mut cmd = redis::cmd(if newest_first { "XREVRANGE" } else { "XRANGE" });
            let (first, second) = if newest_first {
                (until, since)
            } else {
                (since, until)
            };
            cmd.arg(source.2)
                .arg(first.to_string())
                .arg(second.to_string());
            cmd.arg("COUNT").arg(count);
            let raw: Vec<EntryReply> = c.query(&cmd, timeout)?;
            let got = raw.len();
            let mut reply_bytes = 0;
            for raw in raw {
                let entry = parse_entry(&self.keys, source, raw)?;
                reply_bytes += entry.size();
                entries.push(entry);
            }
            let next = match entries.last().map(|e| e.id) {
                Some(last) if got == count => next_cursor(last, newest_first),
                _ => None,
            };
            let Some(next) = next.filter(|next| since <= *next && *next <= until) else {
                return Ok(EntryPage {
                    entries,
                    next: None,
                });
            };
            bytes += reply_bytes;
            if entries.len() == limit || bytes >= MAX_PAGE_BYTES {
                let next = Some(next);
                return Ok(EntryPage { entries, next });
            }
            *if newest_first { &mut until } else { &mut since } = next;
            step = (PAGE_BYTES / (reply_bytes / got).max(1)).clamp(1, MAX_COUNT);
        }
    }

    fn recent(
        &self,
        c: &mut Connection,
        topic: &str,
        limit: usize,
        deadline: Deadline,
    ) -> Result<Vec<StoredEntry>> {
        let layout = self.layout(c, topic, deadline)?;
        if layout.partitions == 0 {
            return Err(topic_not_found(topic));
        }
        let streams = self.streams(topic, &layout);
        // Get each partition's last ID first, to skip partitions that have only older entries.
        let mut ends = Vec::with_capacity(streams.len());
        for (i, window) in streams.chunks(PIPELINE_SIZE).enumerate() {
            for (j, end) in StreamInfo::fetch_all(c, window, deadline.remaining())?
                .iter()
                .enumerate()
            {
                let newest = end.and_then(|end| end.newest);
                ends.extend(newest.map(|newest| (newest, i * PIPELINE_SIZE + j)));
            }
        }
        ends.sort_unstable_by_key(|end| Reverse(*end));
        let (mut newest, mut min_id) = (Vec::new(), StreamId::MIN);
        for (end, p) in ends {
            if end <= min_id {
                break;
            }
            let source = (topic, p as u32, streams[p].as_str());
            let page = self.read(
                c,
                source,
                (min_id, StreamId::MAX),
                true,
                limit,
                deadline.remaining(),
            )?;
            newest.extend(page.entries);
            newest.sort_by_key(|e| Reverse((e.id, e.partition)));
            let n = page_len(&newest, self.fetch_payloads).min(limit);
            if n == limit || n < newest.len() {
                newest.truncate(n);
                min_id = newest[n - 1].id;
            }
        }
        if self.fetch_payloads {
            fetch_page(c, &mut newest, deadline.remaining())?;
        }
        Ok(newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_cursor_is_the_adjacent_id() {
        let id = StreamId::new;
        for (last, newest_first, next) in [
            (id(5, 0), false, Some(id(5, 1))),
            (id(5, u64::MAX), false, Some(id(6, 0))),
            (StreamId::MAX, false, None),
            (id(5, 1), true, Some(id(5, 0))),
            (id(5, 0), true, Some(id(4, u64::MAX))),
            (StreamId::MIN, true, None),
        ] {
            assert_eq!(
                next_cursor(last, newest_first),
                next,
                "{last} {newest_first}"
            );
        }
    }
}
