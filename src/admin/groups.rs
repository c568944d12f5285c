//! `XINFO` queries for consumer groups.

use crate::{
    Result,
    net::{Connection, Deadline},
    queue::{GroupInfo, MemberInfo, groups_in, is_gone, members_in},
};

/// Members of larger groups are not listed, because `XINFO CONSUMERS` would block the server.
pub(super) const MOST_MEMBERS: u64 = 10_000;

/// Returns the groups of each stream in one round trip. A missing stream has no groups.
pub(super) fn groups_of(
    c: &mut Connection,
    streams: &[String],
    by: Deadline,
) -> Result<Vec<Vec<GroupInfo>>> {
    let ask = |key: &String| {
        let mut cmd = redis::cmd("XINFO");
        cmd.arg("GROUPS").arg(key);
        cmd
    };
    let cmds: Vec<_> = streams.iter().map(ask).collect();
    let answers = c.pipeline(&cmds, by.left())?.into_iter();
    answers
        .map(|answer| match answer {
            Ok(answer) => groups_in(answer),
            Err(e) if is_gone(&e) => Ok(Vec::new()),
            Err(e) => Err(e),
        })
        .collect()
}

/// Lists the members of a group; empty if it does not exist. The caller must check
/// [`MOST_MEMBERS`].
pub(super) fn members_of(
    c: &mut Connection,
    stream: &str,
    group: &str,
    by: Deadline,
) -> Result<Vec<MemberInfo>> {
    let mut cmd = redis::cmd("XINFO");
    cmd.arg("CONSUMERS").arg(stream).arg(group);
    match c.call(&cmd, by.left()) {
        Ok(answer) => members_in(answer),
        Err(e) if is_gone(&e) => Ok(Vec::new()),
        Err(e) => Err(e),
    }
}
