//! Keeps the replicas in sync up to date.
//!
//! Each server that replicates has its own task, so that a silent cluster node does not delay the others. The topic
//! watcher checks the remaining servers for a first replica, and whether a name has moved.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::barrier_connection::BarrierConnection;
use crate::{
    background::{NextStep, Round, ServiceHandle, Task},
    base::{clock, log},
    error::Result,
    net::{
        Evidence, PeerList, PooledConnection, REPLICA_POLL_INTERVAL, Refusal, ReplicaSet,
        ReplicationReport, STOP, Target,
        commands::{self, if_available},
    },
    topic::ActiveTopics,
};

const CLIENT_NAME: &str = "streams-replicas";
/// The interval between attempts to use a refused command. Each attempt adds to the server's ACL log.
const REFUSAL_RETRY: Duration = Duration::from_secs(10);
/// The interval between new connections to a name, or to a cluster's primaries, while a replica is overdue but cannot
/// leave yet.
const VERIFY_INTERVAL: Duration = Duration::from_secs(1);
/// No poll runs while the primaries of a cluster are queried.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes the servers of `target` be polled on the threads of `watcher`, for as long as that exists.
pub(crate) fn poll_replicas(
    target: &Target,
    watcher: &Arc<ServiceHandle>,
    topics: &Arc<ActiveTopics>,
    timeout: Duration,
) {
    let topics = Arc::downgrade(topics);
    let watcher = Arc::downgrade(watcher);
    target.replica_sets().poll_with(move |set| {
        let Some(watcher) = watcher.upgrade() else {
            return;
        };

        let started = watcher.spawn_helper(|connection| ReplicaPoll {
            set: Arc::clone(set),
            connection,
            barriers: BarrierConnection::new(&topics),
            timeout,
            next_retry: None,
            next_verification: clock::now(),
            has_failed_verification: false,
            has_tried_peer_list: false,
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
pub(crate) fn find_replicas(round: &mut Round, target: &Target) {
    // An old connection can lead to a previous server of the same name, and so can the set.
    if !observe_primaries(round, target, false) {
        round.disconnect();
        observe_primaries(round, target, true);
    }
}

/// Opens a new connection if the only configured address may have moved. Its handshake then moves the other connections.
pub(crate) fn check_name(round: &mut Round, target: &Arc<Target>) {
    let Some(name) = target.named_server() else {
        return;
    };

    let timeout = round.timeout();
    if name.needs_report() {
        round.for_each_server(
            &mut [target],
            |server| server,
            |c, _, _| {
                let report = if_available(commands::replication_report().run(c, timeout))?;
                name.observe(report.as_ref());
                Ok(())
            },
        );
    }

    if name.begin_check() {
        let probe = target.with_history().for_probe();
        if let Err(e) = probe.connect(CLIENT_NAME, Some(round.interrupt()), timeout) {
            log::debug!("failed to check whether the address has moved: {e}");
        }
    }
}

/// Passes the report of an existing connection on to the [`Target::named_server`].
fn observe_name(target: &Target, report: &ReplicationReport) {
    if let Some(name) = target.named_server() {
        name.observe(Some(report));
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
                observe_name(target, &report);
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
    barriers: BarrierConnection,
    timeout: Duration,
    /// When a refused command is tried again.
    next_retry: Option<Instant>,
    next_verification: Instant,
    has_failed_verification: bool,
    has_tried_peer_list: bool,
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
            self.barriers.close();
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

        observe_name(self.connection.target(), &report);
        let is_needed = self.set.poll(&report);
        self.try_peer_list()?;
        if self.set.has_overdue() {
            let evidence = if self.connection.target().is_in_cluster() {
                Some(self.check_primaries()?)
            } else {
                self.gather_evidence()
            };
            let Some(evidence) = evidence else {
                self.set.retire();
                return Ok(false);
            };
            self.set.remove_overdue(evidence);
        }

        self.barriers
            .maintain(&self.set, &self.connection, self.timeout);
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

    /// Sends `CLUSTER NODES` once a cluster node has a replica in sync, so that a denial is logged before a partition.
    fn try_peer_list(&mut self) -> Result<()> {
        let is_needed = self.set.required() > 0 && self.connection.target().is_in_cluster();
        if is_needed && !self.has_tried_peer_list {
            self.read_peer_list()?;
            self.has_tried_peer_list = true;
        }
        Ok(())
    }

    /// Logs a warning and returns `None` if the server refuses the command.
    fn read_peer_list(&mut self) -> Result<Option<PeerList>> {
        let connection = self.connection.get_or_connect(self.timeout)?;
        match commands::peer_list(connection, self.timeout) {
            Err(e) if e.is_permanent_rejection() => {
                self.set.warn(Refusal::Nodes, &e);
                Ok(None)
            }
            peers => peers.map(Some),
        }
    }

    /// Before a silent replica leaves, checks that its cluster node is not the one that is cut off.
    fn check_primaries(&mut self) -> Result<Evidence> {
        let is_leaving = self.set.would_shrink(Evidence::Selected);
        let Some(partition_time) = self.set.partition_time().filter(|_| is_leaving) else {
            return Ok(Evidence::Selected);
        };

        let Some(peers) = self.read_peer_list()? else {
            return Ok(Evidence::Selected);
        };

        let is_connected = peers.has_majority_within(clock::ceil_ms(partition_time))
            || !peers.suspects_partition() && self.is_confirmed_by_primaries(&peers);
        Ok(if is_connected {
            Evidence::Selected
        } else {
            Evidence::NotReachedByPrimaries
        })
    }

    fn is_confirmed_by_primaries(&mut self, peers: &PeerList) -> bool {
        if clock::now() < self.next_verification {
            return false;
        }

        let (target, interrupt) = (self.connection.target(), self.connection.interrupt());
        let lists =
            target.survey_primaries(CLIENT_NAME, interrupt, SURVEY_TIMEOUT, commands::peer_list);
        self.next_verification = clock::after(VERIFY_INTERVAL);
        peers.is_confirmed_by(&lists)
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
