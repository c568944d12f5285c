//! Direct access to the Redis keys of a topic.

use std::time::Duration;

use streamlane::{Streams, outbox::Command};

use crate::exit::Result;

/// Returns the partition count, or `None` if the topic does not exist.
pub(crate) fn partitions(streams: &Streams, topic: &str, timeout: Duration) -> Result<Option<u32>> {
    let key = format!("{}m:{{{topic}}}", &streams.settings().key_prefix);
    let command = Command::new("HGET").key(key).arg("partitions");
    let reply = streams.admin().session()?.call(&command, timeout)?;
    let n = reply.int().and_then(|n| u32::try_from(n).ok());
    Ok(n.filter(|n| *n > 0))
}

/// Returns the name of the recorded partitioner, if any.
pub(crate) fn partitioner(
    streams: &Streams,
    topic: &str,
    timeout: Duration,
) -> Result<Option<String>> {
    let key = format!("{}m:{{{topic}}}", &streams.settings().key_prefix);
    let command = Command::new("HGET").key(key).arg("partitioner");
    let reply = streams.admin().session()?.call(&command, timeout)?;
    Ok(reply
        .text()
        .map(|name| String::from_utf8_lossy(name).into_owned()))
}

/// Returns whether the topic exists with `CoLocatePartitions: false`.
pub(crate) fn is_spread(streams: &Streams, topic: &str, timeout: Duration) -> Result<bool> {
    let (prefix, mut session) = (&streams.settings().key_prefix, streams.admin().session()?);
    // After an error, the publisher checks the layout itself.
    let mut exists = |key| {
        session
            .call(&Command::new("EXISTS").key(key), timeout)
            .is_ok_and(|n| n.int() == Some(1))
    };
    Ok(!exists(format!("{prefix}s:{{{topic}}}:0")) && exists(format!("{prefix}s:{topic}:0")))
}

/// Deletes a topic that has one ordered consumer, without scanning the keyspace.
pub(crate) fn delete(
    streams: &Streams,
    (topic, consumer): (&str, &str),
    partitions: u32,
    timeout: Duration,
) -> streamlane::Result<()> {
    let prefix = &streams.settings().key_prefix;
    let mut keys: Vec<_> = ["m", "c", "dl", "di"]
        .map(|kind| format!("{prefix}{kind}:{{{topic}}}"))
        .into();
    keys.extend(["p", "o", "e"].map(|kind| format!("{prefix}{kind}:{{{topic}}}:{consumer}")));
    keys.push(format!("{prefix}p:{{{topic}}}:{consumer}:meta"));
    keys.extend((0..partitions).map(|p| format!("{prefix}s:{{{topic}}}:{p}")));
    let unlink = keys.iter().fold(Command::new("UNLINK"), Command::key);
    let unregister = Command::new("ZREM").key(format!("{prefix}topics"));
    let commands = [unlink, unregister.arg(topic)];
    let replies = streams.admin().session()?.call_all(&commands, timeout)?;
    replies.into_iter().try_for_each(|reply| reply.map(drop))
}
