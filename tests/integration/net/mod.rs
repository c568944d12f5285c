//! Tests of the `net` module.

mod credentials;
mod error_replies;
mod outages;
mod reply_formats;
mod sockets;
#[cfg(feature = "tls")]
mod tls;
