//! The background task that commits positions and polls for reset markers, one group of
//! partitions at a time.

use std::{fmt, ops::Range, sync::Arc, time::Duration};

use super::{
    start::Positions,
    store::{MAX_PARTITIONS_PER_COMMIT, PositionCommit, PositionStore},
};
use crate::{
    background::NextStep,
    base::{LogThrottle, OutageLog, clock, log},
    client::ConsumerEnv,
    consumer::partition::Partitions,
    error::{Error, ErrorKind, Result},
    net::{Connection, Interrupt, PooledConnection, signals::FLUSH},
    wire::Position,
};

/// After a failed commit, a longer `commit_interval` would delay the recovery of health.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Periodically commits the in-memory positions to Redis.
pub(crate) struct Flusher {
    env: Arc<ConsumerEnv>,
    positions: Arc<Positions>,
    partitions: Arc<Partitions>,
    store: PositionStore,
    /// Notified after each full flush, successful or not.
    flushed: Arc<Interrupt>,
    connection: PooledConnection,
    /// `None` before the first step.
    next_group: Option<usize>,
    dirty: Vec<(u32, Position)>,
    /// The commit result for each element of `dirty`.
    results: Vec<PositionCommit>,
    /// The partitions of the current group to poll for reset markers.
    owned: Vec<u32>,
    /// Whether the last flush found an invalid position, and therefore closed the connection.
    was_invalid: bool,
    outage: OutageLog,
    poll_throttle: LogThrottle,
    stale_throttle: LogThrottle,
    timeout: Duration,
    dial_timeout: Duration,
}

impl Flusher {
    pub(crate) fn new(
        env: &Arc<ConsumerEnv>,
        positions: &Arc<Positions>,
        connection: PooledConnection,
        flushed: Arc<Interrupt>,
    ) -> Self {
        Self {
            env: Arc::clone(env),
            store: positions.store.clone(),
            flushed,
            connection,
            next_group: None,
            dirty: Vec::with_capacity(MAX_PARTITIONS_PER_COMMIT),
            results: Vec::with_capacity(MAX_PARTITIONS_PER_COMMIT),
            owned: Vec::with_capacity(MAX_PARTITIONS_PER_COMMIT),
            was_invalid: false,
            outage: OutageLog::default(),
            poll_throttle: LogThrottle::default(),
            stale_throttle: LogThrottle::default(),
            timeout: env.timeout.min(env.settings.shutdown_timeout),
            dial_timeout: env.dial_timeout().min(env.settings.shutdown_timeout),
            positions: Arc::clone(positions),
            partitions: Arc::clone(&positions.partitions),
        }
    }

    pub(crate) fn connection(&mut self) -> &mut PooledConnection {
        &mut self.connection
    }

    /// Commits and polls the next group, so that the requests are spread over the interval. [`FLUSH`]
    /// triggers an immediate commit of all groups. The bits of `wake_on` also cause the next step.
    pub(crate) fn step(&mut self, wake_on: u32) -> NextStep {
        let groups = self.groups().max(1);
        if self.connection.interrupt().bits() & FLUSH != 0 {
            self.flush_all();
        } else if let Some(group) = self.next_group {
            self.next_group = Some((group + 1) % groups);
            // In the sync modes the lanes commit. Skip the poll after a failed commit, so that one outage is logged once.
            if self.env.settings.commit.is_sync() || self.flush_group(group) {
                self.poll_resets(group);
            }
        } else {
            // Connect early so that the first commit is fast. A failure is reported when a commit fails.
            let _ = self.connection.get_or_connect(self.dial_timeout);
        }

        self.next_group.get_or_insert(0);
        let mut interval = self.env.settings.commit_interval;
        if self.outage.is_failing() {
            if self.partitions.has_uncommitted() {
                interval = interval.min(MAX_RETRY_INTERVAL);
            } else {
                self.env.counters.clear_commit_error(); // The error does not apply to later positions.
            }
        }

        let pause = (interval / groups as u32).max(Duration::from_millis(1));
        NextStep::at(clock::now() + pause, FLUSH | wake_on)
    }

    /// Returns the number of partition groups, which grows with the topic.
    fn groups(&self) -> usize {
        (self.partitions.len() as usize).div_ceil(MAX_PARTITIONS_PER_COMMIT)
    }

    /// Commits all changed positions. Returns the partitions that remain uncommitted.
    pub(crate) fn flush_all(&mut self) -> Vec<u32> {
        self.connection.interrupt().clear(FLUSH); // Clear first, so that a later request triggers another flush.
        for group in 0..self.groups() {
            if !self.flush_group(group) {
                break; // Each remaining group would wait for its own timeout.
            }
        }
        self.flushed.wake();
        (0..self.partitions.len())
            .filter(|p| self.partitions.get(*p).pending_commit().is_some())
            .collect()
    }

    fn partitions_of(&self, group: usize) -> Range<u32> {
        let first = (group * MAX_PARTITIONS_PER_COMMIT) as u32;
        first..(first + MAX_PARTITIONS_PER_COMMIT as u32).min(self.partitions.len())
    }

    /// Returns `false` if the request failed or was not sent. Individual positions may be rejected
    /// even on `true`.
    fn flush_group(&mut self, group: usize) -> bool {
        self.dirty.clear();
        for p in self.partitions_of(group) {
            if let Some(position) = self.partitions.get(p).pending_commit() {
                self.dirty.push((p, position));
            }
        }

        if self.dirty.is_empty() {
            return true;
        }
        if !self.store.lease().fence().is_valid_strict() {
            return false; // The leases may have expired.
        }

        self.results.clear();
        let mut all_valid = true;
        let written = self.with_connection("store positions", |f, connection| {
            all_valid = f.retain_valid(connection)?;
            if f.dirty.is_empty() {
                return Ok(());
            }
            let each = |_, result| f.results.push(result);
            f.store.commit(connection, &f.dirty, f.timeout, each)
        });

        self.was_invalid = !all_valid;
        if !all_valid {
            // This connection may be the one that still reaches the old primary.
            self.connection.close();
        }

        match written {
            Ok(()) => {
                self.log_recovery();
                self.apply_results(group);
                true
            }
            Err(e) => {
                self.log_failure(&e);
                false
            }
        }
    }

    /// Removes the positions that came from a different history than the server's. Returns `false` if there are any.
    fn retain_valid(&mut self, connection: &mut Connection) -> Result<bool> {
        let mut all_valid = true;
        for i in (0..self.dirty.len()).rev() {
            let (p, Position { version, .. }) = self.dirty[i];
            let partition = self.partitions.get(p);
            let history = &partition.history;
            if !self
                .store
                .shares_history(self.connection.target(), history.key())
            {
                continue;
            }

            let loaded =
                history.load_if_valid(connection, self.timeout, || partition.pending_commit())?;
            all_valid &= loaded.is_some();
            if history.must_reconnect() {
                partition.resets.wake();
            }
            if loaded.is_none() && self.was_invalid && !partition.resets.has_lane() {
                // No lane will rebuild this position, and the partition's release waits for it.
                self.env.counters.record_uncommitted(p);
                partition.position.set_committed(version);
            }

            if let Some(position) = loaded.flatten() {
                self.dirty[i] = (p, position);
            } else {
                self.dirty.remove(i);
            }
        }

        Ok(all_valid)
    }

    fn apply_results(&mut self, group: usize) {
        let mut reset = false;
        let mut lease_lost = false;
        for ((p, written), commit_result) in self.dirty.iter().zip(&self.results) {
            let partition = self.partitions.get(*p);
            match commit_result {
                PositionCommit::Stored => partition.position.set_committed(written.version),
                PositionCommit::Stale => {
                    // The stored position already covers these messages.
                    partition.position.set_committed(written.version);

                    // Our own lane can overtake this commit with a dead letter, or at any time in a sync mode.
                    // In that mode, the lane reports other writers itself.
                    let is_sync = self.env.settings.commit.is_sync();
                    if is_sync || partition.resets.lane_commit() > written.id {
                        continue;
                    }

                    log::warn_throttled!(
                        self.stale_throttle,
                        "commit skipped: another writer stored a later position \
                         (event=commit_stale {} partition={p} id={}){suppressed}",
                        self.env,
                        written.id
                    );
                    continue;
                }
                PositionCommit::ResetPending if partition.resets.has_lane() => reset = true,
                PositionCommit::ResetPending => {
                    // The next owner applies the reset, and the partition's release waits for this position.
                    self.env.counters.record_uncommitted(*p);
                    partition.position.set_committed(written.version);
                }
                PositionCommit::NoLease => lease_lost = true,
                PositionCommit::NotOwner => {
                    // Discard it: the new owner resumes from the stored position.
                    self.env.counters.record_uncommitted(*p);
                    partition.position.set_committed(written.version);
                    lease_lost = true;
                }
            }

            if *commit_result != PositionCommit::Stored {
                log::debug!(
                    "commit rejected: {1} ({0} partition={p})",
                    self.env,
                    commit_result.description()
                );
            }
        }

        if lease_lost {
            self.store.lease().mailbox().request_renewal();
        }
        if reset {
            self.poll_resets(group);
        }
    }

    /// Polls a group's reset markers and signals the affected lanes.
    fn poll_resets(&mut self, group: usize) {
        self.owned.clear();
        for p in self.partitions_of(group) {
            if self.partitions.get(p).resets.begin_poll() {
                self.owned.push(p);
            }
        }

        if self.owned.is_empty() {
            return;
        }

        let mut is_valid = true;
        let polled = self.with_connection("look for reset markers", |f, connection| {
            let owned = &f.owned;
            let mut new = Vec::new();
            let found = |i: usize, value: &[u8]| {
                let marker = f.partitions.get(owned[i]).resets.parse_new(value);
                new.extend(marker.map(|marker| (owned[i], marker)));
            };
            connection
                .request(f.timeout, |out| f.store.encode_marker_poll(out, owned))?
                .for_each_value(owned.len(), found)?;
            f.positions
                .offer_resets(connection, &f.env, new, f.timeout)?;
            is_valid = f.cancel_rewound_calls(connection)?;
            Ok(())
        });
        if !is_valid {
            self.connection.close(); // It may be the one that still reaches the old primary.
        }

        match polled {
            // Only the flusher sees this rejection. The lanes report an unreachable server.
            Err(e) if e.kind() == ErrorKind::Server => {
                log::warn_throttled!(
                    self.poll_throttle,
                    "reset poll failed, retrying: {e} (event=background_task_failed {self}){suppressed}"
                );
            }
            Err(e) => log::debug!("reset poll failed: {e} ({self})"),
            Ok(()) => {}
        }
    }

    /// A long call has no position to commit, so no commit would find a failover during it. Returns `false` after one.
    fn cancel_rewound_calls(&self, connection: &mut Connection) -> Result<bool> {
        let mut all_valid = true;
        for p in &self.owned {
            let history = &self.partitions.get(*p).history;
            // A request to another cluster node could hold up the commits.
            if history.has_calls_to_cancel()
                && self
                    .store
                    .shares_history(self.connection.target(), history.key())
            {
                all_valid &= history
                    .load_if_valid(connection, self.timeout, || ())?
                    .is_some();
            }
        }
        Ok(all_valid)
    }

    /// Runs commands on the cached connection, reconnecting if needed.
    fn with_connection(
        &mut self,
        operation: &'static str,
        run: impl FnOnce(&mut Self, &mut Connection) -> Result<()>,
    ) -> Result<()> {
        // Servers close idle connections. Reconnecting is safe because nothing was sent yet.
        let mut connection = self.connection.take_or_connect(self.dial_timeout)?;
        let done = run(self, &mut connection);
        self.connection.restore(connection);
        done.map_err(|e| {
            self.connection.on_error(&e);
            let e = e.with_operation(operation).with_key(self.store.key());
            self.connection.target().add_context(e)
        })
    }

    /// Logs a failed commit. The next flush repeats it.
    fn log_failure(&mut self, e: &Error) {
        self.env.counters.record_commit_error(e);
        log::warn_throttled!(
            self.outage,
            "position commit failed, retrying: {e} (event=commit_failed {self} count={}){suppressed}",
            self.dirty.len(),
        );
    }

    fn log_recovery(&mut self) {
        self.env.counters.clear_commit_error();
        if let Some(outage) = self.outage.end() {
            log::log!(
                outage.recovery_level(),
                "position commits resumed after {outage} ({self})"
            );
        }
    }
}

impl fmt::Display for Flusher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.env.fmt(f)
    }
}
