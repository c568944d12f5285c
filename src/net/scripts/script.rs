//! Hashes a script and invokes it with `EVAL` or `EVALSHA`.

use std::sync::OnceLock;

use redis::{Cmd, FromRedisValue, ToRedisArgs};

use crate::{
    base::Deadline,
    error::{Error, Result},
    net::Connection,
    wire::resp::{self, Cursor, RawReply},
};

/// A Lua script. Redis runs it without interleaving other commands, but does not roll it back on
/// error.
#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) text: &'static str,
    sha1: OnceLock<[u8; 40]>,
}

/// The command used to run a script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EvalMode {
    /// Sends the source, which the server then caches.
    Eval,
    /// Sends the hash. Fails with `NOSCRIPT` and has no effect if the script is not cached.
    EvalSha,
}

/// Runs the script call that `encode` writes, with `EVALSHA` and then with `EVAL` if the script is not
/// cached. Like [`Connection::request`], it does not allocate.
pub(crate) fn eval(
    connection: &mut Connection,
    deadline: impl Into<Deadline>,
    mut encode: impl FnMut(&mut Vec<u8>, EvalMode),
) -> Result<RawReply<'_>> {
    let deadline = deadline.into();
    with_eval_fallback(|mode| {
        connection
            .request(deadline, |out| encode(out, mode))
            .map(drop)
    })?;
    Ok(connection.last_reply())
}

/// Like [`eval`], for a script that is not sent as a single request.
pub(crate) fn with_eval_fallback<T>(mut run: impl FnMut(EvalMode) -> Result<T>) -> Result<T> {
    match run(EvalMode::EvalSha) {
        Err(e) if is_missing_script(&e) => run(EvalMode::Eval),
        done => done,
    }
}

/// Returns whether `EVALSHA` had no effect because the script is not cached.
pub(crate) fn is_missing_script(e: &Error) -> bool {
    e.server_code() == Some("NOSCRIPT")
}

/// An empty `ARGV`.
pub(crate) const NO_ARGS: &[&str] = &[];

/// Removes comment lines, blank lines and indentation, because some scripts are sent with every
/// call. Pads the result with spaces.
pub(crate) const fn strip_comments<const N: usize>(mut source: &[u8]) -> [u8; N] {
    let mut code = [b' '; N];
    let mut len = 0;
    let mut in_comment = false;
    while let [byte, rest @ ..] = source {
        if !in_comment {
            code[len] = *byte;
            len += 1;
        }
        source = rest;
        if *byte == b'\n' {
            source = source.trim_ascii_start();
            in_comment = matches!(source, [b'-', b'-', ..]);
        }
    }

    code
}

impl Script {
    pub(crate) const fn new(code: &'static [u8]) -> Self {
        let Ok(text) = str::from_utf8(code) else {
            unreachable!()
        };
        Self {
            text,
            sha1: OnceLock::new(),
        }
    }

    /// Returns the hash in hexadecimal. Does not allocate.
    pub(super) fn sha1(&self) -> &[u8; 40] {
        self.sha1.get().unwrap_or_else(|| self.compute_sha1())
    }

    #[cold]
    fn compute_sha1(&self) -> &[u8; 40] {
        // Hash outside the initializer, which a concurrent `fork` would leave locked in the child.
        let mut sha1 = [0; 40];
        let _ = hex::encode_to_slice(sha1_smol::Sha1::from(self.text).digest().bytes(), &mut sha1);
        self.sha1.get_or_init(|| sha1)
    }

    /// Runs the script, sending its source if the server has not cached it. Tuples, slices and
    /// options in `keys` and `args` are flattened. Allocates, so avoid it on hot paths.
    pub(crate) fn invoke<T: FromRedisValue>(
        &self,
        connection: &mut Connection,
        keys: impl ToRedisArgs,
        args: impl ToRedisArgs,
        deadline: impl Into<Deadline>,
    ) -> Result<T> {
        let deadline = deadline.into();
        with_eval_fallback(|mode| connection.query(&self.command(mode, &keys, &args), deadline))
    }

    /// Builds the command that [`invoke`](Self::invoke) sends.
    pub(crate) fn command(
        &self,
        mode: EvalMode,
        keys: impl ToRedisArgs,
        args: impl ToRedisArgs,
    ) -> Cmd {
        let (name, script) = self.command_and_script(mode);
        let mut cmd = redis::cmd(name);
        let keys = keys.to_redis_args();
        cmd.arg(script).arg(keys.len()).arg(keys).arg(args);
        cmd
    }

    /// Copies encoded `commands`, and changes the `EVALSHA` of this script that starts `at` that offset to `EVAL`.
    pub(crate) fn copy_with_source(&self, commands: &[u8], at: usize, out: &mut Vec<u8>) {
        let mut call = Cursor::new(commands, at);
        let _ = call.head();
        out.extend_from_slice(&commands[..call.at()]);
        resp::arg(out, b"EVAL");
        resp::arg(out, self.text.as_bytes());

        let _ = (call.skip(), call.skip()); // The name and the hash.
        out.extend_from_slice(&commands[call.at()..]);
    }

    /// Encodes the start of a script call. The caller must append `keys` keys and `args` arguments.
    pub(crate) fn begin(&self, out: &mut Vec<u8>, mode: EvalMode, keys: usize, args: usize) {
        let (name, script) = self.command_and_script(mode);
        resp::command(out, 3 + keys + args);
        resp::arg(out, name.as_bytes());
        resp::arg(out, script);
        resp::arg_number(out, keys as u64);
    }

    fn command_and_script(&self, mode: EvalMode) -> (&'static str, &[u8]) {
        match mode {
            EvalMode::Eval => ("EVAL", self.text.as_bytes()),
            EvalMode::EvalSha => ("EVALSHA", self.sha1()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn noscript_falls_back_to_eval_once() {
        let noscript = || Error::server("call", b"NOSCRIPT No matching script.");
        let mut forms = Vec::new();
        let done = with_eval_fallback(|mode| {
            forms.push(mode);
            match mode {
                EvalMode::EvalSha => Err(noscript()),
                EvalMode::Eval => Ok(7),
            }
        });
        assert_eq!(
            (done.unwrap(), &*forms),
            (7, &[EvalMode::EvalSha, EvalMode::Eval][..])
        );

        for other in ["OOM no memory", "ERR NOSCRIPT"] {
            let mut calls = 0;
            let refused: Result<()> = with_eval_fallback(|_| {
                calls += 1;
                Err(Error::server("call", other.as_bytes()))
            });
            assert_eq!((refused.unwrap_err().kind(), calls), (ErrorKind::Server, 1));
        }

        let always_missing: Result<()> = with_eval_fallback(|_| Err(noscript()));
        assert!(always_missing.unwrap_err().is_retryable());
    }

    #[test]
    fn script_call_header_is_encoded() {
        let script = Script::new(b"return 1");
        for (mode, wire) in [
            (
                EvalMode::EvalSha,
                "*6\r\n$7\r\nEVALSHA\r\n$40\r\ne0e1f9fabfc9d4800c877a703b823ac0578ff8db\r\n$1\r\n2\r\n",
            ),
            (
                EvalMode::Eval,
                "*6\r\n$4\r\nEVAL\r\n$8\r\nreturn 1\r\n$1\r\n2\r\n",
            ),
        ] {
            let mut out = Vec::new();
            script.begin(&mut out, mode, 2, 1);
            assert_eq!(
                out.escape_ascii().to_string(),
                wire.as_bytes().escape_ascii().to_string()
            );
        }
    }
}
