//! TLS with rustls.
//!
//! - `client`: loads certificates and explains failures.
//! - `verifier`: verifies the server's certificate.
//! - `session`: encrypts the bytes of one socket.

mod client;
mod session;
mod verifier;

pub(crate) use self::client::{check_tls_options, is_certificate_error};
pub(super) use self::{client::handshake_error, session::TlsSession};
