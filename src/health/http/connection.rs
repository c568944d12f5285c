//! The state machine of one HTTP request and response.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpStream},
    time::Instant,
};

use rustix::event::{PollFd, PollFlags};

use super::response::HttpResponse;

/// The maximum size of the request line and headers.
const MAX_HEAD_BYTES: usize = 8 * 1024;
const MAX_HEADERS: usize = 128;
/// The number of trailing request bytes to discard before closing the connection.
const MAX_DRAIN_BYTES: usize = 64 * 1024;

/// A non-blocking client connection.
pub(super) struct HttpConnection {
    stream: TcpStream,
    deadline: Instant,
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

impl HttpConnection {
    pub(super) fn new(stream: TcpStream, deadline: Instant) -> Self {
        Self {
            stream,
            deadline,
            state: HttpState::Reading(Vec::new()),
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.deadline
    }

    pub(super) fn poll_fd(&self) -> PollFd<'_> {
        match self.state {
            HttpState::Writing(..) => PollFd::new(&self.stream, PollFlags::OUT),
            _ => PollFd::new(&self.stream, PollFlags::IN),
        }
    }

    /// Advances without blocking. Returns `false` when the connection should be closed.
    pub(super) fn step(&mut self, route: impl Fn(&str) -> HttpResponse) -> bool {
        loop {
            match self.advance(&route) {
                Ok(true) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return true,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Ok(false) | Err(_) => return false,
            }
        }
    }

    fn advance(&mut self, route: &impl Fn(&str) -> HttpResponse) -> io::Result<bool> {
        let mut buffer = [0; 1024];
        match &mut self.state {
            HttpState::Reading(head) => {
                let n = self.stream.read(&mut buffer)?;
                head.extend_from_slice(&buffer[..n]);
                let Some(response) = respond(head, route) else {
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
pub(super) fn respond(head: &[u8], route: &impl Fn(&str) -> HttpResponse) -> Option<Vec<u8>> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    let response = match request.parse(head) {
        Ok(httparse::Status::Partial) if head.len() <= MAX_HEAD_BYTES => return None,
        Ok(httparse::Status::Partial) | Err(httparse::Error::TooManyHeaders) => {
            HttpResponse::text("431 Request Header Fields Too Large", "")
        }
        Err(_) => HttpResponse::text("400 Bad Request", "malformed HTTP/1.x request\n"),
        Ok(_) if matches!(request.method, Some("GET" | "HEAD")) => {
            route(request.path?.split('?').next()?)
        }
        Ok(_) => HttpResponse::text("405 Method Not Allowed", "only GET and HEAD are allowed\n"),
    };

    Some(response.encode(request.method != Some("HEAD")))
}
