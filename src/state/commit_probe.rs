//! Checks whether a server accepts the commands of a commit, without writing.

use super::{
    command::{Command, Reply},
    condition::Condition,
    exec_reply::{in_step, protocol_error},
    transaction::{begin, discard},
};
use crate::{
    base::Deadline,
    error::{Error, Result},
    net::{Connection, scripts::Script},
    topic::delay::UPDATE_DELAYS,
};

/// Executes a transaction that changes nothing. Then queues the commands of a commit for `key`, and discards them.
///
/// The two scripts are arguments because they belong to `consumer`, a higher layer. Close the connection after an error.
pub(crate) fn probe_commit(
    c: &mut Connection,
    key: &str,
    detect_errors: &Script,
    add_dead_letters: &Script,
    deadline: Deadline,
) -> Result<()> {
    let eval = |source: &str| Command::new("EVAL").arg(source).arg(1).key(key);
    let write = |name| Command::new(name).key(key);
    let watched = [Condition::key_exists(key)];

    // This also shows that a proxy does not run queued commands immediately.
    begin(c, &watched, &[], deadline)?.holds?;
    queue(c, &eval("return 1"), deadline)?;
    let executed = Command::new("EXEC").call(c, deadline)?;
    if let [Reply::Failed(reply)] = executed.items() {
        return Err(Error::server("EVAL", reply.as_bytes()));
    }

    begin(c, &watched, &[], deadline)?.holds?;
    for command in [
        eval(detect_errors.text),
        write("MSET").arg("x"),
        write("SET").arg("x"),
        write("PEXPIRE").arg(1),
        write("XADD").arg("*").arg("x").arg("x"),
        eval(UPDATE_DELAYS.text),
        eval(add_dead_letters.text),
        write("HSET").arg("x").arg("x"),
        write("DEL"),
    ] {
        queue(c, &command, deadline)?;
    }
    discard(c, true, deadline)
}

fn queue(c: &mut Connection, command: &Command, deadline: Deadline) -> Result<()> {
    let reply = command.call(c, deadline);
    match reply.map_err(|e| in_step("inside MULTI", e))?.text() {
        Some(b"QUEUED") => Ok(()),
        _ => Err(protocol_error(
            "a command in the transaction was not queued",
        )),
    }
}
