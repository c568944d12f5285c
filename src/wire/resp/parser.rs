//! Zero-copy RESP2 parsing. Never allocates based on a length sent by the peer.
//!
//! No connection selects RESP3, so its types are invalid.

/// Why scanning stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ParseError {
    /// The input is incomplete. Contains the minimum total length needed.
    Incomplete(usize),
    /// The input is not valid RESP.
    Invalid(&'static str),
}

pub(crate) type ParseResult<T> = Result<T, ParseError>;

/// Maximum accepted bulk string length. `proto-max-bulk-len` defaults to 512 MiB.
const MAX_BULK: usize = 1 << 30;
/// Maximum length of other lines, such as numbers and errors.
const MAX_LINE: usize = 64 * 1024;

/// A byte range in the parsed input.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ByteRange {
    pub(crate) at: u32,
    pub(crate) len: u32,
}

impl ByteRange {
    #[inline]
    pub(crate) fn of(self, bytes: &[u8]) -> &[u8] {
        &bytes[self.at as usize..][..self.len as usize]
    }
}

/// A complete scalar, or the header of an aggregate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Head {
    /// A bulk or simple string.
    Text(ByteRange),
    /// An error reply, without its type byte and CRLF.
    Error(ByteRange),
    /// A nil string or array.
    Nil,
    /// An integer.
    Scalar(ByteRange),
    /// An array, with its element count.
    Array(usize),
}

impl Head {
    /// Returns how many more values must be parsed to complete this one.
    #[inline]
    pub(crate) fn following_values(self) -> usize {
        match self {
            Self::Array(n) => n,
            Self::Text(_) | Self::Error(_) | Self::Nil | Self::Scalar(_) => 0,
        }
    }
}

/// A parsing position. It is unspecified after an error, so restart from a saved offset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(bytes: &'a [u8], at: usize) -> Self {
        Self { bytes, at }
    }

    /// The offset of the next byte.
    #[inline]
    pub(crate) fn at(&self) -> usize {
        self.at
    }

    #[inline]
    fn rest(&self) -> &'a [u8] {
        self.bytes.get(self.at..).unwrap_or_default()
    }

    #[inline]
    pub(crate) fn head(&mut self) -> ParseResult<Head> {
        match self.bulk() {
            Some(text) => Ok(Head::Text(text)),
            None => self.any_head(),
        }
    }

    /// Like [`head`](Self::head), with a fast path for arrays.
    #[inline]
    pub(crate) fn aggregate(&mut self) -> ParseResult<Head> {
        let Some((n, after)) = self.short_header(b'*') else {
            return self.any_head();
        };
        self.at = after;
        Ok(Head::Array(n))
    }

    /// Fast path for a complete bulk string. Returns `None` for anything else.
    #[inline]
    fn bulk(&mut self) -> Option<ByteRange> {
        let (n, at) = self.short_header(b'$')?;
        let end = at + n;
        if self.bytes.get(end..end + 2)? != b"\r\n" {
            return None;
        }
        self.at = end + 2;
        Some(ByteRange {
            at: at as u32,
            len: n as u32,
        })
    }

    /// Fast path for `tag` followed by up to five digits, which covers nearly every header in a
    /// stream reply. Returns the number and the offset after the CRLF.
    #[inline]
    fn short_header(&self, tag: u8) -> Option<(usize, usize)> {
        let line: &[u8; 8] = self.rest().first_chunk()?;
        if line[0] != tag {
            return None;
        }

        let mut n = 0;
        for i in 1..7 {
            match line[i] {
                d @ b'0'..=b'9' => n = n * 10 + digit(d),
                b'\r' if i > 1 && line[i + 1] == b'\n' => return Some((n, self.at + i + 2)),
                _ => return None,
            }
        }

        None
    }

    /// Fast path for a one-byte bulk string, such as an entry's field name. Returns `None` for
    /// anything else.
    #[inline]
    pub(crate) fn one_byte(&mut self) -> Option<u8> {
        let text: &[u8; 7] = self.rest().first_chunk()?;
        if text[..4] != *b"$1\r\n" || text[5..] != *b"\r\n" {
            return None;
        }
        self.at += text.len();
        Some(text[4])
    }

    #[cold]
    #[inline(never)]
    pub(super) fn any_head(&mut self) -> ParseResult<Head> {
        let line = self.line()?;
        let (&tag, text) = line
            .of(self.bytes)
            .split_first()
            .ok_or(ParseError::Invalid("an empty line"))?;
        let span = ByteRange {
            at: line.at + 1,
            len: line.len - 1,
        };
        let head = match tag {
            b'+' => Head::Text(span),
            b'-' => Head::Error(span),
            b':' => Head::Scalar(span),
            b'$' => match size(text)? {
                None => Head::Nil,
                Some(n) => Head::Text(self.payload(n)?),
            },
            b'*' => size(text)?.map_or(Head::Nil, Head::Array),
            _ => return Err(ParseError::Invalid("an unknown type byte")),
        };

        Ok(head)
    }

    /// Consumes `len` bytes and a CRLF.
    #[inline]
    fn payload(&mut self, len: usize) -> ParseResult<ByteRange> {
        if len > MAX_BULK {
            return Err(ParseError::Invalid("a length out of range"));
        }

        let at = self.at;
        let end = at + len;
        match self.bytes.get(end..end + 2) {
            Some(b"\r\n") => {
                self.at = end + 2;
                Ok(ByteRange {
                    at: at as u32,
                    len: len as u32,
                })
            }
            Some(_) => Err(ParseError::Invalid("a string not terminated by CRLF")),
            None => Err(ParseError::Incomplete(end + 2)),
        }
    }

    fn line(&mut self) -> ParseResult<ByteRange> {
        let rest = self.rest();
        let window = &rest[..rest.len().min(MAX_LINE)];
        let Some(n) = window.iter().position(|b| *b == b'\n') else {
            if window.len() == MAX_LINE {
                return Err(ParseError::Invalid("a line that is too long"));
            }
            return Err(ParseError::Incomplete(self.bytes.len() + 1));
        };

        if n == 0 || rest[n - 1] != b'\r' {
            return Err(ParseError::Invalid("a line not terminated by CRLF"));
        }

        let span = ByteRange {
            at: self.at as u32,
            len: (n - 1) as u32,
        };
        self.at += n + 1;
        Ok(span)
    }

    /// Skips one value, including nested values.
    pub(crate) fn skip(&mut self) -> ParseResult<()> {
        let mut left = 1usize;
        while left > 0 {
            let more = self.head()?.following_values();
            left = (left - 1).saturating_add(more);
        }
        Ok(())
    }

    /// Parses a string or nil. Fails on other types.
    #[inline]
    pub(crate) fn text(&mut self) -> ParseResult<Option<ByteRange>> {
        match self.bulk() {
            Some(text) => Ok(Some(text)),
            None => self.any_text(),
        }
    }

    #[cold]
    #[inline(never)]
    fn any_text(&mut self) -> ParseResult<Option<ByteRange>> {
        match self.any_head()? {
            Head::Text(s) => Ok(Some(s)),
            Head::Nil => Ok(None),
            _ => Err(ParseError::Invalid("something other than a string")),
        }
    }
}

#[inline]
fn digit(b: u8) -> usize {
    usize::from(b - b'0')
}

/// Parses a length. Returns `None` for the nil length, -1.
fn size(text: &[u8]) -> ParseResult<Option<usize>> {
    if text == b"-1" {
        return Ok(None);
    }
    if text.is_empty() || text.len() > 10 {
        return Err(ParseError::Invalid("an invalid length"));
    }

    text.iter()
        .try_fold(0usize, |n, b| {
            b.is_ascii_digit().then(|| n * 10 + digit(*b))
        })
        .map(Some)
        .ok_or(ParseError::Invalid("an invalid length"))
}

/// Returns the end offset of the first value, or `None` if it is incomplete.
#[cfg(any(test, all(fuzzing, feature = "fuzz-targets")))]
pub(crate) fn value_end(bytes: &[u8]) -> Result<Option<usize>, &'static str> {
    let mut c = Cursor::new(bytes, 0);
    match c.skip() {
        Ok(()) => Ok(Some(c.at())),
        Err(ParseError::Incomplete(_)) => Ok(None),
        Err(ParseError::Invalid(reason)) => Err(reason),
    }
}
