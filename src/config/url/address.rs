//! The address of one server: a host and a port, or a socket path.

use std::{fmt, net::Ipv6Addr, sync::Arc};

use super::{
    ConnectOptions,
    parts::{badly_encoded, invalid, split_optional},
};
use crate::{base::os::MAX_SOCKET_PATH, error::Result};

pub(super) const DEFAULT_PORT: u16 = 6379;
const DEFAULT_SENTINEL_PORT: u16 = 26379;

/// The address of one server. Displays as `127.0.0.1:6379`, `[::1]:6379` or `/run/redis.sock`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Address {
    Tcp {
        host: Arc<str>,
        port: u16,
    },
    /// One of several addresses of a name. TLS verifies `host`.
    Resolved {
        host: Arc<str>,
        socket: std::net::SocketAddr,
    },
    Unix(Arc<str>),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp { host, port } => write!(f, "{host}:{port}"),
            Self::Resolved { socket, .. } => socket.fmt(f),
            Self::Unix(path) => f.write_str(path),
        }
    }
}

pub(super) fn parse_hosts(options: &ConnectOptions, hosts: &[&str]) -> Result<Vec<Address>> {
    let default_port = match options.sentinel.service {
        Some(_) => DEFAULT_SENTINEL_PORT,
        None => DEFAULT_PORT,
    };
    hosts
        .iter()
        .map(|host| parse_host(host, default_port))
        .collect()
}

pub(super) fn parse_host(text: &str, default_port: u16) -> Result<Address> {
    let (host, port) = if let Some(rest) = text.strip_prefix('[') {
        let Some((host, rest)) = rest.split_once(']') else {
            return Err(invalid("host", "has a [ without its ]"));
        };
        if host.parse::<Ipv6Addr>().is_err() {
            return Err(invalid("host", "is in brackets but is not an IPv6 address"));
        }

        match rest.strip_prefix(':') {
            Some(port) => (host, Some(port)),
            None if rest.is_empty() => (host, None),
            None => return Err(invalid("host", "has extra characters after the ]")),
        }
    } else if text.parse::<Ipv6Addr>().is_ok() {
        (text, None)
    } else {
        split_optional(text, ':')
    };

    if host.is_empty() {
        return Err(invalid("host", "is missing"));
    }

    let known = |c: char| c.is_alphanumeric() || "-._:".contains(c);
    if !host.chars().all(known) {
        return Err(badly_encoded("host", "contains an invalid character"));
    }

    let port = port.map_or(Ok(default_port), str::parse);
    let Ok(port @ 1..) = port else {
        return Err(badly_encoded("port", "must be a number from 1 to 65535"));
    };

    Ok(Address::Tcp {
        host: host.into(),
        port,
    })
}

pub(super) fn parse_socket_path(path: &[u8]) -> Result<Address> {
    if !path.starts_with(b"/") || path.len() < 2 {
        return Err(invalid("path", "is missing"));
    }

    if path.len() > MAX_SOCKET_PATH {
        return Err(invalid(
            "path",
            &format!("exceeds the Unix socket limit of {MAX_SOCKET_PATH} bytes"),
        ));
    }

    match std::str::from_utf8(path) {
        Ok(path) if !path.contains('\0') => Ok(Address::Unix(path.into())),
        _ => Err(invalid("path", "must be UTF-8 without NUL bytes")),
    }
}
