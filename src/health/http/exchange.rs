//! The state machine of one HTTP request and response.

use std::{
    fmt::Write as _,
    io::{self, Read, Write},
    net::{Shutdown, TcpStream},
    time::Instant,
};

use super::HttpResponse;

/// The maximum size of the request line and headers.
const MAX_HEAD_BYTES: usize = 8 * 1024;
/// The number of trailing request bytes to discard before closing the connection.
const MAX_DRAIN_BYTES: usize = 64 * 1024;

/// A non-blocking client connection.
pub(super) struct HttpConnection {
    pub(super) stream: TcpStream,
    pub(super) deadline: Instant,
    state: HttpState,
}

enum HttpState {
    /// Holds the request bytes received so far.
    Reading(Vec<u8>),
    /// Holds the response and the number of bytes written.
    Writing(Vec<u8>, usize),
    /// Counts discarded input. Closing a socket with unread data sends a reset, which can destroy
    /// the response.
    Draining(usize),
}

/// The readiness event to poll for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Interest {
    Read,
    Write,
}

impl HttpConnection {
    pub(super) fn new(stream: TcpStream, deadline: Instant) -> Self {
        Self {
            stream,
            deadline,
            state: HttpState::Reading(Vec::new()),
        }
    }

    pub(super) fn interest(&self) -> Interest {
        match self.state {
            HttpState::Reading(_) | HttpState::Draining(_) => Interest::Read,
            HttpState::Writing(..) => Interest::Write,
        }
    }

    /// Advances without blocking. Returns `false` when the connection should be closed.
    pub(super) fn step(&mut self, page: impl Fn(&str) -> Option<HttpResponse>) -> bool {
        loop {
            match self.advance(&page) {
                Ok(true) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return true,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Ok(false) | Err(_) => return false,
            }
        }
    }

    fn advance(&mut self, page: &impl Fn(&str) -> Option<HttpResponse>) -> io::Result<bool> {
        let mut buffer = [0; 1024];
        match &mut self.state {
            HttpState::Reading(head) => {
                let n = self.stream.read(&mut buffer)?;
                head.extend_from_slice(&buffer[..n]);
                let Some(response) = respond(head, page) else {
                    return Ok(n > 0);
                };
                self.state = HttpState::Writing(response, 0);
            }
            HttpState::Writing(response, written) => {
                *written += self.stream.write(&response[*written..])?;
                if *written == response.len() {
                    self.stream.shutdown(Shutdown::Write)?;
                    self.state = HttpState::Draining(0);
                }
            }
            HttpState::Draining(ignored) => {
                let n = self.stream.read(&mut buffer)?;
                *ignored += n;
                return Ok(n > 0 && *ignored < MAX_DRAIN_BYTES);
            }
        }
        Ok(true)
    }
}

/// Builds the response, or returns `None` if the request headers are incomplete.
pub(super) fn respond(
    head: &[u8],
    page: &impl Fn(&str) -> Option<HttpResponse>,
) -> Option<Vec<u8>> {
    let complete =
        head.windows(4).any(|w| w == b"\r\n\r\n") || head.windows(2).any(|w| w == b"\n\n");
    if !complete && head.len() <= MAX_HEAD_BYTES {
        return None;
    }
    let line = head.split(|b| *b == b'\n').next().unwrap_or_default();
    let line = std::str::from_utf8(line).unwrap_or_default().trim_end();
    let mut words = line.split(' ');
    let (method, target, version) = (words.next(), words.next(), words.next());
    let well_formed = version.is_some_and(|v| v.starts_with("HTTP/1.")) && words.next().is_none();
    let (status, content_type, body) = if !complete {
        ("431 Request Header Fields Too Large", TEXT, String::new())
    } else if !well_formed {
        (
            "400 Bad Request",
            TEXT,
            "malformed HTTP/1.x request\n".into(),
        )
    } else if !matches!(method, Some("GET" | "HEAD")) {
        (
            "405 Method Not Allowed",
            TEXT,
            "only GET and HEAD are allowed\n".into(),
        )
    } else {
        let path = target.unwrap_or_default();
        match page(path.split('?').next().unwrap_or_default()) {
            None => ("404 Not Found", TEXT, "not found\n".into()),
            Some(page) if page.is_ok => ("200 OK", page.content_type, page.body),
            Some(page) => ("503 Service Unavailable", page.content_type, page.body),
        }
    };
    let mut out = format!("HTTP/1.1 {status}\r\n");
    // Writing to a `String` cannot fail.
    let _ = write!(
        out,
        "Content-Type: {content_type}\r\nContent-Length: {}\r\n",
        body.len()
    );
    if status.starts_with("405") {
        out += "Allow: GET, HEAD\r\n";
    }
    out += "Cache-Control: no-store\r\nConnection: close\r\n\r\n";
    if method != Some("HEAD") {
        out += &body;
    }
    Some(out.into_bytes())
}

const TEXT: &str = "text/plain; charset=utf-8";
