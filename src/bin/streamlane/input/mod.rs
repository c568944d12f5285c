//! Reads files and standard input, up to a size limit.

mod json_size;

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

use self::json_size::{JsonSize, Refusal};
use crate::{
    exit::{CliError, Result},
    interrupt,
};

pub(crate) const ONE_OBJECT_PER_LINE: &str =
    "each line needs one whole object, as `jq -c` prints it";
pub(crate) const RAISE_LIMIT: &str = "raise that limit in the --settings file";

const BUFFER_BYTES: usize = 1 << 20;
const BYTE_ORDER_MARKS: [&[u8]; 3] = [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"];
/// Another thread can receive the signal, so a wait for input also checks for Ctrl-C at this interval.
const INTERRUPT_POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};
/// The size of a long line is checked after each part of this length.
const CHECK_INTERVAL_BYTES: u64 = json_size::MAX_OVERHEAD;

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
    is_json: bool,
    number: u64,
}

impl LineReader {
    /// Reads lines that each have a body, or a key, a tab and a body.
    pub(crate) fn plain(input: impl Read + 'static, max_message_bytes: u32) -> Self {
        Self {
            input: BufReader::with_capacity(BUFFER_BYTES, decode(input)),
            max_message_bytes,
            is_json: false,
            number: 0,
        }
    }

    /// Reads lines that each have a JSON object.
    pub(crate) fn json(input: impl Read + 'static, max_message_bytes: u32) -> Self {
        Self {
            is_json: true,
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
        let mut json_size = JsonSize::default();
        let (has_line_feed, checked) = loop {
            let mut input = (&mut self.input).take(CHECK_INTERVAL_BYTES);
            let len = input.read_until(b'\n', &mut line).map_err(LineError::Io)?;
            let has_line_feed = line.last() == Some(&b'\n');
            let checked = self.check_size(&line, &mut json_size);
            if has_line_feed || checked.is_err() || (len as u64) < CHECK_INTERVAL_BYTES {
                break (has_line_feed, checked);
            }
        };
        if line.is_empty() {
            return Ok(None);
        }

        self.number += 1;
        line.truncate(without_ending(&line).len());

        // In input that has line feeds, a CR is data. For example, it separates the segments of an HL7 message.
        let reason = match checked {
            _ if self.number == 1 && !has_line_feed && line.contains(&b'\r') => {
                r"has carriage returns (CR) but no line feed; if they end lines, convert them with `tr '\r' '\n'`".into()
            }
            Err(Refusal::TooLarge) => {
                let limit = self.max_message_bytes;
                format!("exceeds max_message_bytes ({limit}); check the line endings of the input, or raise the limit in --settings")
            }
            Err(Refusal::NotOneObject) => format!("is not one JSON object; {ONE_OBJECT_PER_LINE}"),
            Ok(()) => return Ok(Some(line)),
        };
        Err(LineError::Invalid(self.number, reason))
    }

    /// Fails if no valid line starts with `line`.
    fn check_size(
        &self,
        line: &[u8],
        json_size: &mut JsonSize,
    ) -> std::result::Result<(), Refusal> {
        if self.is_json {
            // A short line is within every limit, and the parser describes its errors better.
            if (line.len() as u64) < CHECK_INTERVAL_BYTES {
                return Ok(());
            }
            return json_size.check(line, self.max_message_bytes);
        }

        // The tab after a key is not part of the message.
        if without_ending(line).len() as u64 > u64::from(self.max_message_bytes) + 1 {
            return Err(Refusal::TooLarge);
        }
        Ok(())
    }
}

fn without_ending(line: &[u8]) -> &[u8] {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.strip_suffix(b"\r").unwrap_or(line)
}
