//! Reads and tails the entries of a topic without a consumer.
//!
//! Use [`Admin::entry`] for one entry, [`Admin::entries`] to page through a partition, and
//! [`Admin::tail`] to follow new entries. Each message of a [packed topic](crate::guide::publishing#packed-topics) appears as an
//! entry of its own. For a topic with `keep_latest`, [`Admin::latest`] reads one key, and [`Admin::latest_entries`] all keys.

// `stored` has the entry type, `tail` follows new entries, `merge` orders them, and `gaps` counts those that it misses.
// `payloads` selects the external payloads that fit in a page, and `payload_fetch` reads them in chunks. `latest` reads the
// latest messages.

mod gaps;
mod latest;
mod merge;
mod payload_fetch;
mod payloads;
mod stored;
mod tail;

use std::cmp::Reverse;

use self::payloads::page_len;
pub use self::{
    gaps::TailGap, latest::LatestEntries, payload_fetch::PayloadState, stored::StoredEntry,
    tail::Tail,
};
pub(super) use self::{payloads::fetch_page, stored::parse_entry};
use super::{
    Admin, Page,
    client::{AdminClient, StoredLayout},
    operation::Operation,
    paging::{INITIAL_COUNT, MAX_PAGE_BYTES, fields_size, next_count},
};
use crate::{
    error::Result,
    net::commands,
    wire::{PartitionStream, StreamId},
};

const MAX_PAGE_LEN: usize = 10_000;
const MAX_RECENT: usize = 1000;

impl Admin {
    /// Returns the entry with this ID, if it exists.
    ///
    /// Fetches an external payload (`claim_check_above`) of any size. Blocks for a few round trips plus
    /// one per MiB of payload, each at most the [timeout](Admin::with_timeout).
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
        let query = self.entries(topic, partition).since(id).until(id);
        query.operation.run("read an entry", |client| {
            let mut entry = query.read_page(client, None, 1)?.items.pop();
            fetch_page(
                client.connection,
                entry.as_mut_slice(),
                self.context.timeout,
            )?;
            Ok(entry)
        })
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
    /// loop {
    ///     page.items.iter().for_each(|entry| println!("{entry}"));
    ///     let Some(next) = page.next else { break };
    ///     page = newest.page(Some(next), 20)?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn entries(&self, topic: impl Into<String>, partition: u32) -> Entries {
        Entries {
            operation: Operation::new(self, topic).per_round_trip(),
            partition,
            since: StreamId::MIN,
            until: StreamId::MAX,
            newest_first: false,
        }
    }

    /// Returns the newest entries across all partitions, newest first.
    ///
    /// `limit` is clamped to `1..=1000`, and the result ends early after 16 MiB. Blocks for a few
    /// round trips per partition, at most the [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, the topic does not exist, or Redis is unreachable or
    /// returns an error.
    pub fn recent(&self, topic: impl AsRef<str>, limit: usize) -> Result<Vec<StoredEntry>> {
        Operation::new(self, topic.as_ref()).run("read recent entries", |client| {
            let layout = client.require_layout()?;
            let infos = client.stream_infos(&layout.streams)?.into_iter();
            let ends = infos.map(|info| info.unwrap_or_default().last).zip(0..);
            read_recent(client, &layout, ends.collect(), limit)
        })
    }
}

/// A query for the entries of a partition, created by [`Admin::entries`].
///
/// Each call opens its own connection. Each round trip requests about 1 MiB to avoid blocking the
/// server, and has its own [timeout](Admin::with_timeout). External payloads (`claim_check_above`) are included.
#[derive(Clone, Debug)]
#[must_use = "this query does nothing until `page` is called"]
pub struct Entries {
    operation: Operation,
    partition: u32,
    since: StreamId,
    until: StreamId,
    newest_first: bool,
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

    /// Returns up to `limit` entries.
    ///
    /// `from` is the previous page's `next`, or `None` for the first page. `limit` is clamped to
    /// `1..=10_000`, and a page ends early after 16 MiB. Blocks for a few round trips.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, the topic or partition does not exist, or Redis is
    /// unreachable or returns an error.
    pub fn page(&self, from: Option<StreamId>, limit: usize) -> Result<Page<StoredEntry>> {
        self.operation.run("read entries", |client| {
            self.read_page(client, from, limit.clamp(1, MAX_PAGE_LEN))
        })
    }

    fn read_page(
        &self,
        client: &mut AdminClient<'_>,
        from: Option<StreamId>,
        limit: usize,
    ) -> Result<Page<StoredEntry>> {
        let layout = client.layout()?;
        client.select(layout.partitions, Some(self.partition))?;

        let (since, until) = match from {
            None => (self.since, self.until),
            Some(from) if self.newest_first => (self.since, self.until.min(from)),
            Some(from) => (self.since.max(from), self.until),
        };
        let mut page = read_range(
            client,
            &layout,
            self.partition,
            since,
            until,
            self.newest_first,
            limit,
        )?;
        if client.context.fetch_payloads {
            let n = fetch_page(client.connection, &mut page.items, self.operation.timeout())?;
            page.next = page.items.get(n).map(|e| e.id).or(page.next);
            page.items.truncate(n);
        }
        Ok(page)
    }
}

/// Returns the ID that follows `last` in the read direction, or `None` on overflow.
fn next_cursor(last: StreamId, newest_first: bool) -> Option<StreamId> {
    if !newest_first {
        return (last < StreamId::MAX).then(|| last.next());
    }

    // `StreamId::before` would skip the sequence numbers above `i64::MAX`.
    match (last.ms(), last.seq()) {
        (0, 0) => None,
        (ms, 0) => Some(StreamId::new(ms - 1, u64::MAX)),
        (ms, seq) => Some(StreamId::new(ms, seq - 1)),
    }
}

/// Reads a page, adapting `COUNT` to the size of the entries.
fn read_range(
    client: &mut AdminClient<'_>,
    layout: &StoredLayout,
    partition: u32,
    mut since: StreamId,
    mut until: StreamId,
    newest_first: bool,
    limit: usize,
) -> Result<Page<StoredEntry>> {
    let key = &*layout.streams[partition as usize];
    let field_map = layout.field_map.as_ref();
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut count = INITIAL_COUNT;
    loop {
        count = count.min(limit - entries.len());
        let reply = if layout.format.is_packed() {
            let range = since..=until;
            let deadline = client.deadline();
            commands::read_packed(
                client.connection,
                key.as_bytes(),
                range,
                newest_first,
                count,
                deadline,
            )?
        } else if newest_first {
            client.run(&commands::xrevrange(key, until, since, count))?
        } else {
            client.run(&commands::xrange(key, since, until, count))?
        };

        let last = reply.last().filter(|_| reply.len() == count);
        let next = last.and_then(|(id, _)| next_cursor(*id, newest_first));
        let next = next.filter(|next| (since..=until).contains(next));
        let reply_bytes: usize = reply.iter().map(|(_, fields)| fields_size(fields)).sum();
        bytes += reply_bytes;

        let source = PartitionStream {
            topic: client.topic,
            partition,
            key: key.as_bytes(),
        };
        let parse = |entry| parse_entry(client.keys, source, field_map, entry);
        entries.extend(reply.into_iter().map(parse));

        match next.filter(|_| entries.len() < limit && bytes < MAX_PAGE_BYTES) {
            None => {
                return Ok(Page {
                    items: entries,
                    next,
                });
            }
            Some(next) if newest_first => until = next,
            Some(next) => since = next,
        }
        count = next_count(reply_bytes, count);
    }
}

/// Returns the newest entries up to `ends`, which has the highest ID and the number of each partition to read.
///
/// Without fixed ends, the partition that is read last would displace all others on a busy topic.
fn read_recent(
    client: &mut AdminClient<'_>,
    layout: &StoredLayout,
    mut ends: Vec<(StreamId, u32)>,
    limit: usize,
) -> Result<Vec<StoredEntry>> {
    let limit = limit.clamp(1, MAX_RECENT);

    // In this order, the partitions that have only older entries need no request.
    ends.sort_unstable_by_key(|end| Reverse(*end));

    let mut newest = Vec::new();
    let mut min_id = StreamId::MIN;
    for (end, p) in ends {
        if end <= min_id {
            break;
        }

        let page = read_range(client, layout, p, min_id, end, true, limit)?;
        newest.extend(page.items);
        newest.sort_by_key(|e| Reverse((e.id, e.partition)));
        let n = page_len(&newest, client.context.fetch_payloads).min(limit);
        if n == limit || n < newest.len() {
            newest.truncate(n);
            min_id = newest[n - 1].id;
        }
    }

    if client.context.fetch_payloads {
        let timeout = client.timeout();
        fetch_page(client.connection, &mut newest, timeout)?;
    }
    Ok(newest)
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
