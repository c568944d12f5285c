//! Signals a stop, waits for it and reports its result.
//!
//! A stop has one deadline, which `ConsumerEnv::begin_stop` sets. Until then, each commit and release is retried, and
//! `leases/driver.rs` releases each partition whose lane has exited and committed. The instance leaves after its last
//! partition, or with one last request at the deadline. The caller only waits, and then computes the report from the
//! positions and the leases.
//!
//! A stop does not depend on a hung thread. The flusher commits its position, and the reclaimer acknowledges its
//! finished jobs. Its lease is renewed until the call returns. A work queue has no leases, so it leaves at the deadline,
//! and other members take the job at once.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use super::Supervisor;
use crate::{
    base::{clock, log},
    consumer::lane::LaneId,
    error::{Error, ErrorKind},
    net::{STOP, signals::CLOSING},
};

/// How long a stop waits for its last requests, such as the one with which the instance leaves at the deadline.
/// It is short because it extends the stop beyond its deadline.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Signals all threads and tasks, and sets the deadline. Does not block.
pub(super) fn signal(supervisor: &Supervisor) {
    if supervisor.state.env.target.process().is_forked() {
        return;
    }
    supervisor.state.env.begin_stop();
    signal_without_deadline(supervisor);
}

/// Like [`signal`], but the calls, commits and releases have no deadline until that is called too.
pub(super) fn signal_without_deadline(supervisor: &Supervisor) {
    supervisor.state.env.begin_stop_report();
    supervisor.state.lanes.stop_all();
    if let Some(pool) = &supervisor.workers {
        pool.close();
    }
    supervisor.flush_interrupt.set(CLOSING);
    supervisor.state.lease.mailbox().close();
}

/// Waits for the lanes, the commits and the release. Returns `false` if a lane still runs.
pub(super) fn join(supervisor: &Supervisor, deadline: Instant) -> bool {
    supervisor.state.lanes.wait_all_exited(deadline);

    // The flusher ends by the deadline, unless a request to an unresponsive server blocks it.
    let limit = deadline + LEAVE_TIMEOUT;
    if let Some(flusher) = supervisor.flusher_exit.get() {
        flusher.wait_until(limit);
    }
    supervisor.flush_interrupt.abort(STOP); // Also ends the reclaimer.

    // A lane whose own commit has timed out at the deadline is about to record that.
    for lane in supervisor.state.lanes.all() {
        if lane.spec.stats.running_calls() == 0 {
            lane.exit.wait_until(limit);
        }
    }

    // The assignment task outlives the stop to renew the lease of a running call. A repeated stop must not
    // interrupt the release that follows that call.
    if supervisor.running_partitions().is_empty()
        && !supervisor.has_timed_out.load(Ordering::Relaxed)
        && let Some(assignment) = supervisor.assignment_exit.get()
        && !assignment.wait_until(limit)
    {
        supervisor.state.lease.mailbox().abort();
    }

    let lanes_exited = supervisor.state.lanes.wait_all_exited(clock::now());
    if lanes_exited {
        join_threads(supervisor);
    } else {
        report_shutdown_timeout(supervisor);
    }
    supervisor.has_stopped.store(true, Ordering::Relaxed);
    lanes_exited
}

/// Waits for the threads and tasks after all lanes have exited, and releases the consumer's name.
fn join_threads(supervisor: &Supervisor) {
    // Join outside the lock: an exiting lane may drop a consumer handle, which takes it.
    let threads = std::mem::take(&mut *supervisor.threads.lock());
    let tasks = std::mem::take(&mut *supervisor.tasks.lock());
    if !tasks.is_empty() {
        let totals = supervisor.state.lanes.totals();
        log::info!(
            "consumer stopped ({supervisor} handled={} \
                 skipped={} dead_letters={})",
            totals.handled,
            totals.events.skipped,
            totals.events.dead_lettered
        );
    }

    for thread in threads {
        let _ = thread.join(); // Panics were logged where they were caught.
    }

    // Each task has finished or was aborted, so it exits as soon as it gets a thread.
    let until = supervisor.state.env.begin_stop().max(clock::now()) + LEAVE_TIMEOUT;
    for task in tasks {
        task.wait_until(until);
    }

    let state = &supervisor.state;
    let is_first_stop = supervisor.name_guard.lock().is_some();
    if is_first_stop && !state.env.is_live() {
        state.topic.request_final_sweep(&state.env.cleanup);
    }
    drop(supervisor.name_guard.lock().take());
}

/// Logs the threads that are still running, once.
fn report_shutdown_timeout(supervisor: &Supervisor) {
    let was_logged = supervisor.has_timed_out.swap(true, Ordering::Relaxed);
    if was_logged {
        return;
    }

    let threads = supervisor.threads.lock();
    let stuck: Vec<_> = threads
        .iter()
        .filter(|t| !t.is_finished())
        .filter_map(|t| t.thread().name())
        .collect();
    log::warn!(
        "stopped after {:.1} s with handlers still running, their messages will be \
         redelivered (event=shutdown_timed_out {supervisor} threads={stuck:?}); exit the process to free their partitions",
        supervisor.state.env.settings.shutdown_timeout.as_secs_f64()
    );
}

/// Describes what the stop has left unfinished.
pub(super) fn error(supervisor: &Supervisor) -> Option<Error> {
    let env = &supervisor.state.env;
    let mut problems = Vec::new();
    let mut kind = ErrorKind::Stopped;
    let mut cause = None;
    if supervisor.has_timed_out.load(Ordering::Relaxed) {
        kind = ErrorKind::Timeout;
        problems.push(String::from(
            "a handler or its commit was still running after shutdown_timeout; expect its messages to be redelivered",
        ));
    }

    let uncommitted = supervisor.uncommitted();
    if !uncommitted.is_empty() {
        cause = env.counters.commit_error();
        problems.push(format!(
            "stopped without committing partition(s) {}; expect processed messages to be redelivered",
            list_lanes(uncommitted)
        ));
    }

    let assignment = supervisor.assignment_exit.get();
    let has_left = assignment.is_none_or(|exit| exit.wait_until(clock::now()));
    let unreleased = supervisor.state.lease.mailbox().unreleased();
    let is_blocked = supervisor.has_stopped.load(Ordering::Relaxed) && !has_left;
    if unreleased.error.is_some() || is_blocked {
        cause = cause.or(unreleased.error);
        let leases = if unreleased.partitions.is_empty() {
            String::from("the instance's heartbeat")
        } else {
            format!("partition(s) {}", list_lanes(unreleased.partitions))
        };
        let remedy = if has_left || supervisor.running_partitions().is_empty() {
            "expect other instances to take over as after a crash"
        } else {
            "a running call keeps its partition until it returns, so exit the process"
        };
        problems.push(format!("stopped without releasing {leases}; {remedy}"));
    }

    if problems.is_empty() {
        return None;
    }
    let operation = format!("stop {}/{}", env.topic, env.name);
    let error = Error::new(kind, operation, problems.join("; "));
    Some(match cause {
        Some(cause) => error.with_source(cause),
        None => error,
    })
}

fn list_lanes(lanes: impl IntoIterator<Item = impl Into<LaneId>>) -> String {
    let lanes = lanes.into_iter().map(Into::into);
    let names: Vec<_> = lanes.map(|lane| lane.to_string()).collect();
    names.join(", ")
}
