//! Finds the latest message of one key, without writing.
//!
//! Every partition is read, because another client can append to any of them. One script reads many partitions of a
//! co-located topic. A second script searches a partition whose index lacks entries.

use std::ops::Range;

use super::describe_missed;
use crate::{
    base::Deadline,
    error::{Error, ErrorKind, Result},
    net::{
        Connection,
        commands::{self, Request, StreamEntry, Work},
        scripts::{EvalMode, scripts},
    },
    topic::metadata::TopicRef,
    wire::{LatestEntry, StreamId},
};

// They run with `EVAL`, because the role of a live reader has no `EVALSHA`.
scripts! {
    FIND_INDEXED = "find_indexed", "no-writes", [map, work, "prelude/head"];
    FIND_LATEST = "find_latest", "no-writes", [map, work, "prelude/head"];
}

pub(crate) const LOOKUP: &str = "read the latest message";

/// The most partitions that one script reads.
const MAX_SCRIPT_PARTITIONS: u32 = 64;

/// The reply of `FIND_INDEXED`.
pub(crate) type IndexedReply = (u32, u64, bool, Vec<(u32, Vec<u8>)>, Vec<u32>);
/// The reply of `FIND_LATEST`: the missed entries, the value, and the bound from which the search continues.
type SearchReply = (u64, Option<Vec<u8>>, Option<String>);

/// The latest message of a key.
#[derive(Debug)]
pub(crate) struct Latest {
    pub(crate) partition: u32,
    pub(crate) entry: StreamEntry,
    pub(crate) is_deletion: bool,
}

/// Returns a key's latest message, which can be a deletion. A deletion that was freed leaves the key unknown.
///
/// Blocks for one round trip per 64 partitions, or 16 of a spread topic, and for more while an index lacks entries.
#[cfg(feature = "admin")]
pub(crate) fn find_latest(
    c: &mut Connection,
    topic: TopicRef<'_>,
    partitions: u32,
    key: &[u8],
    deadline: Deadline,
) -> Result<Option<Latest>> {
    let lookup = Lookup::new(topic, partitions, key)?;
    let replies = commands::run_all(c, lookup.requests(), deadline)?;
    lookup.finish(c, replies, deadline)
}

/// The steps of a lookup, for a caller that sends other requests in its first round trip.
#[derive(Clone, Copy)]
pub(crate) struct Lookup<'a> {
    topic: TopicRef<'a>,
    partitions: u32,
    key: &'a [u8],
}

/// The result of reading every partition once.
#[derive(Default)]
struct Pass {
    values: Vec<(u32, Vec<u8>)>,
    missed: u64,
    scripts: usize,
    /// Whether a key can be in several partitions.
    is_mixed: bool,
}

impl<'a> Lookup<'a> {
    pub(crate) fn new(topic: TopicRef<'a>, partitions: u32, key: &'a [u8]) -> Result<Self> {
        if key.is_empty() {
            return Err(Error::new(ErrorKind::Argument, LOOKUP, "the key is empty"));
        }
        Ok(Self {
            topic,
            partitions,
            key,
        })
    }

    pub(crate) fn requests(self) -> impl Iterator<Item = Request<IndexedReply>> {
        self.ranges().map(move |range| self.request(range))
    }

    /// Takes the replies to [`requests`](Self::requests), and usually needs no further round trip.
    pub(crate) fn finish(
        self,
        c: &mut Connection,
        mut replies: Vec<IndexedReply>,
        deadline: Deadline,
    ) -> Result<Option<Latest>> {
        let mut earlier: Option<StreamId> = None;
        loop {
            let pass = self.complete(c, replies, deadline)?;
            let latest = self.choose(&pass)?;
            let Some(Latest {
                entry: (id, _),
                is_deletion: false,
                ..
            }) = latest
            else {
                return Ok(latest);
            };

            // Between two scripts, the upkeep can remove a value that was read, and then the deletion that hides it. The
            // next pass no longer finds that value.
            let is_racy = pass.is_mixed && pass.scripts > 1 && self.partitions > 1;
            if !is_racy || earlier.is_some_and(|earlier| earlier <= id) {
                return Ok(latest);
            }
            earlier = Some(id);
            replies = commands::run_all(c, self.requests(), deadline)?;
        }
    }

    /// Returns the partitions of each script. Those of a spread topic have different slots.
    fn ranges(self) -> impl Iterator<Item = Range<u32>> {
        let step = if self.topic.settings.co_locate_partitions {
            MAX_SCRIPT_PARTITIONS
        } else {
            1
        };
        let starts = (0..self.partitions).step_by(step as usize);
        starts.map(move |start| start..self.partitions.min(start + step))
    }

    fn keys(self, partition: u32) -> (String, String) {
        (
            self.topic.stream(partition),
            self.topic.latest_index(partition),
        )
    }

    fn request(self, partitions: Range<u32>) -> Request<IndexedReply> {
        let keys: Vec<_> = partitions.map(|p| self.keys(p)).collect();
        let args = (self.key, self.partitions);
        let request = commands::script_with_mode(&FIND_INDEXED, EvalMode::Eval, &keys, args);
        match keys.len() {
            1 => request,
            count => request.with_work(Work::SCRIPT_READ.times(count)),
        }
    }

    /// Reads the partitions that the first scripts have not reached or have skipped.
    fn complete(
        self,
        c: &mut Connection,
        replies: Vec<IndexedReply>,
        deadline: Deadline,
    ) -> Result<Pass> {
        let mut pass = Pass::default();
        let mut lacking = Vec::new();
        for (mut range, mut reply) in self.ranges().zip(replies) {
            loop {
                let (checked, missed, is_mixed, values, skipped) = reply;
                let first = range.start;
                pass.values
                    .extend(values.into_iter().map(|(n, value)| (first + n, value)));
                lacking.extend(skipped.iter().map(|n| first + n));
                pass.missed += missed;
                pass.is_mixed |= is_mixed;
                pass.scripts += 1;

                range.start += checked;
                if range.is_empty() {
                    break;
                }
                reply = self.request(range.clone()).run(c, deadline)?;
            }
        }

        let search = |p, bound: &str, entries: usize| {
            let args = (self.key, bound, entries);
            commands::script_with_mode::<SearchReply>(
                &FIND_LATEST,
                EvalMode::Eval,
                self.keys(p),
                args,
            )
        };
        let replies = commands::run_all(c, lacking.iter().map(|&p| search(p, "+", 2)), deadline)?;
        for (p, mut reply) in lacking.into_iter().zip(replies) {
            // Each step reads the index again, because it may have got the remaining entries before they were trimmed.
            while let Some(bound) = &reply.2 {
                reply = search(p, bound, Work::SCRIPT_READ.per_round_trip()).run(c, deadline)?;
            }
            pass.missed += reply.0;
            pass.values.extend(reply.1.map(|value| (p, value)));
            pass.scripts += 1;
        }
        Ok(pass)
    }

    /// Returns the value with the highest ID.
    fn choose(self, pass: &Pass) -> Result<Option<Latest>> {
        let topic = self.topic;
        if pass.missed > 0 {
            let message = describe_missed(topic.keys, topic.name, pass.missed);
            return Err(Error::new(ErrorKind::Incomplete, LOOKUP, message));
        }

        let mut found = Vec::new();
        for (p, value) in &pass.values {
            let corrupt = || {
                let message = "the stored value is corrupt; publish the key's current value again";
                Error::new(ErrorKind::Malformed, LOOKUP, message).with_key(topic.latest_index(*p))
            };
            found.push((*p, LatestEntry::parse(value).ok_or_else(corrupt)?));
        }

        let newest = found.into_iter().max_by_key(|(p, entry)| (entry.id, *p));
        Ok(newest.map(|(partition, entry)| {
            let fields = entry.pairs().map(|(n, v)| (n.to_vec(), v.to_vec()));
            Latest {
                partition,
                entry: (entry.id, fields.collect()),
                is_deletion: entry.is_deletion(),
            }
        }))
    }
}
