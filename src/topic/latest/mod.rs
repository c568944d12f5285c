//! Keeps the latest message of each key (`keep_latest`). `wire::latest` has the format of a partition's index.
//!
//! **An index is the result of applying all entries of its stream up to one ID, in order.** The script that appends an
//! entry also applies it. Another client, or a publisher that has not seen the setting yet, appends without that. The
//! next appends and `upkeep` then apply those entries first, and a reader gets them from the stream.
//!
//! The head of an index has these values:
//!
//! | Value | Meaning |
//! |---|---|
//! | `last`, `count` | The ID and the ordinal of the last entry that was applied |
//! | `missed` | The number of entries that were removed before they were applied. Any value may then be outdated |
//! | `starts_until` | Until this time, `keep_latest` was being turned on. A missed entry from then restarts the index |
//! | `epoch` | A multiple of 1,024 that the first entry's time selects, plus the number of restarts. 0 before that entry |
//! | `deletions`, `cursor` | The deletions since the last search for them began, and the progress of that search |
//! | `partitions` | The partition count after the last growth, or 0. An append that was routed with a lower one is refused |
//! | `floor` | After a growth, the lowest millisecond for the next ID. Otherwise empty |
//! | `routes` | The partition counts with which its messages were routed, or `?` if any may be in another partition |
//! | `removals` | Changes when a value is removed because of a deletion in another partition |
//!
//! A key can be in several indexes, for example after the topic has grown. The value with the highest ID wins. A deletion
//! is therefore stored like any other value, until `deletions` has removed the values that it hides. `growth` makes the IDs
//! of a moved key ascend.

mod deletions;
mod growth;
#[cfg(feature = "admin")]
mod index_scan;
#[cfg(feature = "admin")]
mod listing;
mod lookup;
mod upkeep;

use std::time::Duration;

pub(super) use self::growth::grow_indexes;
#[cfg(feature = "admin")]
pub(crate) use self::{
    index_scan::LISTING,
    listing::{Listing, ListingIo},
    lookup::find_latest,
};
pub(crate) use self::{
    lookup::{LOOKUP, Latest, Lookup, MAX_LOOKUP_KEYS},
    upkeep::Upkeep,
};
use super::metadata::TopicRef;
use crate::{
    base::{clock, counted, log},
    error::{Error, Result},
    net::{
        commands::{self, Work},
        scripts::{EvalMode, NO_ARGS, scripts, write_despite_oom},
    },
    topic::TopicClient,
    wire::{
        Keys, StreamId, partition_of,
        topic::{LATEST_VERSION, field},
    },
};

scripts! {
    READ_HEAD = "read_head", "no-writes", [map, "prelude/head"];
    CHANGE_HEAD = "change_head", "allow-oom", [clock, map, permission, work, "prelude/head", "prelude/index"];
}

/// How long publishers can take to follow the setting: three refreshes of their metadata.
const START_TIME: Duration = Duration::from_secs(15);

/// The most values in one page of an index, and their size. The server reads either in under 0.5 ms.
const MAX_PAGE_VALUES: usize = 500;
const PAGE_BYTES: usize = 128 * 1024;
/// Smaller parts of a page would spend too much time on their round trips.
const MAX_SHARES: usize = 4;

/// The number of values to request in a page of an index. It follows the size of the last page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageSize(usize);

impl Default for PageSize {
    fn default() -> Self {
        Self(4)
    }
}

impl PageSize {
    pub(crate) fn get(self) -> usize {
        self.0
    }

    /// Returns the number for one of several `scans` that run at once. Other clients wait for a page of each.
    pub(crate) fn share(self, scans: usize) -> usize {
        self.0.min(MAX_PAGE_VALUES / scans.clamp(1, MAX_SHARES))
    }

    /// Records the size of a page for which `count` values were requested.
    pub(crate) fn update(&mut self, count: usize, bytes: usize) {
        let fitting = count * PAGE_BYTES / bytes.max(1);
        self.0 = fitting.clamp(1, MAX_PAGE_VALUES.min(4 * self.0));
    }
}

/// The point of its stream that an index has reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IndexHead {
    pub(crate) epoch: u64,
    pub(crate) last: StreamId,
    pub(crate) ordinal: u64,
    pub(crate) missed: u64,
    /// If `false`, the index is about to restart. The head describes the result, and the values must be ignored.
    pub(crate) has_values: bool,
    /// Whether the stream has no entry after `last`.
    pub(crate) is_current: bool,
    /// The partition count after the last growth, or 0 if the index knows of none.
    pub(crate) partitions: u32,
    /// Changes when a value is removed because of a deletion in another partition. Compare it only for equality.
    pub(crate) removals: u64,
    routes: Option<Routes>,
}

/// The partition counts with which the messages of an index were routed. Unused places are 0.
type Routes = [u32; 8];

/// Returns `None` if the counts are unknown, or too many.
fn parse_routes(text: &str) -> Option<Routes> {
    let mut routes = Routes::default();
    for (i, count) in text.split_whitespace().enumerate() {
        *routes.get_mut(i)? = count.parse().ok()?;
    }
    Some(routes)
}

type HeadReply = (u64, String, u64, u64, bool, bool, u32, u64, String);

impl IndexHead {
    /// Returns whether the index was emptied or replaced since the `earlier` head was read.
    pub(crate) fn has_restarted_since(self, earlier: Self) -> bool {
        let is_first_epoch = earlier.epoch == 0 && self.epoch.is_multiple_of(1024);
        self.epoch != earlier.epoch && !is_first_epoch
    }

    /// Returns `false` if the index of this `partition` has never stored `key`. That does not cover the entries that it
    /// lacks. `is_hashed` is whether the topic has the default partitioner.
    pub(crate) fn may_hold(&self, key: &[u8], partition: u32, is_hashed: bool) -> bool {
        let leads_here =
            |&count: &u32| count > 0 && (!is_hashed || partition_of(key, count) == partition);
        self.routes
            .is_none_or(|routes| routes.iter().any(leads_here))
    }

    /// Returns the partition count with which all its messages were routed, if there is just one.
    fn only_route(&self) -> Option<u32> {
        let [first, second, ..] = self.routes?;
        (second == 0).then_some(first)
    }

    /// Blocks for one round trip.
    pub(crate) fn read(client: &mut TopicClient<'_>, stream: &[u8], index: &[u8]) -> Result<Self> {
        // The role of a live reader has no `EVALSHA`.
        let script = READ_HEAD.command(EvalMode::Eval, (stream, index), NO_ARGS);
        Self::parse(client.connection.query(&script, client.timeout())?)
    }

    fn parse(reply: HeadReply) -> Result<Self> {
        let (epoch, last, ordinal, missed, has_values, is_current, partitions, removals, routes) =
            reply;
        Ok(Self {
            epoch,
            last: last.parse()?,
            ordinal,
            missed,
            has_values,
            is_current,
            partitions,
            removals,
            routes: parse_routes(&routes),
        })
    }
}

/// Like [`IndexHead::read`] for all partitions, in pipelines.
pub(crate) fn read_heads(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    partitions: u32,
) -> Result<Vec<IndexHead>> {
    read_heads_of(client, topic, 0..partitions)
}

/// Like [`read_heads`], for some partitions.
pub(crate) fn read_heads_of(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    partitions: impl Iterator<Item = u32>,
) -> Result<Vec<IndexHead>> {
    let keys = |p| (topic.stream(p), topic.latest_index(p));
    let read = |p| commands::script_with_mode(&READ_HEAD, EvalMode::Eval, keys(p), NO_ARGS);
    let replies = client.run_all(partitions.map(read))?;
    replies.into_iter().map(IndexHead::parse).collect()
}

/// A change to all indexes of a topic.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) enum IndexChange {
    /// Begins the time in which `keep_latest` is being turned on.
    Start,
    /// Sets the number of missed entries to zero, and makes a search for deletions due.
    AcceptMissed,
    /// Removes all values. The entries that the stream still has are applied again.
    Restart,
}

/// Makes a change in one round trip per partition. Returns the number of missed entries before it.
pub(crate) fn change_indexes(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    partitions: u32,
    change: IndexChange,
) -> Result<u64> {
    let name = match change {
        IndexChange::Start => "start",
        IndexChange::AcceptMissed => "accept",
        IndexChange::Restart => "restart",
    };
    let args = (name, clock::ceil_ms(START_TIME));
    let keys = |p| (topic.stream(p), topic.latest_index(p));
    let change = |p| client.invoke::<u64>(&CHANGE_HEAD, keys(p), args);
    (0..partitions).map(change).sum()
}

/// Records `keep_latest` for an existing plain topic. [`Upkeep`] then applies its retained entries.
pub(crate) fn turn_on(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    partitions: u32,
) -> Result<()> {
    change_indexes(client, topic, partitions, IndexChange::Start)?;

    let meta = topic.keys.topic_meta(topic.name);
    let write = commands::hset(&meta, (field::VERSION, LATEST_VERSION)).into_cmd();
    write_despite_oom(
        client.connection,
        meta.as_bytes(),
        &[write],
        client.timeout(),
    )?;
    log::info!(
        "the topic now keeps the latest message of each key, starting with its retained messages (topic={})",
        topic.name
    );
    Ok(())
}

/// Returns whether any of the first `partitions` is known to have an index.
pub(super) fn has_indexes(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    partitions: u32,
) -> Result<bool> {
    let probes = (0..partitions).map(|p| commands::exists(topic.latest_index(p)));
    let found = client.run_each(probes)?;
    Ok(found.iter().any(|exists| matches!(exists, Ok(true))))
}

/// Returns the error for reading the latest messages of a topic that does not keep them.
pub(crate) fn not_kept_error(keys: &Keys, topic: &str) -> Error {
    let command = keys
        .commands
        .build("topics alter {T} --keep-latest true", topic, "");
    Error::config(format!(
        "topic {topic:?} does not keep the latest message of each key; turn that on with `{command}`"
    ))
}

/// Describes `missed` entries, and the remedy.
pub(crate) fn describe_missed(keys: &Keys, topic: &str, missed: u64) -> String {
    let command = keys
        .commands
        .build("topics alter {T} --keep-latest true --discard", topic, "");
    format!(
        "{} key, so keys can be \
         missing or outdated; publish the current value of each key again, and then run `{command}`",
        counted(
            missed,
            "message was trimmed before it was recorded as the latest of its",
            "messages were trimmed before they were recorded as the latest of their"
        )
    )
}

/// The work of applying one entry.
const ENTRY_WORK: Work = Work::SCRIPT_WRITE;
