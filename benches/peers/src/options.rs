//! Command-line options.

use std::{
    env,
    path::{self, PathBuf},
    str::FromStr,
    time::Duration,
};

use crate::{BenchResult, machine::Cores, only};

pub(crate) const HELP: &str = "\
Compares streamlane with other clients on private servers.

  --engine PATH     server executable, repeatable (default: $STREAMLANE_TEST_SERVER or redis-server)
  --transports A,B  tcp, unix (default: both)
  --cores 1|1+1|2   server and client together on one core (default), on one each, or together on two
  --rounds N        interleaved rounds (default 5)
  --bodies A,B      body sizes in bytes (default 100,1024)
  --counts A,B      batch sizes (default 100,1000)
  --entries N       messages in a drained stream of 100 B bodies (default 300000)
  --only TEXT       only rows whose title and label contain TEXT, such as 'drain', ' 100 B' or 'hiredis'
  --smoke           run every benchmark briefly";

#[derive(Clone, Copy, Debug)]
pub(crate) enum Transport {
    Tcp,
    Unix,
}

impl FromStr for Transport {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "tcp" => Ok(Self::Tcp),
            "unix" => Ok(Self::Unix),
            _ => Err("--transports must be tcp or unix"),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) engines: Vec<PathBuf>,
    pub(crate) transports: Vec<Transport>,
    pub(crate) cores: Cores,
    pub(crate) rounds: usize,
    pub(crate) bodies: Vec<usize>,
    pub(crate) counts: Vec<u32>,
    pub(crate) only: Option<String>,
    /// The length of a drained stream. Bodies over 512 bytes use a third of it.
    entries: u64,
    /// The duration of one publishing round.
    pub(crate) window: Duration,
}

impl Options {
    fn new(smoke: bool) -> Self {
        Self {
            engines: Vec::new(),
            transports: vec![Transport::Tcp, Transport::Unix],
            cores: Cores::One,
            rounds: if smoke { 1 } else { 5 },
            bodies: vec![100, 1024],
            counts: vec![100, 1000],
            only: None,
            entries: if smoke { 4000 } else { 300_000 },
            window: Duration::from_millis(if smoke { 5 } else { 300 }),
        }
    }

    /// Parses the arguments. Returns `None` for `--help`.
    pub(crate) fn parse(args: &[String]) -> BenchResult<Option<Self>> {
        let mut options = Self::new(args.iter().any(|a| a == "--smoke"));
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or(format!("{arg} needs a value"));
            match arg.as_str() {
                "--smoke" => {}
                "--help" | "-h" => return Ok(None),
                "--engine" => options.engines.push(program(value()?)?),
                "--transports" => options.transports = list(value()?)?,
                "--cores" => options.cores = value()?.parse()?,
                "--rounds" => options.rounds = value()?.parse()?,
                "--bodies" => options.bodies = list(value()?)?,
                "--counts" => options.counts = list(value()?)?,
                "--entries" => options.entries = value()?.parse()?,
                "--only" => options.only = Some(value()?.clone()),
                _ => return Err(format!("{arg}: no such option; see --help").into()),
            }
        }

        if options.rounds == 0 {
            return Err("--rounds must be at least 1".into());
        }

        if options.engines.is_empty() {
            let named = env::var_os("STREAMLANE_TEST_SERVER");
            options
                .engines
                .push(named.unwrap_or_else(|| "redis-server".into()).into());
        }
        Ok(Some(options))
    }

    /// Returns the stream length for this body size.
    pub(crate) fn entries_of(&self, body: usize) -> u64 {
        let scale = if body > 512 { 3 } else { 1 };
        self.entries / scale
    }

    pub(crate) fn wants(&self, title: &str, label: &str) -> bool {
        let name = format!("{title}: {label}");
        only::selects(self.only.as_deref(), &name)
    }
}

/// Makes a path absolute, because servers run in their own directories. Symlinks are kept, since
/// Redis selects its mode by executable name. A bare name is left for `PATH` lookup.
fn program(text: &str) -> BenchResult<PathBuf> {
    if !text.contains('/') {
        return Ok(text.into());
    }
    let path = path::absolute(text)?;
    path.metadata().map_err(|e| format!("{text}: {e}"))?;
    Ok(path)
}

fn list<T: FromStr>(text: &str) -> Result<Vec<T>, T::Err> {
    text.split(',').map(str::parse).collect()
}
