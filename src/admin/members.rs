//! Finds the running instances of a consumer, from its leases and its group members.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{client::AdminClient, operation::Operation};
use crate::{
    consumer::is_streamlane_member,
    error::{Error, ErrorKind, Result},
    net::commands,
    topic::{OwnerEntries, stream_users},
    wire::{LeaseHolder, PROCESS},
};

/// Members of larger groups are not listed, because `XINFO CONSUMERS` would block the server.
pub(super) const MAX_LISTED_MEMBERS: u64 = 10_000;

/// A group member that was active within this time is considered alive.
/// It must exceed the time between two reads of a running member.
pub(super) const MAX_MEMBER_IDLE: Duration = Duration::from_mins(1);

/// The unexpired leases and heartbeats of a consumer.
pub(super) struct Leases {
    /// The lease holder of each assigned partition.
    pub(super) owners: BTreeMap<u32, LeaseHolder>,
    /// The instances that have a heartbeat.
    pub(super) members: BTreeSet<LeaseHolder>,
    /// Whether any lease or heartbeat is unexpired.
    pub(super) exist: bool,
}

impl Leases {
    pub(super) fn load(client: &mut AdminClient<'_>, consumer: &str) -> Result<Self> {
        let keys = client.keys;
        let topic = client.topic;
        let (mut fields, expiries, now): (Vec<(Vec<u8>, Vec<u8>)>, _, _) = client.pipeline((
            commands::hgetall(keys.ownership(topic, consumer)),
            // On servers without hash field expiry, a sorted set holds the expiry times.
            commands::zrange_by_rank(keys.expiries(topic, consumer), 0, -1),
            commands::time(),
        ))?;
        let expiries = BTreeMap::from_iter(expiries);
        fields.retain(|(field, _)| {
            expiries
                .get(field)
                .is_none_or(|end| *end as i64 > now.cast_signed())
        });

        let exist = fields
            .iter()
            .any(|(field, _)| !field.starts_with(PROCESS.as_bytes()));
        let OwnerEntries { owners, members } = OwnerEntries::parse(fields);

        Ok(Self {
            owners,
            members,
            exist,
        })
    }
}

/// Lists the active group members of other libraries. streamlane members are detected by their
/// heartbeats instead.
pub(super) fn active_foreign_members(
    client: &mut AdminClient<'_>,
    stream: &str,
    group: &str,
) -> Result<Vec<String>> {
    let mut members = client.run(&commands::xinfo_consumers(stream, group))?;
    members.retain(|m| m.idle < MAX_MEMBER_IDLE && !is_streamlane_member(&m.name));
    Ok(members.into_iter().map(|m| m.name).collect())
}

/// Fails if the consumer's group on an existing stream belongs to another topic. Unless forced, also
/// fails if another application created or joined the group.
pub(super) fn require_own_group(
    client: &mut AdminClient<'_>,
    operation: &Operation,
    stream: &str,
) -> Result<()> {
    let keys = client.keys;
    let name = operation.consumer();
    if !keys.is_existing(stream.as_bytes()) {
        return Ok(());
    }

    let users = stream_users(client, stream.as_bytes())?;
    let is_shared = match users.iter().find(|user| user.has_group(name)) {
        Some(user) if !user.is_of_topic(keys, client.topic) => return Err(user.group_conflict()),
        Some(_) => {
            let members = client.run(&commands::xinfo_consumers(stream, name))?;
            members.iter().any(|m| !is_streamlane_member(&m.name))
        }
        None => true,
    };

    if is_shared && !operation.force {
        let message = format!(
            "another application may use the consumer group on {stream:?} ({operation}); nothing was \
             changed, force it (--force) to proceed"
        );
        return Err(Error::new(ErrorKind::Argument, "change a group", message));
    }

    Ok(())
}
