//! The reclaimer's connection and settings.

use std::{fmt, sync::Arc};

use crate::{
    config::ResolvedSettings,
    consumer::{lane::LaneId, queue::context::GroupContext},
    error::Result,
    net::{
        Connection, PooledConnection,
        commands::{self, is_group_missing},
        scripts::Script,
    },
};

/// Sends the reclaimer's requests. Displays as the consumer's `key=value` log context.
pub(super) struct ReclaimerClient {
    pub(super) group: Arc<GroupContext>,
    pub(super) connection: PooledConnection,
}

impl ReclaimerClient {
    pub(super) fn settings(&self) -> &ResolvedSettings {
        &self.group.env.settings
    }

    pub(super) fn connection(&mut self) -> Result<&mut Connection> {
        self.connection
            .get_or_connect(self.group.env.dial_timeout())
    }

    /// Returns `true` if any member may claim entries of this stream. Otherwise only the partition
    /// owner's lane does.
    pub(super) fn is_shared(&self, lane: LaneId) -> bool {
        self.group.env.is_work_queue() || lane == LaneId::Retry
    }

    /// Runs a script. Returns `None` if the stream or group is missing or the key has the wrong
    /// type.
    pub(super) fn run_script<T: redis::FromRedisValue>(
        &mut self,
        script: &Script,
        keys: &[&[u8]],
        args: &[&str],
    ) -> Result<Option<T>> {
        let timeout = self.group.env.timeout;
        ignore_missing(script.invoke(self.connection()?, keys, args, timeout))
    }

    /// Like [`run_script`](Self::run_script), for a command.
    pub(super) fn query<T: 'static>(
        &mut self,
        request: &commands::Request<T>,
    ) -> Result<Option<T>> {
        let timeout = self.group.env.timeout;
        ignore_missing(request.run(self.connection()?, timeout))
    }
}

impl fmt::Display for ReclaimerClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.group.env.fmt(f)
    }
}

/// Maps a missing stream or group, or a key of the wrong type, to `None`. The lane reports those.
pub(super) fn ignore_missing<T>(done: Result<T>) -> Result<Option<T>> {
    match done {
        Err(e) if e.is_connection_reusable() && (is_group_missing(&e) || e.is_wrong_type()) => {
            Ok(None)
        }
        done => done.map(Some),
    }
}
