//! Progress display and Ctrl-C handling for long operations.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use signal_hook::{consts::SIGINT, flag};
use streamlane::Admin;

use crate::{
    demo::grouped,
    end::{End, Failure, Result},
    stderr::{say, with_progress},
};

/// A cancellable operation. Before the first change, Ctrl-C exits immediately. Afterwards, the
/// first Ctrl-C cancels the operation so that it can report partial results, and a second one
/// exits.
#[derive(Clone)]
pub(crate) struct Job {
    done: Arc<AtomicU64>,
    is_interrupted: Arc<AtomicBool>,
    is_deadly: Arc<AtomicBool>,
}

impl Job {
    pub(crate) fn new() -> io::Result<Self> {
        let job = Self {
            done: Arc::default(),
            is_interrupted: Arc::default(),
            is_deadly: Arc::new(AtomicBool::new(true)),
        };
        // Signal handlers run in registration order.
        flag::register_conditional_default(SIGINT, Arc::clone(&job.is_deadly))?;
        flag::register(SIGINT, Arc::clone(&job.is_interrupted))?;
        flag::register(SIGINT, Arc::clone(&job.is_deadly))?;
        Ok(job)
    }

    /// Returns an `Admin` that reports its progress to this job.
    pub(crate) fn watch(&self, admin: &Admin) -> Admin {
        let job = self.clone();
        admin.on_progress(move |done| job.goes_on(done))
    }

    /// Records progress. Returns `false` if the job was interrupted.
    pub(crate) fn goes_on(&self, done: u64) -> bool {
        self.done.store(done, Relaxed);
        let is_interrupted = self.is_interrupted.load(Relaxed);
        self.is_deadly.store(is_interrupted, Relaxed);
        !is_interrupted
    }

    /// Runs `work` while showing progress, as in `deleting: 5 of 10 messages`.
    pub(crate) fn run<T>(
        &self,
        doing: &str,
        (all, things): (u64, &str),
        work: impl FnOnce() -> streamlane::Result<T>,
    ) -> Result<T> {
        let so_far = || {
            let done = self.done.load(Relaxed);
            format!("{} of {} {things}", grouped(done), grouped(all))
        };
        let result = with_progress(|| format!("{doing}: {}", so_far()), work)?;
        result.map_err(|e| match self.done.load(Relaxed) {
            0 => e.into(),
            _ => Failure::failed(format!("{e}; completed {}", so_far())),
        })
    }

    /// Overrides the exit status if the job was interrupted.
    pub(crate) fn end(&self, end: End) -> End {
        if !self.is_interrupted.load(Relaxed) {
            return end;
        }
        say(format_args!("interrupted: the operation is incomplete"));
        End::Interrupted
    }
}
