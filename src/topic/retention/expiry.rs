//! Deletes processed messages by age and acknowledgement, and expires dead letters.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use super::{
    discovery::scan_now,
    low_watermark::{readers_of, slowest},
    report_log::ReportLog,
    sweep::{RetentionPolicy, TrimJob, expiry_cutoff, sweep},
};
use crate::{
    background::RoundErrors,
    base::{Deadline, LogThrottle, clock, log},
    config::AckDelete,
    error::Result,
    metrics::{DeadLetterStats, TrimReason},
    net::{
        Connection,
        commands::{self, StreamInfo, TrimOptions, TrimStrategy, run_all, run_each, trim},
    },
    topic::{Cleanup, Topic, read_partition_count},
    wire::StreamId,
};

/// The entries of a topic that existed before a scan for consumers, and that may be deleted after it.
pub(super) struct Baseline {
    pub(super) taken: Instant,
    /// The server's time, if the topic is due to be trimmed by age.
    server_ms: Option<u64>,
    /// The partitions that may have entries to delete, and their last IDs.
    partitions: Vec<(u32, StreamId)>,
}

impl Baseline {
    /// Returns `None` if there is nothing to do.
    pub(super) fn take(
        c: &mut Connection,
        topic: &Topic,
        by_age: bool,
        errors: &mut RoundErrors,
        timeout: Duration,
    ) -> Result<Option<Self>> {
        let policy = if by_age {
            load_policy(c, topic, timeout)?
        } else {
            None
        };
        let server_ms = match policy {
            Some(_) => Some(commands::time().run(c, timeout)?),
            None => None,
        };
        let cutoff = policy.zip(server_ms).map(|(policy, ms)| policy.cutoff(ms));
        let deletes_acked = deletes_acknowledged(topic);

        let mut partitions = Vec::new();
        let reachable: Vec<_> = topic.reachable_partitions().collect();
        let lengths = run_each(
            c,
            reachable.iter().map(|p| commands::xlen(topic.stream(*p))),
            timeout,
        )?;
        for (partition, length) in reachable.into_iter().zip(lengths) {
            if matches!(length, Ok(0)) {
                continue;
            }

            let key = topic.stream(partition);
            let info = StreamInfo::without_bodies(c, key.as_bytes(), timeout);
            let info = errors
                .check(info.map_err(|e| e.with_key(key)))?
                .unwrap_or_default();
            if info.first.is_some() && (deletes_acked || info.first < cutoff) {
                partitions.push((partition, info.last));
            }
        }

        // `immediate` must notice another consumer even while the topic is empty.
        let is_immediate = topic
            .cleanups()
            .iter()
            .any(|c| c.ack_delete == AckDelete::Immediate);

        if !is_immediate && partitions.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self {
            taken: clock::now(),
            server_ms,
            partitions,
        }))
    }

    /// Deletes the entries that are acknowledged or expired.
    pub(super) fn trim(
        &self,
        c: &mut Connection,
        topic: &Topic,
        report_log: &mut ReportLog,
        errors: &mut RoundErrors,
        timeout: Duration,
    ) -> Result<()> {
        // The limits may have been raised since the baseline was taken.
        let policy = match self.server_ms {
            Some(server_ms) => load_policy(c, topic, timeout)?.map(|policy| (policy, server_ms)),
            None => None,
        };

        for &(partition, last) in &self.partitions {
            let key = topic.stream(partition);
            let counts = topic.trims(partition);
            let mut trim_partition = || -> Result<()> {
                if deletes_acknowledged(topic)
                    && let Some((low, _)) = slowest(&readers_of(c, topic, partition, timeout)?)
                {
                    let deleted = delete_before(c, &key, low.min(last).next(), timeout)?;
                    counts.add(TrimReason::Ack, deleted);
                }

                let Some((policy, server_ms)) = policy else {
                    return Ok(());
                };

                let mut job = TrimJob {
                    connection: c,
                    keys: &topic.keys,
                    topic: &topic.name,
                    partition,
                    stream: key.as_bytes(),
                    unregistered: &BTreeSet::new(),
                    counts: &counts,
                    timeout,
                    should_continue: &mut |_| true,
                };
                let report = sweep(&mut job, &policy, policy.cutoff(server_ms).min(last.next()))?;
                let is_newly_released = report_log.log(&topic.name, &report);
                if is_newly_released {
                    for consumer in &report.held_by {
                        counts.record_release(consumer);
                    }
                }
                Ok(())
            };
            errors.check(trim_partition().map_err(|e| e.with_key(&key)))?;
        }

        Ok(())
    }
}

/// Returns whether a consumer in this process has `ack_delete`.
pub(super) fn deletes_acknowledged(topic: &Topic) -> bool {
    topic
        .cleanups()
        .iter()
        .any(|c| c.ack_delete != AckDelete::None)
}

/// Reloads a topic's limits and partition count. Returns `None` if it has no age limit.
fn load_policy(
    c: &mut Connection,
    topic: &Topic,
    timeout: Duration,
) -> Result<Option<RetentionPolicy>> {
    let Some(stored) = read_partition_count(topic).run(c, timeout)? else {
        return Ok(None);
    };
    topic.note_streams(stored);
    let limits = topic.limits.load(c, stored, Deadline::after(timeout))?;
    Ok(RetentionPolicy::from_settings(limits))
}

fn delete_before(c: &mut Connection, key: &str, id: StreamId, timeout: Duration) -> Result<u64> {
    let options = TrimOptions {
        exact: true,
        timeout,
    };

    trim(
        c,
        key.as_bytes(),
        TrimStrategy::MinId(id),
        options,
        &mut |_| true,
    )
}

/// Lets a starting consumer with [`AckDelete::Immediate`] delete as it acknowledges, if a short scan finds no other
/// consumer. Otherwise, the janitor decides.
pub(crate) fn start_deleting_on_ack(
    c: &mut Connection,
    topic: &Topic,
    cleanup: &Cleanup,
    timeout: Duration,
) -> Result<()> {
    let mut errors = RoundErrors::default();
    let is_complete = errors.check(scan_now(c, topic, Duration::ZERO))?;
    if is_complete == Some(true) {
        let other = errors.check(find_other_consumer(c, topic, cleanup, timeout))?;
        cleanup.set_deletes_on_ack(other == Some(None));
    }
    Ok(())
}

/// Decides after a scan whether consumers with [`AckDelete::Immediate`] may delete as they acknowledge.
pub(super) fn update_deleting_on_ack(
    c: &mut Connection,
    topic: &Topic,
    throttle: &mut LogThrottle,
    timeout: Duration,
) -> Result<()> {
    for cleanup in topic.cleanups() {
        if cleanup.ack_delete != AckDelete::Immediate {
            continue;
        }

        let other = find_other_consumer(c, topic, &cleanup, timeout)?;
        cleanup.set_deletes_on_ack(other.is_none());
        if let Some(other) = other {
            log::warn_throttled!(
                throttle,
                "ack_delete immediate acts as all_groups because the topic has another consumer \
                 (event=ack_delete_deferred topic={} consumer={} other={}); set ack_delete to all_groups, or \
                 delete the other consumer if it is unused{suppressed}",
                topic.name,
                cleanup.consumer,
                other.escape_debug()
            );
        }
    }

    Ok(())
}

fn find_other_consumer(
    c: &mut Connection,
    topic: &Topic,
    cleanup: &Cleanup,
    timeout: Duration,
) -> Result<Option<String>> {
    let readers = readers_of(c, topic, 0, timeout)?
        .into_iter()
        .map(|r| r.name);
    let requests = (1..topic.readable()).map(|p| commands::xinfo_groups(topic.stream(p)));
    let groups = run_all(c, requests, timeout)?.into_iter().flatten();
    let mut names = readers.chain(groups.map(|group| group.display_name()));
    Ok(names.find(|name| *name != cleanup.consumer))
}

/// Deletes a consumer's dead letters that are older than its `dead_letters_max_age`.
pub(super) fn expire_dead_letters(
    c: &mut Connection,
    topic: &Topic,
    cleanup: &Cleanup,
    stats: &DeadLetterStats,
    timeout: Duration,
) -> Result<()> {
    let consumer = &cleanup.consumer;
    let Some(age) = cleanup.dead_letters_max_age else {
        return Ok(());
    };

    let key = topic.keys.dead_letters(&topic.name, consumer);
    let cutoff = expiry_cutoff(commands::time().run(c, timeout)?, age);
    let count = delete_before(c, &key, cutoff, timeout).map_err(|e| e.with_key(&key))?;
    if count > 0 {
        stats.count(&topic.name, consumer, |counts| counts.trimmed += count);
        log::info!(
            "deleted expired dead letters (topic={} consumer={consumer} count={count} \
             key={key})",
            topic.name
        );
    }

    Ok(())
}
