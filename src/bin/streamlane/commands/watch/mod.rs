//! `streamlane watch`: a live view of consumer progress. `rates` computes the rates, and `view`
//! draws the screen and handles keys.

mod rates;
mod view;

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use ratatui::crossterm::event;
use streamlane::admin::{Admin, consumers::ConsumerProgress};

use self::{
    rates::RateTracker,
    view::{Screen, View},
};
use super::status;
use crate::{
    args::{GlobalArgs, time::parse_duration},
    clock::{now, now_ns, sleep},
    exit::{CliError, Exit, Result},
    output::{Output, format::format_time, stderr::print_err},
};

/// Show a live view of a consumer's progress
///
///   streamlane watch orders billing
///
/// Shows the state, lag and rate of each partition. Press q or Ctrl-C to quit.
/// Scroll with the arrow keys, j, k, Page Up, Page Down, Home and End. If the
/// partitions do not fit, those that need attention are listed first.
///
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
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let admin = global.admin()?;
        let mut sample = LastSample {
            progress: admin.progress(&self.topic, &self.consumer)?,
            error: None,
        };
        if !global.json && io::stdin().is_terminal() && io::stdout().is_terminal() {
            let endpoint = admin.session()?.endpoint().to_owned();
            let result = self.run_full_screen(&admin, &endpoint, &mut sample);
            ratatui::restore();
            result?;
        } else {
            self.run_plain(&admin, &mut sample, out)?;
        }
        Ok(Exit::success_if(status::is_healthy(&sample.progress)))
    }

    fn run_full_screen(
        &self,
        admin: &Admin,
        endpoint: &str,
        sample: &mut LastSample,
    ) -> io::Result<()> {
        let mut terminal = ratatui::try_init()?;
        let (mut tracker, mut view) = (RateTracker::default(), View::default());
        for _ in 0..self.times.unwrap_or(u64::MAX) {
            tracker.record(&sample.progress);
            let screen = Screen {
                endpoint,
                progress: &sample.progress,
                rates: &tracker.rates(),
                error: sample.error.as_deref(),
            };
            let refresh_ns = now_ns() + self.every.as_nanos() as u64;
            // Redraw after each key press or resize, without querying Redis.
            loop {
                terminal.draw(|frame| view.draw(&screen, frame))?;
                if !event::poll(Duration::from_nanos(refresh_ns.saturating_sub(now_ns())))? {
                    break;
                }
                let key = event::read()?.as_key_press_event();
                if key.is_some_and(|key| view.handle_key(key).is_break()) {
                    return Ok(());
                }
            }
            self.refresh(admin, sample);
        }
        Ok(())
    }

    fn run_plain(&self, admin: &Admin, sample: &mut LastSample, out: &mut Output) -> Result<()> {
        for n in 0..self.times.unwrap_or(u64::MAX) {
            if n > 0 {
                sleep(self.every);
                self.refresh(admin, sample);
                out.line("")?;
            }
            if let Some(error) = &sample.error {
                print_err(format_args!("{}: {error}", format_time(now())));
            } else {
                status::show(out, &sample.progress)?;
                out.flush()?;
            }
        }
        sample
            .error
            .take()
            .map(CliError::failed)
            .map_or(Ok(()), Err)
    }

    /// Fetches a new sample, keeping the previous one on error.
    fn refresh(&self, admin: &Admin, sample: &mut LastSample) {
        match admin.progress(&self.topic, &self.consumer) {
            Ok(progress) => (sample.progress, sample.error) = (progress, None),
            Err(e) => sample.error = Some(e.to_string()),
        }
    }
}
