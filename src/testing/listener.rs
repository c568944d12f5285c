//! Port reservation and a TCP accept thread.

use std::{
    io,
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket},
    ops::Range,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{Builder, JoinHandle},
    time::Duration,
};

use socket2::{Domain, Socket, Type};

const PORTS: Range<u16> = 20_000..22_700;

/// A loopback TCP port, reserved across processes even while nothing listens on it. Otherwise
/// another test could take the port of a stopped server.
///
/// The port is below the ephemeral range, where a client could connect to itself and block the
/// server's restart. The cluster bus port (10000 higher) is below that range too.
#[derive(Debug)]
pub(super) struct Port {
    number: u16,
    /// A UDP socket on the same port number acts as the reservation.
    _reservation: UdpSocket,
}

impl Port {
    pub(super) fn free() -> io::Result<Self> {
        // Ports are used in rotation. A reused port inherits the circuit breaker of its previous server,
        // and any client that is still reconnecting to it.
        static NEXT: LazyLock<AtomicUsize> =
            LazyLock::new(|| fastrand::usize(..PORTS.len()).into());

        for _ in PORTS {
            let number = PORTS.start + (NEXT.fetch_add(1, Ordering::Relaxed) % PORTS.len()) as u16;
            let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, number)) else {
                continue;
            };

            // The probe must not listen. A process that another thread is spawning inherits it until
            // `exec`, and would keep the port in use after it is dropped here.
            let probe = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            probe.set_reuse_address(true)?;
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, number));
            if probe.bind(&address.into()).is_ok() {
                return Ok(Self {
                    number,
                    _reservation: reservation,
                });
            }
        }

        Err(io::Error::other(format!("no free port in {PORTS:?}")))
    }

    pub(super) fn number(&self) -> u16 {
        self.number
    }

    pub(super) fn addr(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.number).into()
    }
}

/// Accepts connections on a loopback port. Dropping it closes the port but not existing
/// connections.
#[derive(Debug)]
pub(super) struct Listener {
    socket: Arc<Socket>,
    stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Listener {
    pub(super) fn start(
        port: &Port,
        name: &str,
        mut accepted: impl FnMut(Socket) + Send + 'static,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(port.addr())?;
        let socket = Arc::new(Socket::from(listener));
        let stopping = Arc::new(AtomicBool::new(false));
        let listening = Arc::clone(&socket);
        let stop = Arc::clone(&stopping);
        let thread = Builder::new().name(name.to_owned()).spawn(move || {
            loop {
                let peer = listening.accept();
                if stop.load(Ordering::Relaxed) {
                    return;
                }

                match peer {
                    Ok((peer, _)) => {
                        let _ = peer.set_tcp_nodelay(true);
                        accepted(peer);
                    }
                    // Avoid a busy loop, for example when out of file descriptors.
                    Err(_) => {
                        let _ = crossbeam_channel::after(Duration::from_millis(10)).recv();
                    }
                }
            }
        })?;

        Ok(Self {
            socket,
            stopping,
            thread: Some(thread),
        })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Relaxed);
        // Wakes the thread from accept. macOS cannot shut down a listening socket; connect instead.
        if self.socket.shutdown(Shutdown::Both).is_err()
            && let Some(address) = self.socket.local_addr().ok().and_then(|a| a.as_socket())
        {
            let _ = TcpStream::connect_timeout(&address, Duration::from_secs(1));
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
