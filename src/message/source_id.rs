//! The random number that distinguishes a topic from other topics of the same name.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// A topic's source ID, as last read from its metadata. Clones share the value, which is 0 while it is unknown.
#[derive(Clone, Default, Debug)]
pub(crate) struct SourceId(Arc<AtomicU64>);

impl SourceId {
    /// Returns the ID of all messages that do not come from Redis.
    #[cfg(feature = "testing")]
    pub(crate) fn offline() -> Self {
        Self(Arc::new(AtomicU64::new(1)))
    }

    pub(crate) fn get(&self) -> Option<u64> {
        Some(self.0.load(Relaxed)).filter(|id| *id != 0)
    }

    pub(crate) fn set(&self, id: u64) {
        self.0.store(id, Relaxed);
    }
}
