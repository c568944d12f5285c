//! RESP2 and RESP3: command encoding and zero-copy reply parsing. The parser never allocates based
//! on a length sent by the peer.

mod eliding_reader;
mod short_reply;

pub(crate) use self::{eliding_reader::ElidingReader, short_reply::ShortReplyReader};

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
pub(crate) struct Span {
    pub(crate) at: u32,
    pub(crate) len: u32,
}

impl Span {
    pub(crate) fn of(self, bytes: &[u8]) -> &[u8] {
        &bytes[self.at as usize..][..self.len as usize]
    }
}

/// A complete scalar, or the header of an aggregate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Head {
    /// A bulk, simple or verbatim string.
    Text(Span),
    /// An error reply, without its type byte and CRLF.
    Error(Span),
    /// A RESP2 or RESP3 nil.
    Nil,
    /// A number or boolean.
    Scalar(Span),
    /// An array or set, with its element count.
    Array(usize),
    /// A map, with its pair count.
    Map(usize),
    /// An out-of-band push, with its element count.
    Push(usize),
    /// Attributes of the following value, with their pair count.
    Attribute(usize),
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
    fn bulk(&mut self) -> Option<Span> {
        let (n, at) = self.short_header(b'$')?;
        let end = at + n;
        if self.bytes.get(end..end + 2)? != b"\r\n" {
            return None;
        }
        self.at = end + 2;
        Some(Span {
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
    fn any_head(&mut self) -> ParseResult<Head> {
        let line = self.line()?;
        let (&tag, text) = line
            .of(self.bytes)
            .split_first()
            .ok_or(ParseError::Invalid("an empty line"))?;
        let span = Span {
            at: line.at + 1,
            len: line.len - 1,
        };
        let head = match tag {
            b'+' => Head::Text(span),
            b'-' => Head::Error(span),
            b'_' if text.is_empty() => Head::Nil,
            b':' | b',' | b'#' | b'(' => Head::Scalar(span),
            b'$' | b'=' | b'!' => match size(text)? {
                None => Head::Nil,
                Some(n) => {
                    let body = self.payload(n)?;
                    match tag {
                        b'!' => Head::Error(body),
                        // Skip the verbatim string's `txt:` or `mkd:` prefix.
                        b'=' if body.len >= 4 => Head::Text(Span {
                            at: body.at + 4,
                            len: body.len - 4,
                        }),
                        _ => Head::Text(body),
                    }
                }
            },
            b'*' | b'~' | b'%' | b'>' | b'|' => match size(text)? {
                None => Head::Nil,
                Some(n) if tag == b'%' => Head::Map(n),
                Some(n) if tag == b'>' => Head::Push(n),
                Some(n) if tag == b'|' => Head::Attribute(n),
                Some(n) => Head::Array(n),
            },
            _ => return Err(ParseError::Invalid("an unknown type byte")),
        };
        Ok(head)
    }

    /// Consumes `len` bytes and a CRLF.
    #[inline]
    fn payload(&mut self, len: usize) -> ParseResult<Span> {
        if len > MAX_BULK {
            return Err(ParseError::Invalid("a length out of range"));
        }
        let at = self.at;
        let end = at + len;
        match self.bytes.get(end..end + 2) {
            Some(b"\r\n") => {
                self.at = end + 2;
                Ok(Span {
                    at: at as u32,
                    len: len as u32,
                })
            }
            Some(_) => Err(ParseError::Invalid("a string not terminated by CRLF")),
            None => Err(ParseError::Incomplete(end + 2)),
        }
    }

    fn line(&mut self) -> ParseResult<Span> {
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
        let span = Span {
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
            let more = match self.head()? {
                Head::Array(n) => n,
                Head::Map(n) => n.saturating_mul(2),
                // Pushes and attributes precede the actual value.
                Head::Push(n) => n.saturating_add(1),
                Head::Attribute(n) => n.saturating_mul(2).saturating_add(1),
                Head::Text(_) | Head::Error(_) | Head::Nil | Head::Scalar(_) => 0,
            };
            left = (left - 1).saturating_add(more);
        }
        Ok(())
    }

    /// Parses a string or nil. Fails on other types.
    #[inline]
    pub(crate) fn text(&mut self) -> ParseResult<Option<Span>> {
        match self.bulk() {
            Some(text) => Ok(Some(text)),
            None => self.any_text(),
        }
    }

    #[cold]
    #[inline(never)]
    fn any_text(&mut self) -> ParseResult<Option<Span>> {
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

/// Parses a length. Returns `None` for the RESP2 nil length, -1.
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
#[cfg(any(test, fuzzing))]
pub(crate) fn value_end(bytes: &[u8]) -> Result<Option<usize>, &'static str> {
    let mut c = Cursor::new(bytes, 0);
    match c.skip() {
        Ok(()) => Ok(Some(c.at())),
        Err(ParseError::Incomplete(_)) => Ok(None),
        Err(ParseError::Invalid(reason)) => Err(reason),
    }
}

/// Begins a command of `args` arguments, its name included.
#[inline]
pub(crate) fn command(out: &mut Vec<u8>, args: usize) {
    write_header(out, b'*', args);
}

/// Adds one argument.
#[inline]
pub(crate) fn arg(out: &mut Vec<u8>, bytes: &[u8]) {
    write_header(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Adds a one-byte field name and its value.
#[inline]
pub(crate) fn pair(out: &mut Vec<u8>, [name]: [u8; 1], value: &[u8]) {
    out.extend_from_slice(&[b'$', b'1', b'\r', b'\n', name, b'\r', b'\n']);
    arg(out, value);
}

/// Adds the concatenation of two slices as one argument.
pub(crate) fn arg_joined(out: &mut Vec<u8>, first: &[u8], then: &[u8]) {
    write_header(out, b'$', first.len() + then.len());
    out.extend_from_slice(first);
    out.extend_from_slice(then);
    out.extend_from_slice(b"\r\n");
}

#[inline]
pub(crate) fn arg_number(out: &mut Vec<u8>, n: u64) {
    arg(out, decimal(&mut [0; 20], n));
}

pub(crate) fn encode_command(out: &mut Vec<u8>, args: &[&[u8]]) {
    command(out, args.len());
    for a in args {
        arg(out, a);
    }
}

#[inline]
fn write_header(out: &mut Vec<u8>, tag: u8, n: usize) {
    let digit = |unit: usize| b'0' + (n / unit % 10) as u8;
    match n {
        0..10 => out.extend_from_slice(&[tag, digit(1), b'\r', b'\n']),
        10..100 => out.extend_from_slice(&[tag, digit(10), digit(1), b'\r', b'\n']),
        100..1000 => {
            out.extend_from_slice(&[tag, digit(100), digit(10), digit(1), b'\r', b'\n']);
        }
        _ => {
            out.push(tag);
            out.extend_from_slice(decimal(&mut [0; 20], n as u64));
            out.extend_from_slice(b"\r\n");
        }
    }
}

fn decimal(buf: &mut [u8; 20], mut n: u64) -> &[u8] {
    let mut at = buf.len();
    loop {
        at -= 1;
        buf[at] = b'0' + (n % 10) as u8;
        n /= 10;
        if n == 0 {
            return &buf[at..];
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn parses_resp2_and_resp3_headers() {
        let text = |at, len| Head::Text(Span { at, len });
        for (bytes, want) in [
            (&b"$0\r\n\r\n"[..], text(4, 0)),
            (b"$3\r\nabc\r\n", text(4, 3)),
            (b"+OK\r\n", text(1, 2)),
            (b"=7\r\ntxt:abc\r\n", text(8, 3)),
            (b"$-1\r\n", Head::Nil),
            (b"*-1\r\n", Head::Nil),
            (b"_\r\n", Head::Nil),
            (b"*0\r\n", Head::Array(0)),
            (b"*12\r\n", Head::Array(12)),
            (b"*1234\r\n", Head::Array(1234)),
            (b"~2\r\n", Head::Array(2)),
            (b"%1\r\n", Head::Map(1)),
            (b">2\r\n", Head::Push(2)),
            (b"|1\r\n", Head::Attribute(1)),
            (b"-ERR no\r\n", Head::Error(Span { at: 1, len: 6 })),
            (b"!5\r\nERR x\r\n", Head::Error(Span { at: 4, len: 5 })),
            (b":-7\r\n", Head::Scalar(Span { at: 1, len: 2 })),
            (b"#t\r\n", Head::Scalar(Span { at: 1, len: 1 })),
            (b",1.5\r\n", Head::Scalar(Span { at: 1, len: 3 })),
        ] {
            let mut c = Cursor::new(bytes, 0);
            assert_eq!(c.head(), Ok(want), "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn fast_paths_match_general_parser() {
        for n in [0, 7, 10, 999, 9999, 99_999, 100_000] {
            let mut wire = format!("${n}\r\n{}\r\n", "x".repeat(n)).into_bytes();
            let mut slow = Cursor::new(&wire, 0);
            let text = slow.any_head().unwrap();
            let mut quick = Cursor::new(&wire, 0);
            assert_eq!(quick.text().map(|t| t.map(Head::Text)), Ok(Some(text)));
            assert_eq!(quick.at(), slow.at());
            wire = format!("*{n}\r\n$1\r\nb\r\n").into_bytes();
            let mut quick = Cursor::new(&wire, 0);
            assert_eq!(quick.aggregate(), Ok(Head::Array(n)));
            assert_eq!(quick.one_byte(), Some(b'b'), "after {n}");
        }
        for other in [
            "*\r\n$1\r\nb",
            "*1\n$1\r\nb\r\n",
            "*1:\r\n1\r\n",
            "$1\r\nbb\r\n",
        ] {
            let bad = |scan: ParseResult<Head>| {
                assert!(matches!(scan, Err(ParseError::Invalid(_))), "{other:?}")
            };
            bad(Cursor::new(other.as_bytes(), 0).head());
            bad(Cursor::new(other.as_bytes(), 0).aggregate());
        }
    }

    #[test]
    fn joined_argument_equals_concatenation() {
        let [mut joined, mut single] = [Vec::new(), Vec::new()];
        for (first, then) in [("re:once:{t}:", "id"), ("", "x"), ("x", ""), ("", "")] {
            arg_joined(&mut joined, first.as_bytes(), then.as_bytes());
            arg(&mut single, format!("{first}{then}").as_bytes());
        }
        assert_eq!(joined, single);
    }

    #[test]
    fn invalid_resp_is_rejected() {
        for bytes in [
            &b"\r\n"[..],
            b"abc\r\n",
            b"$3\r\nabcde",
            b"$x\r\n",
            b"$-2\r\n",
            b"$99999999999\r\n",
            b"$2147483648\r\n",
            b"*-5\r\n",
            b"$?\r\n",
            b"+no\n",
        ] {
            let r = Cursor::new(bytes, 0).head();
            assert!(
                matches!(r, Err(ParseError::Invalid(_))),
                "{} {r:?}",
                bytes.escape_ascii()
            );
        }
    }

    #[test]
    fn incomplete_input_reports_required_length() {
        let r = Cursor::new(b"$1000\r\nab", 0).head();
        assert_eq!(r, Err(ParseError::Incomplete(7 + 1000 + 2)));
        assert_eq!(
            Cursor::new(b"$10", 0).head(),
            Err(ParseError::Incomplete(4))
        );
        assert_eq!(Cursor::new(b"", 0).head(), Err(ParseError::Incomplete(1)));
    }

    #[test]
    fn commands_are_written_as_arrays_of_strings() {
        let mut out = Vec::new();
        encode_command(&mut out, &[b"SET", b"k", b"0123456789"]);
        arg_number(&mut out, u64::MAX);
        assert_eq!(
            out,
            b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$10\r\n0123456789\r\n$20\r\n18446744073709551615\r\n"
        );
    }

    #[test]
    fn lengths_round_trip() {
        for n in [0, 9, 10, 99, 100, 101, 999, 1000, 12_345, 1_234_567] {
            let mut out = Vec::new();
            command(&mut out, n);
            assert_eq!(out, format!("*{n}\r\n").into_bytes());
            assert_eq!(Cursor::new(&out, 0).head(), Ok(Head::Array(n)));
        }
    }

    #[test]
    fn attributes_and_pushes_are_skipped_with_next_value() {
        let wire = b"|1\r\n+a\r\n+b\r\n>2\r\n+x\r\n:1\r\n*2\r\n:1\r\n%1\r\n+k\r\n_\r\n+next\r\n";
        let end = value_end(wire).unwrap().unwrap();
        assert_eq!(&wire[end..], b"+next\r\n");
    }

    fn value() -> impl Strategy<Value = Vec<u8>> {
        let leaf = prop_oneof![
            vec(any::<u8>(), 0..1200).prop_map(|b| {
                let mut out = Vec::new();
                arg(&mut out, &b);
                out
            }),
            Just(b"_\r\n".to_vec()),
            Just(b"*-1\r\n".to_vec()),
            any::<i64>().prop_map(|n| format!(":{n}\r\n").into_bytes()),
        ];
        leaf.prop_recursive(4, 40, 6, |inner| {
            (vec(inner, 0..6), any::<bool>()).prop_map(|(items, map)| {
                let map = map && items.len() % 2 == 0;
                let n = if map { items.len() / 2 } else { items.len() };
                let mut out = format!("{}{n}\r\n", if map { '%' } else { '*' }).into_bytes();
                out.extend(items.concat());
                out
            })
        })
    }

    proptest! {
        #[test]
        fn value_boundaries_match_redis_crate(wire in value(), cut in any::<prop::sample::Index>()) {
            prop_assert_eq!(value_end(&wire), Ok(Some(wire.len())));
            prop_assert!(redis::parse_redis_value(&wire).is_ok());
            let cut = cut.index(wire.len());
            prop_assert_eq!(value_end(&wire[..cut]), Ok(None), "cut at {}", cut);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..300)) {
            let _ = value_end(&bytes);
        }
    }
}
