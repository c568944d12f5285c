//! The registry of a topic's consumers and their commit modes.
//!
//! Consumers register at startup, and again if their entry is lost. This prevents one name from being used with
//! incompatible modes, and lets trimming find the consumers it must wait for. RedisEvents consumers do not register, so
//! a scan does that for them. Their entries hold the time of their discovery instead of a mode.

use std::collections::{BTreeMap, BTreeSet};

use super::client::TopicClient;
use crate::{
    base::{Escaped, clock},
    config::{AckDelete, Commit, Delivery},
    error::{Error, ErrorKind, Result},
    net::{
        commands,
        scripts::{EvalMode, scripts, write_despite_oom},
    },
};

scripts! {
    REGISTER_CONSUMER = "register_consumer", "allow-oom", [];
}

/// How long the leases of a discovered consumer protect messages before it has stored any position.
/// It must expire, or a consumer that never stores one could prevent trimming.
const FIRST_POSITION_TIMEOUT_MS: u64 = 30_000;

/// How a consumer commits its progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CommitMode {
    /// Progress is not stored.
    Untracked,
    Positions,
    /// Messages are acknowledged in a consumer group.
    Group,
    /// Messages are acknowledged in a consumer group and then deleted.
    DeletingGroup,
}

impl CommitMode {
    const ALL: [Self; 4] = [
        Self::Untracked,
        Self::Positions,
        Self::Group,
        Self::DeletingGroup,
    ];

    pub(crate) fn from_settings(delivery: Delivery, commit: Commit, delete: AckDelete) -> Self {
        match (delivery.is_queue(), commit, delete) {
            (true, _, AckDelete::Immediate) => Self::DeletingGroup,
            (true, ..) => Self::Group,
            (false, Commit::Never, _) => Self::Untracked,
            (false, ..) => Self::Positions,
        }
    }

    pub(crate) fn is_group(self) -> bool {
        matches!(self, Self::Group | Self::DeletingGroup)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.as_str() == text)
    }

    /// Returns the value that is stored in Redis.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Untracked => "nothing",
            Self::Positions => "positions",
            Self::Group => "group",
            Self::DeletingGroup => "group, deleting",
        }
    }

    /// Returns a description for errors.
    fn description(self) -> &'static str {
        match self {
            Self::Untracked => "no stored progress (commit never)",
            Self::Positions => "positions (delivery ordered)",
            Self::Group => "a consumer group (delivery work_queue or leased_queue)",
            Self::DeletingGroup => {
                "a consumer group that deletes acknowledged messages (ack_delete immediate)"
            }
        }
    }
}

/// Registers a consumer of the topic. Blocks for one round trip. `has_group` is whether a consumer group
/// has its name.
///
/// # Errors
///
/// Returns a configuration error if the name is registered with an incompatible mode, or if one
/// consumer would delete messages that another needs.
pub(super) fn register(
    client: &mut TopicClient<'_>,
    consumer: &str,
    mode: CommitMode,
    has_group: bool,
) -> Result<()> {
    let topic = client.topic;
    let key = client.keys.consumers(topic);
    let positions = client.keys.positions(topic, consumer);
    let group = has_group.then(|| CommitMode::Group.as_str());
    let args = (consumer, mode.as_str(), group.unwrap_or_default());

    let command = REGISTER_CONSUMER.command(EvalMode::Eval, (&key, &positions), args);
    let reply: String = client
        .connection
        .query(&command, client.timeout())
        .map_err(|e| {
            e.with_operation("register consumer")
                .with_key(key.as_bytes())
        })?;

    let template = "consumers delete {T} {C} --dry-run";
    let delete = |consumer| client.keys.commands.build(template, topic, consumer);
    // The reply is empty on success, `m<mode>` for a conflicting mode, or `o<name>` for a conflicting consumer.
    let description = match reply.split_at_checked(1) {
        None => return Ok(()),
        Some(("m", existing)) => format!(
            "consumer {consumer:?} is registered on topic {topic:?} with {} but is \
             configured with {}, and progress does not carry over; use another consumer name \
             or, if this one is no longer in use, preview `{}`",
            CommitMode::parse(existing).map_or(existing, |mode| mode.description()),
            mode.description(),
            delete(consumer),
        ),
        Some((_, other)) => format!(
            "ack_delete immediate deletes messages before other consumers read them, so this \
             consumer and {other:?} cannot share topic {topic:?}; set ack_delete none and \
             rely on trimming or, if that consumer is no longer in use, preview `{}`",
            Escaped(delete(other))
        ),
    };

    Err(Error::new(ErrorKind::Config, "start", description))
}

/// Registers the consumers that a scan has found, unless they are registered.
pub(crate) fn register_found(client: &mut TopicClient<'_>, names: &BTreeSet<String>) -> Result<()> {
    let key = client.keys.consumers(client.topic);
    let now_ms = clock::unix_ms(clock::wall());
    let insert = |name| commands::hsetnx(&key, (name, now_ms)).into_cmd();
    let inserts: Vec<_> = names.iter().map(insert).collect();
    write_despite_oom(
        client.connection,
        key.as_bytes(),
        &inserts,
        client.timeout(),
    )?;
    Ok(())
}

/// The consumers of a topic.
#[derive(Default)]
pub(crate) struct Registry {
    /// The consumers that have registered themselves.
    pub(crate) modes: BTreeMap<String, CommitMode>,
    /// The consumers that a scan has found, and whether they may still store their first position.
    pub(crate) found: BTreeMap<String, bool>,
}

impl Registry {
    pub(crate) fn read(client: &mut TopicClient<'_>) -> Result<Self> {
        let all = client.run(&commands::hgetall(client.keys.consumers(client.topic)))?;
        Ok(Self::parse(all))
    }

    pub(super) fn parse(all: BTreeMap<String, String>) -> Self {
        let mut registry = Self::default();
        let now_ms = clock::unix_ms(clock::wall());
        for (name, value) in all {
            if let Some(mode) = CommitMode::parse(&value) {
                registry.modes.insert(name, mode);
            } else if let Ok(found_ms) = value.parse() {
                let is_new = now_ms.abs_diff(found_ms) < FIRST_POSITION_TIMEOUT_MS;
                registry.found.insert(name, is_new);
            } else {
                // A scan does not replace an unknown value, so ignoring it would leave the consumer unprotected.
                registry.found.insert(name, true);
            }
        }

        registry
    }

    /// Adds the consumers that a scan has found but not registered.
    pub(crate) fn add_scanned(&mut self, names: &BTreeSet<String>) {
        for name in names {
            if !self.modes.contains_key(name) {
                self.found.entry(name.clone()).or_insert(true);
            }
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::{
        CommitMode::{DeletingGroup, Group, Positions, Untracked},
        *,
    };
    use crate::testing::PrivateServer;

    #[test]
    fn rejects_mode_change_and_sharing_with_deleting_consumer() {
        let server = PrivateServer::start().unwrap();
        let register = |topic: &str, name: &str, mode: CommitMode, existing: &[&str]| {
            let mut args = vec![
                "EVAL",
                REGISTER_CONSUMER.text,
                "2",
                topic,
                existing.first().unwrap_or(&"-"),
            ];
            args.extend([name, mode.as_str(), ""]);
            server.command(&args).unwrap().text()
        };

        assert_eq!(register("t", "a", Untracked, &[]), "");
        assert_eq!(register("t", "a", Group, &[]), "mnothing");
        assert_eq!(register("t", "a", Positions, &[]), "");
        assert_eq!(register("t", "a", Untracked, &[]), "mpositions");
        assert_eq!(register("t", "b", Group, &[]), "");
        assert_eq!(register("t", "b", Positions, &[]), "mgroup");
        assert_eq!(register("t", "b", DeletingGroup, &[]), "oa");
        assert_eq!(register("u", "b", DeletingGroup, &[]), "");
        assert_eq!(
            register("u", "b", Group, &[]),
            "",
            "disabling deletion is allowed"
        );
        assert_eq!(register("u", "b", DeletingGroup, &[]), "");
        assert_eq!(register("u", "a", Positions, &[]), "ob");
        assert_eq!(register("u", "c", Group, &[]), "ob");

        // Positions of an unregistered consumer.
        server.command(&["HSET", "p", "0", "1-0|x"]).unwrap();
        assert_eq!(register("v", "a", Group, &["p"]), "mpositions");

        server.command(&["HSET", "v", "a", "123"]).unwrap();
        assert_eq!(register("v", "a", Untracked, &["p"]), "mpositions");
        assert_eq!(register("v", "a", Positions, &["p"]), "");

        for mode in CommitMode::ALL {
            assert_eq!(CommitMode::parse(mode.as_str()), Some(mode));
        }
    }
}
