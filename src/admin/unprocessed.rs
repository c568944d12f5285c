//! Finds unprocessed messages, so that admin calls can report them and avoid discarding them.

use std::{collections::BTreeSet, time::Instant};

use super::{
    Admin,
    client::{AdminClient, MAX_SCAN_AGE, StoredLayout},
    context::MemoryCache,
};
use crate::{
    base::{clock, counted, lock::Mutex},
    config::Trim,
    error::{Error, ErrorKind, Result},
    net::commands,
    topic::{Size, retention::slowest},
    wire::StreamId,
};

/// The result of a recent keyspace scan, so that a series of replays does not repeat it.
#[derive(Debug, Default)]
pub(super) struct ScanCache(Mutex<Option<(Instant, BTreeSet<String>)>>);

impl ScanCache {
    fn consumers(&self, client: &mut AdminClient<'_>) -> Result<BTreeSet<String>> {
        if let Some((at, names)) = &*self.0.lock()
            && at.elapsed() < MAX_SCAN_AGE
        {
            return Ok(names.clone());
        }
        let names = client.scan_consumers("")?;
        *self.0.lock() = Some((clock::now(), names.clone()));
        Ok(names)
    }
}

/// Returns the partitions, starting at `first`, that have unprocessed entries. Without consumers,
/// every entry counts as unprocessed.
pub(super) fn partitions(
    client: &mut AdminClient<'_>,
    layout: &StoredLayout,
    first: u32,
) -> Result<Vec<u32>> {
    let streams = &layout.streams[first as usize..];
    let names = client.scan_consumers("")?;
    let infos = client.stream_infos(streams)?;
    let mut unprocessed = Vec::new();
    for ((partition, stream), info) in (first..).zip(streams).zip(infos) {
        let Some(newest) = info.and_then(|info| info.newest) else {
            continue;
        };
        let all = client.readers(partition, stream, &names)?;
        if slowest(&all).is_none_or(|(low, _)| low < newest) {
            unprocessed.push(partition);
        }
    }

    Ok(unprocessed)
}

/// Returns how much can be replayed to a partition before its backlog is full or, if
/// publishers trim it, reaches half of `max_len`. Fails instead of returning 0. A topic with `keep_latest` has
/// no such replays.
pub(super) fn replay_allowance(
    client: &mut AdminClient<'_>,
    partition: u32,
    stream: &str,
    scan: &ScanCache,
) -> Result<Size> {
    let of_any_size = |messages| Size {
        messages,
        bytes: u64::MAX,
    };
    let limits = client.retention()?.limits();
    if limits.rejects() {
        let streams = [stream.to_owned()];
        let memory = MemoryCache::default();
        let mut registry = client.registry()?;
        let mut backlog = client
            .backlogs(partition, &streams, &registry, &limits, false, &memory)?
            .remove(0);
        if backlog.is_full() && backlog.slowest.is_empty() {
            registry.add_scanned(&scan.consumers(client)?);
            backlog = client
                .backlogs(partition, &streams, &registry, &limits, false, &memory)?
                .remove(0);
        }

        if backlog.is_full() {
            return Err(backlog.to_error().with_operation("replay"));
        }
        return Ok(Size {
            messages: limits.max_backlog - backlog.messages,
            bytes: limits.max_backlog_bytes.saturating_sub(backlog.bytes),
        });
    }

    if limits.trim == Trim::None {
        return Ok(of_any_size(u64::MAX));
    }

    let max_len = limits.max_len;
    let max_backlog = limits.max_len.div_ceil(2);
    let length = client.length(stream)?;
    if length < max_backlog {
        return Ok(of_any_size(max_backlog - length));
    }

    let scanned = scan.consumers(client)?;
    let readers = client.readers(partition, stream, &scanned)?;
    let Some((position, names)) = slowest(&readers) else {
        return Ok(of_any_size(max_backlog));
    };

    let info = client.stream_info(stream)?;
    let (backlog, is_exact) = client.count(
        stream,
        position,
        StreamId::MAX,
        &info,
        max_backlog,
        client.deadline(),
    )?;
    if is_exact && backlog < max_backlog {
        return Ok(of_any_size(max_backlog - backlog));
    }

    let least = if is_exact { "" } else { "at least " };
    let message = format!(
        "replaying more could trim unread messages, of which there are {least}{backlog} (topic={} \
         partition={partition} consumer={} max_len={max_len}); let the consumer catch up or raise max_len, then \
         repeat the replay",
        client.topic,
        names.join(",")
    );
    Err(Error::new(ErrorKind::Argument, "replay", message))
}

/// Counts the topic's delayed messages.
pub(super) fn delayed(client: &mut AdminClient<'_>, layout: &StoredLayout) -> Result<u64> {
    let queues = delay_queues(client, layout);
    Ok(client
        .run_all(queues.iter().map(commands::zcard))?
        .iter()
        .sum())
}

/// Returns the earliest due time of each of the topic's delay queues, in Unix milliseconds.
#[expect(clippy::cast_sign_loss, reason = "negative scores are due")]
pub(super) fn first_due_ms(
    client: &mut AdminClient<'_>,
    layout: &StoredLayout,
) -> Result<Vec<Option<u64>>> {
    let queues = delay_queues(client, layout);
    let heads = client.run_all(
        queues
            .iter()
            .map(|queue| commands::zrange_by_rank(queue, 0, 0)),
    )?;
    let due_ms = |head: &Vec<(_, f64)>| head.first().map(|(_, due)| *due as u64);
    Ok(heads.iter().map(due_ms).collect())
}

fn delay_queues(client: &AdminClient<'_>, layout: &StoredLayout) -> Vec<String> {
    let tags = layout.delay_tags(client.topic).into_iter();
    tags.map(|tag| client.keys.delays(tag)).collect()
}

/// Describes a consumer's outstanding retries and, if requested, its unreplayed dead letters.
pub(super) fn failed_messages(
    admin: &Admin,
    client: &mut AdminClient<'_>,
    consumer: &str,
    dead_letters: bool,
) -> Result<Vec<String>> {
    let keys = client.keys;
    let topic = client.topic;
    let mut found = Vec::new();
    let retries = client.run(&commands::zcard(keys.retry_queue(topic, consumer)))?
        + client.run(&commands::xlen(keys.retries(topic, consumer)))?;
    if retries > 0 {
        found.push(format!(
            "{} of {consumer:?}",
            counted(retries, "retry", "retries")
        ));
    }

    if dead_letters {
        let admin = admin.clone().with_timeout(client.timeout());
        let count = admin.dead_letters(topic, consumer).unreplayed().count()?;
        if count > 0 {
            found.push(format!("{count} unreplayed dead letters of {consumer:?}"));
        }
    }

    Ok(found)
}
