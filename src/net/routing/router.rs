//! Detects whether the servers are standalone or a cluster, and routes new connections.

use std::{sync::Arc, time::Duration};

use super::{
    cluster::{Cluster, delay_error},
    standalone::Standalone,
};
use crate::{
    config::ConnectOptions,
    error::Result,
    net::{
        circuit_breaker::CircuitBreaker,
        connection::{Connection, Connector},
        interrupt::Interrupt,
    },
    runtime::Deadline,
};

/// The known servers behind one connection string.
#[derive(Debug)]
pub(super) struct Router {
    options: ConnectOptions,
    standalone: Standalone,
    cluster: Arc<Cluster>,
}

impl Router {
    pub(super) fn new(options: ConnectOptions) -> Self {
        Self {
            options,
            standalone: Standalone::default(),
            cluster: Arc::default(),
        }
    }

    pub(super) fn options(&self) -> &ConnectOptions {
        &self.options
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Connects to the primary that serves `slot`.
    pub(super) fn connect(
        &self,
        slot: u16,
        client_name: &str,
        interrupt: &Arc<Interrupt>,
        timeout: Duration,
    ) -> Result<Connection> {
        let connector = Connector {
            options: &self.options,
            client_name,
            interrupt,
            listener: Arc::<Cluster>::clone(&self.cluster),
        };
        let deadline = Deadline::after(timeout);
        if !self.cluster.is_detected() {
            let mut seed = self.standalone.connect(&connector, timeout)?;
            if !seed.is_in_cluster() {
                return Ok(seed);
            }
            let loaded = self.cluster.load_slots(&mut seed, deadline.remaining());
            loaded.map_err(|e| delay_error(e, &connector, deadline))?;
            if self.cluster.owner(slot).as_ref() == Some(seed.address()) {
                return Ok(seed);
            }
        }
        self.cluster.connect(slot, &connector, deadline)
    }

    /// Describes the current outage of the server for `slot`, if any.
    pub(super) fn outage(&self, slot: u16) -> Option<String> {
        let outage = |address: &_| CircuitBreaker::of(address, &self.options).outage();
        if let Some(node) = self.cluster.owner(slot) {
            return outage(&node);
        }
        // With several addresses, report an outage only if all are down.
        let mut all = self.options.addresses.iter().map(outage);
        all.next()?.filter(|_| all.all(|down| down.is_some()))
    }
}
