//! The consumer, task pool and server probes of the assignment task.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    background::TaskPool,
    commands,
    consumer_env::ConsumerEnv,
    error::{Error, Result, ServerErrorKind},
    net::Connection,
    wire::PRESENCE,
};

#[derive(Clone, Debug)]
pub(crate) struct AssignmentContext {
    pub(crate) env: Arc<ConsumerEnv>,
    pub(crate) tasks: Arc<TaskPool>,
}

impl AssignmentContext {
    #[cfg(test)]
    pub(crate) fn for_test(url: &str, ttl: Duration, renew: Duration) -> Self {
        let settings = crate::config::ConsumerSettings::new("t");
        Self {
            env: Arc::new(ConsumerEnv::for_test(
                url,
                settings.lease_ttl(ttl).lease_renew(renew),
            )),
            tasks: TaskPool::new("leases", "leases"),
        }
    }

    pub(super) fn ttl(&self) -> Duration {
        self.env.settings.lease_ttl
    }

    pub(super) fn renew(&self) -> Duration {
        self.env.settings.lease_renew
    }

    /// Returns the timeout of one request.
    pub(super) fn timeout(&self) -> Duration {
        self.env.timeout.min(self.ttl() / 3)
    }

    /// Probes whether the server supports hash field expiry.
    pub(super) fn has_field_ttl(
        &self,
        connection: &mut Connection,
        timeout: Duration,
    ) -> Result<bool> {
        let probe = commands::hpttl(&self.env.keys.ownership, PRESENCE);
        match connection.call(&probe, timeout) {
            Ok(_) => Ok(true),
            Err(e) if e.server_error_kind() == Some(ServerErrorKind::UnknownCommand) => Ok(false),
            // The command exists. The next request reports the missing permissions.
            Err(e) if e.is_denied() => Ok(true),
            Err(e) => Err(self.with_context(e)),
        }
    }

    /// Returns the server time in ms. Blocks for one round trip.
    pub(super) fn time(&self, connection: &mut Connection, timeout: Duration) -> Result<u64> {
        let time = commands::time().run(connection, timeout);
        time.map_err(|e| self.with_context(e))
    }

    pub(super) fn with_context(&self, e: Error) -> Error {
        self.env
            .target
            .add_context(e.with_key(&self.env.keys.ownership))
    }
}

/// Displays the log fields that identify the consumer.
impl fmt::Display for AssignmentContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.env.fmt(f)
    }
}
