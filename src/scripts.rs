//! Lua scripts and their invocation with `EVAL` or `EVALSHA`.

use std::time::Duration;

use redis::{Arg, Cmd, Value};

use crate::{
    error::{Error, Result, ServerErrorKind},
    net::Connection,
    resp,
};

/// A Lua script. Redis runs it without interleaving other commands, but does not roll it back on
/// error.
#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) text: &'static str,
    pub(crate) sha1: &'static str,
    /// The ACL rules that the script requires.
    pub(crate) acl_rules: &'static str,
}

/// The command used to run a script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EvalMode {
    /// Sends the source, which the server then caches.
    Eval,
    /// Sends the hash. Fails with `NOSCRIPT` and has no effect if the script is not cached.
    EvalSha,
}

/// Runs a script with `EVALSHA`, falling back to `EVAL` on `NOSCRIPT`.
pub(crate) fn with_eval_fallback<T>(mut run: impl FnMut(EvalMode) -> Result<T>) -> Result<T> {
    match run(EvalMode::EvalSha) {
        Err(e) if e.server_code() == Some("NOSCRIPT") => run(EvalMode::Eval),
        done => done,
    }
}

/// Pipelines small bookkeeping writes that must succeed even at `maxmemory`, because a full server needs its
/// consumers. A command rejected with `OOM` is repeated inside an `allow-oom` script. All keys must be in the
/// hash slot of `key`.
pub(crate) fn write_despite_oom(
    connection: &mut Connection,
    key: &[u8],
    acl_rules: &[Cmd],
    timeout: Duration,
) -> Result<Vec<Value>> {
    const SCRIPT: &str = "#!lua flags=allow-oom\nreturn redis.pcall(unpack(ARGV))";
    let replies = connection.pipeline(acl_rules, timeout)?;
    let retry = |(command, reply): (&Cmd, Result<Value>)| match reply {
        Err(oom) if oom.server_error_kind() == Some(ServerErrorKind::OutOfMemory) => {
            let mut eval = redis::cmd("EVAL");
            eval.arg(SCRIPT).arg(1).arg(key);
            for arg in command.args_iter() {
                if let Arg::Simple(arg) = arg {
                    eval.arg(arg);
                }
            }
            match connection.call(&eval, timeout) {
                Err(e) if e.server_error_kind() == Some(ServerErrorKind::NoPermission) => Err(oom),
                reply => reply,
            }
        }
        reply => reply,
    };
    acl_rules.iter().zip(replies).map(retry).collect()
}

impl Script {
    /// Encodes the start of a script call. The caller must append `keys` keys and `args` arguments.
    pub(crate) fn begin(&self, out: &mut Vec<u8>, mode: EvalMode, keys: usize, args: usize) {
        let (name, script) = self.command_and_script(mode);
        resp::command(out, 3 + keys + args);
        resp::arg(out, name.as_bytes());
        resp::arg(out, script.as_bytes());
        resp::arg_number(out, keys as u64);
    }

    /// Builds a single-key script call. Allocates, so avoid it on hot paths.
    pub(crate) fn on_key(&self, mode: EvalMode, key: &[u8], args: &[&[u8]]) -> Cmd {
        let (name, script) = self.command_and_script(mode);
        let mut cmd = redis::cmd(name);
        cmd.arg(script).arg(1).arg(key).arg(args);
        cmd
    }

    pub(crate) fn command_and_script(&self, mode: EvalMode) -> (&'static str, &'static str) {
        match mode {
            EvalMode::Eval => ("EVAL", self.text),
            EvalMode::EvalSha => ("EVALSHA", self.sha1),
        }
    }

    /// Adds the required ACL rules to a permission error. `keys` are the prefixes of the script's
    /// non-stream keys.
    #[cold]
    pub(crate) fn with_acl_hint(&self, e: Error, keys: &[&str]) -> Error {
        if e.server_error_kind() != Some(ServerErrorKind::NoPermission) {
            return e;
        }
        let keys: Vec<_> = keys.iter().map(|prefix| format!("~{prefix}*")).collect();
        let description = format!(
            "{}; the script needs ACL SETUSER <user> {} {}",
            e.message(),
            self.acl_rules,
            keys.join(" ")
        );
        e.with_message(description)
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
        let script = Script {
            text: "return 1",
            sha1: "e0e1f9",
            acl_rules: "+eval",
        };
        for (mode, wire) in [
            (
                EvalMode::EvalSha,
                "*6\r\n$7\r\nEVALSHA\r\n$6\r\ne0e1f9\r\n$1\r\n2\r\n",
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
