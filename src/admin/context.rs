//! The state that all admin calls share, and the connections they open.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::cache::Cache;
use crate::{
    background::ServiceHandle,
    base::{Deadline, clock},
    config::{AclRole, AclRules, Address, Settings},
    error::Result,
    metrics::{DeadLetterStats, TrimCounters},
    net::{
        Connection, IdleCheck, Pool, PooledConnection, Target,
        commands::{self, MemoryInfo},
        follow_redirects,
    },
    server::DurabilityCheck,
    wire::{Keys, slot_of},
};

#[derive(Clone)]
pub(super) struct AdminContext {
    /// The server that holds the topic registry.
    pub(super) target: Arc<Target>,
    pub(super) keys: Keys,
    pub(super) settings: Settings,
    pub(super) client_name: String,
    pub(super) trims: Arc<TrimCounters>,
    pub(super) durability: Arc<DurabilityCheck>,
    /// Counters of replayed and deleted dead letters.
    pub(super) dead_letters: Arc<DeadLetterStats>,
    /// The time limit of a call, or of each of its round trips.
    pub(super) timeout: Duration,
    /// Whether external payloads are fetched with their entries.
    pub(super) fetch_payloads: bool,
    /// Whether an incomplete scan for consumers is an error.
    pub(super) require_complete_scan: bool,
    /// Set by `for_monitoring`.
    pub(super) cache: Option<Arc<MonitoringCache>>,
    /// The callback set by `on_progress`.
    pub(super) on_progress: Option<Arc<ProgressCallback>>,
    /// Keeps the replicas in sync up to date, even if the `Admin` outlives its `Streams`.
    pub(super) _watcher: Arc<ServiceHandle>,
}

/// The connections and costly results that repeated calls share.
pub(super) struct MonitoringCache {
    pub(super) pool: Arc<Pool>,
    /// The consumers that the last scan of each server found.
    pub(super) scans: Cache<String, Arc<ScanResult>>,
}

/// The memory of each cluster node, or of the only server. A value is `None` if it is unavailable.
pub(super) type MemoryCache = Cache<Option<Address>, Option<MemoryInfo>>;

impl Default for MemoryCache {
    /// The values do not expire, because a cache serves only one call or sample.
    fn default() -> Self {
        Self::new(Duration::MAX)
    }
}

/// The names of consumers by topic.
pub(super) type ScanResult = BTreeMap<String, BTreeSet<String>>;

type ProgressCallback = dyn Fn(u64) -> bool + Send + Sync;

/// A loose bound, because an admin call can need many round trips.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

impl AdminContext {
    pub(super) fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    /// Reports progress. Returns `false` if the operation is cancelled.
    pub(super) fn report_progress(&self, done: u64) -> bool {
        self.on_progress
            .as_ref()
            .is_none_or(|callback| callback(done))
    }

    /// Connects to the server that holds a topic.
    pub(super) fn connect(&self, topic: &str, deadline: Deadline) -> Result<Connection> {
        self.connect_for_key(self.keys.topic_meta(topic).as_bytes(), deadline)
    }

    /// Connects to the server that holds a key. In a cluster, probes with `EXISTS` because the slot
    /// may have moved.
    pub(super) fn connect_for_key(&self, key: &[u8], deadline: Deadline) -> Result<Connection> {
        let rules = AclRules::of(AclRole::Admin).keys(self.keys.prefix());
        let target = self.target.for_slot(slot_of(key)).with_acl(rules);
        follow_redirects(&target, deadline, || {
            let mut connection = self.connect_to(&target, deadline)?;
            if !connection.is_in_cluster() {
                return Ok(connection);
            }

            match commands::exists(key).run(&mut connection, deadline) {
                Err(e) if e.server_code() == Some("MOVED") => Err(e),
                _ => Ok(connection),
            }
        })
    }

    /// Connects to the server that holds the topic registry.
    pub(super) fn connect_to_registry(&self, deadline: Deadline) -> Result<Connection> {
        self.connect_for_key(self.keys.topics().as_bytes(), deadline)
    }

    pub(super) fn connect_to(
        &self,
        target: &Arc<Target>,
        deadline: Deadline,
    ) -> Result<Connection> {
        let limit = self.settings.effective_connect_timeout();
        let limit = target.options().add_turn_wait(limit);
        let timeout = || deadline.remaining().min(limit);
        let Some(cache) = &self.cache else {
            return target.connect(&self.client_name, None, timeout());
        };

        let mut pooled = PooledConnection::new(&cache.pool, target);
        pooled.get(IdleCheck::Replies(deadline));
        pooled.take_or_connect(timeout())
    }

    /// Keeps a connection for the next call, or closes it. No reply may be outstanding.
    pub(super) fn release(&self, connection: Connection) {
        if let Some(cache) = &self.cache {
            cache.pool.put(connection, clock::coarse_ms());
        }
    }
}
