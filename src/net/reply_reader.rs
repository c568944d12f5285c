//! Reads complete replies from a socket under a single deadline.

use std::{io, time::Instant};

use super::socket::Socket;
use crate::resp::{Cursor, Head, ParseError, ReadBuffer};

const MIN_BUFFER_BYTES: usize = 8 * 1024;
/// Larger buffers are freed once empty.
const MAX_RETAINED_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct ReplyReader(ReadBuffer);

impl ReplyReader {
    /// Reads the next reply of any size and type.
    ///
    /// Fails like [`Socket::recv_until`], or with `InvalidData` for invalid RESP. The connection is
    /// unusable after an error.
    pub(super) fn next(&mut self, socket: &Socket, deadline: Instant) -> io::Result<&[u8]> {
        let buffer = &mut self.0;
        if buffer.is_empty() && buffer.capacity() > MAX_RETAINED_BYTES {
            *buffer = ReadBuffer::default();
        }
        let mut needed = 1;
        loop {
            while buffer.unread().len() < needed {
                if buffer.spare().is_empty() {
                    // Grow by doubling, because the length announced by the peer is untrusted.
                    buffer.grow_to((buffer.capacity() * 2).max(MIN_BUFFER_BYTES));
                }
                let n = socket.recv_until(buffer.spare(), deadline)?;
                buffer.advance(n);
            }
            let mut cursor = Cursor::new(buffer.unread(), 0);
            match cursor.skip().map(|()| cursor.at()) {
                Ok(len) => return Ok(buffer.consume(len)),
                Err(ParseError::Incomplete(len)) => needed = len,
                Err(ParseError::Invalid(reason)) => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
                }
            }
        }
    }

    /// Returns the bytes received after the last reply.
    pub(super) fn unread(&self) -> &[u8] {
        self.0.unread()
    }
}

/// Returns the message of a RESP2 or RESP3 error reply.
pub(super) fn error_text(reply: &[u8]) -> Option<&[u8]> {
    match Cursor::new(reply, 0).head() {
        Ok(Head::Error(text)) => Some(text.of(reply)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::{thread, time::Duration};

    use super::*;
    use crate::runtime::clock;

    const LONG: Duration = Duration::from_secs(20);

    fn deadline() -> Instant {
        clock::now() + LONG
    }

    #[test]
    fn fragmented_replies_are_reassembled() {
        let big = format!("$100000\r\n{}\r\n", "x".repeat(100_000));
        let wire = format!("+OK\r\n*2\r\n:1\r\n$2\r\nab\r\n{big}-ERR no\r\n");
        let (ours, theirs) = Socket::pair();
        for step in [1 << 20, 4093, 7] {
            thread::scope(|s| {
                s.spawn(|| {
                    for chunk in wire.as_bytes().chunks(step) {
                        theirs.send_all(chunk, LONG).unwrap();
                    }
                });
                let mut replies = ReplyReader::default();
                for want in ["+OK\r\n", "*2\r\n:1\r\n$2\r\nab\r\n", &big, "-ERR no\r\n"] {
                    let reply = replies.next(&ours, deadline()).unwrap();
                    assert_eq!(reply, want.as_bytes());
                }
                assert!(replies.unread().is_empty());
            });
        }
    }

    #[test]
    fn slow_reply_does_not_extend_deadline() {
        let (ours, theirs) = Socket::pair();
        let time = Duration::from_millis(100);
        thread::scope(|s| {
            let reader = s.spawn(|| {
                let mut replies = ReplyReader::default();
                let r = replies.next(&ours, clock::now() + time);
                ours.shutdown();
                r.unwrap_err().kind()
            });
            // Send fragments until the reader disconnects.
            while theirs.send_all(b"*1\r\n", LONG).is_ok() {
                let silent = theirs.recv(&mut [0], Duration::from_millis(10));
                assert!(silent.is_err());
            }
            assert_eq!(reader.join().unwrap(), io::ErrorKind::TimedOut);
        });
    }

    #[test]
    fn invalid_resp_is_rejected_and_error_text_is_extracted() {
        let (ours, theirs) = Socket::pair();
        theirs.send_all(b"HTTP/1.1 400\r\n", LONG).unwrap();
        let mut replies = ReplyReader::default();
        let e = replies.next(&ours, deadline()).unwrap_err();
        assert_eq!(e.kind(), io::ErrorKind::InvalidData);
        assert!(replies.unread().starts_with(b"HTTP"));

        assert_eq!(error_text(b"-ERR no\r\n"), Some(&b"ERR no"[..]));
        assert_eq!(error_text(b"!6\r\nERR no\r\n"), Some(&b"ERR no"[..]));
        assert_eq!(error_text(b"+ERR no\r\n"), None);
    }
}
