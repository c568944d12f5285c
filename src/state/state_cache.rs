//! The keyed state that one batch has loaded and changed.

use std::collections::HashMap;

use super::{
    command::{Command, Reply},
    condition::Condition,
};

/// `None` if the key does not exist.
pub(crate) type StateValue = Option<Vec<u8>>;

/// Like the other effects, changes belong to the *current* message until it is *completed*.
#[derive(Default)]
pub(super) struct StateCache {
    indexes: HashMap<Vec<u8>, usize>,
    entries: Vec<Entry>,
    current_reads: Vec<usize>,
    current_writes: Vec<(usize, StateValue)>,
    /// The approximate size of the completed changes.
    written_bytes: usize,
}

#[derive(Default)]
struct Entry {
    key: Vec<u8>,
    /// The value in Redis, if known.
    stored: Option<StateValue>,
    /// The last value that a completed message has written.
    written: Option<StateValue>,
    /// Whether a completed message has read the key. A value that was only loaded cannot cause a conflict.
    is_read: bool,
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
        own.map(|(_, value)| value)
            .or(entry.written.as_ref())
            .or(entry.stored.as_ref())
    }

    pub(super) fn set_stored(&mut self, index: usize, value: StateValue) {
        self.entries[index].stored = Some(value);
    }

    /// Returns a loaded value, and makes the commit depend on it unless the current message has written it.
    pub(super) fn read(&mut self, index: usize) -> Option<&[u8]> {
        if self.current_writes.iter().all(|(i, _)| *i != index) {
            self.current_reads.push(index);
        }
        self.peek(index)?.as_deref()
    }

    pub(super) fn write(&mut self, index: usize, value: StateValue) {
        self.current_writes.push((index, value));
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

        for (index, value) in self.current_writes.drain(..) {
            let bytes = value.as_ref().map_or(0, Vec::len);
            let previous = self.entries[index].written.replace(value);
            if previous.is_none() {
                self.written_bytes += bytes;
            }
        }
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
        let mut expected = Vec::new();
        for entry in &mut self.entries {
            if entry.is_read
                && let Some(stored) = &entry.stored
            {
                get = get.key(&entry.key);
                expected.push(stored.clone().map_or(Reply::Nil, Reply::Text));
            }

            entry.is_read = false;
            let Some(written) = entry.written.take() else {
                continue;
            };

            match &written {
                Some(value) => set = set.key(&entry.key).arg(value),
                None => delete = delete.key(&entry.key),
            }
            entry.stored = Some(written);
        }

        self.written_bytes = 0;
        let has_keys = |command: &Command| command.keys().next().is_some();
        let condition = has_keys(&get).then(|| Condition::unchanged(get, Reply::Array(expected)));
        (
            condition,
            [set, delete].into_iter().filter(has_keys).collect(),
        )
    }

    /// Forgets everything, because other writers can change the values between two batches.
    pub(super) fn clear(&mut self) {
        self.complete(false);
        self.indexes.clear();
        self.entries.clear();
        self.written_bytes = 0;
    }
}
