//! Starts and replaces the instances.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::Write,
    path::PathBuf,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use streamlane::{Streams, testing::PrivateServer};

use crate::{
    instance::{COUNTS, TRANSACTIONAL},
    ledger::Ledger,
};

const SIZE: usize = 3;

/// How long each mix of instances runs.
const STEP: Duration = Duration::from_secs(5);

/// Allows for the jobs of a killed instance, which can take 30 s to move.
const TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) fn roll(old: &str, new: &str) -> anyhow::Result<()> {
    let server = PrivateServer::start()?;
    let mut fleet = Fleet {
        url: server.url(),
        ledger: server.dir().join("ledger"),
        instances: VecDeque::new(),
        started: 0,
    };
    for _ in 0..SIZE {
        fleet.start("old", old)?;
    }
    thread::sleep(STEP);

    for (build, program) in [("new", new), ("old", old)] {
        for step in 0..SIZE {
            fleet.start(build, program)?;
            // A crash leaves leases and pending jobs to the other build.
            fleet.remove_oldest(step == 1)?;
            fleet.replay(if step % 2 == 0 { new } else { old })?;
            thread::sleep(STEP);
        }
    }

    fleet.finish_work(old)?;
    while !fleet.instances.is_empty() {
        fleet.remove_oldest(false)?;
    }

    let text = fs::read_to_string(&fleet.ledger)?;
    let ledger = Ledger::parse(&text)?;
    ledger.check()?;

    let counts = Streams::connect(&fleet.url)?.state_reader(COUNTS);
    for name in ledger.published(TRANSACTIONAL) {
        let count = counts.get(name)?.unwrap_or(0);
        ensure!(count == 1, "{name} took effect {count} times");
    }
    println!("Every message took effect once in the transactional consumer.");
    Ok(())
}

struct Fleet {
    url: String,
    /// The file to which all instances append their output, one line per write.
    ledger: PathBuf,
    /// Oldest first. An instance also stops if this process ends, because its input closes.
    instances: VecDeque<(String, Child)>,
    started: usize,
}

impl Fleet {
    fn start(&mut self, build: &str, program: &str) -> anyhow::Result<()> {
        self.started += 1;
        let name = format!("{build}-{}", self.started);
        println!("starting {name}");

        let ledger = File::options().create(true).append(true).open(&self.ledger);
        let child = Command::new(program)
            .args(["instance", &self.url, &name])
            .stdin(Stdio::piped())
            .stdout(ledger?)
            .spawn()?;

        let line = format!("published {name} ");
        self.instances.push_back((name, child));
        self.wait_for_line(&line)
    }

    fn remove_oldest(&mut self, crashes: bool) -> anyhow::Result<()> {
        let (name, mut child) = self.instances.pop_front().context("no instance")?;
        ensure!(child.try_wait()?.is_none(), "{name} has exited early");
        println!("{} {name}", if crashes { "killing" } else { "stopping" });
        if crashes {
            child.kill()?;
        }

        // Waiting closes its input.
        let status = child.wait()?;
        ensure!(crashes || status.success(), "{name} failed: {status}");
        Ok(())
    }

    fn replay(&self, program: &str) -> anyhow::Result<()> {
        let status = Command::new(program).args(["replay", &self.url]).status()?;
        ensure!(status.success(), "{program} cannot replay: {status}");
        Ok(())
    }

    /// Ends the traffic, and waits until every message is processed or the time is up.
    fn finish_work(&mut self, program: &str) -> anyhow::Result<()> {
        for (_, child) in &mut self.instances {
            writeln!(child.stdin.as_mut().context("no input")?)?;
        }
        for (name, _) in &self.instances {
            self.wait_for_line(&format!("quiet {name}\n"))?;
        }

        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            self.replay(program)?;
            thread::sleep(Duration::from_secs(1));
            let text = fs::read_to_string(&self.ledger)?;
            if Ledger::parse(&text).is_ok_and(|ledger| ledger.missing().is_empty()) {
                break;
            }
        }
        Ok(())
    }

    fn wait_for_line(&self, start: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while !fs::read_to_string(&self.ledger)?.contains(start) {
            ensure!(Instant::now() < deadline, "no instance printed {start:?}");
            thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }
}
