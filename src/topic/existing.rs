//! Topics whose partitions are streams that another application writes (`stream_keys`).

use super::metadata::TopicRef;
use crate::{
    base::{
        Deadline, Escaped,
        clock::{self, IsoTimestamp},
        log,
    },
    error::{Error, Result},
    net::{
        Connection,
        commands::{self, Request, StreamInfo},
        scripts::{IS_STREAM, RECORD_STREAMS},
    },
    wire::{ExistingStreams, KeyKind, Keys, StreamId},
};

/// Reads the recorded streams of a topic. The reply is `None` for an ordinary topic.
pub(crate) fn read_existing(keys: &Keys, topic: &str) -> Request<Option<ExistingStreams>> {
    commands::hmget(keys.topic_meta(topic), ExistingStreams::FIELDS)
        .map(|values| ExistingStreams::parse([0, 1].map(|i| values[i].as_deref())))
}

/// Fails if `stream` is an existing stream whose owner assigns IDs that are not times. Call it before
/// you convert a time to one of the stream's IDs.
pub(crate) fn require_time_ids(keys: &Keys, stream: &[u8], info: &StreamInfo) -> Result<()> {
    let last = info.last;
    if !keys.is_existing(stream) || last == StreamId::MIN || last.checked_timestamp().is_some() {
        return Ok(());
    }
    let message = format!(
        "the stream's IDs, such as {last}, are not Unix times in milliseconds, so dates, ages and \
         replaying to all consumers are not supported"
    );
    Err(Error::config(message).with_key(stream))
}

/// Returns the position from which to read `stream`, given the last ID before a start date.
pub(crate) fn date_position(
    keys: &Keys,
    stream: &[u8],
    info: &StreamInfo,
    before: StreamId,
) -> Result<StreamId> {
    require_time_ids(keys, stream, info)?;
    if !keys.is_existing(stream) || info.last > StreamId::MIN {
        Ok(before)
    } else if before.timestamp() <= clock::wall() {
        Ok(StreamId::MIN) // Every entry will be added after the date, whatever its ID is.
    } else {
        let message = "the start date is in the future, and the IDs of the empty stream may not be \
                       times; start when it has an entry, or use another start point";
        Err(Error::config(message).with_key(stream))
    }
}

/// Fails if `key` is a stream of a topic with another key prefix, whose consumers would be invisible.
fn check_other_prefixes(
    connection: &mut Connection,
    name: &str,
    key: &str,
    deadline: Deadline,
) -> Result<()> {
    let prefixes = key.char_indices().map(|(end, _)| &key[..end]);
    for keys in prefixes.filter_map(|prefix| Keys::with_prefix(prefix).ok()) {
        let kinds = [KeyKind::Stream, KeyKind::SpreadStream, KeyKind::Retries];
        let Some(own) = keys
            .read(key.as_bytes())
            .filter(|k| kinds.contains(&k.kind))
        else {
            continue;
        };

        match commands::exists(keys.topic_meta(own.topic)).run(connection, deadline) {
            Ok(true) => {
                return Err(Error::config(format!(
                    "topics.{name}.stream_keys: {key:?} belongs to streamlane; consume the \
                     topic {:?} with key_prefix {:?} instead",
                    own.topic,
                    keys.prefix()
                )));
            }
            Err(e) if !e.is_connection_reusable() => return Err(e),
            _ => {}
        }
    }

    Ok(())
}

/// Fails if a key holds another type or belongs to streamlane, and logs a warning if it does not exist.
pub(super) fn check_streams(
    connection: &mut Connection,
    topic: TopicRef<'_>,
    deadline: Deadline,
) -> Result<()> {
    let name = topic.name;
    let keys = &topic.settings.stream_keys;
    let types = commands::run_each(connection, keys.iter().map(commands::key_type), deadline)?;
    for (key, found) in keys.iter().zip(types) {
        check_other_prefixes(connection, name, key, deadline)?;
        match found.as_deref() {
            // The lane reports a stream that it cannot read.
            Ok("stream") | Err(_) => {}
            Ok("none") => log::warn!(
                "the stream does not exist and is created empty (event=stream_key_missing topic={name} \
                 key={key:?}); check stream_keys and the database number"
            ),
            Ok(other) => {
                return Err(Error::config(format!(
                    "topics.{name}.stream_keys: {key:?} is a {other}, not a stream; correct the key"
                )));
            }
        }
    }

    Ok(())
}

/// Writes the topic's metadata. Fails if stored positions could refer to other streams.
pub(super) fn record_streams(
    connection: &mut Connection,
    topic: TopicRef<'_>,
    existing: &ExistingStreams,
    deadline: Deadline,
) -> Result<()> {
    let name = topic.name;
    let meta = topic.keys.topic_meta(topic.name);
    let args = (
        &existing.encode()[..],
        IsoTimestamp(clock::wall()).to_string(),
    );
    let conflict: Option<String> =
        RECORD_STREAMS.invoke(connection, &meta, args, deadline.remaining())?;
    let problem = match conflict.as_deref() {
        None => return Ok(()),
        Some("") => "the topic already exists with its own streams;".to_owned(),
        Some(keys) => {
            let keys = Escaped(keys);
            format!("the topic's positions refer to {keys}; begin the list with these keys,")
        }
    };

    let delete = topic
        .keys
        .commands
        .build("topics delete {T} --dry-run", name, "");

    Err(Error::config(format!(
        "topics.{name}.stream_keys: {problem} choose another topic name, or preview `{delete}`"
    )))
}

/// Checks whether an ordinary topic has the name of a stream, which the user may expect to read.
pub(crate) fn has_stream_with_topic_name(topic: TopicRef<'_>) -> Request<bool> {
    commands::script(&IS_STREAM, topic.keys.topic_meta(topic.name), topic.name)
}
