//! Receives reply bytes into an arena.

use std::time::{Duration, Instant};

use super::config::ReadConfig;
use crate::{
    error::{Error, ErrorKind, Result},
    message::Arena,
    net::Connection,
    runtime::clock,
};

/// Reads from the socket once. `partial` means that part of the reply has already arrived.
#[inline]
pub(super) fn receive_more(
    connection: Option<&mut Connection>,
    arena: &mut Arena,
    config: &ReadConfig,
    partial: bool,
    began: &mut Option<Instant>,
    timeout: Duration,
) -> Result<()> {
    let Some(connection) = connection else {
        return Err(not_connected("read"));
    };
    if partial {
        began.get_or_insert_with(clock::now);
        if config.is_late(*began) {
            let reason = "the reply arrived too slowly";
            return Err(Error::new(ErrorKind::Timeout, "read", reason));
        }
    }
    // Only spin for the first bytes of a reply.
    let spin = if partial { Duration::ZERO } else { config.spin };
    let n = connection.recv(arena.unfilled(), spin, timeout)?;
    arena.advance(n);
    Ok(())
}

#[cold]
pub(super) fn not_connected(operation: &'static str) -> Error {
    Error::new(ErrorKind::Io, operation, "not connected")
}
