//! The consumers that one client has started, and their common shutdown signal.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, Weak},
    thread,
    time::{Duration, Instant},
};

use crate::{
    base::{
        clock,
        lock::{Condvar, Mutex},
        log, unwind,
    },
    client::ConsumerEnv,
    consumer::supervisor::Supervisor,
    error::{Error, Result},
    health::{FailedStart, HealthContext, Problem, Status},
    metrics::Cause,
};

/// All started consumers that may still be running. Does not keep them alive.
#[derive(Default)]
pub(crate) struct ConsumerSet {
    consumers: Mutex<Vec<Weak<Supervisor>>>,
    /// The starts that are in progress or have failed, by `topic/consumer`.
    starts: Mutex<BTreeMap<String, Start>>,
    /// The consumers that were dropped without `stop`, or stopped by `fail_topic`, and have not started since, by
    /// `topic/consumer`.
    dropped: Mutex<BTreeMap<String, Problem>>,
    /// The topic and name of each transactional or forwarding consumer that was started, even if it has stopped.
    exactly_once: Mutex<HashSet<(Arc<str>, Arc<str>)>>,
    shutdown: Mutex<ShutdownState>,
    shutdown_changed: Condvar,
    /// The temporary error with which a server of these consumers rejected the last `PING`.
    pub(super) ping_error: Mutex<Option<Error>>,
}

enum Start {
    InProgress,
    Failed {
        error: String,
        at: Instant,
        is_live_reader: bool,
    },
}

#[derive(Default)]
struct ShutdownState {
    stopped: bool,
    /// The number of stops that have begun.
    stops: u64,
    error: Option<Error>,
    /// The first failure of a stop. Other callers must see it even if its consumer has been dropped.
    stop_error: Option<Error>,
}

impl ConsumerSet {
    pub(crate) fn ping_error(&self) -> Option<Error> {
        self.ping_error.lock().clone()
    }

    pub(super) fn add(&self, consumer: Weak<Supervisor>) {
        let mut consumers = self.consumers.lock();
        consumers.retain(|c| c.strong_count() > 0);
        consumers.push(consumer);
    }

    /// Removes a consumer at once, although a background task may keep it alive until its request ends.
    pub(crate) fn remove(&self, consumer: &Supervisor) {
        let mut consumers = self.consumers.lock();
        consumers.retain(|c| !std::ptr::eq(c.as_ptr(), consumer));
    }

    /// Calls `start`, and records its progress and failure for health reports.
    pub(crate) fn track_start<T>(
        &self,
        env: &ConsumerEnv,
        start: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        // A reader that is started again has a new name, but must replace the report of its failed start.
        let is_live_reader = env.is_live();
        let consumer = if is_live_reader { "reader" } else { &*env.name };
        let name = format!("{}/{consumer}", env.topic);
        if !is_live_reader {
            self.starts.lock().insert(name.clone(), Start::InProgress);
        }

        let result = start();
        if result.is_ok() {
            self.dropped.lock().remove(&name);
        }

        let mut starts = self.starts.lock();
        match &result {
            Ok(_) => starts.remove(&name),
            Err(e) => {
                let failed = Start::Failed {
                    error: e.to_string(),
                    at: clock::now(),
                    is_live_reader,
                };
                starts.insert(name, failed)
            }
        };
        result
    }

    pub(crate) fn record_exactly_once(&self, env: &ConsumerEnv) {
        let key = (Arc::clone(&env.topic), Arc::clone(&env.name));
        self.exactly_once.lock().insert(key);
    }

    pub(crate) fn has_started_exactly_once(&self, topic: &str, name: &str) -> bool {
        let key = (topic.into(), name.into());
        self.exactly_once.lock().contains(&key)
    }

    /// Records for health reports that the current thread drops a consumer without `stop`. Call it before the stop
    /// releases the name, so that it precedes the next start.
    pub(crate) fn record_drop(&self, env: &ConsumerEnv) {
        let (status, detail) = if thread::panicking() {
            (
                Status::Unhealthy,
                "by a thread that panicked; start the consumer again",
            )
        } else {
            (
                Status::Degraded,
                "and no longer runs; keep its handle, or call stop to end it on purpose",
            )
        };

        let name = format!("{}/{}", env.topic, env.name);
        let reason = format!("{name} was dropped {detail}");
        let problem = Problem::new(status, Cause::Stopped, reason).with_subject(&name);
        self.dropped.lock().entry(name).or_insert(problem); // Keep the cause of an earlier failure.
    }

    /// Returns a health context with only the consumers that are starting, have failed to start, were dropped or were
    /// stopped by [`fail`](Self::fail).
    pub(crate) fn not_running(&self) -> HealthContext {
        let mut context = HealthContext::default();
        for (name, start) in &*self.starts.lock() {
            match start {
                Start::InProgress => context.starting.push(name.clone()),
                Start::Failed {
                    error,
                    at,
                    is_live_reader,
                } => context.failed_starts.push(FailedStart {
                    subject: name.clone(),
                    error: error.clone(),
                    age: at.elapsed(),
                    is_live_reader: *is_live_reader,
                }),
            }
        }

        for problem in self.dropped.lock().values() {
            if problem.status == Status::Unhealthy {
                context.liveness_failures.push(problem.reason.clone());
            }
            context.problems.push(problem.clone());
        }

        // The handler's error is not included, because formatting it runs user code.
        if self.shutdown.lock().error.is_some() {
            let reason = "all consumers have stopped, because a handler failed and on_error is fail; fix the cause and restart";
            context.liveness_failures.push(reason.into());
        }

        context
    }

    pub(crate) fn all(&self) -> Vec<Arc<Supervisor>> {
        let consumers = self.consumers.lock();
        consumers.iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the number of calls of [`stop`](Self::stop) that have begun.
    pub(crate) fn stops(&self) -> u64 {
        self.shutdown.lock().stops
    }

    /// Stops all consumers, then unblocks [`wait`](Self::wait).
    pub(crate) fn stop(&self) -> Result<()> {
        let result = self.stop_all();
        self.shutdown.lock().stopped = true;
        self.shutdown_changed.notify_all();
        result
    }

    /// Signals all consumers to stop and records `error`. Runs on a lane, so it must not block.
    pub(crate) fn fail(&self, error: Error) {
        let cause = unwind::safe_to_string(&error);
        log::error!("stopping all consumers: {cause} (event=consumer_failed)");
        for consumer in &self.all() {
            consumer.signal_stop();
        }

        let mut shutdown = self.shutdown.lock();
        shutdown.stopped = true;
        shutdown.error.get_or_insert(error);
        self.shutdown_changed.notify_all();
    }

    /// Signals the consumers of `topic` to stop, except live readers. Health reports `cause` until they start again.
    pub(super) fn fail_topic(&self, topic: &str, cause: &Error) {
        for consumer in self.all() {
            let env = consumer.state().env_if_running();
            let Some(env) = env.filter(|env| *env.topic == *topic) else {
                continue;
            };

            log::error!("consumer failed, stopping: {cause} (event=consumer_failed {env})");
            let name = format!("{topic}/{}", env.name);
            let reason = format!("{name} has stopped: {}", cause.message());
            let problem =
                Problem::new(Status::Unhealthy, Cause::Stopped, reason).with_subject(&name);
            self.dropped.lock().insert(name, problem);
            consumer.signal_stop();
        }
    }

    /// Sleeps for `time`. Returns `true` early if the client is stopped.
    pub(super) fn stopped_within(&self, time: Duration) -> bool {
        let until = clock::now() + time;
        let mut shutdown = self.shutdown.lock();
        while !shutdown.stopped {
            let wait = self.shutdown_changed.wait_until(&mut shutdown, until);
            if wait.timed_out() {
                break;
            }
        }
        shutdown.stopped
    }

    /// Blocks until [`stop`](Self::stop) or [`fail`](Self::fail). Returns the error of `fail`.
    pub(crate) fn wait(&self) -> Result<()> {
        let mut shutdown = self.shutdown.lock();
        while !shutdown.stopped {
            self.shutdown_changed.wait(&mut shutdown);
        }
        shutdown.error.clone().map_or(Ok(()), Err)
    }

    fn stop_all(&self) -> Result<()> {
        // Count first. A consumer that is starting is then either in the list, or sees the new count.
        self.shutdown.lock().stops += 1;
        let mut running = self.all();

        // The thread of one stopped consumer may drop the others.
        for consumer in &running {
            consumer.state().env.record_stop_call();
        }

        // Signal all consumers first so that they shut down in parallel.
        for consumer in &running {
            consumer.signal_stop();
        }

        // Only the wait for a consumer detects its timeout, so the earliest deadline comes first.
        let now = clock::now();
        running.sort_by_key(|c| c.state().env.stop_deadline_at(now));
        for consumer in &running {
            consumer.wait_stopped();
        }

        let error = running.iter().find_map(|c| c.shutdown_error());
        let mut shutdown = self.shutdown.lock();
        if shutdown.stop_error.is_none() {
            shutdown.stop_error = error;
        }
        shutdown.stop_error.clone().map_or(Ok(()), Err)
    }
}
