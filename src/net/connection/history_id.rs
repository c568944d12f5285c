//! Identifies the sequence of writes that a server holds.

use xxhash_rust::xxh3::xxh3_64;

use crate::base::random;

/// Equal for two connections only if no failover or restart lies between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HistoryId {
    /// A hash of `master_replid`. It also changes when a primary gets its first replica.
    Known(u64),
    /// `INFO` is unavailable. The value is unique to one connection.
    Unknown(u64),
}

impl HistoryId {
    /// Parses the reply to `INFO replication`.
    pub(crate) fn from_info(info: &str) -> Self {
        match info.lines().find_map(|l| l.strip_prefix("master_replid:")) {
            Some(id) => Self::Known(xxh3_64(id.as_bytes())),
            None => Self::Unknown(u64::from_ne_bytes(random::bytes())),
        }
    }

    /// Returns `true` if both IDs are known and differ.
    pub(crate) fn has_changed_from(self, earlier: Self) -> bool {
        matches!((self, earlier), (Self::Known(a), Self::Known(b)) if a != b)
    }
}
