//! Polls the configured hosts in the background and selects the primary from their replies.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{primary::Primary, worker::Worker};
use crate::{
    base::{LogThrottle, clock, lock::Mutex, log},
    config::{Address, ConnectOptions},
    error::{Error, ErrorKind, Result},
    net::{
        connection::{Connection, Connector, ErrorListener},
        handshake::{CredentialsCache, RequiredRole},
        transport::{Interrupt, resolver, signals::POLL_NOW},
    },
};

pub(super) const CLIENT_NAME: &str = "streams-monitor";
/// Polling notices a failover up to this much later. Every client polls, so a shorter interval adds server load.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A host that does not reply for this long is unreachable.
/// Above `MIN_SILENCE`, because a healthy server can pause briefly.
pub(super) const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between lookups of a name with several addresses. It exceeds `POLL_INTERVAL` to limit DNS queries.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long the first selection waits for the remaining hosts.
/// Below `POLL_TIMEOUT`, so that a silent host does not delay startup for that long.
const STARTUP_GRACE: Duration = Duration::from_millis(500);
/// Shorter problems are not reported, because the hosts are not polled at the same instant.
const PROBLEM_DELAY: Duration = Duration::from_millis(400);
/// A sentinel pings the primary once a second, and is polled every `POLL_INTERVAL`. This must be less than the time
/// from a network partition until a replica is due to leave the replicas in sync, which is at least 2 s.
const MAX_PING_AGE: Duration = Duration::from_millis(1500);

/// A method of finding the primary. Each polling thread has its own clone.
pub(super) trait Discovery: Clone + Send + 'static {
    /// The reply of one host.
    type Report: Send;

    const ROLE: RequiredRole;

    fn poll(&mut self, connection: &mut Connection) -> Result<Self::Report>;

    fn select(hosts: &[Host<Self::Report>], current: Option<&Address>) -> PrimarySelection;
}

/// An address of a configured host, and the result of polling it.
pub(super) struct Host<R> {
    pub(super) address: Address,
    /// The last reply, which is kept while the host is unreachable.
    pub(super) report: Option<R>,
    /// The error of the latest poll.
    pub(super) error: Option<Error>,
    /// The start of the latest completed poll.
    polled_at: Instant,
    /// Signals the polling thread, and identifies it.
    interrupt: Arc<Interrupt>,
}

impl<R> Host<R> {
    pub(super) fn new(address: Address) -> Self {
        Self {
            address,
            report: None,
            error: None,
            polled_at: clock::now(),
            interrupt: Arc::default(),
        }
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.report.is_some() && self.error.is_none()
    }
}

pub(super) struct PrimarySelection {
    pub(super) primary: Result<Address>,
    /// See [`Connector::origin`].
    pub(super) origin: Option<String>,
    pub(super) problem: Option<TopologyProblem>,
    /// The number of replicas that the sentinels know, including those that are down.
    pub(super) known_replicas: Option<u32>,
    /// A time since which most sentinels have had a reply from the primary.
    pub(super) reached_at: Option<Instant>,
}

/// A condition that puts data or the next failover at risk, with its description.
#[derive(Clone, Debug)]
pub(crate) enum TopologyProblem {
    MultiplePrimaries(String),
    SentinelsDown(String),
}

/// The polling threads. Each host has its own, so that a silent host cannot delay a switch.
#[derive(Debug)]
pub(super) struct Monitor {
    state: Arc<MonitorState>,
    _workers: Vec<Worker>,
}

#[derive(Debug, Default)]
struct MonitorState {
    primary: Primary,
    /// The last selected primary, even if none is selected now.
    last_primary: Mutex<Option<Address>>,
    problem: Mutex<Option<ObservedProblem>>,
    problem_log: Mutex<LogThrottle>,
    known_replicas: Mutex<Option<u32>>,
    reached_at: Mutex<Option<Instant>>,
}

#[derive(Clone, Debug)]
struct ObservedProblem {
    problem: TopologyProblem,
    since: Instant,
    /// Whether every reachable host was polled after the problem began.
    is_confirmed: bool,
}

impl Monitor {
    /// Starts to poll the addresses of `options`.
    pub(super) fn start<D: Discovery>(
        discovery: &D,
        options: &ConnectOptions,
        credentials: Option<&Arc<CredentialsCache>>,
    ) -> Self {
        let shared = Arc::new(PollerShared {
            options: options.clone(),
            credentials: credentials.cloned(),
            hosts: Mutex::default(),
            state: Arc::default(),
            grace_end: clock::after(STARTUP_GRACE),
        });

        // The first selection waits for all hosts, so they are added before any thread starts.
        let add = |address: &Address| HostPoller::add(&shared, discovery, address);
        let pollers: Vec<_> = options.addresses.iter().map(add).collect();
        Self {
            _workers: pollers.into_iter().map(HostPoller::start).collect(),
            state: Arc::clone(&shared.state),
        }
    }

    pub(super) fn primary(&self) -> &Primary {
        &self.state.primary
    }

    pub(super) fn problem(&self) -> Option<TopologyProblem> {
        self.state.problem()
    }

    /// Returns whether most sentinels have just had a reply from the primary.
    pub(super) fn is_primary_reached(&self) -> bool {
        let reached_at = *self.state.reached_at.lock();
        reached_at.is_some_and(|at| clock::now() < at + MAX_PING_AGE)
    }

    #[cfg(feature = "admin")]
    pub(super) fn known_replicas(&self) -> Option<u32> {
        *self.state.known_replicas.lock()
    }
}

impl MonitorState {
    /// Applies a selection from polls that started at `polled_at` or later. Returns the old and the new
    /// primary after a switch.
    fn apply(&self, selection: PrimarySelection, polled_at: Instant) -> Option<(Address, Address)> {
        *self.known_replicas.lock() = selection.known_replicas;
        *self.reached_at.lock() = selection.reached_at;
        self.primary.select(selection.primary, selection.origin);

        let mut problem = self.problem.lock();
        let since = problem
            .as_ref()
            .map_or_else(clock::now, |observed| observed.since);
        *problem = selection.problem.map(|problem| ObservedProblem {
            problem,
            since,
            is_confirmed: polled_at >= since,
        });

        let new = self.primary.address()?;
        let old = self.last_primary.lock().replace(new.clone())?;
        (old != new).then_some((old, new))
    }

    fn problem(&self) -> Option<TopologyProblem> {
        let ObservedProblem {
            problem,
            since,
            is_confirmed,
        } = self.problem.lock().clone()?;
        (is_confirmed && clock::now() >= since + PROBLEM_DELAY).then_some(problem)
    }

    fn log_problem(&self) {
        match self.problem() {
            Some(TopologyProblem::MultiplePrimaries(description)) => log::error_throttled!(
                self.problem_log.lock(),
                "{description} (event=multiple_primaries){suppressed}"
            ),
            Some(TopologyProblem::SentinelsDown(description)) => log::warn_throttled!(
                self.problem_log.lock(),
                "{description} (event=sentinels_down){suppressed}"
            ),
            None => {}
        }
    }
}

/// Polling connections are never redirected.
impl ErrorListener for MonitorState {
    fn on_error_reply(&self, _: &Error) {}
}

struct PollerShared<R> {
    options: ConnectOptions,
    credentials: Option<Arc<CredentialsCache>>,
    hosts: Mutex<Vec<Host<R>>>,
    state: Arc<MonitorState>,
    grace_end: Instant,
}

/// The thread that polls one address of a name. Dropping it stops the thread.
struct RunningPoller {
    address: Address,
    interrupt: Arc<Interrupt>,
    _worker: Worker,
}

struct HostPoller<D: Discovery> {
    discovery: D,
    shared: Arc<PollerShared<D::Report>>,
    address: Address,
    interrupt: Arc<Interrupt>,
    connection: Option<Connection>,
}

impl<D: Discovery> HostPoller<D> {
    /// Adds a host, and returns its poller.
    fn add(shared: &Arc<PollerShared<D::Report>>, discovery: &D, address: &Address) -> Self {
        let host = Host::new(address.clone());
        let interrupt = Arc::clone(&host.interrupt);
        shared.hosts.lock().push(host);
        Self {
            discovery: discovery.clone(),
            shared: Arc::clone(shared),
            address: address.clone(),
            interrupt,
            connection: None,
        }
    }

    fn start(mut self) -> Worker {
        Worker::start(Arc::clone(&self.interrupt), move || self.run())
    }

    fn resolve(&self) -> Vec<Address> {
        resolver::addresses_of(&self.address, clock::after(POLL_TIMEOUT), &self.interrupt)
    }

    /// Replaces this host with one host for each address of its name, until the thread is stopped.
    fn follow_name(&self, mut found: Vec<Address>) {
        let mut running: Vec<RunningPoller> = Vec::new();
        loop {
            let mut removed = vec![Arc::clone(&self.interrupt)];
            // A failed lookup keeps the known addresses.
            let gone = running.extract_if(.., |poller| {
                !found.is_empty() && !found.contains(&poller.address)
            });
            removed.extend(gone.map(|poller| poller.interrupt));
            found.retain(|address| !running.iter().any(|poller| poller.address == *address));

            let add = |address| Self::add(&self.shared, &self.discovery, address);
            let added: Vec<_> = found.iter().map(add).collect();
            let is_removed = |h: &Host<_>| removed.iter().any(|i| Arc::ptr_eq(i, &h.interrupt));
            self.shared.hosts.lock().retain(|host| !is_removed(host));
            for poller in added {
                running.push(RunningPoller {
                    address: poller.address.clone(),
                    interrupt: Arc::clone(&poller.interrupt),
                    _worker: poller.start(),
                });
            }

            if self.interrupt.next_round(RESOLVE_INTERVAL, 0).is_none() {
                return;
            }
            found = self.resolve();
        }
    }

    fn run(&mut self) {
        let mut has_failed = false;
        loop {
            if self.connection.is_none() {
                let found = self.resolve();
                if resolver::are_several_servers(&found) {
                    self.follow_name(found);
                    return;
                }
            }

            let started = clock::now();
            let next_poll = clock::after(POLL_INTERVAL);
            let result = match self.poll() {
                // Sentinel closes the client connections of a server whose role it changes.
                Err(e) if e.kind() == ErrorKind::Io => self.poll(),
                result => result,
            };
            if self.interrupt.is_aborted() {
                return;
            }

            // A primary that resumes after a pause may have been replaced since the last polls.
            if result.is_ok() && (has_failed || clock::now() > next_poll) {
                let hosts = self.shared.hosts.lock();
                for host in hosts.iter() {
                    host.interrupt.set(POLL_NOW);
                }
            }

            has_failed = result.is_err();
            if let Some((old, new)) = self.record(result, started) {
                log::warn!(
                    "switched all connections to a new primary (event=primary_changed from={old} \
                     to={new})"
                );
            }

            self.shared.state.log_problem();
            if self
                .interrupt
                .next_round(clock::until(next_poll), POLL_NOW)
                .is_none()
            {
                return;
            }
        }
    }

    fn poll(&mut self) -> Result<D::Report> {
        let connector = Connector {
            options: &self.shared.options,
            credentials: self.shared.credentials.as_ref(),
            client_name: CLIENT_NAME,
            interrupt: &self.interrupt,
            listener: Arc::<MonitorState>::clone(&self.shared.state),
            origin: None,
            is_probe: false,
            reads_history: false,
            replicas: None,
            name: None,
        };

        let address = &self.address;
        if let Some(connection) = &mut self.connection
            && connection.check_idle().is_err()
        {
            self.connection = None;
        }
        let timeout = connector.options.effective_connect_timeout();
        let timeout = connector.options.add_turn_wait(timeout);
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(connector.connect(address, D::ROLE, timeout)?),
        };

        let result = self.discovery.poll(connection);
        if result.as_ref().is_err_and(|e| !e.is_connection_reusable()) {
            self.connection = None;
        }
        result
    }

    /// Stores a result and selects the primary. Returns the old and the new primary after a switch.
    fn record(&self, result: Result<D::Report>, started: Instant) -> Option<(Address, Address)> {
        let mut hosts = self.shared.hosts.lock();
        let state = &self.shared.state;

        let is_own = |host: &&mut Host<_>| Arc::ptr_eq(&host.interrupt, &self.interrupt);
        let host = hosts.iter_mut().find(is_own)?;
        match result {
            Ok(report) => {
                host.report = Some(report);
                host.error = None;
            }
            Err(e) => host.error = Some(e),
        }
        host.polled_at = started;

        let selection = D::select(&hosts, state.primary.address().as_ref());
        let is_complete = hosts
            .iter()
            .all(|h| h.report.is_some() || h.error.is_some());
        let is_usable = selection.primary.is_ok() && clock::now() >= self.shared.grace_end;
        if !is_complete && !is_usable {
            return None;
        }

        let polls = hosts
            .iter()
            .filter(|h| h.is_reachable())
            .map(|h| h.polled_at);
        state.apply(selection, polls.min().unwrap_or_else(clock::now))
    }
}
