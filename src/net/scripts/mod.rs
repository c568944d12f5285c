//! Declares and runs Lua scripts.
//!
//! - `script.rs`: hashing, and invocation with `EVAL` or `EVALSHA`.
//! - `prelude/*.lua`: general helpers. Redis evaluates them on every call, so each script includes
//!   only those it uses.
//!
//! A script lives in the lowest module that owns its keys, which declares it with `scripts!`. Its `KEYS`, `ARGV` and
//! reply are documented at the top of its file.
//!
//! Redis does not roll back. Before its first write, a script therefore calls `check_permission` for each later command,
//! unless a retry completes the work. `bash .ci/extended permissions` tests that.

mod script;

use std::time::Duration;

use redis::{Arg, Cmd, Value};

pub(crate) use self::script::{
    EvalMode, NO_ARGS, Script, eval, is_missing_script, strip_comments, with_eval_fallback,
};
use crate::{
    base::Deadline,
    error::{Outcome, Result, ServerErrorKind},
    net::Connection,
    wire::resp,
};

/// Declares a module's scripts as `NAME = file, optional shebang flags, [preludes];`, and a test that checks them.
/// A bare name is one of this module's general preludes. A string is a path relative to the calling file.
///
/// Every script gets a shebang. Without `allow-oom`, it makes Redis reject the script up front at
/// `maxmemory` instead of running part of it.
macro_rules! scripts {
    (@source $general:ident) => {
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/src/net/scripts/prelude/", stringify!($general), ".lua"))
    };
    (@source $path:literal) => {
        include_str!(concat!($path, ".lua"))
    };
    ($($name:ident = $file:literal, $($flags:literal,)? [$($prelude:tt),*];)*) => {
        $(pub(crate) static $name: $crate::net::scripts::Script = {
            const SOURCE: &str = concat!(
                "#!lua", $(" flags=", $flags,)? "\n",
                $($crate::net::scripts::scripts!(@source $prelude),)*
                $crate::net::scripts::scripts!(@source $file),
            );
            const CODE: &[u8; SOURCE.len()] = &$crate::net::scripts::strip_comments(SOURCE.as_bytes());
            $crate::net::scripts::Script::new(CODE.trim_ascii_end())
        };)*

        #[cfg(all(test, not(loom)))]
        #[test]
        fn scripts_compile_and_define_the_functions_they_call() {
            let all = [$(($file, &$name)),*];
            $crate::net::scripts::checks::assert_compiles_with_the_server_hash(&all);
            $crate::net::scripts::checks::assert_called_functions_are_defined(&all);
        }
    };
}
pub(crate) use scripts;

scripts! {
    RUN_DESPITE_OOM = "run_despite_oom", "allow-oom", [];
}

/// Caches scripts on the connection's server, so that their first calls take one round trip. Ignores rejections,
/// because those calls fall back to `EVAL`.
pub(crate) fn preload(
    connection: &mut Connection,
    scripts: &[&Script],
    deadline: Deadline,
) -> Result<()> {
    let encode = |out: &mut Vec<u8>| {
        for script in scripts {
            resp::encode_command(out, &[b"SCRIPT", b"LOAD", script.text.as_bytes()]);
        }
        scripts.len()
    };
    let loaded = connection.exchange(deadline, encode, |_, _| Ok(()));
    loaded.map_err(|e| e.with_outcome(Outcome::NotApplied))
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
    let replies = connection.pipeline(commands, timeout)?;
    let retry = |(command, reply)| retry_if_oom(connection, key, command, reply, timeout);
    commands.iter().zip(replies).map(retry).collect()
}

/// Like [`write_despite_oom`], for commands that each have their own key and result. The outer error is a connection
/// failure.
pub(crate) fn write_each_despite_oom<K: AsRef<[u8]>>(
    connection: &mut Connection,
    writes: impl IntoIterator<Item = (K, Cmd)>,
    timeout: Duration,
) -> Result<Vec<Result<Value>>> {
    let (keys, commands): (Vec<_>, Vec<_>) = writes.into_iter().unzip();
    let replies = connection.pipeline(&commands, timeout)?;
    let retry = |((key, command), reply): ((&K, _), _)| {
        retry_if_oom(connection, key.as_ref(), command, reply, timeout)
    };
    Ok(keys.iter().zip(&commands).zip(replies).map(retry).collect())
}

fn retry_if_oom(
    connection: &mut Connection,
    key: &[u8],
    command: &Cmd,
    reply: Result<Value>,
    timeout: Duration,
) -> Result<Value> {
    let oom = match reply {
        Err(e) if e.server_error_kind() == Some(ServerErrorKind::OutOfMemory) => e,
        reply => return reply,
    };

    let mut eval = RUN_DESPITE_OOM.command(EvalMode::Eval, key, NO_ARGS);
    for arg in command.args_iter() {
        if let Arg::Simple(arg) = arg {
            eval.arg(arg);
        }
    }
    match connection.call(&eval, timeout) {
        Err(e) if e.is_denied() => Err(oom),
        reply => reply,
    }
}

#[cfg(all(test, not(loom)))]
#[allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]
pub(crate) mod checks {
    use super::Script;
    use crate::testing::PrivateServer;

    pub(crate) fn assert_compiles_with_the_server_hash(scripts: &[(&str, &Script)]) {
        let server = PrivateServer::start().unwrap();
        for (file, script) in scripts {
            let loaded = server
                .command(&["SCRIPT", "LOAD", script.text])
                .expect(file);
            assert_eq!(loaded.text().as_bytes(), script.sha1(), "{file}");
            assert!(!script.text.contains("--"), "{file} has a trailing comment");
        }
    }

    /// Lua resolves names at run time, so loading a script does not detect a missing prelude.
    pub(crate) fn assert_called_functions_are_defined(scripts: &[(&str, &Script)]) {
        let built_in =
            "error function ipairs next pairs pcall select tonumber tostring type unpack";
        let callbacks = ["f", "on_added"];
        let is_name = |c: char| c.is_alphanumeric() || c == '_' || c == '.';
        for (file, script) in scripts {
            let code: String = script.text.split('\'').step_by(2).collect();
            for (at, _) in code.match_indices('(') {
                let name = code[..at].rsplit(|c| !is_name(c)).next().unwrap();
                let is_defined = name.is_empty()
                    || name.contains('.')
                    || built_in.split(' ').chain(callbacks).any(|f| f == name)
                    || code[..=at].contains(&format!("local function {name}("));
                assert!(is_defined, "{file} calls {name}");
            }
        }
    }
}
