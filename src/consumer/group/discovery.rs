//! Finds the other consumers of a topic before `AckDelete` deletes its entries.
//!
//! `RedisEvents` consumers are not in the consumer registry and can appear at any time.

use std::collections::{BTreeMap, BTreeSet};

use super::shared::GroupContext;
use crate::{
    error::Result, net::Connection, retention::groups, topic::ConsumerScan, wire::StreamId,
};

/// One incremental scan for the consumers of a topic.
pub(super) struct Discovery {
    pub(super) search: ConsumerScan,
    /// The other consumers that have positions or leases.
    pub(super) consumers: BTreeSet<String>,
    /// The last delivered ID of each partition when the scan began. The scan can miss a consumer that
    /// starts while it runs, so it does not justify deleting later entries.
    pub(super) delivered: BTreeMap<u32, StreamId>,
}

impl Discovery {
    pub(super) fn new(plan: &GroupContext) -> Self {
        let marks = plan.checkpoints.lock();
        Self {
            search: ConsumerScan::new(&plan.key_names, Some(&plan.topic)),
            consumers: BTreeSet::new(),
            delivered: marks.iter().map(|(p, mark)| (*p, mark.delivered)).collect(),
        }
    }

    /// Continues the scan. Returns whether it is complete.
    pub(super) fn step(
        &mut self,
        connection: &mut Connection,
        plan: &GroupContext,
    ) -> Result<bool> {
        let found = self
            .search
            .step(connection, &plan.key_names, plan.timeout)?;
        let names = found.into_iter().map(|(_, name)| name);
        self.consumers
            .extend(names.filter(|name| **name != *plan.member.group));
        Ok(self.search.done)
    }

    /// Returns the name of another consumer of the topic, or of another group on one of `streams`.
    pub(super) fn other_consumer(
        &self,
        connection: &mut Connection,
        plan: &GroupContext,
        streams: impl Iterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Option<String>> {
        if let Some(name) = self.consumers.first() {
            return Ok(Some(name.clone()));
        }
        for stream in streams {
            let groups = groups(connection, stream.as_ref(), plan.timeout)?;
            if let Some(other) = groups
                .iter()
                .find(|g| g.name != plan.member.group.as_bytes())
            {
                return Ok(Some(String::from_utf8_lossy(&other.name).into_owned()));
            }
        }
        Ok(None)
    }
}
