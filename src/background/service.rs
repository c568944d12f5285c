//! Background work for a whole client, which starts on first use and stops when its handle is dropped.

use std::{fmt, mem, sync::Arc, time::Duration};

use super::{
    lock::{BackgroundLock, release_locks},
    round::Round,
    task_pool::{ExitSignal, NextStep, Task, TaskPool},
};
use crate::{
    base::{OutageLog, clock, fork, lock::Mutex, log},
    error::{Error, Result},
    net::{Interrupt, PooledConnection, STOP, Target, signals::WAKE},
    wire::client_name,
};

/// How long a service that uses locks has to finish its round at shutdown, and to release them.
/// It is short because it delays the drop, and unreleased locks expire anyway.
const STOP_GRACE: Duration = Duration::from_millis(300);
/// How long a drop waits for the service after aborting its I/O. A loose bound: the abort normally ends it at once.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Periodic work on any number of servers.
pub(crate) trait Service: Send + 'static {
    /// The effect of failing to start the thread, for the log.
    const IF_NOT_STARTED: &str;
    /// Whether [`Self::locks`] can return any. Other services are aborted at once on shutdown.
    const USES_LOCKS: bool = false;

    /// Returns the time until the next round.
    fn idle_time(&self) -> Duration;

    /// Does the work that is due. `is_woken` is set if [`WAKE`] started the round.
    fn run_round(&mut self, round: &mut Round, is_woken: bool);

    /// Logs the error of a round. Not called for an unreachable server, which `net` reports.
    fn log_failure(&self, failures: &mut OutageLog, e: &Error);

    /// Returns the locks to release at shutdown.
    fn locks(&mut self) -> Vec<&mut BackgroundLock> {
        Vec::new()
    }
}

/// Starts a service on its own thread. Dropping the handle stops the service and waits for it.
pub(crate) struct ServiceHandle {
    name: &'static str,
    /// Needs a standby thread only while it has helpers.
    pool: Arc<TaskPool>,
    target: Arc<Target>,
    timeout: Duration,
    interrupt: Arc<Interrupt>,
    task: Mutex<Option<RunningTask>>,
    helpers: Mutex<Vec<(Arc<Interrupt>, ExitSignal)>>,
}

struct RunningTask {
    exit: ExitSignal,
    /// How long the task has to stop before its I/O is aborted.
    grace: Duration,
}

impl ServiceHandle {
    /// `name` names the thread and the connections. `timeout` is for connecting and for each round trip.
    pub(crate) fn new(
        name: &'static str,
        pod: &str,
        target: &Arc<Target>,
        timeout: Duration,
    ) -> Self {
        Self {
            name,
            pool: TaskPool::new(name, &client_name(&[&format!("streams-{name}"), pod])),
            target: Arc::clone(target),
            timeout,
            interrupt: Arc::default(),
            task: Mutex::default(),
            helpers: Mutex::default(),
        }
    }

    /// Starts the service unless it is running. A failure is logged, and the next call retries.
    pub(crate) fn start<S: Service>(&self, new_service: impl FnOnce() -> S) {
        let mut running = self.task.lock();
        if running.is_some() {
            return;
        }

        let connection = self.pool.connection(&self.target, &self.interrupt);
        let task = ServiceTask {
            name: self.name,
            service: new_service(),
            pool: Arc::clone(&self.pool),
            target: Arc::clone(&self.target),
            round: Round::new(connection, self.timeout),
            failures: OutageLog::default(),
            has_waited: false,
        };
        match self.pool.spawn(format_args!("service={}", self.name), task) {
            Ok(exit) => {
                let grace = if S::USES_LOCKS {
                    STOP_GRACE
                } else {
                    Duration::ZERO
                };
                *running = Some(RunningTask { exit, grace });
            }
            Err(e) => log::warn!(
                "failed to start a background thread, {}: {e} (event=thread_spawn_failed thread={})",
                S::IF_NOT_STARTED,
                self.name
            ),
        }
    }

    /// Runs another task on the service's threads and connections, so that a long round does not delay it. Dropping
    /// the handle aborts it.
    pub(crate) fn spawn_helper<T: Task>(
        &self,
        new_task: impl FnOnce(PooledConnection) -> T,
    ) -> Result<()> {
        let interrupt = Arc::default();
        let task = new_task(self.pool.connection(&self.target, &interrupt));
        let exit = self
            .pool
            .spawn(format_args!("service={}", self.name), task)?;

        let mut helpers = self.helpers.lock();
        helpers.retain(|(_, exit)| !exit.wait_until(clock::now()));
        helpers.push((interrupt, exit));
        Ok(())
    }

    /// Starts the next round immediately.
    pub(crate) fn wake(&self) {
        self.interrupt.set(WAKE);
    }

    /// Returns the pool that holds the service's connections between rounds. It does not keep the service running.
    pub(crate) fn pool(&self) -> Arc<TaskPool> {
        Arc::clone(&self.pool)
    }

    /// Returns the interrupt that takes [`WAKE`]. Unlike the handle, it does not keep the service running.
    pub(crate) fn interrupt(&self) -> &Arc<Interrupt> {
        &self.interrupt
    }
}

impl Drop for ServiceHandle {
    fn drop(&mut self) {
        let task = self.task.get_mut().take();
        let helpers = mem::take(self.helpers.get_mut());
        if self.target.process().is_forked() {
            fork::leak((task, helpers));
            return;
        }

        self.interrupt.set(STOP);
        for (interrupt, _) in &helpers {
            interrupt.abort(STOP);
        }

        // A task can drop the last reference to a client, and must not wait for itself.
        if TaskPool::is_pool_thread() {
            return;
        }
        if let Some(RunningTask { exit, grace }) = task {
            exit.wait_until(clock::after(grace));
            self.interrupt.abort(STOP);
            exit.wait_until(clock::after(ABORT_TIMEOUT));
        }
        for (_, exit) in helpers {
            exit.wait_until(clock::after(ABORT_TIMEOUT));
        }
    }
}

impl fmt::Debug for ServiceHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ServiceHandle").field(&self.name).finish()
    }
}

/// Runs one round of a service per step.
struct ServiceTask<S> {
    name: &'static str,
    service: S,
    pool: Arc<TaskPool>,
    target: Arc<Target>,
    round: Round,
    failures: OutageLog,
    /// A new task is due at once, but a service first waits for its idle time.
    has_waited: bool,
}

impl<S: Service> Task for ServiceTask<S> {
    fn step(&mut self) -> Option<NextStep> {
        let interrupt = self.round.connection.interrupt();
        let bits = interrupt.bits();
        if bits & STOP != 0 {
            self.release_locks();
            return None;
        }

        // Clear first, so that a signal during the round causes another one.
        interrupt.clear(bits & WAKE);
        let is_woken = bits & WAKE != 0;
        let is_due = self.has_waited || is_woken;
        self.has_waited = true;
        if is_due {
            self.round.pacer = None;
            self.service.run_round(&mut self.round, is_woken);
            self.log_result();
        }

        let due = clock::after(self.service.idle_time());
        Some(NextStep::at(due, STOP | WAKE))
    }

    fn connection(&mut self) -> &mut PooledConnection {
        &mut self.round.connection
    }
}

impl<S: Service> ServiceTask<S> {
    fn log_result(&mut self) {
        let name = self.name;
        let has_connected = self.round.connection.current().is_some();
        match self.round.errors.kept.take() {
            Some(e) if e.is_outage_or_shutdown() => {
                log::debug!("background work failed: {e} (thread={name})");
            }
            Some(e) => self.service.log_failure(&mut self.failures, &e),
            None if has_connected => {
                if let Some(outage) = self.failures.end() {
                    log::debug!("background work recovered after {outage} (thread={name})");
                }
            }
            None => {}
        }
    }

    /// After a failure, the locks expire.
    fn release_locks(&mut self) {
        // The task's own interrupt no longer permits taking a connection.
        let connection = self.pool.connection(&self.target, &Arc::default());
        let mut round = Round::new(connection, STOP_GRACE);
        release_locks(&mut round, self.service.locks());
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::time::Instant;

    use crossbeam_channel::{Sender, unbounded};

    use super::*;
    use crate::{base::thread::RESTART_DELAY, testing::PrivateServer};

    const LONG: Duration = Duration::from_secs(30);

    /// Calls a closure in each round, and runs only when woken.
    struct TestService<F> {
        run: F,
        lock: BackgroundLock,
    }

    impl<F: FnMut(&mut Round, &mut BackgroundLock) + Send + 'static> Service for TestService<F> {
        const IF_NOT_STARTED: &str = "the test fails";
        const USES_LOCKS: bool = true;

        fn idle_time(&self) -> Duration {
            LONG * 2
        }

        fn run_round(&mut self, round: &mut Round, _: bool) {
            (self.run)(round, &mut self.lock);
        }

        fn log_failure(&self, _: &mut OutageLog, _: &Error) {}

        fn locks(&mut self) -> Vec<&mut BackgroundLock> {
            vec![&mut self.lock]
        }
    }

    fn start(
        url: &str,
        mut round: impl FnMut(&mut Round, &mut BackgroundLock, &Arc<Target>) + Send + 'static,
    ) -> ServiceHandle {
        let target = Arc::new(Target::parse(url).expect("the test set-up is valid"));
        let handle = ServiceHandle::new("test", "pod", &target, LONG * 2);
        let lock = BackgroundLock::new("lock".into(), &"token".into(), &target);
        let run = move |r: &mut Round, lock: &mut BackgroundLock| round(r, lock, &target);
        handle.start(|| TestService { run, lock });
        handle.wake();
        handle
    }

    fn send_now(times: &Sender<Instant>) {
        times.send(clock::now()).expect("the test set-up is valid");
    }

    #[test]
    fn service_restarts_after_panic_with_delay() {
        let (tx, calls) = unbounded();
        let _handle = start("nowhere.invalid", move |_, _, _| {
            send_now(&tx);
            panic!("injected panic");
        });
        let first = calls.recv_timeout(LONG).unwrap();
        let second = calls.recv_timeout(LONG).unwrap();
        assert!(second - first >= RESTART_DELAY, "{:?}", second - first);
    }

    #[test]
    fn drop_aborts_a_blocked_round_after_the_grace_period_and_releases_locks() {
        let server = PrivateServer::start().unwrap();
        let (tx, events) = unbounded();
        let handle = start(&server.url(), move |round, lock, target| {
            round.for_each_server(
                &mut [target],
                |t| t,
                |c, _, _| {
                    let reply = lock.acquire(LONG * 2).run(c, LONG);
                    assert!(lock.on_reply(reply)?);
                    send_now(&tx);
                    c.call(redis::cmd("BLPOP").arg("empty").arg(0), LONG * 2)
                        .map(drop)
                },
            );
            send_now(&tx);
        });

        events.recv_timeout(LONG).unwrap();
        let dropped = clock::now();
        drop(handle);
        assert!(events.try_recv().unwrap() - dropped >= STOP_GRACE);
        assert_eq!(server.command(&["EXISTS", "lock"]).unwrap().int(), Some(0));
    }
}
