//! A process that poses as a replica, and whose acknowledgements the test controls.

use std::{
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::{Ipv4Addr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::Instant,
};

use streamlane::testing::PrivateServer;

use crate::support::*;

/// Acknowledges the replication stream until the primary stops.
#[derive(Clone, Default)]
pub struct Follower {
    /// While on, a requested acknowledgement is sent only after a further `SET`, as without `TCP_NODELAY`.
    pub holds_back: Switch,
    timeouts: Arc<AtomicU32>,
}

impl Follower {
    /// Announces `port`, and returns once the primary has an acknowledgement.
    pub fn start(primary: &PrivateServer, port: u16) -> Self {
        run_command(primary, &["CONFIG", "SET", "repl-diskless-sync", "no"]);
        let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, primary.port())).unwrap();
        socket.set_nodelay(true).unwrap();
        let mut input = BufReader::new(socket.try_clone().unwrap());
        let mut read_line = || {
            let mut lines = (&mut input).lines().map(Result::unwrap);
            lines.find(|line| !line.is_empty()).unwrap()
        };

        let announce = format!("REPLCONF listening-port {port}\r\n");
        socket.write_all(announce.as_bytes()).unwrap();
        assert_eq!(read_line(), "+OK");
        socket.write_all(b"PSYNC ? -1\r\n").unwrap();
        let offset = read_line().rsplit(' ').next().unwrap().parse().unwrap();
        let snapshot_len = read_line()[1..].parse().unwrap();
        input.read_exact(&mut vec![0; snapshot_len]).unwrap();

        let this = Self::default();
        let follower = this.clone();
        thread::spawn(move || follower.follow(input, offset));
        run_command(primary, &["INCR", "followed"]);
        wait_until("the follower's acknowledgement", || {
            let info = command_text(primary, &["INFO", "replication"]);
            info.contains(&format!(",port={port},state=online")) && !info.contains(",offset=0,")
        });
        this
    }

    /// Returns how often no `SET` has released an acknowledgement within 3 s, which outlasts the stalls of a busy machine.
    pub fn timeouts(&self) -> u32 {
        self.timeouts.load(Relaxed)
    }

    fn follow(&self, mut input: BufReader<TcpStream>, mut offset: usize) {
        input.get_ref().set_read_timeout(Some(SHORT)).unwrap();
        let mut buf = vec![0; 1 << 16];
        let mut held_since = None;
        loop {
            let len = match input.read(&mut buf) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => 0,
                Ok(0) | Err(_) => return,
                Ok(len) => len,
            };
            offset += len;

            let was_held = held_since.is_some();
            let text = String::from_utf8_lossy(&buf[..len]);
            let [request, set] = ["\nGETACK\r", "\nSET\r"].map(|command| text.rfind(command));
            if set > request || !self.holds_back.is_on() {
                held_since = None;
            } else if request.is_some() {
                held_since.get_or_insert_with(Instant::now);
            }
            if held_since.take_if(|at| at.elapsed() > 3 * SECOND).is_some() {
                self.timeouts.fetch_add(1, Relaxed);
            }

            // An earlier write must not be acknowledged before its wait has started.
            let is_due = len == 0 || request.is_some() || was_held;
            let ack = format!("REPLCONF ACK {offset}\r\n");
            if held_since.is_none() && is_due && input.get_mut().write_all(ack.as_bytes()).is_err()
            {
                return;
            }
        }
    }
}
