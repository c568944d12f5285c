//! Full-screen terminal output and unbuffered key input.

use std::{
    io::{self, IsTerminal, Read, Write},
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr},
};
use streamlane::testing::now_ns;

use crate::exit::Result;

/// Switches to the alternate screen and hides the cursor.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
const HOME: &str = "\x1b[H";
const REST_OF_LINE: &str = "\x1b[K";
const REST_OF_SCREEN: &str = "\x1b[J";

/// Used if the terminal does not report its size.
const DEFAULT_SIZE: (usize, usize) = (80, 24);

/// Restores the original terminal mode when dropped.
pub(super) struct Terminal {
    original: Termios,
}

#[expect(
    clippy::unused_self,
    reason = "`self` proves that the terminal is in full-screen mode"
)]
impl Terminal {
    /// Returns `None` unless both stdin and stdout are terminals.
    pub(super) fn open() -> Result<Option<Self>> {
        if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
            return Ok(None);
        }
        let original = tcgetattr(io::stdin()).map_err(io::Error::from)?;
        let mut raw = original.clone();
        // Read Ctrl-C as input instead of a signal, so that `Drop` can restore the terminal.
        raw.local_modes -= LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG;
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).map_err(io::Error::from)?;
        let terminal = Self { original };
        terminal.write(ENTER)?;
        Ok(Some(terminal))
    }

    /// Returns `(columns, rows)`.
    pub(super) fn size(&self) -> (usize, usize) {
        match tcgetwinsize(io::stdout()) {
            Ok(size) if size.ws_col > 0 && size.ws_row > 0 => {
                (size.ws_col.into(), size.ws_row.into())
            }
            _ => DEFAULT_SIZE,
        }
    }

    /// Replaces the screen contents.
    pub(super) fn draw(&mut self, lines: &[String]) -> Result<()> {
        let mut text = String::from(HOME);
        for (n, line) in lines.iter().enumerate() {
            // A newline after the last row would scroll the screen.
            text += if n > 0 { "\r\n" } else { "" };
            text += line;
            text += REST_OF_LINE;
        }
        text += REST_OF_SCREEN;
        Ok(self.write(&text)?)
    }

    /// Waits up to `time` and returns whether a quit key was pressed.
    pub(super) fn wait_for_quit(&mut self, time: Duration) -> Result<bool> {
        let until = now_ns() + u64::try_from(time.as_nanos()).unwrap_or(u64::MAX / 2);
        loop {
            let left = Duration::from_nanos(until.saturating_sub(now_ns()));
            let stdin = io::stdin();
            let mut fds = [PollFd::new(&stdin, PollFlags::IN)];
            let left = Timespec::try_from(left).ok();
            match poll(&mut fds, left.as_ref()) {
                // EINTR can be caused by a window resize.
                Ok(0) | Err(rustix::io::Errno::INTR) => return Ok(false),
                Ok(_) => {}
                Err(e) => return Err(io::Error::from(e).into()),
            }
            let mut key = [0];
            if stdin.lock().read(&mut key)? == 0 || is_quit_key(key[0]) {
                return Ok(true);
            }
        }
    }

    fn write(&self, text: &str) -> io::Result<()> {
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes())?;
        out.flush()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // Errors cannot be reported from `drop`.
        let _ = self.write(LEAVE);
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.original);
    }
}

/// q, Q, ctrl-c, ctrl-d.
fn is_quit_key(key: u8) -> bool {
    matches!(key, b'q' | b'Q' | 0x03 | 0x04)
}
