//! Spawns the library's threads.

use std::{
    fmt, io,
    thread::{Builder, JoinHandle, Scope},
    time::Duration,
};

use super::{log, log_throttle::LogThrottle};

/// The delay before background work restarts after a panic. Prevents a busy loop.
pub(crate) const RESTART_DELAY: Duration = Duration::from_secs(1);

/// A fixed size, so that the stack available to a handler does not depend on `RUST_MIN_STACK`.
const HANDLER_STACK_BYTES: usize = 2 * 1024 * 1024;

/// Spawns a named thread.
pub(crate) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    Builder::new().name(name.into()).spawn(run)
}

/// Spawns a named thread that `scope` joins.
pub(crate) fn spawn_scoped<'scope>(
    scope: &'scope Scope<'scope, '_>,
    name: &str,
    run: impl FnOnce() + Send + 'scope,
) -> io::Result<()> {
    Builder::new()
        .name(name.into())
        .spawn_scoped(scope, run)
        .map(drop)
}

/// Spawns a named thread that may run message handlers.
pub(crate) fn spawn_consumer(
    name: String,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    Builder::new()
        .name(name)
        .stack_size(HANDLER_STACK_BYTES)
        .spawn(run)
}

/// Logs a panic of background work that restarts after [`RESTART_DELAY`].
pub(crate) fn log_panic(throttle: &mut LogThrottle, reason: &str, context: impl fmt::Display) {
    log::error_throttled!(
        throttle,
        "background thread panicked, restarting: {reason} (event=panicked {context}){suppressed}"
    );
}
