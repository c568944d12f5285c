//! The messages that operators have asked to dead-letter.
//!
//! The requests in Redis decide. This copy, which is up to a second old, only spares other messages the round trip.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use crate::{base::lock::Mutex, message::IndexEntry, topic::MessageRef};

#[derive(Default, Debug)]
pub(crate) struct Skips {
    has_any: AtomicBool,
    requests: Mutex<BTreeSet<MessageRef>>,
}

impl Skips {
    #[inline]
    pub(crate) fn has_any(&self) -> bool {
        self.has_any.load(Relaxed)
    }

    /// Replaces the requests. Returns `true` if any is new.
    pub(crate) fn set(&self, new: BTreeSet<MessageRef>) -> bool {
        let mut requests = self.requests.lock();
        let has_new = !new.is_subset(&requests);
        self.has_any.store(!new.is_empty(), Relaxed);
        *requests = new;
        has_new
    }

    pub(crate) fn contains(&self, message: MessageRef) -> bool {
        self.requests.lock().contains(&message)
    }

    /// Returns `true` if the request was present.
    pub(crate) fn remove(&self, request: MessageRef) -> bool {
        self.requests.lock().remove(&request)
    }

    /// Returns the index of the first of `records` that is to be skipped.
    pub(crate) fn find(&self, partition: u32, records: &[IndexEntry]) -> Option<usize> {
        let requests = self.requests.lock();
        let is_requested = |id| requests.contains(&MessageRef { partition, id });
        records.iter().position(|r| is_requested(r.id))
    }
}
