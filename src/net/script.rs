//! Lua scripts and their invocation with `EVAL` or `EVALSHA`.

use std::time::Duration;

use redis::{Arg, Cmd, Value};

use super::{Connection, resp};
use crate::{
    Result,
    error::{Error, ServerClass},
};

/// A Lua script. Redis runs it without interleaving other commands, but does not roll it back on
/// error.
#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) text: &'static str,
    pub(crate) sha1: &'static str,
    /// The ACL rules that the script requires.
    pub(crate) commands: &'static str,
}

/// The command used to run a script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Form {
    /// Sends the source, which the server then caches.
    Whole,
    /// Sends the hash. Fails with `NOSCRIPT` and has no effect if the script is not cached.
    Known,
}

/// Runs a script with `EVALSHA`, falling back to `EVAL` on `NOSCRIPT`.
pub(crate) fn by_hash_first<T>(mut run: impl FnMut(Form) -> Result<T>) -> Result<T> {
    match run(Form::Known) {
        Err(e) if e.server_code() == Some("NOSCRIPT") => run(Form::Whole),
        done => done,
    }
}

/// Pipelines small bookkeeping writes that must succeed even at `maxmemory`, because a full server needs its
/// consumers. A command rejected with `OOM` is repeated inside an `allow-oom` script. All keys must be in the
/// hash slot of `key`.
pub(crate) fn write_despite_oom(
    connection: &mut Connection,
    key: &[u8],
    commands: &[Cmd],
    timeout: Duration,
) -> Result<Vec<Value>> {
    const SCRIPT: &str = "#!lua flags=allow-oom\nreturn redis.pcall(unpack(ARGV))";
    let replies = connection.pipeline(commands, timeout)?;
    let retry = |(command, reply): (&Cmd, Result<Value>)| match reply {
        Err(oom) if oom.server_class() == Some(ServerClass::OutOfMemory) => {
            let mut eval = redis::cmd("EVAL");
            eval.arg(SCRIPT).arg(1).arg(key);
            for arg in command.args_iter() {
                if let Arg::Simple(arg) = arg {
                    eval.arg(arg);
                }
            }
            match connection.call(&eval, timeout) {
                Err(e) if e.server_class() == Some(ServerClass::NoPermission) => Err(oom),
                reply => reply,
            }
        }
        reply => reply,
    };
    commands.iter().zip(replies).map(retry).collect()
}

impl Script {
    /// Encodes the start of a script call. The caller must append `keys` keys and `args` arguments.
    pub(crate) fn begin(&self, out: &mut Vec<u8>, form: Form, keys: usize, args: usize) {
        let (name, script) = self.named(form);
        resp::command(out, 3 + keys + args);
        resp::arg(out, name.as_bytes());
        resp::arg(out, script.as_bytes());
        resp::arg_number(out, keys as u64);
    }

    /// Builds a single-key script call. Allocates, so avoid it on hot paths.
    pub(crate) fn on_key(&self, form: Form, key: &[u8], args: &[&[u8]]) -> Cmd {
        let (name, script) = self.named(form);
        let mut cmd = redis::cmd(name);
        cmd.arg(script).arg(1).arg(key).arg(args);
        cmd
    }

    pub(crate) fn named(&self, form: Form) -> (&'static str, &'static str) {
        match form {
            Form::Whole => ("EVAL", self.text),
            Form::Known => ("EVALSHA", self.sha1),
        }
    }

    /// Adds the required ACL rules to a permission error. `keys` are the prefixes of the script's
    /// non-stream keys.
    #[cold]
    pub(crate) fn saying_what_to_grant(&self, e: Error, keys: &[&str]) -> Error {
        if e.server_class() != Some(ServerClass::NoPermission) {
            return e;
        }
        let keys: Vec<_> = keys.iter().map(|prefix| format!("~{prefix}*")).collect();
        let what = format!(
            "{}; the script needs ACL SETUSER <user> {} {}",
            e.message(),
            self.commands,
            keys.join(" ")
        );
        e.saying(what)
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
        let done = by_hash_first(|form| {
            forms.push(form);
            match form {
                Form::Known => Err(noscript()),
                Form::Whole => Ok(7),
            }
        });
        assert_eq!(
            (done.unwrap(), &*forms),
            (7, &[Form::Known, Form::Whole][..])
        );
        for other in ["OOM no memory", "ERR NOSCRIPT"] {
            let mut calls = 0;
            let refused: Result<()> = by_hash_first(|_| {
                calls += 1;
                Err(Error::server("call", other.as_bytes()))
            });
            assert_eq!((refused.unwrap_err().kind(), calls), (ErrorKind::Server, 1));
        }
        let stubborn: Result<()> = by_hash_first(|_| Err(noscript()));
        assert!(stubborn.unwrap_err().is_retryable());
    }

    #[test]
    fn script_call_header_is_encoded() {
        let script = Script {
            text: "return 1",
            sha1: "e0e1f9",
            commands: "+eval",
        };
        for (form, wire) in [
            (
                Form::Known,
                "*6\r\n$7\r\nEVALSHA\r\n$6\r\ne0e1f9\r\n$1\r\n2\r\n",
            ),
            (
                Form::Whole,
                "*6\r\n$4\r\nEVAL\r\n$8\r\nreturn 1\r\n$1\r\n2\r\n",
            ),
        ] {
            let mut out = Vec::new();
            script.begin(&mut out, form, 2, 1);
            assert_eq!(
                out.escape_ascii().to_string(),
                wire.as_bytes().escape_ascii().to_string()
            );
        }
    }
}
