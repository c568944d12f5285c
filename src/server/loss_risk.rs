//! The rules that decide whether a server loses acknowledged data. Writers and `doctor` share them.

use super::{
    facts::{Fact, ServerFacts},
    write_kind::WriteKind,
};
use crate::{
    base::remedy::{ENABLE_AOF, set_and_store},
    net::Replicas,
};

/// The way out for a user who cannot grant a command. It keeps the other checks.
const IF_MANAGED: &str =
    "if a managed service denies that to every user, add managed=true to the URL";

/// What a client assumes in addition to the facts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Assumptions {
    /// Whether the URL has `managed=true`.
    pub(crate) is_managed: bool,
    /// Whether a missing AOF is only a warning, so that development needs no set-up.
    pub(crate) is_development: bool,
    /// Whether a replication backlog shows that a replica is only absent for a while. A backup also creates one.
    pub(crate) trusts_backlog: bool,
}

/// A way in which a server loses data, or may do so unnoticed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LossRisk {
    /// The user may not run `INFO`, which every check needs.
    DeniedInfo,
    /// `INFO` lacks the AOF or the eviction policy, and the user may not run `CONFIG GET`.
    DeniedConfig,
    /// The AOF is off. A replica does not help, because it copies a primary that restarts.
    NoAof,
    /// The AOF is off on a replicated server. The user may not run `CONFIG GET`, which a managed server would lack.
    NoAofUnlessManaged,
    /// The server has neither an AOF nor a replica, and hides its settings. With a replica, it could be managed.
    NoCopy,
    /// The AOF is off, and the replicas are hidden. A proxy can list one that does not exist.
    UnprovenCopy,
    /// Any missing AOF during development. It is only a warning.
    NoAofInDevelopment,
    /// The eviction policy can delete any key.
    EvictsAnyKey,
    /// The eviction policy can delete keys with a TTL.
    EvictsExpiringKeys,
    /// The eviction policy can delete keys with a TTL however much they are used.
    EvictsBusyKeys,
    /// A restart skips the writes of transactions and scripts, because the default user cannot make them.
    LossyReplay,
    /// The user may not run the check for [`Self::LossyReplay`].
    DeniedReplayCheck,
    /// No user can run that check. It is only a warning.
    UncheckedReplay,
    /// The server may have a replica, and refuses `WAIT`.
    DeniedWait,
    /// See [`Replicas::Hidden`].
    HiddenReplicas,
    /// `WAITAOF` can reply before the fsync.
    EarlyConfirmation,
}

impl LossRisk {
    /// Returns the risks of a server, for all kinds of writes.
    ///
    /// A fact that the user could read with another permission never counts as safe. One that no user can read does,
    /// except for the replicas and the policy for `wait_for_fsync`.
    pub(crate) fn find(facts: &ServerFacts, assumed: Assumptions) -> Vec<Self> {
        let confirms_early =
            facts.confirms_without_fsync() && facts.setting("appendfsync") != Some("always");
        let fsync = confirms_early.then_some(Self::EarlyConfirmation);
        if facts.info == Fact::Denied && !assumed.is_managed {
            return [Self::DeniedInfo].into_iter().chain(fsync).collect();
        }

        // Only a proxy replies to `INFO` without the replicas.
        let replicas = facts.replicas();
        let is_managed =
            assumed.is_managed || facts.info.known().is_some() && replicas == Replicas::Hidden;

        let is_config_needed = facts.has_aof().is_none() && facts.is_denied("appendonly")
            || facts.eviction_policy().is_none() && facts.is_denied("maxmemory-policy");
        let config = (is_config_needed && !is_managed).then_some(Self::DeniedConfig);

        let persistence = Self::of_missing_aof(facts, &replicas, is_managed, assumed);
        let persistence = if assumed.is_development {
            persistence.and(Some(Self::NoAofInDevelopment))
        } else {
            persistence
        };

        let policy = facts
            .eviction_policy()
            .filter(|_| facts.may_have_memory_limit());
        let eviction = policy.and_then(Self::of_eviction_policy);

        let replay = match facts.replays_aof {
            Fact::Known(true) => None,
            Fact::Known(false) => Some(Self::LossyReplay),
            Fact::Denied if !is_managed => Some(Self::DeniedReplayCheck),
            _ => (facts.has_aof() == Some(true)).then_some(Self::UncheckedReplay),
        };

        let failover = match facts.wait {
            Some(Fact::Denied | Fact::Unknown) => Some(Self::DeniedWait),
            _ => (replicas == Replicas::Hidden).then_some(Self::HiddenReplicas),
        };

        let risks = [config, failover, persistence, eviction, replay, fsync];
        risks.into_iter().flatten().collect()
    }

    /// Without the AOF, a server is safe only if it has a replica, and a provider fails over before any restart.
    fn of_missing_aof(
        facts: &ServerFacts,
        replicas: &Replicas,
        is_managed: bool,
        assumed: Assumptions,
    ) -> Option<Self> {
        if facts.has_aof() != Some(false) {
            return None;
        }

        // A promoted replica has none of its own at first.
        let was_promoted = facts.number("total_net_repl_input_bytes") > Some(0);
        let is_alone = !replicas.may_exist()
            && match facts.number("repl_backlog_active") {
                Some(0) => true,
                Some(_) => !assumed.trusts_backlog && !was_promoted,
                None => false, // This server does not replicate as Redis does.
            };

        if facts.setting("save").is_some() {
            Some(Self::NoAof)
        } else if is_alone {
            Some(Self::NoCopy)
        } else if facts.is_denied("save") && !is_managed {
            Some(Self::NoAofUnlessManaged)
        } else {
            (*replicas == Replicas::Hidden && !assumed.is_managed).then_some(Self::UnprovenCopy)
        }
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
        use WriteKind::{
            Counted, Delivery, ExpiringKeys, InSync, Messages, Replies, Synced, Unconfirmed,
        };

        let kinds: &[_] = match self {
            Self::DeniedInfo => &[Messages, ExpiringKeys, InSync],
            Self::DeniedConfig
            | Self::NoAof
            | Self::NoAofUnlessManaged
            | Self::NoCopy
            | Self::EvictsAnyKey
            | Self::LossyReplay
            | Self::DeniedReplayCheck => &[Messages, ExpiringKeys],
            Self::UnprovenCopy => &[InSync, Unconfirmed],
            Self::EvictsExpiringKeys => &[ExpiringKeys],
            Self::EvictsBusyKeys => &[ExpiringKeys, Replies],
            Self::DeniedWait => &[InSync, Counted, Delivery],
            Self::HiddenReplicas => &[InSync, Delivery],
            Self::EarlyConfirmation => &[Synced],
            Self::NoAofInDevelopment | Self::UncheckedReplay => &[],
        };
        kinds.contains(&kind)
    }

    /// Returns whether the risk also concerns a client whose own writes it does not refuse.
    pub(crate) fn concerns_all_clients(self) -> bool {
        !matches!(
            self,
            Self::DeniedInfo
                | Self::DeniedConfig
                | Self::DeniedReplayCheck
                | Self::DeniedWait
                | Self::UnprovenCopy
                | Self::HiddenReplicas
                | Self::EarlyConfirmation
        )
    }

    /// Returns whether the cause is that the AOF is off.
    pub fn is_missing_aof(self) -> bool {
        matches!(
            self,
            Self::NoAof
                | Self::NoAofUnlessManaged
                | Self::NoCopy
                | Self::UnprovenCopy
                | Self::NoAofInDevelopment
        )
    }

    /// Describes the loss and its cause.
    pub fn problem(self) -> &'static str {
        match self {
            Self::DeniedInfo => {
                "INFO is denied: the client cannot check whether the server loses data, and cannot wait for the \
                 replicas in sync, so a failover loses acknowledged messages"
            }
            Self::DeniedConfig => {
                "cannot check whether the server loses data: INFO does not show its AOF or its maxmemory-policy, and \
                 `CONFIG GET` is denied"
            }
            Self::NoAof | Self::NoAofUnlessManaged => {
                "the AOF is disabled: a restart after a crash loses all writes since the last snapshot, if any, on \
                 the server and its replicas"
            }
            Self::NoCopy => {
                "the AOF is disabled and the server has no replica: a crash loses all writes since the last \
                 snapshot, if any"
            }
            Self::UnprovenCopy => {
                "the AOF is disabled, and only WAIT can show that the server has a replica: without one, a crash \
                 loses all writes since the last snapshot, if any"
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
            Self::LossyReplay => {
                "even a clean restart loses messages and commits: this server version replays its AOF with the ACL \
                 permissions of the default user, which cannot make those writes"
            }
            Self::DeniedReplayCheck | Self::UncheckedReplay => {
                "cannot check whether a restart loses data: this server version may replay its AOF with the ACL \
                 permissions of the default user, and `ACL DRYRUN` is refused"
            }
            Self::DeniedWait => {
                "the server can fail over to a replica, but refuses WAIT: a failover loses acknowledged messages"
            }
            Self::HiddenReplicas => {
                "INFO does not show which replicas are in sync, so no write waits for them: a failover loses \
                 acknowledged messages"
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
            // The second command is needed next if the AOF is on.
            Self::DeniedInfo => format!("grant +info +acl|dryrun to this user; {IF_MANAGED}, and set wait_for_replicas"),
            Self::DeniedConfig => format!("grant +config|get to this user; {IF_MANAGED}"),
            Self::DeniedReplayCheck => format!("grant +acl|dryrun to this user; {IF_MANAGED}"),
            Self::NoAof | Self::NoAofInDevelopment => ENABLE_AOF.into(),
            Self::NoAofUnlessManaged => format!(
                "{ENABLE_AOF}; if this is a managed service, which fails over before a restart, add managed=true to \
                 the URL instead"
            ),
            Self::NoCopy => format!(
                "{ENABLE_AOF}; where CONFIG is disabled, turn on the AOF in the provider's settings, or add a replica \
                 there"
            ),
            Self::UnprovenCopy => {
                "set wait_for_replicas = 1 if the server has a replica and WAIT, or else turn on the AOF in the \
                 provider's settings; if the provider stores every write in another way, add managed=true to the URL"
                    .into()
            }
            Self::EvictsAnyKey | Self::EvictsExpiringKeys | Self::EvictsBusyKeys => {
                set_and_store("maxmemory-policy noeviction")
            }
            // `ACL SETUSER` would give open anonymous connections all permissions, and the next start would still read
            // the old rules. Sentinel can rewrite the file of a running server.
            Self::LossyReplay => {
                "give clients, replicas and sentinels their own users; then stop each server, replace the default \
                 user's line in its configuration or ACL file with `user default off ~* &* +@all`, and start it; \
                 with replicas, or if a server has already restarted, first read 'The default user' in the security \
                 guide, or you can lose data"
                    .into()
            }
            Self::UncheckedReplay => {
                "leave the default user all permissions, or use a version with the fix (see 'The default user' in the \
                 security guide)"
                    .into()
            }
            Self::DeniedWait => {
                "grant +wait to this user; where the server lacks the command, accept that loss with \
                 wait_for_replicas = 0 at the top level of the settings (--wait-for-replicas 0 for the tool)"
                    .into()
            }
            Self::HiddenReplicas => {
                "set wait_for_replicas = 1 at the top level of the settings (--wait-for-replicas 1 for the tool), or \
                 to the number of replicas if that is not 1"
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
mod tests;
