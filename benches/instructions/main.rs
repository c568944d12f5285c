//! Counts instructions per message with callgrind:
//! `cargo bench --profile instructions --bench instructions`. The counts do not depend on machine
//! load, so the run fails if a code path exceeds `expected.txt` by more than 5%.
//!
//! Pass `--accept` to update the file. Baselines are keyed by CPU features, which determine the
//! string functions that libc selects. On other CPUs, the counts are only reported.
//!
//! Each path runs in a child process against an unmeasured stub server. It runs twice with
//! different message counts, and the difference removes the startup cost.
#![allow(
    clippy::print_stdout,
    clippy::cast_precision_loss,
    clippy::disallowed_methods
)]

mod expected;
#[path = "../end_to_end/only.rs"]
mod only;
mod paths;
mod stub_server;

use std::{
    env,
    error::Error,
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, ExitCode, Stdio},
    time::Duration,
};

use streamlane::testing::{PrivateServer, eventually};

use self::{
    expected::{Comparison, Expected},
    paths::PATHS,
};

pub(crate) type BenchResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

const FEW: u64 = 10_000;
const MANY: u64 = 110_000;

const HELP: &str = "\
Counts the instructions per message of each code path under valgrind. Fails if a count
exceeds benches/instructions/expected.txt by more than 5%.

  --accept     write the counts to that file
  --only TEXT  run only paths whose names contain TEXT
  --list       list the paths";

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let done = match args[..] {
        ["--help" | "-h", ..] => {
            println!("{HELP}");
            Ok(true)
        }
        ["--list", ..] => {
            for path in &PATHS {
                println!("{}: benchmark", path.name);
            }
            Ok(true)
        }
        ["repeat", socket, upstream] => stub_server::serve(socket, upstream).map(|()| true),
        ["run", name, messages, url] => paths::run(name, messages, url).map(|()| true),
        // Under `cargo test --benches`, only check that this builds.
        _ if !args.contains(&"--bench") => Ok(true),
        _ => count(&args),
    };

    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("instructions: {e}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the counts and returns `false` if any path regressed.
fn count(args: &[&str]) -> BenchResult<bool> {
    // Cargo reveals the profile only through the name of a directory in the path.
    if !env::current_exe()?.iter().any(|dir| dir == "instructions") {
        return Err("the expected counts need `--profile instructions`".into());
    }

    if Command::new("valgrind").arg("--version").output().is_err() {
        eprintln!("skipped: cannot count instructions (requires valgrind)");
        return Ok(true);
    }

    let only = args
        .iter()
        .position(|a| *a == "--only")
        .and_then(|i| args.get(i + 1))
        .copied();
    let server = PrivateServer::start()?;
    paths::prepare(&server)?;
    let stub = StubServer::start(&server)?;
    let mut expected = Expected::load()?;
    println!("instructions per message on {}", expected.machine());
    println!("\n| path | expected | counted | |\n|---|---|---|---|");

    let mut passed = true;
    for path in PATHS.iter().filter(|p| only::selects(only, p.name)) {
        let few = stub.instructions(path.name, FEW)?;
        let many = stub.instructions(path.name, MANY)?;
        let each = many.saturating_sub(few) as f64 / (MANY - FEW) as f64;
        let comparison = expected.compare(path.name, each);
        passed &= comparison != Comparison::Regressed;
        let baseline = expected.of(path.name).map_or("-".into(), |n| n.to_string());
        println!("| {} | {baseline} | {each:.0} | {comparison} |", path.name);
        expected.update(path.name, each);
    }
    only::require_match(only)?;

    if args.contains(&"--accept") {
        expected.save()?;
        println!("\naccepted");
        return Ok(true);
    }

    if !passed {
        println!(
            "\nIf this is intended, run `cargo bench --profile instructions --bench instructions \
             -- --accept` and commit expected.txt"
        );
    }

    Ok(passed)
}

/// The stub server process.
struct StubServer {
    process: Child,
    url: String,
    directory: PathBuf,
}

impl StubServer {
    fn start(upstream: &PrivateServer) -> BenchResult<Self> {
        let directory = upstream.dir().to_owned();
        let socket = directory.join("stub.sock");
        let process = Command::new(env::current_exe()?)
            .arg("repeat")
            .args([&socket, &upstream.socket_path()])
            .spawn()?;
        let stub = Self {
            process,
            url: format!("unix://{}", socket.display()),
            directory,
        };

        if !eventually(Duration::from_secs(20), || socket.exists()) {
            return Err("the stub server did not start".into());
        }
        Ok(stub)
    }

    /// Returns the total instruction count of one run.
    fn instructions(&self, path: &str, messages: u64) -> BenchResult<u64> {
        let out = self.directory.join("callgrind.out");
        let run = Command::new("valgrind")
            .args(["--tool=callgrind", "--quiet", "--fair-sched=yes"])
            .arg(format!("--callgrind-out-file={}", out.display()))
            .arg(env::current_exe()?)
            .args(["run", path, &messages.to_string(), &self.url])
            .stdin(Stdio::null())
            .output()
            .map_err(|e| format!("failed to run valgrind: {e}"))?;
        if !run.status.success() {
            let stderr = String::from_utf8_lossy(&run.stderr);
            return Err(format!("{path} failed under valgrind: {stderr}").into());
        }
        total(&out)
    }
}

impl Drop for StubServer {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Reads the total from a callgrind output file.
fn total(out: &Path) -> BenchResult<u64> {
    let text = fs::read_to_string(out)?;
    let line = text
        .lines()
        .find_map(|l| l.strip_prefix("totals: ").or(l.strip_prefix("summary: ")));
    Ok(line.ok_or("callgrind wrote no total")?.trim().parse()?)
}
