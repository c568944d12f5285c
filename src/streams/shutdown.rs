//! Waits until a client stops, and stops all clients of the process when it is asked to end.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, Scope},
};

use super::{Streams, WeakStreams};
use crate::{
    base::{
        fork::PerProcess,
        lock::Mutex,
        log, termination,
        thread::{ThreadRole, spawn_scoped},
    },
    error::{Error, Result},
};

static CLIENTS: PerProcess<Clients> = PerProcess::new();

#[derive(Default)]
struct Clients {
    open: Mutex<Vec<WeakStreams>>,
    /// Whether a signal has asked the process to end. The lock of `open` orders it with new clients.
    is_ending: AtomicBool,
}

fn clients() -> &'static Clients {
    CLIENTS.get_or_init(Clients::default)
}

/// Adds a client to those that a signal stops. It does not keep the client alive.
pub(super) fn register(streams: &Streams) {
    let mut open = clients().open.lock();
    open.retain(|client| client.consumers.strong_count() > 0);
    open.push(streams.downgrade());
}

pub(super) fn wait(streams: &Streams) -> Result<()> {
    // The signal has not stopped a client that was opened after it.
    if clients().is_ending.load(Relaxed) {
        let stopped = streams.stop();
        return streams.consumers.set.wait().and(stopped);
    }

    let stop_error = OnceLock::new();
    let result = thread::scope(|scope| {
        let _watch = stop_on_signal(scope, &stop_error).inspect_err(|e| {
            log::warn!(
                "SIGTERM and SIGINT will not stop gracefully: {e} (event=signals_unwatched); handle them in the \
                 program, and call `Streams::stop`"
            );
        });
        let ended = streams.consumers.set.wait();
        let stopped = streams.stop();
        ended.and(stopped)
    });
    result.and(stop_error.into_inner().map_or(Ok(()), Err))
}

fn stop_on_signal<'scope>(
    scope: &'scope Scope<'scope, '_>,
    first_error: &'scope OnceLock<Error>,
) -> Result<Option<termination::Watch>> {
    let Some((watch, receiver)) = termination::watch()? else {
        return Ok(None);
    };
    spawn_scoped(scope, ThreadRole::Background("signals"), move || {
        receiver.receive(|signal| {
            stop_all(scope, first_error);
            log::info!("received {signal}, stopping");
        });
    })?;
    Ok(Some(watch))
}

/// Stops the clients in parallel, so that their timeouts do not add up.
fn stop_all<'scope>(scope: &'scope Scope<'scope, '_>, first_error: &'scope OnceLock<Error>) {
    let open = clients().open.lock();
    clients().is_ending.store(true, Relaxed);
    let running: Vec<_> = open.iter().filter_map(WeakStreams::upgrade).collect();
    drop(open);

    for streams in running {
        let stop = move || {
            if let Err(e) = streams.stop() {
                let _ = first_error.set(e);
            }
        };
        if spawn_scoped(scope, ThreadRole::Background("stop"), stop.clone()).is_err() {
            stop();
        }
    }
}
