//! The crate's error type and its classifications.

use std::{any::Any, borrow::Cow, error, fmt, sync::Arc};

/// A `Result` whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The category of an [`Error`].
// The kind decides whether a message can be dead-lettered (`Error::blocks_message`). Use `Config` instead of `Argument`
// for a call that fails for every message because of a setting.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A setting is missing, out of range or in conflict with another. Detected at startup, on
    /// first use of a topic whose stored layout differs from its settings, or by a call that the settings do not allow.
    Config,
    /// An argument is invalid, or an admin call needs a confirmation or a repair. Nothing was changed, unless the method
    /// documents otherwise.
    Argument,
    /// The topic, partition, consumer or message does not exist.
    NotFound,
    /// Name resolution, connecting or the handshake failed.
    Connect,
    /// An established connection failed, or a thread or the HTTP server could not be started.
    Io,
    /// No complete reply arrived before the deadline.
    Timeout,
    /// The server returned an error; see [`Error::server_error_kind`].
    Server,
    /// The server sent an invalid or unexpected reply. The connection is closed.
    Protocol,
    /// A stream entry is not a valid message, a body cannot be decoded, or a typed handler has received another type.
    Malformed,
    /// Keyed state, a view or an aggregate's events cannot be decoded.
    MalformedState,
    /// The externally stored body of a message (`claim_check_above`) no longer exists.
    PayloadMissing,
    /// The message exceeds the server's or the configured size limit. The server's limit is detected only by sending,
    /// so check the [outcome](Error::outcome).
    TooLarge,
    /// A queue was full, so the message was rejected or dropped.
    BufferFull,
    /// The backlog of the partition has reached `max_backlog` or `max_backlog_bytes`, or the server is nearly full and
    /// the partition or the delayed messages have used up their reserve. Nothing was sent. Publishing usually succeeds
    /// again once the slowest consumer has made progress; see [retention](crate::guide::retention#the-backlog).
    TopicFull,
    /// A live reader has finished loading without some messages; see
    /// [`Consumer::wait_until_loaded`](crate::Consumer::wait_until_loaded).
    Incomplete,
    /// The handle, consumer or partition was stopped.
    Stopped,
    /// A handler call should end early; see [`Batch::check_cancelled`](crate::Batch::check_cancelled).
    Cancelled,
    /// A handler failed and the error policy stopped the consumer, or the handler of a
    /// [request](crate::request::Requester::request) failed.
    Handler,
    /// The wait for replicas (`wait_for_replicas`) or disk (`wait_for_fsync`) failed. With [`Outcome::Unknown`], the
    /// primary executed the write, and [`Unconfirmed::of`](crate::publisher::Unconfirmed::of) returns the IDs. With
    /// [`Outcome::NotApplied`], the message was not sent, because earlier ones were still waiting.
    NotDurable,
    /// Other writers kept changing the state that [`Outbox::update`](crate::state::Outbox::update)
    /// read, or an ID is already [claimed](crate::idempotency::Idempotency::claim). Nothing was applied.
    Conflict,
    /// A [`Forwarder`](crate::idempotency::Forwarder) has forwarded a later message of the source, but not this one.
    /// Nothing was published.
    OutOfOrder,
    /// The handler of a request has refused it. [`Rejection::of`](crate::handler::Rejection::of) returns the reason.
    Rejected,
}

impl ErrorKind {
    /// Returns the variant name, for use as a metric label.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Config => "Config",
            Self::Argument => "Argument",
            Self::NotFound => "NotFound",
            Self::Connect => "Connect",
            Self::Io => "Io",
            Self::Timeout => "Timeout",
            Self::Server => "Server",
            Self::Protocol => "Protocol",
            Self::Malformed => "Malformed",
            Self::MalformedState => "MalformedState",
            Self::PayloadMissing => "PayloadMissing",
            Self::TooLarge => "TooLarge",
            Self::BufferFull => "BufferFull",
            Self::TopicFull => "TopicFull",
            Self::Incomplete => "Incomplete",
            Self::Stopped => "Stopped",
            Self::Cancelled => "Cancelled",
            Self::Handler => "Handler",
            Self::NotDurable => "NotDurable",
            Self::Conflict => "Conflict",
            Self::OutOfOrder => "OutOfOrder",
            Self::Rejected => "Rejected",
        }
    }
}

/// Whether a failed operation took effect on the server.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Outcome {
    /// The operation had no effect. Retrying cannot create a duplicate.
    NotApplied,
    /// The operation took effect and a later step failed.
    Applied,
    /// The reply was lost, so the operation may have taken effect. Retrying may apply it twice.
    ///
    /// A command that was in flight when the connection failed can still execute later, even after
    /// the next command. Also the outcome of [`ErrorKind::NotDurable`]: the write may not survive.
    Unknown,
}

/// The category of a Redis error reply.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ServerErrorKind {
    /// A temporary condition: `MASTERDOWN`, `CLUSTERDOWN`, `BUSY`, `NOTBUSY`,
    /// `UNBLOCKED`, `MISCONF`, `NOREPLICAS`, `NOSCRIPT`, `max number of clients`, or `GROWN` while a topic with `keep_latest` grows.
    Transient,
    /// The server is a replica (`READONLY`, or its refusal of `WAIT`). The primary must be looked up again.
    ReadOnly,
    /// The server is loading its dataset from disk (`LOADING`).
    Loading,
    /// Authentication failed (`NOAUTH`, `WRONGPASS`).
    Auth,
    /// The ACL denies access to the command or key (`NOPERM`).
    NoPermission,
    /// The server is at its memory limit (`OOM`). Reads still work.
    OutOfMemory,
    /// The key holds a value of a different type (`WRONGTYPE`).
    WrongType,
    /// The server does not support the command or subcommand.
    UnknownCommand,
    /// Another cluster node serves the key (`MOVED`).
    Moved,
    /// The key's cluster slot is migrating to another node (`TRYAGAIN`, `ASK`). Commands with several keys fail until
    /// the migration ends.
    Migrating,
    /// Any other error reply.
    Other,
}

impl ServerErrorKind {
    /// Classifies an error reply, passed without the leading `-` and trailing CRLF.
    pub(crate) fn classify(reply: &[u8]) -> Self {
        let code = reply.split(|b| *b == b' ').next().unwrap_or(reply);
        match code {
            b"LOADING" => Self::Loading,
            b"READONLY" => Self::ReadOnly,
            b"MASTERDOWN" | b"CLUSTERDOWN" | b"BUSY" | b"UNBLOCKED" | b"MISCONF"
            | b"NOREPLICAS" | b"NOTBUSY" | b"NOSCRIPT" | b"GROWN" => Self::Transient,
            b"NOAUTH" | b"WRONGPASS" => Self::Auth,
            b"NOPERM" => Self::NoPermission,
            b"OOM" => Self::OutOfMemory,
            b"WRONGTYPE" => Self::WrongType,
            b"MOVED" => Self::Moved,
            b"TRYAGAIN" | b"ASK" => Self::Migrating,
            b"ERR" => Self::classify_generic(&reply[3..]),
            _ => Self::Other,
        }
    }

    /// Classifies a generic `ERR` reply by its text.
    fn classify_generic(text: &[u8]) -> Self {
        let text = text.trim_ascii_start().to_ascii_lowercase();
        let starts = |p: &str| text.starts_with(p.as_bytes());
        if starts("unknown command") || starts("unknown subcommand") {
            Self::UnknownCommand
        } else if starts("invalid password")
            || starts("invalid username-password")
            || starts("client sent auth")
            || starts("auth ")
        {
            Self::Auth
        } else if starts("the user executing the script can't") || starts("acl failure in script") {
            // Inside scripts, Redis 7.0 and later return these instead of NOPERM.
            Self::NoPermission
        } else if starts("max number of clients") {
            Self::Transient
        } else if starts("wait cannot be used with replica")
            || starts("waitaof cannot be used with replica")
        {
            Self::ReadOnly
        } else {
            Self::Other
        }
    }

    /// Returns `true` if the same command may succeed later without intervention.
    pub fn is_retryable(self) -> bool {
        matches!(
            self,
            Self::Transient
                | Self::ReadOnly
                | Self::Loading
                | Self::OutOfMemory
                | Self::Moved
                | Self::Migrating
        )
    }
}

/// The error type for all streamlane operations.
///
/// [`Display`](fmt::Display) prints the operation, key, endpoint, cause and outcome. It never
/// includes a password. The type is one pointer wide. Clones share their [`source`](error::Error::source).
///
/// # Examples
///
/// ```
/// use streamlane::{Error, Outcome};
///
/// /// Whether a retry may succeed and cannot create a duplicate.
/// fn is_safe_to_retry(e: &Error) -> bool {
///     e.is_retryable() && e.outcome() == Outcome::NotApplied
/// }
/// ```
pub struct Error(Box<Repr>);

impl Clone for Error {
    #[cold]
    #[inline(never)]
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct Repr {
    kind: ErrorKind,
    outcome: Outcome,
    operation: Cow<'static, str>,
    key: Option<Box<str>>,
    endpoint: Option<Box<str>>,
    message: Cow<'static, str>,
    /// Whether the message makes the text of the source redundant.
    hides_source: bool,
    /// A remedy, such as an ACL rule. Displayed last, so that it can be copied. It is not part of the `reason`.
    advice: Option<Box<str>>,
    is_node_failure: bool,
    /// Whether a retry cannot help, although the cause may be temporary.
    is_permanent: bool,
    is_slow_transfer: bool,
    is_wrong_peer: bool,
    is_unanswered: bool,
    was_sent: bool,
    /// The server's error reply. Unlike `message`, it is never reworded.
    reply: Option<(ServerErrorKind, Box<str>)>,
    source: Option<Arc<dyn error::Error + Send + Sync>>,
    /// Data whose type is defined in a higher module.
    details: Option<Arc<dyn Any + Send + Sync>>,
}

/// A `MOVED` or `ASK` reply.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Redirect<'a> {
    /// `ASK` concerns one key during a migration. The slot's owner has not changed yet.
    pub(crate) is_ask: bool,
    pub(crate) slot: u16,
    /// Empty for the host of the node that replied, and `?` if unknown.
    pub(crate) host: &'a str,
    pub(crate) port: u16,
}

impl Error {
    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns whether the operation took effect on the server.
    pub fn outcome(&self) -> Outcome {
        self.0.outcome
    }

    /// Returns `true` if the same call may succeed later without intervention.
    ///
    /// Always `false` after [`Outcome::Applied`], and for a flush that has lost messages. Can be `true` after
    /// [`Outcome::Unknown`], when a retry may apply the operation twice.
    pub fn is_retryable(&self) -> bool {
        match self.0.kind {
            _ if self.0.is_permanent || self.0.outcome == Outcome::Applied => false,
            ErrorKind::Connect | ErrorKind::Server => self
                .server_error_kind()
                .is_none_or(ServerErrorKind::is_retryable),
            ErrorKind::Io
            | ErrorKind::Timeout
            | ErrorKind::Protocol
            | ErrorKind::BufferFull
            | ErrorKind::TopicFull
            | ErrorKind::Conflict
            | ErrorKind::NotDurable => true,
            ErrorKind::Config
            | ErrorKind::Argument
            | ErrorKind::NotFound
            | ErrorKind::Malformed
            | ErrorKind::MalformedState
            | ErrorKind::Cancelled
            | ErrorKind::PayloadMissing
            | ErrorKind::TooLarge
            | ErrorKind::Incomplete
            | ErrorKind::Stopped
            | ErrorKind::OutOfOrder
            | ErrorKind::Rejected
            | ErrorKind::Handler => false,
        }
    }

    /// Returns the category of the server's error reply, if there was one.
    pub fn server_error_kind(&self) -> Option<ServerErrorKind> {
        self.0.reply.as_ref().map(|(kind, _)| *kind)
    }

    /// Returns the Redis error code, such as `OOM` or `READONLY`, if there was an error reply.
    pub fn server_code(&self) -> Option<&str> {
        let code = self.server_reply()?.split(' ').next()?;
        let is_code = code.bytes().all(|b| b.is_ascii_uppercase());
        Some(if is_code { code } else { "ERR" })
    }

    /// Returns the server's error reply, without any text that this crate added.
    pub(crate) fn server_reply(&self) -> Option<&str> {
        self.0.reply.as_ref().map(|(_, text)| &**text)
    }

    /// Returns `true` if the server's error reply contains `text`.
    pub(crate) fn reply_contains(&self, text: &str) -> bool {
        self.server_reply()
            .is_some_and(|reply| reply.contains(text))
    }

    /// Returns `true` if the server has refused a connection because of `maxclients`.
    pub(crate) fn is_client_limit(&self) -> bool {
        self.reply_contains("max number of clients")
    }

    /// Parses a reply such as `MOVED 3999 127.0.0.1:6381`.
    pub(crate) fn redirect(&self) -> Option<Redirect<'_>> {
        let mut words = self.server_reply()?.split(' ');
        let code = words
            .next()
            .filter(|code| matches!(*code, "MOVED" | "ASK"))?;
        let slot = words.next()?.parse().ok()?;
        let (host, port) = words.next()?.rsplit_once(':')?;

        Some(Redirect {
            is_ask: code == "ASK",
            slot,
            host: host.trim_matches(['[', ']']),
            port: port.parse().ok()?,
        })
    }

    /// Returns the Redis key involved, or the topic name if no partition had been chosen yet.
    pub fn key(&self) -> Option<&str> {
        self.0.key.as_deref()
    }

    /// Returns the server's `host:port` or socket path.
    pub fn endpoint(&self) -> Option<&str> {
        self.0.endpoint.as_deref()
    }

    /// Returns the name of the failed operation, such as `publish` or `connect`.
    pub fn operation(&self) -> &str {
        &self.0.operation
    }

    #[cold]
    pub(crate) fn new(
        kind: ErrorKind,
        operation: impl Into<Cow<'static, str>>,
        message: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self::from_texts(kind, operation.into(), message.into())
    }

    #[cold]
    #[inline(never)]
    fn from_texts(
        kind: ErrorKind,
        operation: Cow<'static, str>,
        message: Cow<'static, str>,
    ) -> Self {
        Self(Box::new(Repr {
            kind,
            outcome: Outcome::NotApplied,
            operation,
            key: None,
            endpoint: None,
            message,
            reply: None,
            hides_source: false,
            advice: None,
            is_node_failure: false,
            is_slow_transfer: false,
            is_wrong_peer: false,
            is_unanswered: false,
            was_sent: false,
            is_permanent: false,
            source: None,
            details: None,
        }))
    }

    #[cold]
    pub(crate) fn config(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Config, "settings", message)
    }

    /// Creates the error for a script's reply that cannot be parsed.
    #[cold]
    pub(crate) fn script_reply(operation: &'static str) -> Self {
        Self::new(ErrorKind::Protocol, operation, "unexpected script reply")
    }

    /// Returns `true` if the error ends by itself when a restart, failover or network outage is over.
    pub(crate) fn is_outage(&self) -> bool {
        const CODES: [&str; 9] = [
            "MOVED",
            "ASK",
            "TRYAGAIN",
            "UNBLOCKED",
            "CLUSTERDOWN",
            "LOADING",
            "MASTERDOWN",
            "NOREPLICAS",
            "GROWN",
        ];

        match self.kind() {
            ErrorKind::Io | ErrorKind::Timeout | ErrorKind::NotDurable => true,
            ErrorKind::Connect => self.is_retryable(),
            _ if self.server_error_kind() == Some(ServerErrorKind::ReadOnly) => true,
            _ => self.server_code().is_some_and(|code| CODES.contains(&code)),
        }
    }

    /// Background threads do not warn about these errors, because the connection layer logs outages.
    pub(crate) fn is_outage_or_shutdown(&self) -> bool {
        use ErrorKind::{Connect, Io, Stopped, Timeout};
        matches!(self.kind(), Connect | Io | Timeout | Stopped)
    }

    /// Wraps an error reply, passed without the leading `-` and trailing CRLF. An `EXECABORT` that names its cause
    /// becomes that cause.
    #[cold]
    pub(crate) fn server(operation: impl Into<Cow<'static, str>>, reply: &[u8]) -> Self {
        let text = String::from_utf8_lossy(reply);
        // The reply to an unknown command repeats its arguments, which may include a body.
        let text = text
            .split(", with args beginning with:")
            .next()
            .unwrap_or_default();
        let cause = text.strip_prefix("EXECABORT Transaction discarded because of: ");
        let text = cause.unwrap_or(text).trim_end();
        // The hash and the line of a script do not help an operator.
        let message = match text.rsplit_once(" script: ") {
            Some((cause, location)) if location.contains(", on @user_script:") => cause,
            _ => text,
        };

        let kind = ServerErrorKind::classify(text.as_bytes());
        let explanation = match kind {
            ServerErrorKind::Migrating => {
                " (the cluster slot is migrating to another node; let the resharding finish)"
            }
            _ if text.starts_with("CROSSSLOT") => {
                "; the server is sharded, so put a hash tag into key_prefix, such as \"{bank}:\" \
                 (a new prefix starts empty), and start your own keys with that prefix"
            }
            _ => "",
        };

        let mut e = Self::new(
            ErrorKind::Server,
            operation,
            [message, explanation].concat(),
        );
        e.0.reply = Some((kind, text.into()));
        e
    }

    /// Wraps an I/O error. Timeouts become [`ErrorKind::Timeout`].
    #[cold]
    pub(crate) fn io(operation: impl Into<Cow<'static, str>>, source: std::io::Error) -> Self {
        use std::io::ErrorKind as Io;

        let (kind, message) = match source.kind() {
            Io::WouldBlock | Io::TimedOut => (ErrorKind::Timeout, "timed out"),
            Io::UnexpectedEof => (ErrorKind::Io, "the server closed the connection"),
            _ => (ErrorKind::Io, "the connection failed"),
        };
        let timed_out = kind == ErrorKind::Timeout;
        let mut e = Self::new(kind, operation, message);
        e.0.hides_source = source.kind() == Io::UnexpectedEof;
        if !timed_out {
            // Timeouts have no source, because the EAGAIN text would be misleading.
            e.0.source = Some(Arc::new(source));
        }
        e
    }

    /// Returns `true` if the connection can be reused: the server rejected the command, and
    /// reconnecting would not change that. It is also reusable after a [node failure](Self::is_node_failure).
    ///
    /// Role, cluster and authentication errors need a new connection. After a protocol error, such
    /// as an oversized argument, the server closes it.
    pub(crate) fn is_connection_reusable(&self) -> bool {
        use ServerErrorKind::{Auth, ReadOnly};

        if self.0.is_node_failure {
            return true;
        }

        self.0.kind == ErrorKind::Server
            && !matches!(self.server_error_kind(), Some(Auth | ReadOnly))
            && !self
                .server_reply()
                .is_some_and(|reply| reply.starts_with("ERR Protocol error"))
            && !matches!(
                self.server_code(),
                Some("MOVED" | "UNBLOCKED" | "MASTERDOWN" | "CLUSTERDOWN")
            )
    }

    /// Returns `true` if a retry would fail too, but the connection is reusable. Typical causes are a
    /// denied or unknown command.
    pub(crate) fn is_permanent_rejection(&self) -> bool {
        self.is_connection_reusable() && !self.is_retryable()
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.server_error_kind() == Some(ServerErrorKind::Migrating)
    }

    /// Returns whether a topic with `keep_latest` has refused a message that was routed with too few partitions.
    pub(crate) fn is_outgrown(&self) -> bool {
        self.server_code() == Some("GROWN")
    }

    pub(crate) fn is_wrong_type(&self) -> bool {
        self.server_error_kind() == Some(ServerErrorKind::WrongType)
    }

    /// Returns `true` for an error reply that shows neither an outage nor a fault of the setup. The command's arguments,
    /// or the script that it runs, can be the cause.
    pub(crate) fn is_command_error(&self) -> bool {
        self.kind() == ErrorKind::Server
            && self.server_error_kind() == Some(ServerErrorKind::Other)
            && self.server_code() != Some("CROSSSLOT")
    }

    /// Returns `true` if one cluster node failed, and the connection still serves the others.
    pub(crate) fn is_node_failure(&self) -> bool {
        self.0.is_node_failure
    }

    #[must_use]
    pub(crate) fn into_node_failure(mut self) -> Self {
        self.0.is_node_failure = true;
        self
    }

    /// Returns `true` for a timeout that has ended a moving transfer, or an upload that may have been moving.
    pub(crate) fn is_slow_transfer(&self) -> bool {
        self.0.is_slow_transfer
    }

    /// Has no effect unless the error is a timeout.
    #[must_use]
    pub(crate) fn into_slow_transfer(mut self) -> Self {
        self.0.is_slow_transfer = self.0.kind == ErrorKind::Timeout;
        self
    }

    /// Records that the peer has not answered the handshake like a Redis server, which no message can cause.
    #[must_use]
    pub(crate) fn into_wrong_peer(mut self) -> Self {
        self.0.is_wrong_peer = true;
        self
    }

    /// Returns `true` if a request was stored, and its reply handler has not replied in time. Redis is not the cause.
    pub(crate) fn is_unanswered(&self) -> bool {
        self.0.is_unanswered
    }

    /// See [`is_unanswered`](Self::is_unanswered).
    #[must_use]
    pub(crate) fn unanswered(mut self) -> Self {
        self.0.is_unanswered = true;
        self
    }

    /// Returns `true` if an attempt has sent the message and got no reply. If the outcome is `NotApplied`, a search has
    /// missed the message, but a proxy can still hold it.
    pub(crate) fn was_sent(&self) -> bool {
        self.0.was_sent
    }

    /// Sets [`was_sent`](Self::was_sent) if the condition holds.
    #[must_use]
    pub(crate) fn sent_if(mut self, condition: bool) -> Self {
        self.0.was_sent |= condition;
        self
    }

    /// Makes the error not retryable, whatever its kind.
    #[must_use]
    pub(crate) fn into_permanent(mut self) -> Self {
        self.0.is_permanent = true;
        self
    }

    #[must_use]
    pub(crate) fn with_kind(mut self, kind: ErrorKind) -> Self {
        self.0.kind = kind;
        self
    }

    /// Attaches the error reply of `cause`, if it has one.
    #[must_use]
    pub(crate) fn with_reply_of(mut self, cause: &Self) -> Self {
        self.0.reply.clone_from(&cause.0.reply);
        self
    }

    #[must_use]
    pub(crate) fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.0.outcome = outcome;
        self
    }

    #[must_use]
    #[inline(never)]
    pub(crate) fn with_key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.0.key = Some(String::from_utf8_lossy(key.as_ref()).into());
        self
    }

    #[must_use]
    #[inline(never)]
    pub(crate) fn with_endpoint(mut self, endpoint: impl Into<Box<str>>) -> Self {
        self.0.endpoint = Some(endpoint.into());
        self
    }

    #[must_use]
    #[inline(never)]
    pub(crate) fn with_operation(mut self, operation: impl Into<Cow<'static, str>>) -> Self {
        self.0.operation = operation.into();
        self
    }

    #[must_use]
    #[inline(never)]
    pub(crate) fn with_message(mut self, message: impl Into<Cow<'static, str>>) -> Self {
        self.0.message = message.into();
        self
    }

    /// Like [`with_message`](Self::with_message), but the source is no longer displayed after the message.
    #[must_use]
    pub(crate) fn with_reason(mut self, reason: impl Into<Cow<'static, str>>) -> Self {
        self.0.hides_source = true;
        self.with_message(reason)
    }

    #[must_use]
    #[inline(never)]
    pub(crate) fn with_source(
        mut self,
        source: impl Into<Box<dyn error::Error + Send + Sync>>,
    ) -> Self {
        self.0.source = Some(source.into().into());
        self
    }

    /// Returns `true` if the ACL denied a command or key.
    pub(crate) fn is_denied(&self) -> bool {
        self.server_error_kind() == Some(ServerErrorKind::NoPermission)
    }

    /// Describes a stored value that is not of the type that the application expects.
    pub(crate) fn undecodable_state(
        source: impl Into<Box<dyn error::Error + Send + Sync>>,
    ) -> Self {
        let reason =
            "cannot decode the stored value; if its type has a new field, add #[serde(default)]";
        Self::new(ErrorKind::MalformedState, "read state", reason).with_source(source.into())
    }

    /// Returns `true` if a handler's message must wait, because it has not caused this error. Otherwise the error
    /// policy applies.
    pub(crate) fn blocks_message(&self) -> bool {
        match self.0.kind {
            // Each further call would take effect again.
            _ if self.0.outcome == Outcome::Applied => false,
            // The reply handler may execute the request of each further call too.
            _ if self.0.is_unanswered && self.0.outcome == Outcome::Unknown => false,
            ErrorKind::Server => !self.is_invalid_command(),
            ErrorKind::Config
            | ErrorKind::NotFound
            | ErrorKind::Connect
            | ErrorKind::Io
            | ErrorKind::Timeout
            | ErrorKind::MalformedState
            | ErrorKind::BufferFull
            | ErrorKind::TopicFull
            | ErrorKind::Incomplete
            | ErrorKind::Stopped
            | ErrorKind::NotDurable
            | ErrorKind::Conflict => true,
            // The data that one message refers to can cause an unexpected reply every time.
            ErrorKind::Protocol => self.0.is_wrong_peer,
            ErrorKind::Argument
            | ErrorKind::Malformed
            | ErrorKind::Cancelled
            | ErrorKind::PayloadMissing
            | ErrorKind::TooLarge
            | ErrorKind::Handler
            | ErrorKind::Rejected
            | ErrorKind::OutOfOrder => false,
        }
    }

    /// Returns `true` if Redis has rejected the size or the arguments of a command. A reply that is missing here
    /// blocks a message, so it cannot lose one.
    fn is_invalid_command(&self) -> bool {
        const PREFIXES: [&str; 6] = [
            "ERR Protocol error",
            "ERR wrong number of arguments",
            "ERR value is not",
            "ERR value is out of range",
            "ERR min or max",
            "ERR Invalid stream ID",
        ];

        let reply = self.server_reply().unwrap_or_default();
        PREFIXES.iter().any(|prefix| reply.starts_with(prefix))
    }

    pub(crate) fn has_advice(&self) -> bool {
        self.0.advice.is_some()
    }

    #[must_use]
    pub(crate) fn with_advice(mut self, advice: String) -> Self {
        self.0.advice = Some(advice.into());
        self
    }

    #[must_use]
    #[inline(never)]
    pub(crate) fn with_details(mut self, details: impl Any + Send + Sync) -> Self {
        self.0.details = Some(Arc::new(details));
        self
    }

    pub(crate) fn details<T: Any>(&self) -> Option<&T> {
        self.0.details.as_ref()?.downcast_ref()
    }

    /// Returns the message without operation, key or endpoint. It is for display only: code decides by
    /// the kind or the [server's reply](Self::server_reply).
    pub(crate) fn message(&self) -> &str {
        &self.0.message
    }

    /// Displays the message and the source.
    pub(crate) fn reason(&self) -> impl fmt::Display {
        fmt::from_fn(|f| {
            f.write_str(&self.0.message)?;
            if let Some(source) = &self.0.source
                && !self.0.hides_source
            {
                write!(f, ": {source}")?;
            }
            Ok(())
        })
    }

    /// Returns whether the [reason](Self::reason) includes an error that displays the same outcome.
    fn source_states_outcome(&self) -> bool {
        let shown = self.0.source.as_ref().filter(|_| !self.0.hides_source);
        let source = shown.and_then(|source| source.downcast_ref::<Self>());
        source.is_some_and(|e| e.outcome() == self.outcome() && e.kind() != ErrorKind::NotDurable)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let e = &*self.0;
        f.write_str(&e.operation)?;
        if let Some(key) = &e.key {
            write!(f, " on {key}")?;
        }
        if let Some(endpoint) = &e.endpoint {
            write!(f, " at {endpoint}")?;
        }

        write!(f, ": {}", self.reason())?;
        match e.outcome {
            // The message already states what was stored.
            _ if e.kind == ErrorKind::NotDurable => {}
            _ if self.source_states_outcome() => {}
            Outcome::NotApplied => {}
            Outcome::Applied => f.write_str(" (it was applied)")?,
            Outcome::Unknown => f.write_str(" (it may have been applied)")?,
        }

        if let Some(advice) = &e.advice {
            write!(f, "; {advice}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{:?}", self.0.kind, self.0.outcome)?;
        if self.is_retryable() {
            f.write_str(", retryable")?;
        }
        write!(f, ": {self}")
    }
}

impl error::Error for Error {
    fn source(&self) -> Option<&(dyn error::Error + 'static)> {
        self.0.source.as_deref().map(|e| e as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_replies_are_classified_and_keep_their_code() {
        use ServerErrorKind::*;

        for (reply, kind, code) in [
            (
                "LOADING Redis is loading the dataset in memory",
                Loading,
                "LOADING",
            ),
            (
                "READONLY You can't write against a read only replica.",
                ReadOnly,
                "READONLY",
            ),
            (
                "MASTERDOWN Link with MASTER is down",
                Transient,
                "MASTERDOWN",
            ),
            (
                "UNBLOCKED force unblock from blocking operation",
                Transient,
                "UNBLOCKED",
            ),
            (
                "MISCONF Redis is configured to save RDB snapshots",
                Transient,
                "MISCONF",
            ),
            ("BUSY Redis is busy running a script", Transient, "BUSY"),
            (
                "BUSYGROUP Consumer Group name already exists",
                Other,
                "BUSYGROUP",
            ),
            ("NOAUTH Authentication required.", Auth, "NOAUTH"),
            (
                "WRONGPASS invalid username-password pair",
                Auth,
                "WRONGPASS",
            ),
            ("ERR invalid password", Auth, "ERR"),
            (
                "ERR AUTH <password> called without any password",
                Auth,
                "ERR",
            ),
            ("NOPERM User x has no permissions", NoPermission, "NOPERM"),
            (
                "OOM command not allowed when used memory > 'maxmemory'.",
                OutOfMemory,
                "OOM",
            ),
            ("WRONGTYPE Operation against a key", WrongType, "WRONGTYPE"),
            ("ERR unknown command 'XREAD'", UnknownCommand, "ERR"),
            ("ERR max number of clients reached", Transient, "ERR"),
            ("NOSCRIPT No matching script.", Transient, "NOSCRIPT"),
            (
                "ERR ACL failure in script: User u has no permissions to run the 'set' command",
                NoPermission,
                "ERR",
            ),
            (
                "ERR The user executing the script can't run this command or subcommand",
                NoPermission,
                "ERR",
            ),
            ("MOVED 866 127.0.0.1:7001", Moved, "MOVED"),
            ("ASK 866 127.0.0.1:7001", Migrating, "ASK"),
            ("TRYAGAIN Multiple keys request", Migrating, "TRYAGAIN"),
            ("ERR syntax error", Other, "ERR"),
            ("something else", Other, "ERR"),
            ("", Other, ""),
        ] {
            let e = Error::server("read", reply.as_bytes());
            assert_eq!(e.server_error_kind(), Some(kind), "{reply}");
            assert_eq!(e.server_code(), Some(code), "{reply}");
        }
    }

    #[test]
    fn redirect_is_parsed_from_the_reply_not_the_message() {
        for (reply, expected) in [
            ("MOVED 3999 127.0.0.1:6381", Some((false, "127.0.0.1"))),
            ("ASK 3999 [::1]:6381", Some((true, "::1"))),
            ("MOVED 3999 :6381", Some((false, ""))),
            ("MOVED 3999", None),
            ("ERR 3999 a:6381", None),
        ] {
            let e = Error::server("read", reply.as_bytes()).with_message("MOVED 1 other:1");
            let expected = expected.map(|(is_ask, host)| Redirect {
                is_ask,
                slot: 3999,
                host,
                port: 6381,
            });
            assert_eq!(e.redirect(), expected, "{reply}");
        }
    }

    #[test]
    fn reason_omits_text_that_does_not_help_an_operator() {
        let server = |reply: &str| Error::server("read", reply.as_bytes());
        let closed = Error::io("read", std::io::ErrorKind::UnexpectedEof.into());
        for (e, reason) in [
            (closed, "the server closed the connection"),
            (
                server("WRONGTYPE no hash script: 82f9, on @user_script:45."),
                "WRONGTYPE no hash",
            ),
            (
                server("ERR ACL failure in script: no set"),
                "ERR ACL failure in script: no set",
            ),
            (
                server("NOPERM no").with_advice("grant it".into()),
                "NOPERM no",
            ),
        ] {
            assert_eq!(e.reason().to_string(), reason);
        }
    }

    #[test]
    fn display_includes_operation_key_endpoint_and_outcome() {
        let timeout = std::io::Error::from(std::io::ErrorKind::WouldBlock);
        let e = Error::io("publish", timeout)
            .with_key(b"re:s:{orders}:0")
            .with_endpoint("127.0.0.1:6379")
            .with_message("no reply within 500 ms")
            .with_outcome(Outcome::Unknown);
        assert_eq!(
            e.to_string(),
            "publish on re:s:{orders}:0 at 127.0.0.1:6379: no reply within 500 ms \
             (it may have been applied)"
        );
        assert_eq!(e.kind(), ErrorKind::Timeout);
        assert!(e.is_retryable());
        assert_eq!(size_of::<Error>(), size_of::<usize>());
    }

    #[test]
    fn display_states_the_outcome_once() {
        use Outcome::{Applied, NotApplied, Unknown};

        let error = |outcome| Error::new(ErrorKind::Timeout, "flush", "late").with_outcome(outcome);
        let caused = |outcome, cause: Error| error(outcome).with_source(cause);
        let cases = [
            caused(Unknown, error(Unknown)),
            caused(Unknown, caused(Unknown, error(Unknown))),
            caused(Unknown, error(NotApplied)),
            caused(Unknown, error(Unknown).with_kind(ErrorKind::NotDurable)),
            caused(Unknown, error(Unknown)).with_reason("hidden cause"),
            caused(Applied, error(Applied)),
        ];

        for e in cases {
            assert_eq!(e.to_string().matches("applied)").count(), 1, "{e}");
        }
    }
}
