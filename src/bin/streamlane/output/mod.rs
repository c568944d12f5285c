//! Everything that the tool prints.
//!
//! Results go to stdout through [`Output`], with the help of `format`, `table`, `json` and `entry`.
//! Logs (`stderr`), progress bars (`progress`) and prompts (`confirm`) go to stderr.
//! All of them escape control characters, except for [`Output::raw`].

mod confirm;
pub(crate) mod entry;
pub(crate) mod format;
pub(crate) mod json;
pub(crate) mod progress;
pub(crate) mod stderr;
pub(crate) mod table;

use std::{
    fmt::Display,
    io::{self, BufWriter, IsTerminal, Write},
};

use serde::Serialize;
use streamlane::__private::{Escaped, escape_json};

use crate::{
    args::{ConfirmArgs, GlobalArgs, LimitArgs},
    exit::Result,
};

/// Stdout that discards all output once its reader has exited, as with `| head`, so that the command still finishes.
#[derive(Default)]
struct Stdout {
    is_closed: bool,
}

impl Stdout {
    /// Runs `write`, or returns `discarded` if the pipe is closed.
    fn unless_closed<T>(
        &mut self,
        discarded: T,
        write: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        if !self.is_closed {
            match write() {
                Err(e) if e.kind() == io::ErrorKind::BrokenPipe => self.is_closed = true,
                result => return result,
            }
        }
        Ok(discarded)
    }
}

impl Write for Stdout {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.unless_closed(buf.len(), || io::stdout().write(buf))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.unless_closed((), || io::stdout().flush())
    }
}

/// Buffered stdout in text or JSON mode.
pub(crate) struct Output {
    stdout: BufWriter<Stdout>,
    json: bool,
    auto_flush: bool,
}

impl Output {
    pub(crate) fn new(json: bool) -> Self {
        Self {
            stdout: BufWriter::new(Stdout::default()),
            json,
            auto_flush: io::stdout().is_terminal(),
        }
    }

    /// Selects JSON mode, for an output that has no other format.
    pub(crate) fn use_json(&mut self) {
        self.json = true;
    }

    /// Flushes after every write.
    pub(crate) fn disable_buffering(&mut self) {
        self.auto_flush = true;
    }

    /// Returns whether a write has found stdout closed. A loop that only prints must then end.
    pub(crate) fn is_closed(&self) -> bool {
        self.stdout.get_ref().is_closed
    }

    pub(crate) fn is_json(&self) -> bool {
        self.json
    }

    /// Writes a line of text. Does nothing in JSON mode.
    pub(crate) fn line(&mut self, text: impl Display) -> Result<()> {
        if !self.json {
            writeln!(self.stdout, "{}", Escaped(text))?;
            self.maybe_flush()?;
        }
        Ok(())
    }

    /// Like [`line`](Self::line), for a table or report that escapes the line breaks in its values.
    pub(crate) fn lines(&mut self, text: impl Display) -> Result<()> {
        text.to_string()
            .split('\n')
            .try_for_each(|line| self.line(line))
    }

    /// Writes one line of JSON. Does nothing in text mode.
    pub(crate) fn object(&mut self, object: &impl Serialize) -> Result<()> {
        if self.json {
            let json = serde_json::to_string(object)?;
            writeln!(self.stdout, "{}", escape_json(&json))?;
            self.maybe_flush()?;
        }
        Ok(())
    }

    /// Writes either `object` or `text`, depending on the mode. `text` can have several [lines](Self::lines).
    pub(crate) fn show(&mut self, object: &impl Serialize, text: impl Display) -> Result<()> {
        self.object(object)?;
        self.lines(text)
    }

    /// Reports that a listing has more items than its limit.
    pub(crate) fn report_truncation(&mut self, limit: &LimitArgs) -> Result<()> {
        let note = format!(
            "output truncated after {}; raise --limit to see more",
            limit.get()
        );
        if !limit.is_default() {
            return self.line(note);
        }

        // The user may not know of the default, so the note must not be lost in a pipe or in JSON mode.
        self.flush()?;
        if !self.is_closed() {
            stderr::print_err(format_args!("{note}"));
        }
        Ok(())
    }

    /// Flushes the preview, then prompts for confirmation of `action` unless `--yes` is set. For a dry run, prints
    /// `action` instead and returns `false`.
    pub(crate) fn confirm(
        &mut self,
        global: &GlobalArgs,
        args: &ConfirmArgs,
        action: &str,
    ) -> Result<bool> {
        if args.dry_run {
            self.line(format_args!("{action} Dry run: nothing was changed."))?;
            return Ok(false);
        }
        self.flush()?;
        confirm::require(global.yes, action).map(|()| true)
    }

    pub(crate) fn raw(&mut self, bytes: &[u8]) -> Result<()> {
        self.stdout.write_all(bytes)?;
        self.maybe_flush()
    }

    pub(crate) fn flush(&mut self) -> Result<()> {
        Ok(self.stdout.flush()?)
    }

    fn maybe_flush(&mut self) -> Result<()> {
        if self.auto_flush {
            self.stdout.flush()?;
        }
        Ok(())
    }
}
