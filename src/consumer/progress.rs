//! The two ways in which a consumer stores its progress.

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use super::{
    ordered::{LoadStatus, Positions},
    queue::{GroupContext, create_groups, create_groups_for_added, drop_lost_jobs},
};
use crate::{
    config::Commit, consumer::leases::Lease, error::Result, net::Connection, services::ConsumerEnv,
};

/// The state that all lanes of a consumer share in order to commit.
pub(super) enum Progress {
    /// An ordered consumer stores one position per partition.
    Positions(Arc<Positions>),
    /// A queue acknowledges entries in a Redis consumer group.
    Group(Arc<GroupContext>),
}

impl Progress {
    /// Stores the start positions or creates the groups, where they are missing. Safe to retry.
    pub(super) fn start(
        connection: &mut Connection,
        env: &Arc<ConsumerEnv>,
        lease: &Arc<Lease>,
        streams: &[Box<[u8]>],
    ) -> Result<Self> {
        if env.group().is_some() {
            let group = GroupContext::new(env, lease);
            create_groups(&group, connection, streams)?;
            return Ok(Self::Group(Arc::new(group)));
        }
        let positions = Positions::start(connection, env, lease, streams)?;
        Ok(Self::Positions(Arc::new(positions)))
    }

    /// Signals any resets to the lanes of the `unchecked` partitions, and removes each partition that it has checked.
    pub(super) fn check_resets(
        &self,
        connection: &mut Connection,
        env: &ConsumerEnv,
        unchecked: &mut BTreeSet<u32>,
        timeout: Duration,
    ) -> Result<()> {
        match self {
            _ if unchecked.is_empty() => Ok(()),
            Self::Group(group) => drop_lost_jobs(connection, group, unchecked, timeout),
            Self::Positions(positions) => {
                if env.settings.commit != Commit::Never {
                    positions.poll_resets(connection, env, unchecked, timeout)?;
                }
                unchecked.clear();
                Ok(())
            }
        }
    }

    /// Like [`start`](Self::start), for partitions that were added while the consumer runs.
    pub(super) fn add_partitions(
        &self,
        connection: &mut Connection,
        env: &ConsumerEnv,
        added: Range<u32>,
        timeout: Duration,
    ) -> Result<()> {
        match self {
            Self::Positions(positions) => positions.add_partitions(connection, env, added, timeout),
            Self::Group(group) => create_groups_for_added(group, connection, added),
        }
    }

    /// Returns `None` unless this is a live reader.
    pub(super) fn load_status(&self) -> Option<&LoadStatus> {
        match self {
            Self::Positions(positions) => positions.load_status(),
            Self::Group(_) => None,
        }
    }

    pub(super) fn group(&self) -> Option<&Arc<GroupContext>> {
        match self {
            Self::Positions(_) => None,
            Self::Group(group) => Some(group),
        }
    }
}
