//! The topic registry, a sorted set that allows listing topics without `SCAN`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{
    Result,
    error::ServerClass,
    log,
    net::{Connection, Deadline, Target},
    wire::{Keys, slot_of},
};

/// Each step on another cluster node may use the caller's remaining time divided by this.
const SHARE: u32 = 4;
/// Connect timeout when the registry's node is known to be down.
const BRIEF: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct Registry {
    key: String,
    home: Arc<Target>,
    client_name: String,
    /// Whether a permanent registration failure has been logged.
    told: AtomicBool,
}

impl Registry {
    pub(crate) fn new(keys: &Keys, target: &Target, client_name: String) -> Self {
        let key = keys.topics();
        Self {
            home: target.for_slot(slot_of(key.as_bytes())),
            key,
            client_name,
            told: AtomicBool::new(false),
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
    pub(super) fn list(&self, c: &mut Connection, topic: &str, by: Deadline) -> Result<bool> {
        let mut cmd = redis::cmd("ZADD");
        cmd.arg(&self.key).arg(0).arg(topic);
        let is_here = c.serves(&self.home);
        let listed = if is_here {
            c.call(&cmd, by.left())
        } else {
            // An outage of an unrelated node must not stall publishing.
            let patience = match self.home.down() {
                Some(_) => BRIEF.min(by.left()),
                None => by.left() / SHARE,
            };
            let there = Connection::dial(&self.home, &self.client_name, None, patience);
            there.and_then(|mut c| c.call(&cmd, by.left() / SHARE))
        };
        let e = match listed {
            Ok(_) => return Ok(true),
            Err(e) if is_here && !e.keeps_connection() => return Err(e.during("register a topic")),
            Err(e) => e,
        };
        let for_good = e.server_class() == Some(ServerClass::NoPermission)
            || e.server_code() == Some("WRONGTYPE");
        if !for_good {
            log::debug!("failed to register topic, will retry: {e} (topic={topic})");
        } else if !self.told.swap(true, Relaxed) {
            let key = &self.key;
            log::warn!(
                "cannot register topics, so they will be missing from topic lists: {e} \
                 (event=topic_register_failed topic={topic}); run ACL SETUSER <user> ~{key} \
                 +zadd, or use Admin::adopt"
            );
        }
        Ok(for_good)
    }
}

/// A registry on an unreachable host.
#[cfg(test)]
impl Default for Registry {
    fn default() -> Self {
        let nowhere = Target::parse("nowhere.invalid").unwrap();
        Self::new(&Keys::default(), &nowhere, String::new())
    }
}
