//! Compares streamlane with other Redis clients and NATS JetStream on identical workloads:
//! `cargo run --release --manifest-path benches/peers/Cargo.toml --all-features -- --help`.
//!
//! Each ratio is the median of the per-round ratios to the bare socket or the `redis`
//! crate. A checksum verifies that all clients read the same data.

#[allow(dead_code, reason = "shared with the end_to_end benchmark")]
#[path = "../../end_to_end/baseline.rs"]
mod baseline;
#[allow(unreachable_pub, reason = "shared with the tests")]
#[path = "../../../tests/support/harness/engine.rs"]
mod engine;
#[allow(dead_code, reason = "shared with the end_to_end benchmark")]
#[path = "../../end_to_end/load.rs"]
mod load;
#[allow(dead_code, reason = "shared with the end_to_end benchmark")]
#[path = "../../end_to_end/machine.rs"]
mod machine;
#[allow(dead_code, reason = "shared with the end_to_end benchmark")]
#[path = "../../end_to_end/meter.rs"]
mod meter;
#[path = "../../end_to_end/only.rs"]
mod only;
mod options;
mod peers;
#[allow(dead_code, reason = "shared with the end_to_end benchmark")]
#[path = "../../end_to_end/report.rs"]
mod report;
mod table;
mod versions;
mod workload;

use std::{env, error::Error, path::Path, process::ExitCode, time::Duration};

use streamlane::testing::PrivateServer;

use self::{
    load::run_single,
    machine::Placement,
    meter::Meter,
    options::Options,
    peers::Peer,
    report::Case,
    table::{Columns, compare, is_reliable},
    workload::{Bodies, FilledStream, TARGET, Workload},
};

pub(crate) type BenchResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Ends a benchmark that hangs.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

/// The type and key of every benchmark message.
pub(crate) const TYPE: &str = "OrderPlaced";
pub(crate) const KEY: &[u8] = b"order-123456";
/// The approximate `MAXLEN` of the publishing benchmarks.
pub(crate) const MAX_LEN: u64 = 10_000;

/// Printed with the results so that the run can be reproduced.
const COMMAND: &str = "cargo run --release --manifest-path benches/peers/Cargo.toml";
const FEATURES: &[&str] = &[
    #[cfg(feature = "hiredis")]
    " --features hiredis",
    #[cfg(feature = "nats")]
    " --features nats",
];

/// A publishing workload.
struct Publishing {
    title: &'static str,
    /// Messages per call.
    messages: u32,
    call: fn(&mut dyn Peer) -> BenchResult<()>,
    columns: Columns<'static>,
}

const PUBLISHING: [Publishing; 2] = [
    Publishing {
        title: "one message per round trip",
        messages: 1,
        call: |client| client.publish(),
        columns: &[("p50 us", 1), ("p99 us", 2), ("client CPU ns/msg", 3)],
    },
    Publishing {
        title: "batches of 100",
        messages: 100,
        call: |client| client.publish_batch(),
        columns: &[("k msg/s", 0), ("client CPU ns/msg", 3)],
    },
];

pub(crate) struct Bench {
    pub(crate) options: Options,
    #[cfg(feature = "nats")]
    nats: peers::nats::Server,
    server: PrivateServer,
    engine: String,
}

impl Bench {
    fn start(engine: &Path, placement: &Placement, options: &Options) -> BenchResult<Self> {
        placement.for_server()?;
        let server = PrivateServer::builder().binary(engine).tcp().start()?;
        #[cfg(feature = "nats")]
        let nats = peers::nats::Server::start(server.dir())?;
        placement.for_client()?;

        Ok(Self {
            #[cfg(feature = "nats")]
            nats,
            options: options.clone(),
            engine: engine::Engine::of(&server)?.to_string(),
            server,
        })
    }

    pub(crate) fn server_pid(&self) -> BenchResult<u32> {
        self.server.pid().ok_or_else(|| "the server is down".into())
    }

    /// Prints all tables and returns the number of unreliable ones.
    fn measure(&self) -> BenchResult<usize> {
        let mut unreliable = 0;
        for &size in &self.options.bodies {
            let filled = FilledStream::new(&self.server, size, self.options.entries_of(size))?;
            #[cfg(feature = "nats")]
            self.nats.fill(&filled, size)?;
            let body = &*Bodies::new(size).next().to_vec().leak();
            for &transport in &self.options.transports {
                for &count in &self.options.counts {
                    let workload = Workload::new(self, transport, &filled.topic, body, count);
                    unreliable += usize::from(!self.drain(&workload, &filled)?);
                }
                for method in &PUBLISHING {
                    let workload = Workload::new(self, transport, TARGET, body, method.messages);
                    self.publish(&workload, method)?;
                }
            }

            #[cfg(feature = "nats")]
            self.nats.clear(&filled)?;
            filled.clear(&self.server)?;
        }

        Ok(unreliable)
    }

    /// Measures draining a prefilled stream. Returns whether the results are reliable.
    fn drain(&self, workload: &Workload, filled: &FilledStream) -> BenchResult<bool> {
        let cases = peers::on(workload).map(|peer| {
            Case::new(peer.reads, move || {
                let mut client = (peer.open)(workload)?;
                let meter = Meter::new(self, 1, filled.entries)?;
                client.drain(&meter)?;
                meter.wait()?;
                meter.results_with_checksum(filled.sum)
            })
        });

        let title = format!(
            "drain: {}, {workload}, batches of {}",
            self.engine, workload.batch
        );
        let columns = [("k msg/s", 0), ("client CPU ns/msg", 1)];
        let times = compare(&self.options, &title, &columns, cases.collect())?;
        Ok(is_reliable(times))
    }

    fn publish(&self, workload: &Workload, method: &Publishing) -> BenchResult<()> {
        let cases = peers::on(workload).filter_map(|peer| {
            Some(Case::new(peer.publishes?, move || {
                let mut client = (peer.open)(workload)?;
                let results = run_single(self, workload.batch as usize, || {
                    (method.call)(&mut *client)
                })?;
                drop(client);
                workload.clear(&self.server)?;
                Ok(results)
            }))
        });
        let title = format!("publish: {}, {workload}, {}", self.engine, method.title);
        compare(&self.options, &title, method.columns, cases.collect())?;
        Ok(())
    }
}

fn run() -> BenchResult<()> {
    let args: Vec<String> = env::args().skip(1).collect();
    let Some(options) = Options::parse(&args)? else {
        println!("{}", options::HELP);
        return Ok(());
    };

    let placement = Placement::new(options.cores)?;
    println!("$ {COMMAND}{} -- {}", FEATURES.concat(), args.join(" "));
    println!("{}", versions::clients());
    #[cfg(feature = "nats")]
    println!(
        "NATS JetStream rows use nats-server {} and async-nats {} instead of the server in the title",
        peers::nats::server_version()?,
        versions::of("async-nats")
    );

    println!(
        "{}",
        machine::describe_environment(options.rounds, &placement)
    );
    println!(
        "the bare socket and streamlane read at most 256 KiB per request, regardless of \
     batch size"
    );

    let mut unreliable = 0;
    for engine in &options.engines {
        unreliable += Bench::start(engine, &placement, &options)?.measure()?;
    }

    if unreliable > 0 {
        println!("\n{unreliable} table(s) are unreliable; rerun on an idle machine.");
    }
    Ok(only::require_match(options.only.as_deref())?)
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("peers: {e}");
            ExitCode::FAILURE
        }
    }
}
