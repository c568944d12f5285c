//! Detects the kind of deployment and routes new connections.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{
    cluster::{Cluster, delay_error},
    cluster_monitor,
    monitor::{Monitor, TopologyProblem},
    replication::Replication,
    sentinel::Sentinel,
    survey::{most_specific, survey},
    view::View,
    worker::Worker,
};
use crate::{
    base::{Deadline, clock, lock::Mutex, log},
    config::{Address, ConnectOptions},
    error::{Error, ErrorKind, Result},
    net::{
        connection::{Connection, Connector, Tracking},
        handshake::{CredentialsCache, RequiredRole},
        replicas::{Evidence, NamedServer, ReplicaSets},
        transport::{CircuitBreaker, DialQueue, Interrupt, resolver},
    },
};

/// The known servers behind one connection string.
#[derive(Debug)]
pub(super) struct Router {
    options: ConnectOptions,
    credentials: Option<Arc<CredentialsCache>>,
    /// The last attempt reached the only configured server, so its name is not checked for more addresses.
    has_one_server: AtomicBool,
    /// The error of the last attempt to detect the kind of deployment.
    detection_error: Mutex<Option<String>>,
    /// Started by the first connection to Sentinel, or to one of several servers outside a cluster.
    monitor: OnceLock<Monitor>,
    cluster: Arc<Cluster>,
    cluster_monitor: OnceLock<Worker>,
    /// By cluster node. Outside a cluster there is one queue, because the next primary is not known during a failover.
    lane_queues: Mutex<HashMap<Option<Address>, Arc<DialQueue>>>,
    pub(super) replicas: ReplicaSets,
    pub(super) name: NamedServer,
}

/// What a handshake reads from `INFO`, and whether its failure counts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Inspection {
    pub(super) history: bool,
    pub(super) replicas: Option<Tracking>,
    /// See [`Connector::is_probe`].
    pub(super) is_probe: bool,
}

impl Router {
    pub(super) fn new(options: ConnectOptions) -> Self {
        Self {
            credentials: options.provider.clone().map(CredentialsCache::new),
            replicas: ReplicaSets::new(options.allows_data_loss),
            options,
            has_one_server: AtomicBool::new(false),
            detection_error: Mutex::default(),
            monitor: OnceLock::new(),
            cluster: Arc::default(),
            cluster_monitor: OnceLock::new(),
            lane_queues: Mutex::default(),
            name: NamedServer::default(),
        }
    }

    pub(super) fn options(&self) -> &ConnectOptions {
        &self.options
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Returns the primary that serves `slot`, if it was discovered.
    pub(super) fn owner(&self, slot: u16) -> Option<Address> {
        match self.monitor.get() {
            Some(monitor) => monitor.primary().address(),
            None => self.cluster.owner(slot),
        }
    }

    pub(super) fn is_monitored(&self) -> bool {
        self.monitor.get().is_some()
    }

    pub(super) fn problem(&self) -> Option<TopologyProblem> {
        self.monitor.get()?.problem()
    }

    #[cfg(feature = "admin")]
    pub(super) fn known_replicas(&self) -> Option<u32> {
        self.monitor.get()?.known_replicas()
    }

    /// Returns what the monitors know about whether the selected server is still the primary.
    pub(super) fn evidence(&self) -> Evidence {
        match self.monitor.get() {
            Some(_) if self.options.sentinel.service.is_none() => Evidence::Selected,
            Some(monitor) if monitor.is_primary_reached() => Evidence::ReachedBySentinels,
            Some(_) => Evidence::NotReachedBySentinels,
            None if self.cluster.is_detected() => Evidence::Selected,
            None => Evidence::Unverified,
        }
    }

    /// Returns the queue of the lanes that connect to the server for `slot`.
    pub(super) fn lane_queue(&self, slot: u16) -> Arc<DialQueue> {
        let node = self.cluster.owner(slot);
        let mut queues = self.lane_queues.lock();
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        Arc::clone(queues.entry(node).or_default())
    }

    /// Connects to the primary that serves `slot`.
    pub(super) fn connect(
        &self,
        slot: u16,
        client_name: &str,
        interrupt: &Arc<Interrupt>,
        inspection: Inspection,
        timeout: Duration,
    ) -> Result<Connection> {
        let connector = self.connector(client_name, interrupt, inspection);
        let deadline = Deadline::after(timeout);
        if let Some(service) = &self.options.sentinel.service {
            let start =
                || Monitor::start(&Sentinel::new(service), &self.options.for_sentinels(), None);
            self.monitor.get_or_init(start);
        }

        if !self.is_monitored() && !self.cluster.is_detected() {
            let only = self.connect_to_only_server(&connector, deadline)?;
            if let Some(connection) = only.filter(|c| !c.is_in_cluster()) {
                *self.detection_error.lock() = None;
                return Ok(connection);
            }

            let detected = self.detect(&connector, deadline);
            *self.detection_error.lock() = detected.as_ref().err().map(ToString::to_string);
            detected.map_err(|e| delay_error(e, &connector, deadline, || false))?;
        }

        if let Some(monitor) = self.monitor.get() {
            return monitor.primary().connect(&connector, deadline);
        }

        let start = || cluster_monitor::start(&self.cluster, &self.options, connector.credentials);
        self.cluster_monitor.get_or_init(start);
        self.cluster.connect(slot, &connector, deadline)
    }

    /// Returns `None` if the configured addresses may be several servers.
    fn connect_to_only_server(
        &self,
        connector: &Connector<'_>,
        deadline: Deadline,
    ) -> Result<Option<Connection>> {
        let [address] = &self.options.addresses[..] else {
            return Ok(None);
        };

        let mut timeout = deadline.timeout();
        let started = clock::now();
        if !self.has_one_server.load(Relaxed) {
            let found = resolver::addresses_of(address, started + timeout / 2, connector.interrupt);
            if resolver::are_several_servers(&found) {
                return Ok(None);
            }
            timeout =
                timeout.saturating_sub(Duration::from_millis(started.elapsed().as_millis() as u64));
        }

        let connector = Connector {
            name: Some(&self.name),
            ..connector.clone()
        };
        let result = connector.connect(address, RequiredRole::AnyNode, timeout);
        self.has_one_server.store(result.is_ok(), Relaxed);
        result.map(Some)
    }

    /// Queries all configured servers. Loads the slot map of a cluster, or else starts the monitor.
    fn detect(&self, connector: &Connector<'_>, deadline: Deadline) -> Result<()> {
        let read = |c: &mut Connection, timeout| {
            if c.is_in_cluster() {
                View::read(c, timeout)
            } else {
                Ok(View::standalone(c.address()))
            }
        };

        let seeds = &self.options.addresses;
        let role = RequiredRole::PrimaryOrReplica;
        let mut views = Vec::new();
        let mut errors = Vec::new();
        // Only the selected server is written to.
        let surveyor = &Connector {
            replicas: None,
            ..connector.clone()
        };
        for (_, result) in survey(surveyor, seeds, role, deadline, read, |view| !view.is_down) {
            match result {
                Ok(view) => views.push(view),
                Err(e) => errors.push(e),
            }
        }

        if views.is_empty()
            && let Some(e) = most_specific(errors.iter())
        {
            return Err(e.clone());
        }

        let (view, _) = View::elect(&views)?;
        for other in views.iter().filter(|other| !view.includes(other)) {
            log::warn!(
                "ignoring a configured server that belongs to another deployment than most \
                 (event=server_ignored server={})",
                other.source
            );
        }

        if !view.is_cluster {
            let discovery = Replication::default();
            let credentials = connector.credentials;
            self.monitor
                .get_or_init(|| Monitor::start(&discovery, &self.options, credentials));
        } else if !self.cluster.is_detected() {
            self.cluster.set_view(view.clone());
        }

        Ok(())
    }

    /// Calls `read` on a new connection to each primary of the cluster, and returns the results within `timeout`.
    pub(super) fn survey_primaries<T: Send>(
        &self,
        client_name: &str,
        interrupt: &Arc<Interrupt>,
        timeout: Duration,
        read: fn(&mut Connection, Duration) -> Result<T>,
    ) -> Vec<T> {
        let inspection = Inspection {
            is_probe: true,
            ..Inspection::default()
        };
        let connector = self.connector(client_name, interrupt, inspection);
        let slots = self.cluster.one_slot_per_primary().into_iter();
        let hosts: Vec<_> = slots.filter_map(|slot| self.cluster.owner(slot)).collect();

        let by = Deadline::after(timeout);
        let results = survey(&connector, &hosts, RequiredRole::Primary, by, read, |_| {
            false
        });
        results
            .into_iter()
            .filter_map(|(_, result)| result.ok())
            .collect()
    }

    /// See [`Cluster::connect_node`].
    pub(super) fn connect_node(
        &self,
        node: &Address,
        client_name: &str,
        interrupt: &Arc<Interrupt>,
        inspection: Inspection,
        timeout: Duration,
    ) -> Result<Connection> {
        let connector = self.connector(client_name, interrupt, inspection);
        self.cluster.connect_node(node, &connector, timeout)
    }

    fn connector<'a>(
        &'a self,
        client_name: &'a str,
        interrupt: &'a Arc<Interrupt>,
        inspection: Inspection,
    ) -> Connector<'a> {
        Connector {
            options: &self.options,
            credentials: self.credentials.as_ref(),
            client_name,
            interrupt,
            listener: Arc::<Cluster>::clone(&self.cluster),
            origin: None,
            is_probe: inspection.is_probe,
            reads_history: inspection.history,
            replicas: inspection
                .replicas
                .map(|tracking| (&self.replicas, tracking)),
            name: None,
        }
    }

    pub(super) fn is_down(&self, node: &Address) -> bool {
        self.outage_of(node).is_some()
    }

    fn outage_of(&self, server: &Address) -> Option<String> {
        let outage = CircuitBreaker::of(server, &self.options).outage();
        outage.or_else(|| self.cluster.rejection(server))
    }

    /// Returns the circuit breaker of the server for `slot`, if that server is known.
    pub(super) fn breaker(&self, slot: u16) -> Option<Arc<CircuitBreaker>> {
        let server = match &self.options.addresses[..] {
            [only] => self.owner(slot).unwrap_or_else(|| only.clone()),
            _ => self.owner(slot)?,
        };
        Some(CircuitBreaker::of(&server, &self.options))
    }

    /// Like [`Self::outage`], but keeps the server's reply to the last connection attempt.
    pub(super) fn outage_error(&self, slot: u16) -> Option<Error> {
        let outage = self.outage(slot)?;
        let failure = self
            .breaker(slot)
            .and_then(|breaker| breaker.outage_error());
        Some(failure.unwrap_or_else(|| Error::new(ErrorKind::Connect, "connect", outage)))
    }

    /// Describes the current outage of the server for `slot`, if any.
    pub(super) fn outage(&self, slot: u16) -> Option<String> {
        if let Some(reason) = self.monitor.get().and_then(|m| m.primary().error()) {
            return Some(reason);
        }
        if let Some(node) = self.owner(slot) {
            return self.outage_of(&node);
        }

        // With several addresses, report an outage only if all are down.
        let mut outages = self.options.addresses.iter().map(|a| self.outage_of(a));
        let first = outages.next()?;
        if first.is_some() && outages.all(|outage| outage.is_some()) {
            return first;
        }

        self.detection_error.lock().clone()
    }
}
