//! How a consumer stores its progress, and the mode of its lanes.

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use crate::{
    client::ConsumerEnv,
    config::Commit,
    consumer::{
        lane::{Control, LaneExit, LaneResources, LaneSpec, WorkerPool, run_lane},
        leases::Lease,
        live::{LiveLane, LiveReader},
        ordered::{Core, Keyed, Live, Mode, Plain, Transactional, run_ordered_lane},
        partition::Partitions,
        positions::Positions,
        queue::{
            GroupContext, GroupSource, create_groups, create_groups_for_added, drop_lost_jobs,
        },
        transactional::{Reservations, Transactions},
    },
    error::Result,
    net::Connection,
};

/// The state that all lanes of a consumer share in order to commit.
pub(crate) enum Progress {
    /// An ordered consumer stores one position per partition.
    Positions(Arc<Positions>),
    /// A live reader has positions only in memory.
    Live(Arc<Positions>, Arc<LiveReader>),
    /// A queue acknowledges entries in a Redis consumer group.
    Group(Arc<GroupContext>),
}

impl Progress {
    /// Stores the start positions or creates the groups, where they are missing. Safe to retry.
    pub(crate) fn start(
        connection: &mut Connection,
        env: &Arc<ConsumerEnv>,
        lease: &Arc<Lease>,
        partitions: &Arc<Partitions>,
        streams: &[Box<[u8]>],
    ) -> Result<Self> {
        if env.group().is_some() {
            let group = GroupContext::new(env, lease, partitions);
            create_groups(&group, connection, streams)?;
            return Ok(Self::Group(Arc::new(group)));
        }

        let reader = env
            .is_live()
            .then(|| LiveReader::start(connection, env, streams));
        let reader = reader.transpose()?;
        let positions = Arc::new(Positions::start(
            connection, env, lease, partitions, streams,
        )?);
        Ok(match reader {
            Some(reader) => Self::Live(positions, Arc::new(reader)),
            None => Self::Positions(positions),
        })
    }

    /// Chooses the source and the mode of a lane, and runs it on this thread.
    pub(super) fn run_lane(
        &self,
        resources: &Arc<LaneResources>,
        spec: &LaneSpec,
        workers: Option<&Arc<WorkerPool>>,
        reservations: &Arc<Reservations>,
    ) -> LaneExit {
        let new_mode = |core: &mut Core, control: &Control| -> Box<dyn Mode> {
            // The start refuses a transactional handler with workers.
            match (&resources.hooks.transactions, workers) {
                (Some(scope), _) => Box::new(Transactional(Transactions::new(
                    scope,
                    reservations,
                    control,
                ))),
                (None, Some(pool)) => Box::new(Keyed::new(pool, spec, core)),
                (None, None) => Box::new(Plain),
            }
        };

        match self {
            Self::Positions(positions) => run_ordered_lane(resources, spec, positions, &new_mode),
            Self::Live(positions, reader) => {
                run_ordered_lane(resources, spec, positions, &|core, control| {
                    Box::new(Live {
                        inner: new_mode(core, control),
                        load: LiveLane::new(reader, control.env(), spec),
                    })
                })
            }
            Self::Group(group) => {
                run_lane(resources, spec, GroupSource::factory(group, spec, workers))
            }
        }
    }

    /// Signals any resets to the lanes of the `unchecked` partitions, and removes each partition that it has checked.
    pub(crate) fn check_resets(
        &self,
        connection: &mut Connection,
        env: &ConsumerEnv,
        unchecked: &mut BTreeSet<u32>,
        timeout: Duration,
    ) -> Result<()> {
        match self {
            _ if unchecked.is_empty() => Ok(()),
            Self::Group(group) => drop_lost_jobs(connection, group, unchecked, timeout),
            Self::Positions(positions) | Self::Live(positions, _) => {
                if env.settings.commit != Commit::Never {
                    positions.poll_resets(connection, env, unchecked, timeout)?;
                }
                unchecked.clear();
                Ok(())
            }
        }
    }

    /// Like [`start`](Self::start), for partitions that were added while the consumer runs.
    pub(crate) fn add_partitions(
        &self,
        connection: &mut Connection,
        env: &ConsumerEnv,
        added: Range<u32>,
        timeout: Duration,
    ) -> Result<()> {
        match self {
            Self::Positions(positions) | Self::Live(positions, _) => {
                positions.add_partitions(connection, env, added, timeout)
            }
            Self::Group(group) => create_groups_for_added(group, connection, added),
        }
    }

    pub(crate) fn positions(&self) -> Option<&Positions> {
        match self {
            Self::Positions(positions) | Self::Live(positions, _) => Some(positions),
            Self::Group(_) => None,
        }
    }

    pub(crate) fn live_reader(&self) -> Option<&Arc<LiveReader>> {
        match self {
            Self::Live(_, reader) => Some(reader),
            Self::Positions(_) | Self::Group(_) => None,
        }
    }

    pub(crate) fn group(&self) -> Option<&Arc<GroupContext>> {
        match self {
            Self::Group(group) => Some(group),
            Self::Positions(_) | Self::Live(..) => None,
        }
    }
}
