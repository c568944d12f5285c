//! The list of all topics, in which whoever uses one writes it down, so that nobody has to look through all keys
//! of a server to find them.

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

/// The share of a caller's time that the node of a cluster which has the list may take to be reached.
const SHARE: u32 = 4;
/// What it may take while it is known to be out of reach.
const BRIEF: Duration = Duration::from_millis(250);

/// The list, as one process sees it.
#[derive(Debug)]
pub(crate) struct Registry {
    key: String,
    /// Where it is.
    home: Arc<Target>,
    client_name: String,
    /// Whether it was told that the list may not be written.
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

    /// Writes a topic down. Returns false where that is not possible for now. Blocks for a round trip over the
    /// topic's own connection, or, where a cluster has the list elsewhere, one that is made for it.
    ///
    /// # Errors
    ///
    /// The connection is of no use any more. What the server refuses is no error: nothing but finding the topic
    /// depends on it.
    pub(super) fn list(&self, c: &mut Connection, topic: &str, by: Deadline) -> Result<bool> {
        let mut cmd = redis::cmd("ZADD");
        cmd.arg(&self.key).arg(0).arg(topic);
        let is_here = c.serves(&self.home);
        let listed = if is_here {
            c.call(&cmd, by.left())
        } else {
            // Publishing is not to suffer for long from a node that it does not need, nor again and again.
            let patience = match self.home.down() {
                Some(_) => BRIEF.min(by.left()),
                None => by.left() / SHARE,
            };
            let there = Connection::dial(&self.home, &self.client_name, None, patience);
            there.and_then(|mut c| c.call(&cmd, by.left() / SHARE))
        };
        let e = match listed {
            Ok(_) => return Ok(true),
            Err(e) if is_here && !e.keeps_connection() => return Err(e.during("list a topic")),
            Err(e) => e,
        };
        let for_good = e.server_class() == Some(ServerClass::NoPermission)
            || e.server_code() == Some("WRONGTYPE");
        if !for_good {
            log::debug!("topic {topic}: not written down among the topics for now: {e}");
        } else if !self.told.swap(true, Relaxed) {
            let key = &self.key;
            log::warn!(
                "topic {topic} is not written down among the topics, nor are others that this process uses: \
                 operators find them by Admin::adopt only. ACL SETUSER <user> ~{key} +zadd grants it: {e}"
            );
        }
        Ok(for_good)
    }
}

/// One that is nowhere.
#[cfg(test)]
impl Default for Registry {
    fn default() -> Self {
        let nowhere = Target::parse("nowhere.invalid").unwrap();
        Self::new(&Keys::default(), &nowhere, String::new())
    }
}
