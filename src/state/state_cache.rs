//! The keyed state that one batch has loaded and changed.

use std::{collections::HashMap, time::Duration};

use super::{
    command::{Command, Reply},
    condition::Condition,
};
use crate::base::clock;

/// `None` if the key does not exist.
pub(crate) type StateValue = Option<Vec<u8>>;

/// Like the other effects, changes belong to the *current* message until it is *completed*.
#[derive(Default)]
pub(super) struct StateCache {
    indexes: HashMap<Vec<u8>, usize>,
    entries: Vec<Entry>,
    current_reads: Vec<usize>,
    current_writes: Vec<(usize, Write)>,
    /// The approximate size of the completed changes.
    written_bytes: usize,
}

struct Write {
    value: StateValue,
    ttl: Option<Duration>,
}

#[derive(Default)]
struct Entry {
    key: Vec<u8>,
    /// The value in Redis, if known.
    stored: Option<StateValue>,
    /// The last value that a completed message has written.
    written: Option<Write>,
    /// Whether a completed message has read the key. A value that was only loaded cannot cause a conflict.
    is_read: bool,
    /// Whether the connection has watched the key since before `stored` was loaded. The commit need not compare it then.
    is_watched: bool,
}

impl StateCache {
    /// Returns the index of the entry for `key`, and adds it if needed.
    pub(super) fn index(&mut self, key: &[u8]) -> usize {
        if let Some(index) = self.indexes.get(key) {
            return *index;
        }
        self.indexes.insert(key.into(), self.entries.len());
        self.entries.push(Entry {
            key: key.into(),
            ..Entry::default()
        });
        self.entries.len() - 1
    }

    pub(super) fn key(&self, index: usize) -> &[u8] {
        &self.entries[index].key
    }

    /// Returns the value that the current message sees, or `None` if it must be loaded.
    pub(super) fn peek(&self, index: usize) -> Option<&StateValue> {
        let own = self.current_writes.iter().rfind(|(i, _)| *i == index);
        let entry = &self.entries[index];
        let write = own.map(|(_, write)| write).or(entry.written.as_ref());
        write.map(|write| &write.value).or(entry.stored.as_ref())
    }

    pub(super) fn set_stored(&mut self, index: usize, value: StateValue, is_watched: bool) {
        let entry = &mut self.entries[index];
        entry.stored = Some(value);
        entry.is_watched = is_watched;
    }

    /// Makes the next commit compare all values that were read. Call it when the connection stops watching.
    pub(super) fn forget_watches(&mut self) {
        for entry in &mut self.entries {
            entry.is_watched = false;
        }
    }

    /// Returns a loaded value, and makes the commit depend on it unless the current message has written it.
    pub(super) fn read(&mut self, index: usize) -> Option<&[u8]> {
        if self.current_writes.iter().all(|(i, _)| *i != index) {
            self.current_reads.push(index);
        }
        self.peek(index)?.as_deref()
    }

    pub(super) fn write(&mut self, index: usize, value: StateValue, ttl: Option<Duration>) {
        self.current_writes.push((index, Write { value, ttl }));
    }

    /// Completes the current message. A failed one keeps only its reads, which decided the failure.
    pub(super) fn complete(&mut self, succeeded: bool) {
        for index in self.current_reads.drain(..) {
            self.entries[index].is_read = true;
        }
        if !succeeded {
            self.current_writes.clear();
            return;
        }

        for (index, write) in self.current_writes.drain(..) {
            let bytes = write.value.as_ref().map_or(0, Vec::len);
            let previous = self.entries[index].written.replace(write);
            if previous.is_none() {
                self.written_bytes += bytes;
            }
        }
    }

    /// Returns the keys that the completed messages have written.
    pub(super) fn written_keys(&self) -> impl Iterator<Item = &[u8]> {
        let written = self.entries.iter().filter(|entry| entry.written.is_some());
        written.map(|entry| &*entry.key)
    }

    pub(super) fn written_bytes(&self) -> usize {
        self.written_bytes
    }

    /// Returns `true` if the completed messages have neither reads nor writes.
    pub(super) fn is_empty(&self) -> bool {
        self.entries
            .iter()
            .all(|entry| !entry.is_read && entry.written.is_none())
    }

    /// Removes the completed messages, and returns the condition and the commands that commit them. The cache then
    /// assumes that the commit succeeds.
    pub(super) fn take_commit(&mut self) -> (Option<Condition>, Vec<Command>) {
        let mut get = Command::new("MGET");
        let mut set = Command::new("MSET");
        let mut delete = Command::new("DEL");
        let mut writes = Vec::new();
        let mut expected = Vec::new();
        for entry in &mut self.entries {
            if entry.is_read
                && !entry.is_watched
                && let Some(stored) = &entry.stored
            {
                get = get.key(&entry.key);
                expected.push(stored.clone().map_or(Reply::Nil, Reply::Text));
            }

            entry.is_read = false;
            let Some(written) = entry.written.take() else {
                continue;
            };

            match (&written.value, written.ttl) {
                (Some(value), Some(ttl)) => {
                    let expiring = Command::new("SET").key(&entry.key).arg(value);
                    writes.push(expiring.arg("PX").arg(clock::ceil_ms(ttl)));
                }
                (Some(value), None) => set = set.key(&entry.key).arg(value),
                (None, _) => delete = delete.key(&entry.key),
            }
            entry.stored = Some(written.value);
        }

        self.written_bytes = 0;
        let has_keys = |command: &Command| command.keys().next().is_some();
        let condition = has_keys(&get).then(|| Condition::unchanged(get, Reply::Array(expected)));
        writes.extend([set, delete].into_iter().filter(has_keys));
        (condition, writes)
    }

    /// Forgets everything, because other writers can change the values between two batches.
    pub(super) fn clear(&mut self) {
        self.complete(false);
        self.indexes.clear();
        self.entries.clear();
        self.written_bytes = 0;
    }
}
