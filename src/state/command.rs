//! User-supplied Redis commands and their replies.

use std::{borrow::Cow, fmt, ops::Range};

use redis::Value;

use crate::{
    base::Deadline,
    error::{Error, ErrorKind},
    message::Text,
    net::Connection,
    wire::{MAX_ID_BYTES, StreamId, resp},
};

const READ_COMMANDS: &str = "EXISTS TYPE EXPIRETIME PEXPIRETIME GET MGET GETRANGE STRLEN GETBIT BITCOUNT \
    HGET HMGET HGETALL HEXISTS HKEYS HVALS HLEN HSTRLEN HSCAN LINDEX LLEN LPOS LRANGE \
    SCARD SISMEMBER SMISMEMBER SMEMBERS SSCAN ZCARD ZCOUNT ZRANGE ZRANK ZREVRANK ZSCORE ZMSCORE ZSCAN \
    XLEN XRANGE XREVRANGE GEOPOS GEODIST JSON.GET EVAL_RO FCALL_RO";

/// A Redis command to run in an outbox transaction.
///
/// Add keys with [`key`](Self::key). In a transaction they must hash to the topic's slot, which is
/// checked before sending. Arguments are binary-safe and cannot inject commands.
///
/// ```
/// use streamlane::state::Command;
///
/// let save = Command::new("HSET").key("re:{orders}:state:17").arg("version").arg(8);
/// assert_eq!(format!("{save:?}"), "HSET re:{orders}:state:17 (+ 2 arguments)");
/// ```
#[derive(Clone)]
#[must_use = "a command does nothing until it is called or its transaction is committed"]
pub struct Command {
    /// The RESP-encoded arguments, without the array header.
    packed: Vec<u8>,
    args: Vec<ArgRange>,
}

/// The location of one argument in `packed`.
#[derive(Clone, Debug)]
struct ArgRange {
    at: Range<usize>,
    is_key: bool,
}

impl Command {
    /// Creates a command with the given name, such as `HSET`.
    pub fn new(name: impl AsRef<[u8]>) -> Self {
        let command = Self {
            packed: Vec::with_capacity(128),
            args: Vec::new(),
        };
        command.push_arg(name.as_ref(), false)
    }

    /// Adds a key. A command may have several.
    pub fn key(self, key: impl AsRef<[u8]>) -> Self {
        self.push_arg(key.as_ref(), true)
    }

    /// Adds an argument: a string, bytes, a number or a stream ID.
    pub fn arg(self, arg: impl ToArg) -> Self {
        arg.with_bytes(|bytes| self.push_arg(bytes, false))
    }

    fn push_arg(mut self, bytes: &[u8], is_key: bool) -> Self {
        self.append(bytes, is_key);
        self
    }

    /// Like [`Self::arg`], in place.
    pub(crate) fn push(&mut self, arg: &[u8]) {
        self.append(arg, false);
    }

    fn append(&mut self, bytes: &[u8], is_key: bool) {
        resp::arg(&mut self.packed, bytes);
        let end = self.packed.len() - b"\r\n".len();
        self.args.push(ArgRange {
            at: end - bytes.len()..end,
            is_key,
        });
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        resp::command(out, self.args.len());
        out.extend_from_slice(&self.packed);
    }

    /// Returns the command name in upper case.
    pub(crate) fn name(&self) -> Cow<'_, str> {
        let mut name = String::from_utf8_lossy(self.args().next().unwrap_or_default());
        if name.bytes().any(|byte| byte.is_ascii_lowercase()) {
            name.to_mut().make_ascii_uppercase();
        }
        name
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let keys = self.args.iter().filter(|arg| arg.is_key);
        keys.map(|arg| &self.packed[arg.at.clone()])
    }

    /// Returns the arguments after the name that were not added as keys.
    pub(super) fn other_args(&self) -> impl Iterator<Item = &[u8]> {
        let args = self.args.iter().skip(1).filter(|arg| !arg.is_key);
        args.map(|arg| &self.packed[arg.at.clone()])
    }

    pub(crate) fn args(&self) -> impl Iterator<Item = &[u8]> {
        self.args.iter().map(|arg| &self.packed[arg.at.clone()])
    }

    /// Rejects commands that end the transaction, change connection state, or block.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let name = self.name();
        let reason = match &*name {
            "MULTI" | "EXEC" | "DISCARD" | "WATCH" | "UNWATCH" => {
                "the outbox issues transaction commands itself"
            }
            name if let Some(reason) = forbidden_reason(name) => reason,
            "BLPOP" | "BRPOP" | "BRPOPLPUSH" | "BLMOVE" | "BLMPOP" | "BZPOPMIN" | "BZPOPMAX"
            | "BZMPOP" | "WAIT" | "WAITAOF" => "blocking commands are not allowed",
            "XREAD" | "XREADGROUP" if self.has_arg(b"BLOCK") => "blocking commands are not allowed",
            _ if self.keys().any(<[u8]>::is_empty) => "one of its keys is empty",
            _ => return Ok(()),
        };

        let description = format!("command {name:?} cannot be part of a transaction: {reason}");
        Err(Error::new(ErrorKind::Argument, "outbox", description))
    }

    /// Rejects commands that may write, or whose reply can change while their keys do not.
    pub(super) fn check_read_only(&self) -> Result<(), Error> {
        let name = self.name();
        if READ_COMMANDS.split(' ').any(|read| read == name) {
            return Ok(());
        }
        let description =
            format!("command {name:?} is not a repeatable read; use one of: {READ_COMMANDS}");
        Err(Error::new(ErrorKind::Argument, "outbox", description))
    }

    pub(super) fn check_watchable(&self) -> Result<(), Error> {
        if self.keys().next().is_some() {
            return Ok(());
        }
        let description =
            format!("condition {self:?} has no key to watch; add one with Command::key");
        Err(Error::new(ErrorKind::Argument, "outbox", description))
    }

    /// Runs the command in its own round trip.
    pub(crate) fn call(&self, c: &mut Connection, deadline: Deadline) -> Result<Reply, Error> {
        Reply::parse(c.request(deadline, |out| self.encode(out))?.bytes())
    }

    /// Rejects commands that would make the connection unusable afterwards.
    #[cfg_attr(not(feature = "admin"), allow(dead_code))]
    pub(crate) fn check_standalone(&self) -> Result<(), Error> {
        let name = self.name();
        let subcommand = self.args().nth(1).unwrap_or_default();
        let is_list_or_kill =
            subcommand.eq_ignore_ascii_case(b"LIST") || subcommand.eq_ignore_ascii_case(b"KILL");
        if name == "CLIENT" && is_list_or_kill {
            return Ok(());
        }

        let Some(reason) = forbidden_reason(&name) else {
            return Ok(());
        };
        let description = format!("command {name:?} cannot be called: {reason}");
        Err(Error::new(ErrorKind::Argument, "call", description))
    }

    fn has_arg(&self, name: &[u8]) -> bool {
        self.args().any(|arg| arg.eq_ignore_ascii_case(name))
    }
}

/// Returns the reason a command is never allowed, if any.
fn forbidden_reason(name: &str) -> Option<&'static str> {
    match name {
        "" => Some("the command name is empty"),
        "SUBSCRIBE" | "PSUBSCRIBE" | "SSUBSCRIBE" | "UNSUBSCRIBE" | "PUNSUBSCRIBE"
        | "SUNSUBSCRIBE" | "MONITOR" | "SYNC" | "PSYNC" => {
            Some("it switches the connection to streaming replies")
        }
        "AUTH" | "HELLO" | "SELECT" | "CLIENT" | "RESET" | "QUIT" | "ASKING" | "READONLY"
        | "READWRITE" | "REPLCONF" | "SHUTDOWN" => Some("it changes or ends the connection"),
        _ => None,
    }
}

/// Shows the name and keys. Other arguments are hidden because they may be secret.
impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())?;
        for key in self.keys() {
            write!(f, " {}", key.escape_ascii())?;
        }
        match self.other_args().count() {
            0 => Ok(()),
            n => write!(f, " (+ {n} arguments)"),
        }
    }
}

/// A value usable as a [`Command`] argument: a string, bytes, a number or a stream ID, owned or
/// borrowed.
pub trait ToArg {
    /// Calls `to` with the encoded value and returns its result.
    fn with_bytes<R>(&self, to: impl FnOnce(&[u8]) -> R) -> R;
}

macro_rules! arguments {
    ($($t:ty, |$v:ident| $bytes:expr;)*) => {$(
        impl ToArg for $t {
            fn with_bytes<R>(&self, to: impl FnOnce(&[u8]) -> R) -> R {
                let $v = self;
                to($bytes)
            }
        }
    )*};
}

arguments! {
    str, |v| v.as_bytes();
    String, |v| v.as_bytes();
    [u8], |v| v;
    Vec<u8>, |v| v;
    Box<[u8]>, |v| v;
    u32, |v| v.to_string().as_bytes();
    u64, |v| v.to_string().as_bytes();
    usize, |v| v.to_string().as_bytes();
    i32, |v| v.to_string().as_bytes();
    i64, |v| v.to_string().as_bytes();
    f32, |v| v.to_string().as_bytes();
    f64, |v| v.to_string().as_bytes();
    Text<'_>, |v| v.as_bytes();
    StreamId, |v| v.encode(&mut [0; MAX_ID_BYTES]);
}

impl<const N: usize> ToArg for [u8; N] {
    fn with_bytes<R>(&self, to: impl FnOnce(&[u8]) -> R) -> R {
        to(self)
    }
}

impl<T: ToArg + ?Sized> ToArg for &T {
    fn with_bytes<R>(&self, to: impl FnOnce(&[u8]) -> R) -> R {
        (*self).with_bytes(to)
    }
}

/// The server's reply to a [`Command`].
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub enum Reply {
    /// A nil reply, as for a missing key, field or member.
    Nil,
    /// An integer, or a boolean as 1 or 0.
    Int(i64),
    /// A bulk string, a status such as `OK`, or a floating-point number.
    Text(Vec<u8>),
    /// An array. Maps, as from `HGETALL`, are flattened to alternating names and values.
    Array(Vec<Reply>),
    /// An error nested in an array. A top-level error reply is returned as an [`Error`].
    Failed(String),
}

impl Reply {
    /// Returns the bytes of a string reply, or `None` for other types.
    pub fn text(&self) -> Option<&[u8]> {
        match self {
            Self::Text(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Returns the value of an integer or of a string containing one, otherwise `None`.
    pub fn int(&self) -> Option<i64> {
        match self {
            Self::Int(n) => Some(*n),
            Self::Text(bytes) => str::from_utf8(bytes).ok()?.parse().ok(),
            _ => None,
        }
    }

    /// Returns the elements of an array, or an empty slice for other types.
    pub fn items(&self) -> &[Reply] {
        match self {
            Self::Array(items) => items,
            _ => &[],
        }
    }

    /// Parses one complete reply.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, Error> {
        let value = redis::parse_redis_value(bytes);
        value
            .map(Self::from_value)
            .map_err(|e| resp::invalid_reply(&e.to_string()))
    }

    pub(crate) fn from_value(value: Value) -> Self {
        match value {
            Value::Int(n) => Self::Int(n),
            Value::Okay => Self::Text(b"OK".to_vec()),
            Value::BulkString(bytes) => Self::Text(bytes),
            Value::SimpleString(text) => Self::Text(text.into_bytes()),
            Value::Array(values) => Self::Array(values.into_iter().map(Self::from_value).collect()),
            Value::ServerError(e) => Self::Failed(error_line(&e)),
            // Nil. The other variants are RESP3 types, which the connection has already rejected.
            _ => Self::Nil,
        }
    }
}

/// Reconstructs the server's error line.
fn error_line(e: &redis::ServerError) -> String {
    match e.details() {
        Some(details) => format!("{} {details}", e.code()),
        None => e.code().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_encoded_as_resp_array() {
        let id: StreamId = "5-1".parse().unwrap();
        let c = Command::new("XADD")
            .key("{t}:k")
            .arg(id)
            .arg(b"n")
            .arg(-7)
            .arg(String::from("a b\r\nc"));

        let mut out = Vec::new();
        c.encode(&mut out);
        let wire: &[u8] =
            b"*6\r\n$4\r\nXADD\r\n$5\r\n{t}:k\r\n$3\r\n5-1\r\n$1\r\nn\r\n$2\r\n-7\r\n\
            $6\r\na b\r\nc\r\n";
        assert_eq!(
            out.escape_ascii().to_string(),
            wire.escape_ascii().to_string()
        );
        assert_eq!(c.keys().collect::<Vec<_>>(), [b"{t}:k"]);
    }

    #[test]
    fn debug_hides_argument_values() {
        let c = Command::new("set").key("k\n").arg("secret").arg(1);
        assert_eq!(format!("{c:?}"), "SET k\\n (+ 2 arguments)");
    }

    #[test]
    fn commands_unsafe_in_transactions_are_rejected() {
        for name in [
            "MULTI",
            "exec",
            "Discard",
            "WATCH",
            "unwatch",
            "SUBSCRIBE",
            "monitor",
            "SELECT",
            "QUIT",
            "reset",
            "client",
            "hello",
            "auth",
            "blpop",
            "bzmpop",
            "wait",
            "",
        ] {
            let e = Command::new(name).arg("x").check().unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Argument);
            assert!(e.to_string().contains(&name.to_uppercase()), "{e}");
        }

        let read = Command::new("XREAD")
            .arg("block")
            .arg(5)
            .arg("STREAMS")
            .key("s")
            .arg("$");
        assert!(read.check().is_err());
        assert!(Command::new("SET").key("").arg("v").check().is_err());

        for fine in [
            Command::new("SET").key("k").arg(""),
            Command::new("XREAD").arg("STREAMS").key("s").arg("0"),
            Command::new("PUBLISH").arg("channel").arg("text"),
        ] {
            fine.check().unwrap();
        }
    }

    #[test]
    fn all_reply_types_are_converted() {
        let of = |wire: &[u8]| Reply::from_value(redis::parse_redis_value(wire).unwrap());
        let text = |t: &str| Reply::Text(t.into());
        for (wire, want) in [
            (&b"$-1\r\n"[..], Reply::Nil),
            (b":-3\r\n", Reply::Int(-3)),
            (b"+OK\r\n", text("OK")),
            (b"+fine\r\n", text("fine")),
            (b"$2\r\nab\r\n", text("ab")),
            (
                b"*2\r\n+k\r\n*1\r\n:1\r\n",
                Reply::Array(vec![text("k"), Reply::Array(vec![Reply::Int(1)])]),
            ),
            (
                b"*1\r\n-WRONGTYPE Operation\r\n",
                Reply::Array(vec![Reply::Failed("WRONGTYPE Operation".into())]),
            ),
            (
                b"*1\r\n-ERR no\r\n",
                Reply::Array(vec![Reply::Failed("ERR no".into())]),
            ),
        ] {
            assert_eq!(of(wire), want, "{}", wire.escape_ascii());
        }

        assert_eq!(of(b"$2\r\n17\r\n").int(), Some(17));
        assert_eq!(of(b"+x\r\n").int(), None);
        assert_eq!(
            (of(b":1\r\n").text(), of(b":1\r\n").items().len()),
            (None, 0)
        );
    }
}
