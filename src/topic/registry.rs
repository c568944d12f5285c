//! The topic registry, a sorted set that allows listing topics without `SCAN`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{
    base::{Deadline, log},
    error::Result,
    net::{Connection, Target, commands},
    wire::{Keys, slot_of},
};

/// Each step on another cluster node may use the caller's remaining time divided by this.
const TIMEOUT_DIVISOR: u32 = 4;
/// Connect timeout when the registry's node is known to be down.
const OUTAGE_CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct TopicRegistry {
    key: String,
    server: Arc<Target>,
    client_name: String,
    /// Whether a permanent registration failure has been logged.
    warned: AtomicBool,
}

impl TopicRegistry {
    pub(crate) fn new(keys: &Keys, target: &Target, client_name: String) -> Self {
        let key = keys.topics();
        Self {
            server: target.for_slot(slot_of(key.as_bytes())),
            key,
            client_name,
            warned: AtomicBool::new(false),
        }
    }

    /// Registers a topic. Returns `false` if the call should be retried later.
    ///
    /// Takes one round trip, on a temporary connection if the registry is on another cluster node.
    ///
    /// # Errors
    ///
    /// Fails only if `c` has become unusable. Server errors are just logged, because only topic
    /// discovery needs the registry.
    pub(crate) fn register(
        &self,
        c: &mut Connection,
        topic: &str,
        deadline: Deadline,
    ) -> Result<bool> {
        let cmd = commands::zadd(&self.key, (0, topic));
        let same_node = self.server.is_served_by(c.address());
        let result = if same_node {
            c.call(&cmd, deadline.remaining())
        } else {
            // An outage of an unrelated node must not stall publishing.
            let timeout = match self.server.outage() {
                Some(_) => OUTAGE_CONNECT_TIMEOUT.min(deadline.remaining()),
                None => deadline.remaining() / TIMEOUT_DIVISOR,
            };
            let connection = self.server.connect(&self.client_name, None, timeout);
            connection.and_then(|mut c| c.call(&cmd, deadline.remaining() / TIMEOUT_DIVISOR))
        };

        let e = match result {
            Ok(_) => return Ok(true),
            Err(e) if same_node && !e.is_connection_reusable() => {
                return Err(e.with_operation("register a topic"));
            }
            Err(e) => e,
        };

        let is_permanent = e.is_denied() || e.server_code() == Some("WRONGTYPE");
        if !is_permanent {
            log::debug!("failed to register topic, will retry: {e} (topic={topic})");
        } else if !self.warned.swap(true, Relaxed) {
            let key = &self.key;
            log::warn!(
                "cannot register topics, so they will be missing from topic lists: {e} \
                 (event=topic_register_failed topic={topic}); allow writes to {key}, or use \
                 Admin::adopt"
            );
        }

        Ok(is_permanent)
    }
}
