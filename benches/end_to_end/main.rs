//! Compares streamlane with a bare-socket baseline on one private server:
//! `cargo bench -- --help`.
//!
//! Results depend on machine load, so they are reported rather than asserted. Each ratio is the
//! median of the per-round ratios to a baseline, and transfers between machines better than
//! absolute values.
#![allow(
    clippy::print_stdout,
    clippy::cast_precision_loss,
    clippy::disallowed_methods
)]

mod backlog;
mod baseline;
mod buffered;
mod bulk;
mod cluster;
mod contention;
mod drain;
mod durable;
mod fleet;
#[path = "../../tests/support/harness/mod.rs"]
mod harness;
mod headline;
mod holds;
mod lanes;
mod large_messages;
mod latency;
mod latest;
mod load;
mod machine;
mod markers;
mod meter;
mod only;
mod options;
mod outage;
mod overhead;
mod overload;
mod paced;
mod packed;
mod paths;
mod pauses;
mod persistence;
mod publish;
mod renewals;
mod replay;
mod replicas;
mod report;
mod requests;
mod round_trips;
mod save;
mod scale;
mod setup;
mod slow_jobs;
mod slow_link;
mod timers;
#[allow(unreachable_pub, clippy::unwrap_used)]
#[path = "../../tests/support/tls.rs"]
mod tls;
mod transactions;

use std::{error::Error, fs::File, io, process::ExitCode, time::Duration};

use streamlane::{
    Settings, Streams,
    config::{BufferedPublisherSettings, TopicSettings, WhenFull},
    testing::{PrivateServer, ServerBuilder},
};

use self::{machine::Placement, options::Options};

pub(crate) type BenchResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The type and key of every benchmark message.
pub(crate) const TYPE: &str = "OrderPlaced";
pub(crate) const KEY: &[u8] = b"order-123456";
/// The approximate `MAXLEN` of the publishing benchmarks.
pub(crate) const MAX_LEN: u64 = 10_000;
/// Ends a benchmark that hangs. No wait of a working one comes close.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

/// The benchmarks after the headline. Each runs the rows that `--only` selects.
const GROUPS: &[fn(&Bench) -> BenchResult<()>] = &[
    scale::measure,
    fleet::measure,
    pauses::measure,
    drain::measure,
    publish::measure,
    paths::measure,
    buffered::measure,
    backlog::measure,
    packed::measure,
    bulk::measure,
    holds::measure_bulk,
    contention::measure,
    round_trips::measure,
    round_trips::measure_failures,
    lanes::measure,
    renewals::measure,
    cluster::measure,
    large_messages::measure,
    overhead::measure,
    slow_jobs::measure,
    transactions::measure,
    timers::measure,
    latency::measure,
    latency::measure_high_rate,
    requests::measure,
    outage::measure,
    holds::measure,
    latest::measure,
    markers::measure,
    replay::measure,
    persistence::measure,
    durable::measure,
    replicas::measure,
];

pub(crate) struct Bench {
    pub(crate) options: Options,
    pub(crate) placement: Placement,
    pub(crate) server: PrivateServer,
    pub(crate) streams: Streams,
    /// The directory of the server's AOF and snapshots, if it has any.
    pub(crate) data_dir: Option<File>,
}

impl Bench {
    fn open(options: Options) -> BenchResult<Self> {
        let placement = Placement::new(options.cores)?;
        let bench = Self::start(options, placement, &[])?;

        let transport = if bench.options.unix {
            "Unix socket"
        } else if bench.options.tls {
            "loopback TLS"
        } else {
            "loopback TCP"
        };

        let version = env!("CARGO_PKG_VERSION");
        let engine = harness::Engine::of(&bench.server)?;
        println!("streamlane {version} on {engine}, {transport}");
        println!(
            "{}",
            machine::describe_environment(bench.options.rounds, &bench.placement)
        );
        println!("x: ratio to a baseline");
        Ok(bench)
    }

    /// Starts a server with these lines of configuration, and opens a client for it.
    pub(crate) fn start(
        options: Options,
        placement: Placement,
        config: &[&str],
    ) -> BenchResult<Self> {
        placement.for_server()?;
        let pki = options.tls.then(tls::Pki::new);
        let builder = pki.as_ref().map_or_default(tls::Pki::server);
        let builder = config.iter().copied().fold(builder, ServerBuilder::config);
        let server = builder.tcp().start()?;
        placement.for_client()?;

        let url = if options.unix {
            server.url()
        } else {
            server.tcp_url()
        };

        // The baselines trim with each `XADD`, and most topics have no consumer.
        let dropping = || TopicSettings::default().when_full(WhenFull::DropOldest);
        let topic = || dropping().partitions(1);
        let unlimited = |partitions| dropping().partitions(partitions).max_len(100_000_000);
        let mut settings = Settings::default();
        for name in [buffered::TOPIC, publish::TOPIC, contention::TOPIC] {
            settings = settings.with_topic(name, topic().max_len(MAX_LEN));
        }
        for &body in &options.bodies {
            settings = settings.with_topic(drain::topic(body), unlimited(1));
        }
        for &count in &options.lanes {
            settings = settings.with_topic(lanes::topic(count), unlimited(count));
        }
        settings = settings.with_topic(overhead::TOPIC, unlimited(overhead::LANES));
        for name in [drain::DOCUMENTS, drain::QUEUE, large_messages::TOPIC] {
            settings = settings.with_topic(name, unlimited(1));
        }

        let buffer = BufferedPublisherSettings::default().buffer_size(publish::QUEUE);
        let settings = settings
            .with_buffered_publisher(publish::TOPIC, buffer)
            .url(url);
        let streams = Streams::open(match &pki {
            Some(pki) => pki.trust(settings),
            None => settings,
        })?;

        Ok(Self {
            options,
            placement,
            server,
            streams,
            data_dir: None,
        })
    }

    /// A bare connection to the server.
    pub(crate) fn connect(&self) -> io::Result<baseline::RawConnection> {
        #[cfg(feature = "tls")]
        if self.options.tls {
            let ca = self.server.dir().join("ca.pem");
            return baseline::RawConnection::tls(self.server.port(), &ca).map_err(io::Error::other);
        }
        if self.options.unix {
            baseline::RawConnection::unix(&self.server.socket_path())
        } else {
            baseline::RawConnection::tcp(self.server.port())
        }
    }

    /// Starts another server on the cores of the first. It always uses plain TCP.
    pub(crate) fn start_server(&self) -> BenchResult<PrivateServer> {
        self.placement.for_server()?;
        let server = PrivateServer::builder().tcp().start()?;
        self.placement.for_client()?;
        Ok(server)
    }

    /// Writes the server's files to the disk, so that a run does not wait for the writes before it.
    pub(crate) fn sync_disk(&self) -> BenchResult<()> {
        if let Some(dir) = &self.data_dir {
            rustix::fs::syncfs(dir)?;
        }
        Ok(())
    }

    pub(crate) fn server_pid(&self) -> BenchResult<u32> {
        self.server.pid().ok_or_else(|| "the server is down".into())
    }
}

fn run() -> BenchResult<()> {
    let Some(options) = Options::parse(std::env::args().skip(1))? else {
        println!("{}", options::HELP);
        return Ok(());
    };

    if options.save {
        return save::run();
    }

    let bench = Bench::open(options)?;
    headline::measure(&bench)?;
    if !bench.options.all && bench.options.only.is_none() {
        eprintln!(
            "\nFor throughput, the pauses under failures and the other benchmarks, see `cargo bench -- --help`."
        );
        return Ok(());
    }

    for (n, measure) in GROUPS.iter().enumerate() {
        if bench.options.only.is_none() {
            eprintln!("\ngroup {} of {}", n + 1, GROUPS.len());
        }
        measure(&bench)?;
    }
    Ok(only::require_match(bench.options.only.as_deref())?)
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("end_to_end: {e}");
            ExitCode::FAILURE
        }
    }
}
