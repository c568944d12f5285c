//! Polls the configured hosts in the background and selects the primary from their replies.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{primary::Primary, worker::Worker};
use crate::{
    config::{Address, ConnectOptions},
    error::{Error, ErrorKind, Result},
    net::{
        connection::{Connection, Connector, ErrorListener},
        handshake::{CredentialsCache, RequiredRole},
        transport::Interrupt,
    },
    runtime::{LogThrottle, clock, log},
};

/// Signals a thread to poll its host immediately.
const POLL_NOW: u32 = 1 << 1;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A host that does not reply for this long is unreachable.
pub(super) const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the first selection waits for the remaining hosts.
const STARTUP_GRACE: Duration = Duration::from_millis(500);
/// Shorter problems are not reported, because the hosts are not polled at the same instant.
const PROBLEM_DELAY: Duration = Duration::from_millis(400);

/// A method of finding the primary. Each polling thread has its own clone.
pub(super) trait Discovery: Clone + Send + 'static {
    /// The reply of one host.
    type Report: Send;

    const ROLE: RequiredRole;

    fn poll(&mut self, connection: &mut Connection) -> Result<Self::Report>;

    fn select(hosts: &[Host<Self::Report>], current: Option<&Address>) -> PrimarySelection;
}

/// A configured address and the result of polling it.
pub(super) struct Host<R> {
    pub(super) address: Address,
    /// The last reply, which is kept while the host is unreachable.
    pub(super) report: Option<R>,
    /// The error of the latest poll.
    pub(super) error: Option<Error>,
}

impl<R> Host<R> {
    pub(super) fn is_reachable(&self) -> bool {
        self.report.is_some() && self.error.is_none()
    }
}

pub(super) struct PrimarySelection {
    pub(super) primary: Result<Address>,
    pub(super) problem: Option<TopologyProblem>,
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
    /// The current problem and its start.
    problem: Mutex<Option<(TopologyProblem, Instant)>>,
    problem_log: Mutex<LogThrottle>,
}

impl Monitor {
    /// Starts to poll the addresses of `options`.
    pub(super) fn start<D: Discovery>(
        discovery: &D,
        options: &ConnectOptions,
        credentials: Option<&Arc<CredentialsCache>>,
    ) -> Self {
        let state = Arc::<MonitorState>::default();
        let hosts = options.addresses.iter().map(|address| Host {
            address: address.clone(),
            report: None,
            error: None,
        });
        let hosts = Arc::new(Mutex::new(hosts.collect()));
        let interrupts: Arc<[Arc<Interrupt>]> =
            options.addresses.iter().map(|_| Arc::default()).collect();
        let start = |index: usize| {
            let mut poller = HostPoller {
                discovery: discovery.clone(),
                options: options.clone(),
                credentials: credentials.cloned(),
                index,
                hosts: Arc::clone(&hosts),
                state: Arc::clone(&state),
                interrupt: Arc::clone(&interrupts[index]),
                all_interrupts: Arc::clone(&interrupts),
                connection: None,
                grace_end: clock::after(STARTUP_GRACE),
            };
            Worker::start(Arc::clone(&poller.interrupt), move || poller.run())
        };
        Self {
            _workers: (0..options.addresses.len()).map(start).collect(),
            state,
        }
    }

    pub(super) fn primary(&self) -> &Primary {
        &self.state.primary
    }

    pub(super) fn problem(&self) -> Option<TopologyProblem> {
        self.state.problem()
    }
}

impl MonitorState {
    /// Applies a selection. Returns the old and the new primary after a switch.
    fn apply(&self, selection: PrimarySelection) -> Option<(Address, Address)> {
        self.primary.select(selection.primary);
        let mut problem = self.problem.lock();
        let since = problem
            .as_ref()
            .map_or_else(clock::now, |(_, since)| *since);
        *problem = selection.problem.map(|problem| (problem, since));
        let new = self.primary.address()?;
        let old = self.last_primary.lock().replace(new.clone())?;
        (old != new).then_some((old, new))
    }

    fn problem(&self) -> Option<TopologyProblem> {
        let (problem, since) = self.problem.lock().clone()?;
        (clock::now() >= since + PROBLEM_DELAY).then_some(problem)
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

struct HostPoller<D: Discovery> {
    discovery: D,
    options: ConnectOptions,
    credentials: Option<Arc<CredentialsCache>>,
    /// The position of the host in `hosts` and in the addresses of `options`.
    index: usize,
    hosts: Arc<Mutex<Vec<Host<D::Report>>>>,
    state: Arc<MonitorState>,
    interrupt: Arc<Interrupt>,
    all_interrupts: Arc<[Arc<Interrupt>]>,
    connection: Option<Connection>,
    grace_end: Instant,
}

impl<D: Discovery> HostPoller<D> {
    fn run(&mut self) {
        let mut has_failed = false;
        loop {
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
                self.all_interrupts.iter().for_each(|i| i.set(POLL_NOW));
            }
            has_failed = result.is_err();
            if let Some((old, new)) = self.record(result) {
                log::warn!(
                    "switched all connections to a new primary (event=primary_changed from={old} \
                     to={new})"
                );
            }
            self.state.log_problem();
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
            options: &self.options,
            credentials: self.credentials.as_ref(),
            client_name: "streams-monitor",
            interrupt: &self.interrupt,
            listener: Arc::<MonitorState>::clone(&self.state),
        };
        let address = &self.options.addresses[self.index];
        self.connection.take_if(|c| c.check_idle().is_err());
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(connector.connect(address, D::ROLE, POLL_TIMEOUT)?),
        };
        let result = self.discovery.poll(connection);
        if result.as_ref().is_err_and(|e| !e.is_connection_reusable()) {
            self.connection = None;
        }
        result
    }

    /// Stores a result and selects the primary. Returns the old and the new primary after a switch.
    fn record(&self, result: Result<D::Report>) -> Option<(Address, Address)> {
        let mut hosts = self.hosts.lock();
        let host = &mut hosts[self.index];
        host.error = result.map(|report| host.report = Some(report)).err();
        let selection = D::select(&hosts, self.state.primary.address().as_ref());
        let is_complete = hosts
            .iter()
            .all(|h| h.report.is_some() || h.error.is_some());
        let is_usable = selection.primary.is_ok() && clock::now() >= self.grace_end;
        if !is_complete && !is_usable {
            return None;
        }
        self.state.apply(selection)
    }
}
