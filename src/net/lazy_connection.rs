//! A connection that is opened on demand and replaced after a failure.

use super::connection::Connection;
use crate::error::{Error, Result};

/// A single cached connection.
#[derive(Debug, Default)]
pub(crate) struct LazyConnection(Option<Connection>);

impl LazyConnection {
    /// Returns the cached connection, or a new one if the server closed it or became a replica.
    ///
    /// No reply may be outstanding. The check costs one system call, and keeps a connection that
    /// was closed while idle from causing an unknown outcome.
    pub(crate) fn get_or_connect(
        &mut self,
        connect: impl FnOnce() -> Result<Connection>,
    ) -> Result<&mut Connection> {
        let connection = self.take().map_or_else(connect, Ok)?;
        Ok(self.0.insert(connection))
    }

    /// Removes the cached connection and returns it if it is still usable.
    pub(crate) fn take(&mut self) -> Option<Connection> {
        let mut connection = self.0.take()?;
        connection.check_idle().is_ok().then_some(connection)
    }

    pub(crate) fn close(&mut self) {
        self.0 = None;
    }

    /// Closes the connection unless it is reusable after `error`.
    pub(crate) fn on_error(&mut self, error: &Error) {
        self.0.take_if(|_| !error.is_connection_reusable());
    }
}
