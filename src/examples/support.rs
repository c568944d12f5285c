//! Setup shared by the examples.

use std::{env, process, time::UNIX_EPOCH};

use log::{LevelFilter, Log, Metadata, Record};
use streamlane::testing::{Aof, PrivateServer};

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A Redis server, and a topic name that no earlier run has used.
pub(crate) struct Sandbox {
    pub(crate) url: String,
    pub(crate) topic: String,
    _server: Option<PrivateServer>,
}

impl Sandbox {
    /// Installs a logger and selects a server: the URL in the first command-line argument, or a
    /// private server that runs until the sandbox is dropped.
    pub(crate) fn start(topic: &str) -> Result<Self> {
        init();
        let (url, server) = if let Some(url) = env::args().nth(1) {
            (url, None)
        } else {
            let server = PrivateServer::builder().aof(Aof::EverySecond).start()?;
            (server.url(), Some(server))
        };

        let now = UNIX_EPOCH.elapsed()?.as_secs();
        Ok(Self {
            url,
            topic: format!("example-{topic}-{now}-{}", process::id()),
            _server: server,
        })
    }
}

/// Logs warnings to stderr, as a minimal substitute for `env_logger::init`.
pub(crate) fn init() {
    log::set_logger(&StderrLogger).expect("no other logger is installed");
    log::set_max_level(LevelFilter::Warn);
}

struct StderrLogger;

impl Log for StderrLogger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        eprintln!("{} {}", record.level(), record.args());
    }

    fn flush(&self) {}
}
