//! A connection for single commands on the keys that have one prefix and hash tag.

use std::{fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use redis::{Cmd, Value};

use crate::{
    base::Deadline,
    config::{AclRole, AclRules},
    error::{Error, Result},
    net::{PooledConnection, Target, follow_redirects},
    publisher::{dial, lock_until},
    services::Context,
    wire::client_name,
};

/// Connects on first use, and runs one command at a time.
pub(crate) struct PrefixClient {
    target: Arc<Target>,
    connect_timeout: Duration,
    timeout: Duration,
    prefix: String,
    connection: Mutex<PooledConnection>,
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
            connection: Mutex::new(PooledConnection::private(&client_name, &target)),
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
        let lock = lock_until(&self.connection, deadline, "other callers");
        let mut connection = lock.map_err(|e| self.add_context(e))?;
        follow_redirects(&self.target, deadline, || {
            let connected = dial(self.connect_timeout, deadline, |wait| {
                connection.take_or_connect(wait)
            });
            let mut c = connected.map_err(|e| self.add_context(e))?;
            let reply = c.call(cmd, deadline);
            connection.restore(c);
            reply.inspect_err(|e| connection.on_error(e))
        })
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
