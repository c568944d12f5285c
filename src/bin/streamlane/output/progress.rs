//! Progress display and Ctrl-C handling for long operations.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use signal_hook::{consts::SIGINT, flag};
use streamlane::admin::Admin;

use crate::{
    demo::text::with_commas,
    exit::{CliError, Exit, Result},
    stderr::{print_err, with_progress},
};

/// A cancellable operation. Before the first change, Ctrl-C exits immediately. Afterwards, the
/// first Ctrl-C cancels the operation so that it can report partial results, and a second one
/// exits.
#[derive(Clone)]
pub(crate) struct Job {
    done: Arc<AtomicU64>,
    is_interrupted: Arc<AtomicBool>,
    exit_on_sigint: Arc<AtomicBool>,
}

impl Job {
    pub(crate) fn new() -> io::Result<Self> {
        let job = Self {
            done: Arc::default(),
            is_interrupted: Arc::default(),
            exit_on_sigint: Arc::new(AtomicBool::new(true)),
        };
        // Signal handlers run in registration order.
        flag::register_conditional_default(SIGINT, Arc::clone(&job.exit_on_sigint))?;
        flag::register(SIGINT, Arc::clone(&job.is_interrupted))?;
        flag::register(SIGINT, Arc::clone(&job.exit_on_sigint))?;
        Ok(job)
    }

    /// Returns an `Admin` that reports its progress to this job.
    pub(crate) fn watch(&self, admin: &Admin) -> Admin {
        let job = self.clone();
        admin.on_progress(move |done| job.report_progress(done))
    }

    /// Records progress. Returns `false` if the job was interrupted.
    pub(crate) fn report_progress(&self, done: u64) -> bool {
        self.done.store(done, Relaxed);
        let is_interrupted = self.is_interrupted.load(Relaxed);
        self.exit_on_sigint.store(is_interrupted, Relaxed);
        !is_interrupted
    }

    /// Runs `work` while showing progress, as in `deleting: 5 of 10 messages`.
    pub(crate) fn run<T>(
        &self,
        action: &str,
        (total, unit): (u64, &str),
        work: impl FnOnce() -> streamlane::Result<T>,
    ) -> Result<T> {
        let so_far = || {
            let done = self.done.load(Relaxed);
            format!("{} of {} {unit}", with_commas(done), with_commas(total))
        };
        let result = with_progress(|| format!("{action}: {}", so_far()), work)?;
        result.map_err(|e| match self.done.load(Relaxed) {
            0 => e.into(),
            _ => CliError::failed(format!("{e}; completed {}", so_far())),
        })
    }

    /// Overrides the exit status if the job was interrupted.
    pub(crate) fn end(&self, end: Exit) -> Exit {
        if !self.is_interrupted.load(Relaxed) {
            return end;
        }
        print_err(format_args!("interrupted: the operation is incomplete"));
        Exit::Interrupted
    }
}
