//! Names the failed command and its key in an error, and adds advice for the kind of client.

use redis::{Arg, Cmd};

use crate::{
    config::{AclRole, AclRules},
    error::Error,
    wire::resp::{Cursor, Head},
};

/// Adds the command name and key to an error.
#[cold]
pub(super) fn add_context(e: Error, cmd: &Cmd) -> Error {
    let args: Vec<_> = cmd
        .args_iter()
        .map(|a| match a {
            Arg::Simple(bytes) => bytes,
            _ => &b""[..],
        })
        .collect();
    add_name_and_key(e, &args)
}

/// Like [`add_context`], for the `nth` of the encoded `commands`.
#[cold]
pub(crate) fn add_encoded_context(e: Error, commands: &[u8], nth: usize) -> Error {
    let mut cursor = Cursor::new(commands, 0);
    let skipped = (0..nth).try_for_each(|_| cursor.skip());
    let Ok(Head::Array(count)) = skipped.and_then(|()| cursor.aggregate()) else {
        return e;
    };
    let args = (0..count).map_while(|_| Some(cursor.text().ok()??.of(commands)));
    add_name_and_key(e, &args.collect::<Vec<_>>())
}

/// Adds the client's timeout setting to the error of a slow transfer, and its ACL rules to a permission error.
#[cold]
pub(in crate::net) fn add_advice(e: Error, rules: &AclRules, is_in_cluster: bool) -> Error {
    if e.is_slow_transfer()
        && let Some(setting) = rules.client_role().and_then(timeout_setting)
    {
        return e.with_advice(format!("if the link is slow, raise {setting}"));
    }

    rules.advise_once(e, is_in_cluster)
}

/// Returns the setting that limits a whole call of this kind of client, if it has callers.
fn timeout_setting(client: AclRole) -> Option<&'static str> {
    use AclRole::{Admin, Markers, Outbox, Publisher, StateReader};

    match client {
        Admin => Some("the timeout with Admin::with_timeout or --timeout"),
        Publisher | Outbox | Markers | StateReader => Some("publish_timeout"),
        _ => None,
    }
}

fn add_name_and_key(e: Error, args: &[&[u8]]) -> Error {
    let name = String::from_utf8_lossy(args.first().unwrap_or(&&b""[..])).to_uppercase();
    let e = match key_of(&name, args) {
        Some(key) => e.with_key(key),
        None => e,
    };
    e.with_operation(name)
}

/// Returns a command's first key. Covers only the commands this crate uses.
pub(in crate::net) fn key_of<'a>(name: &str, args: &[&'a [u8]]) -> Option<&'a [u8]> {
    let at = match name {
        "ACL" | "AUTH" | "CLIENT" | "CLUSTER" | "COMMAND" | "CONFIG" | "DBSIZE" | "DEBUG"
        | "DISCARD" | "ECHO" | "EXEC" | "FLUSHALL" | "FLUSHDB" | "FUNCTION" | "HELLO" | "INFO"
        | "KEYS" | "LATENCY" | "MODULE" | "MULTI" | "PING" | "REPLICAOF" | "ROLE" | "SCAN"
        | "SCRIPT" | "SELECT" | "SENTINEL" | "TIME" | "UNWATCH" | "WAIT" | "WAITAOF" => {
            return None;
        }
        "MEMORY" | "OBJECT" | "XGROUP" | "XINFO" => 2,
        "EVAL" | "EVALSHA" | "FCALL" if *args.get(2)? == b"0" => return None,
        "EVAL" | "EVALSHA" | "FCALL" | "EVAL_RO" | "FCALL_RO" => 3,
        "XREAD" | "XREADGROUP" => {
            // Skip the names of the group and the member, which could be `streams`.
            let start = if name == "XREAD" { 1 } else { 4 };
            1 + (start..args.len()).find(|&i| args[i].eq_ignore_ascii_case(b"STREAMS"))?
        }
        _ => 1,
    };

    args.get(at).copied()
}
