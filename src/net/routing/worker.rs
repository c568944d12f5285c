//! The thread of a host monitor. It restarts after panics and stops when its owner is dropped.

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
};

use crate::{
    base::{
        LogThrottle,
        fork::{self, Process},
        log,
        thread::{RESTART_DELAY, ThreadRole, log_panic, spawn},
        unwind,
    },
    net::transport::{Interrupt, STOP},
};

const THREAD_NAME: &str = "monitor";

/// A running thread. Dropping this aborts its I/O and joins it.
#[derive(Debug)]
pub(super) struct Worker {
    interrupt: Arc<Interrupt>,
    process: Process,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// Runs `work`, which must return on [`STOP`]. Logs a failure to start the thread.
    pub(super) fn start(interrupt: Arc<Interrupt>, work: impl FnMut() + Send + 'static) -> Self {
        let signals = Arc::clone(&interrupt);
        let role = ThreadRole::Background(THREAD_NAME);
        let thread = spawn(role, move || supervise(&signals, work)).inspect_err(|e| {
            log::warn!(
                "failed to start a background thread, a failover may be missed: {e} \
                 (event=thread_spawn_failed thread={THREAD_NAME})"
            );
        });

        Self {
            interrupt,
            process: Process::default(),
            thread: thread.ok(),
        }
    }
}

/// Runs `work` until it returns. After a panic, logs it and restarts `work` unless [`STOP`] is set.
fn supervise(interrupt: &Interrupt, mut work: impl FnMut()) {
    let mut log_throttle = LogThrottle::default();
    while let Err(reason) = unwind::catch(&mut work) {
        log_panic(
            &mut log_throttle,
            &reason,
            format_args!("thread={THREAD_NAME}"),
        );
        if interrupt.sleep(RESTART_DELAY, STOP) {
            return;
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if self.process.is_forked() {
            fork::leak(self.thread.take());
            return;
        }
        self.interrupt.abort(STOP);

        // The thread may drop the last reference itself, and cannot join itself.
        if let Some(handle) = self
            .thread
            .take_if(|t| t.thread().id() != thread::current().id())
        {
            let _ = handle.join(); // Panics were already caught and logged.
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::time::Duration;

    use crossbeam_channel::unbounded;

    use super::*;
    use crate::base::clock;

    #[test]
    fn worker_restarts_after_panic_with_delay() {
        let interrupt = Arc::<Interrupt>::default();
        let (tx, calls) = unbounded();
        let worker = Worker::start(Arc::clone(&interrupt), move || {
            tx.send(clock::now()).expect("receiver should be alive");
            assert!(interrupt.bits() & STOP != 0, "injected panic");
        });

        let next = || {
            calls
                .recv_timeout(Duration::from_secs(30))
                .expect("worker should run")
        };
        let first = next();
        let second = next();
        assert!(second - first >= RESTART_DELAY, "{:?}", second - first);

        drop(worker);
        assert!(calls.len() <= 1, "drop should interrupt the restart delay");
    }
}
