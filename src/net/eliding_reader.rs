//! Reads replies while discarding long strings, so that memory use does not depend on entry sizes.

use std::time::Duration;

use super::{connection::Connection, short_reply_reader::protocol_error};
use crate::{
    error::Result,
    resp::{Cursor, ParseError, ReadBuffer},
    runtime::Deadline,
};

/// Longer strings are replaced with empty strings.
const MAX_STRING_BYTES: usize = 256;
/// Also limits the length of a line.
const BUFFER_BYTES: usize = 8 * 1024;

/// A reusable reply reader that discards long strings.
#[derive(Debug, Default)]
pub(crate) struct ElidingReader {
    buffer: ReadBuffer,
    /// The reply so far, without its long strings.
    kept: Vec<u8>,
    received_bytes: usize,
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
        self.buffer.clear();
        self.received_bytes = 0;
        connection.send(commands, timeout)?;
        for i in 0..n {
            self.next(|buf| connection.recv(buf, Duration::ZERO, deadline.reply_timeout()?))?;
            take(i, &self.kept);
        }
        if !self.buffer.is_empty() {
            return Err(protocol_error("unexpected trailing data"));
        }
        Ok(())
    }

    /// Returns the size of the replies of the last exchange, including their long strings.
    pub(crate) fn received_bytes(&self) -> usize {
        self.received_bytes
    }

    /// Receives one whole reply into `kept`.
    fn next(&mut self, mut recv: impl FnMut(&mut [u8]) -> Result<usize>) -> Result<()> {
        self.buffer.grow_to(BUFFER_BYTES);
        self.kept.clear();
        let mut left = 1usize;
        while left > 0 {
            left -= 1;
            let line = loop {
                match self.buffer.unread().windows(2).position(|w| w == b"\r\n") {
                    Some(end) => break self.buffer.consume(end + 2),
                    None => self.receive(&mut recv)?,
                }
            };
            match parse_header(line)? {
                LineHeader::Values(n) => {
                    left = left.saturating_add(n);
                    self.kept.extend_from_slice(line);
                }
                LineHeader::Text(n) if n <= MAX_STRING_BYTES => {
                    self.kept.extend_from_slice(line);
                    while self.buffer.unread().len() < n + 2 {
                        self.receive(&mut recv)?;
                    }
                    self.kept.extend_from_slice(self.buffer.consume(n + 2));
                }
                LineHeader::Text(n) => {
                    self.kept.extend_from_slice(b"$0\r\n\r\n");
                    let mut n = n.saturating_add(2);
                    while n > self.buffer.unread().len() {
                        n -= self.buffer.unread().len();
                        self.buffer.clear();
                        self.receive(&mut recv)?;
                    }
                    self.buffer.consume(n);
                }
            }
        }
        Ok(())
    }

    /// Compacts the buffer and reads once.
    fn receive(&mut self, recv: &mut impl FnMut(&mut [u8]) -> Result<usize>) -> Result<()> {
        let n = match self.buffer.spare() {
            [] => return Err(protocol_error("a line that is too long")),
            spare => recv(spare)?,
        };
        self.received_bytes += n;
        self.buffer.advance(n);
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
    match Cursor::new(line, 0).head() {
        Ok(head) => Ok(LineHeader::Values(head.following_values())),
        Err(ParseError::Invalid(reason)) => Err(protocol_error(reason)),
        Err(ParseError::Incomplete(_)) => Err(protocol_error("an unfinished line")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::error::{Error, ErrorKind};

    /// Parses `n` replies from fragmented input. Returns them and the buffer memory used.
    fn read_all(bytes: &[u8], chunk: usize, n: usize) -> Result<(Vec<String>, usize)> {
        let mut reader = ElidingReader::default();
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
            rest.is_empty() && reader.buffer.is_empty(),
            "all input should be consumed"
        );
        Ok((replies, reader.buffer.capacity() + reader.kept.capacity()))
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
            let mut reader = ElidingReader::default();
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
