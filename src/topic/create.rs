//! Creates topics and validates them against the settings.
//!
//! The recorded partition count wins. If a setting could change it, one instance could reorder the keys of all, and
//! prevent its own rollback. Only `Admin::grow` and the first use of imported settings require a count.

use super::{
    client::TopicClient,
    existing::{check_streams, record_streams},
    extra_partitions::{count_streams, probe_streams},
    latest,
    limits::{LIFTED, RetentionRecord},
    metadata::{ClientRole, StreamKeys, TopicRef, raise_partitions, read_metadata},
};
use crate::{
    base::{
        clock::{self, IsoTimestamp},
        log,
    },
    config::{EntryFormat, TopicSettings},
    error::{Error, Result},
    net::commands::{self, StreamInfo, Work},
    wire::{
        InstanceId, XXH3, check_new_topic,
        topic::{
            DEFAULT_PARTITIONS, LATEST_VERSION, TopicRecord, check_partitioner, check_version,
            excess_partitions_error, field, layout_error, parse_partition,
        },
    },
};

/// The values of [`field::PARTITIONER_OPEN`]: a consumer created the topic or rebuilt its metadata,
/// so the first publisher records the partitioner.
const OPEN_NEW: &str = "new";
const OPEN_REBUILT: &str = "rebuilt";

/// Creates missing topic metadata and streams, and validates them against the settings.
///
/// Safe to call from several processes at once. If partitions exist without metadata, rebuilds it
/// and logs an error. The `partitions` setting applies only if no count is recorded.
///
/// # Errors
///
/// Fails if fewer partitions are required than stored, a publisher's partitioner differs from the
/// stored one, the layout differs, the format differs or is unknown, or a Redis request fails. Only an operator can replace
/// a stored count that is too large. Also fails if the name is too long for a new topic.
pub(crate) fn ensure_topic(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    role: ClientRole<'_>,
) -> Result<StreamKeys> {
    let TopicRef { name, settings, .. } = topic;
    if let Err(e) = check_new_topic(name)
        && !has_existed(client, topic)?
    {
        return Err(e);
    }

    if let Some(existing) = settings.existing_streams() {
        check_streams(client, topic)?;
        record_streams(client, topic, &existing)?;
        let streams: StreamKeys = existing
            .keys
            .iter()
            .map(|key| key.as_bytes().into())
            .collect();
        create_streams(client, &streams)?;
        return Ok(streams);
    }

    let metadata = read_metadata(topic.keys, name);
    let mut record = client.run(&metadata)?;
    if record.has_excess_partitions && role != ClientRole::Operator {
        return Err(excess_partitions_error(name));
    }

    check_layout_before_write(client, topic, &record)?;
    check_version(name, &record)?;
    if record.partitions.is_none() || record.version.is_none() {
        record = complete_metadata(client, topic, role, record)?;
        check_version(name, &record)?; // Another process may have written it first.
    }

    if role == ClientRole::Publisher {
        if record.partitioner.is_none() {
            let was_open = record_partitioner(client, topic, &record)?;
            if was_open {
                record.partitioner = client.run(&metadata)?.partitioner;
            }
        }
        check_partitioner(name, &settings.partitioner_name, &record)?;
    }

    let to = resolve_partitions(topic, &record)?;
    check_format(topic, &record)?;
    let streams = topic.streams(0..to);
    match create_streams(client, &streams) {
        // The other partitions must stay usable. The first write creates a missing stream.
        Err(e) if e.is_node_failure() && role != ClientRole::Operator => {}
        created => created?,
    }

    if let Some(from) = record.partitions.filter(|from| *from < to) {
        log::warn!(
            "partition count increased, so keys that change partition may be reordered \
             (event=partitions_increased topic={name} from={from} to={to}); streamlane clients \
             follow within 5 s, but RedisEvents services must be restarted"
        );
        if record.keeps_latest() {
            latest::grow_indexes(client, topic, from, to)?;
        }
        raise_partitions(client, topic, to)?;
    }
    if settings.keep_latest && !record.keeps_latest() && role != ClientRole::Operator {
        latest::turn_on(client, topic, to)?;
    }

    Ok(streams)
}

/// Returns whether this process has used the topic, or Redis has its metadata or its first stream.
fn has_existed(client: &mut TopicClient<'_>, topic: TopicRef<'_>) -> Result<bool> {
    let mut exists = |key: String| client.run(&commands::exists(key));
    Ok(topic.known.partitions.is_some()
        || exists(topic.keys.topic_meta(topic.name))?
        || !topic.settings.has_existing_streams() && exists(topic.stream(0))?)
}

/// Returns the partition count to use. The recorded count wins, unless another is required.
fn resolve_partitions(topic: TopicRef<'_>, record: &TopicRecord) -> Result<u32> {
    match (topic.required_partitions, record.partitions) {
        (Some(required), Some(recorded)) if required < recorded => Err(Error::config(format!(
            "topic {:?} has {recorded} partitions and is set to {required}, but partitions cannot be \
             removed; set {recorded}",
            topic.name
        ))),
        (Some(count), _) | (None, Some(count)) => Ok(count),
        (None, None) => Ok(initial_partitions(topic).unwrap_or(DEFAULT_PARTITIONS)),
    }
}

/// Returns the count for a topic that has none. A topic that Redis has lost gets its previous count.
fn initial_partitions(topic: TopicRef<'_>) -> Option<u32> {
    topic.known.partitions.or(topic.settings.partitions)
}

/// Writes the fields that `record` lacks, for a new topic or one that has lost its metadata. Returns the stored record.
fn complete_metadata(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    role: ClientRole<'_>,
    mut record: TopicRecord,
) -> Result<TopicRecord> {
    let TopicRef { name, settings, .. } = topic;
    let metadata = read_metadata(topic.keys, name);
    let wanted = resolve_partitions(topic, &record)?;
    let mut inferred = match record.partitions {
        Some(_) => None,
        None => infer_partition_count(client, topic, role)?
            .map(|n| n.max(initial_partitions(topic).unwrap_or(0))),
    };
    if inferred.is_some() && client.run(&metadata)?.partitions.is_some() {
        inferred = None; // Another process created the topic concurrently.
    }

    let MetadataPlan { limits, open } = plan_metadata(topic, role, &record, inferred.is_some());
    let partitions = inferred.unwrap_or(wanted);
    let existing = inferred.or(record.partitions);
    let format = infer_format(client, topic, existing)?;
    let version = infer_version(client, topic, format, existing)?;
    record = create_metadata(client, topic, partitions, version, limits, open)?;

    // `create_metadata` does not replace an invalid count.
    if let Some(n) = inferred.or(record.partitions.is_none().then_some(wanted)) {
        raise_partitions(client, topic, n)?;
        record.partitions = record.partitions.max(Some(n));
    }

    if let Some(n) = inferred {
        log::error!(
            "topic metadata was missing and was rebuilt from the existing partitions \
                 (event=topic_metadata_restored topic={name} partitions={n} \
                 partitioner={:?}); check for eviction (maxmemory-policy), TTLs or manual \
                 deletion",
            settings.partitioner_name
        );
    }

    Ok(record)
}

/// The choices to record where a topic's metadata has none.
struct MetadataPlan {
    limits: RetentionRecord,
    /// The value of [`field::PARTITIONER_OPEN`].
    open: Option<&'static str>,
}

/// Decides how to complete the `stored` metadata, without I/O.
fn plan_metadata(
    topic: TopicRef<'_>,
    role: ClientRole<'_>,
    stored: &TopicRecord,
    has_partitions: bool,
) -> MetadataPlan {
    let configured = RetentionRecord::configured(topic.settings);
    if stored.partitions.is_some() {
        // Another client created the topic. It gets no age limit, and stays `drop_oldest` unless configured otherwise.
        let limits = RetentionRecord {
            seconds: None,
            ..configured
        };
        return MetadataPlan { limits, open: None };
    }

    let mut limits = topic.known.limits.unwrap_or(configured).for_new_topic();
    if topic.known.has_events {
        // Otherwise another process could trim to the default length before this one raises it.
        limits = limits.for_events();
    }
    if limits.max_len.is_none() && !has_partitions {
        // Nobody has said how large the messages are. A topic that has lost its metadata may have had a `max_len`.
        limits.max_history_bytes = Some(TopicSettings::DEFAULT_MAX_HISTORY_BYTES);
    }

    let open = match role {
        ClientRole::Consumer(_) if has_partitions => Some(OPEN_REBUILT),
        ClientRole::Consumer(_) => Some(OPEN_NEW),
        ClientRole::Publisher | ClientRole::Operator => None,
    };
    MetadataPlan { limits, open }
}

/// Like [`ensure_topic`], but writes nothing. Returns the number of partitions to read, and whether the topic has
/// metadata. Without it, the number is that of a new topic.
pub(crate) fn inspect_topic(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
) -> Result<(u32, bool)> {
    let TopicRef {
        keys,
        name,
        settings,
        ..
    } = topic;
    if settings.has_existing_streams() {
        return Ok((settings.stream_keys.len() as u32, true));
    }

    let record = client.run(&read_metadata(keys, name))?;
    if record.has_excess_partitions {
        return Err(excess_partitions_error(name));
    }

    check_format(topic, &record)?;
    check_layout(client, topic, &record)?;
    check_version(name, &record)?;

    let recorded = record.partitions.or(settings.partitions);
    let recorded = recorded.unwrap_or(DEFAULT_PARTITIONS);
    let count = count_streams(client, |p| topic.stream(p), recorded)?;
    Ok((count, record.partitions.is_some()))
}

/// Repairs metadata that is missing or lists fewer than `seen` partitions. Returns the partition
/// count. With `has_consumer`, the default partitioner is not assumed to be that of the publishers.
pub(crate) fn restore_metadata(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    seen: u32,
    has_consumer: bool,
) -> Result<u32> {
    let record = client.run(&read_metadata(topic.keys, topic.name))?;
    let found = record.partitions;
    if let Some(n) = found.filter(|n| *n >= seen) {
        return Ok(n);
    }

    let n = if let Some(existing) = topic.settings.existing_streams() {
        record_streams(client, topic, &existing)?;
        seen
    } else {
        check_layout_before_write(client, topic, &record)?;

        let n = infer_partition_count(client, topic, ClientRole::Publisher)?;
        let n = n.map_or(seen, |n| n.max(seen));
        let open = (has_consumer && record == TopicRecord::default()).then_some(OPEN_REBUILT);
        let limits = topic.known.limits.unwrap_or(RetentionRecord {
            seconds: None,
            ..RetentionRecord::configured(topic.settings).for_new_topic()
        });
        let version = infer_version(client, topic, topic.format, Some(n))?;
        create_metadata(client, topic, n, version, limits, open)?;
        raise_partitions(client, topic, n)?;
        n
    };

    let problem = match found {
        Some(found) => format!("listed only {found} partitions"),
        None if record.has_excess_partitions => "listed too many partitions".to_owned(),
        None => "was missing".to_owned(),
    };
    log::error!(
        "topic metadata {problem} and has been restored (event=topic_metadata_restored topic={} \
         in_use={seen} partitions={n}); check for a restart, eviction (maxmemory-policy), TTLs or \
         manual changes",
        topic.name
    );
    Ok(n)
}

/// Sets missing metadata fields and returns the stored record, which another process may have
/// written first. With `open`, the default partitioner is not recorded, because publishers may use another.
fn create_metadata(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    partitions: u32,
    version: i64,
    mut limits: RetentionRecord,
    open: Option<&str>,
) -> Result<TopicRecord> {
    let meta = topic.keys.topic_meta(topic.name);
    let settings = topic.settings;

    // Write the limits, partitioner, layout and format first, so that any reader of the partition count also sees them.
    let fields = [
        match open.filter(|_| settings.partitioner_name == XXH3) {
            Some(open) => (field::PARTITIONER_OPEN, open.to_owned()),
            None => (field::PARTITIONER, settings.partitioner_name.clone()),
        },
        (field::CO_LOCATED, settings.co_locate_partitions.to_string()),
        (field::VERSION, version.to_string()),
        (field::PARTITIONS, partitions.to_string()),
        (field::CREATED, IsoTimestamp(clock::wall()).to_string()),
    ];

    limits.max_len = limits.max_len.or(settings.max_len);
    if limits.max_len.is_none() && limits.max_history_bytes.is_none() {
        // A length without a size limit counts as chosen. That must hold for another client's, but not for the default.
        let stored = RetentionRecord::read(client, &meta)?;
        limits.max_history_bytes = stored.max_history_bytes.is_none().then_some(LIFTED);
    }
    limits.max_len.get_or_insert(TopicSettings::DEFAULT_MAX_LEN);

    let fields = limits.fields().into_iter().chain(fields);
    let requests = fields.map(|pair| commands::hsetnx(&meta, pair));
    client.run_all(requests)?;

    let record = client.run(&read_metadata(topic.keys, topic.name))?;
    check_recorded_layout(topic, &record)?;
    Ok(record)
}

/// Returns the format for metadata that has none: that of the entries in the existing `partitions`, or else that of
/// `topic`.
fn infer_format(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    partitions: Option<u32>,
) -> Result<EntryFormat> {
    for key in topic.streams(0..partitions.unwrap_or(0)) {
        match StreamInfo::without_bodies(client.connection, &key, client.deadline().io_timeout()) {
            Ok(info) if info.is_packed && topic.format.is_packed() => break,
            Ok(info) if info.is_packed => return Ok(EntryFormat::Packed),
            Ok(info) if info.first.is_some() => return Ok(EntryFormat::Plain),
            Err(e) if !e.is_permanent_rejection() && !e.is_node_failure() => return Err(e),
            _ => {}
        }
    }
    Ok(topic.format)
}

/// Returns the version for metadata that has none. The `keep_latest` setting counts only without existing `partitions`,
/// because their messages need [`latest::turn_on`].
fn infer_version(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    format: EntryFormat,
    partitions: Option<u32>,
) -> Result<i64> {
    let keeps_latest = match partitions {
        _ if format.is_packed() => false,
        _ if topic.known.keeps_latest => true,
        Some(n) => latest::has_indexes(client, topic, n)?,
        None => topic.settings.keep_latest,
    };
    Ok(if keeps_latest {
        LATEST_VERSION
    } else {
        format.version()
    })
}

/// Fails if the recorded format differs from the configured one, or does not support `keep_latest`.
fn check_format(topic: TopicRef<'_>, record: &TopicRecord) -> Result<()> {
    if let Some(format) = EntryFormat::recorded(record).filter(|_| topic.settings.keep_latest) {
        format.require_plain(topic.name, "keep_latest")?;
    }
    match topic.settings.format.zip(EntryFormat::recorded(record)) {
        Some((configured, recorded)) if configured != recorded => Err(Error::config(format!(
            "topics.{}.format: the topic was created with the format {recorded}, not {configured}; remove the \
             setting, or use a new topic",
            topic.name
        ))),
        _ => Ok(()),
    }
}

/// Records a publisher's partitioner if the topic's creator left it open. Returns whether it was left open.
fn record_partitioner(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    record: &TopicRecord,
) -> Result<bool> {
    let meta = topic.keys.topic_meta(topic.name);
    let name = &topic.settings.partitioner_name;
    let open: Option<Vec<u8>> = client.run(&commands::hget(&meta, field::PARTITIONER_OPEN))?;
    let Some(open) = open else {
        return Ok(false);
    };

    if open == OPEN_NEW.as_bytes() && name != XXH3 {
        // RedisEvents publishers use XXH3 without recording it.
        let streams = topic.streams(0..record.partitions.unwrap_or(0));
        let requests = streams.iter().map(|key| commands::xlen(&**key));
        let lengths = client.run_all(requests)?;
        if lengths.iter().any(|n| *n > 0) {
            return Ok(true);
        }
    }

    client.run(&commands::hsetnx(&meta, (field::PARTITIONER, name)))?;
    Ok(true)
}

/// Infers the partition count from existing streams and the consumer's positions and leases.
/// Returns `None` if there are none.
pub(crate) fn infer_partition_count(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    role: ClientRole<'_>,
) -> Result<Option<u32>> {
    let key = |p| topic.stream(p);
    let mut found = Some(probe_streams(client, key, 0)?).filter(|n| *n > 0);
    if let ClientRole::Consumer(consumer) = role {
        let hash_keys = [
            topic.keys.positions(topic.name, consumer),
            topic.keys.ownership(topic.name, consumer),
        ];
        for key in hash_keys {
            let fields = match client.run(&commands::hkeys(key)) {
                Ok(fields) => fields,
                // Skip keys that cannot be read.
                Err(e) if e.is_connection_reusable() => continue,
                Err(e) => return Err(e),
            };
            let highest = fields.iter().filter_map(|f| parse_partition(f)).max();
            found = found.max(highest.map(|p| p + 1));
        }
    }

    Ok(found)
}

/// Fails if the configured layout differs from the recorded one.
fn check_recorded_layout(topic: TopicRef<'_>, record: &TopicRecord) -> Result<()> {
    let configured = topic.settings.co_locate_partitions;
    if record.co_located == Some(!configured) {
        return Err(layout_error(topic.name, configured));
    }
    Ok(())
}

/// Like [`check_layout`], but a new co-located topic on a cluster does not depend on the node of the other layout.
fn check_layout_before_write(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    record: &TopicRecord,
) -> Result<()> {
    let is_new = record.partitions.is_none();
    if is_new && topic.settings.co_locate_partitions && client.connection.is_in_cluster() {
        return check_recorded_layout(topic, record);
    }
    check_layout(client, topic, record)
}

/// Fails if the topic has the other `co_locate_partitions` value, or no hash tags. Publishers and consumers would
/// otherwise use different streams. Probes the keys of partition 0 unless the layout is recorded.
fn check_layout(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    record: &TopicRecord,
) -> Result<()> {
    if record.co_located.is_some() {
        return check_recorded_layout(topic, record);
    }

    let name = topic.name;
    let configured = topic.settings.co_locate_partitions;
    let stream = |co_located| topic.keys.stream(name, 0, co_located);
    let mut exists = |key| match client.run(&commands::exists(key)) {
        Err(e) if e.is_node_failure() && !configured => Ok(false),
        // The ACL may cover only one layout.
        Err(e) if e.is_permanent_rejection() => Ok(false),
        exists => exists,
    };
    let is_found = exists(stream(configured))?;
    let is_mismatch = !is_found && exists(stream(!configured))?;

    // Without hash tags, RedisEvents uses the stream keys of a spread topic, but another metadata key.
    let has_spread_keys = if configured { is_mismatch } else { is_found };
    let may_be_untagged = has_spread_keys && record.partitions.is_none();
    if may_be_untagged && exists(topic.keys.untagged_topic_meta(name))? {
        return Err(Error::config(format!(
            "topic {name} was created by RedisEvents with hash tags turned off, which streamlane does not \
             support; use a topic that has them"
        )));
    }
    if !is_mismatch {
        return Ok(());
    }

    Err(layout_error(name, configured))
}

/// Creates empty streams with `XGROUP CREATE … MKSTREAM` and a temporary group.
fn create_streams(client: &mut TopicClient<'_>, streams: &[Box<[u8]>]) -> Result<()> {
    let probes = streams.iter().map(|key| commands::exists(&**key));
    let exists = client.run_all(probes)?;

    let Some(first_missing) = exists.iter().position(|exists| !exists) else {
        return Ok(());
    };

    // This has no effect, but fails before a group is created that the user may not destroy.
    let group = format!("__streamlane-ensure-{}", InstanceId::random());
    let check = commands::xgroup_destroy(&streams[first_missing], &group);
    client.run(&check.allow_missing())?;

    let mut requests = Vec::new();
    for (key, _) in streams.iter().zip(exists).filter(|(_, exists)| !exists) {
        requests.push(commands::xgroup_create(key, &group, "$").with_work(Work::COMMAND.times(2)));
        // A group that a failure between two round trips left behind would stop all trimming.
        requests.push(commands::xgroup_destroy(key, &group).with_work(Work::NONE));
    }

    for result in client.run_each(requests)? {
        match result {
            Err(e) if e.server_code() == Some("BUSYGROUP") => {}
            other => other?,
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        config::WhenFull::{DropOldest, Reject},
        wire::Keys,
    };

    #[test]
    fn partitions_setting_applies_only_to_a_new_topic() {
        // Columns: the setting, the last known count, the recorded one and the required one; the result.
        let rows = [
            (None, None, None, None, Some(2)),
            (Some(8), None, None, None, Some(8)),
            (Some(8), Some(5), None, None, Some(5)),
            (Some(4), Some(5), None, None, Some(5)),
            (Some(8), None, Some(5), None, Some(5)),
            (Some(4), Some(4), Some(5), None, Some(5)),
            (None, None, Some(5), Some(8), Some(8)),
            (None, None, Some(5), Some(4), None),
        ];
        let keys = Keys::default();
        for (row, (setting, known, partitions, required, expected)) in rows.into_iter().enumerate()
        {
            let settings = TopicSettings {
                partitions: setting,
                ..TopicSettings::default()
            };
            let mut topic = TopicRef::new(&keys, "t", &settings);
            topic.known.partitions = known;
            topic.required_partitions = required;
            let record = TopicRecord {
                partitions,
                ..TopicRecord::default()
            };

            assert_eq!(
                resolve_partitions(topic, &record).ok(),
                expected,
                "row {row}"
            );
        }
    }

    /// `max_len` is the exception, which the next test covers.
    #[test]
    fn writing_a_default_changes_nothing_for_a_new_topic() {
        let keys = Keys::default();
        let effective = |settings: &TopicSettings| {
            let topic = TopicRef::new(&keys, "t", settings);
            let stored = TopicRecord::default();
            let plan = plan_metadata(topic, ClientRole::Publisher, &stored, false);
            let partitions = resolve_partitions(topic, &stored).unwrap();
            (plan.limits.limits(), partitions, topic.format)
        };

        let unset = TopicSettings::default;
        for explicit in [
            unset().partitions(2),
            unset().format(EntryFormat::Plain),
            unset().when_full(Reject),
            unset().max_backlog(1_000_000),
            unset().max_backlog_bytes(256 << 20),
            unset().trim(crate::config::Trim::Approx),
            unset().clamp_release_threshold(0.8),
        ] {
            assert_eq!(effective(&explicit), effective(&unset()), "{explicit:?}");
        }
    }

    #[test]
    fn only_a_new_topic_without_max_len_gets_a_size_limit() {
        // Columns: the setting, the stored partition count, whether streams exist; the size limit.
        let rows = [
            (None, None, false, Some(64 << 20)),
            (Some(10_000), None, false, None),
            (None, Some(2), false, None),
            (None, None, true, None),
        ];
        let keys = Keys::default();
        for (row, (max_len, partitions, has_partitions, expected)) in rows.into_iter().enumerate() {
            let settings = TopicSettings {
                max_len,
                ..TopicSettings::default()
            };
            let topic = TopicRef::new(&keys, "t", &settings);
            let stored = TopicRecord {
                partitions,
                ..TopicRecord::default()
            };

            let plan = plan_metadata(topic, ClientRole::Publisher, &stored, has_partitions);
            assert_eq!(
                plan.limits.limits().max_history_bytes,
                expected,
                "row {row}"
            );
        }
    }

    #[test]
    fn topic_drops_messages_only_by_choice_or_if_another_client_created_it() {
        // Columns: the stored partition count, the setting, the last known choice; the planned choice and age limit.
        let rows = [
            (None, None, None, Some(Reject), Some(60)),
            (None, Some(DropOldest), None, Some(DropOldest), Some(60)),
            (None, Some(DropOldest), Some(Reject), Some(Reject), None),
            (None, None, Some(DropOldest), Some(DropOldest), None),
            (Some(2), None, None, None, None),
            (Some(2), Some(Reject), None, Some(Reject), None),
        ];
        let keys = Keys::default();
        for (row, (partitions, setting, known, choice, seconds)) in rows.into_iter().enumerate() {
            let mut settings = TopicSettings::default().retention(Duration::from_mins(1));
            settings.when_full = setting;
            let mut topic = TopicRef::new(&keys, "t", &settings);
            topic.known.limits = known.map(|choice| RetentionRecord {
                when_full: Some(choice),
                ..RetentionRecord::default()
            });
            let stored = TopicRecord {
                partitions,
                ..TopicRecord::default()
            };

            let limits = plan_metadata(topic, ClientRole::Publisher, &stored, false).limits;
            assert_eq!(
                (limits.when_full, limits.seconds),
                (choice, seconds),
                "row {row}"
            );
        }
    }
}
