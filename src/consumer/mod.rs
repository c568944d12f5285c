//! The consumer builder and the handle to a running consumer.

mod builder;
mod group;
pub(crate) mod lane;
mod lanes;
mod ordered;
mod snapshot;
mod supervisor;

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

pub use self::{
    builder::{ConsumerBuilder, HasHandler, NoHandler},
    ordered::{Gap, GapCause},
};
pub(crate) use self::{
    group::{
        GroupCheckpoint, GroupContext, GroupKeys, GroupLanes, GroupStart, RetryMetadata,
        checkpoint_fields, create_group, is_group_missing, is_streamlane_member, member_name,
    },
    lane::{GroupIdentity, LaneSpecFactory, RETRIES, ReadConfig},
    ordered::{CommittedPosition, PositionStore, StartContext, StartPoint, resolve},
    supervisor::Supervisor,
};
use self::{lane::PAUSE, lanes::LaneHandle};
pub use crate::{
    assignment::{LeaseState, Member, Ownership},
    metrics::lane_stats::LaneState,
    position::Position,
};
use crate::{
    commands::last_entry,
    error::{Error, ErrorKind, Result},
    health::PartitionStatus,
    net::{Interrupt, STOP},
    runtime::{Deadline, fork, log},
    streams::Streams,
    wire::StreamId,
};

/// Called when a consumer fails under `OnError: Fail`.
type FailHook = Arc<dyn Fn(&Error) + Send + Sync>;

/// The polling interval of `drain`.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest polling interval while draining, for checks that query the server.
const MAX_DRAIN_TICK: Duration = Duration::from_millis(100);

/// A handle to a running consumer.
///
/// Dropping it stops the consumer, which blocks for up to the shutdown timeout.
///
/// # Examples
///
/// ```no_run
/// # use streamlane::Streams;
/// # fn main() -> Result<(), streamlane::Error> {
/// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
/// let consumer = streams.consumer("orders").shared(|_message| Ok(())).start()?;
/// println!("reading partitions {:?}", consumer.owned());
/// let report = consumer.stop();
/// println!("stopped at {:?}", report.positions);
/// # Ok(()) }
/// ```
#[must_use = "dropping it stops the consumer"]
pub struct Consumer {
    running: Arc<Supervisor>,
    streams: Streams,
}

/// The final state of a stopped consumer.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// The ID of the last processed message, indexed by partition.
    pub positions: Vec<StreamId>,
    /// Partitions whose position could not be committed. Their latest messages will be redelivered.
    pub uncommitted: Vec<u32>,
    /// Partitions whose handler did not return in time.
    pub still_running: Vec<u32>,
}

impl Consumer {
    /// Returns the topic name.
    pub fn topic(&self) -> &str {
        &self.running.topic
    }

    /// Returns the consumer name.
    pub fn name(&self) -> &str {
        &self.running.name
    }

    /// Stops the consumer and commits its positions.
    ///
    /// No new handler calls start. Running calls see `is_cancelled` and are awaited.
    ///
    /// Blocks for up to the shutdown timeout (default 10 s), but usually much less because blocking
    /// reads are interrupted. It may be called repeatedly and from several threads; the timeout
    /// counts from the first call. Inside a handler it returns immediately, and the consumer stops
    /// when the handler returns.
    pub fn stop(&self) -> ShutdownReport {
        self.running.stop()
    }

    /// Processes all messages currently in this instance's partitions, then calls
    /// [`stop`](Self::stop). Partitions of live instances are left to them.
    ///
    /// It also waits for work that no other instance is doing: unassigned or [orphaned](Ownership::orphaned)
    /// partitions that this instance may take, pending entries of members that are gone and, if this is the only
    /// instance of a queue, scheduled retries. A crashed instance with another pod name counts as live until its
    /// lease expires.
    ///
    /// Only [`owned`](Self::owned) partitions are drained, and a log line reports if there are
    /// others. The partitions of a crashed instance are not reassigned until its leases expire.
    ///
    /// Blocks for up to `timeout`, including Redis requests, plus the time needed to stop.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Timeout`] if `timeout` elapses, [`ErrorKind::Stopped`] if the error
    /// policy stopped a partition, or the error from querying the streams. The consumer is stopped
    /// in every case.
    pub fn drain(&self, timeout: Duration) -> Result<ShutdownReport> {
        let outcome = self
            .await_drained(Deadline::after(timeout))
            .map_err(|e| e.with_operation(format!("drain {}/{}", self.topic(), self.name())));
        if outcome.is_ok() {
            self.log_undrained();
        }
        let stopped = self.stop();
        outcome.map(|()| stopped)
    }

    /// Logs if the drain did not cover all partitions.
    fn log_undrained(&self) {
        let (owned, all) = (self.owned().len(), self.running.table.len());
        if owned < all as usize {
            log::info!(
                "drained {owned} of {all} partitions; the others are unassigned or owned by \
                 other instances (event=partial_drain {})",
                self.running
            );
        }
    }

    /// Pauses all partitions, including those assigned later.
    ///
    /// No handler call starts until [`resume`](Self::resume). Does not wait for running calls.
    pub fn pause(&self) {
        self.running.lanes.pause();
    }

    /// Resumes all partitions.
    pub fn resume(&self) {
        self.running.lanes.resume();
    }

    /// Pauses one partition. Returns `false` if this instance has no lane for it.
    pub fn pause_partition(&self, partition: u32) -> bool {
        let lane = self.running.lanes.get(partition);
        lane.map(|l| l.spec.interrupt.set(PAUSE)).is_some()
    }

    /// Resumes one partition. Returns `false` if this instance has no lane for it.
    pub fn resume_partition(&self, partition: u32) -> bool {
        let lane = self.running.lanes.get(partition);
        lane.map(|l| l.spec.interrupt.clear(PAUSE)).is_some()
    }

    /// Returns the number of handler calls currently running. `MaxInFlight` limits it.
    pub fn in_flight(&self) -> usize {
        let in_call = |lane: &Arc<LaneHandle>| lane.spec.stats.in_call_ms().is_some();
        self.running.lanes.partitions_where(in_call).len()
    }

    /// Returns a partition's in-memory position, or `None` if this instance has no lane for it.
    ///
    /// The committed position normally follows within `PersistIntervalMs`.
    pub fn position(&self, partition: u32) -> Option<Position> {
        let lane = self.running.lanes.get(partition)?;
        Some(self.running.position(lane.spec.partition))
    }

    /// Returns the partitions this instance currently owns, in ascending order. They change as
    /// instances join and leave.
    pub fn owned(&self) -> Vec<u32> {
        self.ownership().owned
    }

    /// Returns the partition owners as of the last lease renewal. Does not contact Redis.
    pub fn ownership(&self) -> Ownership {
        self.running.ownership()
    }

    /// Returns the status of each partition of this instance.
    pub fn partitions(&self) -> Vec<PartitionStatus> {
        self.running.statuses().collect()
    }

    /// Drains the current lanes, then those that start while other work is outstanding.
    fn await_drained(&self, by: Deadline) -> Result<()> {
        let mut drained = BTreeSet::new();
        let mut remaining = None;
        loop {
            let checked = self
                .await_tail(&mut drained, by)
                .and_then(|()| self.outstanding_work(&drained, by));
            let description = match (checked, remaining) {
                (Ok(None), _) => return Ok(()),
                (Ok(Some(description)), _) => description,
                // The deadline passed during a query; report what was left before it.
                (Err(_), Some(description)) if by.remaining().is_zero() => description,
                (Err(e), _) => return Err(e),
            };
            if self.running.lanes.resources().is_none() {
                return Err(Error::new(ErrorKind::Stopped, "drain", description));
            }
            Interrupt::default().sleep(MAX_DRAIN_TICK.min(by.remaining()), STOP);
            if by.remaining().is_zero() {
                return Err(Error::new(ErrorKind::Timeout, "drain", description));
            }
            remaining = Some(description);
        }
    }

    /// Describes the work outside the `drained` partitions that no other instance is doing, if there is any.
    fn outstanding_work(&self, drained: &BTreeSet<u32>, by: Deadline) -> Result<Option<String>> {
        let running = &*self.running;
        if running.assignor.lease().is_none() {
            return Ok(None);
        }
        let seen = self.ownership();
        if seen.lease_state != LeaseState::Held
            && drained.range(..running.table.len()).count() < running.table.len() as usize
        {
            let standing = seen.lease_state;
            return Ok(Some(format!(
                "this instance holds no leases (standing={standing:?})"
            )));
        }
        let mut remaining = seen.owned.clone();
        if running
            .max_partitions
            .is_none_or(|max| remaining.len() < max as usize)
        {
            let (modulo, remainder) = running.partition_filter;
            let unread = seen.orphaned().into_iter().chain(seen.unowned());
            remaining.extend(unread.filter(|p| p % modulo.max(1) == remainder));
        }
        remaining.retain(|p| !drained.contains(p));
        if !remaining.is_empty() {
            return Ok(Some(format!(
                "still waiting for leases (partitions={remaining:?}): {seen}"
            )));
        }
        let Some(group) = running.group.as_ref().filter(|_| seen.members.len() <= 1) else {
            return Ok(None);
        };
        let retries = self.streams.with_connection(running.target(), by, |c| {
            group.count_retries(c, by.remaining())
        })?;
        Ok((retries > 0).then(|| format!("retries are still waiting (retries={retries})")))
    }

    /// Waits until every partition that is here now is where its stream ends now, or has left.
    /// Skips the partitions in `drained`, and adds those that reach their end.
    fn await_tail(&self, drained: &mut BTreeSet<u32>, by: Deadline) -> Result<()> {
        let running = &*self.running;
        let mut lanes = running.lanes.all();
        lanes.retain(|lane| !drained.contains(&lane.spec.partition));
        if lanes.is_empty() {
            return Ok(());
        }
        let empty_reads = |lane: &LaneHandle| lane.spec.stats.empty_reads.load(Ordering::Relaxed);
        let mut remaining = self
            .streams
            .with_connection(running.target(), by, |connection| {
                lanes
                    .into_iter()
                    .map(|lane| {
                        let tail = last_entry(connection, &lane.spec.key, by.remaining())?;
                        // The last entry may be deleted before the lane reaches it. Two empty reads
                        // also prove completion, because the second one started after this call.
                        let required_empty_reads = empty_reads(&lane) + 2;
                        Ok((lane, tail, required_empty_reads))
                    })
                    .collect::<Result<Vec<_>>>()
            })?;
        let pause = Interrupt::default();
        let mut tick = DRAIN_POLL_INTERVAL;
        loop {
            if let Some(group) = &running.group {
                tick = (tick + DRAIN_POLL_INTERVAL).min(MAX_DRAIN_TICK);
                let members = self.ownership().members;
                remaining = self
                    .streams
                    .with_connection(running.target(), by, |connection| {
                        let mut not_yet = Vec::new();
                        for (lane, tail, required_empty_reads) in &remaining {
                            let key = &lane.spec.key;
                            let end = if empty_reads(lane) < *required_empty_reads {
                                *tail
                            } else {
                                StreamId::MIN
                            };
                            if group.is_drained(connection, key, end, &members, by.remaining())? {
                                drained.insert(lane.spec.partition);
                            } else {
                                not_yet.push((Arc::clone(lane), *tail, *required_empty_reads));
                            }
                        }
                        Ok(not_yet)
                    })?;
            }
            remaining.retain(|(lane, tail, required_empty_reads)| {
                let p = lane.spec.partition;
                let reached = running.group.is_none()
                    && (running.position(p).id >= *tail
                        || empty_reads(lane) >= *required_empty_reads);
                if reached {
                    drained.insert(p);
                }
                !reached && running.lanes.is_active(lane)
            });
            let stopped = remaining
                .iter()
                .find(|(lane, ..)| lane.state() == LaneState::Stopped);
            let Some((lane, ..)) = stopped.or(remaining.first()) else {
                return Ok(());
            };
            let status = running.status(lane);
            let summary = format!("{status} is {:?}: {}", status.state, status.reason);
            if stopped.is_some() {
                return Err(Error::new(ErrorKind::Stopped, "drain", summary));
            }
            pause.sleep(tick.min(by.remaining()), STOP);
            if by.remaining().is_zero() {
                let description = format!(
                    "{} partitions were not drained in time: {summary}",
                    remaining.len()
                );
                return Err(Error::new(ErrorKind::Timeout, "drain", description));
            }
        }
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        if self.running.target().process().is_forked() {
            return fork::leak(Arc::clone(&self.running));
        }
        self.running.stop();
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("topic", &self.running.topic)
            .field("name", &self.running.name)
            .field("partitions", &self.running.lanes.len())
            .finish_non_exhaustive()
    }
}
