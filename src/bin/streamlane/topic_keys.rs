//! Direct access to the Redis keys of a topic.

use std::time::Duration;

use streamlane::{Streams, state::Command};

use crate::exit::Result;

/// The stored properties of a topic that a publisher must match.
pub(crate) struct RecordedTopic {
    pub(crate) exists: bool,
    pub(crate) partitioner: Option<String>,
    /// Whether it has `co_locate_partitions = false`.
    pub(crate) is_spread: bool,
}

/// Reads a topic's properties. Unlike `Admin::describe`, needs only a publisher's permissions.
pub(crate) fn read(streams: &Streams, topic: &str, timeout: Duration) -> Result<RecordedTopic> {
    let prefix = &streams.settings().key_prefix;
    let mut session = streams.admin().session()?;
    let hget = Command::new("HGET").key(format!("{prefix}m:{{{topic}}}"));
    let partitions = session.call(&hget.clone().arg("partitions"), timeout)?;
    let name = session.call(&hget.arg("partitioner"), timeout)?;

    // After an error, the publisher checks the layout itself.
    let mut has_stream = |tag: &str| {
        let exists = Command::new("EXISTS").key(format!("{prefix}s:{tag}:0"));
        session
            .call(&exists, timeout)
            .is_ok_and(|n| n.int() == Some(1))
    };
    Ok(RecordedTopic {
        exists: partitions.int() > Some(0),
        partitioner: name.text().map(|n| String::from_utf8_lossy(n).into()),
        is_spread: !has_stream(&format!("{{{topic}}}")) && has_stream(topic),
    })
}
