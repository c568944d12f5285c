//! The connections and errors of one round of a service.

use std::{iter, mem, sync::Arc, time::Duration};

use crate::{
    error::{Error, ErrorKind, Result},
    net::{Connection, Interrupt, Pacer, PooledConnection, Target},
};

/// Connect timeout for a server known to be down, so that it does not delay work on other servers.
const OUTAGE_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the commands of a service, on one connection per server.
pub(crate) struct Round {
    pub(super) connection: PooledConnection,
    pub(super) errors: RoundErrors,
    pub(super) pacer: Option<Box<Pacer>>,
    timeout: Duration,
}

/// Keeps the error to log after a round: the first that is not an outage, otherwise the first.
#[derive(Default)]
pub(crate) struct RoundErrors {
    pub(super) kept: Option<Error>,
}

impl RoundErrors {
    pub(crate) fn add(&mut self, e: Error) {
        let should_keep = match &self.kept {
            Some(kept) => kept.is_outage_or_shutdown() && !e.is_outage_or_shutdown(),
            None => true,
        };
        if should_keep {
            self.kept = Some(e);
        }
    }

    pub(crate) fn into_error(self) -> Option<Error> {
        self.kept
    }

    /// Records an error that affects only one request, and returns `None` for it. Fails if the
    /// connection is unusable.
    pub(crate) fn check<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(e) if e.is_connection_reusable() => {
                self.add(e);
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

impl Round {
    pub(super) fn new(connection: PooledConnection, timeout: Duration) -> Self {
        Self {
            connection,
            errors: RoundErrors::default(),
            pacer: None,
            timeout,
        }
    }

    /// Returns the timeout for connecting and for each round trip.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the interrupt that aborts the service's I/O.
    pub(crate) fn interrupt(&self) -> &Arc<Interrupt> {
        self.connection.interrupt()
    }

    /// Leaves gaps between the remaining requests of this round, until the service is woken or stopped. `interval` is
    /// the time between two rounds.
    pub(crate) fn pace(&mut self, interval: Duration) {
        let pacer = Pacer::new(interval, self.connection.interrupt());
        self.pacer = Some(Box::new(pacer));
    }

    /// Returns the sum of those gaps.
    pub(crate) fn paused(&self) -> Duration {
        self.pacer.as_deref().map_or(Duration::ZERO, Pacer::paused)
    }

    /// Returns the error that will be logged after this round.
    pub(crate) fn error(&self) -> Option<&Error> {
        self.errors.kept.as_ref()
    }

    /// Closes all connections. For a service that has no work.
    pub(crate) fn disconnect(&mut self) {
        self.connection.close_all();
    }

    /// Groups the items by server, and calls `f` for each group. A failure is recorded and does not
    /// affect the other servers.
    ///
    /// Returns the items of the groups that failed, unless the cause is that the service is stopping.
    pub(crate) fn for_each_server<'a, T>(
        &mut self,
        items: &'a mut [T],
        server_of: fn(&T) -> &Arc<Target>,
        mut f: impl FnMut(&mut Connection, &mut [T], &mut RoundErrors) -> Result<()>,
    ) -> Vec<&'a mut T> {
        let mut failed = Vec::new();
        let count = items.len();
        for group in group_by_server(items, server_of) {
            let (server, has_others) = (Arc::clone(server_of(&group[0])), group.len() < count);
            if self.fails_on(&server, has_others, &mut |c, errors| f(c, group, errors)) {
                failed.extend(group);
            }
        }

        failed
    }

    /// Calls `f` with a connection to `server`, and returns whether that has failed, unless the service is stopping.
    fn fails_on(
        &mut self,
        server: &Target,
        has_others: bool,
        f: &mut dyn FnMut(&mut Connection, &mut RoundErrors) -> Result<()>,
    ) -> bool {
        let timeout = if has_others && server.outage().is_some() {
            self.timeout.min(OUTAGE_CONNECT_TIMEOUT)
        } else {
            server.options().add_turn_wait(self.timeout)
        };

        // The service's own target has its ACL rules.
        let target = self.connection.target().for_slot(server.slot());
        self.connection.set_target(target);
        let connection = self.connection.get_or_connect(timeout);
        let result = connection.and_then(|c| {
            c.set_pacer(self.pacer.take());
            let result = f(c, &mut self.errors);
            // A renewal of credit can borrow the connection later, and must not pause.
            self.pacer = c.take_pacer();
            result
        });

        let Err(e) = result else {
            return false;
        };
        self.connection.on_error(&e);
        let has_failed = e.kind() != ErrorKind::Stopped;
        self.errors.add(e);
        has_failed
    }
}

/// Reorders the items, and yields those of one server at a time.
pub(crate) fn group_by_server<T>(
    mut items: &mut [T],
    server_of: fn(&T) -> &Arc<Target>,
) -> impl Iterator<Item = &mut [T]> {
    iter::from_fn(move || {
        let server = Arc::clone(server_of(items.first()?));
        let mut len = 1;
        for i in 1..items.len() {
            if server_of(&items[i]).same_node(&server) {
                items.swap(len, i);
                len += 1;
            }
        }

        let (group, rest) = mem::take(&mut items).split_at_mut(len);
        items = rest;
        Some(group)
    })
}
