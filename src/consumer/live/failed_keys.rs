//! The keys whose latest message has failed, so that the handler has an outdated value or none.

use std::{collections::BTreeMap, fmt};

use crate::{base::escape::Escaped, message::IndexEntry, wire::StreamId};

/// Beyond this number, only the partitions of failed keys are recorded.
const MAX_KEYS: usize = 10_000;

const MAX_CAUSE_CHARS: usize = 300;

/// Displays as a clause for an error.
#[derive(Clone)]
pub(super) struct FailedMessage {
    partition: u32,
    id: StreamId,
    /// If above 1, any of this many messages from `id` on may have caused the failure.
    count: usize,
    cause: String,
}

impl FailedMessage {
    pub(super) fn new(partition: u32, id: StreamId, count: usize, cause: &str) -> Self {
        Self {
            partition,
            id,
            count,
            cause: cause.chars().take(MAX_CAUSE_CHARS).collect(),
        }
    }
}

impl fmt::Display for FailedMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { partition, id, .. } = self;
        if self.count > 1 {
            write!(f, "a batch of {} from ", self.count)?;
        }
        let cause = Escaped(&self.cause);
        write!(f, "message {id} in partition {partition} failed: {cause}")
    }
}

struct FailedKey {
    message: FailedMessage,
    /// The number of the message's batch, and its [place](IndexEntry::nth) there.
    batch: u64,
    nth: u32,
}

#[derive(Default)]
pub(super) struct FailedKeys {
    keys: BTreeMap<Box<[u8]>, FailedKey>,
    /// The partitions with failed keys that did not fit, and the last of their messages.
    untracked: BTreeMap<u32, FailedMessage>,
}

impl FailedKeys {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.untracked.is_empty()
    }

    pub(super) fn insert(&mut self, key: &[u8], message: FailedMessage, batch: u64, nth: u32) {
        if self.keys.len() >= MAX_KEYS && !self.keys.contains_key(key) {
            self.untracked.insert(message.partition, message);
            return;
        }
        let failed = FailedKey {
            message,
            batch,
            nth,
        };
        self.keys.insert(key.into(), failed);
    }

    /// Removes the keys for which a finished batch had a later message. The messages of a key are delivered in order.
    pub(super) fn remove_handled(&mut self, batch: u64, bytes: &[u8], records: &[IndexEntry]) {
        for record in records {
            let key = record.key.of(bytes);
            let is_earlier = |failed: &FailedKey| failed.batch != batch || failed.nth < record.nth;
            if self.keys.get(key).is_some_and(is_earlier) {
                self.keys.remove(key);
            }
        }
    }

    /// Returns `true` if the partition has untracked keys, and a reload would now have room for more of them.
    pub(super) fn needs_reload(&self, partition: u32) -> bool {
        self.keys.len() < MAX_KEYS / 2 && self.untracked.contains_key(&partition)
    }

    /// Call when every key of the partition will be delivered again.
    pub(super) fn forget_untracked(&mut self, partition: u32) {
        self.untracked.remove(&partition);
    }

    /// Returns the problem and its remedy, unless no key has failed.
    pub(super) fn describe(&self) -> Option<String> {
        let tracked = self.keys.values().map(|failed| &failed.message);
        let message = tracked.chain(self.untracked.values()).next()?;
        let keys = match self.keys.len() {
            _ if !self.untracked.is_empty() => "many keys are".into(),
            1 => "1 key is".into(),
            count => format!("{count} keys are"),
        };
        Some(format!(
            "{keys} outdated; {message}; publish a valid message for each such key, or fix the handler"
        ))
    }
}
