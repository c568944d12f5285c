//! A relay that records which requests share a round trip.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    os::unix::net::UnixStream,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use streamlane::testing::PrivateServer;

/// The round trips of one connection. The last one has had no reply yet.
type Log = Arc<Mutex<Vec<RoundTrip>>>;

#[derive(Clone)]
struct RoundTrip {
    requests: String,
    previous_reply: Instant,
    /// The time from the previous reply until the requests had arrived.
    gap: Duration,
}

impl RoundTrip {
    fn new() -> Self {
        Self {
            requests: String::new(),
            previous_reply: Instant::now(),
            gap: Duration::ZERO,
        }
    }

    fn add(&mut self, bytes: &[u8]) {
        self.gap = self.previous_reply.elapsed();
        self.requests += &String::from_utf8_lossy(bytes);
    }
}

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
        let all = self.completed(name).into_iter();
        all.map(|trip| trip.requests).collect()
    }

    /// Returns the number of connections so far.
    pub fn connections(&self) -> usize {
        self.logs.lock().len()
    }

    /// Like [`Self::of`], for each connection after the first `known`.
    pub fn by_connection_since(&self, known: usize) -> Vec<Vec<String>> {
        let requests = |log: &Log| match &log.lock()[..] {
            [_, completed @ .., _] => completed.iter().map(|t| t.requests.clone()).collect(),
            _ => Vec::new(),
        };
        self.logs.lock()[known..].iter().map(requests).collect()
    }

    /// Like [`Self::of`], but returns the idle time before each round trip that contains `request`.
    pub fn gaps_before(&self, name: &str, request: &str) -> Vec<Duration> {
        let mut all = self.completed(name);
        all.retain(|trip| trip.requests.contains(request));
        all.iter().map(|trip| trip.gap).collect()
    }

    fn completed(&self, name: &str) -> Vec<RoundTrip> {
        let mut all = Vec::new();
        for log in self.logs.lock().iter() {
            if let [handshake, completed @ .., _] = &log.lock()[..]
                && handshake.requests.contains(name)
            {
                all.extend_from_slice(completed);
            }
        }
        all
    }
}

fn record(client: TcpStream, server: UnixStream) -> Log {
    let log = Arc::new(Mutex::new(vec![RoundTrip::new()]));
    client.set_nodelay(true).unwrap();

    let (from, to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
    let requests = Arc::clone(&log);
    thread::spawn(move || {
        copy(&from, &to, |bytes| {
            requests.lock().last_mut().unwrap().add(bytes);
        });
        let _ = to.shutdown(Shutdown::Both);
    });

    let replies = Arc::clone(&log);
    thread::spawn(move || {
        copy(&server, &client, |_| {
            let mut log = replies.lock();
            if log.last().is_some_and(|trip| !trip.requests.is_empty()) {
                log.push(RoundTrip::new());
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
