//! A relay that adds a fixed latency to replies.
//!
//! `Fault::Delay` starts a chunk's delay after that of the previous chunk, which would count twice on a shared connection.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    os::unix::net::UnixStream,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::testing::PrivateServer;

pub(crate) struct SlowLink {
    address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
}

impl SlowLink {
    pub(crate) fn to(server: &PrivateServer, delay: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let link = Self {
            address: listener.local_addr()?,
            is_stopped: Arc::default(),
        };

        let path = server.socket_path();
        let is_stopped = Arc::clone(&link.is_stopped);
        thread::spawn(move || {
            while let Ok((client, _)) = listener.accept()
                && !is_stopped.load(SeqCst)
            {
                // If the server is down, the client is disconnected.
                let _ = forward(client, &path, delay);
            }
        });
        Ok(link)
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://{}", self.address)
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        self.is_stopped.store(true, SeqCst);
        let _ = TcpStream::connect(self.address); // Wakes the listener.
    }
}

fn forward(mut client: TcpStream, path: &Path, delay: Duration) -> io::Result<()> {
    let mut server = UnixStream::connect(path)?;
    client.set_nodelay(true)?;

    let mut from_client = client.try_clone()?;
    let mut to_server = server.try_clone()?;
    thread::spawn(move || {
        read_chunks(&mut from_client, |chunk| to_server.write_all(chunk).is_ok());
        to_server.shutdown(Shutdown::Both)
    });

    let (sender, in_transit) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        read_chunks(&mut server, |chunk| {
            sender.send((Instant::now(), chunk.to_vec())).is_ok()
        });
    });
    thread::spawn(move || {
        for (sent_at, chunk) in in_transit {
            thread::sleep(delay.saturating_sub(sent_at.elapsed()));
            client.write_all(&chunk)?;
        }
        client.shutdown(Shutdown::Both)
    });
    Ok(())
}

/// Reads until the socket closes or `deliver` returns `false`.
fn read_chunks(socket: &mut impl Read, mut deliver: impl FnMut(&[u8]) -> bool) {
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(len @ 1..) = socket.read(&mut buffer) {
        if !deliver(&buffer[..len]) {
            break;
        }
    }
}
