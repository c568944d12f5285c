//! The rules that decide whether a server's settings lose acknowledged data. The library and `doctor` share them.

use crate::{
    base::remedy::{ENABLE_AOF, set_and_store},
    net::confirms_without_fsync,
};

/// Whether the ACL permissions of the default user make a server lose data when it loads its AOF.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AofReplay {
    /// The AOF is off, the version is not affected, or the default user can make the writes.
    Safe,
    /// A restart skips the writes of transactions and scripts.
    LosesData,
    /// The version or the permissions could not be read.
    #[default]
    Unknown,
}

/// The input of [`LossRisk::find`].
#[derive(Clone, Copy, Debug)]
pub struct LossFacts<F> {
    /// Returns a field of `INFO`, or the value of the setting `save` or `appendfsync`.
    pub field: F,
    /// The result of the check of the default user.
    pub aof_replay: AofReplay,
    /// Whether the server is on loopback or a Unix socket.
    pub is_local: bool,
    /// Whether a topic on this server has `wait_for_fsync`.
    pub waits_for_fsync: bool,
}

/// A kind of write. Each depends on other settings of the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteKind {
    Messages,
    /// Dedupe markers, idempotency claims and state with a TTL.
    ExpiringKeys,
    /// Messages that `WAITAOF` confirms.
    Synced,
}

/// A way in which a server loses data.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LossRisk {
    /// The server has neither an AOF nor a replica.
    NoCopy,
    /// Like `NoCopy`, for a server on this machine. It is only a warning, so that development needs no set-up.
    NoLocalCopy,
    /// The server has a replica, but neither an AOF nor snapshots. It is only a warning.
    NoPersistence,
    /// The eviction policy can delete any key.
    EvictsAnyKey,
    /// The eviction policy can delete keys with a TTL.
    EvictsExpiringKeys,
    /// See [`AofReplay::LosesData`].
    DeniedReplay,
    /// `WAITAOF` can reply before the fsync.
    EarlyConfirmation,
}

impl LossRisk {
    /// Returns the risks of a server. A fact that is unknown counts as safe, except the policy for `wait_for_fsync`.
    pub fn find<'a>(facts: &LossFacts<impl Fn(&str) -> Option<&'a str>>) -> Vec<Self> {
        let field = &facts.field;

        let is_alone = field("repl_backlog_active").is_some() && !Self::is_replicated(field);
        let persistence = match (field("aof_enabled"), is_alone) {
            (Some("0"), true) if facts.is_local => Some(Self::NoLocalCopy),
            (Some("0"), true) => Some(Self::NoCopy),
            (Some("0"), _) if field("save") == Some("") => Some(Self::NoPersistence),
            _ => None,
        };

        let limit = field("maxmemory").and_then(|bytes| bytes.parse::<u64>().ok());
        let policy = field("maxmemory_policy").filter(|_| limit > Some(0));
        let eviction = policy.and_then(Self::of_eviction_policy);

        let replay = (facts.aof_replay == AofReplay::LosesData).then_some(Self::DeniedReplay);
        let confirms_early = facts.waits_for_fsync
            && confirms_without_fsync(field)
            && field("appendfsync") != Some("always");
        let fsync = confirms_early.then_some(Self::EarlyConfirmation);

        let risks = [persistence, eviction, replay, fsync];
        risks.into_iter().flatten().collect()
    }

    /// Returns whether the fields of `INFO` show a replica, or that the server was one.
    pub fn is_replicated<'a>(field: impl Fn(&str) -> Option<&'a str>) -> bool {
        // Only the backlog remains on a promoted replica, and the proxy of a managed service may report only replicas.
        ["repl_backlog_active", "connected_slaves"]
            .into_iter()
            .any(|name| field(name).is_some_and(|value| value != "0"))
    }

    /// Returns the risk that a `maxmemory-policy` has once `maxmemory` is set, or `None` if it is safe or unknown.
    pub fn of_eviction_policy(policy: &str) -> Option<Self> {
        // Despite its name, Upstash's policy also evicts keys without a TTL.
        if policy.starts_with("allkeys-") || policy == "optimistic-volatile" {
            return Some(Self::EvictsAnyKey);
        }
        policy
            .starts_with("volatile-")
            .then_some(Self::EvictsExpiringKeys)
    }

    pub(crate) fn refuses(self, kind: WriteKind) -> bool {
        match self {
            Self::NoCopy | Self::EvictsAnyKey | Self::DeniedReplay => kind != WriteKind::Synced,
            Self::EvictsExpiringKeys => kind == WriteKind::ExpiringKeys,
            Self::EarlyConfirmation => kind == WriteKind::Synced,
            Self::NoLocalCopy | Self::NoPersistence => false,
        }
    }

    /// Describes the loss and its cause.
    pub fn problem(self) -> &'static str {
        match self {
            Self::NoCopy | Self::NoLocalCopy => {
                "the AOF is disabled and the server has no replica: a crash loses all writes since the last \
                 snapshot, if any"
            }
            Self::NoPersistence => {
                "persistence is disabled: a restart loses all messages, positions and leases"
            }
            Self::EvictsAnyKey => {
                "maxmemory-policy allows the eviction of any key: when memory is low, the server evicts whole \
                 topics and positions"
            }
            Self::EvictsExpiringKeys => {
                "maxmemory-policy is a volatile policy: when memory is low, the server evicts keys with a TTL \
                 (dedupe markers, idempotency claims, keyed state with a ttl, and claim_check_above bodies with a \
                 claim_check_ttl)"
            }
            Self::DeniedReplay => {
                "even a clean restart loses messages and commits: this server version replays its AOF with the ACL \
                 permissions of the default user, which cannot make those writes"
            }
            Self::EarlyConfirmation => {
                "wait_for_fsync can confirm messages that a power failure loses: Valkey and Redis 7.4.0 to 7.4.2 \
                 need appendfsync always, and `CONFIG GET appendfsync` is denied or shows another policy"
            }
        }
    }

    /// Returns a remedy that is safe to follow without the guide.
    pub fn remedy(self) -> String {
        match self {
            Self::NoCopy | Self::NoLocalCopy => format!(
                "{ENABLE_AOF}; where CONFIG is disabled, add a replica, or turn on the AOF in the provider's settings"
            ),
            Self::NoPersistence => ENABLE_AOF.into(),
            Self::EvictsAnyKey | Self::EvictsExpiringKeys => {
                set_and_store("maxmemory-policy noeviction")
            }
            // `ACL SETUSER` would give open anonymous connections all permissions, and the next start would still read
            // the old rules. Sentinel can rewrite the file of a running server.
            Self::DeniedReplay => {
                "give clients, replicas and sentinels their own users; then stop each server, replace the default \
                 user's line in its configuration or ACL file with `user default off ~* &* +@all`, and start it; \
                 with replicas, or if a server has already restarted, first read 'The default user' in the security \
                 guide, or you can lose data"
                    .into()
            }
            Self::EarlyConfirmation => {
                "run `CONFIG SET appendfsync always` on the primary and its replicas, store that in their \
                 configuration, and grant +config|get to this user; where CONFIG is disabled, use Redis 7.4.3 or \
                 later, or turn off wait_for_fsync"
                    .into()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::{LossRisk::*, *};

    /// `text` has fields such as `save=`, and the words `local`, `fsync` and `denied` for the other facts.
    fn find(text: &str) -> Vec<LossRisk> {
        let words = text.split(' ');
        let fields: HashMap<_, _> = words.clone().filter_map(|w| w.split_once('=')).collect();
        let has = |word| words.clone().any(|w| w == word);
        LossRisk::find(&LossFacts {
            field: |name: &str| fields.get(name).copied(),
            aof_replay: if has("denied") {
                AofReplay::LosesData
            } else {
                AofReplay::Unknown
            },
            is_local: has("local"),
            waits_for_fsync: has("fsync"),
        })
    }

    #[test]
    fn finds_only_the_settings_that_lose_data() {
        #[rustfmt::skip]
        let cases: &[(&str, &[LossRisk])] = &[
            ("", &[]),
            ("aof_enabled=0 repl_backlog_active=0 save=60", &[NoCopy]),
            ("aof_enabled=0 repl_backlog_active=0 local", &[NoLocalCopy]),
            ("aof_enabled=0 repl_backlog_active=1 connected_slaves=0", &[]),
            ("aof_enabled=0 repl_backlog_active=0 connected_slaves=1", &[]),
            ("aof_enabled=0 repl_backlog_active=0 connected_slaves=0", &[NoCopy]),
            ("aof_enabled=0 repl_backlog_active=1 save=", &[NoPersistence]),
            ("aof_enabled=1 repl_backlog_active=0 save=", &[]),
            ("aof_enabled=0", &[]),
            ("repl_backlog_active=0", &[]),
            ("maxmemory=1 maxmemory_policy=allkeys-lru local", &[EvictsAnyKey]),
            ("maxmemory=1 maxmemory_policy=optimistic-volatile", &[EvictsAnyKey]),
            ("maxmemory=1 maxmemory_policy=volatile-ttl", &[EvictsExpiringKeys]),
            ("maxmemory=1 maxmemory_policy=noeviction", &[]),
            ("maxmemory=1 maxmemory_policy=novel", &[]),
            ("maxmemory=0 maxmemory_policy=allkeys-lru", &[]),
            ("maxmemory_policy=allkeys-lru", &[]),
            ("denied maxmemory=1 maxmemory_policy=allkeys-lfu", &[EvictsAnyKey, DeniedReplay]),
            ("fsync redis_version=7.2.4 valkey_version=9.1.0 appendfsync=everysec", &[EarlyConfirmation]),
            ("fsync valkey_version=9.1.0", &[EarlyConfirmation]),
            ("fsync valkey_version=9.1.0 appendfsync=always", &[]),
            ("valkey_version=9.1.0 appendfsync=everysec", &[]),
            ("fsync redis_version=7.4.0 appendfsync=no", &[EarlyConfirmation]),
            ("fsync redis_version=7.4.2", &[EarlyConfirmation]),
            ("fsync redis_version=7.4.3", &[]),
            ("fsync redis_version=7.2.4 appendfsync=everysec", &[]),
        ];
        for (facts, expected) in cases {
            assert_eq!(find(facts), *expected, "{facts}");
        }
    }

    #[test]
    fn risk_refuses_only_the_writes_that_it_affects() {
        use WriteKind::*;

        for (risk, expected) in [
            (NoCopy, [true, true, false]),
            (EvictsAnyKey, [true, true, false]),
            (DeniedReplay, [true, true, false]),
            (EvictsExpiringKeys, [false, true, false]),
            (EarlyConfirmation, [false, false, true]),
            (NoLocalCopy, [false; 3]),
            (NoPersistence, [false; 3]),
        ] {
            let refused = [Messages, ExpiringKeys, Synced].map(|kind| risk.refuses(kind));
            assert_eq!(refused, expected, "{risk:?}");
        }
    }
}
