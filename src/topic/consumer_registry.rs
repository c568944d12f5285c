//! The registry of a topic's consumers and their commit modes.
//!
//! Consumers register at startup, and again if their entry is lost. This prevents one name from being used with
//! incompatible modes, and lets trimming find the consumers it must wait for.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    commands,
    config::{AckDelete, Commit, Delivery},
    error::{Error, ErrorKind, Result},
    net::Connection,
    scripts::REGISTER_CONSUMER,
    wire::Keys,
};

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

    pub(super) fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.texts().0 == text)
    }

    /// Returns the stored value and a description for errors.
    pub(super) fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Untracked => ("nothing", "no stored progress (commit never)"),
            Self::Positions => ("positions", "positions (delivery ordered)"),
            Self::Group => (
                "group",
                "a consumer group (delivery work_queue or leased_queue)",
            ),
            Self::DeletingGroup => (
                "group, deleting",
                "a consumer group that deletes acknowledged messages (ack_delete immediate)",
            ),
        }
    }
}

/// Registers a consumer of the topic. Blocks for one or two round trips.
///
/// # Errors
///
/// Returns a configuration error if the name is registered with an incompatible mode, or if one
/// consumer would delete messages that another needs.
pub(super) fn register(
    connection: &mut Connection,
    keys: &Keys,
    (topic, consumer): (&str, &str),
    mode: CommitMode,
    timeout: Duration,
) -> Result<()> {
    let (key, positions) = (keys.consumers(topic), keys.positions(topic, consumer));
    let args = (consumer, mode.texts().0);
    let reply: String = REGISTER_CONSUMER
        .invoke(connection, (&key, &positions), args, timeout)
        .map_err(|e| {
            e.with_operation("register consumer")
                .with_key(key.as_bytes())
        })?;
    let description = match reply.split_at_checked(1) {
        None => return Ok(()),
        Some(("m", existing)) => format!(
            "consumer {consumer:?} is registered on topic {topic:?} with {} but is \
             configured with {}, and progress does not carry over; use another consumer name \
             or, if this one is no longer in use, run HDEL {key} {consumer:?}",
            CommitMode::parse(existing).map_or(existing, |k| k.texts().1),
            mode.texts().1,
        ),
        Some((_, other)) => format!(
            "ack_delete immediate deletes messages before other consumers read them, so this \
             consumer and {other:?} cannot share topic {topic:?}; set ack_delete none and \
             rely on trimming or, if that consumer is no longer in use, run HDEL {key} \
             {other:?}"
        ),
    };
    Err(Error::new(ErrorKind::Config, "start", description))
}

/// Returns the topic's registered consumers. Other RedisEvents implementations do not register.
pub(crate) fn registered(
    connection: &mut Connection,
    keys: &Keys,
    topic: &str,
    timeout: Duration,
) -> Result<BTreeMap<String, CommitMode>> {
    let all: BTreeMap<String, String> =
        commands::hgetall(keys.consumers(topic)).run(connection, timeout)?;
    let all = all.into_iter();
    Ok(all
        .filter_map(|(name, mode)| Some((name, CommitMode::parse(&mode)?)))
        .collect())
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
            args.extend([name, mode.texts().0]);
            server.command(&args).unwrap().text()
        };
        assert_eq!(register("t", "a", Positions, &[]), "");
        assert_eq!(
            register("t", "a", Untracked, &[]),
            "",
            "both modes are ordered"
        );
        assert_eq!(register("t", "a", Group, &[]), "mnothing");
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
        for mode in CommitMode::ALL {
            assert_eq!(CommitMode::parse(mode.texts().0), Some(mode));
        }
    }
}
