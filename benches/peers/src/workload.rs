//! The benchmark's addresses, streams and message bodies.

use std::{
    fmt::{self, Display, Formatter},
    io,
    path::PathBuf,
};

use streamlane::testing::PrivateServer;

use crate::{
    Bench, BenchResult,
    baseline::{self, RawConnection, command, fields},
    meter::LaneMeter,
    options::Transport,
};

/// The topic of the publishing benchmarks.
pub(crate) const TARGET: &str = "peers";

/// The parameters of one client run.
#[derive(Clone)]
pub(crate) struct Workload {
    pub(crate) address: Address,
    #[cfg(feature = "nats")]
    pub(crate) nats_port: u16,
    pub(crate) topic: String,
    /// The body to publish; drains use only its length. It is `'static` so that no client has to
    /// copy it.
    pub(crate) body: &'static [u8],
    /// Messages per read or publish batch.
    pub(crate) batch: u32,
}

#[derive(Clone)]
pub(crate) enum Address {
    Tcp(u16),
    Unix(PathBuf),
}

impl Workload {
    pub(crate) fn new(
        bench: &Bench,
        transport: Transport,
        topic: &str,
        body: &'static [u8],
        batch: u32,
    ) -> Self {
        Self {
            address: match transport {
                Transport::Tcp => Address::Tcp(bench.server.port()),
                Transport::Unix => Address::Unix(bench.server.socket_path()),
            },
            #[cfg(feature = "nats")]
            nats_port: bench.nats.port,
            topic: topic.to_owned(),
            body,
            batch,
        }
    }

    /// Returns a URL that all compared clients accept.
    pub(crate) fn url(&self) -> String {
        match &self.address {
            Address::Tcp(port) => format!("redis://127.0.0.1:{port}"),
            Address::Unix(path) => format!("redis+unix://{}", path.display()),
        }
    }

    pub(crate) fn connect(&self) -> io::Result<RawConnection> {
        match &self.address {
            Address::Tcp(port) => RawConnection::tcp(*port),
            Address::Unix(path) => RawConnection::unix(path),
        }
    }

    pub(crate) fn stream(&self) -> String {
        baseline::stream(&self.topic)
    }

    /// Deletes the stream and its copy for sea-streamer.
    pub(crate) fn clear(&self, server: &PrivateServer) -> io::Result<()> {
        clear(server, &self.topic)
    }
}

impl Display for Workload {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let transport = match self.address {
            Address::Tcp(_) => "loopback TCP",
            Address::Unix(_) => "Unix socket",
        };
        write!(f, "{transport}, {} B", self.body.len())
    }
}

/// A prefilled stream and its expected checksum.
pub(crate) struct FilledStream {
    pub(crate) topic: String,
    pub(crate) entries: u64,
    pub(crate) sum: u64,
}

impl FilledStream {
    /// Appends messages with random bodies in pipelines of 1000.
    pub(crate) fn new(server: &PrivateServer, size: usize, entries: u64) -> BenchResult<Self> {
        const CHUNK_SIZE: u64 = 1000;

        let topic = format!("drain-{size}");
        let key = baseline::stream(&topic);
        let head: [&[u8]; 3] = [b"XADD", key.as_bytes(), b"*"];
        let mut connection = RawConnection::unix(&server.socket_path())?;

        let mut bodies = Bodies::new(size);
        let mut sum = 0_u64;
        let mut left = entries;
        while left > 0 {
            let n = left.min(CHUNK_SIZE);
            let mut commands = Vec::new();
            for _ in 0..n {
                let body = bodies.next();
                sum = sum.wrapping_add(checksum(body));
                commands.extend(command(&[&head[..], &fields(body)].concat()));
            }
            connection.send(&commands)?;
            connection.ids(n as usize)?;
            left -= n;
        }

        // sea-streamer does not accept colons in keys, so it reads a copy.
        server.command(&["COPY", &key, &topic])?;
        Ok(Self {
            topic,
            entries,
            sum,
        })
    }

    pub(crate) fn clear(self, server: &PrivateServer) -> io::Result<()> {
        clear(server, &self.topic)
    }
}

fn clear(server: &PrivateServer, topic: &str) -> io::Result<()> {
    server.command(&["DEL", &baseline::stream(topic), topic])?;
    Ok(())
}

/// A deterministic xorshift generator of message bodies.
pub(crate) struct Bodies {
    random: u64,
    body: Vec<u8>,
}

impl Bodies {
    pub(crate) fn new(size: usize) -> Self {
        Self {
            random: 0x9e37_79b9_7f4a_7c15,
            body: vec![0; size],
        }
    }

    pub(crate) fn next(&mut self) -> &[u8] {
        for word in self.body.chunks_mut(8) {
            self.random ^= self.random << 13;
            self.random ^= self.random >> 7;
            self.random ^= self.random << 17;
            word.copy_from_slice(&self.random.to_le_bytes()[..word.len()]);
        }
        &self.body
    }
}

/// A cheap checksum that reads every byte.
#[inline]
fn checksum(body: &[u8]) -> u64 {
    let (words, rest) = body.as_chunks();
    let start = (body.len() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let sum = words.iter().fold(start, |sum, word| {
        sum.wrapping_add(u64::from_le_bytes(*word))
    });
    rest.iter()
        .fold(sum, |sum, byte| sum.wrapping_add(u64::from(*byte)))
}

impl LaneMeter {
    /// The message handler used by all clients.
    #[inline]
    pub(crate) fn record(&mut self, body: &[u8]) {
        self.add(1, checksum(body) as usize);
    }
}
