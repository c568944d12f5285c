//! Progress display and cancellation of long operations.

use std::{
    io::{self, IsTerminal},
    sync::LazyLock,
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};
use streamlane::admin::Admin;

use super::stderr::BARS;
use crate::{
    exit::{CliError, Exit, Result},
    interrupt,
    output::{format::with_commas, stderr::print_err},
};

/// Frequent enough for the animation to look continuous.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// Shows `bar` until it is finished or its last clone is dropped.
fn show(bar: ProgressBar, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("templates are valid");
    let bar = BARS.add(bar.with_style(style));
    if !bar.is_hidden() {
        bar.enable_steady_tick(REDRAW_INTERVAL);
    }
    bar
}

fn show_bar(bar: ProgressBar, action: &str, total: u64, unit: &str) -> ProgressBar {
    bar.set_length(total);
    let template = format!("{{bar:20}} {action}: {{human_pos}} of {{human_len}} {unit} {{msg}}");
    show(bar, &template)
}

/// Shows progress towards a known number of messages.
pub(crate) fn bar(action: &str, messages: u64) -> ProgressBar {
    show_bar(ProgressBar::hidden(), action, messages, "messages")
}

/// Shows a count that has no known total, followed by the prefix and the message of the bar.
pub(crate) fn counter(action: &str) -> ProgressBar {
    show(
        ProgressBar::hidden(),
        &format!("{action} {{human_pos}}{{prefix}} {{msg}}"),
    )
}

pub(crate) fn with_spinner<T>(action: &str, work: impl FnOnce() -> T) -> T {
    let _spinner = show(ProgressBar::hidden(), &format!("{{spinner}} {action}"));
    work()
}

/// Runs `print`, which writes to stdout. If that is a terminal, hides the bars meanwhile, so that they do not mix with the text.
pub(crate) fn while_printing<T>(print: impl FnOnce() -> T) -> T {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    if *IS_TERMINAL {
        BARS.suspend(print)
    } else {
        print()
    }
}

/// A cancellable operation. Before the first change, Ctrl-C exits immediately. Afterwards, the
/// first Ctrl-C cancels the operation so that it can report partial results, and a second one
/// exits.
#[derive(Clone)]
pub(crate) struct Job {
    bar: ProgressBar,
}

impl Job {
    pub(crate) fn new() -> io::Result<Self> {
        interrupt::install_handler()?;
        Ok(Self {
            bar: ProgressBar::hidden(),
        })
    }

    /// Returns an `Admin` that reports its progress to this job.
    pub(crate) fn attach(&self, admin: &Admin) -> Admin {
        let job = self.clone();
        admin.on_progress(move |done| job.report_progress(done))
    }

    /// Records progress. Returns `false` if the job was interrupted.
    fn report_progress(&self, done: u64) -> bool {
        self.bar.set_position(done);
        interrupt::defer()
    }

    /// Runs `work` while showing progress, as in `deleting: 5 of 10 messages`.
    pub(crate) fn run<T>(
        &self,
        action: &str,
        total: u64,
        unit: &str,
        work: impl FnOnce() -> streamlane::Result<T>,
    ) -> Result<T> {
        let bar = show_bar(self.bar.clone(), action, total, unit);
        let result = work();
        let completed = bar.position();
        bar.finish_and_clear();

        let done = with_commas(completed);
        let total = with_commas(total);
        result.map_err(|e| match completed {
            0 => e.into(),
            _ => CliError::failed(format!(
                "completed {done} of {total} {unit}, then failed: {e}"
            )),
        })
    }
}

/// Overrides the exit status if a [`Job`] was interrupted.
pub(crate) fn exit_status(exit: Exit) -> Exit {
    if !interrupt::is_received() {
        return exit;
    }
    print_err(format_args!("interrupted: the operation is incomplete"));
    Exit::Interrupted
}
