//! Finds the latest message of some keys, without writing.
//!
//! Every partition is read, because another client can append to any of them. One script reads many partitions of a
//! co-located topic. A second script searches a partition whose index lacks entries.

use std::{mem, ops::Range};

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
    wire::LatestEntry,
};

// They run with `EVAL`, because the role of a live reader has no `EVALSHA`.
scripts! {
    FIND_INDEXED = "find_indexed", "no-writes", [map, work, "prelude/head"];
    FIND_LATEST = "find_latest", "no-writes", [map, work, "prelude/head"];
}

pub(crate) const LOOKUP: &str = "read the latest message";

/// The most partitions that one script reads, if it has few keys.
const MAX_SCRIPT_PARTITIONS: u32 = 64;

/// The most keys of one [`Lookup`].
pub(crate) const MAX_LOOKUP_KEYS: usize = 256;

/// The reply of `FIND_INDEXED`.
pub(crate) type IndexedReply = (u32, usize, u64, bool, Vec<(u32, usize, Vec<u8>)>, Vec<u32>);
/// The reply of `FIND_LATEST`.
type SearchReply = (u64, String, Vec<(Vec<u8>, Option<Vec<u8>>)>);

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
    let keys = [key];
    let lookup = Lookup::new(topic, partitions, &keys)?;
    let replies = commands::run_all(c, lookup.requests(), deadline)?;
    Ok(lookup.finish(c, replies, deadline)?.remove(0))
}

/// The steps of a lookup, for a caller that sends other requests in its first round trip.
#[derive(Clone, Copy)]
pub(crate) struct Lookup<'a> {
    topic: TopicRef<'a>,
    partitions: u32,
    keys: &'a [&'a [u8]],
}

/// The result of reading every partition once.
#[derive(Default)]
struct Pass {
    /// For each key, the partitions that have it, and their values.
    values: Vec<Vec<(u32, Vec<u8>)>>,
    missed: u64,
    scripts: usize,
    /// Whether a key can be in several partitions.
    is_mixed: bool,
}

impl<'a> Lookup<'a> {
    pub(crate) fn new(topic: TopicRef<'a>, partitions: u32, keys: &'a [&'a [u8]]) -> Result<Self> {
        if keys.iter().any(|key| key.is_empty()) {
            return Err(Error::new(ErrorKind::Argument, LOOKUP, "the key is empty"));
        }
        Ok(Self {
            topic,
            partitions,
            keys,
        })
    }

    pub(crate) fn requests(self) -> impl Iterator<Item = Request<IndexedReply>> {
        self.ranges().map(move |range| self.request(range, 0))
    }

    /// Takes the replies to [`requests`](Self::requests), and returns the result of each key. Usually needs no further
    /// round trip.
    pub(crate) fn finish(
        self,
        c: &mut Connection,
        mut replies: Vec<IndexedReply>,
        deadline: Deadline,
    ) -> Result<Vec<Option<Latest>>> {
        let mut results: Vec<Option<Latest>> = self.keys.iter().map(|_| None).collect();
        let mut unsettled: Vec<_> = (0..self.keys.len()).collect();
        loop {
            let pass = self.complete(c, replies, deadline)?;
            if pass.missed > 0 {
                let message = describe_missed(self.topic.keys, self.topic.name, pass.missed);
                return Err(Error::new(ErrorKind::Incomplete, LOOKUP, message));
            }

            // Between two scripts, the upkeep can remove a value that was read, and then the deletion that hides it. The
            // next pass no longer finds that value.
            let is_racy = pass.is_mixed && pass.scripts > 1 && self.partitions > 1;
            for k in mem::take(&mut unsettled) {
                let latest = self.choose(&pass.values[k])?;
                let earlier = results[k].as_ref().map(|earlier| earlier.entry.0);
                let needs_proof = |value: &Latest| {
                    !value.is_deletion && earlier.is_none_or(|id| id > value.entry.0)
                };
                if is_racy && latest.as_ref().is_some_and(needs_proof) {
                    unsettled.push(k);
                }
                results[k] = latest;
            }

            if unsettled.is_empty() {
                return Ok(results);
            }
            replies = commands::run_all(c, self.requests(), deadline)?;
        }
    }

    /// Returns the work of reading one partition, in units of [`Work::SCRIPT_READ`].
    fn reads_per_partition(self) -> usize {
        1 + self.keys.len() / 32
    }

    /// Returns the partitions of each script. Those of a spread topic have different slots.
    fn ranges(self) -> impl Iterator<Item = Range<u32>> {
        let step = if self.topic.settings.co_locate_partitions {
            MAX_SCRIPT_PARTITIONS / self.reads_per_partition() as u32
        } else {
            1
        };
        let starts = (0..self.partitions).step_by(step as usize);
        starts.map(move |start| start..self.partitions.min(start + step))
    }

    fn partition_keys(self, partition: u32) -> (String, String) {
        (
            self.topic.stream(partition),
            self.topic.latest_index(partition),
        )
    }

    /// Omits the first `done` keys in the first partition.
    fn request(self, partitions: Range<u32>, done: usize) -> Request<IndexedReply> {
        let keys: Vec<_> = partitions.map(|p| self.partition_keys(p)).collect();
        let args = (self.partitions, done, self.keys);
        let request = commands::script_with_mode(&FIND_INDEXED, EvalMode::Eval, &keys, args);
        match keys.len() {
            1 if self.keys.len() == 1 => request,
            1 => request.with_work(Work::SCRIPT.times(self.reads_per_partition().div_ceil(4))),
            count => request.with_work(Work::SCRIPT_READ.times(count * self.reads_per_partition())),
        }
    }

    /// Reads the partitions that the first scripts have not reached or have skipped.
    fn complete(
        self,
        c: &mut Connection,
        replies: Vec<IndexedReply>,
        deadline: Deadline,
    ) -> Result<Pass> {
        let mut pass = Pass {
            values: vec![Vec::new(); self.keys.len()],
            ..Pass::default()
        };
        let mut lacking = Vec::new();
        for (mut range, mut reply) in self.ranges().zip(replies) {
            loop {
                let (checked, done, missed, is_mixed, values, skipped) = reply;
                let first = range.start;
                for (n, k, value) in values {
                    let of_key = pass
                        .values
                        .get_mut(k)
                        .ok_or_else(|| Error::script_reply(LOOKUP))?;
                    of_key.push((first + n, value));
                }
                lacking.extend(skipped.iter().map(|n| first + n));
                pass.missed += missed;
                pass.is_mixed |= is_mixed;
                pass.scripts += 1;

                range.start += checked;
                if range.is_empty() {
                    break;
                }
                reply = self.request(range.clone(), done).run(c, deadline)?;
            }
        }

        let searches = lacking.iter().map(|&p| self.search(p, "+", 2, self.keys));
        for (&p, reply) in lacking
            .iter()
            .zip(commands::run_all(c, searches, deadline)?)
        {
            self.continue_search(c, p, reply, &mut pass, deadline)?;
        }
        Ok(pass)
    }

    fn search(
        self,
        partition: u32,
        bound: &str,
        entries: usize,
        keys: &[&[u8]],
    ) -> Request<SearchReply> {
        let (stream, args) = (self.partition_keys(partition), (bound, entries, keys));
        let request = commands::script_with_mode(&FIND_LATEST, EvalMode::Eval, stream, args);
        request.with_work(Work::SCRIPT.times(self.reads_per_partition()))
    }

    /// Searches a partition until every key has a result. Each step reads the index again, because it may have got the
    /// remaining entries before they were trimmed.
    fn continue_search(
        self,
        c: &mut Connection,
        partition: u32,
        mut reply: SearchReply,
        pass: &mut Pass,
        deadline: Deadline,
    ) -> Result<()> {
        let mut remaining: Vec<_> = (0..self.keys.len()).collect();
        pass.scripts += 1;
        loop {
            let (missed, bound, found) = reply;
            for (key, value) in found {
                for k in remaining.extract_if(.., |k| self.keys[*k] == key) {
                    pass.values[k].extend(value.clone().map(|value| (partition, value)));
                }
            }
            pass.missed += missed;
            if remaining.is_empty() || missed > 0 {
                return Ok(());
            }

            let keys: Vec<_> = remaining.iter().map(|&k| self.keys[k]).collect();
            reply = self
                .search(partition, &bound, Work::SCRIPT_READ.per_round_trip(), &keys)
                .run(c, deadline)?;
        }
    }

    /// Returns the value with the highest ID.
    fn choose(self, values: &[(u32, Vec<u8>)]) -> Result<Option<Latest>> {
        let topic = self.topic;
        let mut found = Vec::new();
        for (p, value) in values {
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
