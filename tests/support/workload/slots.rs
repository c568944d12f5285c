//! Limits parallel tests. They generate load and check deadlines, so they must not saturate the CPU.

use parking_lot::{Condvar, Mutex};

/// The suite of each running test. All entries are equal.
static RUNNING: Mutex<Vec<&str>> = Mutex::new(Vec::new());
static RELEASED: Condvar = Condvar::new();

/// A permit to run one test. Dropping it releases the permit.
pub struct Slot(());

impl Slot {
    /// Blocks until no other suite is running, and `suite` runs fewer than `max_parallel_tests` tests.
    pub fn acquire(suite: &'static str, max_parallel_tests: usize) -> Self {
        super::stalls::watch();

        let mut running = RUNNING.lock();
        while running.len() >= max_parallel_tests || running.iter().any(|other| *other != suite) {
            RELEASED.wait(&mut running);
        }
        running.push(suite);
        Self(())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        RUNNING.lock().pop();
        RELEASED.notify_all();
    }
}
