//! Connections to Redis. Independent of topics and streams.
//!
//! Every blocking operation has a deadline and can be aborted by an [`Interrupt`].
//!
//! - Connecting, in the order of [`Target::connect`]: `routing` chooses the server,
//!   `circuit_breaker` limits attempts, `resolver` and `transport` open a `socket`, and `handshake`
//!   authenticates. `server_bugs` lists version-specific workarounds, and `history_id` identifies
//!   the data that a server holds.
//! - Security: `tls` encrypts a socket, and `credentials` calls the application's provider.
//! - Requests: `connection` sends commands and reads replies. `lazy_connection` and `pool` cache connections.
//! - Threads: `interrupt` signals a blocked thread. `shared_connection` lends connections to background tasks.

mod circuit_breaker;
mod connection;
mod credentials;
mod handshake;
mod history_id;
mod interrupt;
mod lazy_connection;
mod pool;
mod resolver;
mod routing;
mod server_bugs;
mod shared_connection;
mod socket;
#[cfg(feature = "tls")]
mod tls;
mod transport;

pub use self::server_bugs::KnownServerBug;
#[cfg(feature = "tls")]
pub(crate) use self::tls::check_tls_options;
pub(crate) use self::{
    connection::{Connection, Duplex, IDLE_CHECK_MS, Routing},
    history_id::HistoryId,
    interrupt::{Interrupt, STOP},
    lazy_connection::LazyConnection,
    pool::{ConnectionPool, SharedPool},
    routing::{RedirectState, Target, TopologyProblem, Worker, follow_redirects, is_redirect},
    shared_connection::{IdleConnections, SURPLUS_TIMEOUT, SharedConnection},
};
