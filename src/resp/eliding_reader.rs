//! Reads replies while discarding long strings, so that memory use does not depend on entry sizes.

use std::time::Duration;

use super::{Cursor, Head, ParseError};
use crate::{
    error::{Error, ErrorKind, Result},
    net::Connection,
    runtime::Deadline,
};

/// Longer strings are replaced with empty strings.
const MAX_STRING_BYTES: usize = 256;
/// Also limits the length of a line.
const BUFFER_BYTES: usize = 8 * 1024;

/// A reusable reply reader that discards long strings.
#[derive(Debug, Default)]
pub(crate) struct ElidingReader {
    bytes: Vec<u8>,
    at: usize,
    filled: usize,
    /// The reply so far, without its long strings.
    kept: Vec<u8>,
}

/// The data that follows a RESP header line.
enum LineHeader {
    /// This number of further values.
    Values(usize),
    /// A string of this length.
    Text(usize),
}

impl ElidingReader {
    /// Sends `commands` and passes all `n` replies, including error replies, to `take` within
    /// `timeout`. Does not allocate in steady state.
    ///
    /// # Errors
    ///
    /// After any error the connection must be closed.
    pub(crate) fn exchange(
        &mut self,
        connection: &mut Connection,
        commands: &[u8],
        n: usize,
        timeout: Duration,
        mut take: impl FnMut(usize, &[u8]),
    ) -> Result<()> {
        let deadline = Deadline::after(timeout);
        self.bytes.resize(BUFFER_BYTES, 0);
        (self.at, self.filled) = (0, 0);
        connection.send(commands, timeout)?;
        for i in 0..n {
            self.next(|buf| connection.recv(buf, Duration::ZERO, deadline.reply_timeout()?))?;
            take(i, &self.kept);
        }
        if self.at < self.filled {
            return Err(protocol_error("unexpected trailing data"));
        }
        Ok(())
    }

    /// Receives one whole reply into `kept`.
    fn next(&mut self, mut recv: impl FnMut(&mut [u8]) -> Result<usize>) -> Result<()> {
        self.kept.clear();
        let mut left = 1usize;
        while left > 0 {
            left -= 1;
            let line = loop {
                let buffered = &self.bytes[self.at..self.filled];
                match buffered.windows(2).position(|w| w == b"\r\n") {
                    Some(end) => break self.at..self.at + end + 2,
                    None => self.receive(&mut recv)?,
                }
            };
            self.at = line.end;
            let line = &self.bytes[line];
            match parse_header(line)? {
                LineHeader::Values(n) => {
                    left = left.saturating_add(n);
                    self.kept.extend_from_slice(line);
                }
                LineHeader::Text(n) if n <= MAX_STRING_BYTES => {
                    self.kept.extend_from_slice(line);
                    while self.filled - self.at < n + 2 {
                        self.receive(&mut recv)?;
                    }
                    let text = self.at..self.at + n + 2;
                    self.at = text.end;
                    self.kept.extend_from_slice(&self.bytes[text]);
                }
                LineHeader::Text(n) => {
                    self.kept.extend_from_slice(b"$0\r\n\r\n");
                    let mut n = n.saturating_add(2);
                    while n > self.filled - self.at {
                        n -= self.filled - self.at;
                        self.at = self.filled;
                        self.receive(&mut recv)?;
                    }
                    self.at += n;
                }
            }
        }
        Ok(())
    }

    /// Compacts the buffer and reads once.
    fn receive(&mut self, recv: &mut impl FnMut(&mut [u8]) -> Result<usize>) -> Result<()> {
        self.bytes.copy_within(self.at..self.filled, 0);
        (self.at, self.filled) = (0, self.filled - self.at);
        if self.filled == self.bytes.len() {
            return Err(protocol_error("a line that is too long"));
        }
        self.filled += recv(&mut self.bytes[self.filled..])?;
        Ok(())
    }
}

fn parse_header(line: &[u8]) -> Result<LineHeader> {
    if matches!(line[0], b'$' | b'=' | b'!') {
        let digits = &line[1..line.len() - 2];
        let n = std::str::from_utf8(digits)
            .ok()
            .and_then(|n| n.parse().ok());
        return match n {
            Some(n) => Ok(LineHeader::Text(n)),
            None if digits == b"-1" => Ok(LineHeader::Values(0)),
            None => Err(protocol_error("an invalid length")),
        };
    }
    let more = match Cursor::new(line, 0).head() {
        Ok(Head::Array(n)) => n,
        Ok(Head::Map(n)) => n.saturating_mul(2),
        // Pushes and attributes precede the actual value.
        Ok(Head::Push(n)) => n.saturating_add(1),
        Ok(Head::Attribute(n)) => n.saturating_mul(2).saturating_add(1),
        Ok(Head::Text(_) | Head::Error(_) | Head::Nil | Head::Scalar(_)) => 0,
        Err(ParseError::Invalid(reason)) => return Err(protocol_error(reason)),
        Err(ParseError::Incomplete(_)) => return Err(protocol_error("an unfinished line")),
    };
    Ok(LineHeader::Values(more))
}

#[cold]
fn protocol_error(reason: &'static str) -> Error {
    let description = format!("the reply has {reason}");
    Error::new(ErrorKind::Protocol, "receive", description)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Parses `n` replies from fragmented input. Returns them and the buffer memory used.
    fn read_all(bytes: &[u8], chunk: usize, n: usize) -> Result<(Vec<String>, usize)> {
        let mut reader = ElidingReader {
            bytes: vec![0; BUFFER_BYTES],
            ..ElidingReader::default()
        };
        let (mut rest, mut replies) = (bytes, Vec::new());
        for _ in 0..n {
            reader.next(|buf| {
                let n = chunk.min(buf.len()).min(rest.len());
                if n == 0 {
                    return Err(Error::new(ErrorKind::Io, "receive", "the end"));
                }
                buf[..n].copy_from_slice(&rest[..n]);
                rest = &rest[n..];
                Ok(n)
            })?;
            replies.push(String::from_utf8_lossy(&reader.kept).into_owned());
        }
        assert!(
            rest.is_empty() && reader.at == reader.filled,
            "all input should be consumed"
        );
        Ok((replies, reader.bytes.len() + reader.kept.capacity()))
    }

    #[test]
    fn only_long_strings_are_discarded() {
        let long = "x\r\n".repeat(2_000_000);
        let replies = [
            ":12\r\n".to_owned(),
            "+OK\r\n".to_owned(),
            "-ERR no\r\n".to_owned(),
            "$-1\r\n".to_owned(),
            "*-1\r\n".to_owned(),
            "*2\r\n$1\r\na\r\n*1\r\n%1\r\n+k\r\n_\r\n".to_owned(),
            format!("*3\r\n$4\r\nname\r\n${}\r\n{long}\r\n:7\r\n", long.len()),
        ];
        let bytes = replies.concat();
        for chunk in [1, 7, 1000, usize::MAX] {
            let (got, buf) = read_all(bytes.as_bytes(), chunk, replies.len()).unwrap();
            assert_eq!(got[..6], replies[..6]);
            assert_eq!(got[6], "*3\r\n$4\r\nname\r\n$0\r\n\r\n:7\r\n");
            assert!(buf < 2 * BUFFER_BYTES, "{buf}");
        }
    }

    #[test]
    fn invalid_resp_is_rejected() {
        for bytes in ["$x\r\n", "$-2\r\n", "*x\r\n", "?\r\n"] {
            let e = read_all(bytes.as_bytes(), 3, 1).unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Protocol, "{bytes:?}: {e}");
        }
        let endless = format!("+{}", "x".repeat(2 * BUFFER_BYTES));
        let e = read_all(endless.as_bytes(), 100, 1).unwrap_err();
        assert!(e.to_string().contains("too long"), "{e}");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200), chunk in 1..9usize) {
            let mut reader = ElidingReader { bytes: vec![0; BUFFER_BYTES], ..ElidingReader::default() };
            let mut rest = &bytes[..];
            let _ = reader.next(|buf| {
                let n = chunk.min(rest.len()).min(buf.len());
                buf[..n].copy_from_slice(&rest[..n]);
                rest = &rest[n..];
                if n == 0 { Err(protocol_error("an end")) } else { Ok(n) }
            });
        }
    }
}
