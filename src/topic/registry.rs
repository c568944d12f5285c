//! The topic registry, a sorted set that allows listing topics without `SCAN`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{
    base::{Deadline, lock::Mutex, log},
    error::Result,
    net::{
        Connection, Dialer, Target,
        commands::{self, Request},
    },
    wire::{Keys, slot_of},
};

/// Each step on another cluster node may use the caller's remaining time divided by this.
const TIMEOUT_DIVISOR: u32 = 4;
/// How long a caller waits for a connection when the registry's node is known to be down.
/// It is short because that node must not stall publishing to others.
const OUTAGE_CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct TopicRegistry {
    key: String,
    server: Arc<Target>,
    client_name: String,
    /// Keeps an attempt that has outlasted its caller, because the node is distant.
    dialer: Mutex<Dialer>,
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
            dialer: Mutex::default(),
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
        let result = self.run(c, &commands::zadd(&self.key, (0, topic)), deadline);
        let Err(e) = result.map_err(|e| e.with_operation("register a topic"))? else {
            return Ok(true);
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

    /// Registers those of `topics` whose entry is missing or has another score. Otherwise like [`register`](Self::register).
    pub(crate) fn restore(
        &self,
        c: &mut Connection,
        topics: &[&str],
        deadline: Deadline,
    ) -> Result<()> {
        if self.warned.load(Relaxed) {
            return Ok(());
        }

        if self.server.is_served_by(c.address()) || self.server.outage().is_some() {
            return self.register_missing(c, topics, deadline);
        }

        // No publish waits for this check, so it can wait for the handshake of a distant node.
        let timeout = deadline.timeout();
        let connection = self.server.connect(&self.client_name, None, timeout);
        let restored = connection
            .and_then(|mut c| self.register_missing(&mut c, topics, Deadline::after(timeout)));
        if let Err(e) = restored {
            log::debug!("failed to check the topic registry, will retry: {e}");
        }
        Ok(())
    }

    fn register_missing(
        &self,
        c: &mut Connection,
        topics: &[&str],
        deadline: Deadline,
    ) -> Result<()> {
        let scores = self.run(c, &commands::zmscore(&self.key, topics), deadline)?;
        let scores = scores.unwrap_or_else(|e| {
            log::debug!("failed to check the topic registry, will retry: {e}");
            Vec::new()
        });
        for (topic, score) in topics.iter().zip(scores) {
            // Paging by name requires that all members have the same score.
            if score != Some(0.0) {
                self.register(c, topic, deadline)?;
            }
        }
        Ok(())
    }

    /// Runs `request` on the registry's server. The outer error means that `c` has become unusable.
    fn run<T: 'static>(
        &self,
        c: &mut Connection,
        request: &Request<T>,
        deadline: Deadline,
    ) -> Result<Result<T>> {
        if self.server.is_served_by(c.address()) {
            return match request.run(c, deadline.remaining()) {
                Err(e) if !e.is_connection_reusable() => Err(e),
                result => Ok(result),
            };
        }

        // An outage of an unrelated node must not stall publishing.
        let timeout = match self.server.outage() {
            Some(_) => OUTAGE_CONNECT_TIMEOUT.min(deadline.remaining()),
            None => deadline.remaining() / TIMEOUT_DIVISOR,
        };
        let connect_timeout = self.server.options().effective_connect_timeout();
        let mut dialer = std::mem::take(&mut *self.dialer.lock());
        let connection = self.server.dial(
            &mut dialer,
            &|_| None,
            &self.client_name,
            connect_timeout,
            Deadline::after(timeout),
        );
        *self.dialer.lock() = dialer;

        Ok(
            connection
                .and_then(|mut c| request.run(&mut c, deadline.remaining() / TIMEOUT_DIVISOR)),
        )
    }
}
