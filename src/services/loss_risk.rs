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
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct LossFacts<F> {
    /// Returns a field of `INFO`, or the value of the setting `save` or `appendfsync`.
    pub field: F,
    /// The result of the check of the default user.
    pub aof_replay: AofReplay,
    /// Whether a missing AOF is only a warning, so that development needs no set-up.
    pub is_development: bool,
    /// Whether a replication backlog shows that a replica is only absent for a while. A backup also creates one.
    pub trusts_backlog: bool,
    /// Whether a topic on this server has `wait_for_fsync`.
    pub waits_for_fsync: bool,
    /// Whether the server has a replica, and refuses `WAIT`.
    pub refuses_wait: bool,
}

/// A kind of write. Each depends on other settings of the server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum WriteKind {
    /// Messages, and state without a TTL.
    Messages,
    /// Dedupe markers, idempotency claims, and state and external bodies with a TTL. The eviction of locks, barriers
    /// and other short-lived keys loses nothing.
    ExpiringKeys,
    /// The stream of a requester. It has a TTL, but is in constant use.
    Replies,
    /// Writes that wait for the replicas in sync.
    Replicated,
    /// Messages that `WAITAOF` confirms.
    Synced,
}

impl WriteKind {
    pub(super) const ALL: [Self; 5] = [
        Self::Messages,
        Self::ExpiringKeys,
        Self::Replies,
        Self::Replicated,
        Self::Synced,
    ];
}

/// A way in which a server loses data.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LossRisk {
    /// The AOF is off. A replica does not help, because it copies a primary that restarts.
    NoAof,
    /// The server has neither an AOF nor a replica, and denies `CONFIG`. With a replica, it would count as managed.
    NoCopy,
    /// One of the above during development. It is only a warning.
    NoAofInDevelopment,
    /// The eviction policy can delete any key.
    EvictsAnyKey,
    /// The eviction policy can delete keys with a TTL.
    EvictsExpiringKeys,
    /// The eviction policy can delete keys with a TTL however much they are used.
    EvictsBusyKeys,
    /// See [`AofReplay::LosesData`].
    DeniedReplay,
    /// See [`AofReplay::Unknown`]. It is only a warning, because managed servers deny the check.
    UncheckedReplay,
    /// See [`LossFacts::refuses_wait`].
    DeniedWait,
    /// `WAITAOF` can reply before the fsync.
    EarlyConfirmation,
}

impl LossRisk {
    /// Returns the risks of a server. A fact that is unknown counts as safe, except the policy for `wait_for_fsync`.
    pub fn find<'a>(facts: &LossFacts<impl Fn(&str) -> Option<&'a str>>) -> Vec<Self> {
        let field = &facts.field;
        let is_set = |name| field(name).is_some_and(|value| value != "0");

        // The proxy of a managed service may report only replicas, and a promoted replica has none at first.
        let is_replicated = lists_replica(field)
            || is_set("connected_slaves") && field("slave0").is_none()
            || is_set("repl_backlog_active")
                && (facts.trusts_backlog || is_set("total_net_repl_input_bytes"));
        let is_alone = field("repl_backlog_active").is_some() && !is_replicated;
        let persistence = match (field("aof_enabled"), field("save")) {
            (Some("0"), None) if !is_alone => None,
            (Some("0"), _) if facts.is_development => Some(Self::NoAofInDevelopment),
            (Some("0"), Some(_)) => Some(Self::NoAof),
            (Some("0"), None) => Some(Self::NoCopy),
            _ => None,
        };

        let policy = field("maxmemory_policy").filter(|_| is_set("maxmemory"));
        let eviction = policy.and_then(Self::of_eviction_policy);

        let replay = match facts.aof_replay {
            AofReplay::LosesData => Some(Self::DeniedReplay),
            AofReplay::Unknown if is_set("aof_enabled") => Some(Self::UncheckedReplay),
            _ => None,
        };

        let wait = facts.refuses_wait.then_some(Self::DeniedWait);
        let confirms_early = facts.waits_for_fsync
            && confirms_without_fsync(field)
            && field("appendfsync") != Some("always");
        let fsync = confirms_early.then_some(Self::EarlyConfirmation);

        let risks = [persistence, eviction, replay, wait, fsync];
        risks.into_iter().flatten().collect()
    }

    /// Returns the risk that a `maxmemory-policy` has once `maxmemory` is set, or `None` if it is safe or unknown.
    pub fn of_eviction_policy(policy: &str) -> Option<Self> {
        match policy {
            // Despite its name, Upstash's policy also evicts keys without a TTL.
            "optimistic-volatile" => Some(Self::EvictsAnyKey),
            "volatile-ttl" | "volatile-random" => Some(Self::EvictsBusyKeys),
            _ if policy.starts_with("allkeys-") => Some(Self::EvictsAnyKey),
            _ if policy.starts_with("volatile-") => Some(Self::EvictsExpiringKeys),
            _ => None,
        }
    }

    pub(crate) fn refuses(self, kind: WriteKind) -> bool {
        use WriteKind::{ExpiringKeys, Messages, Replicated, Replies, Synced};

        match self {
            Self::NoAof | Self::NoCopy | Self::EvictsAnyKey | Self::DeniedReplay => {
                matches!(kind, Messages | ExpiringKeys)
            }
            Self::EvictsExpiringKeys => kind == ExpiringKeys,
            Self::EvictsBusyKeys => matches!(kind, ExpiringKeys | Replies),
            Self::DeniedWait => kind == Replicated,
            Self::EarlyConfirmation => kind == Synced,
            Self::NoAofInDevelopment | Self::UncheckedReplay => false,
        }
    }

    /// Describes the loss and its cause.
    pub fn problem(self) -> &'static str {
        match self {
            Self::NoAof => {
                "the AOF is disabled: a restart after a crash loses all writes since the last snapshot, if any, on \
                 the server and its replicas"
            }
            Self::NoCopy => {
                "the AOF is disabled and the server has no replica: a crash loses all writes since the last \
                 snapshot, if any"
            }
            Self::NoAofInDevelopment => {
                "the AOF is disabled: a crash loses all writes since the last snapshot, if any; a release build \
                 refuses such a server, except a PrivateServer"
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
            Self::EvictsBusyKeys => {
                "maxmemory-policy is volatile-ttl or volatile-random: when memory is low, the server evicts keys \
                 with a TTL, even those in use (replies to requests, dedupe markers, idempotency claims, keyed \
                 state with a ttl, and claim_check_above bodies with a claim_check_ttl)"
            }
            Self::UncheckedReplay => {
                "cannot check whether a restart loses data: this server version may replay its AOF with the ACL \
                 permissions of the default user, and `ACL DRYRUN` is denied"
            }
            Self::DeniedWait => {
                "the server has a replica, but refuses WAIT: a failover loses acknowledged messages"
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
            Self::NoCopy => format!(
                "{ENABLE_AOF}; where CONFIG is disabled, add a replica, or turn on the AOF in the provider's settings"
            ),
            Self::NoAof | Self::NoAofInDevelopment => ENABLE_AOF.into(),
            Self::EvictsAnyKey | Self::EvictsExpiringKeys | Self::EvictsBusyKeys => {
                set_and_store("maxmemory-policy noeviction")
            }
            Self::UncheckedReplay => "grant +acl|dryrun to this user".into(),
            Self::DeniedWait => {
                "grant +wait to this user; where the server lacks the command, each client of a topic can accept that \
                 loss with wait_for_replicas = 0 in its settings, but Idempotency cannot"
                    .into()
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

/// Returns whether the fields of `INFO` list a replica that could be promoted. Backups and other tools announce port 0.
pub(super) fn lists_replica<'a>(field: impl Fn(&str) -> Option<&'a str>) -> bool {
    let mut replicas = (0..).map_while(|n| field(&format!("slave{n}")));
    replicas.any(|replica| !replica.contains(",port=0,"))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::{LossRisk::*, *};

    /// `text` has fields such as `save=`, and single words for the other facts.
    fn find(text: &str) -> Vec<LossRisk> {
        let words = text.split(' ');
        let fields: HashMap<_, _> = words.clone().filter_map(|w| w.split_once('=')).collect();
        let has = |word| words.clone().any(|w| w == word);
        LossRisk::find(&LossFacts {
            field: |name: &str| fields.get(name).copied(),
            aof_replay: if has("denied") {
                AofReplay::LosesData
            } else if has("unchecked") {
                AofReplay::Unknown
            } else {
                AofReplay::Safe
            },
            is_development: has("development"),
            trusts_backlog: has("trusted"),
            refuses_wait: has("no-wait"),
            waits_for_fsync: has("fsync"),
        })
    }

    #[test]
    fn finds_only_the_settings_that_lose_data() {
        #[rustfmt::skip]
        let cases: &[(&str, &[LossRisk])] = &[
            ("", &[]),
            ("aof_enabled=0 repl_backlog_active=0 save=60", &[NoAof]),
            ("aof_enabled=0 repl_backlog_active=1 connected_slaves=1 save=60", &[NoAof]),
            ("aof_enabled=0 repl_backlog_active=1 save= trusted", &[NoAof]),
            ("aof_enabled=0 repl_backlog_active=0 save= development", &[NoAofInDevelopment]),
            ("aof_enabled=0 repl_backlog_active=0 development", &[NoAofInDevelopment]),
            ("aof_enabled=0 repl_backlog_active=0 connected_slaves=1", &[]),
            ("aof_enabled=0 repl_backlog_active=1 connected_slaves=1 slave0=ip,port=1,", &[]),
            ("aof_enabled=0 repl_backlog_active=1 connected_slaves=1 slave0=ip,port=0,", &[NoCopy]),
            ("aof_enabled=0 repl_backlog_active=0 connected_slaves=0 trusted", &[NoCopy]),
            ("aof_enabled=0 repl_backlog_active=1 connected_slaves=0 total_net_repl_input_bytes=0", &[NoCopy]),
            ("aof_enabled=0 repl_backlog_active=1 connected_slaves=0 total_net_repl_input_bytes=9", &[]),
            ("aof_enabled=0 repl_backlog_active=1 connected_slaves=0 trusted", &[]),
            ("aof_enabled=1 repl_backlog_active=0 save=", &[]),
            ("aof_enabled=0", &[]),
            ("repl_backlog_active=0", &[]),
            ("maxmemory=1 maxmemory_policy=allkeys-lru development", &[EvictsAnyKey]),
            ("maxmemory=1 maxmemory_policy=optimistic-volatile", &[EvictsAnyKey]),
            ("maxmemory=1 maxmemory_policy=volatile-lru", &[EvictsExpiringKeys]),
            ("maxmemory=1 maxmemory_policy=volatile-ttl", &[EvictsBusyKeys]),
            ("unchecked aof_enabled=1", &[UncheckedReplay]),
            ("unchecked", &[]),
            ("no-wait development", &[DeniedWait]),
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

        let cases: [(_, &[_]); _] = [
            (NoAof, &[Messages, ExpiringKeys]),
            (NoCopy, &[Messages, ExpiringKeys]),
            (EvictsAnyKey, &[Messages, ExpiringKeys]),
            (DeniedReplay, &[Messages, ExpiringKeys]),
            (EvictsExpiringKeys, &[ExpiringKeys]),
            (EvictsBusyKeys, &[ExpiringKeys, Replies]),
            (DeniedWait, &[Replicated]),
            (EarlyConfirmation, &[Synced]),
            (NoAofInDevelopment, &[]),
            (UncheckedReplay, &[]),
        ];
        for (risk, expected) in cases {
            let refused = WriteKind::ALL
                .into_iter()
                .filter(|kind| risk.refuses(*kind));
            assert_eq!(refused.collect::<Vec<_>>(), expected, "{risk:?}");
        }
    }
}
