//! Carries bytes to an address. Independent of the Redis protocol.
//!
//! - `circuit_breaker` limits connection attempts during an outage, and `dial_queue` limits simultaneous TLS handshakes.
//! - `resolver` looks up the host, and `dial` connects.
//! - `socket` reads and writes with timeouts, and `tls` encrypts its bytes. `upload` extends them on a slow link.
//! - `interrupt` wakes a thread, and shuts down the socket that blocks it. `signals` defines its bits.

pub(super) mod circuit_breaker;
pub(super) mod dial;
mod dial_queue;
mod interrupt;
pub(super) mod resolver;
pub(crate) mod signals;
mod socket;
#[cfg(feature = "tls")]
mod tls;
mod upload;

#[cfg(feature = "tls")]
pub(crate) use self::tls::{check_tls_options, is_certificate_error};
pub(super) use self::{
    circuit_breaker::CircuitBreaker,
    dial_queue::DialQueue,
    socket::{SendError, Socket},
};
pub(crate) use self::{
    dial_queue::DialTicket, interrupt::Interrupt, signals::STOP, upload::MIN_UPLOAD_BYTES,
};
