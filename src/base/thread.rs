//! Spawns all threads of the library, and runs the application's hook on each.

use std::{
    fmt, io,
    sync::OnceLock,
    thread::{Builder, JoinHandle, Scope},
    time::Duration,
};

use super::{lock::Mutex, log, log_throttle::LogThrottle, unwind};
use crate::error::{Error, ErrorKind, Result};

/// The delay before background work restarts after a panic. Prevents a busy loop.
pub(crate) const RESTART_DELAY: Duration = Duration::from_secs(1);

/// A fixed size, so that the stack available to a handler does not depend on `RUST_MIN_STACK`.
const STACK_BYTES: usize = 2 * 1024 * 1024;

/// Belongs to the process, because clients share some threads. The first spawn sets it to `None` if it is unset.
static START_HOOK: OnceLock<Option<StartHook>> = OnceLock::new();

struct StartHook {
    function: Box<dyn Fn(&ThreadRole) + Send + Sync>,
    log_throttle: Mutex<LogThrottle>,
}

/// The work of a library thread, as passed to [`on_thread_start`]. Displays as the thread's name.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ThreadRole {
    /// Reads one partition. Also calls the handler, unless the consumer has workers or is polled.
    #[non_exhaustive]
    Lane {
        /// The topic name.
        topic: String,
        /// The consumer name.
        consumer: String,
        /// The partition number.
        partition: u32,
    },
    /// Like a lane, for the retries of a queue.
    #[non_exhaustive]
    Retries {
        /// The topic name.
        topic: String,
        /// The consumer name.
        consumer: String,
    },
    /// Calls the handler of a consumer with `concurrency`.
    #[non_exhaustive]
    Worker {
        /// The topic name.
        topic: String,
        /// The consumer name.
        consumer: String,
        /// The number of the worker, counted from 0.
        index: u32,
    },
    /// Calls the handler for a worker, in a work queue with `handler_timeout`.
    #[non_exhaustive]
    Call {
        /// The topic name.
        topic: String,
        /// The consumer name.
        consumer: String,
    },
    /// Sends the batches of a buffered publisher.
    #[non_exhaustive]
    Sender {
        /// The topic name.
        topic: String,
    },
    /// Does other work, such as renewing leases, committing, trimming or finding servers. Do not starve these threads.
    ///
    /// The value is the thread's name, which can change between versions.
    Background(&'static str),
}

impl fmt::Display for ThreadRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lane {
                topic, partition, ..
            } => write!(f, "lane{partition}-{topic}"),
            Self::Retries { topic, .. } => write!(f, "retries-{topic}"),
            Self::Worker { topic, index, .. } => write!(f, "worker{index}-{topic}"),
            Self::Call { topic, .. } => write!(f, "call-{topic}"),
            Self::Sender { topic } => write!(f, "sender-{topic}"),
            Self::Background(name) => f.write_str(name),
        }
    }
}

/// Sets a hook that runs first on every thread that the library starts in this process. Use it to set CPU affinity
/// and priorities.
///
/// Call it once, before you open a [`Streams`](crate::Streams). A forked child keeps the parent's choice.
///
/// A new thread inherits the affinity and priority of the thread that starts it, which can be a lane or any caller
/// of the library. If you pin any thread, set them for **every** role.
///
/// The hook must return promptly and must not call the library. If it panics, the panic is logged and the thread
/// continues.
///
/// If the starting thread is pinned and has a real-time priority, the hook cannot run until that thread blocks. Open
/// all handles on an ordinary thread, and follow the other rules for [latency-critical processes](crate::guide::performance#hot-threads).
///
/// # Examples
///
/// ```
/// use streamlane::config::{ThreadRole, on_thread_start};
///
/// # fn pin_to(_cores: &[u32]) {}
/// on_thread_start(|role| match role {
///     ThreadRole::Lane { partition, .. } => pin_to(&[2 + partition % 6]),
///     _ => pin_to(&[0, 1]),
/// })?;
/// # Ok::<(), streamlane::Error>(())
/// ```
///
/// # Errors
///
/// Returns [`ErrorKind::Argument`] if a hook is already set, or if the library has already started a thread.
pub fn on_thread_start(hook: impl Fn(&ThreadRole) + Send + Sync + 'static) -> Result<()> {
    let hook = StartHook {
        function: Box::new(hook),
        log_throttle: Mutex::default(),
    };

    START_HOOK.set(Some(hook)).map_err(|_| {
        let reason = "a hook is already set or a thread has already started; set it once, before opening a client";
        Error::new(ErrorKind::Argument, "set the thread hook", reason)
    })
}

/// Spawns a thread that is named after its role.
pub(crate) fn spawn(
    role: ThreadRole,
    run: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>> {
    spawn_boxed(role, Box::new(run))
}

fn spawn_boxed(role: ThreadRole, run: Box<dyn FnOnce() + Send>) -> Result<JoinHandle<()>> {
    builder(&role)
        .spawn(with_start_hook(role, run))
        .map_err(|e| spawn_error(&e))
}

/// Like [`spawn`], for a thread that `scope` joins.
pub(crate) fn spawn_scoped<'scope>(
    scope: &'scope Scope<'scope, '_>,
    role: ThreadRole,
    run: impl FnOnce() + Send + 'scope,
) -> Result<()> {
    let run: Box<dyn FnOnce() + Send + 'scope> = Box::new(run);
    builder(&role)
        .spawn_scoped(scope, with_start_hook(role, run))
        .map(drop)
        .map_err(|e| spawn_error(&e))
}

/// [`Error::io`] would report the usual cause, `EAGAIN`, as a timeout.
#[cold]
fn spawn_error(e: &io::Error) -> Error {
    let reason = format!("{e}; raise the thread limit or the memory limit of the process");
    Error::new(ErrorKind::Io, "start a thread", reason)
}

fn builder(role: &ThreadRole) -> Builder {
    Builder::new()
        .name(role.to_string())
        .stack_size(STACK_BYTES)
}

fn with_start_hook(role: ThreadRole, run: impl FnOnce() + Send) -> impl FnOnce() + Send {
    let hook = START_HOOK.get_or_init(|| None);
    move || {
        if let Some(hook) = hook
            && let Err(reason) = unwind::catch(|| (hook.function)(&role))
        {
            let mut throttle = hook.log_throttle.lock();
            log::error_throttled!(
                throttle,
                "on_thread_start hook panicked, the thread continues: {reason} (event=panicked thread={role}){suppressed}"
            );
        }

        run();
    }
}

/// Logs a panic of background work that restarts after [`RESTART_DELAY`].
pub(crate) fn log_panic(throttle: &mut LogThrottle, reason: &str, context: impl fmt::Display) {
    log::error_throttled!(
        throttle,
        "background thread panicked, restarting: {reason} (event=panicked {context}){suppressed}"
    );
}
