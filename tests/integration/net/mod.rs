//! Tests of the `net` module.

mod error_replies;
mod outages;
mod reply_formats;
mod sockets;
