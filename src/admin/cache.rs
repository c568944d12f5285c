//! Results that several calls and threads share.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    base::{
        Deadline, clock,
        lock::{Mutex, SlowMutex},
    },
    error::Result,
};

type Slot<V> = Arc<SlowMutex<Option<Loaded<V>>>>;

struct Loaded<V> {
    value: V,
    at: Instant,
}

/// Loads each value once, however many threads request it. Errors are not stored.
pub(super) struct Cache<K, V> {
    slots: Mutex<HashMap<K, Slot<V>>>,
    max_age: Duration,
}

impl<K: Eq + Hash, V: Clone> Cache<K, V> {
    pub(super) fn new(max_age: Duration) -> Self {
        Self {
            slots: Mutex::default(),
            max_age,
        }
    }

    /// Waits until `deadline` for another thread that is loading the same key.
    pub(super) fn get_or_load(
        &self,
        key: K,
        deadline: Deadline,
        load: impl FnOnce() -> Result<V>,
    ) -> Result<V> {
        let slot = Arc::clone(self.slots.lock().entry(key).or_default());
        let Some(mut slot) = slot.try_lock_for(deadline.remaining()) else {
            return load();
        };
        if let Some(loaded) = &*slot
            && loaded.at.elapsed() < self.max_age
        {
            return Ok(loaded.value.clone());
        }

        let value = load()?;
        *slot = Some(Loaded {
            value: value.clone(),
            at: clock::now(),
        });
        Ok(value)
    }
}
