//! A per-thread connection pool with one connection per server.

use std::{fmt, sync::Arc, time::Duration};

use super::{Connection, Interrupt, Target};
use crate::Result;

/// Connect timeout for a server known to be down, so that it does not delay work on other servers.
const BRIEF: Duration = Duration::from_secs(1);

pub(crate) struct Lines {
    client_name: Box<str>,
    interrupt: Arc<Interrupt>,
    timeout: Duration,
    open: Vec<Connection>,
}

impl Lines {
    /// Creates a pool whose blocking calls can be aborted by `interrupt`.
    pub(crate) fn new(client_name: &str, interrupt: &Arc<Interrupt>, timeout: Duration) -> Self {
        Self {
            client_name: client_name.into(),
            interrupt: Arc::clone(interrupt),
            timeout,
            open: Vec::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Closes all connections.
    pub(crate) fn clear(&mut self) {
        self.open.clear();
    }

    /// Returns a connection to the target's server, opening one if needed.
    ///
    /// Call [`clear`](Self::clear) after an error that does not [keep the
    /// connection](crate::Error::keeps_connection).
    pub(crate) fn to(&mut self, target: &Target) -> Result<&mut Connection> {
        let at = self.reach(target, self.timeout)?;
        Ok(&mut self.open[at])
    }

    fn reach(&mut self, target: &Target, timeout: Duration) -> Result<usize> {
        self.open.retain_mut(|c| c.check_idle().is_ok());
        if let Some(at) = self.open.iter().position(|c| c.serves(target)) {
            return Ok(at);
        }
        let interrupt = Some(&self.interrupt);
        let c = Connection::dial(target, &self.client_name, interrupt, timeout)?;
        self.open.push(c);
        Ok(self.open.len() - 1)
    }

    /// Groups the items by server, reordering them, and calls `f` for each group.
    ///
    /// # Errors
    ///
    /// Continues with the other servers after a failure and returns the last error.
    pub(crate) fn each<T>(
        &mut self,
        mut those: &mut [T],
        home: impl Fn(&T) -> &Arc<Target>,
        mut f: impl FnMut(&mut Connection, &mut [T]) -> Result<()>,
    ) -> Result<()> {
        let (mut all, count) = (Ok(()), those.len());
        while let Some(first) = those.first() {
            let target = Arc::clone(home(first));
            let mut here = 0;
            for i in 0..those.len() {
                if home(&those[i]).is_beside(&target) {
                    those.swap(here, i);
                    here += 1;
                }
            }
            let (some, rest) = those.split_at_mut(here);
            let timeout = if here < count && target.down().is_some() {
                self.timeout.min(BRIEF)
            } else {
                self.timeout
            };
            let done = self.reach(&target, timeout).and_then(|at| {
                let done = f(&mut self.open[at], some);
                if done.as_ref().is_err_and(|e| !e.keeps_connection()) {
                    self.open.swap_remove(at);
                }
                done
            });
            all = done.and(all);
            those = rest;
        }
        all
    }
}

impl fmt::Debug for Lines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.open).finish()
    }
}
