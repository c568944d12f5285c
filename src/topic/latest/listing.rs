//! Lists the latest message of each key, without writing.
//!
//! A listing first reads the entries that the indexes lack, and then scans the indexes in turn. It returns a key when it
//! first finds a value for it, whichever partition has the winner. A key that moves to a scanned partition is therefore not
//! missed. Only the later partitions need a lookup, because the listing remembers the deletions in the earlier ones.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    iter,
    time::Duration,
};

use xxhash_rust::xxh3::xxh3_64;

use super::{
    IndexHead, PageSize, describe_missed,
    index_scan::{IndexScan, LISTING, interrupted_error},
    lookup::Latest,
    read_heads,
};
use crate::{
    base::Deadline,
    error::{Error, ErrorKind, Result},
    net::{
        Connection,
        commands::{self, Work},
        scripts::{EvalMode, scripts},
    },
    topic::metadata::TopicRef,
    wire::{DELETION, FieldMap, LatestEntry, StreamId},
};

scripts! {
    LIST_VALUES = "list_values", "no-writes", [map, work, "prelude/head"];
}

/// The most keys in one lookup.
const MAX_LOOKUP_KEYS: usize = Work::COMMAND.per_round_trip();
/// A scan takes about as long for a value as this many lookups of a missing key.
const LOOKUPS_PER_VALUE: usize = 4;

/// The connection and the topic of a listing. The connection must be the same in all calls.
pub(crate) struct ListingIo<'a> {
    pub(crate) c: &'a mut Connection,
    pub(crate) topic: TopicRef<'a>,
    /// Applies to each round trip.
    pub(crate) timeout: Duration,
    /// Opens a connection that is pinned to the cluster slot of a key.
    pub(crate) connect: &'a dyn Fn(&str) -> Result<Connection>,
}

/// The progress of a listing. It is invalid after an error.
pub(crate) struct Listing {
    indexes: Vec<Index>,
    /// Whether the topic has the default partitioner.
    is_hashed: bool,
    /// The partition that is being scanned, or is next.
    partition: u32,
    scan: Option<IndexScan>,
    /// The most values that the scan of one index has returned.
    most_scanned: usize,
    /// The keys whose winner was found.
    resolved: HashSet<Box<[u8]>>,
    /// For other keys, the newest of the scanned deletions and of the entries that the indexes lacked.
    unresolved: BTreeMap<Vec<u8>, Latest>,
}

struct Index {
    /// As of the start.
    head: IndexHead,
    scanned: usize,
    lookups: usize,
    /// The hashes of its keys, once the lookups have cost as much as a scan.
    key_hashes: Option<HashSet<u64>>,
}

impl Index {
    fn has_values(&self) -> bool {
        self.head.has_values && self.head.epoch != 0
    }

    fn may_hold(&self, key: &[u8], partition: u32, is_hashed: bool) -> bool {
        let has_hash = |hashes: &HashSet<u64>| hashes.contains(&xxh3_64(key));
        self.has_values()
            && self.head.may_hold(key, partition, is_hashed)
            && self.key_hashes.as_ref().is_none_or(has_hash)
    }
}

/// The newest message that was found for a key so far.
struct Candidate {
    key: Vec<u8>,
    latest: Latest,
    /// Whether [`Upkeep`](super::Upkeep) can have freed a deletion that hides the message, before that was looked up.
    needs_check: bool,
}

/// The result of looking up a key in an index.
enum Stored {
    /// Has the ID that the index has reached.
    Missing(StreamId),
    /// The index has the message of the candidate.
    Same,
    Other(Latest),
}

impl Listing {
    /// Blocks until it has read the entries that the indexes lack, and keeps the newest of each key in memory.
    pub(crate) fn start(io: &mut ListingIo<'_>, partitions: u32, is_hashed: bool) -> Result<Self> {
        let streams = (0..partitions).map(|p| commands::last_id(io.topic.stream(p)));
        let ends = commands::run_all(io.c, streams, io.timeout)?;
        let first_heads = read_complete_heads(io, partitions)?;

        let mut unresolved = BTreeMap::new();
        for (partition, (head, end)) in (0..).zip(first_heads.iter().zip(ends)) {
            let end = end.unwrap_or(StreamId::MIN);
            read_stream(io, partition, head.last, end, &mut unresolved)?;
        }

        // An entry that was trimmed meanwhile is now in its index, or counts as missed.
        let heads = read_complete_heads(io, partitions)?;
        check_heads(first_heads.into_iter(), &heads)?;
        let indexes = heads.into_iter().map(|head| Index {
            head,
            scanned: 0,
            lookups: 0,
            key_hashes: None,
        });
        Ok(Self {
            indexes: indexes.collect(),
            is_hashed,
            partition: 0,
            scan: None,
            most_scanned: 0,
            resolved: HashSet::new(),
            unresolved,
        })
    }

    fn partitions(&self) -> u32 {
        self.indexes.len() as u32
    }

    pub(crate) fn is_done(&self) -> bool {
        self.partition == self.partitions() && self.unresolved.is_empty()
    }

    /// Returns the next messages, which can be none. They are valid once [`check`](Self::check) has succeeded.
    pub(crate) fn step(&mut self, io: &mut ListingIo<'_>) -> Result<Vec<Latest>> {
        let mut candidates = if self.partition < self.partitions() {
            self.scan_page(io)?
        } else {
            let rest = iter::from_fn(|| self.unresolved.pop_first());
            let candidates = rest.take(MAX_LOOKUP_KEYS).map(|(key, latest)| Candidate {
                key,
                latest,
                needs_check: true,
            });
            candidates.collect()
        };

        for other in self.partition + 1..self.partitions() {
            self.compare_with(io, other, &mut candidates)?;
        }
        confirm(io, candidates)
    }

    /// Fails if the messages so far can be wrong or incomplete. Blocks for a few round trips, plus one per 16 partitions.
    pub(crate) fn check(&mut self, io: &mut ListingIo<'_>) -> Result<()> {
        if let Some(scan) = &mut self.scan {
            scan.check(io.c, io.timeout)?;
        }
        let heads = read_complete_heads(io, self.partitions())?;
        check_heads(self.indexes.iter().map(|index| index.head), &heads)
    }

    /// Returns the keys in the next page that are not resolved and have a value.
    fn scan_page(&mut self, io: &mut ListingIo<'_>) -> Result<Vec<Candidate>> {
        let partition = self.partition;
        let index = &mut self.indexes[partition as usize];
        if self.scan.is_none() && index.has_values() {
            self.scan = Some(start_scan(io, partition)?);
        }

        let page = self.scan.as_mut().map(|s| s.next_page(io.c, io.timeout));
        let Some(page) = page.transpose()?.flatten() else {
            index.key_hashes = None;
            (self.partition, self.scan) = (partition + 1, None);
            return Ok(Vec::new());
        };
        index.scanned += page.len();
        self.most_scanned = self.most_scanned.max(index.scanned);

        let mut candidates = Vec::new();
        for (key, value) in page {
            if self.resolved.contains(&*key) {
                continue;
            }

            let mut latest = parse(io.topic, partition, &value)?;
            if latest.is_deletion {
                keep_newest(&mut self.unresolved, key, latest);
                continue;
            }

            let earlier = self.unresolved.remove(&key);
            let needs_check = earlier.is_some_and(|other| replace_if_older(&mut latest, other));
            self.resolved.insert(key[..].into());
            candidates.push(Candidate {
                key,
                latest,
                needs_check,
            });
        }
        Ok(candidates)
    }

    /// Replaces the messages for which `partition` has a newer one.
    fn compare_with(
        &mut self,
        io: &mut ListingIo<'_>,
        partition: u32,
        candidates: &mut [Candidate],
    ) -> Result<()> {
        let index = &mut self.indexes[partition as usize];
        // Otherwise the time would grow with the keys times the partitions.
        let max_lookups = LOOKUPS_PER_VALUE * self.most_scanned.max(MAX_LOOKUP_KEYS);
        if index.key_hashes.is_none() && index.lookups > max_lookups {
            index.key_hashes = Some(read_key_hashes(io, partition)?);
            for candidate in &mut *candidates {
                candidate.needs_check = true;
            }
        }

        let shared = candidates
            .iter_mut()
            .filter(|c| index.may_hold(&c.key, partition, self.is_hashed));
        let shared: Vec<_> = shared.collect();
        index.lookups += shared.len();
        let stored = look_up(io, partition, &shared)?;
        for (candidate, stored) in shared.into_iter().zip(stored) {
            candidate.needs_check = true;
            if let Stored::Other(other) = stored {
                replace_if_older(&mut candidate.latest, other);
            }
        }
        Ok(())
    }
}

/// Returns the messages that are neither deletions nor freed. A value is freed before the deletion that hides it.
fn confirm(io: &mut ListingIo<'_>, mut winners: Vec<Candidate>) -> Result<Vec<Latest>> {
    let mut by_partition = HashMap::<u32, Vec<&mut Candidate>>::new();
    for winner in &mut winners {
        if winner.needs_check && !winner.latest.is_deletion {
            let partition = winner.latest.partition;
            by_partition.entry(partition).or_default().push(winner);
        }
    }

    for (partition, winners) in by_partition {
        let stored = look_up(io, partition, &winners)?;
        for (Candidate { latest, .. }, stored) in winners.into_iter().zip(stored) {
            match stored {
                Stored::Missing(reached) => latest.is_deletion = latest.entry.0 <= reached,
                Stored::Same => {}
                Stored::Other(other) => _ = replace_if_older(latest, other),
            }
        }
    }

    let winners = winners.into_iter().map(|winner| winner.latest);
    Ok(winners.filter(|latest| !latest.is_deletion).collect())
}

/// Returns one result for each candidate.
fn look_up(
    io: &mut ListingIo<'_>,
    partition: u32,
    candidates: &[&mut Candidate],
) -> Result<Vec<Stored>> {
    let mut stored = Vec::new();
    while stored.len() < candidates.len() {
        let part = candidates[stored.len()..].iter().take(MAX_LOOKUP_KEYS);
        let args = part.map(|candidate| {
            let Candidate { key, latest, .. } = &**candidate;
            let id = (latest.partition == partition).then_some(latest.entry.0);
            (key, id.map_or_default(|id| id.to_string()))
        });
        let keys = (io.topic.stream(partition), io.topic.latest_index(partition));
        // The role of a live reader has no `EVALSHA`.
        let script =
            commands::script_with_mode(&LIST_VALUES, EvalMode::Eval, keys, Vec::from_iter(args));
        let (reached, values): (String, Vec<Option<Vec<u8>>>) = script.run(io.c, io.timeout)?;

        let reached = reached.parse()?;
        for value in values {
            stored.push(match value.as_deref() {
                None => Stored::Missing(reached),
                Some([]) => Stored::Same,
                Some(value) => Stored::Other(parse(io.topic, partition, value)?),
            });
        }
    }
    Ok(stored)
}

fn start_scan(io: &mut ListingIo<'_>, partition: u32) -> Result<IndexScan> {
    let index = io.topic.latest_index(partition);
    let has_own_slot = io.c.is_in_cluster() && !io.topic.settings.co_locate_partitions;
    let pinned = has_own_slot.then(|| (io.connect)(&index)).transpose()?;
    IndexScan::start(io.c, pinned, index, io.timeout)
}

fn read_key_hashes(io: &mut ListingIo<'_>, partition: u32) -> Result<HashSet<u64>> {
    let mut scan = start_scan(io, partition)?;
    let mut hashes = HashSet::new();
    while let Some(page) = scan.next_page(io.c, io.timeout)? {
        hashes.extend(page.iter().map(|(key, _)| xxh3_64(key)));
    }
    Ok(hashes)
}

/// Adds the entries in `(after, end]` to `newest`.
fn read_stream(
    io: &mut ListingIo<'_>,
    partition: u32,
    mut after: StreamId,
    end: StreamId,
    newest: &mut BTreeMap<Vec<u8>, Latest>,
) -> Result<()> {
    let mut page_size = PageSize::default();
    while after < end {
        let count = page_size.get();
        let read = commands::xrange(io.topic.stream(partition), after.next(), end, count);
        let entries = read.run(io.c, io.timeout)?;
        after = entries.last().map_or(end, |(id, _)| *id);

        let fields = entries.iter().flat_map(|(_, fields)| fields);
        page_size.update(count, fields.map(|(n, v)| n.len() + v.len()).sum());
        for entry in entries {
            let field = |name: &[u8]| FieldMap::find(None, &entry.1, name).unwrap_or_default();
            let (key, is_deletion) = (field(b"k").to_vec(), field(b"t") == DELETION.as_bytes());
            if !key.is_empty() {
                let latest = Latest {
                    partition,
                    entry,
                    is_deletion,
                };
                keep_newest(newest, key, latest);
            }
        }
    }
    Ok(())
}

fn keep_newest(newest: &mut BTreeMap<Vec<u8>, Latest>, key: Vec<u8>, mut latest: Latest) {
    if let Some(other) = newest.remove(&key) {
        replace_if_older(&mut latest, other);
    }
    if latest.is_deletion {
        latest.entry.1 = Vec::new();
    }
    newest.insert(key, latest);
}

/// Returns whether `other` has won.
fn replace_if_older(latest: &mut Latest, other: Latest) -> bool {
    let is_older = (latest.entry.0, latest.partition) < (other.entry.0, other.partition);
    if is_older {
        *latest = other;
    }
    is_older
}

fn parse(topic: TopicRef<'_>, partition: u32, value: &[u8]) -> Result<Latest> {
    let Some(entry) = LatestEntry::parse(value) else {
        let message = "the hash has a value that is not a message; delete that field";
        let e = Error::new(ErrorKind::Malformed, LISTING, message);
        return Err(e.with_key(topic.latest_index(partition)));
    };

    let fields = entry.pairs().map(|(n, v)| (n.to_vec(), v.to_vec()));
    Ok(Latest {
        partition,
        entry: (entry.id, fields.collect()),
        is_deletion: entry.is_deletion(),
    })
}

/// Fails if an index has missed entries.
fn read_complete_heads(io: &mut ListingIo<'_>, partitions: u32) -> Result<Vec<IndexHead>> {
    let heads = read_heads(
        &mut io.topic.client(io.c, Deadline::after(io.timeout)),
        io.topic,
        partitions,
    )?;
    let missed = heads.iter().map(|head| head.missed).sum();
    if missed > 0 {
        let message = describe_missed(io.topic.keys, io.topic.name, missed);
        return Err(Error::new(ErrorKind::Incomplete, LISTING, message));
    }
    Ok(heads)
}

fn check_heads(earlier: impl Iterator<Item = IndexHead>, heads: &[IndexHead]) -> Result<()> {
    let is_reset = |(earlier, head): (IndexHead, &IndexHead)| {
        head.has_restarted_since(earlier) || head.ordinal < earlier.ordinal
    };
    if earlier.zip(heads).any(is_reset) {
        return Err(interrupted_error("the latest messages were reset or lost"));
    }
    Ok(())
}
