//! A minimal RESP codec and blocking client for tests.

use std::{
    io::{self, BufRead, BufReader, ErrorKind, Write},
    net::SocketAddr,
    path::Path,
    time::Duration,
};

use socket2::{SockAddr, Socket, Type};

/// A RESP reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// A null in any encoding.
    Nil,
    /// An integer.
    Int(i64),
    /// A simple string such as `OK`.
    Status(String),
    /// A bulk string.
    Bulk(Vec<u8>),
    /// An array.
    Array(Vec<Reply>),
    /// An error reply, starting with its code.
    Error(String),
}

impl Reply {
    /// Creates a bulk string.
    pub fn bulk(bytes: impl AsRef<[u8]>) -> Self {
        Self::Bulk(bytes.as_ref().to_vec())
    }

    /// Returns the reply as a string, replacing invalid UTF-8. Empty for nulls and arrays.
    pub fn text(&self) -> String {
        match self {
            Self::Nil | Self::Array(_) => String::new(),
            Self::Int(n) => n.to_string(),
            Self::Status(s) | Self::Error(s) => s.clone(),
            Self::Bulk(b) => String::from_utf8_lossy(b).into_owned(),
        }
    }

    /// Returns the value of an integer or numeric string.
    pub fn int(&self) -> Option<i64> {
        self.text().parse().ok()
    }

    /// Returns the elements of an array, or an empty slice for other types.
    pub fn items(&self) -> &[Reply] {
        match self {
            Self::Array(items) => items,
            _ => &[],
        }
    }

    /// Encodes the reply as RESP2.
    pub fn to_bytes(&self) -> Vec<u8> {
        match self {
            Self::Nil => b"$-1\r\n".to_vec(),
            Self::Int(n) => format!(":{n}\r\n").into(),
            Self::Status(s) => format!("+{s}\r\n").into(),
            Self::Error(s) => format!("-{s}\r\n").into(),
            Self::Bulk(b) => [format!("${}\r\n", b.len()).as_bytes(), b, b"\r\n"].concat(),
            Self::Array(items) => {
                let mut parts = vec![format!("*{}\r\n", items.len()).into_bytes()];
                parts.extend(items.iter().map(Self::to_bytes));
                parts.concat()
            }
        }
    }

    /// Reads one reply, blocking until it is complete.
    ///
    /// # Errors
    ///
    /// Fails if the stream ends early or is not valid RESP.
    pub fn read(from: &mut impl BufRead) -> io::Result<Self> {
        let mut line = String::new();
        if from.read_line(&mut line)? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }

        let line = line.strip_suffix("\r\n").ok_or(ErrorKind::UnexpectedEof)?;
        let (mark, text) = line.split_at_checked(1).unwrap_or_default();
        let number = || {
            text.parse::<i64>()
                .map_err(|_| io::Error::other(format!("not a reply: {line:?}")))
        };
        Ok(match mark {
            "+" => Self::Status(text.to_owned()),
            "-" => Self::Error(text.to_owned()),
            ":" => Self::Int(number()?),
            "$" | "*" if number()? < 0 => Self::Nil,
            "$" => {
                let mut bytes = vec![0; number()?.unsigned_abs() as usize];
                from.read_exact(&mut bytes)?;
                from.read_exact(&mut [0; 2])?;
                Self::Bulk(bytes)
            }
            "*" => {
                let items = (0..number()?).map(|_| Self::read(from));
                Self::Array(items.collect::<io::Result<_>>()?)
            }
            _ => return Err(io::Error::other(format!("not a reply: {line:?}"))),
        })
    }
}

/// A single blocking connection to a server. It never reconnects.
#[derive(Debug)]
pub struct Client(BufReader<Socket>);

pub(super) fn connect(to: &SockAddr) -> io::Result<Socket> {
    let socket = Socket::new(to.domain(), Type::STREAM, None)?;
    socket.connect(to)?;
    if !to.is_unix() {
        socket.set_tcp_nodelay(true)?;
    }
    Ok(socket)
}

impl Client {
    /// Connects over TCP.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub fn connect(to: SocketAddr) -> io::Result<Self> {
        Self::dial(&to.into())
    }

    /// Connects to a Unix socket.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub fn connect_unix(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::dial(&SockAddr::unix(path)?)
    }

    fn dial(to: &SockAddr) -> io::Result<Self> {
        let mut client = Self(BufReader::new(connect(to)?));
        client.set_timeout(Duration::from_secs(10))?;
        Ok(client)
    }

    /// Sets the timeout of each read and write. Default: 10 s.
    ///
    /// # Errors
    ///
    /// Fails if the operating system rejects the value.
    pub fn set_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.0.get_ref().set_read_timeout(Some(timeout))?;
        self.0.get_ref().set_write_timeout(Some(timeout))
    }

    /// Sends a command and waits for its reply. Discard the client after an I/O error.
    ///
    /// # Errors
    ///
    /// Fails on a connection error, a timeout (`WouldBlock`) or an error reply, whose text becomes
    /// the message. Errors nested in an array are returned as values.
    pub fn command<A: AsRef<[u8]>>(&mut self, args: &[A]) -> io::Result<Reply> {
        self.send(args)?;
        match self.receive()? {
            Reply::Error(text) => Err(io::Error::other(text)),
            reply => Ok(reply),
        }
    }

    /// Sends a command without waiting. Use [`receive`](Self::receive) to read the reply.
    ///
    /// # Errors
    ///
    /// Fails on a connection error or timeout.
    pub fn send<A: AsRef<[u8]>>(&mut self, args: &[A]) -> io::Result<()> {
        let args = args.iter().map(Reply::bulk).collect();
        self.send_bytes(&Reply::Array(args).to_bytes())
    }

    /// Sends raw bytes.
    ///
    /// # Errors
    ///
    /// Fails on a connection error or timeout.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.get_mut().write_all(bytes)
    }

    /// Waits for the next reply. Error replies are returned as [`Reply::Error`].
    ///
    /// # Errors
    ///
    /// Fails on a connection error, end of stream or timeout.
    pub fn receive(&mut self) -> io::Result<Reply> {
        Reply::read(&mut self.0)
    }

    /// Returns the next byte, or `None` at the end of the stream.
    #[cfg(test)]
    pub(super) fn byte(&mut self) -> io::Result<Option<u8>> {
        let byte = self.0.fill_buf()?.first().copied();
        self.0.consume(byte.map_or(0, |_| 1));
        Ok(byte)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> io::Result<Reply> {
        Reply::read(&mut &*bytes)
    }

    #[test]
    fn replies_round_trip_and_truncated_ones_fail() {
        let reply = Reply::Array(vec![
            Reply::Nil,
            Reply::Int(-7),
            Reply::Status("OK".into()),
            Reply::bulk(b"\0\r\n\xff"),
            Reply::Array(vec![]),
            Reply::Error("ERR no".into()),
        ]);
        let bytes = reply.to_bytes();
        assert_eq!(read(&bytes).unwrap(), reply);

        for n in 0..bytes.len() {
            assert!(read(&bytes[..n]).is_err(), "{n} bytes");
        }
    }

    #[test]
    fn parses_only_resp2() {
        assert_eq!(read(b"*-1\r\n").unwrap(), Reply::Nil);

        assert!(read(b"_\r\n").is_err());
        assert!(read(b"hello\r\n").is_err());
        assert!(read(b"\r\n").is_err());
        assert!(read(b":x\r\n").is_err());
    }
}
