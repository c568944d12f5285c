//! Resets a consumer group with `XGROUP SETID`, keeping or dropping its pending entries.

use crate::{
    commands::is_group_missing,
    consumer::{GroupCheckpoint, GroupStart, checkpoint_fields, create_group},
    error::{Error, Result},
    net::Connection,
    retention::groups,
    runtime::Deadline,
    scripts::{DROP_PENDING, with_eval_fallback},
    wire::StreamId,
};

/// How a reset treats the delivered but unacknowledged messages of a consumer group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum PendingPolicy {
    /// Keep them pending. They are processed in addition to the messages after the new position.
    Keep,
    /// Acknowledge them without processing them.
    Drop,
}

/// Entries acknowledged per script call.
const ACK_CHUNK: u64 = 500;

pub(super) struct GroupPosition {
    /// The last delivered ID, or `None` if the group does not exist.
    pub(super) delivered: Option<StreamId>,
    pub(super) pending: u64,
}

pub(super) fn group_position(
    c: &mut Connection,
    stream: &str,
    group: &str,
    deadline: Deadline,
) -> Result<GroupPosition> {
    let all = groups(c, stream.as_bytes(), deadline.remaining())?;
    let ours = all.iter().find(|g| *g.name == *group.as_bytes());
    Ok(GroupPosition {
        delivered: ours.map(|g| g.delivered),
        pending: ours.map_or(0, |g| g.pending),
    })
}

#[derive(Clone, Copy, Debug)]
pub(super) struct GroupResetTarget {
    /// The group resumes after this ID.
    pub(super) id: StreamId,
    /// The number of entries added up to `id`. Without it, trimming of the next unread entries
    /// cannot be detected.
    pub(super) ordinal: Option<u64>,
}

impl GroupResetTarget {
    /// Formats the `ENTRIESREAD` argument.
    fn entries_read(self) -> String {
        self.ordinal.map_or("-1".into(), |n| n.to_string())
    }
}

/// Resets the group of one stream and stores its checkpoint in the hash `meta`.
pub(super) fn set(
    c: &mut Connection,
    (stream, meta, partition): (&str, &str, u32),
    group: &str,
    to: GroupResetTarget,
    pending: Option<PendingPolicy>,
    deadline: Deadline,
) -> Result<()> {
    let moved = if pending == Some(PendingPolicy::Drop) {
        drop_and_move(c, (stream, group), to, deadline)
    } else {
        set_id(c, (stream, group), to, deadline)
    };
    match moved {
        Err(e) if is_group_missing(&e) => {
            let start = GroupStart::After(to.id);
            if !create_group(c, stream.as_bytes(), group, start, deadline.remaining())? {
                // A member created the group concurrently, at a different position.
                set_id(c, (stream, group), to, deadline)?;
            }
        }
        moved => moved?,
    }
    // Store the checkpoint now, in case the group is lost before a member stores one.
    let [group, count] = checkpoint_fields(partition);
    let ordinal = to.ordinal.map_or("?".into(), |n| n.to_string());
    let mut checkpoint = redis::cmd("HSET");
    checkpoint
        .arg(meta)
        .arg(group)
        .arg(GroupCheckpoint::at(to.id).encode())
        .arg(count)
        .arg(format!("{} {ordinal}", to.id));
    c.call(&checkpoint, deadline.remaining()).map(drop)
}

fn set_id(
    c: &mut Connection,
    (stream, group): (&str, &str),
    to: GroupResetTarget,
    deadline: Deadline,
) -> Result<()> {
    let mut set = redis::cmd("XGROUP");
    set.arg("SETID")
        .arg(stream)
        .arg(group)
        .arg(to.id.to_string());
    set.arg("ENTRIESREAD").arg(to.entries_read());
    c.call(&set, deadline.remaining()).map(drop)
}

fn drop_and_move(
    c: &mut Connection,
    (stream, group): (&str, &str),
    to: GroupResetTarget,
    deadline: Deadline,
) -> Result<()> {
    let args = [
        group.to_owned(),
        ACK_CHUNK.to_string(),
        to.id.to_string(),
        to.entries_read(),
    ];
    let args = args.each_ref().map(String::as_bytes);
    loop {
        let dropped = with_eval_fallback(|form| {
            let cmd = DROP_PENDING.on_key(form, stream.as_bytes(), &args);
            c.query::<u64>(&cmd, deadline.remaining())
        });
        let dropped = dropped.map_err(|e: Error| {
            DROP_PENDING
                .with_acl_hint(e, &[stream])
                .with_key(stream.as_bytes())
        })?;
        if dropped < ACK_CHUNK {
            return Ok(());
        }
    }
}
