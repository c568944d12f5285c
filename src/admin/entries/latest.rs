//! Reads the latest messages of a topic with `keep_latest`.

use std::{collections::VecDeque, fmt, sync::Arc};

use super::{MAX_PAGE_LEN, StoredEntry, fetch_page, parse_entry};
use crate::{
    admin::{
        Admin,
        client::{AdminClient, StoredLayout},
        context::AdminContext,
        latest::with_topic,
        operation::Operation,
        paging::MAX_PAGE_BYTES,
    },
    error::{Error, Result},
    net::Connection,
    topic::latest::{LISTING, LOOKUP, Latest, Listing, ListingIo, find_latest, not_kept_error},
    wire::{PartitionStream, XXH3},
};

impl Admin {
    /// Returns the latest message with `key` of a topic with `keep_latest`, or `None` if the key is unknown or was deleted.
    ///
    /// Blocks for a few round trips, at most the [timeout](Admin::with_timeout). In a service, use a
    /// [`LatestReader`](crate::state::LatestReader), which keeps its connections.
    ///
    /// # Errors
    ///
    /// As for [`LatestReader::get`](crate::state::LatestReader::get), but an entry that is not a valid message is returned.
    pub fn latest(
        &self,
        topic: impl AsRef<str>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<StoredEntry>> {
        let entry = self.latest_or_deletion(topic, key)?;
        Ok(entry.filter(|entry| !entry.is_deletion()))
    }

    /// Like [`latest`](Self::latest), but also returns a [deletion](StoredEntry::is_deletion).
    ///
    /// Deletions are freed in the background, often within seconds. The key is then unknown.
    ///
    /// # Errors
    ///
    /// Same as [`latest`](Self::latest).
    pub fn latest_or_deletion(
        &self,
        topic: impl AsRef<str>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<StoredEntry>> {
        Operation::new(self, topic.as_ref()).run(LOOKUP, |client| {
            let layout = require_table(client)?;
            let found = with_topic(client, &layout, |client, topic| {
                find_latest(
                    client.connection,
                    topic,
                    layout.partitions,
                    key.as_ref(),
                    client.deadline(),
                )
            })?;
            let mut entry = found.map(|found| to_entry(client, &layout, found));

            let timeout = client.timeout();
            fetch_page(client.connection, entry.as_mut_slice(), timeout)?;
            Ok(entry)
        })
    }

    /// Starts a listing of the latest message of each key, for a topic with `keep_latest`. Writes nothing.
    ///
    /// Blocks for a few round trips, each at most the [timeout](Admin::with_timeout). It also reads the entries that other
    /// clients have appended and no publisher or consumer has recorded yet, and keeps the newest of each key in memory.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let mut table = streams.admin().latest_entries("prices")?;
    /// while let Some(page) = table.next_page(1000)? {
    ///     page.iter().for_each(|entry| println!("{entry}"));
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist or has no `keep_latest`, and like [`LatestEntries::next_page`].
    pub fn latest_entries(&self, topic: impl Into<String>) -> Result<LatestEntries> {
        let (topic, context) = (topic.into(), Arc::clone(&self.context));
        context.settings.check_topic(&topic)?;
        let start = || -> Result<_> {
            let deadline = context.deadline();
            let mut connection = context.connect(&topic, deadline)?;
            let mut client =
                AdminClient::new(&context, &topic, &mut connection, deadline.timeout());
            let layout = require_table(&mut client)?;
            let is_hashed = layout
                .partitioner
                .as_deref()
                .is_none_or(|name| name == XXH3);
            let start = |io: &mut ListingIo<'_>| Listing::start(io, layout.partitions, is_hashed);
            let listing = with_io(&mut client, &layout, start)?;
            Ok((connection, layout, listing))
        };

        let (connection, layout, listing) = start().map_err(|e| e.with_operation(LISTING))?;
        Ok(LatestEntries {
            context,
            topic,
            connection,
            layout,
            listing,
            unread: VecDeque::new(),
            error: None,
        })
    }
}

/// A listing of the latest message of each key, created by [`Admin::latest_entries`].
///
/// It returns each key at most once, in no particular order, and omits the deleted keys. It has its own connection, and keeps
/// the keys in memory.
///
/// **The result is not a snapshot.** Each message was the latest of its key at some time during the listing. A key that is
/// created or deleted meanwhile can be present or missing.
pub struct LatestEntries {
    context: Arc<AdminContext>,
    topic: String,
    connection: Connection,
    layout: StoredLayout,
    listing: Listing,
    /// The entries that did not fit into the last page.
    unread: VecDeque<StoredEntry>,
    error: Option<Error>,
}

impl LatestEntries {
    /// Returns up to `limit` entries, or `None` once the listing is complete. A page is never empty.
    ///
    /// `limit` is clamped to `1..=10_000`, and a page ends early after 16 MiB. Each round trip requests about 128 KiB, and has
    /// its own [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Incomplete`](crate::ErrorKind::Incomplete) if messages were
    /// [missed](crate::admin::topics::LatestDescription::missed), or if the latest messages were reset during the listing. Also
    /// fails if Redis is unreachable or fails over, or if the cluster slot of a partition moves.
    ///
    /// After an error, every call returns it again. Start a new listing.
    pub fn next_page(&mut self, limit: usize) -> Result<Option<Vec<StoredEntry>>> {
        if let Some(e) = &self.error {
            return Err(e.clone());
        }

        match self.read_page(limit.clamp(1, MAX_PAGE_LEN)) {
            Ok(page) => Ok((!page.is_empty()).then_some(page)),
            Err(e) => Err(self.error.insert(e.with_operation(LISTING)).clone()),
        }
    }

    fn read_page(&mut self, limit: usize) -> Result<Vec<StoredEntry>> {
        let (context, layout, listing) = (&*self.context, &self.layout, &mut self.listing);
        let (topic, deadline) = (&self.topic, context.deadline());
        let client =
            &mut AdminClient::new(context, topic, &mut self.connection, deadline.timeout());

        let mut bytes: usize = self.unread.iter().map(StoredEntry::size).sum();
        let mut needs_check = false;
        while self.unread.len() < limit && bytes < MAX_PAGE_BYTES && !listing.is_done() {
            for found in with_io(client, layout, |io| listing.step(io))? {
                let entry = to_entry(client, layout, found);
                bytes += entry.size();
                self.unread.push_back(entry);
            }
            needs_check = true;
        }
        if needs_check {
            with_io(client, layout, |io| listing.check(io))?;
        }

        let mut len = limit.min(self.unread.len());
        if context.fetch_payloads {
            let page = &mut self.unread.make_contiguous()[..len];
            len = fetch_page(client.connection, page, context.timeout)?;
        }
        Ok(self.unread.drain(..len).collect())
    }
}

impl fmt::Debug for LatestEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LatestEntries")
            .field("topic", &self.topic)
            .finish_non_exhaustive()
    }
}

fn require_table(client: &mut AdminClient<'_>) -> Result<StoredLayout> {
    let layout = client.require_layout()?;
    if !layout.keeps_latest {
        return Err(not_kept_error(client.keys, client.topic));
    }
    Ok(layout)
}

fn with_io<T>(
    client: &mut AdminClient<'_>,
    layout: &StoredLayout,
    f: impl FnOnce(&mut ListingIo<'_>) -> Result<T>,
) -> Result<T> {
    let context = client.context;
    let connect = |key: &str| context.connect_for_key(key.as_bytes(), context.deadline());
    with_topic(client, layout, |client, topic| {
        f(&mut ListingIo {
            c: client.connection,
            topic,
            timeout: context.timeout,
            connect: &connect,
        })
    })
}

fn to_entry(client: &AdminClient<'_>, layout: &StoredLayout, latest: Latest) -> StoredEntry {
    let source = PartitionStream {
        topic: client.topic,
        partition: latest.partition,
        key: layout.streams[latest.partition as usize].as_bytes(),
    };
    parse_entry(client.keys, source, None, latest.entry)
}
