//! Opens a lane's connections, and verifies its progress on each new one.

use std::time::Duration;

use super::{context::LaneContext, control::Control, interruption::Interruption};
use crate::{
    base::clock,
    client::STOP_RETRY_DELAY,
    error::{Error, ErrorKind, Result},
    metrics::LaneCounter,
    net::{Connection, STOP, signals::LOST},
};

/// Connects if needed. Returns `true` if the connection is new.
pub(crate) fn connect(cx: &mut LaneContext<'_>) -> Result<bool> {
    let control = cx.control;
    cx.io.disconnect_if_replica();
    if control.history().take_reconnect_request() {
        cx.io.discard_suspended();
        cx.io.disconnect();
    }
    if cx.io.is_connected() {
        return Ok(false);
    }

    let has_resumed = cx.io.resume();
    if !has_resumed {
        dial(cx)?;
    }

    let timeout = control
        .env()
        .settings
        .read_timeout
        .max(control.env().timeout);
    let connection = cx.io.connection("connect")?;
    if let Some(replier) = control
        .resources()
        .replier()
        .filter(|_| !control.is_worker())
    {
        replier.on_lane_connection(control.spec().id, control.key(), connection.run_id());
    }
    let Err(e) = verify_history(control, connection, timeout) else {
        return Ok(true);
    };

    let must_rewind = !control.is_worker() && control.history().divergence().is_some();
    if must_rewind {
        cx.io.suspend();
    } else {
        cx.io.disconnect();
    }
    Err(e)
}

fn dial(cx: &mut LaneContext<'_>) -> Result<()> {
    let control = cx.control;
    control.stats().set_waiting_for_turn(true);
    let turn = cx.io.wait_for_turn();
    control.stats().set_waiting_for_turn(false);
    let turn = turn?;

    control.stats().set_connecting(true);
    cx.io.connect()?;
    drop(turn);
    control.stats().set_connecting(false);
    control.stats().add(LaneCounter::Connects, 1);
    Ok(())
}

/// Opens a connection that signals do not interrupt. Fails if the lane's progress is invalid on its server.
pub(crate) fn dial_separate(cx: &LaneContext<'_>, timeout: Duration) -> Result<Connection> {
    let mut connection = cx.io.dial_separate(timeout)?;
    verify_history(cx.control, &mut connection, timeout)?;
    Ok(connection)
}

/// Commits the progress of an exiting lane on a [separate](dial_separate) connection. `write` receives the
/// timeout of its requests. In a stop or a revocation, temporary errors are retried within `shutdown_timeout`.
///
/// A failure is recorded for the report of the stop.
pub(crate) fn commit_on_exit(
    cx: &LaneContext<'_>,
    mut write: impl FnMut(&mut Connection, Duration) -> Result<()>,
) -> Result<()> {
    let control = cx.control;
    let env = control.env();
    let deadline = env.stop_deadline_at(clock::now());
    loop {
        // A call that has outlasted the stop still gets one attempt.
        let timeout = match clock::until(deadline) {
            Duration::ZERO => env.timeout,
            remaining => remaining.min(env.timeout),
        };
        let connection = dial_separate(cx, timeout);
        let Err(e) = connection.and_then(|mut c| write(&mut c, timeout)) else {
            return Ok(());
        };

        // Progress from another history stays invalid, so a retry cannot help.
        let is_invalid = control.history().divergence().is_some() || control.has_stale_ids();
        let has_time = control.has_signal(STOP) && clock::now() + STOP_RETRY_DELAY < deadline;
        let may_retry = e.is_retryable() && !is_invalid && has_time;
        if !may_retry || control.spec().interrupt.sleep(STOP_RETRY_DELAY, LOST) {
            env.counters.record_uncommitted(control.spec().id.number());
            return Err(e);
        }
    }
}

/// Fails and interrupts the current batch if the lane's progress is invalid on this server.
#[cold]
fn verify_history(control: &Control, connection: &mut Connection, timeout: Duration) -> Result<()> {
    let is_worker = control.is_worker();
    let is_valid = if is_worker {
        !control.has_stale_ids()
    } else {
        let ordinal = control.stats().read_ordinal();
        control
            .history()
            .verify(connection, control.env().group(), ordinal, timeout)?
    };

    if is_valid {
        return Ok(());
    }
    if !is_worker {
        control.interrupt(Interruption::HistoryChanged);
    }

    let e = Error::new(
        ErrorKind::Connect,
        "connect",
        "the server changed in a failover or restart",
    );
    Err(control.error_at(control.key(), e))
}
