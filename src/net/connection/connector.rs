//! Opens a connection to one server: circuit breaker, a turn for TLS, transport, then handshake.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::{Duration, Instant},
};

use super::{
    Connection,
    node::{ErrorListener, NodeConnection},
};
use crate::{
    base::{clock, fork::Process},
    config::{Address, ConnectOptions},
    error::{Error, ErrorKind, Result},
    net::{
        handshake::{CredentialsCache, Handshake, HistoryId, RequiredRole, RunId},
        replicas::{NamedServer, ReplicaSets},
        transport::{CircuitBreaker, Interrupt, circuit_breaker, dial},
    },
    wire::resp::ReplyReader,
};

/// Without TLS, the timeout divided by this is reserved for connecting after waiting at the circuit breaker.
const DIAL_RESERVE_DIVISOR: u32 = 4;

/// For this long after a failed attempt, new connections assume that the server has restarted.
const RECENT_OUTAGE: Duration = Duration::from_secs(10);

/// Why a connection needs the replicas of its server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::net) enum Tracking {
    /// Its writes wait for those in sync.
    Required,
    /// Its writes wait for a fixed number. Only the barriers of late waits depend on the set.
    Optional,
}

/// The parameters of a connection attempt that are the same for every server.
#[derive(Clone)]
pub(in crate::net) struct Connector<'a> {
    pub(in crate::net) options: &'a ConnectOptions,
    pub(in crate::net) credentials: Option<&'a Arc<CredentialsCache>>,
    pub(in crate::net) client_name: &'a str,
    pub(in crate::net) interrupt: &'a Arc<Interrupt>,
    pub(in crate::net) listener: Arc<dyn ErrorListener>,
    /// For a discovered address: the server that announced it and the settings to check.
    pub(in crate::net) origin: Option<&'a str>,
    /// Bypasses the circuit breaker, so that a short timeout is not reported as an outage.
    pub(in crate::net) is_probe: bool,
    /// Whether the handshake also reads the history ID.
    pub(in crate::net) reads_history: bool,
    /// Set if the connection's writes wait for replicas.
    pub(in crate::net) replicas: Option<(&'a ReplicaSets, Tracking)>,
    /// Set for the only configured address, which can move to another server.
    pub(in crate::net) name: Option<&'a NamedServer>,
}

impl Connector<'_> {
    /// Connects to exactly this server. `timeout` covers all steps.
    ///
    /// With TLS, the wait for a turn takes at most half of it, because the server also works for a handshake that is
    /// abandoned. See [`ConnectOptions::add_turn_wait`].
    pub(in crate::net) fn connect(
        &self,
        address: &Address,
        required_role: RequiredRole,
        timeout: Duration,
    ) -> Result<Connection> {
        let breaker = if self.is_probe {
            CircuitBreaker::private(address)
        } else {
            CircuitBreaker::of(address, self.options)
        };
        let deadline = clock::after(timeout);

        let needs_turn = self.options.tls.is_some();
        let reserve = if needs_turn {
            timeout / 2
        } else {
            (timeout / DIAL_RESERVE_DIVISOR).min(Duration::from_secs(1))
        };
        let interrupt = self.interrupt;
        let start_by = clock::after(timeout.saturating_sub(reserve));
        let mut permit = breaker.acquire(interrupt, start_by)?;

        let turn = needs_turn.then(|| permit.wait_for_turn(interrupt, start_by));
        if matches!(turn, Some(None)) {
            permit.abandoned();
            if interrupt.is_aborted() {
                return Err(circuit_breaker::stopped(breaker.endpoint()));
            }
            if let Some(e) = breaker.outage_error() {
                return Err(e);
            }

            let description = "timed out behind other TLS handshakes of this process; retry";
            let e = Error::new(ErrorKind::Connect, "connect", description);
            return Err(e.with_endpoint(breaker.endpoint()));
        }

        if clock::now() >= deadline {
            // No attempt was made, so do not count a failure.
            permit.abandoned();
            let description = "timed out before the connection attempt started";
            let e = Error::new(ErrorKind::Connect, "connect", description);
            return Err(e.with_endpoint(breaker.endpoint()));
        }

        // Other attempts wait for this turn, so the unused part of the wait does not extend it.
        let timeout = self.options.without_turn_wait(timeout);
        let deadline = deadline.min(clock::after(timeout));

        match self.open(address, required_role, &breaker, deadline, timeout) {
            Ok(connection) => {
                permit.succeeded();
                Ok(connection)
            }
            Err(_) if interrupt.is_aborted() => {
                permit.abandoned();
                Err(circuit_breaker::stopped(breaker.endpoint()))
            }
            Err(e) => {
                let e = self.add_origin(e.with_endpoint(breaker.endpoint()));
                permit.failed(&e);
                Err(e)
            }
        }
    }

    /// Opens the socket and runs the handshake by `deadline`. `timeout` is only for error messages.
    fn open(
        &self,
        address: &Address,
        required_role: RequiredRole,
        breaker: &Arc<CircuitBreaker>,
        deadline: Instant,
        timeout: Duration,
    ) -> Result<Connection> {
        let interrupt = self.interrupt;
        let demotions = breaker.demotions();

        let socket = dial::connect(address, interrupt, deadline, timeout)?;
        let socket = Arc::new(socket);
        // Attach before the handshake, so that a silent server cannot delay shutdown.
        interrupt.attach(&socket);
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.options.tls {
            dial::start_tls(&socket, address, tls, deadline, timeout)?;
        }

        let login = match self.credentials {
            Some(cache) => Some(cache.login(interrupt, deadline)?),
            None => None,
        };
        let provided = login
            .as_ref()
            .map(|l| self.options.with_credentials(l.credentials()));

        let mut replies = ReplyReader::default();
        let handshake = Handshake {
            socket: &socket,
            replies: &mut replies,
            address,
            options: provided.as_ref().unwrap_or(self.options),
            required_role,
            reads_history: self.reads_history
                || self.replicas.is_some()
                || self.name.is_some_and(NamedServer::is_replicating),
            deadline,
            timeout,
        };

        let mut server = handshake.run(self.client_name)?;
        let info = server.info.take();
        let info = info.as_ref().map(Result::as_deref);
        let history_id = info.and_then(Result::ok).map(HistoryId::from_info);
        let run_id = info.and_then(Result::ok).and_then(RunId::from_info);
        if let Some(client) = &mut server.client {
            client.history = history_id;
        }

        // A refused connection must not make its server's set the latest.
        if let Some(name) = self.name.filter(|_| !server.is_in_cluster()) {
            name.add(&socket, address, info)?;
        }

        let replicas = match self.replicas.zip(info) {
            Some(((_, Tracking::Optional), Err(_))) | None => None,
            Some(((sets, _), info)) => sets.of_connection(address, &socket, info)?,
        };
        if let Some(set) = &replicas {
            set.attach(&socket);
        }

        let node = NodeConnection {
            server,
            replicas,
            socket,
            address: address.clone(),
            breaker: Arc::clone(breaker),
            _counted: breaker.count_connection(),
            listener: Arc::clone(&self.listener),
            process: Process::default(),
            broken: AtomicBool::new(false),
            demotions,
            login: login.map(Box::new),
            times_only_silence: false,
            upload: None,
            max_allowance: breaker.uploads.longest(),
        };
        Ok(Connection {
            history_id,
            run_id,
            follows_outage: breaker.has_failed_within(RECENT_OUTAGE),
            ..Connection::new(node, replies)
        })
    }

    /// Adds the origin of the address to an error, unless the error is the reply of a server.
    pub(in crate::net) fn add_origin(&self, e: Error) -> Error {
        match self.origin {
            Some(origin) if e.server_code().is_none() => {
                let message = format!("{} ({origin})", e.message());
                e.with_message(message)
            }
            _ => e,
        }
    }
}
