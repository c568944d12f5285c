//! Connections to Redis, and the scripts and commands that run on them.
//!
//! Every blocking operation has a deadline and can be aborted by an [`Interrupt`].
//!
//! Each layer uses only the layers listed before it:
//!
//! 1. `transport`: sockets, TLS, DNS, interrupts and the circuit breaker.
//! 2. `handshake`: authentication, checks of the server's role and version, and the ID of its history.
//! 3. `replicas`: the replicas that are in sync with each primary.
//! 4. `connection`: requests and replies.
//! 5. `routing`: finds the server of a [`Target`], and routes commands in a cluster.
//! 6. `pool` and `pooled_connection`: keep connections for reuse, and lend them.
//! 7. `scripts`: declares and runs Lua scripts.
//! 8. `commands`: typed Redis commands, for use outside the hot paths.
//!
//! # Sending a request
//!
//! A `Connection` owns one send buffer and one `ReplyReader`. Each layer below calls the next one.
//!
//! | Call | Use | Allocates |
//! |---|---|---|
//! | `commands::xlen(key).run(..)`, `Script::invoke` | Typed commands and scripts. This is the default | Yes |
//! | `Connection::request`, `scripts::eval` | One command, with a `RawReply` that borrows the buffer | No |
//! | `Connection::exchange` | A pipeline | No |
//! | `Connection::send` and `read_reply` | Publishers, which need the outcome of each command | No |
//!
//! `read_reply` reports redirects to routing, and closes the connection if replies may be out of sync. The layers above it
//! add the command, key and server to errors. A lane's reads bypass the reader, so that they arrive directly in the arena.
//!
//! Idle connections are kept in a `Pool`. Each kind of background task has its own, and so do the publishers. A
//! `PooledConnection` borrows from a pool, replaces a dead socket, and returns it.

pub(crate) mod commands;
mod connection;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
mod handshake;
mod info;
mod pool;
mod pooled_connection;
mod replicas;
mod routing;
pub(crate) mod scripts;
mod transport;

#[cfg(feature = "admin")]
pub(crate) use self::pooled_connection::is_silent;
#[cfg(feature = "tls")]
pub(crate) use self::transport::{check_tls_options, is_certificate_error};
pub(crate) use self::{
    connection::{
        Connection, Duplex, IDLE_CHECK_MS, Pacer, Routing, WriteSocket, add_encoded_context,
    },
    handshake::{ClientId, HistoryId, RunId},
    pool::{Pool, SURPLUS_TIMEOUT},
    pooled_connection::{IdleCheck, PooledConnection, Repeat, requires_reconnect},
    replicas::{
        Evidence, FIRST_WAIT, PeerList, REPLICA_POLL_INTERVAL, Refusal, ReplicaSet,
        ReplicationReport, Wait, WaitCommand, WaitReply, WaitStep, encode_barrier,
    },
    routing::{
        Dialer, RedirectState, Target, TopologyProblem, follow_redirects, is_redirect, retry_until,
        retry_write,
    },
    transport::{DialTicket, Interrupt, MIN_UPLOAD_BYTES, STOP, signals},
};
pub use self::{
    handshake::server_bugs::{KnownServerBug, ServerVersion},
    info::Info,
    replicas::{ReplicaStatus, Replicas},
};
