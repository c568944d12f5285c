//! Spawns the library's threads.

use std::{
    io,
    thread::{Builder, JoinHandle},
};

/// A fixed size, so that the stack available to a handler does not depend on `RUST_MIN_STACK`.
const HANDLER_STACK_BYTES: usize = 2 * 1024 * 1024;

/// Spawns a named thread.
pub(crate) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    Builder::new().name(name.into()).spawn(run)
}

/// Spawns a named thread that may run message handlers.
pub(crate) fn spawn_consumer(
    name: String,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let builder = Builder::new().name(name);
    builder.stack_size(HANDLER_STACK_BYTES).spawn(run)
}
