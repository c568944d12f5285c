//! Resets a consumer group with `XGROUP SETID`, keeping or dropping its pending entries.

use crate::{
    Result, StreamId,
    error::Error,
    net::{
        Connection, Deadline,
        script::{Script, by_hash_first},
    },
    queue::{Birth, Mark, found, groups, is_gone, mark_fields},
};

/// How a reset treats the delivered but unacknowledged messages of a consumer group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Pending {
    /// Keep them pending. They are processed in addition to the messages after the new position.
    Keep,
    /// Acknowledge them without processing them.
    Drop,
}

/// Acknowledges one chunk of pending entries and returns its size. The call that acknowledges the
/// last chunk also moves the group, so entries delivered from the new position are never dropped.
///
/// `KEYS`: stream. `ARGV`: group, chunk size, target ID, `ENTRIESREAD` value.
const DROP: Script = Script {
    text: r"#!lua flags=allow-oom
local found, ids = redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', ARGV[2]), {}
for i, entry in ipairs(found) do ids[i] = entry[1] end
if #ids > 0 then redis.call('XACK', KEYS[1], ARGV[1], unpack(ids)) end
if #ids < tonumber(ARGV[2]) then redis.call('XGROUP', 'SETID', KEYS[1], ARGV[1], ARGV[3], 'ENTRIESREAD', ARGV[4]) end
return #ids",
    sha1: "5bdbe719bb7385543e44b39ee9541ade04076b70",
    commands: "+eval +evalsha +xpending +xack +xgroup",
};

/// Entries acknowledged per script call.
const AT_ONCE: u64 = 500;

pub(super) struct Standing {
    /// The last delivered ID, or `None` if the group does not exist.
    pub(super) delivered: Option<StreamId>,
    pub(super) pending: u64,
}

pub(super) fn standing(
    c: &mut Connection,
    stream: &str,
    group: &str,
    by: Deadline,
) -> Result<Standing> {
    let all = groups(c, stream.as_bytes(), by.left())?;
    let ours = all.iter().find(|g| *g.name == *group.as_bytes());
    Ok(Standing {
        delivered: ours.map(|g| g.delivered),
        pending: ours.map_or(0, |g| g.pending),
    })
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    /// The group resumes after this ID.
    pub(super) id: StreamId,
    /// The number of entries added up to `id`. Without it, trimming of the next unread entries
    /// cannot be detected.
    pub(super) ordinal: Option<u64>,
}

impl Target {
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
    to: Target,
    pending: Option<Pending>,
    by: Deadline,
) -> Result<()> {
    let moved = if pending == Some(Pending::Drop) {
        drop_and_move(c, (stream, group), to, by)
    } else {
        set_id(c, (stream, group), to, by)
    };
    match moved {
        Err(e) if is_gone(&e) => {
            let birth = Birth::After(to.id);
            if !found(c, stream.as_bytes(), group, birth, by.left())? {
                // A member created the group concurrently, at a different position.
                set_id(c, (stream, group), to, by)?;
            }
        }
        moved => moved?,
    }
    // Store the checkpoint now, in case the group is lost before a member stores one.
    let [group, count] = mark_fields(partition);
    let ordinal = to.ordinal.map_or("?".into(), |n| n.to_string());
    let mut mark = redis::cmd("HSET");
    mark.arg(meta)
        .arg(group)
        .arg(Mark::at(to.id).stored())
        .arg(count)
        .arg(format!("{} {ordinal}", to.id));
    c.call(&mark, by.left()).map(drop)
}

fn set_id(
    c: &mut Connection,
    (stream, group): (&str, &str),
    to: Target,
    by: Deadline,
) -> Result<()> {
    let mut set = redis::cmd("XGROUP");
    set.arg("SETID")
        .arg(stream)
        .arg(group)
        .arg(to.id.to_string());
    set.arg("ENTRIESREAD").arg(to.entries_read());
    c.call(&set, by.left()).map(drop)
}

fn drop_and_move(
    c: &mut Connection,
    (stream, group): (&str, &str),
    to: Target,
    by: Deadline,
) -> Result<()> {
    let args = [
        group.to_owned(),
        AT_ONCE.to_string(),
        to.id.to_string(),
        to.entries_read(),
    ];
    let args = args.each_ref().map(String::as_bytes);
    loop {
        let dropped = by_hash_first(|form| {
            let cmd = DROP.on_key(form, stream.as_bytes(), &args);
            c.ask::<u64>(&cmd, by.left())
        });
        let dropped = dropped.map_err(|e: Error| {
            DROP.saying_what_to_grant(e, &[stream])
                .on_key(stream.as_bytes())
        })?;
        if dropped < AT_ONCE {
            return Ok(());
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::testing::PrivateServer;

    #[test]
    fn script_sha1_matches_source() {
        let server = PrivateServer::start().unwrap();
        let known = server.command(&["SCRIPT", "LOAD", DROP.text]).unwrap();
        assert_eq!(known.text(), DROP.sha1);
    }
}
