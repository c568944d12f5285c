//! Identifies the sequence of writes that a server holds, and its process.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{base::random, net::Info};

/// Equal for two connections only if no failover or restart lies between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HistoryId {
    /// A hash of the fields of `INFO` that identify the history.
    Known(u64),
    /// `INFO` is unavailable. The value is unique to one connection.
    Unknown(u64),
}

impl HistoryId {
    /// Parses the `server`, `stats` and `replication` sections of `INFO`.
    pub(crate) fn from_info(info: &str) -> Self {
        let info = Info(info);
        let Some(replication_id) = Self::of_replication(info) else {
            return Self::Unknown(u64::from_ne_bytes(random::bytes()));
        };

        Self::after_role_change(info)
            .or_else(|| Self::of_process(info))
            .unwrap_or(replication_id)
    }

    /// Returns the ID of a replica, or of a primary that remembers an earlier replication ID. Needs only the
    /// `replication` section.
    pub(crate) fn after_role_change(info: Info<&str>) -> Option<Self> {
        let is_replica = info.field("role") == Some("slave");
        let has_earlier_id = info.field("second_repl_offset") != Some("-1");
        Self::of_replication(info).filter(|_| is_replica || has_earlier_id)
    }

    /// Identifies a primary whose data changes only by its own writes. Its replication ID is unsuitable, because a
    /// first replica, a backup and an expired backlog all replace it.
    fn of_process(info: Info<&str>) -> Option<Self> {
        // A cluster's primary also receives replicated data when it imports a slot.
        if info.is_in_cluster() {
            return None;
        }

        let run_id = info.field("run_id")?;
        // This grows only while the server is a replica, and outlasts the earlier replication ID.
        let replicated_bytes = info.number("total_net_repl_input_bytes")?;
        let hash = xxh3_64_with_seed(run_id.as_bytes(), replicated_bytes);
        Some(Self::Known(hash))
    }

    fn of_replication(info: Info<&str>) -> Option<Self> {
        let id = info.field("master_replid")?;
        Some(Self::Known(xxh3_64(id.as_bytes())))
    }

    /// Returns `true` if both IDs are known and differ.
    pub(crate) fn has_changed_from(self, earlier: Self) -> bool {
        matches!((self, earlier), (Self::Known(a), Self::Known(b)) if a != b)
    }
}

/// Identifies a server process. Unlike a history ID, that of a connection is never outdated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RunId(u64);

impl RunId {
    pub(in crate::net) fn from_info(info: &str) -> Option<Self> {
        Info(info)
            .field("run_id")
            .map(|id| Self(xxh3_64(id.as_bytes())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRIMARY: &str = "run_id:a\r\ntotal_net_repl_input_bytes:0\r\nrole:master\r\n\
                           master_replid:x\r\nsecond_repl_offset:-1\r\n";

    #[test]
    fn changes_only_if_the_data_can_have_been_replaced() {
        let earlier = HistoryId::from_info(PRIMARY);
        for (event, fields, has_changed) in [
            ("a backup", "", false),
            ("a restart", "run_id:b", true),
            ("a demotion", "role:slave", true),
            ("a promotion", "second_repl_offset:9", true),
            ("an old promotion", "total_net_repl_input_bytes:9", true),
        ] {
            // The first occurrence of a field counts.
            let later = HistoryId::from_info(&format!("master_replid:y\r\n{fields}\r\n{PRIMARY}"));
            assert_eq!(later.has_changed_from(earlier), has_changed, "{event}");
        }
    }

    #[test]
    fn importing_a_slot_does_not_change_the_id() {
        for mode in ["redis_mode:cluster", "server_mode:cluster"] {
            let before = format!("{mode}\r\n{PRIMARY}");
            let after = format!("total_net_repl_input_bytes:9\r\n{before}");
            assert_eq!(HistoryId::from_info(&after), HistoryId::from_info(&before));
        }
    }

    #[test]
    fn process_id_is_not_trusted_without_a_replication_id() {
        let info = PRIMARY.replace("master_replid:x", "");
        assert!(matches!(HistoryId::from_info(&info), HistoryId::Unknown(_)));
    }
}
