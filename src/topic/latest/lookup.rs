//! Finds the latest message of one key, without writing.

use super::describe_missed;
use crate::{
    base::Deadline,
    error::{Error, ErrorKind, Result},
    net::{
        Connection,
        commands::{self, StreamEntry, Work},
        scripts::{EvalMode, scripts},
    },
    topic::metadata::TopicRef,
    wire::LatestEntry,
};

scripts! {
    FIND_LATEST = "find_latest", "no-writes", [map, work, "prelude/head"];
}

pub(crate) const LOOKUP: &str = "read the latest message";

/// The missed entries, the value, and the bound from which the search continues.
type Reply = (u64, Option<Vec<u8>>, Option<String>);

/// The latest message of a key.
#[derive(Debug)]
pub(crate) struct Latest {
    pub(crate) partition: u32,
    pub(crate) entry: StreamEntry,
    pub(crate) is_deletion: bool,
}

/// Returns a key's latest message, which can be a deletion. A deletion that was freed leaves the key unknown.
///
/// Blocks for one round trip per 16 partitions, and for more while an index lacks entries.
pub(crate) fn find_latest(
    c: &mut Connection,
    topic: TopicRef<'_>,
    partitions: u32,
    key: &[u8],
    deadline: Deadline,
) -> Result<Option<Latest>> {
    if key.is_empty() {
        return Err(Error::new(ErrorKind::Argument, LOOKUP, "the key is empty"));
    }

    // The role of a live reader has no `EVALSHA`.
    let search = |p, bound: &str, entries: usize| {
        let keys = (topic.stream(p), topic.latest_index(p));
        let args = (key, bound, entries);
        commands::script_with_mode::<Reply>(&FIND_LATEST, EvalMode::Eval, keys, args)
    };
    let first = (0..partitions).map(|p| search(p, "+", 2));
    let mut replies = commands::run_all(c, first, deadline)?;

    // Each step reads the index again, because it may have got the remaining entries before they were trimmed.
    for (p, reply) in (0..).zip(&mut replies) {
        while let Some(bound) = &reply.2 {
            *reply = search(p, bound, Work::SCRIPT_READ.per_round_trip()).run(c, deadline)?;
        }
    }

    let missed = replies.iter().map(|(missed, ..)| missed).sum();
    if missed > 0 {
        let message = describe_missed(topic.keys, topic.name, missed);
        return Err(Error::new(ErrorKind::Incomplete, LOOKUP, message));
    }

    let mut found = Vec::new();
    for (p, (_, value, _)) in (0..).zip(&replies) {
        let Some(value) = value else { continue };
        let corrupt = || {
            let message = "the stored value is corrupt; publish the key's current value again";
            Error::new(ErrorKind::Malformed, LOOKUP, message).with_key(topic.latest_index(p))
        };
        found.push((p, LatestEntry::parse(value).ok_or_else(corrupt)?));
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
