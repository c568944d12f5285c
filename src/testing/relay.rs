//! A TCP proxy that injects network faults.

use std::{
    collections::BTreeMap,
    fmt, io,
    io::{Read, Write},
    net::{Shutdown, SocketAddr},
    sync::Arc,
    thread::{Builder, JoinHandle},
    time::{Duration, Instant},
};

use socket2::{SockAddr, Socket};

use super::{
    PrivateServer,
    listener::{Listener, Port},
    resp::connect,
};
use crate::base::{
    clock,
    lock::{Condvar, Mutex},
};

/// One of the two directions through a [`Relay`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// From the client to the server.
    Requests,
    /// From the server to the client.
    Replies,
}

/// A fault applied to one direction of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Forwards data normally.
    Pass,
    /// Silently holds back all data and the end of the stream, like a dead link. The data is
    /// delivered when the fault is removed.
    BlackHole,
    /// Reads and discards data.
    Swallow,
    /// Delays each chunk by this duration. Later data queues behind it.
    Delay(Duration),
    /// Forwards one byte per interval. If the relay's thread runs late, it forwards the overdue bytes together.
    Trickle(Duration),
    /// Forwards this many more bytes per connection, then closes both sides. With 0, closes as soon
    /// as data arrives.
    CutAfter(u64),
}

/// A TCP proxy on a loopback port, which can cut and refuse connections.
///
/// If the server is down, connections are accepted and closed immediately; use [`refuse_new`](Self::refuse_new)
/// to refuse them. Dropping the relay closes all connections.
///
/// # Examples
///
/// ```no_run
/// use streamlane::{Streams, testing::{PrivateServer, Relay}};
///
/// let server = PrivateServer::start()?;
/// let relay = Relay::to(&server)?;
/// let publisher = Streams::connect(relay.url())?.publisher("orders")?;
/// relay.reset();
/// publisher.publish("customer-7", "OrderPlaced", "2 x tea")?; // Reconnects.
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Relay {
    shared: Arc<RelayState>,
    listener: Mutex<Option<Listener>>,
    port: Port,
    scheme: &'static str,
}

struct RelayState {
    state: Mutex<RelayLinks>,
    /// Notified when faults or connections change.
    changed: Condvar,
}

struct RelayLinks {
    /// The upstream address for new connections.
    target: SockAddr,
    /// The faults for new connections, by direction.
    faults: [Fault; 2],
    links: BTreeMap<u64, ProxiedConnection>,
    accepted: u64,
}

/// One proxied connection. Index 0 is the client and index 1 the server; a direction has the index
/// of its source.
struct ProxiedConnection {
    ends: [Arc<Socket>; 2],
    faults: [Fault; 2],
    ended: [bool; 2],
    threads: Vec<JoinHandle<()>>,
}

impl Relay {
    /// Starts a relay to the server's Unix socket, or to its TLS port if it has one.
    ///
    /// # Errors
    ///
    /// Fails if no port is available.
    pub fn to(server: &PrivateServer) -> io::Result<Self> {
        Self::start(server.relay_target()?, server.scheme())
    }

    /// Starts a relay to a TCP address, which need not be listening yet.
    ///
    /// # Errors
    ///
    /// Fails if no port is available.
    pub fn to_addr(target: SocketAddr) -> io::Result<Self> {
        Self::start(target.into(), "redis")
    }

    fn start(target: SockAddr, scheme: &'static str) -> io::Result<Self> {
        let shared = Arc::new(RelayState {
            state: Mutex::new(RelayLinks {
                target,
                faults: [Fault::Pass; 2],
                links: BTreeMap::new(),
                accepted: 0,
            }),
            changed: Condvar::new(),
        });
        let port = Port::free()?;
        let listener = shared.listen(&port)?;

        Ok(Self {
            shared,
            listener: Mutex::new(Some(listener)),
            port,
            scheme,
        })
    }

    /// Returns the address that clients connect to.
    pub fn addr(&self) -> SocketAddr {
        self.port.addr()
    }

    /// Returns the relay's `redis:` or `rediss:` URL, without a password.
    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.addr())
    }

    /// Sets a fault for one direction of existing and new connections.
    #[doc(hidden)]
    pub fn fault(&self, direction: Direction, fault: Fault) {
        self.fault_new(direction, fault);
        self.fault_existing(direction, fault);
    }

    /// Sets a fault for one direction of existing connections.
    #[doc(hidden)]
    pub fn fault_existing(&self, direction: Direction, fault: Fault) {
        for link in self.shared.state.lock().links.values_mut() {
            link.faults[direction as usize] = fault;
        }
        self.shared.changed.notify_all();
    }

    /// Sets a fault for both directions of one connection, unless it is closed. Connections are
    /// numbered from 1 to [`accepted`](Self::accepted).
    #[doc(hidden)]
    pub fn fault_connection(&self, number: u64, fault: Fault) {
        if let Some(link) = self.shared.state.lock().links.get_mut(&number) {
            link.faults = [fault; 2];
        }
        self.shared.changed.notify_all();
    }

    /// Sets a fault for one direction of new connections.
    #[doc(hidden)]
    pub fn fault_new(&self, direction: Direction, fault: Fault) {
        self.shared.state.lock().faults[direction as usize] = fault;
    }

    /// Removes all faults.
    #[doc(hidden)]
    pub fn heal(&self) {
        self.fault(Direction::Requests, Fault::Pass);
        self.fault(Direction::Replies, Fault::Pass);
    }

    /// Routes new connections to another server, like a DNS change after a failover. Existing
    /// connections are unaffected.
    ///
    /// # Errors
    ///
    /// Fails if the server's socket path is invalid.
    #[doc(hidden)]
    pub fn redirect_to(&self, server: &PrivateServer) -> io::Result<()> {
        let target = server.relay_target()?;
        self.shared.state.lock().target = target;
        Ok(())
    }

    /// Closes existing connections gracefully (FIN) and waits until they are closed.
    pub fn close(&self) {
        self.shared.shut_down_all(Shutdown::Both);
    }

    /// Resets existing connections (RST) and waits until they are closed. Data in transit is lost.
    ///
    /// Except on Linux, a process that another thread is spawning can delay the RST.
    pub fn reset(&self) {
        // This wakes a forwarding thread without sending FIN.
        for end in self.shared.shut_down_all(Shutdown::Read) {
            // This sends the RST only at the last close, and a new process has a copy of the socket until `exec`.
            let _ = end.set_linger(Some(Duration::ZERO));
            // On Linux, this sends it at once.
            let _ = rustix::net::connect_unspec(&end);
        }
    }

    /// Closes or reopens the listening port. Existing connections are unaffected.
    ///
    /// # Errors
    ///
    /// Fails if the port cannot be reopened.
    pub fn refuse_new(&self, refuse: bool) -> io::Result<()> {
        let mut listener = self.listener.lock();
        if refuse {
            *listener = None;
        } else if listener.is_none() {
            *listener = Some(self.shared.listen(&self.port)?);
        }
        Ok(())
    }

    /// Returns the total number of accepted connections.
    #[doc(hidden)]
    pub fn accepted(&self) -> u64 {
        self.shared.state.lock().accepted
    }

    /// Returns the number of open connections.
    #[doc(hidden)]
    pub fn open(&self) -> usize {
        self.shared.state.lock().links.len()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        *self.listener.lock() = None;
        self.close();
    }
}

impl fmt::Debug for Relay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Relay({}, {} open)", self.addr(), self.open())
    }
}

impl RelayState {
    fn listen(self: &Arc<Self>, port: &Port) -> io::Result<Listener> {
        let shared = Arc::clone(self);
        Listener::start(port, "relay", move |client| {
            // On failure, dropping the socket disconnects the client.
            let _ = shared.link(client);
        })
    }

    fn link(self: &Arc<Self>, client: Socket) -> io::Result<()> {
        let target = {
            let mut state = self.state.lock();
            state.accepted += 1;
            state.target.clone()
        };
        let server = connect(&target)?;
        for end in [&client, &server] {
            // Lets a thread that is blocked on a full socket notice a closed link.
            end.set_write_timeout(Some(Duration::from_millis(50)))?;
        }

        let mut state = self.state.lock();
        let id = state.accepted;
        let faults = state.faults;
        let link = state.links.entry(id).insert_entry(ProxiedConnection {
            ends: [client, server].map(Arc::new),
            faults,
            ended: [false; 2],
            threads: Vec::new(),
        });
        let link = link.into_mut();
        for direction in 0..2 {
            let shared = Arc::clone(self);
            let from = Arc::clone(&link.ends[direction]);
            let to = Arc::clone(&link.ends[1 - direction]);
            let forward = Builder::new().name(format!("relay-{id}-{direction}"));
            match forward.spawn(move || shared.forward(id, direction, &from, &to)) {
                Ok(forward) => link.threads.push(forward),
                Err(e) => {
                    drop(state);
                    self.cut(id);
                    return Err(e);
                }
            }
        }

        Ok(())
    }

    fn forward(&self, id: u64, direction: usize, mut from: &Socket, to: &Socket) {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(n @ 1..) = from.read(&mut buffer) {
            let mut rest = &buffer[..n];
            let mut since = clock::now();
            while !rest.is_empty() {
                let Some((n, fault)) = self.next_chunk(id, direction, rest.len(), since) else {
                    return;
                };
                if fault == Fault::Swallow {
                    break;
                }
                if self.write(id, to, &rest[..n]).is_err() || fault == Fault::CutAfter(0) {
                    self.cut(id);
                    return;
                }
                rest = &rest[n..];
                since = clock::now();
            }
        }
        self.end(id, direction);
    }

    /// Waits until bytes may pass. Returns their number and the current fault, or `None` if the link is closed.
    fn next_chunk(
        &self,
        id: u64,
        direction: usize,
        len: usize,
        since: Instant,
    ) -> Option<(usize, Fault)> {
        let mut state = self.state.lock();
        loop {
            let fault = &mut state.links.get_mut(&id)?.faults[direction];
            let (wait, n) = match fault {
                Fault::Pass | Fault::Swallow => (Duration::ZERO, len),
                Fault::CutAfter(left) => {
                    let n = len.min(usize::try_from(*left).unwrap_or(len));
                    *left -= n as u64;
                    (Duration::ZERO, n)
                }
                Fault::BlackHole => {
                    self.changed.wait(&mut state);
                    continue;
                }
                Fault::Delay(d) => (*d, len),
                Fault::Trickle(d) => {
                    let due = since.elapsed().as_nanos().checked_div(d.as_nanos());
                    (*d, due.unwrap_or(1).max(1).min(len as u128) as usize)
                }
            };

            if since.elapsed() >= wait {
                return Some((n, *fault));
            }
            self.changed.wait_until(&mut state, since + wait);
        }
    }

    fn write(&self, id: u64, mut to: &Socket, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match to.write(bytes) {
                Ok(n) => bytes = &bytes[n..],
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    if !self.state.lock().links.contains_key(&id) {
                        return Err(e);
                    }
                }
                Err(e) => return Err(e),
            }
        }

        Ok(())
    }

    /// Forwards the end of the stream, once any black hole is removed.
    fn end(&self, id: u64, direction: usize) {
        let mut state = self.state.lock();
        while let Some(link) = state.links.get_mut(&id) {
            if link.faults[direction] == Fault::BlackHole {
                self.changed.wait(&mut state);
                continue;
            }
            let _ = link.ends[1 - direction].shutdown(Shutdown::Write);
            link.ended[direction] = true;
            if link.ended == [true; 2] {
                state.links.remove(&id);
            }
            return;
        }
    }

    /// Closes one connection without waiting for its threads.
    fn cut(&self, id: u64) {
        if let Some(link) = self.state.lock().links.remove(&id) {
            for end in &link.ends {
                let _ = end.shutdown(Shutdown::Both);
            }
        }
        self.changed.notify_all();
    }

    /// Removes and shuts down all connections, joins their threads, and returns their sockets.
    fn shut_down_all(&self, how: Shutdown) -> Vec<Arc<Socket>> {
        let links = std::mem::take(&mut self.state.lock().links);
        self.changed.notify_all();
        let mut ends = Vec::new();
        for link in links.into_values() {
            for end in link.ends {
                let _ = end.shutdown(how);
                ends.push(end);
            }
            for forward in link.threads {
                let _ = forward.join();
            }
        }
        ends
    }
}

#[cfg(test)]
mod tests;
