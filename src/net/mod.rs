//! Connections to Redis. Independent of topics and streams.
//!
//! Every blocking operation has a deadline and can be aborted by an [`Interrupt`].
//!
//! Each layer uses only the layers listed before it:
//!
//! 1. `transport`: sockets, TLS, DNS, interrupts and the circuit breaker.
//! 2. `handshake`: authentication, and checks of the server's role and version.
//! 3. `connection`: requests and replies.
//! 4. `routing`: finds the server of a [`Target`], and routes commands in a cluster.
//! 5. `pool`, `lazy_connection` and `shared_connection`: keep connections for reuse.

mod connection;
mod handshake;
mod lazy_connection;
mod pool;
mod routing;
mod shared_connection;
mod transport;

pub use self::handshake::server_bugs::KnownServerBug;
#[cfg(feature = "tls")]
pub(crate) use self::transport::check_tls_options;
pub(crate) use self::{
    connection::{Connection, Duplex, HistoryId, IDLE_CHECK_MS, Routing},
    lazy_connection::LazyConnection,
    pool::{ConnectionPool, SharedPool},
    routing::{RedirectState, Target, TopologyProblem, follow_redirects, is_redirect},
    shared_connection::{IdleConnections, SURPLUS_TIMEOUT, SharedConnection},
    transport::{Interrupt, STOP},
};
