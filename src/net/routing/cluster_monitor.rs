//! Keeps the slot map up to date in the background, and closes the connections to replaced primaries.
//!
//! It closes them only if the old primary is silent or outdated. Otherwise that server replies with `MOVED`, which has
//! a known outcome, unlike a request on a closed socket.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    cluster::Cluster,
    monitor::{CLIENT_NAME, POLL_INTERVAL, POLL_TIMEOUT},
    survey::survey,
    view::View,
    worker::Worker,
};
use crate::{
    base::{Deadline, clock, log},
    config::{Address, ConnectOptions},
    net::{
        connection::{Connection, Connector},
        handshake::{CredentialsCache, RequiredRole::AnyNode},
        transport::{CircuitBreaker, Interrupt, STOP},
    },
};

/// A node that does not reply for this long is treated as silent. That is not reported as an outage.
/// It is short because it delays the survey of the other nodes.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay between queries to a replaced primary that has not yet learned of its replacement.
/// Several queries must fit into `REPLY_TIMEOUT`.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The delay after a survey that found no usable slot map.
/// A survey connects to many nodes, so this exceeds `POLL_INTERVAL`.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// A survey includes this many discovered nodes, and all configured hosts.
const MAX_SURVEYED_NODES: usize = 8;
/// How long the known cluster must be unreachable before a minority of the configured hosts can replace it.
/// A brief outage must not move the client to another deployment.
const MINORITY_DELAY: Duration = Duration::from_secs(15);

/// Starts the thread. It polls one node, and surveys the others when that node is unusable.
pub(super) fn start(
    cluster: &Arc<Cluster>,
    options: &ConnectOptions,
    credentials: Option<&Arc<CredentialsCache>>,
) -> Worker {
    let cluster = Arc::clone(cluster);
    let options = options.clone();
    let credentials = credentials.cloned();
    let interrupt = Arc::<Interrupt>::default();

    Worker::start(Arc::clone(&interrupt), move || {
        let mut monitor = ClusterMonitor {
            connector: Connector {
                options: &options,
                credentials: credentials.as_ref(),
                client_name: CLIENT_NAME,
                interrupt: &interrupt,
                listener: Arc::<Cluster>::clone(&cluster),
                origin: None,
                is_probe: true,
                reads_history: false,
                replicas: None,
                name: None,
            },
            cluster: &cluster,
            node: cluster.source(),
            connection: None,
            next_survey: clock::now(),
            unreachable_since: None,
        };
        loop {
            let polled = monitor.poll().filter(|view| !view.is_down);
            if let Some(view) = polled.or_else(|| monitor.find_node()) {
                monitor.apply(view);
                monitor.retry_abandoned_node();
            }
            if interrupt.next_round(POLL_INTERVAL, 0).is_none() {
                return;
            }
        }
    })
}

struct ClusterMonitor<'a> {
    cluster: &'a Cluster,
    connector: Connector<'a>,
    /// The node to poll.
    node: Option<Address>,
    connection: Option<Connection>,
    next_survey: Instant,
    /// Set while no node of the known cluster replies.
    unreachable_since: Option<Instant>,
}

impl ClusterMonitor<'_> {
    /// Returns the view of the polled node. Stops polling a node that fails or has left the cluster.
    fn poll(&mut self) -> Option<View> {
        let node = self.node.take()?;
        let connection = self.connection.take().filter(|c| *c.address() == node);
        let mut connection = match connection {
            Some(connection) => connection,
            // A silent node must not delay the survey, which gives a distant one the whole `connect_timeout`.
            None => self
                .connector
                .connect(&node, AnyNode, 2 * REPLY_TIMEOUT)
                .ok()?,
        };

        let view = View::read(&mut connection, REPLY_TIMEOUT).ok()?;
        if !self.cluster.includes(&view) {
            return None;
        }

        self.node = Some(node);
        self.connection = Some(connection);
        Some(view)
    }

    /// Connects to a node that counts as down although no thread tries to reach it. The node may have no open
    /// connection whose reply would end the outage.
    fn retry_abandoned_node(&self) {
        let options = self.connector.options;
        let mut nodes = self.cluster.nodes().into_iter();
        if let Some(node) =
            nodes.find(|node| CircuitBreaker::of(node, options).has_abandoned_outage())
        {
            let shared = Connector {
                is_probe: false,
                ..self.connector.clone()
            };
            // The circuit breaker records the result. No failover is noticed meanwhile, which limits the time.
            let _ = shared.connect(&node, AnyNode, POLL_TIMEOUT);
        }
    }

    /// Selects the node to poll, and returns its view unless the cluster is down.
    fn find_node(&mut self) -> Option<View> {
        if clock::now() < self.next_survey {
            return None;
        }

        let seeds = &self.connector.options.addresses;
        let mut hosts = self.cluster.nodes();
        hosts.retain(|node| !seeds.contains(node));
        fastrand::shuffle(&mut hosts);
        hosts.truncate(MAX_SURVEYED_NODES);
        hosts.extend_from_slice(seeds);

        let is_member = |view: &View| self.cluster.includes(view);
        let by = Deadline::after(self.connector.options.effective_connect_timeout());
        let mut members = Vec::new();
        let mut others = Vec::new();
        for (host, result) in survey(&self.connector, &hosts, AnyNode, by, View::read, is_member) {
            match result {
                Ok(view) if is_member(&view) => members.push(view),
                Ok(view) if seeds.contains(host) => others.push(view),
                _ => {}
            }
        }

        let member = View::newest(members.iter()).cloned();
        let view = member.or_else(|| self.find_rebuilt_cluster(&others));
        self.node = view.as_ref().map(|view| view.source.clone());
        if view.is_some() {
            self.unreachable_since = None;
        }

        let view = view.filter(|view| !view.is_down);
        if view.is_none() {
            self.next_survey = clock::after(SURVEY_INTERVAL);
        }
        view
    }

    /// Returns the deployment that the configured hosts belong to, when the known cluster is unreachable.
    fn find_rebuilt_cluster(&mut self, views: &[View]) -> Option<View> {
        let since = *self.unreachable_since.get_or_insert_with(clock::now);
        if views.is_empty() || self.cluster.source().is_none() {
            return None;
        }

        let (view, votes) = View::elect(views).ok()?;
        let is_majority = 2 * votes > self.connector.options.addresses.len();
        if !is_majority && clock::now() < since + MINORITY_DELAY {
            return None;
        }

        log::warn!(
            "the known cluster is unreachable, using the deployment at a configured address \
                 (event=cluster_replaced server={})",
            view.source
        );
        Some(view.clone())
    }

    /// Updates the slot map, and closes the connections to each replaced primary that stays silent or outdated.
    ///
    /// The other replaced primaries reply `MOVED`, so their commands keep a known outcome.
    fn apply(&self, view: View) {
        let epoch = view.epoch;
        let mut uninformed = self.cluster.set_view(view);

        let by = Deadline::after(REPLY_TIMEOUT);
        while !uninformed.is_empty() && !by.remaining().is_zero() {
            let hosts: Vec<_> = uninformed.iter().map(|(old, _)| old.clone()).collect();
            let mut is_any_outdated = false;
            for (host, result) in
                survey(&self.connector, &hosts, AnyNode, by, View::read, |_| false)
            {
                match result {
                    // A node of another cluster has unrelated epochs, so it is neither informed nor worth waiting for.
                    Ok(view) if !self.cluster.includes(&view) => {}
                    Ok(view) if view.epoch < epoch => is_any_outdated = true,
                    Ok(_) => uninformed.retain(|(old, _)| old != host),
                    Err(_) => {}
                }
            }

            // Even in a planned failover, the polled node can learn of the promotion before the old primary does.
            // New requests already follow the new map, so this wait affects only those in flight.
            if !is_any_outdated || self.connector.interrupt.sleep(RECHECK_INTERVAL, STOP) {
                break;
            }
        }

        for (old, new) in uninformed {
            self.cluster.close_connections(&old);
            log::warn!(
                "switched all connections to a new primary (event=primary_changed from={old} \
                 to={new})"
            );
        }
    }
}
