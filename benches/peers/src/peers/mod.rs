//! The compared clients, each in its fastest documented configuration.

mod bare;
mod fred_client;
#[cfg(feature = "hiredis")]
mod hiredis;
#[cfg(feature = "nats")]
pub(crate) mod nats;
mod redis_crate;
mod sea_streamer;
mod streamlane_client;

use crate::{
    BenchResult, KEY, TYPE,
    meter::Meter,
    workload::{Address, Workload},
};

/// A client connected to a [`Workload`].
pub(crate) trait Peer: Send {
    /// Reads the whole stream in batches and passes every body to the meter. May return early and
    /// continue in the background until the client is dropped.
    fn drain(&mut self, meter: &Meter) -> BenchResult<()>;

    /// Publishes a message, and waits until it is stored.
    fn publish(&mut self) -> BenchResult<()>;

    /// Publishes a batch of messages at once, and waits until all are stored.
    fn publish_batch(&mut self) -> BenchResult<()>;
}

/// A client configuration, which is one row of a table.
pub(crate) struct Kind {
    /// The label in drain tables.
    pub(crate) reads: &'static str,
    /// The label in publish tables, or `None` if it would duplicate another row.
    pub(crate) publishes: Option<&'static str>,
    pub(crate) open: fn(&Workload) -> BenchResult<Box<dyn Peer>>,
    tcp_only: bool,
}

const fn kind(name: &'static str, open: fn(&Workload) -> BenchResult<Box<dyn Peer>>) -> Kind {
    Kind {
        reads: name,
        publishes: Some(name),
        open,
        tcp_only: false,
    }
}

/// The labels of the two baselines.
pub(crate) const BASELINE: &str = "bare socket";
pub(crate) const TYPED: &str = "redis typed";

const PEERS: &[Kind] = &[
    kind(BASELINE, bare::scanning),
    Kind {
        publishes: None,
        ..kind("bare socket, reading ahead", bare::reading_ahead)
    },
    Kind {
        publishes: Some("streamlane, dedicated"),
        ..kind("streamlane, batch handler", streamlane_client::batches)
    },
    Kind {
        publishes: Some("streamlane, shared"),
        ..kind("streamlane, message handler", streamlane_client::messages)
    },
    kind("redis raw", redis_crate::raw),
    kind(TYPED, redis_crate::typed),
    #[cfg(feature = "hiredis")]
    kind("hiredis", hiredis::open),
    kind("fred", fred_client::open),
    Kind {
        tcp_only: true,
        ..kind("sea-streamer", sea_streamer::open)
    },
    #[cfg(feature = "nats")]
    Kind {
        publishes: Some("NATS JetStream"),
        tcp_only: true,
        ..kind("NATS JetStream, pull", nats::pull)
    },
    #[cfg(feature = "nats")]
    Kind {
        publishes: None,
        tcp_only: true,
        ..kind("NATS JetStream, push", nats::push)
    },
];

/// Returns the clients that support the transport.
pub(crate) fn on(workload: &Workload) -> impl Iterator<Item = &'static Kind> + use<> {
    let is_tcp = matches!(workload.address, Address::Tcp(_));
    PEERS.iter().filter(move |p| is_tcp || !p.tcp_only)
}

/// Returns the entry fields in streamlane's format.
fn items(body: &'static [u8]) -> [(&'static str, &'static [u8]); 3] {
    [("b", body), ("t", TYPE.as_bytes()), ("k", KEY)]
}
