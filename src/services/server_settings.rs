//! Reads the settings of a server that [`LossRisk::find`](super::LossRisk::find) judges.

use std::{collections::HashMap, path::Path};

use super::loss_risk::AofReplay;
use crate::{
    base::Deadline,
    error::{ErrorKind, Result},
    net::{Connection, commands, confirms_without_fsync, replays_aof_as_default_user},
};

/// The start of the name of a `PrivateServer`'s directory, which is deleted with the server.
pub(crate) const PRIVATE_DIR_PREFIX: &str = "streamlane-tmp-";

/// The fields of `INFO`, and the settings that the rules need for this server.
pub(super) struct ServerSettings {
    fields: HashMap<String, String>,
}

impl ServerSettings {
    /// Blocks for one or two round trips.
    pub(super) fn read(
        connection: &mut Connection,
        waits_for_fsync: bool,
        deadline: Deadline,
    ) -> Result<Self> {
        let mut this = Self {
            fields: if_readable(commands::info().run(connection, deadline))?,
        };
        if let (Some(product), Some(version)) =
            (connection.server_product(), connection.server_version())
        {
            // `INFO` may be denied.
            let name = format!("{product}_version");
            this.fields.entry(name).or_insert_with(|| version.into());
        }

        // Managed servers often disable `CONFIG`, so it provides only what `INFO` lacks.
        let field = |name: &str| this.field(name);
        let setting = match field("aof_enabled") {
            Some("0") => "save",
            _ if waits_for_fsync && confirms_without_fsync(field) => "appendfsync",
            _ => return Ok(this),
        };
        let config = commands::config_get(&[setting]).run(connection, deadline);
        this.fields.extend(if_readable(config)?);
        Ok(this)
    }

    pub(super) fn field(&self, name: &str) -> Option<&str> {
        self.fields.get(name).map(String::as_str)
    }

    /// Returns whether this is a `PrivateServer`, of any process.
    pub(super) fn is_private(&self) -> bool {
        let file = self.field("config_file").map(Path::new);
        let dir = file.and_then(|file| file.parent()?.file_name()?.to_str());
        dir.is_some_and(|dir| dir.starts_with(PRIVATE_DIR_PREFIX))
    }
}

/// Returns whether the server denies or lacks `WAIT`. Blocks for one round trip.
pub(super) fn refuses_wait(connection: &mut Connection, deadline: Deadline) -> Result<bool> {
    let is_accepted = commands::try_wait()
        .run(connection, deadline)
        .map(|()| true);
    Ok(!if_readable(is_accepted)?)
}

/// Checks whether the default user can write the keys with `prefix`. `info` returns a field of `INFO`. Blocks for one
/// round trip if the AOF is on and the version is affected.
pub(crate) fn read_aof_replay<'a>(
    connection: &mut Connection,
    info: impl Fn(&str) -> Option<&'a str>,
    prefix: &str,
    deadline: Deadline,
) -> Result<AofReplay> {
    match (info("aof_enabled"), replays_aof_as_default_user(&info)) {
        (Some("0"), _) | (_, Some(false)) => return Ok(AofReplay::Safe),
        (None, _) | (_, None) => return Ok(AofReplay::Unknown),
        _ => {}
    }

    // The keys are of different kinds, because an ACL pattern can cover only some.
    let key = |kind| format!("{prefix}{kind}:{{streamlane}}");
    let writes: [&[&str]; 5] = [
        &["XADD", &key("s"), "*", "field", ""],
        &["HSET", &key("p"), "field", ""],
        &["ZADD", &key("dl"), "0", ""],
        &["SET", &key("kv"), ""],
        &["DEL", &key("kv")],
    ];

    let requests = writes.map(|command| commands::acl_dryrun("default", command));
    let allowed = commands::run_all(connection, requests, deadline);
    if_readable(allowed.map(|allowed| {
        if allowed.contains(&false) {
            AofReplay::LosesData
        } else {
            AofReplay::Safe
        }
    }))
}

/// Returns the default if the server denies or lacks the command. An outage remains an error, so that it cannot make a
/// server pass.
fn if_readable<T: Default>(reply: Result<T>) -> Result<T> {
    match reply {
        Err(e) if e.is_permanent_rejection() || e.kind() == ErrorKind::Protocol => Ok(T::default()),
        reply => reply,
    }
}
