//! Sockets, RESP and connections. Independent of topics and streams.
//!
//! Every blocking operation has a deadline and can be aborted by an [`Interrupt`]. A [`Target`]
//! holds the address and credentials. [`Connection::dial`] waits at the endpoint's circuit breaker,
//! resolves the host name, connects a [`Socket`] and runs the [`handshake`].

mod circuit_breaker;
mod connection;
mod handshake;
mod interrupt;
mod pool;
mod reply_reader;
mod resolver;
mod server_bugs;
mod socket;
mod target;
mod topology;
mod worker;

use std::time::{Duration, Instant};

pub use self::server_bugs::KnownServerBug;
pub(crate) use self::{
    circuit_breaker::CircuitBreaker,
    connection::{Connection, Duplex},
    interrupt::{Interrupt, STOP},
    pool::{ConnectionPool, LazyConnection},
    target::{SecretBytes, Target},
    topology::{RedirectState, is_redirect},
    worker::{Worker, supervise},
};
use crate::runtime::clock;

/// Returns the instant `time` from now, or a year from now on overflow.
pub(crate) fn after(time: Duration) -> Instant {
    let now = clock::now();
    now.checked_add(time)
        .unwrap_or_else(|| now + Duration::from_hours(365 * 24))
}
