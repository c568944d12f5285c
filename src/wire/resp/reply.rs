//! A complete reply that borrows the receive buffer.

use super::parser::{Cursor, Head};
use crate::error::{Error, ErrorKind, Outcome, Result};

/// One complete reply, which may be an error reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RawReply<'a> {
    pub(super) head: Head,
    pub(super) bytes: &'a [u8],
}

impl<'a> RawReply<'a> {
    #[inline]
    pub(crate) fn head(self) -> Head {
        self.head
    }

    /// Returns the reply in RESP format.
    pub(crate) fn bytes(self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the contents of a string, number or error. Other replies have none.
    #[inline]
    pub(crate) fn contents(self) -> &'a [u8] {
        match self.head {
            Head::Text(range) | Head::Error(range) | Head::Scalar(range) => range.of(self.bytes),
            _ => b"",
        }
    }

    /// Fails if this is an error reply.
    #[inline]
    pub(crate) fn check(self) -> Result<()> {
        match self.head {
            Head::Error(_) => Err(Error::server("call", self.contents())),
            _ => Ok(()),
        }
    }

    /// Returns a string or number, or an empty string for nil. Fails on any other reply.
    #[inline]
    pub(crate) fn text(self) -> Result<&'a [u8]> {
        self.check()?;
        match self.head {
            Head::Text(_) | Head::Scalar(_) | Head::Nil => Ok(self.contents()),
            _ => Err(invalid_reply("an aggregate instead of a simple value")),
        }
    }

    /// Calls `each` with the index and text of every element that is not nil. Fails unless the reply
    /// is an array of `len` strings, numbers and nils.
    pub(crate) fn for_each_value(
        self,
        len: usize,
        mut each: impl FnMut(usize, &'a [u8]),
    ) -> Result<()> {
        self.check()?;
        let mut cursor = Cursor::new(self.bytes, 0);
        if cursor.aggregate() != Ok(Head::Array(len)) {
            return Err(invalid_reply("the wrong number of values"));
        }

        for i in 0..len {
            match cursor.head() {
                Ok(Head::Text(range) | Head::Scalar(range)) => each(i, range.of(self.bytes)),
                Ok(Head::Nil) => {}
                _ => return Err(invalid_reply("an element that is not a simple value")),
            }
        }

        Ok(())
    }
}

/// Returns the message of an error reply.
pub(crate) fn error_text(reply: &[u8]) -> Option<&[u8]> {
    match Cursor::new(reply, 0).head() {
        Ok(Head::Error(text)) => Some(text.of(reply)),
        _ => None,
    }
}

/// Creates the error for a reply that has `defect`. The command may have been executed.
#[cold]
pub(crate) fn invalid_reply(defect: &str) -> Error {
    let message = format!("the reply has {defect}");
    Error::new(ErrorKind::Protocol, "receive", message).with_outcome(Outcome::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(bytes: &[u8]) -> RawReply<'_> {
        let head = Cursor::new(bytes, 0).head().unwrap();
        RawReply { head, bytes }
    }

    #[test]
    fn text_accepts_only_simple_values() {
        for (bytes, expected) in [
            (&b"+OK\r\n"[..], Ok(&b"OK"[..])),
            (b":12\r\n", Ok(b"12")),
            (b"$-1\r\n", Ok(b"")),
            (b"-ERR no\r\n", Err(ErrorKind::Server)),
            (b"*1\r\n:1\r\n", Err(ErrorKind::Protocol)),
        ] {
            assert_eq!(reply(bytes).text().map_err(|e| e.kind()), expected);
        }
    }

    #[test]
    fn values_are_reported_by_index_skipping_nils() {
        for (bytes, expected) in [
            (
                &b"*3\r\n$-1\r\n$3\r\n0-0\r\n$-1\r\n"[..],
                Ok(vec![(1, &b"0-0"[..])]),
            ),
            (b"-WRONGTYPE no hash\r\n", Err(ErrorKind::Server)),
            (b"*2\r\n$-1\r\n$-1\r\n", Err(ErrorKind::Protocol)),
            (b":3\r\n", Err(ErrorKind::Protocol)),
            (
                b"*3\r\n*1\r\n:1\r\n$-1\r\n$-1\r\n",
                Err(ErrorKind::Protocol),
            ),
        ] {
            let mut seen = Vec::new();
            let result = reply(bytes).for_each_value(3, |i, value| seen.push((i, value)));
            assert_eq!(result.map(|()| seen).map_err(|e| e.kind()), expected);
        }
    }

    #[test]
    fn error_text_is_extracted() {
        assert_eq!(error_text(b"-ERR no\r\n"), Some(&b"ERR no"[..]));
        assert_eq!(error_text(b"+ERR no\r\n"), None);
    }
}
