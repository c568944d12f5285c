//! Loads and applies age limits, expires dead letters, and decides whether a consumer may delete as it acknowledges.

use std::iter;

use super::{
    discovery::Discovery,
    indexed::read_indexed,
    low_watermark::readers_of,
    plan::expiry_cutoff,
    report_log::ReportLog,
    sweep::{TrimJob, sweep},
};
use crate::{
    background::RoundErrors,
    base::{Escaped, LogThrottle, log},
    config::AckDelete,
    error::Result,
    metrics::DeadLetterStats,
    net::commands::{self, TrimOptions, trim},
    topic::{Cleanup, RetentionLimits, Topic, TopicClient, read_partition_count},
    wire::StreamId,
};

/// A topic's age limit at one point in time.
#[derive(Clone, Copy)]
pub(super) struct AgeLimit {
    limits: RetentionLimits,
    /// Entries before this ID have expired.
    pub(super) cutoff: StreamId,
}

impl AgeLimit {
    /// Reloads a topic's limits and partition count. Returns `None` if it has no age limit.
    pub(super) fn load(client: &mut TopicClient<'_>, topic: &Topic) -> Result<Option<Self>> {
        let Some(stored) = client.run(&read_partition_count(topic))? else {
            return Ok(None);
        };
        topic.note_streams(stored);

        let limits = topic.limits.load(&mut client.for_one_call(), stored)?;
        let Some(age) = limits.age_limit() else {
            return Ok(None);
        };
        let cutoff = expiry_cutoff(client.run(&commands::time())?, age);
        Ok(Some(Self { limits, cutoff }))
    }

    /// Reloads the topic's limits, and returns whether they are unchanged.
    pub(super) fn is_current(self, client: &mut TopicClient<'_>, topic: &Topic) -> Result<bool> {
        let current = Self::load(client, topic)?;
        Ok(current.is_some_and(|current| current.limits == self.limits))
    }

    /// Trims a partition, and logs if a consumer holds that back. In a `drop_oldest` topic, it can delete unread messages.
    pub(super) fn sweep(
        self,
        client: &mut TopicClient<'_>,
        topic: &Topic,
        partition: u32,
        report_log: &mut ReportLog,
        should_continue: &mut dyn FnMut(u64) -> bool,
    ) -> Result<()> {
        let key = topic.stream(partition);
        let counts = topic.trims(partition);
        let indexed = read_indexed(client, topic, iter::once(partition))?;
        let job = TrimJob {
            partition,
            stream: key.as_bytes(),
            indexed: indexed.map(|all| all[0]),
            counts: &counts,
        };
        let report = sweep(client, &job, &self.limits, self.cutoff, should_continue)?;

        let is_newly_released = report_log.log(&topic.name, &report);
        if is_newly_released {
            for consumer in &report.held_by {
                counts.record_release(consumer);
            }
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

fn delete_before(client: &mut TopicClient<'_>, key: &str, id: StreamId) -> Result<u64> {
    let options = TrimOptions {
        exact: true,
        timeout: client.timeout(),
    };

    trim(client.connection, key.as_bytes(), id, options, &mut |_| {
        true
    })
}

/// Lets a starting consumer with [`AckDelete::Immediate`] delete as it acknowledges, if the topic has no other
/// consumer. The janitor decides later if a shared topic needs more than one step of a scan.
pub(crate) fn start_deleting_on_ack(
    client: &mut TopicClient<'_>,
    topic: &Topic,
    cleanup: &Cleanup,
) -> Result<()> {
    let mut errors = RoundErrors::default();
    let mut discovery = Discovery::default();
    errors.check(topic.load_scan(client))?;
    if topic.scan().is_shared {
        errors.check(discovery.step(client.connection, &topic.keys, client.timeout()))?;
        let is_complete = discovery.next_step().is_none();
        if is_complete && errors.check(discovery.apply(client, topic))?.is_none() {
            return Ok(());
        }
    }

    if topic.knows_consumers() {
        let other = errors.check(find_other_consumer(client, topic, cleanup))?;
        // `None` means that the check has failed, which does not rule out another consumer.
        cleanup.set_deletes_on_ack(other == Some(None));
    }
    Ok(())
}

/// Decides whether consumers with [`AckDelete::Immediate`] may delete as they acknowledge.
pub(super) fn update_deleting_on_ack(
    client: &mut TopicClient<'_>,
    topic: &Topic,
    throttle: &mut LogThrottle,
) -> Result<()> {
    for cleanup in topic.cleanups() {
        if cleanup.ack_delete != AckDelete::Immediate {
            continue;
        }

        let other = find_other_consumer(client, topic, &cleanup)?;
        cleanup.set_deletes_on_ack(other.is_none());
        if let Some(other) = other {
            log::warn_throttled!(
                throttle,
                "ack_delete immediate acts as all_groups because the topic has another consumer \
                 (event=ack_delete_deferred topic={} consumer={} other={}); set ack_delete to all_groups, or \
                 delete the other consumer if it is unused{suppressed}",
                topic.name,
                cleanup.consumer,
                Escaped(other)
            );
        }
    }

    Ok(())
}

fn find_other_consumer(
    client: &mut TopicClient<'_>,
    topic: &Topic,
    cleanup: &Cleanup,
) -> Result<Option<String>> {
    let readers = readers_of(client, topic, 0)?.into_iter().map(|r| r.name);
    let requests = (1..topic.readable()).map(|p| commands::xinfo_groups(topic.stream(p)));
    let groups = client.run_all(requests)?.into_iter().flatten();
    let mut names = readers.chain(groups.map(|group| group.display_name()));
    Ok(names.find(|name| *name != cleanup.consumer))
}

/// Deletes a consumer's dead letters that are older than its `dead_letters_max_age`.
pub(super) fn expire_dead_letters(
    client: &mut TopicClient<'_>,
    topic: &Topic,
    cleanup: &Cleanup,
    stats: &DeadLetterStats,
) -> Result<()> {
    let consumer = &cleanup.consumer;
    let Some(age) = cleanup.dead_letters_max_age else {
        return Ok(());
    };

    let key = topic.keys.dead_letters(&topic.name, consumer);
    let cutoff = expiry_cutoff(client.run(&commands::time())?, age);
    let count = delete_before(client, &key, cutoff).map_err(|e| e.with_key(&key))?;
    if count == 0 {
        return Ok(());
    }

    stats.count(&topic.name, consumer, |counts| counts.trimmed += count);
    let permit = cleanup.expiry_log.lock().permit_weighted(count);
    if let Some(suppressed) = permit {
        log::error!(
            "expired dead letters were permanently deleted (event=dead_letters_evicted topic={} \
             consumer={consumer} count={}); replay them sooner, or raise dead_letters_max_age",
            topic.name,
            count + suppressed
        );
    }

    Ok(())
}
