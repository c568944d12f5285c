//! Deletes the external payloads whose entry was deleted, by any client and any command.
//!
//! A payload belongs to exactly one entry of one partition, because retries and dead letters copy the body. The script
//! that deletes it checks that this entry is gone, so no state of this process can make it delete too early.
//!
//! Each resend has a new payload ID, so nothing counts references. The script that appends the entry also stores and
//! indexes the payload in the same slot, so a failover keeps or loses them together.
//!
//! Only a process with `claim_check_above` does this work, or one whose consumer has read a payload or found an index.

use std::mem;

use crate::{
    base::Deadline,
    error::Result,
    net::{
        commands::{self, Request, Work},
        scripts::scripts,
    },
    topic::{Topic, TopicClient},
    wire::{PayloadKeys, indexed_payload_bytes, indexed_payload_id},
};

scripts! {
    FIND_UNUSED_PAYLOADS = "find_unused_payloads", "no-writes", [map];
    DELETE_PAYLOADS = "delete_payloads", "allow-oom", [];
}

/// How many payloads one script call checks.
const PAGE: u64 = Work::SCRIPT_READ.per_round_trip() as u64;
/// How many payloads are checked to find out whether a partition needs a sweep. The oldest can share a millisecond.
const PROBE: u64 = 3;

/// The result of searching one page of the index.
#[derive(Debug)]
struct UnusedPayloads {
    /// The index members of the payloads whose entry was deleted.
    members: Vec<String>,
    /// Whether later pages can have more.
    has_more: bool,
}

/// Checks the `count` payloads that follow the oldest `skip`.
fn find_unused_payloads(keys: &PayloadKeys, skip: u64, count: u64) -> Request<UnusedPayloads> {
    let script = FIND_UNUSED_PAYLOADS.text;
    commands::eval((script, 2, &keys.stream, &keys.index, skip, count))
        .map(|(has_more, members)| UnusedPayloads { members, has_more })
        .with_work(Work::SCRIPT_WRITE.times(count as usize))
}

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

    /// Deletes the oldest payloads while they are unused, but starts no further page after `until`. Safe to retry.
    pub(crate) fn sweep(&mut self, client: &mut TopicClient<'_>, until: Deadline) -> Result<()> {
        let swept = self.delete_pages(client, until);
        swept.map_err(|e| {
            e.with_operation("delete external payloads")
                .with_key(&self.keys.index)
        })
    }

    /// Like [`Self::sweep`] for several partitions, of which those without work share round trips. The outer error is a connection
    /// failure.
    pub(super) fn sweep_each(
        client: &mut TopicClient<'_>,
        sweepers: Vec<&mut Self>,
    ) -> Result<Vec<Result<()>>> {
        let probes = sweepers
            .iter()
            .map(|s| find_unused_payloads(&s.keys, 0, PROBE));
        let probes = client.run_each(probes)?;
        let until = client.deadline();

        let mut results = Vec::new();
        for (sweeper, probe) in sweepers.into_iter().zip(probes) {
            if probe.is_ok_and(|found| found.members.is_empty() && !found.has_more) {
                continue;
            }

            match sweeper.sweep(client, until) {
                Err(e) if !e.is_connection_reusable() => return Err(e),
                result => results.push(result),
            }
        }
        Ok(results)
    }

    /// Entries are usually deleted from the start. `XDEL` can also leave unused payloads behind any number of others, so
    /// a sweep that finds a whole page in use jumps to where the last one ended. That bounds its cost.
    fn delete_pages(&mut self, client: &mut TopicClient<'_>, until: Deadline) -> Result<()> {
        let mut resume_at = Some(mem::take(&mut self.resume_at));
        let mut skip = 0;
        loop {
            let page = client.run(&find_unused_payloads(&self.keys, skip, PAGE))?;
            let mut removed = 0;
            for members in Work::split(&page.members, |m| {
                Work::of_deleting(indexed_payload_bytes(m))
            }) {
                removed += self.delete(client, members)?;
            }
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
        }
    }

    /// Deletes the payloads of these index members, and returns their number.
    fn delete(&self, client: &mut TopicClient<'_>, members: &[String]) -> Result<u64> {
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
        client.invoke(&DELETE_PAYLOADS, keys, valid)
    }
}

/// Checks whether other processes have stored payloads in a topic, and records that.
pub(super) fn detect_payloads(client: &mut TopicClient<'_>, topic: &Topic) -> Result<()> {
    let indexes: Vec<_> = topic
        .reachable_partitions()
        .map(|p| topic.payload_keys(p).index)
        .collect();
    let per_slot = if topic.is_spread_over_cluster() {
        1
    } else {
        Work::KEY.per_round_trip()
    };

    // A check that is rejected, as during a slot migration, is repeated later.
    let exists = |keys: &[String]| commands::exists(keys).with_work(Work::KEY.times(keys.len()));
    let replies = client.run_each(indexes.chunks(per_slot).map(exists))?;
    if replies.iter().any(|exists| matches!(exists, Ok(true))) {
        topic.note_payloads();
    }
    Ok(())
}
