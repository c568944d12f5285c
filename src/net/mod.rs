//! Sockets, RESP and connections. Independent of topics and streams.
//!
//! Every blocking operation has a deadline and can be aborted by an [`Interrupt`]. A [`Target`]
//! holds the address and credentials. [`Connection::dial`] waits at the endpoint's circuit breaker,
//! resolves the host name, connects a [`Socket`] and runs the [`handshake`].

mod background;
mod connection;
mod deadline;
mod gate;
mod handshake;
mod inbox;
mod interrupt;
mod known;
mod lines;
mod replies;
mod resolver;
pub(crate) mod resp;
pub(crate) mod script;
mod skim;
mod socket;
mod target;
mod topology;

use std::time::{Duration, Instant};

pub(crate) use background::{Worker, supervise};
pub(crate) use connection::{Connection, Duplex};
pub(crate) use deadline::Deadline;
pub(crate) use gate::CircuitBreaker;
pub(crate) use inbox::ShortReplyReader;
pub(crate) use interrupt::{Interrupt, STOP};
pub use known::KnownServerBug;
pub(crate) use lines::ConnectionPool;
pub(crate) use skim::ElidingReader;
pub(crate) use target::{SecretBytes, Target};
pub(crate) use topology::{RedirectState, is_redirect};

use crate::clock;

/// Returns the instant `time` from now, or a year from now on overflow.
pub(crate) fn after(time: Duration) -> Instant {
    let now = clock::now();
    now.checked_add(time)
        .unwrap_or_else(|| now + Duration::from_hours(365 * 24))
}
