//! Measures, updates and removes the indexes of a topic with `keep_latest`.

use std::{fmt, time::Duration};

use super::client::{AdminClient, StoredLayout};
use crate::{
    base::{Deadline, counted, log},
    config::{AclRole, AclRules, EntryFormat, TopicSettings},
    error::{Error, ErrorKind, Result},
    net::{Interrupt, commands, scripts::write_despite_oom},
    topic::{
        TopicClient, TopicRef,
        latest::{self, IndexChange, IndexHead, Upkeep},
        retention::describe_untrimmed,
    },
    wire::topic::{check_version, field},
};

/// How often a call checks whether the indexes have caught up.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The latest messages of a topic with `keep_latest`.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LatestDescription {
    /// The number of keys. It includes recent deletions, and counts a key once for each partition that has it.
    pub keys: u64,
    /// The `MEMORY USAGE` estimate in bytes, if available.
    pub memory: Option<u64>,
    /// The number of messages that were trimmed before they were recorded as the latest of their key.
    pub missed: u64,
    /// Describes the `missed` messages and the remedy, if there are any.
    pub problem: Option<String>,
    /// Describes the problem and its remedy, if the topic grows because nothing trims it or frees its deleted keys.
    pub untrimmed: Option<String>,
}

/// The effect of [`AlterTopic::keep_latest`](super::topics::AlterTopic::keep_latest).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum LatestChange {
    /// Turns the setting on. Contains the number of messages that were already trimmed, whose keys can be missing.
    TurnOn(u64),
    /// The setting is already on. Contains the number of [missed](LatestDescription::missed) messages to accept.
    AcceptMissed(u64),
    /// Turns the setting off. Contains the number of keys whose latest message is deleted.
    TurnOff(u64),
}

impl fmt::Display for LatestChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TurnOn(trimmed) => {
                f.write_str(
                    "keeps the latest message of each key, starting with the retained messages",
                )?;
                if *trimmed > 0 {
                    write!(
                        f,
                        "\nWarning: {} already trimmed, so keys can be missing",
                        counted(*trimmed, "message was", "messages were")
                    )?;
                }
                f.write_str(
                    "\nWarning: if the topic has no consumer, its messages beyond max_len are trimmed, even if they were never read\
                     \nWarning: RedisEvents and releases of streamlane before 0.2.1 will refuse the topic",
                )
            }
            Self::AcceptMissed(0) => f.write_str("already keeps the latest message of each key"),
            Self::AcceptMissed(missed) => write!(
                f,
                "accepts the loss of {} trimmed before being recorded; the affected keys stay \
                 missing or outdated until they are published again",
                counted(*missed, "message that was", "messages that were")
            ),
            Self::TurnOff(keys) => write!(
                f,
                "stops keeping the latest message of each key, and deletes those of {}\n\
                 Warning: a service with keep_latest in its settings turns it on again",
                counted(*keys, "key", "keys")
            ),
        }
    }
}

/// Describes the loss of the latest messages for a safety check, unless there are none.
pub(super) fn describe_discarded(keys: u64) -> Option<String> {
    (keys > 0).then(|| format!("the latest messages of {}", counted(keys, "key", "keys")))
}

/// Calls `f` with the stored layout, which the settings need not name. Adds the ACL rules to a permission error.
pub(super) fn with_topic<T>(
    client: &mut AdminClient<'_>,
    layout: &StoredLayout,
    f: impl FnOnce(&mut TopicClient<'_>, TopicRef<'_>) -> Result<T>,
) -> Result<T> {
    let settings = TopicSettings::default().co_locate_partitions(layout.co_located);
    let topic = TopicRef::new(client.keys, client.topic, &settings);

    f(&mut client.for_one_call(), topic).map_err(|e| {
        AclRules::of(AclRole::Admin)
            .with(AclRole::KeepLatest, true)
            .with(AclRole::Cluster, client.connection.is_in_cluster())
            .keys(client.keys.prefix())
            .advise(e)
    })
}

fn index_keys(client: &AdminClient<'_>, layout: &StoredLayout) -> Vec<String> {
    let key = |p| client.keys.latest_index(client.topic, p, layout.co_located);
    (0..layout.partitions).map(key).collect()
}

fn read_heads(client: &mut AdminClient<'_>, layout: &StoredLayout) -> Result<Vec<IndexHead>> {
    with_topic(client, layout, |client, topic| {
        latest::read_heads(client, topic, layout.partitions)
    })
}

pub(super) fn count_keys(client: &mut AdminClient<'_>, layout: &StoredLayout) -> Result<u64> {
    let keys = index_keys(client, layout);
    let lengths = client.run_all(keys.iter().map(commands::hlen))?;
    Ok(lengths.iter().map(|n| n.saturating_sub(1)).sum()) // One field is the head.
}

fn count_missed(client: &mut AdminClient<'_>, layout: &StoredLayout) -> Result<u64> {
    Ok(read_heads(client, layout)?.iter().map(|h| h.missed).sum())
}

pub(super) fn describe(
    client: &mut AdminClient<'_>,
    layout: &StoredLayout,
) -> Result<Option<LatestDescription>> {
    if !layout.keeps_latest {
        return Ok(None);
    }

    let keys = index_keys(client, layout);
    let sizes = client.run_each(keys.iter().map(commands::sampled_memory_usage))?;
    let missed = count_missed(client, layout)?;
    Ok(Some(LatestDescription {
        keys: count_keys(client, layout)?,
        memory: sizes.into_iter().map(Result::ok).sum(),
        missed,
        problem: (missed > 0).then(|| latest::describe_missed(client.keys, client.topic, missed)),
        untrimmed: with_topic(client, layout, |client, topic| {
            describe_untrimmed(client, topic, layout.partitions)
        })?,
    }))
}

/// Applies the entries that the indexes lack now, so that they can be trimmed. Does nothing without `keep_latest`.
pub(super) fn catch_up(client: &mut AdminClient<'_>, layout: &StoredLayout) -> Result<()> {
    if !layout.keeps_latest {
        return Ok(());
    }

    let ends = client.stream_infos(&layout.streams)?;
    let mut upkeep = Upkeep::new(layout.partitions);
    while !upkeep.is_done() {
        let heads = read_heads(client, layout)?;
        let mut pairs = heads.iter().zip(&ends);
        if pairs.all(|(head, end)| head.has_values && end.and_then(|e| e.newest) <= Some(head.last))
        {
            break;
        }
        run_upkeep(client, layout, &mut upkeep)?;
    }
    Ok(())
}

fn run_upkeep(
    client: &mut AdminClient<'_>,
    layout: &StoredLayout,
    upkeep: &mut Upkeep,
) -> Result<()> {
    with_topic(client, layout, |client, topic| {
        if client.timeout().is_zero() {
            let message =
                "timed out while recording the latest message of each key; try again to continue";
            return Err(Error::new(
                ErrorKind::Timeout,
                "update the latest messages",
                message,
            ));
        }
        upkeep.run(
            &mut client.with_limit(client.timeout()),
            topic,
            CHECK_INTERVAL,
        )
    })
}

/// Changes all indexes, and returns the number of missed entries before that.
fn change(client: &mut AdminClient<'_>, layout: &StoredLayout, change: IndexChange) -> Result<u64> {
    with_topic(client, layout, |client, topic| {
        latest::change_indexes(client, topic, layout.partitions, change)
    })
}

/// Deletes the values of all indexes. Without `keep_latest`, deletes the indexes that an interrupted [`turn_off`] has
/// left, because their values would return with the setting.
pub(super) fn clear(client: &mut AdminClient<'_>, layout: &StoredLayout) -> Result<()> {
    if layout.keeps_latest {
        change(client, layout, IndexChange::Restart)?;
    } else {
        let keys = index_keys(client, layout);
        client.run_all(keys.iter().map(commands::unlink))?;
    }
    Ok(())
}

/// Returns the effect of setting `keep_latest`. Fails if the topic does not support it.
pub(super) fn preview(client: &mut AdminClient<'_>, keeps: bool) -> Result<LatestChange> {
    let (topic, layout) = (client.topic, client.require_layout()?);
    if layout.has_existing_streams() {
        return Err(Error::config(format!(
            "existing streams do not support keep_latest (topic={topic}); forward their messages to another topic"
        )));
    }
    if !layout.has_metadata {
        let command = client.keys.commands.build("topics create {T}", topic, "");
        return Err(Error::config(format!(
            "topic {topic:?} has no metadata; record it with `{command}`"
        )));
    }
    check_version(topic, &client.metadata()?)?;
    layout.format.require_plain(topic, "keep_latest")?;

    Ok(if !keeps {
        LatestChange::TurnOff(count_keys(client, &layout)?)
    } else if layout.keeps_latest {
        LatestChange::AcceptMissed(count_missed(client, &layout)?)
    } else {
        let infos = client.stream_infos(&layout.streams)?.into_iter().flatten();
        LatestChange::TurnOn(infos.map(|i| i.added.saturating_sub(i.length())).sum())
    })
}

/// Turns `keep_latest` on, or else accepts the missed entries. Returns once the indexes have the retained entries.
pub(super) fn turn_on(client: &mut AdminClient<'_>) -> Result<()> {
    let mut layout = client.require_layout()?;
    let was_on = layout.keeps_latest;
    if !was_on {
        with_topic(client, &layout, |client, topic| {
            latest::turn_on(client, topic, layout.partitions)
        })?;
        layout.keeps_latest = true;
    }

    // Until its next refresh, a publisher appends and trims without the indexes.
    let followed = Deadline::after(client.context.settings.topic_refresh);
    let mut upkeep = Upkeep::new(layout.partitions);
    loop {
        let next = Deadline::after(CHECK_INTERVAL);
        run_upkeep(client, &layout, &mut upkeep)?;
        if upkeep.is_done() || followed.remaining().is_zero() {
            break;
        }
        Interrupt::default().pause(next.remaining());
    }
    catch_up(client, &layout)?;

    if was_on {
        let missed = change(client, &layout, IndexChange::AcceptMissed)?;
        if missed > 0 {
            log::warn!(
                "accepted the loss of messages that were not recorded as the latest of their key \
                 (event=admin_change topic={} count={missed})",
                client.topic
            );
        }
    }
    Ok(())
}

/// Turns `keep_latest` off and deletes the indexes, including those that an interrupted call has left.
pub(super) fn turn_off(client: &mut AdminClient<'_>) -> Result<()> {
    let (topic, layout) = (client.topic, client.require_layout()?);
    if layout.keeps_latest {
        let meta = client.keys.topic_meta(topic);
        let write = commands::hset(&meta, (field::VERSION, EntryFormat::Plain.version()));
        let timeout = client.timeout();
        write_despite_oom(
            client.connection,
            meta.as_bytes(),
            &[write.into_cmd()],
            timeout,
        )?;
    } else {
        let keys = index_keys(client, &layout);
        if !client
            .run_all(keys.iter().map(commands::exists))?
            .contains(&true)
        {
            return Ok(());
        }
    }

    // A publisher recreates an index until its next refresh, which can be late.
    Interrupt::default().pause(2 * client.context.settings.topic_refresh);
    let layout = client.require_layout()?;
    if layout.keeps_latest {
        return Err(Error::config(format!(
            "a service has turned keep_latest on again (topic={topic}); remove it from the settings of all services, \
             and try again"
        )));
    }

    let keys = index_keys(client, &layout);
    client.run_all(keys.iter().map(commands::unlink))?;
    log::warn!(
        "the topic no longer keeps the latest message of each key (event=admin_change topic={topic})"
    );
    Ok(())
}
