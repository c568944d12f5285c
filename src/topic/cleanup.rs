//! The deletions that a running consumer requests from the janitor.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use crate::{
    base::{LogThrottle, lock::Mutex},
    config::{AckDelete, ConsumerSettings},
};

/// The `ack_delete` and `dead_letters_max_age` of one consumer.
#[derive(Debug)]
pub(crate) struct Cleanup {
    pub(crate) consumer: String,
    pub(crate) ack_delete: AckDelete,
    pub(crate) dead_letters_max_age: Option<Duration>,
    pub(crate) expiry_log: Mutex<LogThrottle>,
    deletes_on_ack: AtomicBool,
    is_delegated: AtomicBool,
    has_read_payloads: AtomicBool,
}

impl Cleanup {
    pub(crate) fn new(consumer: &str, settings: &ConsumerSettings) -> Self {
        let is_queue = settings.delivery.is_queue();
        Self {
            consumer: consumer.to_owned(),
            ack_delete: if is_queue {
                settings.ack_delete
            } else {
                AckDelete::None
            },
            dead_letters_max_age: Some(settings.dead_letters_max_age).filter(|age| !age.is_zero()),
            expiry_log: Mutex::default(),
            deletes_on_ack: AtomicBool::new(false),
            is_delegated: AtomicBool::new(false),
            has_read_payloads: AtomicBool::new(false),
        }
    }

    /// Records that the topic has external payloads, which the consumer's settings need not show.
    pub(crate) fn note_payloads(&self) {
        self.has_read_payloads.store(true, Relaxed);
    }

    pub(crate) fn has_read_payloads(&self) -> bool {
        self.has_read_payloads.load(Relaxed)
    }

    /// Returns `true` while another member of the work queue trims its partitions.
    pub(crate) fn is_delegated(&self) -> bool {
        self.is_delegated.load(Relaxed)
    }

    pub(crate) fn set_delegated(&self, is_delegated: bool) {
        self.is_delegated.store(is_delegated, Relaxed);
    }

    /// Returns `true` under [`AckDelete::Immediate`] while the topic is known to have no other consumer.
    pub(crate) fn deletes_on_ack(&self) -> bool {
        self.deletes_on_ack.load(Relaxed)
    }

    pub(crate) fn set_deletes_on_ack(&self, deletes: bool) {
        self.deletes_on_ack.store(deletes, Relaxed);
    }
}
