//! Parses URLs and connection strings. Errors name the invalid part but never quote the input,
//! which may contain a password.

use std::{
    fmt,
    hash::{BuildHasher, RandomState},
    iter,
    net::Ipv6Addr,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
    time::Duration,
};

use super::topology::Topology;
use crate::{
    error::{Error, Result},
    runtime::{log, os::MAX_SOCKET_PATH},
};

const DEFAULT_PORT: u16 = 6379;
/// Options used by other clients, ignored so that connection strings can be shared.
const IGNORED_OPTIONS: [&str; 19] = [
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
    "servicename",
    "setlib",
    "synctimeout",
    "tiebreaker",
    "version",
    "tunnel",
];
const ENCODING_HINT: &str = "percent-encode these characters in a URL's user name or password: % as %25, @ as %40, : as \
 %3A, / as %2F, ? as %3F, # as %23";

/// Bytes that are redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SecretBytes(Box<[u8]>);

impl SecretBytes {
    pub(crate) fn new(bytes: impl Into<Box<[u8]>>) -> Self {
        Self(bytes.into())
    }

    /// Returns the secret. Never log it.
    pub(crate) fn reveal(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Address {
    Tcp { host: Box<str>, port: u16 },
    Unix(PathBuf),
}

impl Address {
    pub(super) fn endpoint(&self) -> String {
        match self {
            Self::Tcp { host, port } if host.contains(':') => format!("[{host}]:{port}"),
            Self::Tcp { host, port } => format!("{host}:{port}"),
            Self::Unix(path) => path.display().to_string(),
        }
    }
}

/// A server address with credentials and a database number.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    address: Address,
    endpoint: Box<str>,
    /// Fallback addresses: other cluster nodes or replicas.
    fallbacks: Arc<[Address]>,
    topology: Arc<Topology>,
    /// The hash slot that selects the node in a cluster.
    slot: u16,
    username: Option<Box<str>>,
    password: Option<SecretBytes>,
    db: u32,
    wait_for_server: bool,
    connect_timeout: Option<Duration>,
}

impl Target {
    /// Parses a `redis://`, `unix://` or `redis+unix://` URL (`valkey` also works), or a connection
    /// string such as `host:6379,password=…,defaultDatabase=2`.
    ///
    /// Comma-separated hosts are nodes of one cluster, or a primary and its replicas.
    ///
    /// # Errors
    ///
    /// Returns `ErrorKind::Config`, naming the invalid part.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let text = text.trim();
        match text.split_once("://") {
            // A `://` inside an option value does not make the whole string a URL.
            Some((scheme, rest)) if !scheme.contains([',', '=']) => Self::parse_url(scheme, rest),
            _ => Self::parse_options(text),
        }
    }

    fn new(address: Address, fallbacks: Vec<Address>) -> Self {
        Self {
            endpoint: address.endpoint().into(),
            address,
            fallbacks: fallbacks.into(),
            topology: Arc::default(),
            slot: 0,
            username: None,
            password: None,
            db: 0,
            wait_for_server: false,
            connect_timeout: None,
        }
    }

    fn from_hosts(hosts: &[&str]) -> Result<Self> {
        let (first, fallbacks) = hosts.split_first().unwrap_or((&"", &[]));
        let fallbacks: Result<_> = fallbacks.iter().copied().map(host_and_port).collect();
        Ok(Self::new(host_and_port(first)?, fallbacks?))
    }

    fn parse_url(scheme: &str, rest: &str) -> Result<Self> {
        let unix = match scheme.to_ascii_lowercase().as_str() {
            "redis" | "valkey" => false,
            "unix" | "redis+unix" | "valkey+unix" => true,
            "rediss" | "valkeys" => return Err(no_tls("the URL's scheme")),
            _ => {
                return Err(invalid(
                    "scheme",
                    "must be redis, unix or redis+unix (TLS is not supported)",
                ));
            }
        };
        let (rest, fragment) = split_optional(rest, '#');
        let (rest, query) = split_optional(rest, '?');
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let stray = [Some(path), query, fragment];
        if fragment.is_some() || stray.iter().flatten().any(|part| part.contains('@')) {
            return Err(invalid_with_encoding_hint(
                "user name or password",
                "is not encoded",
            ));
        }
        let (login, host) = match authority.rsplit_once('@') {
            Some((login, host)) => (Some(login), host),
            None => (None, authority),
        };
        let mut target = if unix {
            if !host.is_empty() {
                return Err(invalid(
                    "host",
                    "must be empty for a socket path: three slashes, as in unix:///run/redis.sock",
                ));
            }
            Self::new(socket_path(&decoded("path", path)?)?, Vec::new())
        } else {
            Self::from_hosts(&host.split(',').collect::<Vec<_>>())?
        };
        if let Some(login) = login {
            target.parse_userinfo(login)?;
        }
        if !unix {
            target.db = match path.trim_matches('/') {
                "" => 0,
                db => database("path", db)?,
            };
        }
        for (name, value) in pairs(query.unwrap_or_default(), '&') {
            target.apply_parameter(name, value)?;
        }
        Ok(target)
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
            self.username = Some(text("user name", user)?);
        }
        if !password.is_empty() || self.username.is_some() {
            self.password = Some(SecretBytes::new(decoded("password", password)?));
        }
        Ok(())
    }

    fn apply_parameter(&mut self, name: &str, value: &str) -> Result<()> {
        match name {
            "db" => {
                let db = database("parameter db", value)?;
                if self.db != 0 && self.db != db {
                    return Err(invalid(
                        "parameter db",
                        "conflicts with the database in the path",
                    ));
                }
                self.db = db;
            }
            "user" => self.username = Some(text("parameter user", value)?),
            "pass" | "password" => {
                self.password = Some(SecretBytes::new(decoded("parameter pass", value)?));
            }
            // The client chooses the protocol version itself.
            "protocol" => {}
            _ => {
                return Err(invalid(
                    "query",
                    "has an unknown parameter; expected db, user or pass",
                ));
            }
        }
        Ok(())
    }

    fn parse_options(text: &str) -> Result<Self> {
        let mut addresses = Vec::new();
        let mut options = Vec::new();
        for part in text.split(',').map(str::trim).filter(|p| !p.is_empty()) {
            match part.split_once('=') {
                None if options.is_empty() => addresses.push(part),
                None => {
                    return Err(invalid(
                        "list of servers",
                        "continues after an option (if the password contains a comma, use \
                         the Password setting or a URL)",
                    ));
                }
                Some((name, value)) => options.push((name.trim(), value.trim())),
            }
        }
        let mut target = match *addresses {
            [one] if one.starts_with('/') => Self::new(socket_path(one.as_bytes())?, Vec::new()),
            _ => Self::from_hosts(&addresses)?,
        };
        for (name, value) in options {
            target.apply_option(name, value)?;
        }
        Ok(target)
    }

    fn apply_option(&mut self, name: &str, value: &str) -> Result<()> {
        match name.to_ascii_lowercase().as_str() {
            "password" if value.is_empty() => self.password = None,
            "password" => self.password = Some(SecretBytes::new(value.as_bytes())),
            "user" => self.username = (!value.is_empty()).then(|| value.into()),
            "defaultdatabase" => self.db = database("option defaultDatabase", value)?,
            "ssl" if boolean("option ssl", value)? => return Err(no_tls("the option ssl")),
            "ssl" => {}
            "abortconnect" => self.wait_for_server = !boolean("option abortConnect", value)?,
            "connecttimeout" => {
                self.connect_timeout = Some(millis("option connectTimeout", value)?);
            }
            known if IGNORED_OPTIONS.contains(&known) => {}
            // Do not log the name: it could be the tail of a password that contains a comma.
            _ => log::warn!(
                "ignoring an unknown connection string option \
                 (event=unknown_connection_option); the supported options are password, \
                 user, defaultDatabase, connectTimeout, abortConnect and ssl"
            ),
        }
        Ok(())
    }

    /// `127.0.0.1:6379`, `[::1]:6379` or `/run/redis.sock`.
    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    pub(super) fn address(&self) -> &Address {
        &self.address
    }

    pub(super) fn fallbacks(&self) -> &[Address] {
        &self.fallbacks
    }

    /// Returns all configured addresses.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &Address> {
        iter::once(&self.address).chain(&*self.fallbacks)
    }

    pub(super) fn topology(&self) -> &Arc<Topology> {
        &self.topology
    }

    pub(super) fn slot(&self) -> u16 {
        self.slot
    }

    /// Returns a copy that routes to the owner of `slot` in a cluster.
    #[must_use]
    pub(crate) fn for_slot(&self, slot: u16) -> Arc<Self> {
        let mut target = self.clone();
        target.slot = slot;
        Arc::new(target)
    }

    /// Returns a copy for one specific address, with the same credentials.
    pub(super) fn with_address(&self, address: Address) -> Self {
        Self {
            endpoint: address.endpoint().into(),
            address,
            fallbacks: Arc::new([]),
            ..self.clone()
        }
    }

    pub(crate) fn db(&self) -> u32 {
        self.db
    }

    pub(crate) fn username(&self) -> Option<&str> {
        self.username.as_deref()
    }

    /// Identifies the credentials without retaining them.
    pub(crate) fn login_hash(&self) -> u64 {
        static KEYED: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        KEYED.hash_one(self.credentials())
    }

    pub(crate) fn credentials(&self) -> Option<(&str, &[u8])> {
        if self.username.is_none() && self.password.is_none() {
            return None;
        }
        let password = self.password.as_ref().map_or(&b""[..], SecretBytes::reveal);
        Some((self.username().unwrap_or("default"), password))
    }

    /// Returns whether startup waits for an unreachable server (`abortConnect=false`).
    pub(crate) fn wait_for_server(&self) -> bool {
        self.wait_for_server
    }

    /// The `connectTimeout` of a connection string.
    pub(crate) fn connect_timeout(&self) -> Option<Duration> {
        self.connect_timeout
    }

    #[must_use]
    pub(crate) fn with_username(mut self, username: &str) -> Self {
        self.username = Some(username.into());
        self
    }

    /// Replaces the password, without percent-decoding it.
    #[must_use]
    pub(crate) fn with_password(mut self, password: SecretBytes) -> Self {
        self.password = Some(password);
        self
    }

    #[must_use]
    pub(crate) fn with_db(mut self, db: u32) -> Self {
        self.db = db;
        self
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (database {})", self.endpoint, self.db)
    }
}

fn invalid(part: &str, reason: &str) -> Error {
    Error::config(format!("invalid server address: the {part} {reason}"))
}

fn no_tls(description: &str) -> Error {
    Error::config(format!(
        "invalid server address: {description} requires TLS, which is not supported; use a plain \
         connection, or a tunnel such as stunnel"
    ))
}

/// Like [`invalid`], with a hint about percent-encoding.
fn invalid_with_encoding_hint(part: &str, reason: &str) -> Error {
    invalid(part, &format!("{reason}; {ENCODING_HINT}"))
}

fn split_optional(text: &str, at: char) -> (&str, Option<&str>) {
    match text.split_once(at) {
        Some((before, after)) => (before, Some(after)),
        None => (text, None),
    }
}

fn pairs(text: &str, between: char) -> impl Iterator<Item = (&str, &str)> {
    let parts = text.split(between).filter(|p| !p.is_empty());
    parts.map(|p| p.split_once('=').unwrap_or((p, "")))
}

fn host_and_port(text: &str) -> Result<Address> {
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
        return Err(invalid_with_encoding_hint(
            "host",
            "contains an invalid character",
        ));
    }
    let port = match port {
        None => DEFAULT_PORT,
        Some(port) => match port.parse() {
            Ok(port) if port != 0 => port,
            _ => {
                return Err(invalid_with_encoding_hint(
                    "port",
                    "must be a number from 1 to 65535",
                ));
            }
        },
    };
    Ok(Address::Tcp {
        host: host.into(),
        port,
    })
}

fn socket_path(path: &[u8]) -> Result<Address> {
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
        Ok(path) if !path.contains('\0') => Ok(Address::Unix(Path::new(path).to_owned())),
        _ => Err(invalid("path", "must be UTF-8 without NUL bytes")),
    }
}

fn database(part: &str, text: &str) -> Result<u32> {
    text.parse()
        .map_err(|_| invalid(part, "must be a database number (0 or greater)"))
}

fn boolean(part: &str, text: &str) -> Result<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "1" | "yes" => Ok(true),
        "false" | "0" | "no" => Ok(false),
        _ => Err(invalid(part, "must be true or false")),
    }
}

fn millis(part: &str, text: &str) -> Result<Duration> {
    match text.parse::<u32>() {
        Ok(ms) if ms > 0 => Ok(Duration::from_millis(ms.into())),
        _ => Err(invalid(part, "must be a number of milliseconds above 0")),
    }
}

fn text(part: &str, encoded: &str) -> Result<Box<str>> {
    String::from_utf8(decoded(part, encoded)?)
        .map(Into::into)
        .map_err(|_| invalid(part, "is not UTF-8"))
}

/// Percent-decodes a URL component. Unlike in form data, `+` is not a space.
fn decoded(part: &str, encoded: &str) -> Result<Vec<u8>> {
    let mut out = Vec::with_capacity(encoded.len());
    let mut bytes = encoded.bytes();
    while let Some(b) = bytes.next() {
        if b != b'%' {
            out.push(b);
            continue;
        }
        let mut digit = || char::from(bytes.next()?).to_digit(16);
        let (Some(high), Some(low)) = (digit(), digit()) else {
            return Err(invalid_with_encoding_hint(
                part,
                "has a % that is not followed by two hex digits",
            ));
        };
        out.push((high * 16 + low) as u8);
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    fn parsed(text: &str) -> Target {
        Target::parse(text).unwrap()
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
            assert_eq!((t.endpoint(), t.db()), (endpoint, db), "{url}");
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
        assert_eq!((t.endpoint(), t.db()), ("[::1]:7000", 5));
        assert_eq!(t.credentials(), Some(("bob", &b"p=%25:@x"[..])));
        assert!(t.wait_for_server());
        assert_eq!(t.connect_timeout(), Some(Duration::from_millis(1500)));

        let t = parsed("redis");
        assert_eq!(
            (t.endpoint(), t.db(), t.wait_for_server()),
            ("redis:6379", 0, false)
        );
        assert_eq!((t.connect_timeout(), t.credentials()), (None, None));
        assert_eq!(parsed("/run/r.sock,password=a").endpoint(), "/run/r.sock");
        assert_eq!(parsed("::1").endpoint(), "[::1]:6379");
        assert_eq!(parsed("h,name=a://b").endpoint(), "h:6379");
    }

    #[test]
    fn parses_multiple_hosts() {
        for text in [
            "redis://bob:x@a:1,b,[::1]:3/",
            "a:1, b,[::1]:3,user=bob,password=x",
        ] {
            let t = parsed(text);
            let fallbacks: Vec<_> = t.fallbacks().iter().map(Address::endpoint).collect();
            assert_eq!(
                (t.endpoint(), &*fallbacks.join(" ")),
                ("a:1", "b:6379 [::1]:3")
            );
            assert_eq!(t.credentials(), Some(("bob", &b"x"[..])));
        }
    }

    #[test]
    fn explicit_settings_override_url() {
        let t = parsed("redis://a:b@h/1")
            .with_username("bob")
            .with_password(SecretBytes::new(*b"p@s#s/%25+:=?&x"))
            .with_db(7);
        assert_eq!(t.credentials(), Some(("bob", &b"p@s#s/%25+:=?&x"[..])));
        assert_eq!(t.db(), 7);
    }

    #[test]
    fn errors_name_invalid_part_without_quoting_it() {
        // `s3cret` appears wherever a password might end up.
        for (input, expected) in [
            ("", "host is missing"),
            ("redis://", "host is missing"),
            ("redis://:s3cret@:6379", "host is missing"),
            ("s3cret://h", "scheme must be"),
            ("rediss://:s3cret@h", "requires TLS"),
            ("h,password=s3cret,ssl=true", "requires TLS"),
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
            ("unix://", "path is missing"),
            ("unix:///r%00", "path must be UTF-8"),
            ("a,password=b,s3cret", "continues after an option"),
            ("a,,s3cret:x", "port must be a number"),
            ("redis://a,s3cret:x", "port must be a number"),
            ("/a,s3cret", "invalid character"),
            ("password=s3cret", "host is missing"),
            ("h,defaultDatabase=s3cret", "defaultDatabase must be"),
            ("h,abortConnect=s3cret", "abortConnect must be"),
            ("h,connectTimeout=0", "connectTimeout must be"),
        ] {
            let e = Target::parse(input).unwrap_err();
            let text = format!("{e} {e:?}");
            assert!(text.contains(expected), "{input}: {text}");
            assert!(!text.contains("s3cret"), "{input}: {text}");
            assert_eq!(e.kind(), ErrorKind::Config);
        }
        let long = format!("unix:///{}", "x".repeat(MAX_SOCKET_PATH));
        assert!(
            Target::parse(&long)
                .unwrap_err()
                .message()
                .contains(&MAX_SOCKET_PATH.to_string())
        );
        let e = Target::parse("redis://:a#b@h").unwrap_err();
        assert!(e.message().contains("# as %23"), "{e}");
    }

    #[test]
    fn secrets_are_not_shown() {
        let t = parsed("redis://bob:s3cret@h/2");
        assert_eq!(t.to_string(), "h:6379 (database 2)");
        assert!(!format!("{t:?}").contains("s3cret"));
        assert!(format!("{t:?}").contains("***"));
    }
}
