//! A command with a typed reply, and pipelines of them.

use std::ops::Deref;

use redis::{Cmd, FromRedisValue, ToRedisArgs, Value};

use super::work::Work;
use crate::{
    base::Deadline,
    error::{Error, ErrorKind, Outcome, Result},
    net::{
        Connection,
        scripts::{EvalMode, Script},
    },
};

/// A parsed reply, or the message of a protocol error.
pub(super) type Parsed<T> = Result<T, String>;

/// A command and the parser of its reply.
#[must_use]
pub(crate) struct Request<T> {
    cmd: Cmd,
    /// Runs instead if the server permanently rejects `cmd`.
    fallback: Option<Cmd>,
    parse: Box<dyn Fn(Value) -> Parsed<T>>,
    if_missing: Option<fn() -> T>,
    work: Work,
}

/// Builds a request. Tuples and slices in `args` are flattened, and `None` is omitted.
pub(super) fn request<T: FromRedisValue>(name: &str, args: impl ToRedisArgs) -> Request<T> {
    from_cmd(redis::cmd(name).arg(args).take())
}

fn from_cmd<T: FromRedisValue>(cmd: Cmd) -> Request<T> {
    Request {
        cmd,
        fallback: None,
        parse: Box::new(|reply| redis::from_redis_value(reply).map_err(|e| e.to_string())),
        if_missing: None,
        work: Work::COMMAND,
    }
}

/// Builds an `EVAL`.
pub(crate) fn eval<T: FromRedisValue>(args: impl ToRedisArgs) -> Request<T> {
    Request {
        work: Work::SCRIPT,
        ..request("EVAL", args)
    }
}

/// Builds a call of a script that runs rarely. It sends the source, so it needs no second attempt and can be pipelined.
pub(crate) fn script<T: FromRedisValue>(
    script: &Script,
    key: impl AsRef<[u8]>,
    args: impl ToRedisArgs,
) -> Request<T> {
    eval((script.text, 1, key.as_ref(), args))
}

/// Builds a call of a script whose callers choose the `mode`.
pub(crate) fn script_with_mode<T: FromRedisValue + 'static>(
    script: &Script,
    mode: EvalMode,
    keys: impl ToRedisArgs,
    args: impl ToRedisArgs,
) -> Request<T> {
    from_cmd(script.command(mode, keys, args)).with_work(Work::SCRIPT)
}

impl<T: 'static> Request<T> {
    /// Runs the command in one round trip. See [`Connection::call`] for errors.
    pub(crate) fn run(&self, c: &mut Connection, deadline: impl Into<Deadline>) -> Result<T> {
        let deadline = deadline.into();
        let reply = c.call(&self.cmd, deadline);
        self.finish(c, reply, deadline)
    }

    /// Sends `script` instead, whose reply has the same form. If that is denied, the command takes another round trip.
    pub(super) fn prefer(self, script: Request<Value>) -> Self {
        Self {
            cmd: script.cmd,
            fallback: Some(self.cmd),
            work: script.work,
            ..self
        }
    }

    /// Returns the default value instead of an error if the stream or group does not exist. Call
    /// this after [`map`](Self::map).
    pub(crate) fn allow_missing(mut self) -> Self
    where
        T: Default,
    {
        self.if_missing = Some(T::default);
        self
    }

    /// Converts the reply.
    pub(crate) fn map<U>(self, f: impl Fn(T) -> U + 'static) -> Request<U> {
        self.try_map(move |reply| Ok(f(reply)))
    }

    pub(super) fn try_map<U>(self, f: impl Fn(T) -> Parsed<U> + 'static) -> Request<U> {
        debug_assert!(self.if_missing.is_none());
        Request {
            cmd: self.cmd,
            fallback: self.fallback,
            parse: Box::new(move |reply| f((self.parse)(reply)?)),
            if_missing: None,
            work: self.work,
        }
    }

    /// Replaces the estimate by which pipelines are split.
    pub(crate) fn with_work(self, work: Work) -> Self {
        Self { work, ..self }
    }

    pub(super) fn arg(mut self, arg: impl ToRedisArgs) -> Self {
        self.cmd.arg(arg);
        self
    }

    /// Returns the command without its parser.
    pub(crate) fn into_cmd(self) -> Cmd {
        self.cmd
    }

    #[cfg(all(fuzzing, feature = "fuzz-targets"))]
    pub(crate) fn parse(&self, reply: Value) -> Option<T> {
        (self.parse)(reply).ok()
    }

    /// Runs the fallback if necessary, and parses the reply.
    fn finish(&self, c: &mut Connection, reply: Result<Value>, deadline: Deadline) -> Result<T> {
        let reply = or_fallback(c, reply, self.fallback.as_ref(), deadline);
        match (reply, self.if_missing) {
            (Err(e), Some(default)) if is_group_missing(&e) => Ok(default()),
            (reply, _) => (self.parse)(reply?).map_err(|text| c.protocol_error(&self.cmd, text)),
        }
    }
}

fn or_fallback(
    c: &mut Connection,
    reply: Result<Value>,
    fallback: Option<&Cmd>,
    deadline: Deadline,
) -> Result<Value> {
    match (reply, fallback) {
        (Err(e), Some(fallback)) if e.is_permanent_rejection() => c.call(fallback, deadline),
        (reply, _) => reply,
    }
}

impl<T> Deref for Request<T> {
    type Target = Cmd;

    fn deref(&self) -> &Cmd {
        &self.cmd
    }
}

/// Sends commands in as few round trips as their [`Work`] allows.
fn send_in_parts(
    c: &mut Connection,
    commands: &[(&Cmd, Work)],
    deadline: &dyn Fn() -> Deadline,
) -> Result<Vec<Result<Value>>> {
    let mut replies = Vec::with_capacity(commands.len());
    for part in Work::split(commands, |(_, work)| *work) {
        let cmds: Vec<_> = part.iter().map(|(cmd, _)| (*cmd).clone()).collect();
        match c.pipeline(&cmds, deadline()) {
            Ok(more) => replies.extend(more),
            Err(e) if replies.is_empty() => return Err(e),
            // The earlier parts have run.
            Err(e) => return Err(e.with_outcome(Outcome::Unknown)),
        }
    }
    Ok(replies)
}

/// Runs requests in as few round trips as their [`Work`] allows, and returns the result of each. The outer error is a
/// connection failure. A `Duration` limits each round trip, and a [`Deadline`] all of them.
pub(crate) fn run_each<T: 'static>(
    c: &mut Connection,
    requests: impl IntoIterator<Item = Request<T>>,
    deadline: impl Into<Deadline> + Copy,
) -> Result<Vec<Result<T>>> {
    run_slice(c, &Vec::from_iter(requests), &|| deadline.into())
}

fn run_slice<T: 'static>(
    c: &mut Connection,
    requests: &[Request<T>],
    deadline: &dyn Fn() -> Deadline,
) -> Result<Vec<Result<T>>> {
    let cmds: Vec<_> = requests.iter().map(|r| (&r.cmd, r.work)).collect();
    let replies = requests.iter().zip(send_in_parts(c, &cmds, deadline)?);
    Ok(replies
        .map(|(r, reply)| r.finish(c, reply, deadline()))
        .collect())
}

/// Returns `None` if a command is denied or unsupported, or its reply has another format.
pub(crate) fn if_available<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(e) if e.is_permanent_rejection() => Ok(None),
        Err(e) if e.kind() == ErrorKind::Protocol => Ok(None),
        result => result.map(Some),
    }
}

/// Like [`run_each`], but fails if any request fails.
pub(crate) fn run_all<T: 'static>(
    c: &mut Connection,
    requests: impl IntoIterator<Item = Request<T>>,
    deadline: impl Into<Deadline> + Copy,
) -> Result<Vec<T>> {
    run_each(c, requests, deadline)?.into_iter().collect()
}

/// A tuple of requests whose replies may have different types, or of lists of such requests.
pub(crate) trait RequestTuple {
    type Replies;

    /// Runs the requests in one round trip. Fails if any of them fails. Lists are instead split, and have a result for
    /// each request, as in [`run_each`].
    fn run(self, c: &mut Connection, deadline: impl Into<Deadline> + Copy)
    -> Result<Self::Replies>;
}

macro_rules! impl_pipeline {
    ($($T:ident $i:tt),+) => {
        impl<$($T: 'static),+> RequestTuple for ($(Request<$T>,)+) {
            type Replies = ($($T,)+);

            fn run(self, c: &mut Connection, deadline: impl Into<Deadline> + Copy) -> Result<Self::Replies> {
                let deadline = deadline.into();
                let cmds = [$(self.$i.cmd.clone()),+];
                let mut replies = c.pipeline(&cmds, deadline)?.into_iter();
                Ok(($(self.$i.finish(c, replies.next().unwrap_or(Ok(Value::Nil)), deadline)?,)+))
            }
        }

        impl<$($T: 'static),+> RequestTuple for ($(Vec<Request<$T>>,)+) {
            type Replies = ($(Vec<Result<$T>>,)+);

            fn run(self, c: &mut Connection, deadline: impl Into<Deadline> + Copy) -> Result<Self::Replies> {
                let mut cmds = Vec::new();
                $(cmds.extend(self.$i.iter().map(|r| (&r.cmd, r.work)));)+
                let mut replies = send_in_parts(c, &cmds, &|| deadline.into())?.into_iter();
                Ok(($(self.$i.iter().zip(&mut replies).map(|(r, reply)| r.finish(c, reply, deadline.into())).collect(),)+))
            }
        }
    };
}

impl_pipeline!(A 0, B 1);
impl_pipeline!(A 0, B 1, C 2);
impl_pipeline!(A 0, B 1, C 2, D 3);
impl_pipeline!(A 0, B 1, C 2, D 3, E 4);
impl_pipeline!(A 0, B 1, C 2, D 3, E 4, F 5);

/// Returns `true` if an error reply means that the group or its stream does not exist.
pub(crate) fn is_group_missing(e: &Error) -> bool {
    match e.server_code() {
        Some("ERR") => e.reply_contains("no such key") || e.reply_contains("requires the key"),
        code => matches!(code, Some("NOGROUP" | "UNBLOCKED")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_all_missing_group_errors() {
        for (text, gone) in [
            ("NOGROUP No such key 's' or consumer group 'g'", true),
            ("UNBLOCKED the stream key no longer exists", true),
            ("ERR no such key", true),
            ("WRONGTYPE Operation against a key", false),
            ("ERR syntax error", false),
            ("LOADING", false),
        ] {
            assert_eq!(
                is_group_missing(&Error::server("read", text.as_bytes())),
                gone,
                "{text}"
            );
        }
    }
}
