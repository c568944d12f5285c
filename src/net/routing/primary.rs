//! The one primary that all connections of a client use, outside a cluster.
//!
//! A switch shuts down every socket to the previous primary, so the hot paths need no check. A
//! blocked read returns immediately, and the next write fails before it sends a byte.

use std::{sync::Arc, time::Duration};

use crate::{
    base::{Deadline, clock, lock::Mutex},
    config::Address,
    error::{Error, ErrorKind, Result, ServerErrorKind},
    net::{
        connection::{Connection, ConnectionSet, Connector},
        handshake::RequiredRole,
        transport::{CircuitBreaker, Interrupt, circuit_breaker, signals::REROUTE},
    },
};

/// Delay after a failed attempt, so that retrying callers do not spin.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Primary(Mutex<PrimaryState>);

#[derive(Debug, Default)]
struct PrimaryState {
    /// The primary, or the reason why there is none. `None` until the hosts have been polled.
    selected: Option<Result<Address>>,
    /// See [`Connector::origin`].
    origin: Option<String>,
    connections: ConnectionSet,
    /// The threads that are connecting.
    connecting: Vec<Arc<Interrupt>>,
    /// Counts the changes of `selected`.
    generation: u64,
    has_connected: bool,
}

impl Primary {
    pub(super) fn address(&self) -> Option<Address> {
        self.0.lock().selected.as_ref()?.as_ref().ok().cloned()
    }

    /// Returns the reason why no primary is selected.
    pub(super) fn error(&self) -> Option<String> {
        let state = self.0.lock();
        Some(state.selected.as_ref()?.as_ref().err()?.to_string())
    }

    /// Sets the primary. A change closes all connections and restarts all connection attempts.
    pub(super) fn select(&self, selected: Result<Address>, origin: Option<String>) {
        let mut state = self.0.lock();
        let previous = state.selected.as_ref().map(|s| s.as_ref().ok());
        if previous != Some(selected.as_ref().ok()) {
            state.generation += 1;
            state.connections.retire(|_| true);
            for interrupt in &state.connecting {
                interrupt.abort(REROUTE);
            }
        }

        state.selected = Some(selected);
        state.origin = origin;
    }

    /// Connects to the primary. If it has become unreachable, waits for it or for its successor.
    pub(super) fn connect(
        &self,
        connector: &Connector<'_>,
        deadline: Deadline,
    ) -> Result<Connection> {
        let interrupt = connector.interrupt;
        loop {
            let (generation, selected) = self.begin_attempt(interrupt);
            let origin = self.0.lock().origin.clone();
            let connector = &Connector {
                origin: origin.as_deref(),
                ..connector.clone()
            };

            let is_discovering = selected.is_none();
            let result = match &selected {
                Some(Ok(primary)) => {
                    connector.connect(primary, RequiredRole::Primary, deadline.remaining())
                }
                Some(Err(e)) => Err(e.clone()),
                None => Err(timeout_error(connector, deadline)),
            };
            if result.is_err() {
                interrupt.pause(RETRY_DELAY.min(deadline.remaining()));
            }

            // A primary that only refuses connections gets no successor, and the caller may be able to borrow one.
            let is_refusing = selected.and_then(Result::ok).is_some_and(|primary| {
                CircuitBreaker::of(&primary, connector.options)
                    .refusal()
                    .is_some()
            });

            let mut state = self.0.lock();
            if let Some(at) = state
                .connecting
                .iter()
                .position(|i| Arc::ptr_eq(i, interrupt))
            {
                state.connecting.swap_remove(at);
            }

            interrupt.clear(REROUTE);
            let (e, should_retry) = match result {
                _ if state.generation != generation => (timeout_error(connector, deadline), true),
                Ok(connection) => {
                    state.connections.insert(&connection);
                    state.has_connected = true;
                    return Ok(connection);
                }
                Err(e) => {
                    // At startup the cause is more likely a wrong setting than a failover.
                    let is_outage = state.has_connected
                        && !is_refusing
                        && e.kind() == ErrorKind::Connect
                        && e.server_error_kind() != Some(ServerErrorKind::Auth);
                    (e, is_discovering || is_outage)
                }
            };

            drop(state);
            if interrupt.is_aborted() {
                return Err(circuit_breaker::stopped(e.endpoint().unwrap_or_default()));
            }

            // A command sent just before the deadline would time out with an unknown outcome.
            let limit = connector.options.without_turn_wait(deadline.timeout());
            let elapsed = deadline.timeout().saturating_sub(deadline.remaining());
            if !should_retry || elapsed >= limit / 8 * 7 {
                return Err(e);
            }
        }
    }

    /// Registers a connecting thread, and returns the generation and the selected primary.
    fn begin_attempt(&self, interrupt: &Arc<Interrupt>) -> (u64, Option<Result<Address>>) {
        let mut state = self.0.lock();
        state.connecting.push(Arc::clone(interrupt));
        (state.generation, state.selected.clone())
    }
}

fn timeout_error(connector: &Connector<'_>, deadline: Deadline) -> Error {
    let ms = clock::ceil_ms(connector.options.without_turn_wait(deadline.timeout()));
    let message = format!("no primary was found within {ms} ms");
    Error::new(ErrorKind::Connect, "connect", message).with_endpoint(connector.options.endpoint())
}
