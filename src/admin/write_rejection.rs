//! Detects a server that rejects all writes, without writing.

use super::client::AdminClient;
use crate::{
    base::Deadline,
    error::Result,
    net::{Connection, commands},
};

/// The reason for which a server rejects all writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum WriteRejection {
    /// The last snapshot or AOF write has failed (`MISCONF`).
    Disk,
    /// The server has fewer up-to-date replicas than `min-replicas-to-write` (`NOREPLICAS`).
    Replicas,
}

impl WriteRejection {
    /// Compares the `INFO` field `min_slaves_good_slaves` with the setting `min-replicas-to-write`, if that is known.
    ///
    /// The field exists only while the server requires at least one replica.
    pub fn of_replicas(good: Option<u64>, required: Option<u64>) -> Option<Self> {
        (good? < required.unwrap_or(1)).then_some(Self::Replicas)
    }

    /// Describes the rejection and its cause.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Disk => {
                "all writes are rejected, because the last snapshot or AOF write failed (MISCONF)"
            }
            Self::Replicas => {
                "all writes are rejected, because fewer replicas than min-replicas-to-write are up to date (NOREPLICAS)"
            }
        }
    }

    /// Describes the remedy.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Disk => {
                "check the server log, free disk space and directory permissions; after a failed snapshot, then run `BGSAVE`"
            }
            Self::Replicas => "restore the replicas",
        }
    }
}

/// Checks the server that has `key`. The commands have no key, so they need a connection to that server.
pub(super) fn check_server(
    client: &mut AdminClient<'_>,
    key: &str,
) -> Result<Option<WriteRejection>> {
    client.on_server_of(key, check)
}

/// Omits the checks whose commands are denied. A trial write would block during `CLIENT PAUSE WRITE`.
fn check(c: &mut Connection, deadline: Deadline) -> Result<Option<WriteRejection>> {
    const REQUIRED: &str = "min-replicas-to-write";

    // Redis rejects `PING` with this error exactly when it rejects writes with it.
    match commands::if_available(commands::ping().run(c, deadline)) {
        Err(e) if e.server_code() == Some("MISCONF") => return Ok(Some(WriteRejection::Disk)),
        reply => reply?,
    };

    let info = commands::if_available(commands::info(&["replication"]).run(c, deadline))?;
    let good = info.and_then(|info| info.number("min_slaves_good_slaves"));
    if good.is_none() {
        return Ok(None);
    }

    let config = commands::if_available(commands::config_get(&[REQUIRED]).run(c, deadline))?;
    let required = config.and_then(|config| config.get(REQUIRED)?.parse().ok());
    Ok(WriteRejection::of_replicas(good, required))
}
