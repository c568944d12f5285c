//! Detects the kind of deployment and routes new connections.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use super::{
    cluster::{Cluster, delay_error},
    monitor::{Monitor, TopologyProblem},
    replication::Replication,
    sentinel::Sentinel,
    standalone::Standalone,
};
use crate::{
    config::{Address, ConnectOptions},
    error::Result,
    net::{
        connection::{Connection, Connector},
        handshake::CredentialsCache,
        transport::{CircuitBreaker, Interrupt},
    },
    runtime::Deadline,
};

/// The known servers behind one connection string.
#[derive(Debug)]
pub(super) struct Router {
    options: ConnectOptions,
    credentials: Option<Arc<CredentialsCache>>,
    standalone: Standalone,
    /// Started by the first connection to Sentinel, or to one of several servers outside a cluster.
    monitor: OnceLock<Monitor>,
    cluster: Arc<Cluster>,
}

impl Router {
    pub(super) fn new(options: ConnectOptions) -> Self {
        Self {
            credentials: options.provider.clone().map(CredentialsCache::new),
            options,
            standalone: Standalone::default(),
            monitor: OnceLock::new(),
            cluster: Arc::default(),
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

    /// Connects to the primary that serves `slot`.
    pub(super) fn connect(
        &self,
        slot: u16,
        client_name: &str,
        interrupt: &Arc<Interrupt>,
        timeout: Duration,
    ) -> Result<Connection> {
        let connector = self.connector(client_name, interrupt);
        let deadline = Deadline::after(timeout);
        if let Some(service) = &self.options.sentinel.service {
            let start =
                || Monitor::start(&Sentinel::new(service), &self.options.for_sentinels(), None);
            self.monitor.get_or_init(start);
        }
        if let Some(monitor) = self.monitor.get() {
            return monitor.primary().connect(&connector, deadline);
        }
        if !self.cluster.is_detected() {
            let mut seed = self.standalone.connect(&connector, timeout)?;
            if !seed.is_in_cluster() {
                if self.options.addresses.len() == 1 {
                    return Ok(seed);
                }
                // Another listed server may be a primary too.
                let start = || {
                    Monitor::start(
                        &Replication::default(),
                        &self.options,
                        connector.credentials,
                    )
                };
                let monitor = self.monitor.get_or_init(start);
                return monitor.primary().connect(&connector, deadline);
            }
            let loaded = self.cluster.load_slots(&mut seed, deadline.remaining());
            loaded.map_err(|e| delay_error(e, &connector, deadline))?;
            if self.cluster.owner(slot).as_ref() == Some(seed.address()) {
                return Ok(seed);
            }
        }
        self.cluster.connect(slot, &connector, deadline)
    }

    /// See [`Cluster::connect_node`].
    pub(super) fn connect_node(
        &self,
        node: &Address,
        client_name: &str,
        interrupt: &Arc<Interrupt>,
        timeout: Duration,
    ) -> Result<Connection> {
        self.cluster
            .connect_node(node, &self.connector(client_name, interrupt), timeout)
    }

    fn connector<'a>(
        &'a self,
        client_name: &'a str,
        interrupt: &'a Arc<Interrupt>,
    ) -> Connector<'a> {
        Connector {
            options: &self.options,
            credentials: self.credentials.as_ref(),
            client_name,
            interrupt,
            listener: Arc::<Cluster>::clone(&self.cluster),
        }
    }

    pub(super) fn is_down(&self, node: &Address) -> bool {
        CircuitBreaker::of(node, &self.options).outage().is_some()
    }

    /// Describes the current outage of the server for `slot`, if any.
    pub(super) fn outage(&self, slot: u16) -> Option<String> {
        let outage = |address: &_| CircuitBreaker::of(address, &self.options).outage();
        if let Some(reason) = self.monitor.get().and_then(|m| m.primary().error()) {
            return Some(reason);
        }
        if let Some(node) = self.owner(slot) {
            return outage(&node);
        }
        // With several addresses, report an outage only if all are down.
        let mut all = self.options.addresses.iter().map(outage);
        all.next()?.filter(|_| all.all(|down| down.is_some()))
    }
}
