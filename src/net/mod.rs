//! Connections to Redis, and the scripts and commands that run on them.
//!
//! Every blocking operation has a deadline and can be aborted by an [`Interrupt`].
//!
//! Each layer uses only the layers listed before it:
//!
//! 1. `transport`: sockets, TLS, DNS, interrupts and the circuit breaker.
//! 2. `handshake`: authentication, and checks of the server's role and version.
//! 3. `connection`: requests and replies.
//! 4. `routing`: finds the server of a [`Target`], and routes commands in a cluster.
//! 5. `pool`: keeps connections for reuse.
//! 6. `scripts`: declares and runs Lua scripts.
//! 7. `commands`: typed Redis commands, for use outside the hot paths.

pub(crate) mod commands;
mod connection;
#[cfg(fuzzing)]
pub(crate) mod fuzzing;
mod handshake;
mod pool;
mod routing;
pub(crate) mod scripts;
mod transport;

pub use self::handshake::server_bugs::KnownServerBug;
#[cfg(feature = "tls")]
pub(crate) use self::transport::{check_tls_options, is_certificate_error};
pub(crate) use self::{
    connection::{
        Connection, Duplex, HistoryId, IDLE_CHECK_MS, Routing, WriteSocket, add_encoded_context,
    },
    handshake::ClientId,
    pool::{
        IdleConnection, Pool, PooledConnection, Repeat, SURPLUS_TIMEOUT, is_silent,
        retry_on_dead_socket,
    },
    routing::{
        Dialer, RedirectState, Target, TopologyProblem, follow_redirects, is_redirect, retry_write,
    },
    transport::{Interrupt, STOP},
};
