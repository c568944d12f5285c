//! Applies the entries that indexes lack, finds their deletions, and completes an interrupted growth.
//!
//! All progress is in the heads of the indexes, so any process can continue the work of another.

use std::{collections::VecDeque, time::Duration};

use super::{
    ENTRY_WORK, PageSize,
    deletions::{Deletion, free_deletions},
    growth::complete_growth,
};
use crate::{
    base::Deadline,
    error::{Error, Result},
    net::{
        commands::{self, Work},
        scripts::{EvalMode, is_missing_script, scripts},
    },
    topic::{TopicClient, metadata::TopicRef},
    wire::LatestEntry,
};

scripts! {
    UPDATE_INDEX = "update_index", "allow-oom", [clock, map, permission, work, "prelude/head", "prelude/index"];
}

/// A script takes several times as long for a value as `HSCAN` alone.
const MAX_SEARCHED_VALUES: usize = 150;

/// Freeing deletions begins with a script for each partition, so this many are freed together.
const MAX_FOUND: usize = 4096;

/// The reply of `update_index.lua`.
type Progress = (bool, bool, u32, usize, Vec<Vec<Vec<u8>>>);

/// One pass over the indexes of a topic.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    partitions: u32,
    /// The partitions for which it is not known whether they have work.
    unchecked: Vec<u32>,
    /// The partitions that have work left. They take turns.
    pending: VecDeque<(u32, PageSize)>,
    /// The partitions that the next call checks again, because `keep_latest` is being turned on. Publishers that have not
    /// seen the setting still trim their streams.
    starting: Vec<u32>,
    /// The highest partition count in an index.
    indexed_count: u32,
}

impl Upkeep {
    /// Does no I/O.
    pub(crate) fn new(partitions: u32) -> Self {
        let mut unchecked: Vec<_> = (0..partitions).collect();
        // A process that exits early must not always serve the same partitions.
        fastrand::shuffle(&mut unchecked);
        Self {
            partitions,
            unchecked,
            ..Self::default()
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.is_idle() && self.starting.is_empty()
    }

    /// Continues the pass, and starts no search after `time`. The pass lasts as long as `keep_latest` is being turned on.
    /// The limit of `client` should be for each round trip.
    ///
    /// # Errors
    ///
    /// Fails if a request does. The pass then omits that partition.
    pub(crate) fn run(
        &mut self,
        client: &mut TopicClient<'_>,
        topic: TopicRef<'_>,
        time: Duration,
    ) -> Result<()> {
        let until = Deadline::after(time);
        let mut found = Vec::new();
        let mut first_error = Ok(());
        self.unchecked.append(&mut self.starting);
        while !self.is_idle() && !until.remaining().is_zero() && found.len() < MAX_FOUND {
            let checked = self.check_some(client, topic);
            match checked.and_then(|()| self.step(client, topic, &mut found)) {
                Err(e) if !e.is_connection_reusable() => return Err(add_context(e)),
                result => first_error = first_error.and(result),
            }
        }

        if self.indexed_count > topic.known.partitions.unwrap_or(0) {
            complete_growth(&mut client.for_one_call(), topic, self.indexed_count)?;
        }
        let freed = free_deletions(client, topic, self.partitions, &found);
        first_error.and(freed).map_err(add_context)
    }

    fn is_idle(&self) -> bool {
        self.unchecked.is_empty() && self.pending.is_empty()
    }

    /// Finds out in one pipeline which of the next partitions have work. Returns the first error.
    fn check_some(&mut self, client: &mut TopicClient<'_>, topic: TopicRef<'_>) -> Result<()> {
        let rest = self
            .unchecked
            .len()
            .saturating_sub(Work::SCRIPT.per_round_trip());
        let partitions = self.unchecked.split_off(rest);
        let mut check = |mode| {
            let request = |&p: &u32| {
                let keys = (topic.stream(p), topic.latest_index(p));
                commands::script_with_mode::<Progress>(&UPDATE_INDEX, mode, keys, (0, 0))
            };
            client.run_each(partitions.iter().map(request))
        };
        let mut replies = check(EvalMode::EvalSha)?;
        if replies
            .iter()
            .any(|r| r.as_ref().is_err_and(is_missing_script))
        {
            replies = check(EvalMode::Eval)?;
        }

        let mut result = Ok(());
        for (partition, reply) in partitions.iter().zip(replies) {
            let recorded = reply.map(|reply| self.record(*partition, PageSize::default(), &reply));
            result = result.and(recorded);
        }
        result
    }

    /// Runs one script for the next partition that has work.
    fn step(
        &mut self,
        client: &mut TopicClient<'_>,
        topic: TopicRef<'_>,
        found: &mut Vec<Deletion>,
    ) -> Result<()> {
        let Some((partition, mut page)) = self.pending.pop_front() else {
            return Ok(());
        };
        let keys = (topic.stream(partition), topic.latest_index(partition));
        let searched = page.get().min(MAX_SEARCHED_VALUES);
        let args = (ENTRY_WORK.per_round_trip(), searched);
        let progress: Progress = client.invoke(&UPDATE_INDEX, keys, args)?;

        let (.., bytes, _) = progress;
        if bytes > 0 {
            page.update(searched, bytes);
        }
        self.record(partition, page, &progress);

        let (.., candidates) = progress;
        found.extend(candidates.into_iter().filter_map(|pair| {
            let [key, value] = pair.try_into().ok()?;
            let id = LatestEntry::parse(&value)
                .filter(LatestEntry::is_deletion)?
                .id;
            Some(Deletion { partition, key, id })
        }));
        Ok(())
    }

    fn record(&mut self, partition: u32, page: PageSize, progress: &Progress) {
        let &(has_more, is_starting, count, ..) = progress;
        self.indexed_count = self.indexed_count.max(count);
        if has_more {
            self.pending.push_back((partition, page));
        } else if is_starting {
            self.starting.push(partition);
        }
    }
}

fn add_context(e: Error) -> Error {
    e.with_operation("update the latest messages")
}
