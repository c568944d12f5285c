//! CPU affinity, clocks and CPU time accounting.

use std::{
    fs, hint::black_box, num::NonZeroU64, path::Path, process::Command, str::FromStr, sync::Arc,
    thread,
};

use rustix::{
    thread::{CpuSet, clock_nanosleep_absolute, sched_getaffinity, sched_setaffinity},
    time::{ClockId, Timespec, clock_gettime},
};

use crate::BenchResult;

/// How the server and client are assigned to cores.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cores {
    /// They share one core.
    One,
    /// Each has its own core.
    Each,
    /// They share two cores.
    Two,
}

/// The server has its own core if there is one, as in production.
impl Default for Cores {
    fn default() -> Self {
        match sched_getaffinity(None) {
            Ok(allowed) if allowed.count() > 1 => Self::Each,
            _ => Self::One,
        }
    }
}

impl FromStr for Cores {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "1" => Ok(Self::One),
            "1+1" => Ok(Self::Each),
            "2" => Ok(Self::Two),
            _ => Err("--cores must be 1, 1+1 or 2"),
        }
    }
}

/// The cores of the server and client. New threads and processes inherit their parent's affinity.
#[derive(Clone)]
pub(crate) struct Placement {
    server: Vec<usize>,
    client: Vec<usize>,
    /// The number of available cores.
    of: u32,
}

impl Placement {
    pub(crate) fn new(cores: Cores) -> BenchResult<Self> {
        let allowed = sched_getaffinity(None)?;
        let mut usable = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
        let first = usable.next().ok_or("no core to run on")?;
        let mut second = || usable.next().ok_or("there is only one core");
        let (server, client) = match cores {
            Cores::One => (vec![first], vec![first]),
            Cores::Each => (vec![first], vec![second()?]),
            Cores::Two => {
                let both = vec![first, second()?];
                (both.clone(), both)
            }
        };

        Ok(Self {
            server,
            client,
            of: allowed.count(),
        })
    }

    pub(crate) fn for_server(&self) -> BenchResult<()> {
        pin(&self.server)
    }

    pub(crate) fn for_client(&self) -> BenchResult<()> {
        pin(&self.client)
    }

    /// Returns how long the host of this virtual machine has withheld these cores since boot, in steps of 10 ms.
    pub(crate) fn steal_ms(&self) -> BenchResult<u64> {
        let cores = self.server.iter().chain(&self.client);
        let names: Vec<_> = cores.map(|core| format!("cpu{core} ")).collect();

        let mut ticks = 0;
        for line in fs::read_to_string("/proc/stat")?.lines() {
            if names.iter().any(|name| line.starts_with(name)) {
                let steal = line.split_whitespace().nth(8);
                ticks += steal
                    .ok_or("/proc/stat has no steal time")?
                    .parse::<u64>()?;
            }
        }
        Ok(ticks * 10)
    }
}

fn pin(cpus: &[usize]) -> BenchResult<()> {
    let mut set = CpuSet::new();
    for cpu in cpus {
        set.set(*cpu);
    }
    Ok(sched_setaffinity(None, &set)?)
}

/// Calls `run`. With `is_busy`, another thread computes on the same cores meanwhile, and never blocks or yields.
pub(crate) fn with_busy_thread<T>(is_busy: bool, run: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        // Dropping this ends the thread, also after a panic.
        let running = Arc::new(());
        let watched = Arc::downgrade(&running);
        if is_busy {
            scope.spawn(move || {
                while watched.strong_count() > 0 {
                    black_box((0..1000_u64).map(black_box).sum::<u64>());
                }
            });
        }

        run()
    })
}

/// A timestamp and the cumulative CPU times of this process and the server, in nanoseconds.
#[derive(Clone, Copy)]
pub(crate) struct ClockSample {
    pub(crate) at: u64,
    pub(crate) client: u64,
    pub(crate) server: u64,
}

impl ClockSample {
    pub(crate) fn now(server_pid: u32) -> Self {
        Self {
            server: cpu_time(server_pid),
            client: nanos(clock_gettime(ClockId::ProcessCPUTime)),
            at: now_ns(),
        }
    }
}

/// Nanoseconds on the monotonic clock.
pub(crate) fn now_ns() -> u64 {
    nanos(clock_gettime(ClockId::Monotonic))
}

/// Sleeps until a [`now_ns`] timestamp.
pub(crate) fn sleep_until(at_ns: u64) {
    let at = Timespec {
        tv_sec: (at_ns / 1_000_000_000).cast_signed(),
        tv_nsec: (at_ns % 1_000_000_000).cast_signed(),
    };
    // Waking early on a signal is harmless.
    let _ = clock_nanosleep_absolute(ClockId::Monotonic, &at);
}

/// Minimizes this thread's timer slack, which defaults to 50 µs.
pub(crate) fn minimize_timer_slack() {
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
}

fn nanos(t: Timespec) -> u64 {
    t.tv_sec.cast_unsigned() * 1_000_000_000 + t.tv_nsec.cast_unsigned()
}

/// Returns the CPU time of all threads of a process, skipping unreadable ones.
fn cpu_time(pid: u32) -> u64 {
    let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else {
        return 0;
    };
    let used = |task: fs::DirEntry| -> Option<u64> {
        let text = fs::read_to_string(task.path().join("schedstat")).ok()?;
        text.split(' ').next()?.parse().ok()
    };
    tasks.flatten().filter_map(used).sum()
}

/// Returns the type and mount options of the file system that contains `dir`, or `None` if `findmnt` is missing or fails.
pub(crate) fn describe_file_system(dir: &Path) -> Option<String> {
    let output = Command::new("findmnt")
        .args(["-no", "FSTYPE,OPTIONS", "-T"])
        .arg(dir)
        .output()
        .ok()?;

    // Of several mounts on one directory, the last is visible.
    let mounts = String::from_utf8_lossy(&output.stdout);
    let columns: Vec<_> = mounts.lines().last()?.split_whitespace().collect();
    Some(columns.join(" "))
}

/// Describes the machine and the benchmark setup.
pub(crate) fn describe_environment(rounds: usize, placement: &Placement) -> String {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let cpu = info
        .lines()
        .find_map(|l| l.strip_prefix("model name")?.split_once(": "))
        .map_or("unknown", |(_, name)| name);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();

    format!(
        "machine: {cpu}, {} cores, Linux {}, load {}\n\
         server on {:?}, client on {:?} of the cores; {rounds} rounds; results: median [min-max]",
        placement.of,
        kernel.trim(),
        load.split(' ').next().unwrap_or("?"),
        placement.server,
        placement.client,
    )
}
