//! Reads files and standard input, up to a size limit.

use std::{
    fmt,
    fs::File,
    io::{self, BufRead, BufReader, Read},
    os::fd::AsFd,
};

use encoding_rs_io::DecodeReaderBytesBuilder;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};

use crate::{
    exit::{CliError, Result},
    interrupt,
};

pub(crate) const RAISE_LIMIT: &str = "raise that limit in the --settings file";

const BUFFER_BYTES: usize = 1 << 20;
const BYTE_ORDER_MARKS: [&[u8]; 3] = [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"];
/// Another thread can receive the signal, so a wait for input also checks for Ctrl-C at this interval.
const INTERRUPT_POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};
/// JSON needs up to six bytes for one, as in `\u0001`.
const MAX_JSON_GROWTH: u64 = 6;
/// Room for the fields of a JSON line that are not part of its message, such as the topic.
const MAX_JSON_OVERHEAD: u64 = 64 << 10;

/// Standard input, whose reads fail after a deferred Ctrl-C.
pub(crate) struct Stdin(File);

impl Stdin {
    pub(crate) fn open() -> io::Result<Self> {
        // `poll` would miss the bytes in the buffer of `io::stdin`.
        Ok(Self(io::stdin().as_fd().try_clone_to_owned()?.into()))
    }
}

impl Read for Stdin {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while !interrupt::is_received() {
            let fds = &mut [PollFd::new(&self.0, PollFlags::IN)];
            match poll(fds, Some(&INTERRUPT_POLL_INTERVAL)) {
                Ok(0) | Err(Errno::INTR) => {}
                _ => return self.0.read(buf),
            }
        }
        Err(io::Error::other("interrupted"))
    }
}

/// Removes a byte order mark, and converts UTF-16 that has one to UTF-8. Other input is unchanged.
/// Blocks until the input starts.
pub(crate) fn decode(input: impl Read + 'static) -> Box<dyn Read> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
    let may_have_mark = |start: &[u8]| {
        let matches = |mark: &&[u8]| mark.iter().zip(start).all(|(a, b)| a == b);
        BYTE_ORDER_MARKS.iter().any(matches)
    };

    // The decoder waits for three bytes, which would hold back a shorter first line.
    match input.fill_buf() {
        // A terminal reports its end only once.
        Ok([]) => Box::new(io::empty()),
        Ok(start) if !may_have_mark(start) => Box::new(input),
        // After an error, the next read reports it.
        _ => Box::new(
            DecodeReaderBytesBuilder::new()
                .utf8_passthru(true)
                .strip_bom(true)
                .build_with_buffer(input, vec![0; BUFFER_BYTES])
                .expect("the buffer has at least four bytes"),
        ),
    }
}

/// Reads all of `input`. If it exceeds `max_message_bytes`, stops and returns an error that ends with `remedy`.
pub(crate) fn read_all(input: impl Read, max_message_bytes: u32, remedy: &str) -> Result<Vec<u8>> {
    let limit = u64::from(max_message_bytes);
    let mut bytes = Vec::new();
    let read = input.take(limit + 1).read_to_end(&mut bytes);
    let len = read.map_err(|e| CliError::failed(format!("the input cannot be read: {e}")))?;
    if len as u64 > limit {
        return Err(CliError::usage(format!(
            "nothing was sent, because the input exceeds max_message_bytes ({limit}); {remedy}"
        )));
    }
    Ok(bytes)
}

/// Returns whether a line has only ASCII whitespace. A spreadsheet saves an empty row as tabs.
pub(crate) fn is_blank(line: &[u8]) -> bool {
    line.trim_ascii().is_empty()
}

/// The reason why a line was not read.
#[derive(Debug)]
pub(crate) enum LineError {
    Io(io::Error),
    /// The number of the line, and the rest of the sentence "line N".
    Invalid(u64, String),
}

impl LineError {
    /// Adds the `effect` of the command so far, such as "nothing was changed".
    pub(crate) fn with_effect(&self, effect: impl fmt::Display) -> CliError {
        match self {
            Self::Io(e) => CliError::failed(format!("the input cannot be read: {e}; {effect}")),
            Self::Invalid(n, reason) => CliError::usage(format!("line {n} {reason}; {effect}")),
        }
    }
}

/// Reads [decoded](decode) lines that end in LF or CR LF.
pub(crate) struct LineReader {
    input: BufReader<Box<dyn Read>>,
    max_message_bytes: u32,
    max_line_bytes: u64,
    number: u64,
}

impl LineReader {
    /// Reads lines that each have a body, or a key, a tab and a body.
    pub(crate) fn plain(input: impl Read + 'static, max_message_bytes: u32) -> Self {
        Self {
            input: BufReader::with_capacity(BUFFER_BYTES, decode(input)),
            max_message_bytes,
            max_line_bytes: u64::from(max_message_bytes) + 1,
            number: 0,
        }
    }

    /// Reads lines that each have a JSON object.
    pub(crate) fn json(input: impl Read + 'static, max_message_bytes: u32) -> Self {
        Self {
            max_line_bytes: u64::from(max_message_bytes) * MAX_JSON_GROWTH + MAX_JSON_OVERHEAD,
            ..Self::plain(input, max_message_bytes)
        }
    }

    /// The number of the last line that was read, counted from 1.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Returns whether [`read_line`](Self::read_line) needs no further input.
    pub(crate) fn has_buffered_line(&self) -> bool {
        self.input.buffer().contains(&b'\n')
    }

    /// Returns the next line without its ending, or `None` at the end of the input.
    pub(crate) fn read_line(&mut self) -> std::result::Result<Option<Vec<u8>>, LineError> {
        let mut line = Vec::new();
        let mut input = (&mut self.input).take(self.max_line_bytes + b"\r\n".len() as u64);
        if input.read_until(b'\n', &mut line).map_err(LineError::Io)? == 0 {
            return Ok(None);
        }

        self.number += 1;
        let has_line_feed = line.pop_if(|last| *last == b'\n').is_some();
        line.pop_if(|last| *last == b'\r');

        // In input that has line feeds, a CR is data. For example, it separates the segments of an HL7 message.
        let reason = if self.number == 1 && !has_line_feed && line.contains(&b'\r') {
            r"has carriage returns (CR) but no line feed; if they end lines, convert them with `tr '\r' '\n'`".into()
        } else if line.len() as u64 > self.max_line_bytes {
            let limit = self.max_message_bytes;
            format!("exceeds max_message_bytes ({limit}); check the line endings of the input")
        } else {
            return Ok(Some(line));
        };
        Err(LineError::Invalid(self.number, reason))
    }
}
