//! `streamlane watch`: a live view of consumer progress.

mod history;
mod terminal;
mod view;

use std::time::Duration;

use streamlane::{Admin, ConsumerProgress};

use crate::{
    end::{End, Failure, Result},
    open::Global,
    out::Out,
    place::{duration, now, wait},
    status,
};

use self::{
    history::History,
    terminal::Terminal,
    view::{Screen, view},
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
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration)]
    every: Duration,

    /// Exit after this many refreshes
    #[arg(long, value_name = "N")]
    times: Option<u64>,
}

/// The last successful sample, and the error if a later refresh failed.
struct Seen {
    progress: ConsumerProgress,
    trouble: Option<String>,
}

impl Watch {
    pub(crate) fn run(&self, global: &Global) -> Result {
        let streams = global.open()?;
        let admin = streams.admin();
        let place = admin.session()?.endpoint().to_owned();
        let mut seen = Seen {
            progress: admin.progress(&self.topic, &self.consumer)?,
            trouble: None,
        };
        let mut history = History::default();
        if !global.json
            && let Some(mut terminal) = Terminal::open()?
        {
            for _ in 0..self.times.unwrap_or(u64::MAX) {
                history.note(&seen.progress);
                let (width, height) = terminal.size();
                let screen = Screen {
                    place: &place,
                    progress: &seen.progress,
                    rates: &history.rates(),
                    trouble: seen.trouble.as_deref(),
                };
                terminal.draw(&view(&screen, width, height))?;
                if terminal.ended_within(self.every)? {
                    break;
                }
                self.look(&admin, &mut seen);
            }
            drop(terminal);
            return Ok(End::well(status::is_well(&seen.progress)));
        }
        self.plainly(global, &admin, seen)
    }

    fn plainly(&self, global: &Global, admin: &Admin, mut seen: Seen) -> Result {
        let mut out = Out::of(global);
        for n in 0..self.times.unwrap_or(u64::MAX) {
            if n > 0 {
                wait(self.every);
                self.look(admin, &mut seen);
                out.line("")?;
            }
            if let Some(trouble) = &seen.trouble {
                crate::stderr::say(format_args!("{}: {trouble}", crate::place::date(now())));
            } else {
                status::show(&mut out, &seen.progress)?;
                out.flush()?;
            }
        }
        if let Some(trouble) = seen.trouble {
            return Err(Failure::failed(trouble));
        }
        Ok(End::well(status::is_well(&seen.progress)))
    }

    /// Fetches a new sample, keeping the previous one on error.
    fn look(&self, admin: &Admin, seen: &mut Seen) {
        match admin.progress(&self.topic, &self.consumer) {
            Ok(progress) => {
                *seen = Seen {
                    progress,
                    trouble: None,
                }
            }
            Err(e) => seen.trouble = Some(e.to_string()),
        }
    }
}
