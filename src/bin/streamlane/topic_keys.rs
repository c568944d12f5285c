//! Topic metadata lookups.

use std::time::Duration;

use streamlane::{Streams, outbox::Command};

use crate::exit::Result;

/// Returns the partition count, or `None` if the topic does not exist.
pub(crate) fn partitions(streams: &Streams, topic: &str, timeout: Duration) -> Result<Option<u32>> {
    let key = format!("{}m:{{{topic}}}", prefix(streams));
    let command = Command::new("HGET").key(key).arg("partitions");
    let reply = streams.admin().session()?.call(&command, timeout)?;
    let n = reply.int().and_then(|n| u32::try_from(n).ok());
    Ok(n.filter(|n| *n > 0))
}

/// Returns the effective key prefix.
pub(crate) fn prefix(streams: &Streams) -> &str {
    match &*streams.settings().key_prefix {
        blank if blank.trim().is_empty() => "re:",
        prefix => prefix,
    }
}
