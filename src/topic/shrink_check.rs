//! Reports which unread entries would be lost if a topic had fewer partitions.

use std::{fmt, ops::Range, time::Duration};

use super::metadata::{ClientRole, TopicRef, read_positions};
use crate::{
    commands,
    error::Result,
    net::Connection,
    runtime::Deadline,
    wire::{StreamId, escape_glob},
};

/// Time limit for finding consumers, which scans the whole keyspace.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);
const SCAN_COUNT: u32 = 1000;
const PARTITIONS_PER_PIPELINE: usize = 64;
const MAX_LISTED: usize = 16;

/// Describes which of `partitions` have unread entries. Publishers skip the consumer scan, because
/// they would repeat it for every message.
pub(crate) fn describe_unread(
    connection: &mut Connection,
    topic: TopicRef<'_>,
    role: ClientRole<'_>,
    partitions: Range<u32>,
    deadline: Deadline,
) -> String {
    let first = partitions.start;
    let result = last_entries(connection, topic, partitions.clone(), deadline).and_then(|last| {
        let read = match role {
            ClientRole::Publisher => None,
            ClientRole::Consumer(_) | ClientRole::Operator => {
                positions(connection, topic, &partitions, deadline)?
            }
        };
        Ok((last, read))
    });
    let (last, read) = match result {
        Ok(found) => found,
        Err(e) => return format!("could not check the extra partitions for unread entries: {e}"),
    };
    let unread = unread_partitions(first, &last, read.as_deref().unwrap_or_default());
    let list = PartitionList(&unread);
    match (read, unread.is_empty()) {
        (None, true) => "the extra partitions have no entries".to_owned(),
        (None, false) => format!("there may be unread entries in {list}"),
        (Some(_), true) => "the extra partitions have no unread entries".to_owned(),
        (Some(_), false) => format!("at least one consumer has unread entries in {list}"),
    }
}

/// Returns the partitions, numbered from `first`, with an entry beyond some consumer's position.
/// Without consumers, every entry is unread.
fn unread_partitions(first: u32, last: &[Option<StreamId>], read: &[Vec<StreamId>]) -> Vec<u32> {
    let unread = |i: usize, last: StreamId| read.is_empty() || read.iter().any(|r| r[i] < last);
    (first..)
        .zip(last)
        .enumerate()
        .filter_map(|(i, (p, last))| last.filter(|last| unread(i, *last)).map(|_| p))
        .collect()
}

/// Returns the last entry ID of each partition.
fn last_entries(
    connection: &mut Connection,
    topic: TopicRef<'_>,
    partitions: Range<u32>,
    deadline: Deadline,
) -> Result<Vec<Option<StreamId>>> {
    let mut last = Vec::with_capacity(partitions.len());
    for window in topic.streams(partitions).chunks(PARTITIONS_PER_PIPELINE) {
        let requests = window.iter().map(commands::last_id);
        last.extend(commands::run_all(connection, requests, deadline)?);
    }
    Ok(last)
}

/// Returns each consumer's positions (`0-0` if unset), or `None` if the scan timed out.
fn positions(
    connection: &mut Connection,
    topic: TopicRef<'_>,
    partitions: &Range<u32>,
    deadline: Deadline,
) -> Result<Option<Vec<Vec<StreamId>>>> {
    let until = Deadline::after(deadline.remaining().min(SCAN_TIMEOUT));
    let all = topic.keys.positions(topic.name, "");
    let pattern = format!("{}*", escape_glob(&all));
    let (mut cursor, mut found) = (0_u64, Vec::new());
    loop {
        let (next, keys) =
            commands::scan_page(cursor, &pattern, SCAN_COUNT).run(connection, deadline)?;
        found.extend(keys.into_iter().filter(|key| !key.ends_with(b":meta")));
        cursor = next;
        if cursor == 0 {
            break;
        }
        if until.remaining().is_zero() {
            return Ok(None);
        }
    }
    // `SCAN` may return duplicates.
    found.sort_unstable();
    found.dedup();
    let mut read = Vec::with_capacity(found.len());
    for key in found {
        let ids = read_positions(&key, partitions.clone()).run(connection, deadline)?;
        read.push(ids.into_iter().map(Option::unwrap_or_default).collect());
    }
    Ok(Some(read))
}

/// Formats a list of partitions, truncating long lists.
pub(crate) struct PartitionList<'a>(pub(crate) &'a [u32]);

impl fmt::Display for PartitionList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.len() == 1 {
            "partition "
        } else {
            "partitions "
        })?;
        for (i, p) in self.0.iter().take(MAX_LISTED).enumerate() {
            f.write_str(if i == 0 { "" } else { ", " })?;
            write!(f, "{p}")?;
        }
        match self.0.len().saturating_sub(MAX_LISTED) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_is_unread_if_any_consumer_is_behind() {
        let id = |n| StreamId::new(n, 0);
        let last = [None, Some(id(5)), Some(id(7)), Some(id(1))];
        for (read, expected) in [
            (vec![], vec![5, 6, 7]),
            (vec![vec![id(0), id(5), id(7), id(1)]], vec![]),
            (vec![vec![id(9), id(4), id(9), id(1)]], vec![5]),
            (
                vec![vec![id(9); 4], vec![id(0), id(5), id(6), id(0)]],
                vec![6, 7],
            ),
        ] {
            assert_eq!(unread_partitions(4, &last, &read), expected, "{read:?}");
        }
    }

    #[test]
    fn long_partition_list_is_truncated() {
        assert_eq!(PartitionList(&[3]).to_string(), "partition 3");
        assert_eq!(PartitionList(&[3, 5]).to_string(), "partitions 3, 5");
        let many: Vec<u32> = (0..20).collect();
        let result = PartitionList(&many).to_string();
        assert!(result.ends_with("14, 15 and 4 more"), "{result}");
    }
}
