//! `XINFO` queries for consumer groups.

use crate::{
    commands::is_group_missing,
    commands::{GroupInfo, MemberInfo, parse_groups, parse_members},
    error::Result,
    net::Connection,
    runtime::Deadline,
};

/// Members of larger groups are not listed, because `XINFO CONSUMERS` would block the server.
pub(super) const MAX_LISTED_MEMBERS: u64 = 10_000;

/// Returns the groups of each stream in one round trip. A missing stream has no groups.
pub(super) fn groups_of(
    c: &mut Connection,
    streams: &[String],
    deadline: Deadline,
) -> Result<Vec<Vec<GroupInfo>>> {
    let command = |key: &String| {
        let mut cmd = redis::cmd("XINFO");
        cmd.arg("GROUPS").arg(key);
        cmd
    };
    let cmds: Vec<_> = streams.iter().map(command).collect();
    let replies = c.pipeline(&cmds, deadline.remaining())?.into_iter();
    replies
        .map(|reply| match reply {
            Ok(reply) => parse_groups(reply),
            Err(e) if is_group_missing(&e) => Ok(Vec::new()),
            Err(e) => Err(e),
        })
        .collect()
}

/// Lists the members of a group; empty if it does not exist. The caller must check
/// [`MAX_LISTED_MEMBERS`].
pub(super) fn members_of(
    c: &mut Connection,
    stream: &str,
    group: &str,
    deadline: Deadline,
) -> Result<Vec<MemberInfo>> {
    let mut cmd = redis::cmd("XINFO");
    cmd.arg("CONSUMERS").arg(stream).arg(group);
    match c.call(&cmd, deadline.remaining()) {
        Ok(reply) => parse_members(reply),
        Err(e) if is_group_missing(&e) => Ok(Vec::new()),
        Err(e) => Err(e),
    }
}
