//! Topics whose partitions are streams that another application writes (`stream_keys`).

use super::{client::TopicClient, metadata::TopicRef};
use crate::{
    base::{
        Escaped,
        clock::{self, IsoTimestamp},
        log,
    },
    error::{Error, Result},
    net::{
        commands::{self, Request, StreamInfo},
        scripts::scripts,
    },
    wire::{ExistingStreams, KeyKind, Keys, StreamId, invalid_stream_keys},
};

scripts! {
    RECORD_STREAMS = "record_streams", "allow-oom", [permission];
    IS_STREAM = "is_stream", "no-writes", [];
}

/// Reads the recorded streams of a topic. The reply is `None` for an ordinary topic. Pass it to [`verify_existing`]
/// before you change a stream or read its entries.
pub(crate) fn read_existing(keys: &Keys, topic: &str) -> Request<Option<ExistingStreams>> {
    commands::hmget(keys.topic_meta(topic), ExistingStreams::FIELDS)
        .map(|values| ExistingStreams::parse([0, 1].map(|i| values[i].as_deref())))
}

/// Applies the rules for the `stream_keys` setting to the `recorded` streams, which any client of the topic can write.
/// Logs an error and returns `None` if they break a rule. Otherwise the topic's clients could direct an operator to
/// the streams of others.
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) fn verify_existing(
    client: &mut TopicClient<'_>,
    recorded: Option<ExistingStreams>,
) -> Result<Option<ExistingStreams>> {
    let topic = client.topic;
    let Some(existing) = recorded else {
        return Ok(None);
    };
    let Some(problem) = find_problem(client, &existing.keys)? else {
        return Ok(Some(existing));
    };

    log::error!(
        "ignoring the recorded stream_keys, because {problem} (event=topic_metadata_corrupt topic={topic}); \
         find the client that wrote the field streamKeys of {}, and delete that field",
        client.keys.topic_meta(topic)
    );
    Ok(None)
}

fn find_problem(client: &mut TopicClient<'_>, streams: &[String]) -> Result<Option<&'static str>> {
    if invalid_stream_keys(client.keys, client.topic, streams)
        .next()
        .is_some()
    {
        return Ok(Some("a key is invalid or belongs to streamlane"));
    }

    // The settings of this client may list the streams, so its `keys` do not return the topic's own.
    let plain = Keys::with_prefix(client.keys.prefix())?;
    let own =
        [true, false].map(|co_located| commands::exists(plain.stream(client.topic, 0, co_located)));
    let exist = client.run_each(own)?;
    if exist.iter().any(|exists| matches!(exists, Ok(true))) {
        return Ok(Some("the topic has its own streams"));
    }

    for key in streams {
        if find_owner(client, key)?.is_some() {
            return Ok(Some("a key belongs to a topic with another key_prefix"));
        }
    }
    Ok(None)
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

/// Returns the key prefix and the topic that have the stream `key`. Their consumers are invisible to other prefixes.
fn find_owner<'a>(client: &mut TopicClient<'_>, key: &'a str) -> Result<Option<(Keys, &'a str)>> {
    let prefixes = key.char_indices().map(|(end, _)| &key[..end]);
    for keys in prefixes.filter_map(|prefix| Keys::with_prefix(prefix).ok()) {
        let kinds = [KeyKind::Stream, KeyKind::SpreadStream, KeyKind::Retries];
        let Some(own) = keys
            .read(key.as_bytes())
            .filter(|k| kinds.contains(&k.kind))
        else {
            continue;
        };

        match client.run(&commands::exists(keys.topic_meta(own.topic))) {
            Ok(true) => return Ok(Some((keys, own.topic))),
            Err(e) if !e.is_connection_reusable() => return Err(e),
            _ => {}
        }
    }

    Ok(None)
}

/// Fails if a key holds another type or belongs to streamlane, and logs a warning if it does not exist.
pub(super) fn check_streams(client: &mut TopicClient<'_>, topic: TopicRef<'_>) -> Result<()> {
    let name = topic.name;
    let keys = &topic.settings.stream_keys;
    let types = client.run_each(keys.iter().map(commands::key_type))?;
    for (key, found) in keys.iter().zip(types) {
        if let Some((other, owner)) = find_owner(client, key)? {
            return Err(Error::config(format!(
                "topics.{name}.stream_keys: {key:?} belongs to streamlane; consume the \
                 topic {owner:?} with key_prefix {:?} instead",
                other.prefix()
            )));
        }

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
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    existing: &ExistingStreams,
) -> Result<()> {
    let name = topic.name;
    let meta = topic.keys.topic_meta(topic.name);
    let args = (
        &existing.encode()[..],
        IsoTimestamp(clock::wall()).to_string(),
    );
    let conflict: Option<String> = client.invoke(&RECORD_STREAMS, &meta, args)?;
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
