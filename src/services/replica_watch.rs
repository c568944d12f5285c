//! Keeps the replicas in sync up to date.
//!
//! Each server that replicates has its own task, so that a silent cluster node does not delay the others. The topic
//! watcher checks the remaining servers for a first replica.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    background::{NextStep, Round, ServiceHandle, Task},
    base::{clock, log},
    error::Result,
    net::{
        Evidence, PooledConnection, REPLICA_POLL_INTERVAL, Refusal, ReplicaSet, ReplicationReport,
        STOP, Target,
        commands::{self, if_available},
    },
};

const CLIENT_NAME: &str = "streams-replicas";
/// The interval between attempts to use a refused command. Each attempt adds to the server's ACL log.
const REFUSAL_RETRY: Duration = Duration::from_secs(10);
/// The interval between new connections to a name while a replica is overdue, but cannot leave yet.
const VERIFY_INTERVAL: Duration = Duration::from_secs(1);

/// Makes the servers of `target` be polled on the threads of `watcher`, for as long as that exists.
pub(super) fn poll_replicas(target: &Target, watcher: &Arc<ServiceHandle>, timeout: Duration) {
    let watcher = Arc::downgrade(watcher);
    target.replica_sets().poll_with(move |set| {
        let Some(watcher) = watcher.upgrade() else {
            return;
        };

        let started = watcher.spawn_helper(|connection| ReplicaPoll {
            set: Arc::clone(set),
            connection,
            timeout,
            next_retry: None,
            next_verification: clock::now(),
            has_failed_verification: false,
        });
        if let Err(e) = started {
            log::warn!(
                "failed to start a background thread, a failed replica can stop publishing: {e} \
                 (event=thread_spawn_failed thread=topics)"
            );
        }
    });
}

/// Checks the primaries that are not polled.
pub(super) fn find_replicas(round: &mut Round, target: &Target) {
    // An old connection can lead to a previous server of the same name, and so can the set.
    if !observe_primaries(round, target, false) {
        round.disconnect();
        observe_primaries(round, target, true);
    }
}

/// Returns `false` if a connection has reached another server process than the expected one.
fn observe_primaries(round: &mut Round, target: &Target, is_new_connection: bool) -> bool {
    let mut primaries = target.tracked_primaries();
    primaries.retain(|(_, set)| !set.is_polled());

    let timeout = round.timeout();
    let mut has_reached_other = false;
    round.for_each_server(
        &mut primaries,
        |(server, _)| server,
        |c, primaries, _| {
            if let Some(report) = if_available(commands::replication_report().run(c, timeout))? {
                target
                    .replica_sets()
                    .observe(c.address(), &report, is_new_connection);
                has_reached_other |= primaries.iter().any(|(_, set)| !set.is_source_of(&report));
            }
            Ok(())
        },
    );
    !has_reached_other
}

/// Polls one server process.
struct ReplicaPoll {
    set: Arc<ReplicaSet>,
    connection: PooledConnection,
    timeout: Duration,
    /// When a refused command is tried again.
    next_retry: Option<Instant>,
    next_verification: Instant,
    has_failed_verification: bool,
}

impl Task for ReplicaPoll {
    fn step(&mut self) -> Option<NextStep> {
        if self.connection.interrupt().is_aborted() {
            return None;
        }

        let due = clock::after(REPLICA_POLL_INTERVAL);
        let is_needed = self.poll().unwrap_or_else(|e| {
            self.connection.on_error(&e);
            self.set.fail_poll(e);
            true
        });
        self.set.log_refusal();
        is_needed.then(|| NextStep::at(due, STOP))
    }

    fn connection(&mut self) -> &mut PooledConnection {
        &mut self.connection
    }
}

impl Drop for ReplicaPoll {
    fn drop(&mut self) {
        self.set.end_polls();
    }
}

impl ReplicaPoll {
    /// Returns `false` if the set needs no more polls.
    fn poll(&mut self) -> Result<bool> {
        let is_selected = self.select_server();
        if !self.retry_refused()? {
            return Ok(true);
        }

        let mut report = self.read()?;
        if !is_selected && !self.set.is_source_of(&report) {
            // A replaced cluster node can be promoted again, with the connections that it still has.
            return Ok(self.set.has_connections());
        }
        if !self.set.is_source_of(&report) {
            // The pooled connection may lead to an earlier server.
            self.connection.close_all();
            report = self.read()?;
        }
        if !self.set.is_source_of(&report) {
            self.set.retire();
            return Ok(false);
        }

        let is_needed = self.set.poll(&report);
        if self.set.has_overdue() {
            let Some(evidence) = self.gather_evidence() else {
                self.set.retire();
                return Ok(false);
            };
            self.set.remove_overdue(evidence);
        }
        Ok(is_needed)
    }

    /// Directs the connection to the set's cluster node. Returns `false` if no primary has its address, and
    /// keeps the slot, because the node may only have announced another address.
    fn select_server(&mut self) -> bool {
        let target = Arc::clone(self.connection.target());
        if !target.is_in_cluster() || target.has_replica_set(&self.set) {
            return true;
        }

        let mut nodes = target.nodes().into_iter();
        let node = nodes.find(|node| node.has_replica_set(&self.set));
        node.map(|node| self.connection.set_target(node)).is_some()
    }

    /// Tries a refused `WAIT` when that is due. Returns `false` while a refused `INFO` is not due.
    fn retry_refused(&mut self) -> Result<bool> {
        let Some(refusal) = self.set.refusal() else {
            self.next_retry = None;
            return Ok(true);
        };

        let due = *self.next_retry.get_or_insert(clock::after(REFUSAL_RETRY));
        if clock::now() < due {
            return Ok(refusal != Refusal::Info);
        }

        self.next_retry = None;
        if refusal == Refusal::Wait {
            let connection = self.connection.get_or_connect(self.timeout)?;
            if if_available(commands::try_wait().run(connection, self.timeout))?.is_some() {
                self.set.resume_waits();
            }
        }
        Ok(true)
    }

    fn read(&mut self) -> Result<ReplicationReport> {
        let timeout = self
            .connection
            .target()
            .options()
            .add_turn_wait(self.timeout);
        let connection = self.connection.get_or_connect(timeout)?;
        commands::replication_report().run(connection, self.timeout)
    }

    /// Returns `None` if the server was replaced. Behind one name, only a new connection shows that.
    fn gather_evidence(&mut self) -> Option<Evidence> {
        let target = self.connection.target();
        let evidence = target.evidence();
        let is_urgent = self.set.would_shrink(Evidence::Selected) && !self.has_failed_verification;
        let started = clock::now();
        if evidence != Evidence::Unverified || !is_urgent && started < self.next_verification {
            return Some(evidence);
        }

        let timeout = target.options().add_turn_wait(self.timeout);
        let report = target
            .connect(CLIENT_NAME, Some(self.connection.interrupt()), timeout)
            .and_then(|mut c| commands::replication_report().run(&mut c, self.timeout));

        // No poll runs during an attempt, so one that hangs must leave most of the time to them.
        self.next_verification = clock::after(VERIFY_INTERVAL.max(4 * started.elapsed()));
        self.has_failed_verification = report.is_err();
        match report {
            Ok(report) => self.set.is_source_of(&report).then_some(Evidence::Selected),
            Err(_) => Some(Evidence::Unverified),
        }
    }
}
