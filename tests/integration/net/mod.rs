//! Tests of the `net` module.
//!
//! `credentials`, `distance`, `handshakes`, `max_clients` and `tls` test connection setup, `error_replies` and
//! `reply_formats` unusual replies, and `outages` and `sockets` failed servers and connections.
//! `work` tests the size of background requests, and `pacing` the gaps between them.
//! `rewinds` tests the connection of a lane after a failover.

mod credentials;
mod distance;
mod error_replies;
mod failovers;
#[cfg(feature = "tls")]
mod handshakes;
mod max_clients;
mod outages;
mod pacing;
mod reply_formats;
mod rewinds;
mod sockets;
#[cfg(feature = "tls")]
mod tls;
mod work;
