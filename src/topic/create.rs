//! Creates topics and validates them against the settings.

use std::ops::Range;

use redis::Value;

use super::{limits::RetentionRecord, shrink_check};
use crate::{
    config::TopicSettings,
    error::{Error, Result, ServerErrorKind},
    net::Connection,
    runtime::{Deadline, clock, clock::IsoTimestamp, log},
    scripts::{RAISE_PARTITIONS, with_eval_fallback},
    wire::{
        InstanceId, Keys, topic,
        topic::{PartitionDecision, TopicRecord, check_partitioner, field, resolve_partitions},
    },
};

/// The stream key of each partition of a topic.
pub(crate) type StreamKeys = Vec<Box<[u8]>>;

/// The kind of client that opens a topic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClientRole<'a> {
    /// Routes by key, so its partitioner must match the topic's.
    Publisher,
    /// The named consumer. Accepts any partitioner.
    Consumer(&'a str),
    /// An admin client. Accepts any partitioner.
    Operator,
}

/// Partitions are probed in windows of this size until a window is empty.
const PROBE_WINDOW: u32 = 64;
pub(crate) const MAX_PARTITIONS: u32 = 65_536;

/// A topic's name, key layout and local settings.
#[derive(Clone, Copy)]
pub(crate) struct TopicRef<'a> {
    pub(crate) keys: &'a Keys,
    pub(crate) name: &'a str,
    pub(crate) settings: &'a TopicSettings,
}

impl TopicRef<'_> {
    pub(crate) fn streams(&self, partitions: Range<u32>) -> StreamKeys {
        let co_located = self.settings.co_locate_partitions;
        partitions
            .map(|p| {
                let key = self.keys.stream(self.name, p, co_located);
                key.into_bytes().into()
            })
            .collect()
    }

    fn meta(&self) -> String {
        self.keys.topic_meta(self.name)
    }
}

/// Creates missing topic metadata and streams, and validates them against the settings.
///
/// Safe to call from several processes at once. If partitions exist without metadata, rebuilds it
/// and logs an error.
///
/// # Errors
///
/// Fails if fewer partitions are configured than stored, a publisher's partitioner differs from the
/// stored one, the codec version is unknown, or a Redis request fails.
pub(crate) fn ensure_topic(
    connection: &mut Connection,
    topic: TopicRef<'_>,
    role: ClientRole<'_>,
    deadline: Deadline,
) -> Result<StreamKeys> {
    let TopicRef { name, settings, .. } = topic;
    if !settings.co_locate_partitions && connection.is_in_cluster() {
        return Err(Error::config(format!(
            "Streams:Topics:{name}:CoLocatePartitions: all partitions of a topic must be on \
             one cluster node; set it to true or remove it"
        )));
    }
    let mut record = read(connection, topic, deadline)?;
    if record.partitions.is_none() || record.version.is_none() {
        let wanted = resolve_partitions(name, settings.partitions, &record)?.partitions();
        let mut inferred = match record.partitions {
            Some(_) => None,
            None => infer_partition_count(connection, topic, role, deadline)?,
        };
        if inferred.is_some() && read(connection, topic, deadline)?.partitions.is_some() {
            inferred = None; // Another process created the topic concurrently.
        }
        record = create_metadata(connection, topic, inferred.unwrap_or(wanted), deadline)?;
        if let Some(n) = inferred {
            raise_partitions(connection, topic, n, deadline)?;
            record.partitions = record.partitions.max(inferred);
            log::error!(
                "topic metadata was missing and was rebuilt from the existing partitions \
                 (event=topic_metadata_recreated topic={name} partitions={n} \
                 partitioner={:?}); check for eviction (maxmemory-policy), TTLs or manual \
                 deletion",
                settings.partitioner
            );
        }
    }
    if role == ClientRole::Publisher {
        check_partitioner(name, &settings.partitioner, &record)?;
    }
    let decision = match (settings.partitions, record.partitions) {
        (Some(to), Some(from)) if to < from => {
            let details =
                shrink_check::describe_unread(connection, topic, role, to..from, deadline);
            resolve_partitions(name, Some(to), &record).map_err(|e| {
                let description = format!("{}; {details}", e.message());
                e.with_message(description)
            })?
        }
        _ => resolve_partitions(name, settings.partitions, &record)?,
    };
    let streams = topic.streams(0..decision.partitions());
    create_streams(connection, &streams, deadline)?;
    if let PartitionDecision::Grow { from, to } = decision {
        log::warn!(
            "partition count increased, so keys that change partition may be reordered \
             (event=partitions_increased topic={name} from={from} to={to}); streamlane clients \
             follow within TopicRefreshMs, but RedisEvents services must be restarted"
        );
        raise_partitions(connection, topic, to, deadline)?;
    }
    Ok(streams)
}

/// Repairs metadata that is missing or lists fewer than `seen` partitions. Returns the partition
/// count.
pub(crate) fn restore_metadata(
    connection: &mut Connection,
    topic: TopicRef<'_>,
    seen: u32,
    deadline: Deadline,
) -> Result<u32> {
    let found = read(connection, topic, deadline)?.partitions;
    if let Some(n) = found.filter(|n| *n >= seen) {
        return Ok(n);
    }
    let n = infer_partition_count(connection, topic, ClientRole::Publisher, deadline)?;
    let n = n.map_or(seen, |n| n.max(seen));
    create_metadata(connection, topic, n, deadline)?;
    raise_partitions(connection, topic, n, deadline)?;
    let problem = match found {
        Some(found) => format!("listed only {found} partitions"),
        None => "was missing".to_owned(),
    };
    log::error!(
        "topic metadata {problem} and has been restored (event=topic_metadata_restored topic={} \
         in_use={seen} partitions={n}); check for eviction (maxmemory-policy), TTLs or \
         manual changes",
        topic.name
    );
    Ok(n)
}

fn read(
    connection: &mut Connection,
    topic: TopicRef<'_>,
    deadline: Deadline,
) -> Result<TopicRecord> {
    let mut cmd = redis::cmd("HMGET");
    cmd.arg(topic.meta()).arg(&TopicRecord::FIELDS);
    let values = connection.query_fields(&cmd, TopicRecord::FIELDS.len(), deadline.remaining())?;
    let get = |i: usize| values[i].as_deref();
    Ok(TopicRecord::parse([get(0), get(1), get(2)]))
}

/// Sets missing metadata fields and returns the stored record, which another process may have
/// written first.
fn create_metadata(
    connection: &mut Connection,
    topic: TopicRef<'_>,
    partitions: u32,
    deadline: Deadline,
) -> Result<TopicRecord> {
    let (meta, settings) = (topic.meta(), topic.settings);
    // Write the partitioner first, so that any reader of the partition count also sees it.
    let fields = [
        (field::PARTITIONER, settings.partitioner.clone()),
        (field::PARTITIONS, partitions.to_string()),
        (field::VERSION, topic::VERSION.to_string()),
        (field::CREATED, IsoTimestamp(clock::wall()).to_string()),
    ];
    let limits = RetentionRecord {
        max_len: Some(settings.max_len),
        ..RetentionRecord::configured(settings)
    };
    let cmds: Vec<_> = fields
        .iter()
        .chain(&limits.fields())
        .map(|(field, value)| {
            let mut cmd = redis::cmd("HSETNX");
            cmd.arg(&meta).arg(field).arg(value);
            cmd
        })
        .collect();
    for result in connection.pipeline(&cmds, deadline.remaining())? {
        result?;
    }
    read(connection, topic, deadline)
}

/// Raises the stored partition count to at least `n`.
fn raise_partitions(
    connection: &mut Connection,
    topic: TopicRef<'_>,
    n: u32,
    deadline: Deadline,
) -> Result<()> {
    let (meta, n) = (topic.meta(), n.to_string());
    let raised = with_eval_fallback(|mode| {
        let cmd = RAISE_PARTITIONS.on_key(mode, meta.as_bytes(), &[n.as_bytes()]);
        connection.query::<u8>(&cmd, deadline.remaining())
    });
    match raised {
        // Fall back to `HSET`, as other RedisEvents clients do. If a race lowers the count, the
        // process that saw the larger count restores it.
        Err(e) if e.server_error_kind() == Some(ServerErrorKind::NoPermission) => {
            let mut cmd = redis::cmd("HSET");
            cmd.arg(&meta).arg(field::PARTITIONS).arg(n);
            connection.call(&cmd, deadline.remaining()).map(drop)
        }
        raised => raised.map(drop),
    }
}

/// Infers the partition count from existing streams and the consumer's positions and leases.
/// Returns `None` if there are none.
pub(crate) fn infer_partition_count(
    connection: &mut Connection,
    topic: TopicRef<'_>,
    role: ClientRole<'_>,
    deadline: Deadline,
) -> Result<Option<u32>> {
    let mut found = None;
    for first in (0..MAX_PARTITIONS).step_by(PROBE_WINDOW as usize) {
        let window = topic.streams(first..(first + PROBE_WINDOW).min(MAX_PARTITIONS));
        let exists = exist(connection, &window, deadline)?;
        let Some(highest) = exists.iter().rposition(|exists| *exists) else {
            break;
        };
        found = Some(first + highest as u32 + 1);
    }
    if let ClientRole::Consumer(consumer) = role {
        let hash_keys = [
            topic.keys.positions(topic.name, consumer),
            topic.keys.ownership(topic.name, consumer),
        ];
        for key in hash_keys {
            let mut cmd = redis::cmd("HKEYS");
            cmd.arg(key);
            let fields = match connection.query::<Vec<Vec<u8>>>(&cmd, deadline.remaining()) {
                Ok(fields) => fields,
                // Skip keys that cannot be read.
                Err(e) if e.is_connection_reusable() => continue,
                Err(e) => return Err(e),
            };
            let highest = fields.iter().filter_map(|f| partition(f)).max();
            found = found.max(highest.map(|p| p + 1));
        }
    }
    Ok(found)
}

/// Parses a hash field name as a partition number.
fn partition(field: &[u8]) -> Option<u32> {
    let digits = field.iter().all(u8::is_ascii_digit);
    let p = str::from_utf8(field).ok()?.parse().ok()?;
    (digits && p < MAX_PARTITIONS).then_some(p)
}

fn exist(
    connection: &mut Connection,
    streams: &[Box<[u8]>],
    deadline: Deadline,
) -> Result<Vec<bool>> {
    let cmds: Vec<_> = streams
        .iter()
        .map(|key| {
            let mut cmd = redis::cmd("EXISTS");
            cmd.arg(&**key);
            cmd
        })
        .collect();
    let exists = connection
        .pipeline(&cmds, deadline.remaining())?
        .into_iter();
    exists
        .map(|exists| Ok(matches!(exists?, Value::Int(1))))
        .collect()
}

/// Creates empty streams with `XGROUP CREATE … MKSTREAM` and a temporary group.
fn create_streams(
    connection: &mut Connection,
    streams: &[Box<[u8]>],
    deadline: Deadline,
) -> Result<()> {
    let exists = exist(connection, streams, deadline)?;
    let group = format!("__streamlane-ensure-{}", InstanceId::random());
    let mut cmds = Vec::new();
    for key in streams
        .iter()
        .zip(exists)
        .filter_map(|(key, exists)| (!exists).then_some(key))
    {
        let mut create = redis::cmd("XGROUP");
        create
            .arg("CREATE")
            .arg(&**key)
            .arg(&group)
            .arg("$")
            .arg("MKSTREAM");
        let mut drop_group = redis::cmd("XGROUP");
        drop_group.arg("DESTROY").arg(&**key).arg(&group);
        cmds.extend([create, drop_group]);
    }
    if cmds.is_empty() {
        return Ok(());
    }
    for result in connection.pipeline(&cmds, deadline.remaining())? {
        match result {
            Err(e) if e.server_code() == Some("BUSYGROUP") => {}
            other => drop(other?),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_field_must_be_plain_decimal() {
        for (field, p) in [
            ("0", Some(0)),
            ("12", Some(12)),
            ("65535", Some(65_535)),
            ("65536", None),
            ("99999999999", None),
            ("+1", None),
            (" 1", None),
            ("", None),
            ("i:1b3a45ca", None),
            ("__reset:3", None),
        ] {
            assert_eq!(partition(field.as_bytes()), p, "{field:?}");
        }
    }
}
