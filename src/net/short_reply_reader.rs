//! Reads short replies into a small, reusable buffer.

use std::time::Duration;

use super::connection::Connection;
use crate::{
    error::{Error, ErrorKind, Result},
    resp::{ByteRange, Head, ParseError, ReadBuffer},
    runtime::Deadline,
};

#[derive(Debug)]
pub(crate) struct ShortReplyReader {
    buffer: ReadBuffer,
    /// How long to busy-poll before blocking.
    spin: Duration,
}

/// Enough for a few hundred ids.
const BUFFER_BYTES: usize = 16 * 1024;

impl Default for ShortReplyReader {
    fn default() -> Self {
        let mut buffer = ReadBuffer::default();
        buffer.grow_to(BUFFER_BYTES);
        Self {
            buffer,
            spin: Duration::ZERO,
        }
    }
}

impl ShortReplyReader {
    pub(crate) fn set_spin(&mut self, spin: Duration) {
        self.spin = spin;
    }

    /// Discards buffered data. Call before using a new connection.
    pub(crate) fn clear(&mut self) {
        self.buffer.clear();
    }

    /// Returns whether all received bytes have been consumed.
    pub(crate) fn is_drained(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Reads the next reply, which must not be an aggregate. An error reply is returned as
    /// [`Head::Error`].
    ///
    /// # Errors
    ///
    /// After any error the connection must be closed.
    #[inline]
    pub(crate) fn next(&mut self, connection: &mut Connection, deadline: Deadline) -> Result<Head> {
        self.next_by(Self::take, connection, deadline)
    }

    #[inline]
    fn next_by(
        &mut self,
        take: impl Fn(&mut Self) -> Result<Option<Head>>,
        connection: &mut Connection,
        deadline: Deadline,
    ) -> Result<Head> {
        loop {
            if !self.is_drained()
                && let Some(head) = take(self)?
            {
                return Ok(head);
            }
            let spin = self.spin;
            let spare = self.spare()?;
            let n = connection.recv_by(spare, spin, deadline.reply_timeout()?, deadline)?;
            self.advance(n);
        }
    }

    /// Like [`next`](Self::next), but returns `None` if no complete reply is buffered.
    #[inline]
    pub(crate) fn take(&mut self) -> Result<Option<Head>> {
        match self.take_head()? {
            Some(Head::Array(_) | Head::Map(_) | Head::Push(_) | Head::Attribute(_)) => {
                Err(protocol_error("an aggregate instead of a simple value"))
            }
            short => Ok(short),
        }
    }

    /// Like [`take`](Self::take), but also accepts aggregate headers.
    #[inline(always)]
    fn take_head(&mut self) -> Result<Option<Head>> {
        match self.buffer.consume_head() {
            Ok(head) => Ok(Some(head)),
            Err(ParseError::Invalid(reason)) => Err(protocol_error(reason)),
            Err(ParseError::Incomplete(_)) => Ok(None),
        }
    }

    /// Returns the free space to read into. Call [`Self::advance`] with the number of bytes
    /// read.
    #[inline]
    pub(crate) fn spare(&mut self) -> Result<&mut [u8]> {
        match self.buffer.spare() {
            [] => Err(protocol_error("a value too long for the receive buffer")),
            spare => Ok(spare),
        }
    }

    pub(crate) fn advance(&mut self, n: usize) {
        self.buffer.advance(n);
    }

    /// Returns the contents of the most recent reply.
    #[inline]
    pub(crate) fn bytes_of(&self, head: Head) -> &[u8] {
        match head {
            Head::Text(span) | Head::Error(span) | Head::Scalar(span) => self.text(span),
            _ => b"",
        }
    }

    pub(crate) fn text(&self, span: ByteRange) -> &[u8] {
        self.buffer.get(span)
    }

    /// Sends `commands`, reads `n` replies and calls `each` for the successful ones.
    ///
    /// # Errors
    ///
    /// Returns the first error reply after reading all replies. After any other error the
    /// connection must be closed.
    pub(crate) fn exchange(
        &mut self,
        connection: &mut Connection,
        commands: &[u8],
        n: usize,
        timeout: Duration,
        mut each: impl FnMut(usize, &[u8]),
    ) -> Result<()> {
        let deadline = Deadline::after(timeout);
        self.clear();
        connection.send(commands, timeout)?;
        let mut refused = None;
        for i in 0..n {
            match self.next(connection, deadline)? {
                Head::Error(text) => {
                    let e = Error::server("store", self.text(text));
                    connection.on_error_reply(&e);
                    refused.get_or_insert(e);
                }
                head => each(i, self.bytes_of(head)),
            }
        }
        refused.map_or(Ok(()), Err)
    }

    /// Sends a command that returns `n` values and calls `each` for the non-nil ones.
    ///
    /// # Errors
    ///
    /// After any error except an error reply, the connection must be closed.
    pub(crate) fn query_fields(
        &mut self,
        connection: &mut Connection,
        command: &[u8],
        n: usize,
        timeout: Duration,
        mut each: impl FnMut(usize, &[u8]),
    ) -> Result<()> {
        let deadline = Deadline::after(timeout);
        self.clear();
        connection.send(command, timeout)?;
        match self.next_by(Self::take_head, connection, deadline)? {
            Head::Array(size) if size == n => {}
            Head::Error(text) => return Err(Error::server("read", self.text(text))),
            _ => return Err(protocol_error("the wrong number of values")),
        }
        for i in 0..n {
            match self.next(connection, deadline)? {
                Head::Nil => {}
                head => each(i, self.bytes_of(head)),
            }
        }
        Ok(())
    }
}

#[cold]
pub(super) fn protocol_error(reason: &str) -> Error {
    let message = format!("the reply has {reason}");
    Error::new(ErrorKind::Protocol, "receive", message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        net::Target,
        resp,
        testing::{Stub, StubResponse},
    };

    const LONG: Duration = Duration::from_secs(20);

    /// Connects to a stub that replies to `SAY` with its raw argument.
    fn echo_stub() -> (Stub, Connection) {
        let stub = Stub::start(|args, _| match &args[0][..] {
            b"SAY" => StubResponse::Bytes(args[1].clone()),
            b"HALF" => StubResponse::Half(args[1].clone()),
            b"MUTE" => StubResponse::Nothing,
            _ => StubResponse::Default,
        })
        .unwrap();
        let target = Target::parse(&stub.url()).unwrap();
        let connection = target.connect("test", None, LONG).unwrap();
        (stub, connection)
    }

    fn send_command(connection: &mut Connection, words: &[&[u8]]) {
        let mut out = Vec::new();
        resp::encode_command(&mut out, words);
        connection.send(&out, LONG).unwrap();
    }

    #[test]
    fn pipelined_replies_are_returned_one_at_a_time() {
        let (_stub, mut c) = echo_stub();
        let mut reader = ShortReplyReader::default();
        let long = "x".repeat(300);
        let each = |n| format!("$303\r\n{n:03}{long}\r\n");
        let all = (0..500).map(each).collect::<Vec<_>>().concat();
        assert!(
            all.len() > 4 * BUFFER_BYTES,
            "the replies should exceed the buffer"
        );
        send_command(&mut c, &[b"SAY", all.as_bytes()]);
        for n in 0..500 {
            let Head::Text(span) = reader.next(&mut c, Deadline::after(LONG)).unwrap() else {
                panic!("expected a string reply");
            };
            assert_eq!(reader.text(span), format!("{n:03}{long}").as_bytes());
        }
        assert!(reader.is_drained());
        send_command(&mut c, &[b"SAY", b":1\r\n+more\r\n"]);
        reader.next(&mut c, Deadline::after(LONG)).unwrap();
        assert!(!reader.is_drained());
        reader.clear();
        assert!(reader.is_drained());
    }

    #[test]
    fn aggregate_invalid_and_oversized_replies_are_rejected() {
        let endless = format!("+{}", "x".repeat(2 * BUFFER_BYTES));
        for (bytes, expected) in [
            ("*1\r\n:1\r\n", "an aggregate"),
            ("%0\r\n", "an aggregate"),
            ("hello\r\n", "unknown type byte"),
            (&*endless, "too long"),
        ] {
            let (_stub, mut c) = echo_stub();
            send_command(&mut c, &[b"SAY", bytes.as_bytes()]);
            let e = ShortReplyReader::default()
                .next(&mut c, Deadline::after(LONG))
                .unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Protocol);
            assert!(e.to_string().contains(expected), "{e}");
        }
    }

    #[test]
    fn incomplete_reply_is_an_error() {
        let (_stub, mut c) = echo_stub();
        send_command(&mut c, &[b"HALF", b"$10\r\n0123456789\r\n"]);
        let e = ShortReplyReader::default()
            .next(&mut c, Deadline::after(LONG))
            .unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Io);
        let (_stub, mut c) = echo_stub();
        send_command(&mut c, &[b"MUTE"]);
        let soon = Deadline::after(Duration::from_millis(100));
        let e = ShortReplyReader::default().next(&mut c, soon).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Timeout);
    }

    #[test]
    fn fields_are_reported_by_index_skipping_nils() {
        let fields = |c: &mut Connection, reply: &[u8], n| {
            let (mut out, mut seen) = (Vec::new(), Vec::new());
            resp::encode_command(&mut out, &[b"SAY", reply]);
            let each = |i, value: &[u8]| seen.push((i, value.to_vec()));
            let result = ShortReplyReader::default().query_fields(c, &out, n, LONG, each);
            result.map(|()| seen)
        };
        let (_stub, mut c) = echo_stub();
        let seen = fields(&mut c, b"*3\r\n$-1\r\n$3\r\n0-0\r\n_\r\n", 3);
        assert_eq!(seen.unwrap(), [(1, b"0-0".to_vec())]);
        let e = fields(&mut c, b"-WRONGTYPE no hash\r\n", 3).unwrap_err();
        assert_eq!(e.server_code(), Some("WRONGTYPE"));
        assert_eq!(
            fields(&mut c, b"*0\r\n", 0).unwrap(),
            [],
            "should stay in sync"
        );
        for invalid in [
            &b"*2\r\n$-1\r\n$-1\r\n"[..],
            b":3\r\n",
            b"*3\r\n*1\r\n:1\r\n",
        ] {
            let (_stub, mut c) = echo_stub();
            let e = fields(&mut c, invalid, 3).unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Protocol, "{e}");
        }
    }

    #[test]
    fn exchange_reads_all_replies_before_returning_error() {
        let (_stub, mut c) = echo_stub();
        let mut reader = ShortReplyReader::default();
        let mut three = Vec::new();
        for reply in [&b":1\r\n"[..], b"-OOM full\r\n", b"-ERR second\r\n"] {
            resp::encode_command(&mut three, &[b"SAY", reply]);
        }
        let e = reader
            .exchange(&mut c, &three, 3, LONG, |_, _| {})
            .unwrap_err();
        assert_eq!(e.server_code(), Some("OOM"));
        assert!(
            reader.is_drained() && c.check_idle().is_ok(),
            "the connection should stay in sync"
        );
        let mut one = Vec::new();
        resp::encode_command(&mut one, &[b"PING"]);
        reader.exchange(&mut c, &one, 1, LONG, |_, _| {}).unwrap();
    }
}
