//! A proxy that shows the bytes of each connection to the test, which can record, delay or refuse them.
//!
//! For the usual network faults, use `Relay`. To change replies, use `Stub`.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener},
    sync::Arc,
    thread,
};

use socket2::{SockAddr, Socket, Type};

/// Called with each chunk of one direction before it is forwarded. An error closes the connection.
pub type Hook = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

/// Returns a hook that does nothing.
pub fn no_hook() -> Hook {
    Box::new(|_| Ok(()))
}

/// Starts a proxy to `target` and returns its address. For each connection, `accept` receives the socket to the server,
/// and returns the hooks for the requests and for the replies.
pub fn tap(
    target: impl Into<SockAddr>,
    accept: impl FnMut(&Socket) -> [Hook; 2] + Send + 'static,
) -> SocketAddr {
    tap_in_chunks(target, 64 << 10, accept)
}

/// Like [`tap`], with chunks of at most `max_bytes`.
pub fn tap_in_chunks(
    target: impl Into<SockAddr>,
    max_bytes: usize,
    mut accept: impl FnMut(&Socket) -> [Hook; 2] + Send + 'static,
) -> SocketAddr {
    let target = target.into();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("a bound socket");
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let server =
                Socket::new(target.domain(), Type::STREAM, None).expect("a file descriptor");
            if server.connect(&target).is_err() {
                continue;
            }

            let hooks = accept(&server);
            let ends = Arc::new([client.into(), server]);
            for (from, hook) in hooks.into_iter().enumerate() {
                let ends = Arc::clone(&ends);
                thread::spawn(move || {
                    let _ = copy(&ends[from], &ends[1 - from], max_bytes, hook);
                    ends[1 - from].shutdown(Shutdown::Both)
                });
            }
        }
    });
    address
}

fn copy(mut from: &Socket, mut to: &Socket, max_bytes: usize, mut hook: Hook) -> io::Result<()> {
    let _ = to.set_tcp_nodelay(true); // A Unix socket has no such option.
    let mut buffer = vec![0; max_bytes];
    while let len @ 1.. = from.read(&mut buffer)? {
        hook(&buffer[..len])?;
        to.write_all(&buffer[..len])?;
    }
    Ok(())
}
