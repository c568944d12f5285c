//! A relay that records which requests share a round trip.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    os::unix::net::UnixStream,
    sync::Arc,
    thread,
};

use parking_lot::Mutex;
use streamlane::testing::PrivateServer;

/// The requests of each round trip of one connection. The last one has had no reply yet.
type Log = Arc<Mutex<Vec<String>>>;

pub struct RoundTrips {
    url: String,
    logs: Arc<Mutex<Vec<Log>>>,
}

impl RoundTrips {
    pub fn to(server: &PrivateServer) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("redis://{}", listener.local_addr().unwrap());
        let logs = Arc::<Mutex<Vec<Log>>>::default();

        let path = server.socket_path();
        let all = Arc::clone(&logs);
        thread::spawn(move || {
            while let Ok((client, _)) = listener.accept()
                && let Ok(server) = UnixStream::connect(&path)
            {
                all.lock().push(record(client, server));
            }
        });
        Self { url, logs }
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the requests of each completed round trip of the clients whose name contains `name`, without the
    /// handshake.
    pub fn of(&self, name: &str) -> Vec<String> {
        let mut all = Vec::new();
        for log in self.logs.lock().iter() {
            if let [handshake, completed @ .., _] = &log.lock()[..]
                && handshake.contains(name)
            {
                all.extend_from_slice(completed);
            }
        }
        all
    }
}

fn record(client: TcpStream, server: UnixStream) -> Log {
    let log = Arc::new(Mutex::new(vec![String::new()]));
    client.set_nodelay(true).unwrap();

    let (from, to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
    let requests = Arc::clone(&log);
    thread::spawn(move || {
        copy(&from, &to, |bytes| {
            *requests.lock().last_mut().unwrap() += &String::from_utf8_lossy(bytes);
        });
        let _ = to.shutdown(Shutdown::Both);
    });

    let replies = Arc::clone(&log);
    thread::spawn(move || {
        copy(&server, &client, |_| {
            let mut log = replies.lock();
            if log.last().is_some_and(|requests| !requests.is_empty()) {
                log.push(String::new());
            }
        });
        let _ = client.shutdown(Shutdown::Both);
    });
    log
}

fn copy(mut from: impl Read, mut to: impl Write, inspect: impl Fn(&[u8])) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(n @ 1..) = from.read(&mut buffer) {
        inspect(&buffer[..n]);
        if to.write_all(&buffer[..n]).is_err() {
            return;
        }
    }
}
