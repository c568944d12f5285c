//! Deletes the external payloads whose entry was deleted, by any client and any command.
//!
//! A payload belongs to exactly one entry of one partition, because retries and dead letters copy the body. The script
//! that deletes it checks that this entry is gone, so no state of this process can make it delete too early.

use std::{mem, time::Duration};

use crate::{
    base::Deadline,
    error::Result,
    net::{
        Connection,
        commands::{self, Request, UnusedPayloads, run_each},
        scripts::DELETE_PAYLOADS,
    },
    topic::Topic,
    wire::{PayloadKeys, indexed_payload_id},
};

/// How many payloads one script call checks or deletes.
const PAGE: u64 = 128;

/// Deletes the unused payloads of one partition.
#[derive(Debug)]
pub(crate) struct PayloadSweeper {
    keys: PayloadKeys,
    /// How many payloads in use precede the page that the last sweep left unchecked.
    resume_at: u64,
}

impl PayloadSweeper {
    pub(crate) fn new(keys: PayloadKeys) -> Self {
        Self { keys, resume_at: 0 }
    }

    /// Returns the request for the page that follows `skip` payloads.
    fn search(&self, skip: u64) -> Request<UnusedPayloads> {
        commands::find_unused_payloads(&self.keys, skip, PAGE)
    }

    /// Deletes the oldest payloads while they are unused, but starts no further page after `until`. Safe to retry.
    pub(crate) fn sweep(
        &mut self,
        c: &mut Connection,
        until: Deadline,
        timeout: Duration,
    ) -> Result<()> {
        let first = self.search(0).run(c, timeout);
        self.sweep_from(c, first, until, timeout)
    }

    /// Like [`Self::sweep`] for several partitions, which share the first round trip. The outer error is a connection
    /// failure.
    pub(super) fn sweep_each(
        c: &mut Connection,
        sweepers: Vec<&mut Self>,
        timeout: Duration,
    ) -> Result<Vec<Result<()>>> {
        let pages = run_each(c, sweepers.iter().map(|s| s.search(0)), timeout)?;
        let until = Deadline::after(timeout);

        let mut results = Vec::new();
        for (sweeper, first) in sweepers.into_iter().zip(pages) {
            match sweeper.sweep_from(c, first, until, timeout) {
                Err(e) if !e.is_connection_reusable() => return Err(e),
                result => results.push(result),
            }
        }
        Ok(results)
    }

    fn sweep_from(
        &mut self,
        c: &mut Connection,
        first: Result<UnusedPayloads>,
        until: Deadline,
        timeout: Duration,
    ) -> Result<()> {
        let swept = first.and_then(|first| self.delete_pages(c, first, until, timeout));
        swept.map_err(|e| {
            e.with_operation("delete external payloads")
                .with_key(&self.keys.index)
        })
    }

    /// Entries are usually deleted from the start. `XDEL` can also leave unused payloads behind any number of others, so
    /// a sweep that finds a whole page in use jumps to where the last one ended. That bounds its cost.
    fn delete_pages(
        &mut self,
        c: &mut Connection,
        mut page: UnusedPayloads,
        until: Deadline,
        timeout: Duration,
    ) -> Result<()> {
        let mut resume_at = Some(mem::take(&mut self.resume_at));
        let mut skip = 0;
        loop {
            let removed = self.delete(c, &page.members, timeout)?;
            if !page.has_more {
                return Ok(());
            }

            // Deleted members leave the index, so only those that stay precede the next page.
            skip += PAGE.saturating_sub(page.members.len() as u64);
            let mut is_done = until.remaining().is_zero();
            if page.members.is_empty() {
                is_done |= resume_at.is_none();
                skip = skip.max(resume_at.take().unwrap_or(0));
            } else if removed == 0 {
                // Another process is deleting the same payloads.
                is_done = true;
            }

            if is_done {
                self.resume_at = skip;
                return Ok(());
            }
            page = self.search(skip).run(c, timeout)?;
        }
    }

    /// Deletes the payloads of these index members, and returns their number.
    fn delete(&self, c: &mut Connection, members: &[String], timeout: Duration) -> Result<u64> {
        let mut keys = vec![self.keys.stream.clone(), self.keys.index.clone()];
        let mut valid = Vec::new();
        for member in members {
            if let Some(id) = indexed_payload_id(member) {
                keys.push(format!("{}{id}", self.keys.prefix));
                valid.push(member);
            }
        }

        if valid.is_empty() {
            return Ok(0);
        }
        DELETE_PAYLOADS.invoke(c, keys, valid, timeout)
    }
}

/// Checks in one round trip whether other processes have stored payloads in a topic, and records that.
pub(super) fn detect_payloads(c: &mut Connection, topic: &Topic, timeout: Duration) -> Result<()> {
    let indexes: Vec<_> = topic
        .reachable_partitions()
        .map(|p| topic.payload_keys(p).index)
        .collect();
    let per_slot = if topic.is_spread_over_cluster() {
        1
    } else {
        indexes.len().max(1)
    };

    // A check that is rejected, as during a slot migration, is repeated later.
    let replies = run_each(c, indexes.chunks(per_slot).map(commands::exists), timeout)?;
    if replies.iter().any(|exists| matches!(exists, Ok(true))) {
        topic.note_payloads();
    }
    Ok(())
}
