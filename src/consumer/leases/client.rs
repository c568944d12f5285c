//! The connection of the assignment task, and what it has learned about its server.

use std::{sync::Arc, time::Duration};

use redis::{ToRedisArgs, Value};

use super::lease::Lease;
use crate::{
    base::clock,
    error::{Error, ErrorKind, Result},
    net::{Connection, IdleCheck, PooledConnection, scripts::Script},
};

/// The last observed server time.
#[derive(Clone, Copy, Default)]
struct ServerClock {
    ms: u64,
    /// When the request was sent, on the local boot clock.
    requested_ms: u64,
}

impl ServerClock {
    /// Estimates the server time after `time` has passed. Errs on the late side.
    fn after(self, time: Duration) -> u64 {
        let since = clock::boot_ms().saturating_sub(self.requested_ms);
        self.ms + since + clock::ceil_ms(time)
    }
}

/// What a connection needs before it can run a lease script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Readiness {
    Ready,
    /// The pool has lent another connection, which may reach another server.
    Replaced,
    /// The last connection has failed or was closed.
    Interrupted,
}

pub(super) struct LeaseClient {
    lease: Arc<Lease>,
    pub(super) connection: PooledConnection,
    /// The ID of the connection on which the server was probed; `None` after a connection failure.
    probed: Option<u64>,
    server: ServerClock,
}

impl LeaseClient {
    pub(super) fn new(lease: &Arc<Lease>) -> Self {
        let interrupt = lease.mailbox().interrupt();
        Self {
            lease: Arc::clone(lease),
            connection: lease.tasks.connection(&lease.env.target, interrupt),
            probed: None,
            server: ServerClock::default(),
        }
    }

    pub(super) fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns `true` from a connection failure until the next [`connect`](Self::connect).
    pub(super) fn has_failed(&self) -> bool {
        self.probed.is_none()
    }

    /// Borrows an open connection if there is one.
    pub(super) fn readiness(&mut self) -> Readiness {
        match (self.probed, self.connection.get(IdleCheck::Open)) {
            (Some(probed), Some(open)) if probed == open.id() => Readiness::Ready,
            (Some(_), Some(_)) => Readiness::Replaced,
            _ => Readiness::Interrupted,
        }
    }

    /// Connects if needed, and reads the server's capabilities. Returns its time in ms.
    pub(super) fn connect(&mut self, connect_timeout: Duration, timeout: Duration) -> Result<u64> {
        self.probed = None;
        let lease = &self.lease;
        let connection = self.connection.get_or_connect(connect_timeout)?;
        let has_field_ttl = lease.probe_field_ttl(connection, timeout)?;

        let requested_ms = clock::boot_ms();
        let ms = lease
            .time(connection, timeout)
            .map_err(|e| e.with_operation("renew leases"))?;

        lease.set_has_field_ttl(has_field_ttl);
        self.probed = Some(connection.id());
        self.set_server_time(ms, requested_ms);
        Ok(ms)
    }

    /// Records the server's time from the reply to a request that was sent at `requested_ms` on the boot clock.
    pub(super) fn set_server_time(&mut self, ms: u64, requested_ms: u64) {
        self.server = ServerClock { ms, requested_ms };
    }

    pub(super) fn on_error(&mut self, e: &Error) {
        self.connection.on_error(e);
        if self.connection.current().is_none() {
            self.probed = None;
        }
    }

    /// Runs a request if connected. Returns `None` on failure.
    pub(super) fn query<T>(&mut self, run: impl FnOnce(&mut Connection) -> Result<T>) -> Option<T> {
        let reply = run(self.connection.current()?);
        reply.inspect_err(|e| self.on_error(e)).ok()
    }

    /// Runs a lease script with a deadline, so that it has no effect if it arrives after the
    /// timeout. Adds the keys and the arguments of the preludes: the first two, and the last.
    pub(super) fn call(
        &mut self,
        script: &Script,
        args: impl ToRedisArgs,
        operation: &'static str,
        timeout: Duration,
    ) -> Result<Value> {
        let lease = &self.lease;
        let server = self.server;
        let Some(connection) = self.connection.current() else {
            return Err(Error::new(ErrorKind::Io, operation, "not connected"));
        };

        let keys = &lease.env.keys;
        let keys = (&keys.ownership, &keys.expiries, &keys.wakeups);
        let ttl_ms = clock::ceil_ms(lease.ttl());
        let args = (lease.expiry_mode(), ttl_ms, args, server.after(timeout));
        let reply = script.invoke(connection, keys, args, timeout);
        reply.map_err(|e| {
            if e.server_code() == Some("LATE") {
                // Clock drift also causes this. Reconnecting reads the server time again.
                let description = "the request reached the server after its deadline";
                return lease.with_context(Error::new(ErrorKind::Timeout, operation, description));
            }

            lease.with_context(e.with_operation(operation))
        })
    }
}
