//! A background thread that restarts after panics and stops when its owner is dropped.

use std::{
    convert::Infallible,
    fmt,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use parking_lot::Mutex;

use crate::{
    net::transport::{Interrupt, STOP},
    runtime::{
        LogThrottle, fork,
        fork::Process,
        log,
        thread::{RESTART_DELAY, log_panic, spawn},
        unwind,
    },
};

/// Runs `work` until it returns. After a panic, logs it and restarts `work` unless [`STOP`] is set.
///
/// `context` identifies the thread in the log.
fn supervise(context: impl fmt::Display, interrupt: &Interrupt, mut work: impl FnMut()) {
    let mut log_throttle = LogThrottle::default();
    while let Err(reason) = unwind::catch(&mut work) {
        log_panic(&mut log_throttle, &reason, &context);
        if interrupt.sleep(RESTART_DELAY, STOP) {
            return;
        }
    }
}

/// A lazily started thread. Dropping this stops and joins it.
#[derive(Debug)]
pub(crate) struct Worker {
    interrupt: Arc<Interrupt>,
    grace: Duration,
    process: Process,
    thread: Mutex<Option<WorkerThread>>,
}

#[derive(Debug)]
struct WorkerThread {
    handle: JoinHandle<()>,
    /// Disconnects when the thread exits.
    ended: Receiver<Infallible>,
}

impl Worker {
    /// On drop, the thread has `grace` to react to [`STOP`] and clean up before its I/O is aborted.
    pub(crate) fn new(interrupt: Arc<Interrupt>, grace: Duration) -> Self {
        Self {
            interrupt,
            grace,
            process: Process::default(),
            thread: Mutex::default(),
        }
    }

    /// Starts the thread if necessary and returns whether it was already running.
    ///
    /// The work must return on [`STOP`]. `consequence` describes, for the log, the
    /// effect of failing to spawn.
    pub(crate) fn start<W>(
        &self,
        name: &str,
        consequence: &str,
        make_work: impl FnOnce() -> W,
    ) -> bool
    where
        W: FnMut() + Send + 'static,
    {
        let mut thread = self.thread.lock();
        if thread.is_some() {
            return true;
        }
        let (alive, ended) = bounded(0);
        let (work, interrupt) = (make_work(), Arc::clone(&self.interrupt));
        let context = format!("thread={name}");
        let run = move || {
            supervise(context, &interrupt, work);
            drop(alive);
        };
        match spawn(name, run) {
            Ok(handle) => *thread = Some(WorkerThread { handle, ended }),
            Err(e) => log::warn!(
                "failed to start a background thread, {consequence}: {e} (event=worker_spawn_failed \
                 thread={name})"
            ),
        }
        false
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if self.process.is_forked() {
            return fork::leak(self.thread.get_mut().take());
        }
        self.interrupt.set(STOP);
        let Some(WorkerThread { handle, ended }) = self.thread.lock().take() else {
            return;
        };
        if handle.thread().id() == thread::current().id() {
            return; // The worker dropped the last reference and cannot join itself.
        }
        if ended.recv_timeout(self.grace) == Err(RecvTimeoutError::Timeout) {
            self.interrupt.abort(STOP);
        }
        let _ = handle.join(); // Panics were already caught and logged.
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use crossbeam_channel::unbounded;

    use super::*;
    use crate::{net::transport::Socket, runtime::clock};

    #[test]
    fn worker_restarts_after_panic_with_delay() {
        let interrupt = Arc::<Interrupt>::default();
        let worker = Worker::new(Arc::clone(&interrupt), Duration::from_secs(30));
        let (tx, calls) = unbounded();
        let work = || {
            move || {
                tx.send(clock::now()).expect("receiver should be alive");
                assert!(interrupt.bits() & STOP != 0, "injected panic");
            }
        };
        assert!(!worker.start("panics", "in a test", work));
        let next = || {
            calls
                .recv_timeout(Duration::from_secs(30))
                .expect("worker should run")
        };
        let (first, second) = (next(), next());
        assert!(second - first >= RESTART_DELAY, "{:?}", second - first);
        assert!(
            worker.start("panics", "in a test", || || ()),
            "should be running"
        );
        drop(worker);
        assert!(
            calls.is_empty() || calls.len() == 1,
            "drop should interrupt the restart delay"
        );
    }

    #[test]
    fn io_is_aborted_only_after_grace_period() {
        for (grace, cut) in [(Duration::ZERO, true), (Duration::from_secs(30), false)] {
            let interrupt = Arc::<Interrupt>::default();
            let worker = Worker::new(Arc::clone(&interrupt), grace);
            let (ours, _theirs) = Socket::pair();
            let socket = Arc::new(ours);
            interrupt.attach(&socket);
            let (begun_tx, begun) = unbounded();
            let work = || {
                let (socket, interrupt) = (Arc::clone(&socket), Arc::clone(&interrupt));
                move || {
                    begun_tx.send(()).expect("receiver should be alive");
                    while interrupt.bits() & STOP == 0 || cut && !socket.is_shut_down() {
                        thread::yield_now();
                    }
                }
            };
            worker.start("waits", "in a test", work);
            begun
                .recv_timeout(Duration::from_secs(30))
                .expect("worker should start");
            drop(worker);
            assert_eq!(socket.is_shut_down(), cut);
        }
    }
}
