//! Buffers received bytes and splits them into complete replies.

use std::io;

use super::{
    parser::{Cursor, Head, ParseError},
    reply::RawReply,
};

/// Enough for a few hundred IDs.
const MIN_BUFFER_BYTES: usize = 16 * 1024;
/// The buffer grows if it has less free space.
const MIN_SPARE_BYTES: usize = 1024;
/// A larger buffer is freed once it is empty.
const MAX_RETAINED_BYTES: usize = 1 << 20;
/// Twice the largest message. A peer that never ends its reply must not use all memory.
const MAX_REPLY_BYTES: usize = 1 << 30;
/// The encoded size of a string of 256 bytes. Longer strings can be dropped.
const MAX_SHORT_STRING_BYTES: usize = 264;
/// Replaces a dropped string. It is no longer than that string's header.
const EMPTY_STRING: &[u8] = b"$0\r\n\r\n";

/// Reads replies of any type, up to 1 GiB. Does not allocate once its buffer fits them.
///
/// After an error, the connection is out of sync and must be closed.
#[derive(Debug)]
pub(crate) struct ReplyReader {
    buffer: Vec<u8>,
    max_bytes: usize,
    /// The unread bytes are `at..filled`.
    at: usize,
    filled: usize,
    /// The head and offset of the current reply, which ends at `at`.
    current: Option<(Head, usize)>,
    partial: PartialReply,
    drops_long_strings: bool,
    dropped_bytes: usize,
}

/// The progress through an incomplete reply, so that each value is parsed only once.
#[derive(Debug, Default)]
struct PartialReply {
    /// The number of unread bytes that were parsed.
    len: usize,
    /// The number of values that must follow them.
    missing_values: usize,
    /// The rest of a long string, which precedes those values.
    bytes_to_drop: usize,
}

#[derive(Debug)]
pub(crate) enum ReadError<E> {
    Receive(E),
    /// The bytes are not valid RESP.
    Invalid(&'static str),
}

impl From<ReadError<io::Error>> for io::Error {
    fn from(e: ReadError<io::Error>) -> Self {
        match e {
            ReadError::Receive(e) => e,
            ReadError::Invalid(defect) => Self::new(io::ErrorKind::InvalidData, defect),
        }
    }
}

impl Default for ReplyReader {
    fn default() -> Self {
        Self::with_limit(MAX_REPLY_BYTES)
    }
}

impl ReplyReader {
    /// Creates a reader that fails instead of growing its buffer beyond `max_bytes`, a power of two.
    pub(crate) fn with_limit(max_bytes: usize) -> Self {
        Self {
            buffer: Vec::new(),
            max_bytes,
            at: 0,
            filled: 0,
            current: None,
            partial: PartialReply::default(),
            drops_long_strings: false,
            dropped_bytes: 0,
        }
    }

    /// Replaces the limit, and returns the previous one.
    #[cfg(feature = "admin")]
    pub(crate) fn replace_limit(&mut self, max_bytes: usize) -> usize {
        std::mem::replace(&mut self.max_bytes, max_bytes)
    }

    /// Moves to the next reply, calling `recv` until it is complete. `recv` fills part of a buffer
    /// and returns the number of bytes.
    #[inline(always)]
    pub(crate) fn read<E>(
        &mut self,
        mut recv: impl FnMut(&mut [u8]) -> Result<usize, E>,
    ) -> Result<(), ReadError<E>> {
        while !self.try_read().map_err(ReadError::Invalid)? {
            let n = recv(self.spare()).map_err(ReadError::Receive)?;
            self.advance(n);
        }
        Ok(())
    }

    /// Like [`Self::read`], but returns `false` if no complete reply is buffered.
    #[inline(always)]
    pub(crate) fn try_read(&mut self) -> Result<bool, &'static str> {
        if self.is_empty() {
            return Ok(false);
        }

        let mut cursor = Cursor::new(self.unread(), 0);
        match cursor.head() {
            Ok(head) if head.following_values() == 0 && !self.drops_long_strings => {
                self.consume(head, cursor.at());
                Ok(true)
            }
            _ => self.continue_partial(),
        }
    }

    /// Returns the reply that was just read.
    ///
    /// # Panics
    ///
    /// Panics if there is none, or [`Self::spare`] was called since.
    #[inline(always)]
    pub(crate) fn reply(&self) -> RawReply<'_> {
        let (head, start) = self.current.expect("a reply was just read");
        let bytes = &self.buffer[start..self.at];
        RawReply { head, bytes }
    }

    #[inline(always)]
    fn consume(&mut self, head: Head, len: usize) {
        self.current = Some((head, self.at));
        self.at += len;
    }

    #[inline(never)]
    fn continue_partial(&mut self) -> Result<bool, &'static str> {
        if self.partial.len == 0 {
            self.partial.missing_values = 1;
        }

        while self.drop_pending_bytes() {
            if self.partial.missing_values == 0 {
                let head = Cursor::new(self.unread(), 0).head();
                let len = std::mem::take(&mut self.partial.len);
                self.consume(head.expect("the reply was parsed"), len);
                return Ok(true);
            }
            if !self.parse_value()? {
                break;
            }
        }

        if self.unread().len() + MIN_SPARE_BYTES > self.max_bytes {
            return Err("too many bytes");
        }
        Ok(false)
    }

    /// Adds the next value to the partial reply. Returns `false` if more bytes are needed.
    fn parse_value(&mut self) -> Result<bool, &'static str> {
        let partial = &mut self.partial;
        let rest = &mut self.buffer[self.at + partial.len..self.filled];
        let mut cursor = Cursor::new(rest, 0);
        let (len, head) = match cursor.head() {
            Ok(head) => (cursor.at(), Some(head)),
            Err(ParseError::Incomplete(len)) => (len, None),
            Err(ParseError::Invalid(defect)) => return Err(defect),
        };

        // Until the header line is complete, `len` is not the length of the string.
        let is_long_string =
            || len > MAX_SHORT_STRING_BYTES && rest[0] == b'$' && rest.contains(&b'\n');
        if self.drops_long_strings && is_long_string() {
            rest[..EMPTY_STRING.len()].copy_from_slice(EMPTY_STRING);
            partial.len += EMPTY_STRING.len();
            partial.bytes_to_drop = len - EMPTY_STRING.len();
        } else if let Some(head) = head {
            partial.len += len;
            partial.missing_values = partial
                .missing_values
                .saturating_add(head.following_values());
        } else {
            return Ok(false);
        }

        partial.missing_values -= 1;
        Ok(true)
    }

    /// Removes the received part of a long string. Returns `false` if more of it must be received.
    fn drop_pending_bytes(&mut self) -> bool {
        let at = self.at + self.partial.len;
        let n = self.partial.bytes_to_drop.min(self.filled - at);
        if n > 0 {
            self.buffer.copy_within(at + n..self.filled, at);
            self.filled -= n;
            self.partial.bytes_to_drop -= n;
            self.dropped_bytes += n;
        }
        self.partial.bytes_to_drop == 0
    }

    /// Replaces strings over 256 bytes with empty strings as they arrive, so that memory use does not
    /// depend on their size.
    pub(crate) fn drop_long_strings(&mut self) {
        self.drops_long_strings = true;
    }

    /// Ends [`Self::drop_long_strings`] and returns the number of dropped bytes.
    pub(crate) fn keep_long_strings(&mut self) -> usize {
        self.drops_long_strings = false;
        std::mem::take(&mut self.dropped_bytes)
    }

    /// Returns the free space to receive into, which is never empty. Call [`Self::advance`] next.
    #[inline]
    pub(crate) fn spare(&mut self) -> &mut [u8] {
        self.current = None;
        if self.is_empty() && self.buffer.len() == MIN_BUFFER_BYTES {
            self.at = 0;
            self.filled = 0;
        } else {
            self.make_room();
        }
        &mut self.buffer[self.filled..]
    }

    #[inline(never)]
    fn make_room(&mut self) {
        if self.at > 0 {
            self.buffer.copy_within(self.at..self.filled, 0);
            self.filled -= self.at;
            self.at = 0;
        }
        if self.is_empty() && self.buffer.len() > MAX_RETAINED_BYTES {
            self.buffer = Vec::new();
        }

        if self.buffer.len() - self.filled < MIN_SPARE_BYTES {
            // Grow by doubling, because a length announced by the peer is untrusted.
            let len = (self.buffer.len() * 2).max(MIN_BUFFER_BYTES);
            self.buffer.resize(len, 0);
        }
    }

    /// Records that `n` bytes were written to [`Self::spare`].
    #[inline]
    pub(crate) fn advance(&mut self, n: usize) {
        self.filled += n;
    }

    /// Adds bytes that were received elsewhere.
    pub(crate) fn push(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let spare = self.spare();
            let n = spare.len().min(bytes.len());
            spare[..n].copy_from_slice(&bytes[..n]);
            self.advance(n);
            bytes = &bytes[n..];
        }
    }

    /// Returns bytes that were taken or received elsewhere, so that they precede the unread ones.
    pub(crate) fn push_front(&mut self, bytes: &[u8]) {
        self.push(bytes);
        self.buffer[self.at..self.filled].rotate_right(bytes.len());
    }

    /// Moves unread bytes to `buf` without parsing them, and returns their number.
    pub(crate) fn take_bytes(&mut self, buf: &mut [u8]) -> usize {
        debug_assert_eq!(self.partial.len, 0);
        let n = self.unread().len().min(buf.len());
        buf[..n].copy_from_slice(&self.unread()[..n]);
        self.at += n;
        self.current = None;
        n
    }

    /// Returns the bytes after the current reply.
    #[inline]
    pub(crate) fn unread(&self) -> &[u8] {
        &self.buffer[self.at..self.filled]
    }

    /// Returns whether all received bytes were read.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.at == self.filled
    }

    /// Discards the unread bytes.
    pub(crate) fn clear(&mut self) {
        self.at = 0;
        self.filled = 0;
        self.current = None;
        self.partial = PartialReply::default();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reads `n` replies from `bytes`, which arrive in pieces of at most `chunk` bytes.
    fn read_all(
        reader: &mut ReplyReader,
        mut bytes: &[u8],
        chunk: usize,
        n: usize,
    ) -> Result<Vec<String>, ReadError<()>> {
        let mut replies = Vec::new();
        for _ in 0..n {
            reader.read(|buf| {
                let n = chunk.min(buf.len()).min(bytes.len());
                buf[..n].copy_from_slice(&bytes[..n]);
                bytes = &bytes[n..];
                if n == 0 { Err(()) } else { Ok(n) }
            })?;
            replies.push(String::from_utf8_lossy(reader.reply().bytes()).into_owned());
        }

        Ok(replies)
    }

    fn string(len: usize) -> String {
        format!("${len}\r\n{}\r\n", &"x\r\n".repeat(len)[..len])
    }

    /// Returns replies that contain `long` in each possible place.
    fn replies_with(long: &str) -> Vec<String> {
        let short = [":12\r\n", "+OK\r\n", "-ERR no\r\n", "$-1\r\n", "*-1\r\n"];
        let mut replies = short.map(String::from).to_vec();
        replies.extend([
            "*2\r\n$1\r\na\r\n*1\r\n*2\r\n+k\r\n$-1\r\n".to_owned(),
            string(256),
            long.to_owned(),
            format!("*3\r\n$4\r\nname\r\n{long}:7\r\n"),
            format!("*2\r\n{long}{long}"),
        ]);
        replies
    }

    #[test]
    fn fragmented_replies_are_reassembled() {
        let replies = replies_with(&string(100_000));
        for chunk in [1, 7, 4093, usize::MAX] {
            let mut reader = ReplyReader::default();
            let bytes = replies.concat();
            let read = read_all(&mut reader, bytes.as_bytes(), chunk, replies.len());
            assert!(read.unwrap() == replies && reader.is_empty(), "{chunk}");
        }
    }

    #[test]
    fn only_long_strings_are_dropped() {
        let expected = replies_with(&string(0));
        for (len, chunk) in [(257, 1), (257, 7), (257, 1000), (2_000_000, usize::MAX)] {
            let mut reader = ReplyReader::default();
            let bytes = replies_with(&string(len)).concat();
            reader.drop_long_strings();
            let read = read_all(&mut reader, bytes.as_bytes(), chunk, expected.len());
            assert_eq!(read.unwrap(), expected);
            assert!(reader.is_empty() && reader.buffer.len() == MIN_BUFFER_BYTES);
            let dropped = bytes.len() - expected.concat().len();
            assert_eq!(reader.keep_long_strings(), dropped);
        }
    }

    #[test]
    fn buffer_grows_only_for_a_large_reply_and_is_then_freed() {
        let mut reader = ReplyReader::default();
        for (reply, n, is_large) in [(300, 500, false), (1 << 21, 1, true), (300, 1, false)] {
            let bytes = string(reply).repeat(n);
            read_all(&mut reader, bytes.as_bytes(), usize::MAX, n).unwrap();
            assert_eq!(reader.buffer.len() > MIN_BUFFER_BYTES, is_large);
        }
    }

    #[test]
    fn endless_reply_is_rejected_at_the_limit() {
        const LIMIT: usize = 1 << 17;

        for (start, item) in [
            ("*9999999999\r\n", ":1\r\n"),
            ("", "*1\r\n"),
            ("$1000000000\r\n", "x"),
        ] {
            let bytes = format!("{start}{}", item.repeat(2 * LIMIT));
            let mut reader = ReplyReader::with_limit(LIMIT);
            let read = read_all(&mut reader, bytes.as_bytes(), 4093, 1);
            assert!(matches!(read, Err(ReadError::Invalid(_))), "{item:?}");
            assert_eq!(reader.buffer.len(), LIMIT);
        }

        // The limit applies to each reply.
        let bytes = string(LIMIT / 2).repeat(5);
        read_all(
            &mut ReplyReader::with_limit(LIMIT),
            bytes.as_bytes(),
            usize::MAX,
            5,
        )
        .unwrap();
    }

    #[test]
    fn invalid_resp_is_rejected() {
        let [line, header] = ["+", "$"].map(|tag| format!("{tag}{}", "1".repeat(100_000)));
        for bytes in ["$x\r\n", "$-2\r\n", "*x\r\n", "HTTP\r\n", &line, &header] {
            for drops_long_strings in [false, true] {
                let mut reader = ReplyReader {
                    drops_long_strings,
                    ..ReplyReader::default()
                };
                let read = read_all(&mut reader, bytes.as_bytes(), 1000, 1);
                assert!(matches!(read, Err(ReadError::Invalid(_))), "{bytes:.9}");
                assert!(reader.unread().starts_with(&bytes.as_bytes()[..4]));
            }
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(
            text in "([$*:+-](-1|[0-9]{0,4})\r\n|[ -~]{0,9}){0,20}",
            chunk in 1..9usize,
            drops_long_strings: bool,
        ) {
            let mut reader = ReplyReader { drops_long_strings, ..ReplyReader::default() };
            let _ = read_all(&mut reader, text.as_bytes(), chunk, 20);
        }
    }
}
