//! Runs single commands on the keys that have one prefix and hash tag.

use std::{fmt, sync::Arc, time::Duration};

use redis::{Cmd, Value};

use crate::{
    background::ServiceHandle,
    base::{Deadline, clock},
    config::{AclRole, AclRules},
    error::{Error, Result},
    net::{Connection, Pool, Target, follow_redirects},
    publisher::{CallSlot, CallSlots, MAX_CONCURRENT_CALLS, dial},
    services::Context,
    wire::client_name,
};

/// Borrows a connection for each command.
pub(crate) struct PrefixClient {
    target: Arc<Target>,
    connect_timeout: Duration,
    timeout: Duration,
    prefix: String,
    pool: Arc<Pool>,
    slots: CallSlots<Permit>,
    /// Closes the surplus connections, even if the handle outlives its `Streams`.
    _watcher: Arc<ServiceHandle>,
}

/// A call has no state of its own, and takes a connection for each attempt.
struct Permit;

impl CallSlot for Permit {
    fn check_out(&mut self) {}

    fn check_in(&mut self) {}
}

impl PrefixClient {
    pub(crate) fn new(
        context: &Context,
        kind: &str,
        name: &str,
        role: AclRole,
        prefix: String,
    ) -> Self {
        let acl = AclRules::of(role).keys(&prefix);
        let target = context.target.for_key(prefix.as_bytes()).with_acl(acl);
        let client_name = client_name(&[kind, name, &context.pod]);
        Self {
            pool: context.new_handle_pool(&client_name),
            slots: CallSlots::new(MAX_CONCURRENT_CALLS),
            _watcher: Arc::clone(&context.watcher),
            target,
            connect_timeout: context.settings.effective_connect_timeout(),
            timeout: context.settings.publish_timeout,
            prefix,
        }
    }

    pub(crate) fn key(&self, id: &[u8]) -> Vec<u8> {
        [self.prefix.as_bytes(), id].concat()
    }

    pub(crate) fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    pub(crate) fn call(&self, cmd: &Cmd, deadline: Deadline) -> Result<Value> {
        let permit = self.slots.acquire(deadline, || Permit);
        let _permit = permit.map_err(|e| self.add_context(e))?;

        follow_redirects(&self.target, deadline, || {
            let mut connection = self.take_or_connect(deadline)?;
            let reply = connection.call(cmd, deadline);
            match &reply {
                Err(e) if !e.is_connection_reusable() => self.pool.close_stale(|_| true),
                _ => self.pool.put(connection, clock::coarse_ms()),
            }
            reply
        })
    }

    fn take_or_connect(&self, deadline: Deadline) -> Result<Connection> {
        while let Some(mut idle) = self.pool.take(|_| true) {
            if self.target.can_reuse(&idle.connection) && idle.connection.check_idle().is_ok() {
                return Ok(idle.connection);
            }
        }

        let connect = |wait| self.target.connect(self.pool.client_name(), None, wait);
        dial(self.connect_timeout, deadline, connect).map_err(|e| self.add_context(e))
    }

    pub(crate) fn add_context(&self, e: Error) -> Error {
        self.target.add_context(e.with_key(&self.prefix))
    }
}

impl fmt::Debug for PrefixClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} on {}", self.prefix, self.target.endpoint())
    }
}
