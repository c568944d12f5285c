//! The calls from the client's services: topic growth, replays and pauses.

use std::{sync::Arc, time::Duration};

use super::{Supervisor, state::ConsumerState};
use crate::{
    base::log,
    error::Result,
    net::{Connection, signals::STORED_PAUSE},
    topic::Pauses,
};

/// Adds the topic's new partitions, which are read from the beginning. Blocks for a few round
/// trips. The caller should retry after an error.
pub(crate) fn add_partitions(
    supervisor: &Arc<Supervisor>,
    connection: &mut Connection,
    timeout: Duration,
) -> Result<()> {
    let added = supervisor.new_partitions();
    if added.is_empty() || supervisor.state.lanes.resources().is_none() {
        return Ok(());
    }

    let ConsumerState { env, progress, .. } = &supervisor.state;
    progress.add_partitions(connection, env, added.clone(), timeout)?;
    if supervisor.state.env.is_work_queue() {
        // Start the lanes before raising the count, so that a failed start is retried.
        for partition in added.clone() {
            supervisor.start_lane(partition.into())?;
        }
    }

    log::info!(
        "the topic has grown, reading new partitions from the beginning \
             ({supervisor} partitions={added:?})"
    );
    supervisor.state.partitions.grow(added.end);
    if env.is_live() {
        for partition in added {
            supervisor.start_lane(partition.into())?;
        }
    }

    supervisor.state.lease.mailbox().request_renewal();
    Ok(())
}

/// Returns the key of the stream to poll for replayed dead letters. `None` for a queue, which reads it itself.
pub(crate) fn replay_stream(supervisor: &Supervisor) -> Option<&str> {
    let ConsumerState { env, lanes, .. } = &supervisor.state;
    let has_replays = env.group().is_none() && !env.is_live();
    (has_replays && lanes.resources().is_some()).then_some(&env.keys.retries)
}

/// Makes the lanes deliver the entries of that stream, if it has any. Does not block.
pub(crate) fn set_has_replays(supervisor: &Supervisor, has_replays: bool) {
    if let Some(positions) = supervisor.state.progress.positions() {
        positions.replays.set_waiting(has_replays);
        if has_replays {
            positions.replays.raise();
            supervisor.state.lanes.wake();
        }
    }
}

/// Pauses and resumes lanes to match the pauses that operators have stored.
///
/// Blocks only to check whether the partitions that resume were reset. A partition whose check fails stays paused.
pub(crate) fn set_stored_pauses(
    supervisor: &Supervisor,
    connection: &mut Connection,
    mut pauses: Pauses,
    timeout: Duration,
) -> Result<()> {
    let ConsumerState {
        env,
        lanes,
        progress,
        ..
    } = &supervisor.state;
    let paused = || lanes.partitions_where(|lane| lane.spec.interrupt.bits() & STORED_PAUSE != 0);

    // The periodic checks would find a reset only after the lanes have delivered the messages that it discards.
    let mut unchecked = paused();
    unchecked.retain(|p| pauses.since(Some(*p)).is_none());
    let result = progress.check_resets(connection, env, &mut unchecked, timeout);
    for partition in unchecked {
        pauses.add(partition);
    }

    if lanes.set_stored_pauses(pauses) {
        let paused = paused();
        log::info!("an operator paused or resumed partitions ({supervisor} paused={paused:?})");
    }
    result.map_err(|e| e.with_operation("check for a reset before resuming"))
}
