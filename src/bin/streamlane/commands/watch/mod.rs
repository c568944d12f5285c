//! `streamlane watch`: a live view of all consumers, or of one. `view` draws the screen and handles keys.

mod view;

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use ratatui::crossterm::event;
use streamlane::admin::Admin;

use self::view::{Screen, View, consumer_lines};
use super::status;
use crate::{
    args::{GlobalArgs, time::parse_duration},
    clock::{now, now_ns, sleep},
    exit::{CliError, Result},
    output::{Output, format::format_time, stderr::print_err},
    overview::{Overview, rates::RateTracker},
};

/// Show a live view of consumers, with rates and the time to catch up
///
///   streamlane watch
///   streamlane watch orders billing
///
/// Shows each consumer or, if one is named, each of its partitions. Press q or
/// Ctrl-C to quit. Scroll with the arrow keys, j, k, Page Up, Page Down, Home and
/// End. If the rows do not fit, those that need attention are listed first.
///
/// See `streamlane help status` for the states. Without a terminal, it prints one
/// sample after another. With --json, each sample is the output of `status`.
///
/// The exit status is that of `status` for the last sample.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Watch {
    /// Topic name (default: all topics)
    topic: Option<String>,
    /// Consumer name (default: all consumers)
    consumer: Option<String>,

    /// Refresh interval
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    every: Duration,

    /// Exit after this many refreshes
    #[arg(long, value_name = "N")]
    times: Option<u64>,
}

/// The last successful sample, and the error if a later refresh failed.
struct LastSample {
    overview: Overview,
    rates: RateTracker,
    error: Option<String>,
}

impl Watch {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let admin = global.admin()?.for_monitoring();
        let mut sample = LastSample {
            overview: self.gather(&admin)?,
            rates: RateTracker::default(),
            error: None,
        };
        sample.rates.record(&sample.overview);
        if !global.json && io::stdin().is_terminal() && io::stdout().is_terminal() {
            let endpoint = admin.session()?.endpoint().to_owned();
            let result = self.run_full_screen(&admin, &endpoint, &mut sample);
            ratatui::restore();
            result?;
        } else {
            self.run_plain(&admin, &global.program(), &mut sample, out)?;
        }
        Ok(sample.overview.exit_status())
    }

    fn run_full_screen(
        &self,
        admin: &Admin,
        endpoint: &str,
        sample: &mut LastSample,
    ) -> io::Result<()> {
        let mut terminal = ratatui::try_init()?;
        let mut view = View::default();
        for _ in 0..self.times.unwrap_or(u64::MAX) {
            let LastSample {
                overview,
                rates,
                error,
            } = &*sample;
            let named = self.consumer.as_ref().and(overview.consumers().next());
            let (lines, problem) = (
                consumer_lines(overview, rates),
                overview.problems.first().map(status::headline),
            );
            let partition_rates = named.map(|progress| rates.of(progress)).unwrap_or_default();
            let screen = named.map(|progress| Screen {
                endpoint,
                progress,
                rates: &partition_rates,
                total: rates.total(progress),
                error: error.as_deref().or(problem.as_deref()),
            });
            let refresh_ns = now_ns() + self.every.as_nanos() as u64;
            // Redraw after each key press or resize, without querying Redis.
            loop {
                terminal.draw(|frame| match &screen {
                    Some(screen) => view.draw(screen, frame),
                    None => view.draw_lines(endpoint, &lines, error.as_deref(), frame),
                })?;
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

    fn run_plain(
        &self,
        admin: &Admin,
        program: &str,
        sample: &mut LastSample,
        out: &mut Output,
    ) -> Result<()> {
        for n in 0..self.times.unwrap_or(u64::MAX) {
            if n > 0 {
                sleep(self.every);
                self.refresh(admin, sample);
                out.line("")?;
            }
            if let Some(error) = &sample.error {
                print_err(format_args!("{}: {error}", format_time(now())));
            } else if self.consumer.is_some() || out.is_json() {
                status::show(out, &sample.overview.clone().with_program(program))?;
            } else {
                out.lines(consumer_lines(&sample.overview, &sample.rates).join("\n"))?;
            }
            out.flush()?;
        }
        sample
            .error
            .take()
            .map(CliError::failed)
            .map_or(Ok(()), Err)
    }

    fn gather(&self, admin: &Admin) -> Result<Overview> {
        Overview::gather(admin, self.topic.as_deref(), self.consumer.as_deref())
    }

    /// Fetches a new sample, keeping the previous one on error.
    fn refresh(&self, admin: &Admin, sample: &mut LastSample) {
        match self.gather(admin) {
            Ok(overview) => {
                sample.rates.record(&overview);
                (sample.overview, sample.error) = (overview, None);
            }
            Err(e) => sample.error = Some(e.to_string()),
        }
    }
}
