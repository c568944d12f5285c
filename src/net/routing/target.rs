//! The destination of a command, and retries after cluster redirects.

use std::{sync::Arc, time::Duration};

use super::router::Router;
use crate::{
    config::{Address, ConnectOptions},
    error::{Error, Outcome, Result},
    net::{
        connection::{Connection, ErrorListener},
        interrupt::Interrupt,
    },
    runtime::{Deadline, exponential, fork::Process},
};

/// Backoff while a slot is migrating or has no primary.
const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// `MOVED` replies beyond this number are delayed, in case two nodes redirect to each other.
const MAX_IMMEDIATE_REDIRECTS: u32 = 4;

/// Whichever server currently serves one hash slot. Outside a cluster, that is the primary.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    router: Arc<Router>,
    slot: u16,
    endpoint: Arc<str>,
    process: Process,
}

impl Target {
    pub(crate) fn new(options: ConnectOptions) -> Self {
        Self {
            endpoint: options.addresses[0].to_string().into(),
            router: Arc::new(Router::new(options)),
            slot: 0,
            process: Process::default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn parse(text: &str) -> Result<Self> {
        ConnectOptions::parse(text).map(Self::new)
    }

    /// Returns the target for another slot of the same deployment.
    #[must_use]
    pub(crate) fn for_slot(&self, slot: u16) -> Arc<Self> {
        let mut target = self.clone();
        target.slot = slot;
        Arc::new(target)
    }

    /// Returns one target per primary, or just this target outside a cluster.
    pub(crate) fn nodes(&self) -> Vec<Arc<Self>> {
        let mut slots = self.router.cluster().one_slot_per_primary();
        if slots.is_empty() {
            slots.push(self.slot);
        }
        slots.into_iter().map(|slot| self.for_slot(slot)).collect()
    }

    pub(crate) fn options(&self) -> &ConnectOptions {
        self.router.options()
    }

    /// Returns the first configured address.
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

    fn owner(&self) -> Option<Address> {
        self.router.cluster().owner(self.slot)
    }

    /// Returns whether both targets map to the same server.
    pub(crate) fn same_node(&self, other: &Self) -> bool {
        self.slot == other.slot || self.owner() == other.owner()
    }

    /// Returns whether the server at `address` owns the slot, or the owner is unknown.
    pub(crate) fn is_served_by(&self, address: &Address) -> bool {
        self.owner().is_none_or(|owner| owner == *address)
    }

    /// Describes the current outage of the server, if any.
    pub(crate) fn outage(&self) -> Option<String> {
        match self.process.check() {
            Ok(()) => self.router.outage(self.slot),
            Err(e) => Some(e.to_string()),
        }
    }

    /// Opens a connection.
    ///
    /// `timeout` covers the circuit breaker, DNS, connecting, the handshake and cluster discovery.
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
        self.router
            .connect(self.slot, client_name, &interrupt, timeout)
    }

    /// Adds the endpoint to an error if it has none, and updates the slot map from the error.
    #[cold]
    pub(crate) fn add_context(&self, e: Error) -> Error {
        let e = match (e.endpoint(), self.owner()) {
            (Some(_), _) => e,
            (None, Some(node)) => e.with_endpoint(node.to_string()),
            (None, None) => e.with_endpoint(self.endpoint()),
        };
        self.router.cluster().on_error_reply(&e);
        e
    }

    /// Runs `f`, retrying on cluster redirects until the deadline.
    pub(crate) fn follow_redirects<T>(
        &self,
        deadline: Deadline,
        mut f: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let mut redirects = RedirectState::default();
        loop {
            let e = match f() {
                Err(e) => e,
                done => return done,
            };
            if let Some(e) = redirects.on_error(e, self, deadline) {
                return Err(e);
            }
        }
    }
}

/// Returns whether the error is a redirect or temporary cluster error, and the command was not
/// executed.
pub(crate) fn is_redirect(e: &Error) -> bool {
    const CODES: [&str; 5] = ["MOVED", "ASK", "TRYAGAIN", "READONLY", "CLUSTERDOWN"];
    e.outcome() == Outcome::NotApplied && e.server_code().is_some_and(|code| CODES.contains(&code))
}

/// Tracks the redirects of one call.
#[derive(Debug, Default)]
pub(crate) struct RedirectState {
    last_redirect: Option<Error>,
    /// `MOVED` replies since the slot was last seen migrating.
    moves: u32,
    backoffs: u32,
}

impl RedirectState {
    /// Returns `None` if the call should be retried, or the final error. May sleep with exponential
    /// backoff before a retry.
    #[cold]
    pub(crate) fn on_error(
        &mut self,
        e: Error,
        target: &Target,
        deadline: Deadline,
    ) -> Option<Error> {
        target.router.cluster().on_error_reply(&e);
        if e.outcome() != Outcome::NotApplied || !target.is_in_cluster() {
            return Some(e);
        }
        if deadline.remaining().is_zero() {
            // Prefer the redirect error, which is more informative than a timeout.
            return Some(self.last_redirect.take().unwrap_or(e));
        }
        if !is_redirect(&e) {
            return Some(e);
        }
        if let Some(delay) = self.next_delay(&e) {
            let remaining = deadline.remaining();
            Interrupt::default().pause(delay.min(remaining));
            if delay >= remaining {
                // A command sent now would time out with an unknown outcome.
                return Some(e);
            }
        }
        self.last_redirect = Some(e);
        None
    }

    /// Returns the backoff before the next attempt, or `None` to retry immediately.
    ///
    /// `MOVED` ends a migration, so it must not inherit the backoff that grew during the migration.
    fn next_delay(&mut self, redirect: &Error) -> Option<Duration> {
        match redirect.server_code() {
            Some("MOVED") if self.moves < MAX_IMMEDIATE_REDIRECTS => {
                self.moves += 1;
                self.backoffs = 0;
                return None;
            }
            Some("ASK" | "TRYAGAIN") => self.moves = 0,
            _ => {}
        }
        self.backoffs += 1;
        Some(exponential(self.backoffs, MIN_BACKOFF, MAX_BACKOFF, 25))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delay(state: &mut RedirectState, code: &str) -> Option<Duration> {
        state.next_delay(&Error::server("call", format!("{code} 7 a:1").as_bytes()))
    }

    #[test]
    fn moved_is_followed_immediately_after_each_long_migration() {
        let mut state = RedirectState::default();
        for _ in 0..10 {
            assert!(delay(&mut state, "ASK").unwrap() < 2 * MIN_BACKOFF);
            for _ in 0..10 {
                delay(&mut state, "TRYAGAIN");
            }
            assert!(delay(&mut state, "ASK").unwrap() >= MAX_BACKOFF);
            assert_eq!(delay(&mut state, "MOVED"), None);
        }
    }

    #[test]
    fn redirect_loop_backs_off() {
        let mut state = RedirectState::default();
        let delays: Vec<_> = (0..12).map(|_| delay(&mut state, "MOVED")).collect();
        assert_eq!(delays[..4], [None; 4]);
        assert!(delays[4].is_some() && delays[11] >= Some(MAX_BACKOFF));
    }
}
