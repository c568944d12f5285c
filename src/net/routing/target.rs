//! The destination of a command.

use std::{sync::Arc, time::Duration};

use super::{
    dialer::{Connect, Dialer, is_worth_retrying, still_connecting},
    key_router::KeyRouter,
    link::NodeLink,
    monitor::TopologyProblem,
    router::{Inspection, Router},
};
use crate::{
    base::{Deadline, clock, fork::Process},
    config::{AclRole, AclRules, Address, ConnectOptions, Durability},
    error::{Error, ErrorKind, Result},
    net::{
        connection::{Connection, ErrorListener, Tracking, add_advice},
        replicas::{Evidence, NamedServer, ReplicaSet, ReplicaSets},
        transport::{DialTicket, Interrupt, circuit_breaker},
    },
    wire::slot_of,
};

/// The longest wait for another call's connection between two attempts. A server that accepts connections again is
/// noticed about as soon as after an outage.
const MAX_BORROW_WAIT: Duration = Duration::from_millis(500);

/// Waits up to the given time for an open connection that another call has finished with.
type Borrow<'a> = &'a dyn Fn(Duration) -> Option<Connection>;

/// The server that currently serves one hash slot. Outside a cluster, that is the primary.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    router: Arc<Router>,
    slot: u16,
    endpoint: Arc<str>,
    process: Process,
    /// The permissions that the client needs, for errors.
    acl: Option<Arc<AclRules>>,
    inspection: Inspection,
}

impl Target {
    pub(crate) fn new(options: ConnectOptions) -> Self {
        Self {
            endpoint: options.endpoint().into(),
            router: Arc::new(Router::new(options)),
            slot: 0,
            process: Process::default(),
            acl: None,
            inspection: Inspection::default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn parse(text: &str) -> Result<Self> {
        ConnectOptions::parse(text).map(Self::new)
    }

    pub(crate) fn slot(&self) -> u16 {
        self.slot
    }

    /// Returns the target for another slot of the same deployment.
    #[must_use]
    pub(crate) fn for_slot(&self, slot: u16) -> Arc<Self> {
        let mut target = self.clone();
        target.slot = slot;
        Arc::new(target)
    }

    /// Returns the target for the slot of `key`.
    #[must_use]
    pub(crate) fn for_key(&self, key: &[u8]) -> Arc<Self> {
        self.for_slot(slot_of(key))
    }

    /// Returns whether this is a cluster and `key` is in another slot.
    pub(crate) fn is_cross_slot(&self, key: &[u8]) -> bool {
        self.is_in_cluster() && slot_of(key) != self.slot
    }

    /// Returns a number that changes whenever a slot may have changed its owner.
    pub(crate) fn slot_map_generation(&self) -> u64 {
        self.router.cluster().generation()
    }

    /// Returns one target per primary, or just this target outside a cluster.
    pub(crate) fn nodes(&self) -> Vec<Arc<Self>> {
        let mut slots = self.router.cluster().one_slot_per_primary();
        if slots.is_empty() {
            slots.push(self.slot);
        }
        slots.into_iter().map(|slot| self.for_slot(slot)).collect()
    }

    /// See [`Router::survey_primaries`].
    pub(crate) fn survey_primaries<T: Send>(
        &self,
        client_name: &str,
        interrupt: &Arc<Interrupt>,
        timeout: Duration,
        read: fn(&mut Connection, Duration) -> Result<T>,
    ) -> Vec<T> {
        self.router
            .survey_primaries(client_name, interrupt, timeout, read)
    }

    pub(crate) fn options(&self) -> &ConnectOptions {
        self.router.options()
    }

    /// Returns the first configured address, with the Sentinel service name if there is one.
    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns the process that created this target. No other process may use it.
    #[inline]
    pub(crate) fn process(&self) -> &Process {
        &self.process
    }

    pub(crate) fn is_in_cluster(&self) -> bool {
        self.router.cluster().is_detected()
    }

    /// Returns whether another server may accept a command that was rejected with a redirect.
    pub(crate) fn can_redirect(&self) -> bool {
        self.is_in_cluster() || self.router.is_monitored()
    }

    /// Returns whether another server has named the primary. If it is unreachable, a failover may be in progress.
    pub(crate) fn is_discovered(&self) -> bool {
        self.is_in_cluster() || self.owner().is_some()
    }

    pub(crate) fn topology_problem(&self) -> Option<TopologyProblem> {
        self.router.problem()
    }

    #[cfg(feature = "admin")]
    pub(crate) fn known_replicas(&self) -> Option<u32> {
        self.router.known_replicas()
    }

    /// Returns this target for a client that needs `rules`. Its permission errors and those of its connections list them.
    #[must_use]
    pub(crate) fn with_acl(&self, rules: AclRules) -> Arc<Self> {
        let mut target = self.clone();
        target.acl = Some(Arc::new(
            rules.with(AclRole::Database, self.options().db != 0),
        ));
        Arc::new(target)
    }

    /// Returns this target for a client that needs the history ID of each connection. The handshake then reads it,
    /// which saves a round trip.
    #[must_use]
    pub(crate) fn with_history(&self) -> Arc<Self> {
        let mut target = self.clone();
        target.inspection.history = true;
        Arc::new(target)
    }

    /// Returns this target for a client whose writes wait for the replicas in sync, if `is_needed`. The handshake then
    /// finds the [replicas](Connection::replicas) of each connection.
    #[must_use]
    pub(crate) fn with_replicas(&self, is_needed: bool) -> Arc<Self> {
        let mut target = self.clone();
        target.inspection.replicas = is_needed.then_some(Tracking::Required);
        Arc::new(target)
    }

    pub(crate) fn tracks_replicas(&self) -> bool {
        self.inspection.replicas.is_some()
    }

    /// Like [`Self::with_replicas`], for writes with `durability`.
    #[must_use]
    pub(crate) fn for_waits(&self, durability: Durability) -> Arc<Self> {
        let mut target = self.clone();
        target.inspection.replicas = match durability.replicas {
            None => Some(Tracking::Required),
            Some(0) => None,
            Some(_) => Some(Tracking::Optional),
        };
        Arc::new(target)
    }

    /// Returns this target for an optional connection, whose failure is not reported as an outage.
    #[must_use]
    pub(crate) fn for_probe(&self) -> Arc<Self> {
        let mut target = self.clone();
        target.inspection.is_probe = true;
        Arc::new(target)
    }

    /// Returns the server behind the only configured address, unless the primary is discovered in another way.
    pub(crate) fn named_server(&self) -> Option<&NamedServer> {
        (!self.can_redirect()).then_some(&self.router.name)
    }

    pub(crate) fn replica_sets(&self) -> &ReplicaSets {
        &self.router.replicas
    }

    /// Returns whether `set` is that of the latest connection to this target's server.
    pub(crate) fn has_replica_set(&self, set: &Arc<ReplicaSet>) -> bool {
        let latest = self.replica_sets().latest(self.cluster_node().as_ref());
        latest.is_some_and(|latest| Arc::ptr_eq(&latest, set))
    }

    /// Returns each current primary whose replicas are tracked, and its set.
    pub(crate) fn tracked_primaries(&self) -> Vec<(Arc<Self>, Arc<ReplicaSet>)> {
        let sets = self.replica_sets();
        if sets.is_empty() {
            return Vec::new();
        }

        let with_set = |node: Arc<Self>| {
            let set = sets.latest(node.cluster_node().as_ref())?;
            Some((node, set))
        };
        self.nodes().into_iter().filter_map(with_set).collect()
    }

    /// Returns what is known, without a request, about whether the selected server is still the primary.
    pub(crate) fn evidence(&self) -> Evidence {
        self.router.evidence()
    }

    /// Returns the client's rules, including those for this deployment.
    pub(crate) fn acl_rules(&self) -> AclRules {
        let rules = self.acl.as_deref().cloned().unwrap_or_default();
        rules.with(AclRole::Cluster, self.is_in_cluster())
    }

    /// Lists the client's rules and those of `role` in a permission error, for a call that uses an optional feature.
    #[cold]
    pub(crate) fn advise_with(&self, e: Error, role: AclRole) -> Error {
        self.acl_rules().with(role, true).advise(e)
    }

    fn owner(&self) -> Option<Address> {
        self.router.owner(self.slot)
    }

    /// Returns the owner of the slot, or `None` if it is unknown or this is not a cluster.
    pub(crate) fn cluster_node(&self) -> Option<Address> {
        self.router.cluster().owner(self.slot)
    }

    /// Makes a connection of another target behave as if this target had opened it.
    pub(crate) fn adopt(&self, connection: &mut Connection) {
        connection.set_home_slot(self.slot);
        connection.set_acl(self.acl.as_ref());
    }

    /// Returns whether both targets map to the same server.
    pub(crate) fn same_node(&self, other: &Self) -> bool {
        self.slot == other.slot || self.owner() == other.owner()
    }

    /// Returns whether the server at `address` owns the slot, or the owner is unknown.
    pub(crate) fn is_served_by(&self, address: &Address) -> bool {
        self.owner().is_none_or(|owner| owner == *address)
    }

    /// Returns whether a connection of another target reaches this target's server. Does not allocate.
    pub(crate) fn can_reuse(&self, connection: &Connection) -> bool {
        self.reaches(connection, self.slot)
    }

    /// Returns whether `connection` was opened to the server of `slot`.
    pub(crate) fn reaches(&self, connection: &Connection, slot: u16) -> bool {
        !connection.is_in_cluster() || self.router.cluster().is_owner(slot, connection.address())
    }

    /// Describes the current outage of the server, if any.
    pub(crate) fn outage(&self) -> Option<String> {
        match self.process.check() {
            Ok(()) => self.router.outage(self.slot),
            Err(e) => Some(e.to_string()),
        }
    }

    /// Describes why the server accepts no new connection, if it still serves the open ones. That is not an outage.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.process.check().ok()?;
        self.router.breaker(self.slot)?.refusal()
    }

    /// Returns the error of a call that should not wait for a connection: the server is down, and few outages end
    /// within a short timeout.
    pub(crate) fn fast_failure(&self, deadline: Deadline) -> Option<Error> {
        if !deadline.is_short() {
            return None;
        }
        self.router.outage_error(self.slot)
    }

    /// Waits until a lane may [connect](Self::connect). Keep the ticket until then. Without TLS, lanes need no turn.
    ///
    /// The wait has no timeout of its own, because each turn before this one ends with the timeout of its attempt.
    ///
    /// # Errors
    ///
    /// Fails if interrupted, or if the server is down at one of the checks that `check_interval` separates.
    pub(crate) fn wait_for_lane_turn(
        &self,
        interrupt: &Arc<Interrupt>,
        check_interval: Duration,
    ) -> Result<Option<DialTicket>> {
        if self.options().tls.is_none() {
            return Ok(None);
        }

        self.process.check()?;
        let ticket = self.router.lane_queue(self.slot).join(interrupt);
        while !ticket.wait(clock::after(check_interval)) {
            if interrupt.is_aborted() {
                return Err(circuit_breaker::stopped(self.endpoint()));
            }
            if let Some(e) = self.router.outage_error(self.slot) {
                return Err(e);
            }
        }
        Ok(Some(ticket))
    }

    /// Opens a connection. In a cluster, it routes each command by its key.
    ///
    /// `timeout` covers the circuit breaker, the turn for TLS, DNS, connecting, the handshake and cluster discovery.
    /// `interrupt` can abort each step and stays attached to the socket.
    ///
    /// # Errors
    ///
    /// The kind is `Stopped` if interrupted, `Config` if the database does not exist, `Protocol` if the
    /// peer is not a Redis server, and otherwise `Connect`.
    pub(crate) fn connect(
        &self,
        client_name: &str,
        interrupt: Option<&Arc<Interrupt>>,
        timeout: Duration,
    ) -> Result<Connection> {
        self.process.check()?;
        let interrupt = interrupt.cloned().unwrap_or_default();
        let mut connection =
            self.router
                .connect(self.slot, client_name, &interrupt, self.inspection, timeout)?;
        connection.set_acl(self.acl.as_ref());

        if connection.is_in_cluster() {
            let home = NodeLink::home(connection.address().clone(), connection.replicas().cloned());
            let router = KeyRouter::new(
                Arc::clone(&self.router),
                self.slot,
                home,
                client_name,
                interrupt,
                self.inspection.replicas,
            );
            connection.set_router(Box::new(router));
        }
        Ok(connection)
    }

    /// Connects for a blocking call, retrying until about its deadline. The circuit breaker limits the retry rate.
    ///
    /// If the call has a short timeout, or less time than `connect_timeout`, the attempts run in the background, and
    /// the next call with the same `dialer` continues them. While the server refuses connections, the call also tries
    /// to `borrow` one.
    pub(crate) fn dial(
        &self,
        dialer: &mut Dialer,
        borrow: Borrow<'_>,
        client_name: &str,
        connect_timeout: Duration,
        deadline: Deadline,
    ) -> Result<Connection> {
        self.process.check()?;
        if deadline.timeout() >= connect_timeout && !deadline.is_short() {
            dialer.clear();
            return self.connect_until(borrow, client_name, None, connect_timeout, deadline);
        }

        let target = self.clone();
        let name = client_name.to_owned();
        let timeout = self.options().add_turn_wait(connect_timeout);
        let connect: Connect = Arc::new(move || target.connect(&name, None, timeout));

        // A request that is sent too late times out, which could close each new connection in turn.
        let divisor = if deadline.is_short() { 2 } else { 8 };
        let reserve = deadline.timeout() / divisor;
        let time_left = || deadline.remaining().saturating_sub(reserve);
        loop {
            let has_failed = dialer.last_error().is_some();
            if let Some(connection) = self.try_borrow(borrow, has_failed, time_left()) {
                dialer.clear();
                return Ok(connection);
            }

            dialer.keep_retrying(&connect);
            let fails_fast = self.fast_failure(deadline).is_some();
            let Some(result) = dialer.wait(time_left(), fails_fast, &connect) else {
                let cause = dialer
                    .last_error()
                    .or_else(|| self.router.outage_error(self.slot));
                return Err(cause.unwrap_or_else(|| still_connecting(deadline.timeout())));
            };

            match result {
                Ok(mut connection) if self.is_served_by(connection.address()) => {
                    self.adopt(&mut connection);
                    return Ok(connection);
                }
                Err(e) if !is_worth_retrying(&e) => return Err(e),
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Connects a lane in the first half of a short `deadline`, for a request that is not worth a longer wait.
    ///
    /// An attempt that takes longer does not count as an outage, which would affect every user of the server.
    pub(crate) fn dial_optional(
        &self,
        client_name: &str,
        connect_timeout: Duration,
        deadline: Deadline,
    ) -> Result<Connection> {
        let time_left = || deadline.remaining().saturating_sub(deadline.timeout() / 2);

        // An abandoned attempt continues, so without turns a publisher could wait for the handshakes of all lanes.
        let join = || self.router.lane_queue(self.slot).join(&Arc::default());
        let ticket = self.options().tls.is_some().then(join);
        let by = clock::after(time_left());
        let has_turn = ticket.as_ref().is_none_or(|ticket| ticket.wait(by));
        if !has_turn || time_left().is_zero() {
            let e = Error::new(
                ErrorKind::Connect,
                "connect",
                "timed out behind other lanes",
            );
            return Err(self.add_context(e));
        }

        let dialer = &mut Dialer::default();
        self.dial(dialer, &|_| None, client_name, connect_timeout, deadline)
    }

    /// Connects on this thread, retrying until the deadline or an interrupt.
    pub(crate) fn connect_until(
        &self,
        borrow: Borrow<'_>,
        client_name: &str,
        interrupt: Option<&Arc<Interrupt>>,
        connect_timeout: Duration,
        deadline: Deadline,
    ) -> Result<Connection> {
        let connect_timeout = self.options().add_turn_wait(connect_timeout);
        let mut last_error: Option<Error> = None;
        loop {
            let has_failed = last_error.is_some();
            if let Some(connection) = self.try_borrow(borrow, has_failed, deadline.remaining()) {
                return Ok(connection);
            }

            // The last attempt may be too short to find the cause.
            let is_near_deadline = deadline.remaining() < deadline.timeout() / 8;
            match self.connect(
                client_name,
                interrupt,
                deadline.remaining().min(connect_timeout),
            ) {
                Err(e) if e.is_retryable() => {
                    let e = last_error.filter(|_| is_near_deadline).unwrap_or(e);
                    if deadline.remaining().is_zero() {
                        return Err(e);
                    }
                    last_error = Some(e);
                }
                done => return done,
            }
        }
    }

    /// Calls `borrow` if the caller's last attempt `has_failed`, or the next one would probably be refused.
    fn try_borrow(
        &self,
        borrow: Borrow<'_>,
        has_failed: bool,
        time_left: Duration,
    ) -> Option<Connection> {
        if !has_failed && self.refusal().is_none() {
            return None;
        }

        // Leave time for an attempt, because no other call may have a connection.
        borrow(MAX_BORROW_WAIT.min(time_left / 2))
    }

    /// Adds the endpoint and advice to an error if it has none, and updates the slot map from the error.
    #[cold]
    pub(crate) fn add_context(&self, e: Error) -> Error {
        let e = match (e.endpoint(), self.owner()) {
            (Some(_), _) => e,
            (None, Some(node)) => e.with_endpoint(node.to_string()),
            (None, None) => e.with_endpoint(self.endpoint()),
        };
        self.update_slot_map(&e);
        match &self.acl {
            Some(rules) => add_advice(e, rules, self.is_in_cluster()),
            None => e,
        }
    }

    pub(super) fn update_slot_map(&self, e: &Error) {
        self.router.cluster().on_error_reply(e);
    }
}
