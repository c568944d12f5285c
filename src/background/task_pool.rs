//! Runs the periodic tasks of many consumers on shared threads and connections.
//!
//! One thread runs the tasks in turn, and a second stands by. If a step stalls or a task is overdue,
//! the standby thread starts another standby and runs the next task. A blocked task therefore does
//! not block the others, and there is at most one thread per task.
//!
//! A fixed thread per server would let one blocked step expire all the leases on that server.

use std::{
    cell::Cell,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};

use crate::{
    base::{
        LogThrottle, clock,
        lock::{Mutex, MutexGuard},
        log,
        thread::{RESTART_DELAY, ThreadRole, log_panic, spawn},
        unwind,
    },
    error::Result,
    net::{Interrupt, Pool, PooledConnection, STOP, SURPLUS_TIMEOUT, Target},
};

/// A step that takes longer no longer holds up the next task.
/// Below the duration of a normal step, it would start needless threads.
const STALL_TIMEOUT: Duration = Duration::from_millis(25);
/// How long a due task waits at most, however many others stall.
/// Far below the default `takeover_timeout`, because the task may be a lease renewal.
const MAX_DELAY: Duration = Duration::from_millis(250);
/// The working thread and its standby.
const MIN_THREADS: usize = 2;

thread_local! {
    static IS_POOL_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Periodic work on a Redis connection.
pub(crate) trait Task: Send + 'static {
    /// Does the work that is due, and may block. Returns `None` when the task is complete.
    fn step(&mut self) -> Option<NextStep>;

    /// Returns the connection that is released after each step. Its interrupt wakes the task.
    fn connection(&mut self) -> &mut PooledConnection;
}

/// When a task runs again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NextStep {
    due: Instant,
    wake_on: u32,
    /// Shorter for tasks with short intervals, such as the renewal of a short lease.
    max_delay: Duration,
}

impl NextStep {
    /// At `due`, or as soon as an interrupt bit in `wake_on` is set.
    pub(crate) fn at(due: Instant, wake_on: u32) -> Self {
        let max_delay = (clock::until(due) / 2).clamp(STALL_TIMEOUT, MAX_DELAY);
        Self {
            due,
            wake_on,
            max_delay,
        }
    }
}

/// Owned by a thread or task; dropping it signals the exit.
#[derive(Debug)]
pub(crate) struct ExitGuard(
    #[expect(dead_code, reason = "only dropped, to disconnect the channel")] Sender<!>,
);

/// Detects a thread's exit, even by panic: the channel disconnects when the thread drops its
/// [`ExitGuard`].
#[derive(Clone, Debug)]
pub(crate) struct ExitSignal(Receiver<!>);

pub(crate) fn exit_signal() -> (ExitGuard, ExitSignal) {
    let (sender, receiver) = bounded(0);
    (ExitGuard(sender), ExitSignal(receiver))
}

impl ExitSignal {
    /// Waits for the thread to exit. Returns `false` on timeout.
    pub(crate) fn wait_until(&self, until: Instant) -> bool {
        matches!(
            self.0.recv_deadline(until),
            Err(RecvTimeoutError::Disconnected)
        )
    }
}

struct ScheduledTask {
    task: Box<dyn Task>,
    interrupt: Arc<Interrupt>,
    next: NextStep,
    log_context: String,
    log_throttle: LogThrottle,
    /// Must be dropped after `task`.
    _alive: ExitGuard,
}

impl ScheduledTask {
    /// Runs one step. Returns `false` if the task is complete.
    fn step(&mut self) -> bool {
        let next = unwind::catch(|| self.task.step()).unwrap_or_else(|reason| {
            self.task.connection().close();
            log_panic(&mut self.log_throttle, &reason, &self.log_context);
            let restart = NextStep::at(clock::now() + RESTART_DELAY, STOP);
            (self.interrupt.bits() & STOP == 0).then_some(restart)
        });
        self.task.connection().release();

        let Some(next) = next else { return false };
        self.next = next;
        true
    }
}

#[derive(Default)]
struct Schedule {
    waiting: Vec<ScheduledTask>,
    /// Includes the running tasks.
    tasks: usize,
    threads: usize,
    busy_threads: usize,
    /// When the latest step counts as stalled; `None` if a step has ended since it began.
    stalls_at: Option<Instant>,
    /// Surplus threads stay until this time.
    keep_threads_until: Option<Instant>,
}

impl Schedule {
    /// Returns the index and start time of the next task.
    fn next(&mut self, now: Instant) -> Option<(usize, Instant)> {
        for task in &mut self.waiting {
            if task.interrupt.bits() & task.next.wake_on != 0 {
                task.next.due = task.next.due.min(now);
            }
        }

        let starts = self.waiting.iter().map(|ScheduledTask { next, .. }| {
            self.stalls_at
                .map_or(next.due, |at| at.clamp(next.due, next.due + next.max_delay))
        });
        starts.enumerate().min_by_key(|(_, start)| *start)
    }

    fn idle_threads(&self) -> usize {
        self.threads - self.busy_threads
    }

    fn has_surplus_thread(&self, now: Instant) -> bool {
        self.idle_threads() > self.waiting.len()
            || self.idle_threads() > MIN_THREADS && Some(now) >= self.keep_threads_until
    }
}

/// Tasks of one kind. A pool without tasks has no threads or connections.
pub(crate) struct TaskPool {
    thread_name: &'static str,
    connections: Arc<Pool>,
    schedule: Mutex<Schedule>,
    /// Idle threads wait on this.
    wakeup: Arc<Interrupt>,
}

impl TaskPool {
    pub(crate) fn new(thread_name: &'static str, client_name: &str) -> Arc<Self> {
        Arc::new(Self {
            thread_name,
            connections: Pool::new(client_name),
            schedule: Mutex::default(),
            wakeup: Arc::default(),
        })
    }

    /// Returns whether the caller runs inside a task, and so must not wait for one.
    pub(crate) fn is_pool_thread() -> bool {
        IS_POOL_THREAD.get()
    }

    /// Returns the connection for a new task, without connecting.
    pub(crate) fn connection(
        &self,
        target: &Arc<Target>,
        interrupt: &Arc<Interrupt>,
    ) -> PooledConnection {
        PooledConnection::for_task(&self.connections, target, interrupt)
    }

    /// Adds a task that is due immediately. Fails if it needs a thread that cannot be started.
    pub(crate) fn spawn(
        self: &Arc<Self>,
        log_context: impl fmt::Display,
        task: impl Task,
    ) -> Result<ExitSignal> {
        self.spawn_boxed(&log_context, Box::new(task))
    }

    fn spawn_boxed(
        self: &Arc<Self>,
        log_context: &dyn fmt::Display,
        mut task: Box<dyn Task>,
    ) -> Result<ExitSignal> {
        let (alive, ended) = exit_signal();
        let interrupt = Arc::clone(task.connection().interrupt());
        interrupt.forward_wakeups(&self.wakeup);
        let task = ScheduledTask {
            task,
            interrupt,
            next: NextStep::at(clock::now(), 0),
            log_context: format!("{log_context} thread={}", self.thread_name),
            log_throttle: LogThrottle::default(),
            _alive: alive,
        };

        let mut schedule = self.schedule.lock();
        if schedule.idle_threads() == 0 {
            self.add_thread(&mut schedule)?;
        }

        schedule.tasks += 1;
        schedule.waiting.push(task);
        self.wakeup.wake();
        Ok(ended)
    }

    fn add_thread(self: &Arc<Self>, schedule: &mut Schedule) -> Result<()> {
        let this = Arc::clone(self);
        spawn(ThreadRole::Background(self.thread_name), move || {
            this.run_thread();
        })?;
        schedule.threads += 1;
        Ok(())
    }

    fn run_thread(self: &Arc<Self>) {
        IS_POOL_THREAD.set(true);
        let mut log_throttle = LogThrottle::default();
        let mut schedule = self.schedule.lock();
        loop {
            let seen = self.wakeup.wakes();
            let now = clock::now();
            let Some((index, start)) = schedule.next(now) else {
                break;
            };
            if schedule.has_surplus_thread(now) {
                break;
            }
            if start > now {
                MutexGuard::unlocked(&mut schedule, || self.wakeup.wait(seen, start));
                continue;
            }

            let task = schedule.waiting.swap_remove(index);
            schedule.busy_threads += 1;
            schedule.stalls_at = Some(now + STALL_TIMEOUT);
            let standby = self.ensure_standby(&mut schedule, now);

            let task = MutexGuard::unlocked(&mut schedule, || {
                if let Err(e) = standby {
                    log::warn_throttled!(
                        log_throttle,
                        "failed to start a background thread, a slow consumer can delay others: {e} \
                         (event=thread_spawn_failed thread={}){suppressed}",
                        self.thread_name
                    );
                }
                self.run_task(task)
            });

            schedule.busy_threads -= 1;
            schedule.stalls_at = None;
            schedule.waiting.extend(task);
        }

        schedule.threads -= 1;
        self.wakeup.wake(); // Another thread takes over the timer.
    }

    /// Makes another thread watch the waiting tasks.
    fn ensure_standby(self: &Arc<Self>, schedule: &mut Schedule, now: Instant) -> Result<()> {
        if schedule.idle_threads() < MIN_THREADS {
            schedule.keep_threads_until = Some(now + SURPLUS_TIMEOUT);
        }
        self.wakeup.wake();
        if schedule.idle_threads() == 0 && !schedule.waiting.is_empty() {
            self.add_thread(schedule)?;
        }
        Ok(())
    }

    /// Runs one step, and returns the task unless it is complete.
    fn run_task(&self, mut task: ScheduledTask) -> Option<ScheduledTask> {
        if task.step() {
            return Some(task);
        }

        let mut schedule = self.schedule.lock();
        schedule.tasks -= 1;
        if schedule.tasks == 0 {
            self.connections.clear();
        }
        drop(schedule);

        // A task can own user closures.
        if let Err(reason) = unwind::catch(|| drop(task.task)) {
            log_panic(&mut task.log_throttle, &reason, &task.log_context);
        }
        None
    }
}

impl fmt::Debug for TaskPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TaskPool").field(&self.thread_name).finish()
    }
}
