//! Direct access to the Redis keys of a topic.

use std::time::Duration;

use streamlane::{__private::session_for_key, Streams, state::Command};

use crate::exit::Result;

/// The stored properties of a topic that a publisher must match.
pub(crate) struct RecordedTopic {
    pub(crate) exists: bool,
    pub(crate) partitioner: Option<String>,
    /// Its `co_locate_partitions`, if the metadata or a stream shows it.
    pub(crate) co_located: Option<bool>,
}

/// Reads a topic's properties. Unlike `Admin::describe`, needs only a publisher's permissions.
pub(crate) fn read(streams: &Streams, topic: &str, timeout: Duration) -> Result<RecordedTopic> {
    let prefix = &streams.settings().key_prefix;
    let metadata = format!("{prefix}m:{{{topic}}}");
    let mut session = session_for_key(&streams.admin(), &metadata)?;
    let hget = Command::new("HGET").key(metadata);
    let partitions = session.call(&hget.clone().arg("partitions"), timeout)?;
    let layout = session.call(&hget.clone().arg("coLocated"), timeout)?;
    let name = session.call(&hget.arg("partitioner"), timeout)?;

    // After an error, the publisher checks the layout itself.
    let mut has_stream = |tag: &str| {
        let exists = Command::new("EXISTS").key(format!("{prefix}s:{tag}:0"));
        session
            .call(&exists, timeout)
            .is_ok_and(|n| n.int() == Some(1))
    };
    let co_located = match layout.text() {
        Some(b"true") => Some(true),
        Some(b"false") => Some(false),
        _ if has_stream(&format!("{{{topic}}}")) => Some(true),
        _ => has_stream(topic).then_some(false),
    };

    Ok(RecordedTopic {
        exists: partitions.int() > Some(0),
        partitioner: name.text().map(|n| String::from_utf8_lossy(n).into()),
        co_located,
    })
}
