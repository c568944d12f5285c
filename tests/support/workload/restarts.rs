//! Records the restarts of a server. After each, its consumers repeat the messages that they had not committed.

use std::{ops::Range, time::Duration};

use parking_lot::Mutex;

use super::stalls::{self, running_time};
use crate::support::harness::{Duplicate, now_ns};

/// The time from each kill until the server was back.
#[derive(Default)]
pub struct Restarts(Mutex<Vec<Range<u64>>>);

impl Restarts {
    pub fn record(&self, kill_and_restart: impl FnOnce()) {
        stalls::watch();
        let killed = now_ns();
        kill_and_restart();
        self.0.lock().push(killed..now_ns());
    }

    pub fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns whether the first call was during a restart or within `window` of it, and the second one after its kill.
    pub fn explains(&self, duplicate: &Duplicate, window: Duration) -> bool {
        self.0.lock().iter().any(|down| {
            down.start < duplicate.again_ns
                && running_time(duplicate.first_ns, down.start) <= window
                && running_time(down.end, duplicate.first_ns) <= window
        })
    }
}
