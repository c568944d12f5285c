//! Parses and masks URLs and connection strings. Errors name the invalid part but never quote the
//! input, which may contain a password.

use std::{fmt, net::Ipv6Addr, sync::Arc, time::Duration};

use percent_encoding::percent_decode_str;

use super::{
    credentials::{Credentials, CredentialsProvider},
    secret::{MASK, SecretBytes},
    tls::TlsOptions,
};
use crate::{
    base::{log, os::MAX_SOCKET_PATH},
    error::{Error, Result},
};

const DEFAULT_PORT: u16 = 6379;
const DEFAULT_SENTINEL_PORT: u16 = 26379;
/// Options used by other clients, ignored so that connection strings can be shared.
const IGNORED_OPTIONS: [&str; 18] = [
    "allowadmin",
    "asynctimeout",
    "channelprefix",
    "checkcertificaterevocation",
    "configchannel",
    "configcheckseconds",
    "connectretry",
    "highintegrity",
    "keepalive",
    "name",
    "protocol",
    "proxy",
    "resolvedns",
    "setlib",
    "synctimeout",
    "tiebreaker",
    "version",
    "tunnel",
];
const ENCODING_HINT: &str = "percent-encode these characters in a URL's user name or password: % as %25, @ as %40, : as \
 %3A, / as %2F, ? as %3F, # as %23";

/// A server address: a URL (`redis://user:password@host:6379/0`) or
/// `host:port,password=...,connectTimeout=1500`.
///
/// `Display` and `Debug` mask any passwords.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ConnectionString(String);

impl ConnectionString {
    /// Returns the full string, including any password. Do not log it.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl<T: Into<String>> From<T> for ConnectionString {
    fn from(text: T) -> Self {
        Self(text.into())
    }
}

impl fmt::Display for ConnectionString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&masked(&self.0))
    }
}

impl fmt::Debug for ConnectionString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", masked(&self.0))
    }
}

/// Masks passwords, masking extra text if their extent is ambiguous.
fn masked(text: &str) -> String {
    let separator = if split_scheme(text).is_some() {
        '&'
    } else {
        ','
    };
    mask_pairs(&mask_authority(text, separator), separator)
}

/// Splits a URL into its scheme and the rest. Returns `None` for a list of options, even if a value contains `://`.
fn split_scheme(text: &str) -> Option<(&str, &str)> {
    text.split_once("://")
        .filter(|(scheme, _)| !scheme.contains([',', '=']))
}

/// Returns whether the text before the first option is a socket path or a valid list of hosts.
fn starts_with_servers(text: &str) -> bool {
    let parts = text.split(',').map(str::trim).filter(|p| !p.is_empty());
    let mut servers = parts.take_while(|part| !part.contains('=')).peekable();
    let is_path = |s: &str| s.starts_with('/') && !s.starts_with("//");
    servers.peek().is_some() && servers.all(|s| is_path(s) || parse_host(s, DEFAULT_PORT).is_ok())
}

/// Masks a URL's userinfo, except for the user name.
fn mask_authority(text: &str, separator: char) -> String {
    let start = match text.find("://") {
        Some(i) => i + 3,
        None if starts_with_servers(text) => return text.into(),
        None => 0, // Probably a URL without its scheme.
    };

    // Use the last `@`, because a password may contain an unescaped `@` or `/`.
    let Some(end) = text.rfind('@').filter(|end| *end >= start) else {
        return text.into();
    };

    let login = &text[start..end];
    let has_password_parameter = |part| split_after_password(part).is_some();
    if login.split(':').any(has_password_parameter) {
        // The `@` may be part of a password parameter after the host.
        return format!(
            "{}{MASK}{}",
            &text[..start],
            next_pair(&text[end..], separator)
        );
    }

    let user = login.split_once(':').map_or("", |(user, _)| user);
    let colon = if user.is_empty() { "" } else { ":" };
    format!("{}{user}{colon}{MASK}{}", &text[..start], &text[end..])
}

/// Masks the values of `password=` and the like.
fn mask_pairs(text: &str, separator: char) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, value)) = split_after_password(rest) {
        out.push_str(before);
        out.push_str(MASK);
        rest = next_pair(value, separator);
    }
    out + rest
}

/// Splits after the `=` of the first parameter with a password-like name.
fn split_after_password(text: &str) -> Option<(&str, &str)> {
    text.match_indices('=').find_map(|(i, _)| {
        let name = text[..i].rsplit([',', '&', '?', ';']).next()?;
        let name = name.to_ascii_lowercase();
        ["pass", "pwd", "secret", "token"]
            .iter()
            .any(|word| name.contains(word))
            .then(|| text.split_at(i + 1))
    })
}

/// Returns `text` from the separator before the next `name=`. Other separators may be part of the
/// password.
fn next_pair(text: &str, separator: char) -> &str {
    let is_name = |s: &str| !s.is_empty() && s.bytes().all(|b| b.is_ascii_alphanumeric());
    text.match_indices(separator)
        .find(|(i, _)| {
            text[i + 1..]
                .split_once('=')
                .is_some_and(|(name, _)| is_name(name.trim()))
        })
        .map_or("", |(i, _)| &text[i..])
}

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

/// A parsed [`ConnectionString`].
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnectOptions {
    /// Not empty after parsing.
    pub(crate) addresses: Vec<Address>,
    pub(crate) username: Option<String>,
    pub(crate) password: Option<SecretBytes>,
    /// Replaces `username` and `password`.
    pub(crate) provider: Option<CredentialsProvider>,
    /// `None` for plaintext. The parser only enables TLS, and the settings supply the options.
    pub(crate) tls: Option<TlsOptions>,
    pub(crate) ssl_host: Option<String>,
    pub(crate) db: u32,
    /// Whether startup waits for an unreachable server (`abortConnect=false`).
    pub(crate) wait_for_server: bool,
    /// Whether writes to a server that can lose them are allowed (`allowDataLoss=true`).
    pub(crate) allows_data_loss: bool,
    pub(crate) connect_timeout: Option<Duration>,
    pub(crate) sentinel: SentinelOptions,
}

/// The Sentinel part of a [`ConnectionString`].
#[derive(Clone, Debug, Default)]
pub(crate) struct SentinelOptions {
    /// The name of the monitored primary. If it is set, the addresses are sentinels.
    pub(crate) service: Option<String>,
    username: Option<String>,
    password: Option<SecretBytes>,
}

impl SentinelOptions {
    fn has_credentials(&self) -> bool {
        self.username.is_some() || self.password.is_some()
    }
}

impl ConnectOptions {
    /// Leaves time for a TLS handshake across continents after two lost packets.
    pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

    /// Returns the time for one connection attempt, including its handshake.
    pub(crate) fn effective_connect_timeout(&self) -> Duration {
        self.connect_timeout.unwrap_or(Self::DEFAULT_TIMEOUT)
    }

    /// Returns the total time for a connection attempt whose `timeout` starts with its turn for a TLS handshake.
    /// Use it unless a caller's own timeout applies.
    pub(crate) fn add_turn_wait(&self, timeout: Duration) -> Duration {
        match self.tls {
            Some(_) => timeout.saturating_mul(2),
            None => timeout,
        }
    }

    /// Returns the part of a `total` time that is not reserved for the wait for a turn.
    pub(crate) fn without_turn_wait(&self, total: Duration) -> Duration {
        match self.tls {
            Some(_) => total.min(self.effective_connect_timeout()),
            None => total,
        }
    }

    /// Parses a `redis://`, `rediss://`, `unix://` or `redis+unix://` URL (`valkey` also works), or a connection
    /// string such as `host:6379,password=…,defaultDatabase=2`.
    ///
    /// Comma-separated hosts are sentinels, nodes of one cluster, or a primary and its replicas.
    ///
    /// # Errors
    ///
    /// Returns `ErrorKind::Config`, naming the invalid part.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let text = text.trim();
        let mut options = Self::default();
        match split_scheme(text) {
            Some((scheme, rest)) => options.parse_url(scheme, rest),
            None => options.parse_options(text),
        }?;

        // Errors show the name, which would then include a password after a mistyped separator.
        if options
            .sentinel
            .service
            .as_ref()
            .is_some_and(|name| name.contains('='))
        {
            let reason = "contains `=`: start options with `?` in a URL, otherwise with a comma";
            return Err(invalid("Sentinel service name", reason));
        }

        if options.sentinel.has_credentials() && options.sentinel.service.is_none() {
            let reason = "is missing, but sentinelUser or sentinelPassword is set";
            return Err(invalid("Sentinel service name", reason));
        }
        Ok(options)
    }

    /// Identifies the deployment by its first address and its Sentinel service name.
    pub(crate) fn endpoint(&self) -> String {
        match &self.sentinel.service {
            Some(service) => format!("{}/{service}", self.addresses[0]),
            None => self.addresses[0].to_string(),
        }
    }

    /// Returns the options for connections to the sentinels.
    pub(crate) fn for_sentinels(&self) -> Self {
        let mut options = self.clone();
        options.db = 0;
        options.provider = None;
        // A sentinel without authentication accepts any password, but no unknown user.
        if self.sentinel.has_credentials() || self.username.as_ref().is_some_and(|u| u != "default")
        {
            options.username.clone_from(&self.sentinel.username);
            options.password.clone_from(&self.sentinel.password);
        }
        options
    }

    fn parse_hosts(&self, hosts: &[&str]) -> Result<Vec<Address>> {
        let default_port = match self.sentinel.service {
            Some(_) => DEFAULT_SENTINEL_PORT,
            None => DEFAULT_PORT,
        };
        hosts
            .iter()
            .map(|host| parse_host(host, default_port))
            .collect()
    }

    /// Parses the service name in the path of a Sentinel URL and returns the rest of the path.
    fn parse_service<'a>(&mut self, path: &'a str) -> Result<&'a str> {
        let (service, rest) = split_optional(path.trim_start_matches('/'), '/');
        if service.is_empty() {
            let reason = "is missing: write redis+sentinel://host:26379/service";
            return Err(invalid("Sentinel service name", reason));
        }
        self.sentinel.service = Some(decode_utf8("Sentinel service name", service)?);
        Ok(rest.unwrap_or_default())
    }

    /// Returns the user name and password to authenticate with, if either is set.
    pub(crate) fn credentials(&self) -> Option<(&str, &[u8])> {
        if self.username.is_none() && self.password.is_none() {
            return None;
        }
        let password = self.password.as_ref().map_or(&b""[..], SecretBytes::reveal);
        Some((self.username.as_deref().unwrap_or("default"), password))
    }

    /// Returns a copy that authenticates with `credentials`.
    pub(crate) fn with_credentials(&self, credentials: &Credentials) -> Self {
        Self {
            username: Some(credentials.username().into()),
            password: Some(SecretBytes::new(credentials.reveal())),
            ..self.clone()
        }
    }

    fn parse_url(&mut self, scheme: &str, rest: &str) -> Result<()> {
        let scheme = scheme.to_ascii_lowercase();
        let sentinel_scheme = scheme
            .strip_suffix("+sentinel")
            .filter(|s| !s.ends_with("unix"));
        let unix = match sentinel_scheme.unwrap_or(&scheme) {
            "redis" | "valkey" => false,
            "unix" | "redis+unix" | "valkey+unix" => true,
            "rediss" | "valkeys" => {
                self.tls.get_or_insert_default();
                false
            }
            _ => {
                return Err(invalid(
                    "scheme",
                    "must be redis, rediss, redis+sentinel, rediss+sentinel, unix or redis+unix",
                ));
            }
        };

        let (rest, fragment) = split_optional(rest, '#');
        let (rest, query) = split_optional(rest, '?');
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let stray = [Some(path), query, fragment];
        if fragment.is_some() || stray.iter().flatten().any(|part| part.contains('@')) {
            return Err(badly_encoded("user name or password", "is not encoded"));
        }

        let (login, host) = match authority.rsplit_once('@') {
            Some((login, host)) => (Some(login), host),
            None => (None, authority),
        };
        let path = match sentinel_scheme {
            Some(_) => self.parse_service(path)?,
            None => path,
        };
        self.addresses = if unix {
            if !host.is_empty() {
                return Err(invalid(
                    "host",
                    "must be empty for a socket path: three slashes, as in unix:///run/redis.sock",
                ));
            }
            vec![parse_socket_path(&decode("path", path)?)?]
        } else {
            self.parse_hosts(&host.split(',').collect::<Vec<_>>())?
        };
        if let Some(login) = login {
            self.parse_userinfo(login)?;
        }

        if !unix {
            self.db = match path.trim_matches('/') {
                "" => 0,
                db => parse_database("path", db)?,
            };
        }

        for pair in query.unwrap_or("").split('&').filter(|p| !p.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            self.apply_parameter(name, value)?;
        }
        Ok(())
    }

    /// Parses `user:password`, `:password` or `user:`.
    fn parse_userinfo(&mut self, login: &str) -> Result<()> {
        let Some((user, password)) = login.split_once(':') else {
            return Err(invalid(
                "part before the @",
                "has no colon: write user:password@, or :password@ without a user name",
            ));
        };

        if !user.is_empty() {
            self.username = Some(decode_utf8("user name", user)?);
        }
        if !password.is_empty() || self.username.is_some() {
            self.password = Some(SecretBytes::new(decode("password", password)?));
        }
        Ok(())
    }

    fn apply_parameter(&mut self, name: &str, value: &str) -> Result<()> {
        match name {
            "db" => {
                let db = parse_database("parameter db", value)?;
                if self.db != 0 && self.db != db {
                    return Err(invalid(
                        "parameter db",
                        "conflicts with the database in the path",
                    ));
                }
                self.db = db;
            }
            "user" => self.username = Some(decode_utf8("parameter user", value)?),
            "pass" | "password" => {
                self.password = Some(SecretBytes::new(decode("parameter pass", value)?));
            }
            "sentinelUser" => {
                self.sentinel.username = Some(decode_utf8("parameter sentinelUser", value)?);
            }
            "sentinelPassword" => {
                let password = decode("parameter sentinelPassword", value)?;
                self.sentinel.password = Some(SecretBytes::new(password));
            }
            "sslHost" => self.ssl_host = Some(decode_utf8("parameter sslHost", value)?),
            "abortConnect" => self.wait_for_server = !parse_bool("parameter abortConnect", value)?,
            "allowDataLoss" => {
                self.allows_data_loss = parse_bool("parameter allowDataLoss", value)?;
            }
            // The client chooses the protocol version itself.
            "protocol" => {}
            _ => {
                return Err(invalid(
                    "query",
                    "has an unknown parameter; expected db, user, pass, abortConnect, allowDataLoss, \
                     sslHost, sentinelUser or sentinelPassword",
                ));
            }
        }

        Ok(())
    }

    fn parse_options(&mut self, text: &str) -> Result<()> {
        let mut addresses = Vec::new();
        let mut options = Vec::new();
        for part in text.split(',').map(str::trim).filter(|p| !p.is_empty()) {
            match part.split_once('=') {
                None if options.is_empty() => addresses.push(part),
                None => {
                    return Err(invalid(
                        "list of servers",
                        "continues after an option (if the password contains a comma, use \
                         the `password` setting or a URL)",
                    ));
                }
                Some((name, value)) => options.push((name.trim(), value.trim())),
            }
        }

        let has_ssl_option = options
            .iter()
            .any(|(name, _)| name.eq_ignore_ascii_case("ssl"));
        for (name, value) in options {
            self.apply_option(name, value, has_ssl_option)?;
        }

        self.addresses = match *addresses {
            [] => return Err(invalid("host", "is missing")),
            [path] if path.starts_with('/') => vec![parse_socket_path(path.as_bytes())?],
            _ => self.parse_hosts(&addresses)?,
        };
        Ok(())
    }

    fn apply_option(&mut self, name: &str, value: &str, has_ssl_option: bool) -> Result<()> {
        match name.to_ascii_lowercase().as_str() {
            "password" if value.is_empty() => self.password = None,
            "password" => self.password = Some(SecretBytes::new(value.as_bytes())),
            "servicename" => self.sentinel.service = non_empty(value),
            "sentineluser" => self.sentinel.username = non_empty(value),
            "sentinelpassword" => {
                self.sentinel.password =
                    (!value.is_empty()).then(|| SecretBytes::new(value.as_bytes()));
            }
            "user" => self.username = non_empty(value),
            "defaultdatabase" => self.db = parse_database("option defaultDatabase", value)?,
            "ssl" => {
                if parse_bool("option ssl", value)? {
                    self.tls.get_or_insert_default();
                }
            }
            "sslhost" => self.ssl_host = non_empty(value),
            "abortconnect" => self.wait_for_server = !parse_bool("option abortConnect", value)?,
            "allowdataloss" => self.allows_data_loss = parse_bool("option allowDataLoss", value)?,
            "connecttimeout" => {
                self.connect_timeout = Some(parse_millis("option connectTimeout", value)?);
            }
            known if IGNORED_OPTIONS.contains(&known) => {}
            // Ignoring it would send the password in plaintext.
            unknown if !has_ssl_option && requests_tls(unknown, value) => {
                return Err(invalid(
                    "connection string",
                    "has an unknown TLS option, and the connection would be plaintext; use ssl=true",
                ));
            }
            // Do not log the name: it could be the tail of a password that contains a comma.
            _ => log::warn!(
                "ignoring an unknown connection string option \
                 (event=questionable_setting); the supported options are password, \
                 user, serviceName, sentinelUser, sentinelPassword, \
                 defaultDatabase, connectTimeout, abortConnect, allowDataLoss, ssl and sslHost"
            ),
        }

        Ok(())
    }
}

/// Returns `true` for an option such as `tls=true` or `sslprotocols=Tls12`. `name` is in lowercase.
fn requests_tls(name: &str, value: &str) -> bool {
    let is_off = matches!(parse_bool("option", value), Ok(false));
    (name.contains("tls") || name.contains("ssl")) && !is_off
}

fn invalid(part: &str, reason: &str) -> Error {
    Error::config(format!("invalid server address: the {part} {reason}"))
}

/// Like [`invalid`], with a hint about percent-encoding.
fn badly_encoded(part: &str, reason: &str) -> Error {
    invalid(part, &format!("{reason}; {ENCODING_HINT}"))
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.into())
}

fn split_optional(text: &str, at: char) -> (&str, Option<&str>) {
    match text.split_once(at) {
        Some((before, after)) => (before, Some(after)),
        None => (text, None),
    }
}

fn parse_host(text: &str, default_port: u16) -> Result<Address> {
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

fn parse_socket_path(path: &[u8]) -> Result<Address> {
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

fn parse_database(part: &str, text: &str) -> Result<u32> {
    text.parse()
        .map_err(|_| invalid(part, "must be a database number (0 or greater)"))
}

fn parse_bool(part: &str, text: &str) -> Result<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "1" | "yes" => Ok(true),
        "false" | "0" | "no" => Ok(false),
        _ => Err(invalid(part, "must be true or false")),
    }
}

fn parse_millis(part: &str, text: &str) -> Result<Duration> {
    match text.parse::<u32>() {
        Ok(ms) if ms > 0 => Ok(Duration::from_millis(ms.into())),
        _ => Err(invalid(part, "must be a number of milliseconds above 0")),
    }
}

fn decode_utf8(part: &str, encoded: &str) -> Result<String> {
    String::from_utf8(decode(part, encoded)?).map_err(|_| invalid(part, "is not UTF-8"))
}

/// Percent-decodes a URL component. Unlike in form data, `+` is not a space.
fn decode(part: &str, encoded: &str) -> Result<Vec<u8>> {
    // `percent_decode_str` keeps an invalid escape as it is, which would hide a mistyped password.
    let is_escape = |s: &str| s.bytes().take_while(u8::is_ascii_hexdigit).count() >= 2;
    if !encoded.split('%').skip(1).all(is_escape) {
        let reason = "has a % that is not followed by two hex digits";
        return Err(badly_encoded(part, reason));
    }
    Ok(percent_decode_str(encoded).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        config::{Secret, Settings},
        error::ErrorKind,
    };

    fn parsed(text: &str) -> ConnectOptions {
        ConnectOptions::parse(text).unwrap()
    }

    #[test]
    fn parses_urls() {
        for (url, endpoint, db, login) in [
            ("redis://localhost", "localhost:6379", 0, None),
            ("redis://127.0.0.1:7000/5", "127.0.0.1:7000", 5, None),
            ("valkey://h/", "h:6379", 0, None),
            ("REDIS://h?db=3&protocol=resp3", "h:6379", 3, None),
            ("redis://[::1]", "[::1]:6379", 0, None),
            ("redis://[2001:db8::1]:7/2", "[2001:db8::1]:7", 2, None),
            ("redis://:pw@h", "h:6379", 0, Some(("default", "pw"))),
            ("redis://bob:p%40w@h/1", "h:6379", 1, Some(("bob", "p@w"))),
            ("redis://bob:@h", "h:6379", 0, Some(("bob", ""))),
            ("redis://:@h", "h:6379", 0, None),
            ("redis://b%3Ab:a@b@h", "h:6379", 0, Some(("b:b", "a@b"))),
            (
                "redis://:p@s%23s%2F%2525+:=%3F&x@h",
                "h:6379",
                0,
                Some(("default", "p@s#s/%25+:=?&x")),
            ),
            ("unix:///run/r.sock", "/run/r.sock", 0, None),
            ("redis+unix:///r%20x?db=4", "/r x", 4, None),
            (
                "unix:///r?db=4&user=bob&pass=a%26b+c",
                "/r",
                4,
                Some(("bob", "a&b+c")),
            ),
            ("unix://bob:pw@/r?db=1", "/r", 1, Some(("bob", "pw"))),
        ] {
            let t = parsed(url);
            assert_eq!(
                (&*t.addresses[0].to_string(), t.db),
                (endpoint, db),
                "{url}"
            );
            let login = login.map(|(user, password)| (user, password.as_bytes()));
            assert_eq!(t.credentials(), login, "{url}");
        }
    }

    #[test]
    fn parses_connection_strings() {
        let t = parsed(
            "[::1]:7000, password=p=%25:@x, USER=bob,defaultDatabase=5,ssl=False,abortConnect=false,\
             connectTimeout=1500,syncTimeout=800,name=billing,keepAlive=60,$CLIENT=x",
        );
        assert_eq!((&*t.addresses[0].to_string(), t.db), ("[::1]:7000", 5));
        assert_eq!(t.credentials(), Some(("bob", &b"p=%25:@x"[..])));
        assert!(t.wait_for_server);
        assert_eq!(t.connect_timeout, Some(Duration::from_millis(1500)));

        let t = parsed("redis");
        assert_eq!(
            (&*t.addresses[0].to_string(), t.db, t.wait_for_server),
            ("redis:6379", 0, false)
        );
        assert_eq!((t.connect_timeout, t.credentials()), (None, None));
        assert_eq!(
            parsed("/run/r.sock,password=a").addresses[0].to_string(),
            "/run/r.sock"
        );
        assert_eq!(parsed("::1").addresses[0].to_string(), "[::1]:6379");
        assert_eq!(parsed("h,name=a://b").addresses[0].to_string(), "h:6379");
    }

    #[test]
    fn parses_multiple_hosts() {
        for text in [
            "redis://bob:x@a:1,b,[::1]:3/",
            "a:1, b,[::1]:3,user=bob,password=x",
        ] {
            let t = parsed(text);
            let fallbacks: Vec<_> = t.addresses[1..].iter().map(Address::to_string).collect();
            assert_eq!(
                (&*t.addresses[0].to_string(), &*fallbacks.join(" ")),
                ("a:1", "b:6379 [::1]:3")
            );
            assert_eq!(t.credentials(), Some(("bob", &b"x"[..])));
        }
    }

    #[test]
    fn parses_sentinels() {
        for (text, login) in [
            ("redis+sentinel://a,b:1/m/2", None),
            ("redis+sentinel://bob:x@a,b:1/m?db=2", None),
            ("redis+sentinel://:s3cret@a,b:1/m/2", Some("default")),
            (
                "valkey+sentinel://:x@a,b:1/m/2?sentinelPassword=s3cret&sentinelUser=w",
                Some("w"),
            ),
            (
                "a,b:1,serviceName=m,defaultDatabase=2,user=bob,sentinelPassword=s3cret",
                Some("default"),
            ),
        ] {
            let t = parsed(text);
            let masked = masked(text);
            assert_eq!((&*t.endpoint(), t.db), ("a:26379/m", 2), "{text}");
            let login = login.map(|user| (user, &b"s3cret"[..]));
            assert_eq!(t.for_sentinels().credentials(), login, "{text}");
            assert!(!format!("{t:?} {masked}").contains("s3cret"), "{text}");
        }
    }

    #[test]
    fn password_setting_overrides_url() {
        let t = Settings::default()
            .url("redis://bob:b@h/7")
            .password("p@s#s/%25+:=?&x")
            .connect_options()
            .unwrap();
        assert_eq!(t.credentials(), Some(("bob", &b"p@s#s/%25+:=?&x"[..])));
        assert_eq!(t.db, 7);
    }

    #[test]
    fn errors_name_invalid_part_without_quoting_it() {
        // `s3cret` appears wherever a password might end up.
        for (input, expected) in [
            ("", "host is missing"),
            ("redis://", "host is missing"),
            ("redis://:s3cret@:6379", "host is missing"),
            ("s3cret://h", "scheme must be"),
            ("redis://:s3cret#x@h", "password is not encoded"),
            ("redis://:s3cret?x@h", "password is not encoded"),
            ("redis://:s3cret/x@h", "password is not encoded"),
            (
                "redis://:p@s3cret#s/%25+:=?&x@h:6379",
                "password is not encoded",
            ),
            ("redis://:s3cret%zz@h", "password has a %"),
            ("redis://:s3cret%2@h", "password has a %"),
            ("redis://s3cret%@h", "before the @ has no colon"),
            ("redis://s%ff:s3cret@h", "user name is not UTF-8"),
            ("redis://h:s3cret", "port must be a number"),
            ("redis://h:0", "port must be a number"),
            ("redis://h:65536", "port must be a number"),
            ("redis://h/s3cret", "path must be a database"),
            ("redis://h/-1", "path must be a database"),
            ("redis://h/1?db=2", "conflicts with the database"),
            ("redis://h?s3cret=1", "unknown parameter"),
            ("redis://[::1", "[ without its ]"),
            ("redis://[h]", "not an IPv6 address"),
            ("redis://[::1]s3cret", "extra characters"),
            ("redis://s3cret h", "invalid character"),
            ("unix://s3cret/r", "host must be empty"),
            ("redis+sentinel://:s3cret@h", "service name is missing"),
            ("redis+sentinel://h/m&pass=s3cret", "service name contains"),
            ("h,sentinelPassword=s3cret", "service name is missing"),
            ("unix://", "path is missing"),
            ("unix:///r%00", "path must be UTF-8"),
            ("a,password=b,s3cret", "continues after an option"),
            ("a,,s3cret:x", "port must be a number"),
            ("redis://a,s3cret:x", "port must be a number"),
            ("/a,s3cret", "invalid character"),
            ("password=s3cret", "host is missing"),
            ("h,defaultDatabase=s3cret", "defaultDatabase must be"),
            ("h,abortConnect=s3cret", "abortConnect must be"),
            ("h,allowDataLoss=s3cret", "allowDataLoss must be"),
            ("redis://h?allowDataLoss", "allowDataLoss must be"),
            ("h,connectTimeout=0", "connectTimeout must be"),
        ] {
            let e = ConnectOptions::parse(input).unwrap_err();
            let text = format!("{e} {e:?}");
            assert!(text.contains(expected), "{input}: {text}");
            assert!(!text.contains("s3cret"), "{input}: {text}");
            assert_eq!(e.kind(), ErrorKind::Config);
        }

        let long = format!("unix:///{}", "x".repeat(MAX_SOCKET_PATH));
        assert!(
            ConnectOptions::parse(&long)
                .unwrap_err()
                .message()
                .contains(&MAX_SOCKET_PATH.to_string())
        );
        let e = ConnectOptions::parse("redis://:a#b@h").unwrap_err();
        assert!(e.message().contains("# as %23"), "{e}");
    }

    #[test]
    fn secrets_are_not_shown() {
        let t = parsed("redis://bob:s3cret@h/2");

        assert!(!format!("{t:?}").contains("s3cret"));
        assert!(format!("{t:?}").contains("***"));
    }

    #[test]
    fn only_passwords_are_masked() {
        for (text, shown) in [
            ("redis://h:6379/2", "redis://h:6379/2"),
            ("redis://user:pw@h:1/0", "redis://user:***@h:1/0"),
            ("redis://:pw@h", "redis://***@h"),
            ("redis://pw@h", "redis://***@h"),
            ("redis://u:p@w/x@h", "redis://u:***@h"),
            // A user name is not the name of a parameter, and a Base64 password can end with `=`.
            ("redis://pwd:=Q@h:1/0", "redis://pwd:***@h:1/0"),
            ("redis://token:cHc=@h?db=1", "redis://token:***@h?db=1"),
            ("rediss://passport:cA==@h", "rediss://passport:***@h"),
            ("redis://h?password=pw&db=1", "redis://h?password=***&db=1"),
            ("h:6379,ssl=true", "h:6379,ssl=true"),
            ("h:1,Password = p,w,ssl=true", "h:1,Password =***,ssl=true"),
            ("h:1,password=p@w", "h:1,password=***"),
            ("h,password=p;w=x&y=z,ssl=true", "h,password=***,ssl=true"),
            ("h,password=p://w&y=z", "h,password=***"),
            ("unix:///r?pass=p,w=x;y=z&db=1", "unix:///r?pass=***&db=1"),
            ("redis://h?pass=p@w;x=y&db=1", "redis://***&db=1"),
            ("redis://h:1?pass=p@w", "redis://***"),
            ("redis://h:1/pass=p@w", "redis://***"),
            ("redis://h?pass=p:w@w", "redis://***"),
            ("redis://u:PWD=p@w", "redis://***"),
            // The scheme is missing or mistyped.
            ("user:pw@h:1/0", "user:***@h:1/0"),
            (":pw@h", "***@h"),
            ("pw@h:1,ssl=true", "***@h:1,ssl=true"),
            ("u:cHc=@h", "u:***@h"),
            ("u:p,w=x@h", "u:***@h"),
            ("u:1,w@h", "u:***@h"),
            ("//u:pw@h", "//u:***@h"),
            ("redis:/u:pw@h", "redis:***@h"),
            // These are valid, and their `@` does not follow a password.
            ("a:1, b,user=me@corp", "a:1, b,user=me@corp"),
            ("/run/redis@1.sock", "/run/redis@1.sock"),
            ("", ""),
        ] {
            assert_eq!(ConnectionString::from(text).to_string(), shown, "{text}");
        }
        assert_eq!(format!("{:?} {0}", Secret::from("pw")), "*** ***");
    }

    proptest! {
        #[test]
        fn a_password_is_never_shown(
            pw in "[A-Z@:/?#!. ;=]{1,12}|[A-Z@:/?#]{0,4}PWD[:;=]{1,2}[A-Z@]{0,4}",
            user in "[a-z]{0,4}|pwd|token",
        ) {
            let resembles_parameter = split_after_password(&pw.replace(':', "")).is_some();
            for text in [
                format!("redis://{user}:{pw}Q@h:6379/0"),
                format!("redis://{}Q@h", pw.replace(':', "")),
                format!("h:6379,user={user},password={pw}Q,ssl=true"),
                format!("h:6379,ssl=true,Password={pw}Q"),
                format!("redis://h:6379/?password={pw}Q&x=1"),
            ] {
                let c = ConnectionString::from(&*text);
                let shown = format!("{c} {c:?}");
                prop_assert!(!shown.contains('Q'), "{text} is shown as {shown}");

                // The host is masked too if it could be the end of a password parameter.
                let has_parameter = resembles_parameter || text.contains("?password");
                let is_ambiguous = has_parameter && text.contains('@');
                let has_host = shown.contains("@h") || shown.contains("h:6379");
                prop_assert!(is_ambiguous || has_host, "{text} is shown as {shown}");
            }
        }
    }
}
