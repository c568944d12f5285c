//! Applies the entries that indexes lack, and removes the deletions that are no longer needed.
//!
//! All progress is in the heads of the indexes, so any process can continue the work of another.

use std::{collections::VecDeque, time::Duration};

use super::{ENTRY_WORK, PageSize};
use crate::{
    base::Deadline,
    error::Result,
    net::{Connection, scripts::scripts},
    topic::metadata::TopicRef,
    wire::LatestEntry,
};

scripts! {
    UPDATE_INDEX = "update_index", "allow-oom", [clock, map, permission, work, "prelude/head", "prelude/index"];
    READ_VALUES = "read_values", "no-writes", [map, "prelude/head"];
    REMOVE_VALUES = "remove_values", "allow-oom", [];
}

/// A script takes several times as long for a value as `HSCAN` alone.
const MAX_SEARCHED_VALUES: usize = 150;

/// A key and its value in an index.
type Value = (Vec<u8>, Vec<u8>);

/// One pass over the indexes of a topic.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    partitions: u32,
    /// The partitions that may have work left. They take turns.
    pending: VecDeque<(u32, PageSize)>,
}

impl Upkeep {
    /// Does no I/O.
    pub(crate) fn new(partitions: u32) -> Self {
        let mut pending: VecDeque<_> = (0..partitions).map(|p| (p, PageSize::default())).collect();
        // A process that exits early must not always serve the same partitions.
        fastrand::shuffle(pending.make_contiguous());
        Self {
            partitions,
            pending,
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// Continues the pass, and starts no step after `time`. The pass lasts as long as `keep_latest` is being turned on. `timeout` applies to each round trip.
    ///
    /// # Errors
    ///
    /// Fails if a request does. The pass then omits that partition.
    pub(crate) fn run(
        &mut self,
        c: &mut Connection,
        topic: TopicRef<'_>,
        time: Duration,
        timeout: Duration,
    ) -> Result<()> {
        let until = Deadline::after(time);
        let mut starting = Vec::new();
        while !until.remaining().is_zero()
            && let Some((partition, mut page)) = self.pending.pop_front()
        {
            let index = topic.latest_index(partition);
            let keys = (topic.stream(partition), &index);
            let args = (
                ENTRY_WORK.per_round_trip(),
                page.get().min(MAX_SEARCHED_VALUES),
            );
            let (has_more, is_starting, bytes, found): (bool, bool, usize, Vec<Vec<Vec<u8>>>) =
                UPDATE_INDEX
                    .invoke(c, keys, args, timeout)
                    .map_err(|e| e.with_operation("update the latest messages"))?;

            let found = found
                .into_iter()
                .filter_map(|pair| <[_; 2]>::try_from(pair).ok());
            let mut deletions: Vec<Value> = found.map(Value::from).collect();
            deletions
                .retain(|(_, value)| LatestEntry::parse(value).is_some_and(|e| e.is_deletion()));
            for other in (0..self.partitions).filter(|other| *other != partition) {
                omit_needed(c, topic, other, &mut deletions, timeout)?;
            }
            for part in deletions.chunks(2 * ENTRY_WORK.per_round_trip()) {
                REMOVE_VALUES.invoke::<()>(c, &index, part, timeout)?;
            }

            if bytes > 0 {
                page.update(args.1, bytes);
            }
            if has_more {
                self.pending.push_back((partition, page));
            } else if is_starting {
                starting.push((partition, page));
            }
        }

        // Publishers that have not seen the setting still trim these streams, so the next call checks them again.
        self.pending.extend(starting);
        Ok(())
    }
}

/// Takes out of `deletions` those that can hide a value in the partition `other`. A later search finds them again.
fn omit_needed(
    c: &mut Connection,
    topic: TopicRef<'_>,
    other: u32,
    deletions: &mut Vec<Value>,
    timeout: Duration,
) -> Result<()> {
    if deletions.is_empty() {
        return Ok(());
    }

    let keys = (topic.stream(other), topic.latest_index(other));
    let deleted: Vec<_> = deletions.iter().map(|(key, _)| key).collect();
    let values: Option<Vec<Option<Vec<u8>>>> = READ_VALUES.invoke(c, keys, deleted, timeout)?;
    let Some(mut values) = values.map(Vec::into_iter) else {
        deletions.clear();
        return Ok(());
    };

    deletions.retain(|(_, deletion)| {
        let value = values.next().flatten().unwrap_or_default();
        let both = LatestEntry::parse(&value).zip(LatestEntry::parse(deletion));
        both.is_none_or(|(value, deletion)| value.is_deletion() || value.id > deletion.id)
    });
    Ok(())
}
