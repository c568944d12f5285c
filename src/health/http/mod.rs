//! A minimal HTTP server for metrics and health. One thread polls a bounded number of non-blocking
//! connections, so a slow client cannot delay others.
//!
//! `connection` reads and parses a request, and `response` encodes the reply.

mod connection;
mod response;

use std::{
    io,
    net::{Shutdown, SocketAddr, TcpListener, ToSocketAddrs},
    os::unix::net::UnixStream,
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::connection::HttpConnection;
pub(crate) use self::response::HttpResponse;
use crate::{
    base::{
        clock,
        fork::{self, Process},
        log,
        thread::{ThreadRole, spawn},
        unwind,
    },
    error::{Error, ErrorKind, Result},
};

const OPERATION: &str = "serve HTTP";

/// Above this limit, a new connection evicts the oldest one.
const MAX_CLIENTS: usize = 32;
/// The maximum lifetime of a connection. A loose bound, which frees the slots of stalled clients.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The backoff after `accept` fails, for example with `EMFILE`.
/// The listener stays readable, so an immediate retry would be a busy loop.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Returns the response for a path. Must not contact Redis.
type Routes = dyn Fn(&str) -> HttpResponse + Send + Sync;

/// An HTTP server for metrics and health, created by
/// [`Streams::serve_http`](crate::Streams::serve_http).
///
/// Dropping it closes the listener and all connections, and waits for the thread to finish
/// rendering its current response.
#[derive(Debug)]
#[must_use = "the server stops when dropped"]
pub struct HttpServer {
    addr: SocketAddr,
    /// Closing this socket stops the thread.
    stop: UnixStream,
    thread: Option<JoinHandle<()>>,
    process: Process,
}

impl HttpServer {
    /// Listens on the first address that can be bound.
    pub(crate) fn start(addr: impl ToSocketAddrs, routes: Arc<Routes>) -> Result<Self> {
        let addrs: Vec<_> = addr.to_socket_addrs().map_err(invalid_address)?.collect();
        let failed = |e| cannot_listen(&addrs, e);

        let listener = TcpListener::bind(&*addrs).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        let addr = listener.local_addr().map_err(failed)?;
        let (stop, stopped) = UnixStream::pair().map_err(failed)?;
        let serving = HttpLoop {
            listener,
            stopped,
            routes,
            clients: Vec::with_capacity(MAX_CLIENTS),
        };
        let thread = spawn(ThreadRole::Background("http"), move || serving.run())?;

        Ok(Self {
            addr,
            stop,
            thread: Some(thread),
            process: Process::default(),
        })
    }

    /// Returns the bound address, including the assigned port if port 0 was requested.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }
}

/// `ToSocketAddrs` has no text, so this error cannot name the address.
fn invalid_address(cause: io::Error) -> Error {
    let message = "cannot listen on an address that does not resolve";
    Error::new(ErrorKind::Io, OPERATION, message)
        .with_source(cause)
        .with_advice("use a host and a port, such as 0.0.0.0:9464".into())
}

fn cannot_listen(addrs: &[SocketAddr], cause: io::Error) -> Error {
    if addrs.is_empty() {
        return invalid_address(cause);
    }

    let addrs: Vec<_> = addrs.iter().map(SocketAddr::to_string).collect();
    let message = format!("cannot listen on {}", addrs.join(" or "));
    Error::new(ErrorKind::Io, OPERATION, message).with_source(cause)
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        if self.process.is_forked() {
            fork::leak(self.thread.take());
            return;
        }
        // Closing is not enough while a forked child has a copy of the descriptor.
        let _ = self.stop.shutdown(Shutdown::Both);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join(); // the thread catches panics in routes
        }
    }
}

struct HttpLoop {
    listener: TcpListener,
    stopped: UnixStream,
    routes: Arc<Routes>,
    /// Oldest first.
    clients: Vec<HttpConnection>,
}

impl HttpLoop {
    fn run(mut self) {
        let mut backoff_until = None;
        loop {
            let ready = match self.wait(backoff_until) {
                Ok(Some(ready)) => ready,
                Ok(None) => return,
                Err(e) => {
                    log::error!(
                        "metrics and health server stopped: {e} (event=http_server_failed); \
                     restart the process"
                    );
                    return;
                }
            };

            let now = clock::now();
            let routes = &*self.routes;
            let mut ready = ready.into_iter();
            self.clients.retain_mut(|client| {
                let is_ready = ready.next().unwrap_or(false);
                if now >= client.deadline() {
                    return false;
                }
                if !is_ready {
                    return true;
                }
                client.step(|path| route(routes, path))
            });

            backoff_until = match self.accept(now) {
                Ok(()) => None,
                Err(_) => Some(now + ACCEPT_BACKOFF),
            };
        }
    }

    /// Polls all sockets and returns the readiness of each client, or `None` on shutdown.
    fn wait(&self, backoff_until: Option<Instant>) -> io::Result<Option<Vec<bool>>> {
        let now = clock::now();
        let mut fds = vec![PollFd::new(&self.stopped, PollFlags::IN)];
        if backoff_until.is_none_or(|until| until <= now) {
            fds.push(PollFd::new(&self.listener, PollFlags::IN));
        }

        let first = fds.len();
        fds.extend(self.clients.iter().map(HttpConnection::poll_fd));
        let deadlines = self.clients.iter().map(HttpConnection::deadline);
        let soonest = deadlines.chain(backoff_until).min();
        let time = soonest.map(|at| at.saturating_duration_since(now) + Duration::from_millis(1));
        let time = time.and_then(|time| Timespec::try_from(time).ok());
        match poll(&mut fds, time.as_ref()) {
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => return Ok(Some(Vec::new())),
            Err(e) => return Err(e.into()),
        }

        if !fds[0].revents().is_empty() {
            return Ok(None);
        }

        let ready = fds[first..].iter().map(|fd| !fd.revents().is_empty());
        Ok(Some(ready.collect()))
    }

    fn accept(&mut self, now: Instant) -> io::Result<()> {
        for _ in 0..MAX_CLIENTS {
            let stream = match self.listener.accept() {
                Ok((stream, _)) => stream,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                // The client disconnected before it was accepted.
                Err(e) if e.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(e) => return Err(e),
            };

            stream.set_nonblocking(true)?;
            if self.clients.len() == MAX_CLIENTS {
                self.clients.remove(0);
            }

            self.clients
                .push(HttpConnection::new(stream, now + CLIENT_TIMEOUT));
        }

        Ok(())
    }
}

impl Drop for HttpLoop {
    fn drop(&mut self) {
        // A child process with a copy of the descriptor would keep the port open. Fails on macOS.
        let _ = socket2::SockRef::from(&self.listener).shutdown(Shutdown::Both);
    }
}

/// Renders a response, turning a panic into a 503.
fn route(routes: &Routes, path: &str) -> HttpResponse {
    unwind::catch(|| routes(path)).unwrap_or_else(|_| {
        let body = "internal error: panic while rendering the response\n";
        HttpResponse::text(HttpResponse::UNAVAILABLE, body)
    })
}

#[cfg(test)]
mod tests;
