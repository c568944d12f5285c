//! The public handle to a running consumer.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use super::drain::{await_calls, await_drained};
use crate::{
    base::{Deadline, fork, log},
    config::StartFrom,
    consumer::{
        client::ConsumerClient,
        live::LoadStatus,
        supervisor::{ConsumerState, Supervisor},
    },
    error::{Error, ErrorKind, Result},
    health::PartitionStatus,
    metrics::{LaneId, LaneState},
    net::signals::LOCAL_PAUSE,
    topic::{Ownership, TopicId},
    wire::{Position, StreamId},
};

/// A handle to a running consumer.
///
/// Dropping it stops the consumer, which blocks for up to the shutdown timeout. That logs a warning, unless
/// [`stop`](Self::stop), [`drain`](Self::drain) or [`Streams::stop`](crate::Streams::stop) was called first.
/// Without such a call, [health](crate::health#causes) is also Degraded until the same client starts that name again, or
/// Unhealthy and not live if a panic has caused the drop. Health ignores a dropped live reader.
///
/// # Examples
///
/// ```no_run
/// # use streamlane::Streams;
/// # fn main() -> Result<(), streamlane::Error> {
/// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
/// let consumer = streams.consumer("orders").name("billing").handler(|_message| Ok(())).start()?;
/// println!("reading partitions {:?}", consumer.owned());
/// consumer.stop().into_result()?;
/// # Ok(()) }
/// ```
#[must_use = "dropping it stops the consumer"]
pub struct Consumer {
    supervisor: Arc<Supervisor>,
    client: Arc<ConsumerClient>,
}

/// The final state of a stopped consumer. [`into_result`](Self::into_result) tells whether the stop was clean.
#[derive(Clone, Debug)]
#[must_use = "the final commit may have failed"]
#[non_exhaustive]
pub struct ShutdownReport {
    /// The ID of the last processed message, indexed by partition. It is `0-0` for a partition that this instance has
    /// never owned, and for a queue, which has no positions.
    pub positions: Vec<StreamId>,
    /// Partitions whose position or acknowledgements could not be committed, and [`LaneId::Retry`] for
    /// retries. Their latest messages will be redelivered.
    pub uncommitted: Vec<LaneId>,
    /// Partitions whose handler did not return in time, and [`LaneId::Retry`] if a retry did not.
    pub still_running: Vec<LaneId>,
    /// Partitions whose lease was not released, because of an error or a running call. A running call keeps its lease
    /// until it returns. After an error, or if the process exits, the partitions move as after a crash.
    pub unreleased: Vec<u32>,
    error: Option<Error>,
}

impl ShutdownReport {
    /// Returns `Ok` if all handler calls have returned, their progress is committed and the leases are released.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Timeout`] if a call was still running after the shutdown timeout, and otherwise
    /// [`ErrorKind::Stopped`]. If Redis has rejected a request, its error is the source. No message is lost, but
    /// some may be redelivered.
    pub fn into_result(self) -> Result<()> {
        match self.error {
            Some(e) => Err(e),
            None if self.still_running.is_empty() => Ok(()),
            None => {
                let message =
                    "a handler cannot wait for its own consumer; use the result of Streams::wait";
                Err(Error::new(ErrorKind::Stopped, "stop", message))
            }
        }
    }
}

impl Consumer {
    pub(super) fn new(supervisor: Arc<Supervisor>, client: Arc<ConsumerClient>) -> Self {
        Self { supervisor, client }
    }

    fn state(&self) -> &ConsumerState {
        self.supervisor.state()
    }

    /// Returns the topic name.
    pub fn topic(&self) -> &str {
        &self.state().env.topic
    }

    pub(super) fn topic_id(&self) -> TopicId {
        self.state().env.topic_id
    }

    /// Returns the consumer name.
    pub fn name(&self) -> &str {
        &self.state().env.name
    }

    /// Stops the consumer, commits its progress and releases its partitions.
    ///
    /// No new handler calls start. Running calls are cancelled and awaited. Each partition is released as
    /// soon as its own calls have returned and are committed.
    ///
    /// Usually blocks for a few round trips, because blocking reads are interrupted. It waits for calls, and retries
    /// failed commits and releases, until the shutdown timeout (default 10 s). A last release can add 0.5 s. While
    /// Redis is down, it therefore takes the whole timeout. A permanent rejection is not retried.
    ///
    /// The destructors of the handlers add to that time. A call that a pool has abandoned after `handler_timeout` is not awaited.
    ///
    /// It may be called repeatedly and from several threads; the timeout counts from the first call. Inside a handler
    /// it returns immediately, and the consumer stops when the handler returns.
    ///
    /// If a call hangs, the processed messages are still committed. Its whole batch is repeated with a transactional
    /// handler, with polling, and in a work queue that has both `concurrency` and `handler_timeout`.
    pub fn stop(&self) -> ShutdownReport {
        self.supervisor.stop();
        let ConsumerState {
            partitions,
            lanes,
            lease,
            ..
        } = self.state();
        let still_running = lanes
            .all()
            .into_iter()
            .filter(|lane| lane.state() != LaneState::Stopped);
        ShutdownReport {
            positions: (0..partitions.len())
                .map(|p| partitions.get(p).position.load().id)
                .collect(),
            uncommitted: self.supervisor.uncommitted(),
            still_running: still_running.map(|lane| lane.spec.id).collect(),
            unreleased: Vec::from_iter(lease.mailbox().unreleased().partitions),
            error: self.supervisor.shutdown_error(),
        }
    }

    /// Processes all messages currently in this instance's partitions, then calls
    /// [`stop`](Self::stop). Partitions of live instances are left to them.
    ///
    /// It also waits for work that no other instance is doing: unassigned or [orphaned](Ownership::orphaned)
    /// partitions that this instance may take, pending entries of members that are gone and, if this is the only
    /// instance of a queue, scheduled retries. Partitions added before the call are included. The pending entries of other
    /// client libraries are not awaited, and runs that overlap can leave a job to the next run.
    ///
    /// [Delayed messages](crate::guide::publishing#timers) that are due at the call are published first, and are included. Later
    /// ones cause no wait. The call can also wait for the due messages of the topic's other partitions. A live reader
    /// neither publishes them nor waits for them.
    ///
    /// Messages that are published during the call may stay for the next run, even if its own handlers publish them.
    /// Some of them can start: those calls are cancelled, and awaited within `timeout` and `handler_timeout`. If such a job
    /// fails in a queue, its retries are awaited like any others. Once the backlog is processed, such a failure also ends
    /// the reading of new jobs, so a retry that depends on a later job can then become a dead letter.
    ///
    /// A backlog is left to another instance only after that instance makes progress or renews its lease, which
    /// takes up to 2 s by default, or 10 s in a work queue.
    ///
    /// After a restart or failover of Redis, the backlog is checked again. `Ok` does not cover messages that Redis has lost, or
    /// timers that it must publish again. In a spread topic, only a failover of the node with the leases is detected.
    ///
    /// Only [`owned`](Self::owned) partitions are drained, and a log line reports if there are
    /// others. The partitions of a crashed instance may not be reassigned until `takeover_timeout` has elapsed.
    ///
    /// Blocks for up to `timeout`, including Redis requests and their retries in an outage, plus the time needed to stop.
    /// A stop by another thread, including that of another drain, ends the wait.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Timeout`] if `timeout` elapses, [`ErrorKind::Stopped`] if the error policy stopped a
    /// partition, or the error from querying the streams or the delayed messages. Otherwise fails like
    /// [`ShutdownReport::into_result`], for example if the final commit has failed. The consumer is stopped in every case,
    /// and `stop` returns its report.
    pub fn drain(&self, timeout: Duration) -> Result<()> {
        let deadline = Deadline::after(timeout);
        let outcome = self
            .await_latest(timeout)
            .and_then(|()| await_drained(&self.client.context, self.state(), deadline))
            .map_err(|e| e.with_operation(format!("drain {}/{}", self.topic(), self.name())));
        if outcome.is_ok() {
            // A stop with the drain's deadline would also make another thread's `stop` wait that long.
            self.supervisor.signal_stop_without_deadline();
            await_calls(self.state(), deadline);
        }

        let stopped = self.stop().into_result();
        outcome.and(stopped)
    }

    /// Waits for the latest messages of a reader that starts with them, because its position does not cover them.
    fn await_latest(&self, timeout: Duration) -> Result<()> {
        if self.state().env.settings.start_from != StartFrom::LatestPerKey {
            return Ok(());
        }
        self.wait_until_loaded(timeout)
    }

    /// Blocks until a [live reader](crate::guide::state#loading-state) has handled every message that the topic held
    /// when the reader started, for at most `timeout`. Later messages do not delay it.
    ///
    /// With [`StartFrom::LatestPerKey`], it waits for the latest message of every key. It waits again while that reader
    /// reloads them after a rollback, and while it retries a failed message. Do not call it from the reader's handler, or
    /// from the thread that polls the reader.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Incomplete`]: the handler has received all remaining messages, but some were trimmed, lost or skipped
    ///   after a failure. After a start at a time or an ID, it suffices that trimmed messages may have followed it. The reader
    ///   continues. With `LatestPerKey`, a skipped message counts even after the load, but only until the handler has
    ///   processed a later message for its key. The error names the message.
    /// - [`ErrorKind::Timeout`]: the reader is still loading or retrying, and continues.
    /// - [`ErrorKind::Stopped`]: the reader or a partition has stopped before it was loaded. With `LatestPerKey`, also if a
    ///   partition has stopped at a failed message.
    /// - [`ErrorKind::Argument`]: this is not a live reader. Use [`drain`](Self::drain).
    pub fn wait_until_loaded(&self, timeout: Duration) -> Result<()> {
        self.with_load_status(|status| status.wait(timeout))
    }

    /// Returns whether [`wait_until_loaded`](Self::wait_until_loaded) would succeed at once. Does not block or contact Redis.
    ///
    /// # Errors
    ///
    /// Fails like `wait_until_loaded`, except that it returns `false` instead of a timeout.
    pub fn is_loaded(&self) -> Result<bool> {
        self.with_load_status(LoadStatus::check)
    }

    /// Returns how current a reader from [`StartFrom::LatestPerKey`] is: its handler has processed every message that Redis
    /// had stored at this time, or a later message for the same key. Does not block or contact Redis.
    ///
    /// The time is never too late, and does not depend on the server's clock. It stops during an outage, a freeze, a pause
    /// or a slow handler call, and until the reader has healed a gap or loaded a new partition. Returns `None` while the
    /// reader is [not loaded](Self::is_loaded).
    ///
    /// **The first call returns `None`**, so make it when the service starts. It starts a thread with its own connection,
    /// which checks the end of each partition until the reader stops. The pause between checks is 20 ms, plus 0.5 ms for
    /// each partition. On an idle topic, the time is behind by at most that pause and four round trips. On a busy topic, it
    /// can be twice as much.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`] for any other consumer. Also fails if the thread cannot be started.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # fn accepts_bets(prices: &streamlane::Consumer) -> streamlane::Result<bool> {
    /// let limit = Duration::from_millis(250);
    /// Ok(prices.current_as_of()?.is_some_and(|time| time.elapsed() < limit))
    /// # }
    /// ```
    pub fn current_as_of(&self) -> Result<Option<Instant>> {
        self.state().env.target.process().check()?;
        self.supervisor.current_as_of()
    }

    fn with_load_status<T>(&self, f: impl FnOnce(&LoadStatus) -> Result<T>) -> Result<T> {
        self.state().env.target.process().check()?;
        let message = "only a live reader has a load, because partitions move between the instances of a consumer; \
                       use `Streams::reader`, or `drain`";
        let refusal = || Error::new(ErrorKind::Argument, "load", message);
        let reader = self.state().progress.live_reader();
        let status = reader.map(|reader| &reader.status).ok_or_else(refusal);
        status
            .and_then(f)
            .map_err(|e| e.with_operation(format!("load {}", self.topic())))
    }

    /// Pauses all partitions, including those assigned later.
    ///
    /// No handler call starts until [`resume`](Self::resume). Does not wait for running calls. A queue keeps the jobs
    /// that it has fetched, including those of a read in progress.
    pub fn pause(&self) {
        self.state().lanes.pause();
    }

    /// Resumes all partitions, except those that an operator has [paused](crate::guide::runbooks#pause-a-consumer).
    pub fn resume(&self) {
        self.state().lanes.resume();
    }

    /// Pauses one partition. Returns `false` if this instance has no lane for it.
    ///
    /// In a `work_queue`, the partition's retries continue. Pass [`LaneId::Retry`] to pause all retries.
    ///
    /// The pause ends with the partition's assignment, which a long outage can also end.
    pub fn pause_partition(&self, partition: impl Into<LaneId>) -> bool {
        let Some(lane) = self.state().lanes.get(partition.into()) else {
            return false;
        };
        lane.spec.interrupt.set(LOCAL_PAUSE);
        true
    }

    /// Resumes one partition. Returns `false` if this instance has no lane for it.
    pub fn resume_partition(&self, partition: impl Into<LaneId>) -> bool {
        let Some(lane) = self.state().lanes.get(partition.into()) else {
            return false;
        };
        lane.spec.interrupt.clear(LOCAL_PAUSE);
        true
    }

    /// Returns the number of handler calls currently running. `concurrency` or `max_in_flight` limits it.
    pub fn in_flight(&self) -> usize {
        let lanes = self.state().lanes.all();
        lanes
            .iter()
            .map(|lane| lane.spec.stats.running_calls())
            .sum()
    }

    /// Returns a partition's in-memory position, or `None` if this instance has no lane for it.
    ///
    /// The committed position normally follows within `commit_interval`. A queue has no positions, and returns the
    /// default value.
    pub fn position(&self, partition: u32) -> Option<Position> {
        let lane = self.state().lanes.get(partition.into())?;
        Some(self.state().position(lane.spec.id))
    }

    /// Returns the partitions this instance currently owns, in ascending order. They change as
    /// instances join and leave.
    pub fn owned(&self) -> Vec<u32> {
        self.ownership().owned
    }

    /// Returns the partition owners as of the last lease renewal. Does not contact Redis.
    pub fn ownership(&self) -> Ownership {
        self.state().ownership()
    }

    /// Returns the status of each partition of this instance.
    pub fn partitions(&self) -> Vec<PartitionStatus> {
        self.state().partitions()
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        if self.state().env.target.process().is_forked() {
            fork::leak(Arc::clone(&self.supervisor));
            return;
        }

        // A service may have a live reader for each of its clients, so one that ends is no outage.
        let env = &self.state().env;
        if !env.was_stop_called() && !env.is_live() {
            self.client.set.record_drop(env);
        }

        if env.stop_deadline.get().is_none() {
            log::warn!(
                "the consumer stops, because its handle was dropped (event=consumer_dropped topic={} consumer={}); \
                 keep the handle while it should run, and then call stop",
                self.topic(),
                self.name()
            );
        }

        self.supervisor.signal_stop();
        // Otherwise health must still report it, and `Streams::stop` must wait for its final commit.
        if self.supervisor.wait_stopped() {
            self.client.set.remove(&self.supervisor);
        }
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("topic", &self.state().env.topic)
            .field("name", &self.state().env.name)
            .field("partitions", &self.state().lanes.len())
            .finish_non_exhaustive()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use crate::{Message, Streams, config::Settings, testing::PrivateServer};

    #[test]
    fn dropped_consumer_is_not_reported_while_a_background_task_uses_it() {
        let server = PrivateServer::start().unwrap();
        let streams = Streams::open(Settings::default().url(server.url())).unwrap();
        let start = |name| {
            let consumer = streams.consumer("orders").name(name);
            consumer.handler(|_: &Message<'_>| Ok(())).start().unwrap()
        };
        let dropped = start("dropped");
        let _running = start("running");
        let _in_use = dropped.client.set.all();
        drop(dropped);
        let metrics = streams.metrics().to_prometheus();
        assert!(!metrics.contains("consumer=\"dropped\""), "{metrics}");
        assert!(metrics.contains("consumer=\"running\""), "{metrics}");
    }
}
