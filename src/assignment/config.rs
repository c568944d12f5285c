//! Configuration and connection setup shared by both assignment strategies.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    background::TaskPool,
    commands,
    error::{Error, Result, ServerErrorKind},
    net::{Connection, Target},
    wire::PRESENCE,
};

#[derive(Clone, Debug)]
pub(crate) struct AssignmentConfig {
    pub(crate) topic: Arc<str>,
    pub(crate) consumer: Arc<str>,
    pub(crate) target: Arc<Target>,
    pub(crate) tasks: Arc<TaskPool>,
    pub(crate) connect_timeout: Duration,
    /// The key of the ownership hash.
    pub(crate) owners_key: String,
    /// The key of the expiry set, used on servers without hash field expiry.
    pub(crate) expiries_key: String,
    pub(crate) ttl: Duration,
    pub(crate) renew: Duration,
    /// The maximum number of partitions to acquire (leases only).
    pub(crate) max_partitions: Option<u32>,
    /// Only partitions where `p % modulo == remainder` are acquired (leases only).
    pub(crate) modulo: u32,
    pub(crate) remainder: u32,
    pub(crate) shutdown_timeout: Duration,
}

impl AssignmentConfig {
    /// Returns the timeout of one request.
    pub(super) fn timeout(&self) -> Duration {
        self.connect_timeout.min(self.ttl / 3)
    }

    /// Probes whether the server supports hash field expiry.
    pub(super) fn has_field_ttl(
        &self,
        connection: &mut Connection,
        timeout: Duration,
    ) -> Result<bool> {
        let probe = commands::hpttl(&self.owners_key, PRESENCE);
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
        self.target.add_context(e.with_key(&self.owners_key))
    }
}

/// Displays the log fields that identify the consumer.
impl fmt::Display for AssignmentConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic={} consumer={}", self.topic, self.consumer)
    }
}
