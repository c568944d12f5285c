//! Command-line options.

use std::time::Duration;

use crate::{BenchResult, machine::Cores, only};

pub(crate) const HELP: &str = "\
Compares streamlane with a bare socket on one private server. Usage: cargo bench -- [OPTIONS]

By default, it measures the latency of a publish and to the handler, on an idle and a busy core, in about four minutes.
It repeats the runs that the host of a virtual machine disturbs, which can take three times as long.

  --only TEXT      instead, run the rows whose title and label contain TEXT, such as 'batch handler' or a group below
  --all            run every benchmark, which takes a long time
  --smoke          run every benchmark briefly, as does `cargo test --benches`
  --save           record the run in benches/end_to_end/results.md, and redraw the charts in src/docs
  --unix           over a Unix socket instead of loopback TCP
  --tls            over TLS, compared with a bare rustls socket (needs --features tls)
  --cores 1|1+1|2  server and client together on one core, on one each (default, if there are two), or together on two
  --rounds N       interleaved rounds (default 3, or 5 with --all or --only, except for persistence:,
                   durable: and latest:)
  --entries N      messages in a drained stream of 100 B bodies (default 300000)

With --only or --all:

  --bodies A,B     body sizes in bytes (default 100,1024)
  --counts A,B     batch sizes (default 100,1000)
  --threads A,B    threads that share a publisher (default 1,2,4,8,16)
  --lanes A,B      partitions that are read at once (default 1,4,16,64)
  --fleets A,B     instances of one consumer (default 10,40,100)

Groups for --only:

  publishing       'one publisher:' 'shared publisher:' buffered: enqueue: outage: 'full topics:' packed: durable:
                   replicas: bulk: paths:
  consuming        drain: group: polling: JSON: read-ahead: lanes: large: workers: spin: 'slow jobs:' requests:
                   'high rate:'
  state            transactions: wallet timers: positions: latest: markers:
  operations       pauses: holds: persistence: 'round trips:' scale: fleet: idle: renewals: cluster:
                   replay: (needs --features cli)

Set STREAMLANE_TEST_SERVER to use a server other than `redis-server`.";

pub(crate) const PERSISTENCE_GROUP: &str = "persistence:";
pub(crate) const DURABLE_GROUP: &str = "durable:";

/// For the benchmarks whose rounds take a minute or more. With three, each client runs first once, and the median is a measured value.
const FEW_ROUNDS: usize = 3;

#[derive(Clone, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct Options {
    pub(crate) all: bool,
    pub(crate) save: bool,
    pub(crate) unix: bool,
    pub(crate) tls: bool,
    pub(crate) is_smoke: bool,
    pub(crate) cores: Cores,
    pub(crate) rounds: usize,
    pub(crate) bodies: Vec<usize>,
    pub(crate) counts: Vec<u32>,
    pub(crate) threads: Vec<usize>,
    pub(crate) lanes: Vec<u32>,
    pub(crate) fleets: Vec<usize>,
    pub(crate) only: Option<String>,
    /// The length of a drained stream. Bodies over 512 bytes use a third of it.
    pub(crate) entries: u64,
    /// The duration of one full-speed publishing round.
    pub(crate) window: Duration,
    /// The number of consumers of an idle service.
    pub(crate) idle_consumers: usize,
    /// The duration of one round of counting idle commands.
    pub(crate) idle_window: Duration,
    /// The duration of the slowest job in the benchmark of slow jobs.
    pub(crate) slow_job: Duration,
    /// Calls per thread and round through the relay that delays replies.
    pub(crate) delayed_calls: u32,
    /// The length of one second in the schedule of a paced load, or of a staged deployment or failover.
    pub(crate) event_second: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            all: false,
            save: false,
            unix: false,
            tls: false,
            is_smoke: false,
            cores: Cores::default(),
            rounds: 5,
            bodies: vec![100, 1024],
            counts: vec![100, 1000],
            threads: vec![1, 2, 4, 8, 16],
            lanes: vec![1, 4, 16, 64],
            fleets: vec![10, 40, 100],
            only: None,
            entries: 300_000,
            window: Duration::from_millis(300),
            delayed_calls: 200,
            idle_consumers: 50,
            idle_window: Duration::from_secs(10),
            slow_job: Duration::from_secs(1),
            event_second: Duration::from_secs(1),
        }
    }
}

impl Options {
    fn smoke() -> Self {
        Self {
            all: true,
            slow_job: Duration::from_millis(10),
            event_second: Duration::from_millis(10),
            rounds: 1,
            entries: 4000,
            window: Duration::from_millis(5),
            delayed_calls: 2,
            fleets: vec![2],
            is_smoke: true,
            idle_consumers: 3,
            idle_window: Duration::from_millis(50),
            ..Self::default()
        }
    }

    /// Parses the arguments. Returns `None` for `--help`.
    pub(crate) fn parse(args: impl Iterator<Item = String>) -> BenchResult<Option<Self>> {
        let args: Vec<String> = args.collect();
        let given = |flag: &str| args.iter().any(|a| a == flag);

        // Only `cargo bench` passes `--bench`, so `cargo test --benches` runs in smoke mode.
        let measures = given("--bench") && !given("--smoke");
        let mut options = if measures {
            Self::default()
        } else {
            Self::smoke()
        };
        let is_headline = !given("--all") && !given("--only");
        let selects = |group: &str| args.iter().any(|a| a.starts_with(group));
        let is_slow = [PERSISTENCE_GROUP, DURABLE_GROUP, "latest:"]
            .map(selects)
            .contains(&true);
        if measures && (is_headline || is_slow) {
            options.rounds = FEW_ROUNDS;
        }

        let mut args = args.iter().cloned();
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or(format!("{arg} needs a value"));
            match arg.as_str() {
                "--bench" | "--smoke" => {}
                "--help" | "-h" => return Ok(None),
                "--all" => options.all = true,
                "--save" => options.save = true,
                "--unix" => options.unix = true,
                "--tls" => options.tls = true,
                "--cores" => options.cores = value()?.parse()?,
                "--rounds" => options.rounds = value()?.parse()?,
                "--bodies" => options.bodies = list(&value()?)?,
                "--counts" => options.counts = list(&value()?)?,
                "--threads" => options.threads = list(&value()?)?,
                "--lanes" => options.lanes = list(&value()?)?,
                "--fleets" => options.fleets = list(&value()?)?,
                "--entries" => options.entries = value()?.parse()?,
                "--only" => options.only = Some(value()?),
                _ => return Err(format!("{arg}: no such option; see --help").into()),
            }
        }

        if options.rounds == 0 || options.threads.contains(&0) || options.lanes.contains(&0) {
            return Err("--rounds, --threads and --lanes must be at least 1".into());
        }
        if options.fleets.contains(&0) {
            return Err("--fleets must be at least 1".into());
        }
        // The charts need the latest run of each group, over TCP.
        if options.save && (options.all || options.tls || options.unix) {
            return Err("--save cannot be combined with --all, --smoke, --tls or --unix".into());
        }
        if options.tls && !cfg!(feature = "tls") {
            return Err("--tls needs `cargo bench --features tls`".into());
        }
        if options.tls && options.unix {
            return Err("--tls cannot be combined with --unix".into());
        }
        if options.bodies.iter().any(|b| *b < 64) {
            return Err("--bodies must be at least 64".into());
        }
        Ok(Some(options))
    }

    /// Returns the stream length for this body size.
    pub(crate) fn entries_of(&self, body: usize) -> u64 {
        let scale = if body > 512 { 3 } else { 1 };
        self.entries / scale
    }

    /// Returns whether `--only` could match a row of this table.
    pub(crate) fn wants_any_of(&self, title: &str) -> bool {
        let wanted = |text: &String| {
            title.contains(&**text) || text.starts_with(title) || !text.contains(':')
        };
        self.only.as_ref().is_none_or(wanted)
    }

    pub(crate) fn wants(&self, title: &str, label: &str) -> bool {
        // Only a group's name ends in a colon, or `persistence:` would also select `durable: no persistence`.
        let separator = if title.contains(':') { ";" } else { ":" };
        let name = format!("{title}{separator} {label}");
        only::selects(self.only.as_deref(), &name)
    }
}

fn list<T: std::str::FromStr>(text: &str) -> Result<Vec<T>, T::Err> {
    text.split(',').map(str::parse).collect()
}
