//! `streamlane watch`: a live view of consumer progress.

mod history;
mod terminal;
mod view;

use std::time::Duration;

use streamlane::admin::{Admin, ConsumerProgress};

use self::{
    history::History,
    terminal::Terminal,
    view::{Screen, view},
};
use crate::{
    exit::{CliError, Exit, Result},
    global_args::GlobalArgs,
    out::Output,
    status,
    time_args::{now, parse_duration, sleep},
};

/// Show a live view of a consumer's progress
///
///   streamlane watch orders billing
///
/// Shows the state, lag and rate of each partition. Press q or Ctrl-C to quit.
/// See `streamlane help status` for the states. Without a terminal, or with
/// --json, it repeatedly prints the output of `status`.
///
/// The exit status is that of `status` for the last sample.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Watch {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,

    /// Refresh interval
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    every: Duration,

    /// Exit after this many refreshes
    #[arg(long, value_name = "N")]
    times: Option<u64>,
}

/// The last successful sample, and the error if a later refresh failed.
struct LastSample {
    progress: ConsumerProgress,
    error: Option<String>,
}

impl Watch {
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let streams = global.open()?;
        let admin = streams.admin();
        let endpoint = admin.session()?.endpoint().to_owned();
        let mut sample = LastSample {
            progress: admin.progress(&self.topic, &self.consumer)?,
            error: None,
        };
        let mut history = History::default();
        if !global.json
            && let Some(mut terminal) = Terminal::open()?
        {
            for _ in 0..self.times.unwrap_or(u64::MAX) {
                history.record(&sample.progress);
                let (width, height) = terminal.size();
                let screen = Screen {
                    endpoint: &endpoint,
                    progress: &sample.progress,
                    rates: &history.rates(),
                    error: sample.error.as_deref(),
                };
                terminal.draw(&view(&screen, width, height))?;
                if terminal.wait_for_quit(self.every)? {
                    break;
                }
                self.refresh(&admin, &mut sample);
            }
            drop(terminal);
            return Ok(Exit::success_if(status::is_healthy(&sample.progress)));
        }
        self.run_plain(global, &admin, sample)
    }

    fn run_plain(&self, global: &GlobalArgs, admin: &Admin, mut sample: LastSample) -> Result {
        let mut out = Output::new(global);
        for n in 0..self.times.unwrap_or(u64::MAX) {
            if n > 0 {
                sleep(self.every);
                self.refresh(admin, &mut sample);
                out.line("")?;
            }
            if let Some(error) = &sample.error {
                crate::stderr::print_err(format_args!(
                    "{}: {error}",
                    crate::time_args::format_time(now())
                ));
            } else {
                status::show(&mut out, &sample.progress)?;
                out.flush()?;
            }
        }
        if let Some(error) = sample.error {
            return Err(CliError::failed(error));
        }
        Ok(Exit::success_if(status::is_healthy(&sample.progress)))
    }

    /// Fetches a new sample, keeping the previous one on error.
    fn refresh(&self, admin: &Admin, sample: &mut LastSample) {
        match admin.progress(&self.topic, &self.consumer) {
            Ok(progress) => {
                *sample = LastSample {
                    progress,
                    error: None,
                }
            }
            Err(e) => sample.error = Some(e.to_string()),
        }
    }
}
