//! The bare-socket baseline: pre-encoded commands and a minimal RESP scanner. It parses only the
//! replies that the benchmarks need and shares no code with the library.

use std::{
    fmt::NumBuffer,
    io::{self, ErrorKind, Read, Write},
    net::TcpStream,
    os::unix::net::UnixStream,
    path::Path,
};

use crate::{KEY, MAX_LEN, TIMEOUT, TYPE};

trait Duplex: Read + Write + Send {}
impl<T: Read + Write + Send> Duplex for T {}

/// A connection and its receive buffer.
pub(crate) struct RawConnection {
    socket: Box<dyn Duplex>,
    buffer: Vec<u8>,
    filled: usize,
}

impl RawConnection {
    pub(crate) fn tcp(port: u16) -> io::Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_nodelay(true)?;
        Ok(Self::of(socket))
    }

    #[cfg(feature = "tls")]
    pub(crate) fn tls(port: u16, ca: &Path) -> crate::BenchResult<Self> {
        use rustls::pki_types::{CertificateDer, pem::PemObject};

        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca)?)?;
        #[allow(deprecated, reason = "selects the same provider as the library")]
        let config = rustls::ClientConfig::builder()
            .with_root_certificates(roots)
            .with_no_client_auth()
            .into();
        let session = rustls::ClientConnection::new(config, "localhost".try_into()?)?;
        let tcp = Self::tcp(port)?;
        let stream = rustls::StreamOwned::new(session, tcp.socket);
        Ok(Self::of(stream))
    }

    pub(crate) fn unix(path: &Path) -> io::Result<Self> {
        let socket = UnixStream::connect(path)?;
        Ok(Self::of(socket))
    }

    fn of(socket: impl Duplex + 'static) -> Self {
        Self {
            socket: Box::new(socket),
            buffer: vec![0; 512 * 1024],
            filled: 0,
        }
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.filled = 0;
        self.socket.write_all(bytes)
    }

    fn receive(&mut self) -> io::Result<()> {
        if self.filled == self.buffer.len() {
            self.buffer.resize(2 * self.filled, 0);
        }
        match self.socket.read(&mut self.buffer[self.filled..])? {
            0 => Err(ErrorKind::UnexpectedEof.into()),
            n => {
                self.filled += n;
                Ok(())
            }
        }
    }

    /// Receives replies that have `n` lines in total.
    pub(crate) fn lines(&mut self, mut n: usize) -> io::Result<()> {
        while n > 0 {
            self.filled = 0;
            self.receive()?;
            let arrived = self.buffer[..self.filled].iter();
            n -= arrived.map(|b| usize::from(*b == b'\n')).sum::<usize>();
        }
        Ok(())
    }

    /// Receives replies that have `n` lines in total. Fails unless they end with `expected`.
    pub(crate) fn lines_ending_with(&mut self, n: usize, expected: &[u8]) -> io::Result<()> {
        loop {
            self.receive()?;
            let bytes = &self.buffer[..self.filled];
            let lines = || bytes.split_inclusive(|b| *b == b'\n');
            let has_error = lines().any(|line| line.starts_with(b"-"));
            let is_complete = lines().filter(|line| line.ends_with(b"\n")).count() >= n;

            if has_error || is_complete && !bytes.ends_with(expected) {
                return Err(server_error(bytes));
            }
            if is_complete {
                return Ok(());
            }
        }
    }

    /// Receives all replies of a pipeline that ends with [`barrier_and_wait`]. The first replies can be scanned afterwards.
    pub(crate) fn confirmation(&mut self) -> io::Result<()> {
        loop {
            self.receive()?;
            let bytes = &self.buffer[..self.filled];
            if bytes.ends_with(b"+OK\r\n:1\r\n") {
                return Ok(());
            }

            let last_line = bytes.rsplit(|b| *b == b'\n').nth(1).unwrap_or_default();
            if bytes.ends_with(b"+OK\r\n:0\r\n") || last_line.starts_with(b"-") {
                return Err(server_error(bytes));
            }
        }
    }

    /// Receives the replies to `n` `XADD` commands.
    pub(crate) fn ids(&mut self, n: usize) -> io::Result<()> {
        let mut at = 0;
        let mut left = n;
        loop {
            while left > 0
                && let Some(end) = string(&self.buffer[..self.filled], at)
            {
                if self.buffer[at] != b'$' {
                    return Err(server_error(&self.buffer[..self.filled]));
                }
                at = end;
                left -= 1;
            }

            if left == 0 {
                return Ok(());
            }
            self.receive()?;
        }
    }

    /// Receives a single-stream `XREAD` reply and calls `each` for every body. Returns the entry
    /// count and stores the last ID in `cursor`.
    pub(crate) fn entries(
        &mut self,
        cursor: &mut Vec<u8>,
        mut each: impl FnMut(&[u8]),
    ) -> io::Result<usize> {
        self.scan(cursor, |bytes, Span { start, len }| {
            each(&bytes[start..][..len]);
        })
    }

    /// Like [`entries`](Self::entries), for an `XREADGROUP` reply that may follow an `XACK` reply.
    /// Writes the IDs to `ids` as RESP arguments.
    pub(crate) fn group_entries(
        &mut self,
        acknowledged: bool,
        ids: &mut Vec<u8>,
        mut each: impl FnMut(&[u8]),
    ) -> io::Result<usize> {
        ids.clear();
        let mut at = 0;
        while acknowledged && at == 0 {
            match header(&self.buffer[..self.filled], 0) {
                Some((_, end)) => at = end,
                None => self.receive()?,
            }
        }

        self.scan_from(at, &mut Vec::new(), |bytes, id, body| {
            // Writing to a `Vec` cannot fail.
            let _ = write!(ids, "${}\r\n", id.len);
            ids.extend_from_slice(&bytes[id.start..][..id.len]);
            ids.extend_from_slice(b"\r\n");
            each(&bytes[body.start..][..body.len]);
        })
    }

    /// Like [`entries`](Self::entries), but only records spans for [`body`](Self::body).
    pub(crate) fn index(
        &mut self,
        cursor: &mut Vec<u8>,
        spans: &mut Vec<Span>,
    ) -> io::Result<usize> {
        spans.clear();
        self.scan(cursor, |_, span| spans.push(span))
    }

    /// Returns an indexed body. Spans are valid until the next reply is received.
    pub(crate) fn body(&mut self, Span { start, len }: Span) -> &mut [u8] {
        &mut self.buffer[start..][..len]
    }

    fn scan(
        &mut self,
        cursor: &mut Vec<u8>,
        mut each: impl FnMut(&[u8], Span),
    ) -> io::Result<usize> {
        self.scan_from(0, cursor, |bytes, _, body| each(bytes, body))
    }

    /// Scans the reply at offset `from`, calling `each` with the ID and body span of every entry.
    #[inline]
    fn scan_from(
        &mut self,
        from: usize,
        cursor: &mut Vec<u8>,
        mut each: impl FnMut(&[u8], Span, Span),
    ) -> io::Result<usize> {
        let mut at = 0;
        let mut left = None;
        let mut n = 0;
        let mut id = 0..0;
        loop {
            let bytes = &self.buffer[from..self.filled];
            if left.is_none() {
                match bytes {
                    [b'*', b'-', ..] => return Ok(0),
                    [b'-', ..] => return Err(server_error(bytes)),
                    _ => {}
                }
                if let Some((end, count)) = first_entry(bytes) {
                    at = end;
                    left = Some(count);
                    n = count;
                }
            }

            if let Some(left) = &mut left {
                while *left > 0
                    && let Some(e) = entry(bytes, at)
                {
                    each(bytes, e.id, e.body);
                    id = e.id.start..e.id.start + e.id.len;
                    at = e.end;
                    *left -= 1;
                }

                if *left == 0 {
                    cursor.clear();
                    cursor.extend_from_slice(&bytes[id]);
                    return Ok(n);
                }
            }
            self.receive()?;
        }
    }
}

fn server_error(bytes: &[u8]) -> io::Error {
    io::Error::other(format!("server error: {}", bytes.escape_ascii()))
}

/// Parses the RESP header at `at`. Returns its integer and the offset after it.
#[inline]
fn header(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let mut n = 0;
    let mut i = at + 1;
    loop {
        match *bytes.get(i)? {
            b'\r' => return (i + 2 <= bytes.len()).then_some((n, i + 2)),
            digit => n = n * 10 + usize::from(digit & 15),
        }
        i += 1;
    }
}

/// Returns the offset after the bulk string at `at`.
#[inline]
fn string(bytes: &[u8], at: usize) -> Option<usize> {
    let (len, text) = header(bytes, at)?;
    let end = text + len + 2;
    (end <= bytes.len()).then_some(end)
}

/// Returns the offset of the first entry and the entry count.
fn first_entry(bytes: &[u8]) -> Option<(usize, usize)> {
    let (_, streams) = header(bytes, 0)?;
    let (_, pair) = header(bytes, streams)?;
    let (n, entries) = header(bytes, string(bytes, pair)?)?;
    Some((entries, n))
}

/// A part of a reply.
#[derive(Clone, Copy)]
pub(crate) struct Span {
    start: usize,
    len: usize,
}

/// The spans of an entry, and its end offset.
struct Entry {
    id: Span,
    body: Span,
    end: usize,
}

#[inline]
fn entry(bytes: &[u8], at: usize) -> Option<Entry> {
    let (_, at) = header(bytes, at)?;
    let (len, text) = header(bytes, at)?;
    let id = Span { start: text, len };
    let (fields, mut at) = header(bytes, text + len + 2)?;
    let mut body = Span { start: at, len: 0 };
    for _ in 0..fields / 2 {
        let (name_len, name) = header(bytes, at)?;
        let (len, value) = header(bytes, name + name_len + 2)?;
        if *bytes.get(name)? == b'b' {
            body = Span { start: value, len };
        }
        at = value + len + 2;
    }

    (at <= bytes.len()).then_some(Entry { id, body, end: at })
}

/// Encodes a command as RESP.
pub(crate) fn command(args: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    push_command(&mut out, args);
    out
}

/// Appends a command to `out`.
pub(crate) fn push_command(out: &mut Vec<u8>, args: &[&[u8]]) {
    push_header(out, b'*', args.len());
    for arg in args {
        push_header(out, b'$', arg.len());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

fn push_header(out: &mut Vec<u8>, kind: u8, n: usize) {
    out.push(kind);
    out.extend_from_slice(n.format_into(&mut NumBuffer::new()).as_bytes());
    out.extend_from_slice(b"\r\n");
}

/// Encodes a write and a `WAIT` for one replica, which then has every entry that the connection has read.
pub(crate) fn barrier_and_wait(key: &str) -> Vec<u8> {
    let barrier = format!("{key}:barrier");
    let timeout = TIMEOUT.as_millis().to_string();
    let set = command(&[b"SET", barrier.as_bytes(), b""]);
    [set, command(&[b"WAIT", b"1", timeout.as_bytes()])].concat()
}

/// Returns the stream key of a single-partition topic.
pub(crate) fn stream(topic: &str) -> String {
    partition(topic, 0)
}

/// Returns the stream key of a partition.
pub(crate) fn partition(topic: &str, n: u32) -> String {
    format!("re:s:{{{topic}}}:{n}")
}

/// Encodes the same `XADD` as a publisher, including `MAXLEN`.
pub(crate) fn xadd(topic: &str, body: &[u8]) -> Vec<u8> {
    let key = stream(topic);
    let kept = MAX_LEN.to_string();
    let head: [&[u8]; 6] = [
        b"XADD",
        key.as_bytes(),
        b"MAXLEN",
        b"~",
        kept.as_bytes(),
        b"*",
    ];
    command(&[&head[..], &fields(body)].concat())
}

pub(crate) fn fields(body: &[u8]) -> [&[u8]; 6] {
    [b"b", body, b"t", TYPE.as_bytes(), b"k", KEY]
}

/// A pre-encoded `XREAD` without its final ID argument.
pub(crate) struct Request {
    bytes: Vec<u8>,
    head: usize,
}

impl Request {
    pub(crate) fn new(key: &str, count: u32) -> Self {
        let count = count.to_string();
        let args: [&[u8]; 8] = [
            b"XREAD",
            b"BLOCK",
            b"1000",
            b"COUNT",
            count.as_bytes(),
            b"STREAMS",
            key.as_bytes(),
            b"",
        ];
        let mut bytes = command(&args);
        bytes.truncate(bytes.len() - b"$0\r\n\r\n".len());

        Self {
            head: bytes.len(),
            bytes,
        }
    }

    /// Returns the complete command for reading after `cursor`.
    pub(crate) fn after(&mut self, cursor: &[u8]) -> &[u8] {
        self.bytes.truncate(self.head);
        // Writing to a `Vec` cannot fail.
        let _ = write!(self.bytes, "${}\r\n", cursor.len());
        self.bytes.extend_from_slice(cursor);
        self.bytes.extend_from_slice(b"\r\n");
        &self.bytes
    }
}

/// A pre-encoded `XREADGROUP`, and the `XACK` for the previous batch.
pub(crate) struct GroupRequest {
    bytes: Vec<u8>,
    /// The arguments of `XACK` before the IDs.
    ack: Vec<u8>,
    read: Vec<u8>,
}

impl GroupRequest {
    pub(crate) fn new(key: &str, group: &str, count: u32) -> Self {
        let read = format!("XREADGROUP GROUP {group} m COUNT {count} BLOCK 1000 STREAMS {key} >");
        let read: Vec<_> = read.split(' ').map(str::as_bytes).collect();
        let mut ack = command(&[b"XACK", key.as_bytes(), group.as_bytes()]);

        Self {
            bytes: Vec::new(),
            ack: ack.split_off(b"*3\r\n".len()),
            read: command(&read),
        }
    }

    /// Returns the commands that follow a batch of `delivered` entries. `ids` is from [`RawConnection::group_entries`].
    pub(crate) fn after(&mut self, delivered: usize, ids: &[u8]) -> &[u8] {
        self.bytes.clear();
        if delivered > 0 {
            // Writing to a `Vec` cannot fail.
            let _ = write!(self.bytes, "*{}\r\n", 3 + delivered);
            self.bytes.extend_from_slice(&self.ack);
            self.bytes.extend_from_slice(ids);
        }
        self.bytes.extend_from_slice(&self.read);
        &self.bytes
    }
}
