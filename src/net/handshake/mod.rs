//! The connection handshake: authenticates, selects the database and checks the server's role.
//! Takes one round trip, or two without `HELLO`.
//!
//! `credentials` calls the application's provider, and `server_bugs` lists the workarounds for the
//! version that the server reports.

mod credentials;
mod history_id;
pub(super) mod server_bugs;

use std::time::{Duration, Instant};

pub(super) use self::credentials::{CredentialsCache, Login};
pub(crate) use self::history_id::{HistoryId, RunId};
use super::transport::Socket;
use crate::{
    base::{clock, escape::Escaped, log},
    config::{Address, ConnectOptions},
    error::{Error, ErrorKind, Result, ServerErrorKind},
    wire::{
        self,
        resp::{self, Cursor, Head, ReplyReader, error_text},
    },
};

/// The sections of `INFO` that identify a server's history.
pub(super) const HISTORY_SECTIONS: [&str; 3] = ["server", "stats", "replication"];

/// Server properties from the handshake.
#[derive(Debug, Default)]
pub(super) struct HelloReply {
    /// Such as `7.0.15`; `None` where `HELLO` is unknown or refused.
    pub(super) version: Option<Box<str>>,
    /// Such as `redis`. A proxy that replies itself reports its own name and version.
    pub(super) product: Option<Box<str>>,
    role: Option<Box<str>>,
    mode: Option<Box<str>>,
    /// `None` unless the server has reported the ID and accepted the name.
    pub(super) client: Option<ClientId>,
    /// The [`HISTORY_SECTIONS`] of `INFO`, if they were requested.
    pub(super) info: Option<Result<String>>,
}

/// How a server lists a connection in `CLIENT LIST`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ClientId {
    pub(crate) id: u64,
    pub(crate) name: String,
    /// Distinguishes connections that have the same ID and name, because the server restarted between them.
    opened: Instant,
    /// That of the server when the connection was opened, if the handshake has read it.
    pub(crate) history: Option<HistoryId>,
}

#[cfg(test)]
impl ClientId {
    pub(crate) fn with_history(history: Option<HistoryId>) -> Self {
        Self {
            id: 1,
            name: "test".into(),
            opened: clock::now(),
            history,
        }
    }
}

impl HelloReply {
    pub(super) fn is_in_cluster(&self) -> bool {
        self.mode.as_deref() == Some("cluster")
    }
}

/// The server roles that a connection accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequiredRole {
    Primary,
    /// A primary or any cluster node, for topology discovery.
    AnyNode,
    PrimaryOrReplica,
    Sentinel,
}

pub(super) struct Handshake<'a> {
    pub(super) socket: &'a Socket,
    pub(super) replies: &'a mut ReplyReader,
    pub(super) address: &'a Address,
    pub(super) options: &'a ConnectOptions,
    pub(super) required_role: RequiredRole,
    /// Whether the same round trip requests the [`HISTORY_SECTIONS`].
    pub(super) reads_history: bool,
    pub(super) deadline: Instant,
    /// The original timeout, for error messages.
    pub(super) timeout: Duration,
}

impl Handshake<'_> {
    /// Runs the handshake.
    ///
    /// Fails with [`ErrorKind::Config`] if the database does not exist, [`ErrorKind::Protocol`] if
    /// the peer is not a Redis server, and otherwise [`ErrorKind::Connect`].
    pub(super) fn run(mut self, client_name: &str) -> Result<HelloReply> {
        let mut common = Vec::new();
        let db = self.options.db;
        let name = wire::client_name(&[client_name]);
        if db != 0 {
            resp::encode_command(&mut common, &[b"SELECT", db.to_string().as_bytes()]);
        }
        resp::encode_command(&mut common, &[b"CLIENT", b"SETNAME", name.as_bytes()]);
        // Of these commands, only `PING` reports `LOADING`.
        resp::encode_command(&mut common, &[b"PING"]);
        if self.reads_history {
            let [server, stats, replication] = HISTORY_SECTIONS.map(str::as_bytes);
            resp::encode_command(&mut common, &[b"INFO", server, stats, replication]);
        }

        let mut hello: Vec<&[u8]> = vec![b"HELLO", b"2"];
        if let Some((user, password)) = self.options.credentials() {
            hello.extend([b"AUTH", user.as_bytes(), password]);
        }

        self.send(&hello, &common);
        let mut server = match self.read_hello(&name)? {
            Some(server) => server,
            None => self.without_hello(&common)?,
        };

        self.check_mode(&server)?;
        self.read_select()?;
        self.check_version(&server)?;
        self.check_role(&server)?;

        if !self.check_setname()? {
            server.client = None;
        }

        self.check_ping()?;
        if self.reads_history {
            server.info = Some(self.read_info()?);
        }
        Ok(server)
    }

    fn check_version(&self, server: &HelloReply) -> Result<()> {
        if let Some(version) = server.version.as_deref()
            && self.required_role != RequiredRole::Sentinel
            && server_bugs::is_unsupported(version)
        {
            let (product, hint) = match server.product.as_deref() {
                None | Some("redis") => ("Redis", ""),
                Some(other) => (other, "; a proxy must forward TCP unchanged"),
            };
            let message = format!(
                "{} {version} is not supported: Redis 7.0 or later, or Valkey, is required{hint}",
                Escaped(product)
            );
            return Err(Error::new(ErrorKind::Config, "connect", message));
        }

        Ok(())
    }

    /// Rejects a replica, unless the required role allows one.
    fn check_role(&self, server: &HelloReply) -> Result<()> {
        let replica_allowed = self.required_role == RequiredRole::PrimaryOrReplica
            || self.required_role == RequiredRole::AnyNode && server.is_in_cluster();
        let is_replica = matches!(server.role.as_deref(), Some("replica" | "slave"));
        if is_replica && !replica_allowed {
            return Err(
                Error::server("connect", b"READONLY the server is a replica")
                    .with_kind(ErrorKind::Connect)
                    .with_message("the server is a replica and does not accept writes"),
            );
        }

        Ok(())
    }

    /// Rejects a sentinel in place of a data server, and the reverse.
    fn check_mode(&self, server: &HelloReply) -> Result<()> {
        let is_sentinel = server.mode.as_deref().map(|mode| mode == "sentinel");
        let message = match (is_sentinel, self.required_role == RequiredRole::Sentinel) {
            (Some(true), false) => {
                "the server is a sentinel; use redis+sentinel://host:port/service or add serviceName="
            }
            (Some(false), true) => {
                "the server is not a sentinel; list the sentinels, or connect without a service name"
            }
            _ => return Ok(()),
        };

        Err(Error::new(ErrorKind::Config, "connect", message))
    }

    /// Falls back to `AUTH` for servers without `HELLO`.
    fn without_hello(&mut self, common: &[u8]) -> Result<HelloReply> {
        let commands_sent = 2 + u8::from(self.options.db != 0) + u8::from(self.reads_history);
        for _ in 0..commands_sent {
            self.read_reply("HELLO")?;
        }

        let mut auth: Vec<&[u8]> = Vec::new();
        if let Some((_, password)) = self.options.credentials() {
            auth.push(b"AUTH");
            auth.extend(self.options.username.as_deref().map(str::as_bytes));
            auth.push(password);
        }

        self.send(&auth, common);
        if !auth.is_empty() {
            let reply = self.read_reply("AUTH")?;
            if let Some(text) = error_text(&reply) {
                return Err(self.rejection_error("AUTH", text));
            }
        }

        Ok(HelloReply::default())
    }

    /// Returns `None` if the `AUTH` fallback is needed.
    fn read_hello(&mut self, name: &str) -> Result<Option<HelloReply>> {
        let reply = self.read_reply("HELLO")?;
        if let Some(text) = error_text(&reply) {
            let needs_fallback = match ServerErrorKind::classify(text) {
                ServerErrorKind::UnknownCommand | ServerErrorKind::NoPermission => true,
                // An old server or a proxy that requires `AUTH` first.
                ServerErrorKind::Auth => {
                    text.starts_with(b"NOAUTH") && self.options.credentials().is_some()
                }
                ServerErrorKind::Other => text.starts_with(b"ERR") || text.starts_with(b"NOPROTO"),
                _ => false,
            };

            if needs_fallback {
                return Ok(None);
            }
            return Err(self.rejection_error("HELLO", text));
        }

        let server = parse_hello(&reply, name).ok_or_else(|| self.not_redis_error(&reply))?;
        Ok(Some(server))
    }

    fn read_select(&mut self) -> Result<()> {
        let db = self.options.db;
        if db == 0 {
            return Ok(());
        }

        let step = format!("SELECT {db}");
        let reply = self.read_reply(&step)?;
        let Some(text) = error_text(&reply) else {
            return Ok(());
        };

        let e = self.rejection_error(&step, text);
        if e.server_error_kind() != Some(ServerErrorKind::Other) {
            return Err(e);
        }

        let reason = format!(
            "the server has no database {db} ({}): choose another, or raise its `databases`",
            String::from_utf8_lossy(text)
        );
        Err(e.with_kind(ErrorKind::Config).with_message(reason))
    }

    /// Returns whether the server has accepted the client name, which is optional.
    fn check_setname(&mut self) -> Result<bool> {
        let reply = self.read_reply("CLIENT SETNAME")?;
        if let Some(text) = error_text(&reply) {
            log::debug!(
                "CLIENT SETNAME failed: {1} (server={0})",
                self.address,
                String::from_utf8_lossy(text)
            );
        }
        Ok(error_text(&reply).is_none())
    }

    fn check_ping(&mut self) -> Result<()> {
        let fatal_codes: [&[u8]; 3] = [b"LOADING", b"MASTERDOWN", b"NOAUTH"];
        let reply = self.read_reply("PING")?;
        match error_text(&reply) {
            // Other `PING` errors, such as `NOPERM` or a full disk, do not prevent reads.
            Some(text) if fatal_codes.iter().any(|code| text.starts_with(code)) => {
                Err(self.rejection_error("PING", text))
            }
            Some(_) => Ok(()),
            None if reply.ends_with(b"PONG\r\n") => Ok(()),
            None => Err(self.not_redis_error(&reply)),
        }
    }

    /// The inner error is an error reply.
    fn read_info(&mut self) -> Result<Result<String>> {
        let reply = self.read_reply("INFO")?;
        if let Some(text) = error_text(&reply) {
            return Ok(Err(self.rejection_error("INFO", text)));
        }
        Ok(Ok(
            String::from_utf8_lossy(self.replies.reply().contents()).into()
        ))
    }

    /// Sends the `login` command, unless it is empty, followed by the encoded commands in `common`.
    fn send(&self, login: &[&[u8]], common: &[u8]) {
        let mut bytes = Vec::new();
        if !login.is_empty() {
            resp::encode_command(&mut bytes, login);
        }
        bytes.extend_from_slice(common);
        // Ignore write errors: a server sends an error reply before disconnecting, which is more
        // informative.
        let _ = self.socket.send_all(&bytes, clock::until(self.deadline));
    }

    fn read_reply(&mut self, step: &str) -> Result<Vec<u8>> {
        match self
            .replies
            .read(|buf| self.socket.recv_until(buf, self.deadline))
        {
            Ok(()) => Ok(self.replies.reply().bytes().to_vec()),
            Err(e) => Err(self.io_error(step, e.into())),
        }
    }

    #[cold]
    fn io_error(&self, step: &str, source: std::io::Error) -> Error {
        let received = self.replies.unread();
        if source.kind() == std::io::ErrorKind::InvalidData || is_tls(received) {
            return self.not_redis_error(received);
        }

        let message = match source.kind() {
            std::io::ErrorKind::TimedOut => {
                let ms = clock::ceil_ms(self.timeout);
                return Error::new(
                    ErrorKind::Connect,
                    "connect",
                    format!("no reply to {step} within {ms} ms"),
                );
            }
            std::io::ErrorKind::UnexpectedEof | std::io::ErrorKind::ConnectionReset
                if step == "HELLO" && self.options.tls.is_none() =>
            {
                let advice = "unless it is restarting, check whether it requires TLS (rediss://) or is a proxy \
                              without stream commands, such as twemproxy";
                return Error::io("connect", source)
                    .with_kind(ErrorKind::Connect)
                    .with_reason("the server closed the connection before the reply to HELLO")
                    .with_advice(advice.into());
            }
            _ => format!("the connection was lost before the reply to {step}"),
        };

        Error::io("connect", source)
            .with_kind(ErrorKind::Connect)
            .with_message(message)
    }

    #[cold]
    fn rejection_error(&self, step: &str, text: &[u8]) -> Error {
        let text = self.without_secrets(text);
        let e = Error::server("connect", text.as_bytes()).with_kind(ErrorKind::Connect);
        let hint = match e.server_error_kind() {
            _ if e.is_client_limit() => ": the `maxclients` limit is reached",
            Some(ServerErrorKind::Auth) if self.options.credentials().is_none() => {
                ": a password is required but none is configured"
            }
            Some(ServerErrorKind::Auth) => ": wrong user name or password",
            Some(ServerErrorKind::Loading) => ": the server is loading its data from disk",
            _ => "",
        };

        e.with_message(format!("{step} was refused{hint}: {text}"))
    }

    /// Redacts the password, because servers echo the arguments of unknown commands.
    fn without_secrets(&self, text: &[u8]) -> String {
        let text = String::from_utf8_lossy(text);
        let text = text.split(", with args").next().unwrap_or_default();
        match self.options.credentials() {
            Some((_, password)) if !password.is_empty() => {
                text.replace(&*String::from_utf8_lossy(password), "***")
            }
            _ => text.to_owned(),
        }
    }

    #[cold]
    fn not_redis_error(&self, received: &[u8]) -> Error {
        let message = if is_tls(received) {
            "the peer uses TLS, but this connection does not; use rediss://".to_owned()
        } else {
            let received = self.without_secrets(received);
            let received: String = received.chars().take(40).collect();
            format!(
                "the peer is not a Redis server: it sent \"{}\"",
                received.escape_debug()
            )
        };

        Error::new(ErrorKind::Protocol, "connect", message).into_wrong_peer()
    }
}

/// Detects the start of a TLS alert or handshake record.
fn is_tls(received: &[u8]) -> bool {
    matches!(received, [0x15 | 0x16, 0x03, ..])
}

/// Parses a `HELLO` reply.
pub(super) fn parse_hello(reply: &[u8], client_name: &str) -> Option<HelloReply> {
    let mut cursor = Cursor::new(reply, 0);
    let Head::Array(len) = cursor.head().ok()? else {
        return None;
    };
    let mut server = HelloReply::default();
    for _ in 0..len / 2 {
        let name = cursor.text().ok()??;
        let value = match name.of(reply) {
            b"version" => &mut server.version,
            b"server" => &mut server.product,
            b"role" => &mut server.role,
            b"mode" => &mut server.mode,
            b"id" => {
                let (Head::Scalar(id) | Head::Text(id)) = cursor.head().ok()? else {
                    return None;
                };

                let id = str::from_utf8(id.of(reply)).ok()?.parse().ok();
                let name = client_name.to_owned();
                server.client = id.map(|id| ClientId {
                    id,
                    name,
                    opened: clock::now(),
                    history: None,
                });
                continue;
            }
            _ => {
                cursor.skip().ok()?;
                continue;
            }
        };

        let text = cursor.text().ok()?;
        *value = text.map(|t| String::from_utf8_lossy(t.of(reply)).into());
    }

    server.version.is_some().then_some(server)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::error::Outcome;

    const LONG: Duration = Duration::from_secs(20);
    const MASTER: &str = "*4\r\n$7\r\nversion\r\n$6\r\n7.0.15\r\n$4\r\nrole\r\n$6\r\nmaster\r\n";
    const REPLICA: &str = "*4\r\n+version\r\n+9.1\r\n+role\r\n+replica\r\n";

    /// Runs a handshake against a peer that replies with `first` and `second`, then disconnects.
    /// Returns the result and the bytes the client sent.
    fn run_handshake(url: &str, first: &str, second: &str) -> (Result<HelloReply>, String) {
        let (ours, theirs) = Socket::pair();
        let options = ConnectOptions::parse(url).unwrap();
        thread::scope(|s| {
            let peer = s.spawn(|| {
                let mut sent = Vec::new();
                for response in [first, second] {
                    // The writes are small enough to arrive in one read.
                    let mut buf = [0; 4096];
                    let Ok(n) = theirs.recv(&mut buf, LONG) else {
                        break;
                    };
                    sent.extend_from_slice(&buf[..n]);
                    let _ = theirs.send_all(response.as_bytes(), LONG);
                    if second.is_empty() {
                        break;
                    }
                }

                theirs.shutdown();
                String::from_utf8(sent).unwrap()
            });

            let handshake = Handshake {
                required_role: RequiredRole::Primary,
                reads_history: false,
                socket: &ours,
                replies: &mut ReplyReader::default(),
                address: &options.addresses[0],
                options: &options,
                deadline: clock::now() + LONG,
                timeout: LONG,
            };
            let result = handshake.run("my name é");
            ours.shutdown();
            (result, peer.join().unwrap())
        })
    }

    #[test]
    fn handshake_takes_one_round_trip() {
        let responses = format!("{MASTER}+OK\r\n+OK\r\n+PONG\r\n");
        let (server, sent) = run_handshake("redis://bob:pw@h/5", &responses, "");
        assert_eq!(server.unwrap().version.as_deref(), Some("7.0.15"));
        let words: Vec<_> = sent
            .split("\r\n")
            .filter(|w| !w.starts_with(['*', '$']))
            .collect();
        assert_eq!(
            words.join(" ").trim(),
            "HELLO 2 AUTH bob pw SELECT 5 CLIENT SETNAME my-name-- PING"
        );
    }

    #[test]
    fn falls_back_to_auth_without_hello() {
        for rejection in [
            "-ERR unknown command `HELLO`, with args beginning with: `2`, `AUTH`, `pw`",
            "-NOAUTH Authentication required.",
            "-NOPERM this user has no permissions to run the 'hello' command",
            "-NOPROTO unsupported protocol version",
        ] {
            let first = format!("{rejection}\r\n-NOAUTH x\r\n-NOAUTH x\r\n-NOAUTH x\r\n");
            let second = "+OK\r\n+OK\r\n-ERR unknown subcommand\r\n+PONG\r\n";
            let (server, sent) = run_handshake("redis://:pw@h/5", &first, second);
            assert!(server.unwrap().version.is_none());
            assert!(
                sent.contains("AUTH\r\n$2\r\npw\r\n*2\r\n$6\r\nSELECT"),
                "{sent}"
            );
        }

        let first = "-ERR unknown command\r\n+OK\r\n+PONG\r\n";
        run_handshake("redis://h", first, "+OK\r\n+PONG\r\n")
            .0
            .unwrap();
    }

    #[test]
    fn rejection_reports_step_and_class_without_password() {
        use ErrorKind::{Config, Connect};

        let unknown = "-ERR unknown command 'AUTH', with args beginning with: 's3cret'\r\n";
        let select = format!("{MASTER}-ERR DB index is out of range\r\n+OK\r\n+PONG\r\n");
        let loading = format!("{MASTER}+OK\r\n+OK\r\n-LOADING Redis is loading\r\n");
        let replica = format!("{REPLICA}+OK\r\n+OK\r\n+PONG\r\n");
        for (first, second, expected, kind, class, retry) in [
            (
                "-ERR max number of clients reached\r\n",
                "",
                "`maxclients` limit",
                Connect,
                ServerErrorKind::Transient,
                true,
            ),
            (
                "-WRONGPASS s3cret is not the password\r\n",
                "",
                "HELLO was refused: wrong user name or password: WRONGPASS *** is",
                Connect,
                ServerErrorKind::Auth,
                false,
            ),
            (
                "-DENIED Redis is running in protected mode\r\n",
                "",
                "HELLO was refused: DENIED",
                Connect,
                ServerErrorKind::Other,
                false,
            ),
            (
                "-LOADING Redis is loading\r\n",
                "",
                "HELLO was refused: the server is loading",
                Connect,
                ServerErrorKind::Loading,
                true,
            ),
            (
                &format!("{unknown}+OK\r\n+OK\r\n+OK\r\n"),
                unknown,
                "AUTH was refused: ERR unknown command 'AUTH'",
                Connect,
                ServerErrorKind::UnknownCommand,
                false,
            ),
            (
                &select,
                "",
                "no database 5",
                Config,
                ServerErrorKind::Other,
                false,
            ),
            (
                &loading,
                "",
                "PING was refused",
                Connect,
                ServerErrorKind::Loading,
                true,
            ),
            (
                &replica,
                "",
                "is a replica",
                Connect,
                ServerErrorKind::ReadOnly,
                true,
            ),
        ] {
            let e = run_handshake("redis://:s3cret@h/5", first, second)
                .0
                .unwrap_err();
            let text = format!("{e} {e:?}");
            assert!(text.contains(expected), "{first}: {text}");
            assert!(!text.contains("s3cret"), "{text}");
            assert_eq!(
                (e.kind(), e.server_error_kind()),
                (kind, Some(class)),
                "{text}"
            );
            assert_eq!(
                (e.is_retryable(), e.outcome()),
                (retry, Outcome::NotApplied),
                "{text}"
            );
        }

        let first = "-NOAUTH HELLO must be called with the client already authenticated\r\n";
        let e = run_handshake("redis://h", first, "").0.unwrap_err();
        assert!(e.message().contains("password is required"), "{e}");
    }

    #[test]
    fn non_redis_peer_is_detected() {
        let echo = "*2\r\n$5\r\nHELLO\r\n$1\r\n2\r\n";
        for (received, expected) in [
            (
                "HTTP/1.1 400 Bad Request\r\n\r\n",
                "not a Redis server: it sent \"HTTP/1.1 400 Bad",
            ),
            ("\x15\x03\x01\0\x02\x02\x46", "uses TLS"),
            (echo, "not a Redis server"),
            ("+OK\r\n", "not a Redis server"),
        ] {
            let e = run_handshake("redis://h", received, "").0.unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Protocol, "{e}");
            assert!(e.message().contains(expected), "{e}");
        }

        let e = run_handshake("redis://h", "", "").0.unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Connect);
        for cause in ["restarting", "rediss://", "twemproxy"] {
            assert!(e.to_string().contains(cause), "{e}");
        }

        let e = run_handshake("redis://h", &format!("{MASTER}+O"), "")
            .0
            .unwrap_err();
        assert!(
            e.message().contains("before the reply to CLIENT SETNAME"),
            "{e}"
        );
    }
}
