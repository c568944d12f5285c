//! A relay that records which requests share a round trip.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use socket2::SockAddr;
use streamlane::testing::PrivateServer;

use super::harness::{Hook, tap};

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
        let logs = Arc::<Mutex<Vec<Log>>>::default();
        let all = Arc::clone(&logs);
        let address = tap(SockAddr::unix(server.socket_path()).unwrap(), move |_| {
            let log = Arc::new(Mutex::new(vec![RoundTrip::new()]));
            all.lock().push(Arc::clone(&log));
            record(log)
        });
        let url = format!("redis://{address}");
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

fn record(log: Log) -> [Hook; 2] {
    let requests = Arc::clone(&log);
    let on_request = move |bytes: &[u8]| {
        requests.lock().last_mut().unwrap().add(bytes);
        Ok(())
    };
    let on_reply = move |_: &[u8]| {
        let mut log = log.lock();
        if log.last().is_some_and(|trip| !trip.requests.is_empty()) {
            log.push(RoundTrip::new());
        }
        Ok(())
    };
    [Box::new(on_request), Box::new(on_reply)]
}
