//! Ctrl-C handling.
//!
//! A command can defer Ctrl-C to finish a step. The process still dies of the signal afterwards, because a shell
//! continues its script after a command that exits, whatever the status.

use std::{
    io::{self, Write},
    process,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use signal_hook::{consts::SIGINT, flag, low_level};

use crate::exit::Exit;

static HAS_HANDLER: AtomicBool = AtomicBool::new(false);
static IS_RECEIVED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
static EXITS_AT_ONCE: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Returns whether this is the first process of a container. Linux drops a `SIGINT` that it does not handle, so it cannot
/// die of one.
pub(crate) fn is_init_process() -> bool {
    process::id() == 1
}

/// Installs the handler, once. Ctrl-C still exits immediately until [`defer`] is called.
pub(crate) fn install_handler() -> io::Result<()> {
    if HAS_HANDLER.swap(true, SeqCst) {
        return Ok(());
    }

    // The actions run in registration order.
    let exits_at_once = Arc::clone(&EXITS_AT_ONCE);
    if is_init_process() {
        flag::register_conditional_shutdown(SIGINT, Exit::Interrupted as i32, exits_at_once)?;
    } else {
        flag::register_conditional_default(SIGINT, exits_at_once)?;
    }
    flag::register(SIGINT, Arc::clone(&IS_RECEIVED))?;
    flag::register(SIGINT, Arc::clone(&EXITS_AT_ONCE))?;
    Ok(())
}

pub(crate) fn is_received() -> bool {
    IS_RECEIVED.load(SeqCst)
}

/// Lets the process survive the first Ctrl-C. Returns `false` if it has already received one.
pub(crate) fn defer() -> bool {
    let is_received = is_received();
    EXITS_AT_ONCE.store(is_received, SeqCst);
    !is_received
}

/// Lets Ctrl-C exit immediately. Returns `false` if the process has already received one.
fn allow_exit() -> bool {
    // In the other order, a signal between the two steps would be missed.
    EXITS_AT_ONCE.store(true, SeqCst);
    !is_received()
}

/// Ends the process if it has received a deferred Ctrl-C.
pub(crate) fn exit_if_received() {
    // A failure to print cannot be reported.
    let _ = io::stdout().flush();

    if !allow_exit() {
        // The handler ends the process, so this does not return.
        let _ = low_level::raise(SIGINT);
    }
}
