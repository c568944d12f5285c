//! Loads the stored state of consumers. Listings, progress reports and resets are views of it.

use std::{collections::BTreeMap, ops::Range};

use super::{client::AdminClient, members::Leases};
use crate::{
    error::Result,
    net::commands::{self, GroupInfo},
    topic::{CommitMode, progress::StoredProgress},
    wire::PartitionStream,
};

/// The state of one consumer.
pub(super) struct ConsumerState {
    /// How it stores its progress. An unregistered consumer uses its group if one exists, and otherwise positions.
    pub(super) mode: CommitMode,
    pub(super) is_registered: bool,
    pub(super) leases: Leases,
    /// The progress in each of the loader's streams.
    pub(super) partitions: Vec<StoredProgress>,
}

/// Loads consumers for consecutive partitions. Reads the data that they share only once.
pub(super) struct ConsumerLoader<'a> {
    partitions: Range<u32>,
    streams: &'a [String],
    registry: BTreeMap<String, CommitMode>,
    /// The groups of each stream, once they were needed.
    groups: Option<Vec<Vec<GroupInfo>>>,
}

impl<'a> ConsumerLoader<'a> {
    /// `streams` has the keys of the partitions from `first` on.
    pub(super) fn new(
        client: &mut AdminClient<'_>,
        first: u32,
        streams: &'a [String],
    ) -> Result<Self> {
        Ok(Self::with_registry(client.registered()?, first, streams))
    }

    /// Like [`new`](Self::new), for a caller that has read the registry.
    pub(super) fn with_registry(
        registry: BTreeMap<String, CommitMode>,
        first: u32,
        streams: &'a [String],
    ) -> Self {
        Self {
            partitions: first..first + streams.len() as u32,
            streams,
            registry,
            groups: None,
        }
    }

    pub(super) fn load(
        &mut self,
        client: &mut AdminClient<'_>,
        name: &str,
    ) -> Result<ConsumerState> {
        let registered = self.registry.get(name).copied();
        let mode = if let Some(mode) = registered {
            mode
        } else if self.has_group(client, name)? {
            CommitMode::Group
        } else {
            CommitMode::Positions
        };

        Ok(ConsumerState {
            mode,
            is_registered: registered.is_some(),
            leases: Leases::load(client, name)?,
            partitions: match self.streams {
                [] => Vec::new(),
                _ if mode.is_group() => self.group_progress(client, name)?,
                _ => self.position_progress(client, name)?,
            },
        })
    }

    fn groups(&mut self, client: &mut AdminClient<'_>) -> Result<&[Vec<GroupInfo>]> {
        if self.groups.is_none() {
            self.groups = Some(client.run_all(self.streams.iter().map(commands::xinfo_groups))?);
        }
        Ok(self.groups.as_deref().unwrap_or_default())
    }

    fn has_group(&mut self, client: &mut AdminClient<'_>, name: &str) -> Result<bool> {
        let groups = self.groups(client)?;
        Ok(groups.iter().any(|all| find(all, name).is_some()))
    }

    fn position_progress(
        &self,
        client: &mut AdminClient<'_>,
        name: &str,
    ) -> Result<Vec<StoredProgress>> {
        let partitions = self.partitions.clone();
        let positions = client.positions(name, partitions.clone())?;
        let meta_key = client.keys.positions_meta(client.topic, name);
        client.run(&StoredProgress::of_positions(
            &meta_key, partitions, positions,
        ))
    }

    fn group_progress(
        &mut self,
        client: &mut AdminClient<'_>,
        name: &str,
    ) -> Result<Vec<StoredProgress>> {
        let keys = client.keys;
        let topic = client.topic;
        let streams = self.partitions.clone().zip(self.streams);
        let partitions: Vec<_> = streams.zip(self.groups(client)?).collect();
        client.run_all(partitions.iter().map(|&((partition, stream), groups)| {
            let location = PartitionStream {
                topic,
                partition,
                key: stream.as_bytes(),
            };
            StoredProgress::of_group(keys, location, name, find(groups, name))
        }))
    }
}

fn find<'a>(groups: &'a [GroupInfo], name: &str) -> Option<&'a GroupInfo> {
    groups.iter().find(|group| group.display_name() == name)
}
