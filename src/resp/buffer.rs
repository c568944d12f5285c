//! The receive buffer of the reply readers.

use super::parser::{ByteRange, Cursor, Head, ParseResult};

/// Received bytes, of which `at..filled` are unread.
#[derive(Debug, Default)]
pub(crate) struct ReadBuffer {
    bytes: Vec<u8>,
    at: usize,
    filled: usize,
}

impl ReadBuffer {
    pub(crate) fn capacity(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn grow_to(&mut self, capacity: usize) {
        self.bytes.resize(capacity.max(self.capacity()), 0);
    }

    #[inline]
    pub(crate) fn clear(&mut self) {
        (self.at, self.filled) = (0, 0);
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.at == self.filled
    }

    pub(crate) fn unread(&self) -> &[u8] {
        &self.bytes[self.at..self.filled]
    }

    /// Marks `n` bytes as read and returns them.
    pub(crate) fn consume(&mut self, n: usize) -> &[u8] {
        self.at += n;
        &self.bytes[self.at - n..self.at]
    }

    /// Consumes a scalar or the header of an aggregate. Consumes nothing on error.
    #[inline]
    pub(crate) fn consume_head(&mut self) -> ParseResult<Head> {
        let mut cursor = Cursor::new(&self.bytes[..self.filled], self.at);
        let head = cursor.head()?;
        self.at = cursor.at();
        Ok(head)
    }

    /// Returns the bytes of a consumed head. The span is valid until the next [`Self::spare`].
    #[inline]
    pub(crate) fn get(&self, span: ByteRange) -> &[u8] {
        span.of(&self.bytes)
    }

    /// Moves the unread bytes to the front and returns the free space, which may be empty.
    #[inline]
    pub(crate) fn spare(&mut self) -> &mut [u8] {
        if self.is_empty() {
            self.clear();
        } else if self.at > 0 {
            self.bytes.copy_within(self.at..self.filled, 0);
            (self.at, self.filled) = (0, self.filled - self.at);
        }
        &mut self.bytes[self.filled..]
    }

    /// Records that `n` bytes were written to [`Self::spare`].
    #[inline]
    pub(crate) fn advance(&mut self, n: usize) {
        self.filled += n;
    }
}
