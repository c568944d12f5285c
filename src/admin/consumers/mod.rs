//! Lists, pauses, copies and deletes the consumers of a topic, and reports their progress.
//!
//! Start with [`Admin::consumers`], [`Admin::progress`], [`Admin::pause`], [`Admin::skip`], [`Admin::copy_consumer`] or
//! [`Admin::delete_consumer`].

// `progress` and `ownership` read a consumer's state. `pause`, `skip`, `copy` and `delete` change it.

mod copy;
mod delete;
mod ownership;
mod pause;
mod progress;
mod skip;

use std::collections::BTreeSet;

pub(super) use self::progress::count_unreplayed;
pub(super) use self::progress::load_progress;
pub use self::{
    copy::{CopyConsumer, CopyConsumerPreview},
    delete::{DeleteConsumer, DeleteConsumerPreview},
    progress::{ConsumerKind, ConsumerProgress, PartitionProgress},
    skip::{Skip, SkipState},
};
use super::{
    Admin,
    client::AdminClient,
    members::{Leases, MAX_LISTED_MEMBERS, active_foreign_members},
    operation::Operation,
};
use crate::{
    error::Result,
    net::commands::{self, GroupInfo},
    topic::Registry,
};

/// The consumers of a topic.
pub(super) struct ConsumerList {
    /// The sorted names of the registered consumers, the groups and the consumers that a scan has found.
    pub(super) names: Vec<String>,
    /// Includes the consumers that the scan has found.
    pub(super) registry: Registry,
}

impl ConsumerList {
    pub(super) fn read(client: &mut AdminClient<'_>, streams: &[String]) -> Result<Self> {
        let mut registry = client.registry()?;
        let groups = client.run_all(streams.iter().map(commands::xinfo_groups))?;
        let mut names = client.discover_consumers(&registry)?;
        registry.add_scanned(&names);

        names.extend(registry.modes.keys().cloned());
        names.extend(groups.iter().flatten().map(GroupInfo::display_name));
        Ok(Self {
            names: names.into_iter().collect(),
            registry,
        })
    }
}

impl Admin {
    /// Returns the sorted names of a topic's registered consumers, consumer groups and `RedisEvents` consumers.
    /// [`progress`](Self::progress) describes each of them.
    ///
    /// `RedisEvents` consumers are found by a paced `SCAN`, but only if the topic is
    /// [known to be shared](Self::share) or the settings were imported from `RedisEvents`. If it is denied or takes
    /// half of the timeout, they are omitted and an error is logged. Changes nothing.
    /// Blocks for at most the [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, or if Redis is unreachable or returns an error.
    pub fn consumers(&self, topic: impl AsRef<str>) -> Result<Vec<String>> {
        Operation::new(self, topic.as_ref()).run("list consumers", |client| {
            let streams = client.streams()?;
            Ok(ConsumerList::read(client, &streams)?.names)
        })
    }

    /// Like [`consumers`](Self::consumers), but scans for any topic, because a change must not overlook a consumer.
    pub(super) fn consumers_with_scan(&self, topic: &str) -> Result<BTreeSet<String>> {
        // A shared topic would be scanned twice without the cache.
        Operation::new(&self.for_monitoring(), topic).run("list consumers", |client| {
            let streams = client.streams()?;
            let mut names = client.scan_for_listing()?;
            names.extend(ConsumerList::read(client, &streams)?.names);
            Ok(names)
        })
    }

    /// Returns the `RedisEvents` consumers for which no messages are kept, because the topic is not [shared](Self::share).
    ///
    /// Scans the keyspace. Blocks for at most the [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// The same as [`consumers`](Self::consumers).
    #[doc(hidden)]
    pub fn unprotected_consumers(&self, topic: impl AsRef<str>) -> Result<Vec<String>> {
        Operation::new(self, topic.as_ref()).run("list consumers", |client| {
            let streams = client.streams()?;
            let mut names = client.scan_for_listing()?;
            let known = ConsumerList::read(client, &streams)?.names;
            names.retain(|name| !known.contains(name));
            Ok(names.into_iter().collect())
        })
    }

    /// Returns an `Admin` whose listings scan for the `RedisEvents` consumers of any topic, and fail if that is denied or
    /// times out.
    ///
    /// Applies to [`consumers`](Self::consumers), [`backlogs`](Self::backlogs) and
    /// [`foreign_members`](Self::foreign_members).
    #[must_use]
    #[doc(hidden)]
    pub fn require_complete_scan(&self) -> Self {
        self.with(|context| context.require_complete_scan = true)
    }

    /// Lists the live consumer instances of other libraries, such as `RedisEvents`, as `consumer/pod`.
    ///
    /// They read the partition count only at start, so restart them after [`grow`](Self::grow). An instance is
    /// live if it has a heartbeat or used its consumer group in the last minute. Blocks for at most the [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// The same as [`consumers`](Self::consumers).
    pub fn foreign_members(&self, topic: impl AsRef<str>) -> Result<Vec<String>> {
        Operation::new(self, topic.as_ref()).run("list foreign members", |client| {
            let streams = client.streams()?;
            let mut names = client.scan_for_listing()?;
            names.extend(client.registered()?.into_keys());
            let mut members = BTreeSet::new();
            for name in names {
                let leases = Leases::load(client, &name)?;
                let foreign = leases.members.iter().filter(|m| m.is_foreign());
                members.extend(foreign.map(|m| format!("{name}/{}", m.pod())));
            }

            let groups = client.run_all(streams.iter().map(commands::xinfo_groups))?;
            for (stream, groups) in streams.iter().zip(groups) {
                for group in groups.iter().filter(|g| g.members <= MAX_LISTED_MEMBERS) {
                    let name = group.display_name();
                    let active = active_foreign_members(client, stream, &name)?;
                    members.extend(active.iter().map(|member| format!("{name}/{member}")));
                }
            }

            Ok(members.into_iter().collect())
        })
    }
}
