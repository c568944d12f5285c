//! Finds the other consumers of a topic before `ack_delete` deletes its entries.
//!
//! `RedisEvents` consumers are not in the consumer registry and can appear at any time.

use std::collections::{BTreeMap, BTreeSet};

use super::context::GroupContext;
use crate::{commands, error::Result, net::Connection, topic::ConsumerScan, wire::StreamId};

/// One incremental scan for the consumers of a topic.
pub(super) struct ConsumerDiscovery {
    pub(super) search: ConsumerScan,
    /// The other consumers that have positions or leases.
    pub(super) consumers: BTreeSet<String>,
    /// The last delivered ID of each partition when the scan began. The scan can miss a consumer that
    /// starts while it runs, so it does not justify deleting later entries.
    pub(super) delivered: BTreeMap<u32, StreamId>,
}

impl ConsumerDiscovery {
    pub(super) fn new(group: &GroupContext) -> Self {
        Self {
            search: ConsumerScan::new(&group.env.key_names, Some(&group.env.topic)),
            consumers: BTreeSet::new(),
            delivered: group.delivered(),
        }
    }

    /// Continues the scan. Returns whether it is complete.
    pub(super) fn step(
        &mut self,
        connection: &mut Connection,
        group: &GroupContext,
    ) -> Result<bool> {
        commands::require_stable_slot(
            connection,
            &group.env.key_names.topic_meta(&group.env.topic),
            group.env.timeout,
        )?;
        let found = self
            .search
            .step(connection, &group.env.key_names, group.env.timeout)?;
        let names = found.into_iter().map(|(_, name)| name);
        self.consumers
            .extend(names.filter(|name| **name != *group.env.name));
        Ok(self.search.done)
    }

    /// Returns the name of another consumer of the topic, or of another group on one of `streams`.
    pub(super) fn other_consumer(
        &self,
        connection: &mut Connection,
        group: &GroupContext,
        streams: impl Iterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Option<String>> {
        if let Some(name) = self.consumers.first() {
            return Ok(Some(name.clone()));
        }
        for stream in streams {
            let groups = commands::xinfo_groups(stream).run(connection, group.env.timeout)?;
            if let Some(other) = groups.iter().find(|g| g.name != group.env.name.as_bytes()) {
                return Ok(Some(String::from_utf8_lossy(&other.name).into_owned()));
            }
        }
        Ok(None)
    }
}
