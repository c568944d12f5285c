//! Checks the size, host, token and method of a request.

use std::{
    io::{self, Read},
    net::{IpAddr, SocketAddr},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use oxhttp::model::{
    Body, HeaderValue, Method, Request, StatusCode,
    header::{AUTHORIZATION, CONNECTION},
};
use sha2::{Digest, Sha256};

use crate::exit::{CliError, Result};

const TOKEN_VARIABLE: &str = "STREAMLANE_UI_TOKEN";
const MIN_TOKEN_BYTES: usize = 16;
/// No request needs a body.
const MAX_BODY_BYTES: u64 = 64 << 10;

/// The reason that a request is not served.
pub(super) type Rejection = (StatusCode, &'static str);

pub(super) struct Access {
    /// Comparing digests does not reveal the token through timing.
    token_digest: Option<[u8; 32]>,
    hosts: Vec<String>,
}

impl Access {
    /// Reads the token from the environment. Fails if other machines could connect without one.
    pub(super) fn new(listen: SocketAddr, hosts: &[String]) -> Result<Self> {
        let token = std::env::var_os(TOKEN_VARIABLE);
        let is_local = listen.ip().is_loopback() && hosts.is_empty();
        let is_secure = match &token {
            Some(token) => token.len() >= MIN_TOKEN_BYTES,
            None => is_local,
        };
        if !is_secure {
            return Err(CliError::usage(format!(
                "set {TOKEN_VARIABLE} to a secret of at least {MIN_TOKEN_BYTES} characters; only a \
                 loopback address without --allow-host needs no token"
            )));
        }

        Ok(Self {
            token_digest: token.map(|token| Sha256::digest(token.as_encoded_bytes()).into()),
            hosts: hosts.to_vec(),
        })
    }

    pub(super) fn check(&self, request: &mut Request<Body>) -> std::result::Result<(), Rejection> {
        discard_body(request)?;

        // The server copies the `Host` header into the URI.
        if !request.uri().host().is_some_and(|host| self.allows(host)) {
            let text = "Unknown Host header. Add it with --allow-host; a proxy must forward it.";
            return Err((StatusCode::FORBIDDEN, text));
        }
        if self.token_digest.is_some() && self.token_digest != password_digest(request) {
            return Err((StatusCode::UNAUTHORIZED, "Enter the token as the password."));
        }

        if request.method() != Method::GET {
            return Err((
                StatusCode::METHOD_NOT_ALLOWED,
                "The dashboard is read-only.",
            ));
        }

        Ok(())
    }

    /// Another site can point its own DNS name at this server, but it cannot have an IP address or
    /// `localhost` of this server as its origin.
    fn allows(&self, host: &str) -> bool {
        let mut names = self.hosts.iter().map(String::as_str).chain(["localhost"]);
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || names.any(|name| name.eq_ignore_ascii_case(host))
    }
}

/// Fails if the body is too large or incomplete. Otherwise the server would read a body of any size before it responds.
fn discard_body(request: &mut Request<Body>) -> std::result::Result<(), Rejection> {
    let body = std::mem::replace(request.body_mut(), Body::empty());
    let len = match body.len() {
        Some(len) if len > MAX_BODY_BYTES => Ok(len),
        _ => io::copy(&mut body.take(MAX_BODY_BYTES + 1), &mut io::sink()),
    };
    let rejection = match len {
        Ok(..=MAX_BODY_BYTES) => return Ok(()),
        Ok(_) => (
            StatusCode::PAYLOAD_TOO_LARGE,
            "The body of a request is limited to 64 KiB. The dashboard needs none.",
        ),
        Err(_) => (
            StatusCode::BAD_REQUEST,
            "The body of the request is incomplete.",
        ),
    };

    // The server then closes the connection, and does not take the rest of the body for a request.
    request
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("close"));
    Err(rejection)
}

/// Uses basic authentication, because browsers send cookies to every port of a host.
fn password_digest<B>(request: &Request<B>) -> Option<[u8; 32]> {
    let header = request.headers().get(AUTHORIZATION)?.as_bytes();
    let credentials = BASE64_STANDARD
        .decode(header.strip_prefix(b"Basic ")?)
        .ok()?;
    let password = credentials.splitn(2, |byte| *byte == b':').nth(1)?;
    Some(Sha256::digest(password).into())
}
