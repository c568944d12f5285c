//! Measures what the server's persistence adds to the latency of a [typical load](crate::paced), and takes from the
//! throughput of a buffered publisher.
//!
//! The server never starts a rewrite or snapshot by itself, so each run contains only those of its row.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs::{self, File},
    path::Path,
};

use rustix::fs::statfs;
use streamlane::{
    Streams,
    config::TopicSettings,
    testing::{PrivateServer, eventually},
};
use tempfile::TempDir;

use crate::{
    Bench, BenchResult, TIMEOUT, buffered,
    headline::{RUN_SECONDS, print_steal},
    load,
    machine::describe_file_system,
    options::{Options, PERSISTENCE_GROUP},
    paced::{self, BODY_BYTES, Client, Event, Latencies, Load, PARTITIONS, RATE},
    packed, publish,
    report::{Case, Samples, column, compare, print_table},
};

const WINDOW_TOPIC: &str = "window";
/// The length of the library's resend window.
const WINDOW_SECONDS: u64 = 120;
/// Each publish waits for the disk, so one thread cannot reach [`RATE`] with `appendfsync always`.
const SYNCED_RATE: u64 = 100;
/// Longer than the interval of `appendfsync everysec`.
const THROUGHPUT_SECONDS: u32 = 2;
/// `TMPFS_MAGIC` and `RAMFS_MAGIC`.
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];

const BARE: &str = "bare socket";
const LIBRARY: &str = "streamlane";
const COLUMNS: [&str; 7] = [
    "publish p50 us",
    "p99",
    "longest",
    "longest call",
    "handler p50 us",
    "p99",
    "longest",
];

/// The state of the server during a run.
struct Condition {
    label: &'static str,
    /// `None` turns the AOF off.
    appendfsync: Option<&'static str>,
    rate: u64,
    event: Option<Event>,
}

const BETWEEN_REWRITES: Condition = Condition {
    label: "AOF, between rewrites",
    appendfsync: Some("everysec"),
    rate: RATE,
    event: None,
};

const CONDITIONS: [Condition; 5] = [
    Condition {
        label: "no persistence",
        appendfsync: None,
        ..BETWEEN_REWRITES
    },
    BETWEEN_REWRITES,
    Condition {
        label: "AOF, across a rewrite",
        event: Some(|server| REWRITE.run(server)),
        ..BETWEEN_REWRITES
    },
    Condition {
        label: "AOF, across a snapshot",
        event: Some(|server| SNAPSHOT.run(server)),
        ..BETWEEN_REWRITES
    },
    Condition {
        label: "AOF, appendfsync always",
        appendfsync: Some("always"),
        rate: SYNCED_RATE,
        event: None,
    },
];

/// A job for which the server forks: its command, and its fields in `INFO persistence`.
struct Job {
    command: &'static str,
    started: &'static str,
    in_progress: &'static str,
    status: &'static str,
}

const REWRITE: Job = Job {
    command: "BGREWRITEAOF",
    started: "aof_rewrites",
    in_progress: "aof_rewrite_in_progress",
    status: "aof_last_bgrewrite_status",
};

const SNAPSHOT: Job = Job {
    command: "BGSAVE",
    started: "rdb_saves",
    in_progress: "rdb_bgsave_in_progress",
    status: "rdb_last_bgsave_status",
};

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let options = &bench.options;
    let throughput_title =
        format!("{PERSISTENCE_GROUP} throughput of a buffered publisher, {BODY_BYTES} B");
    let is_wanted = |condition: &Condition| {
        let rows = [BARE, LIBRARY];
        rows.iter()
            .any(|row| options.wants(&condition.title(), row))
            || options.wants(&throughput_title, condition.label)
    };
    if !CONDITIONS.iter().any(is_wanted) {
        return Ok(());
    }

    // Declared first, so that it is deleted after the server has stopped.
    let dir = create_data_dir(options)?;
    let bench = &start_server(bench, dir.path())?;
    let messages = fill_window(bench)?;
    let file_system = describe_file_system(dir.path()).unwrap_or_else(|| "unknown".into());
    println!(
        "\nOne thread publishes typed messages of {BODY_BYTES} B with keys to {PARTITIONS} partitions, beside a consumer.\n\
         Each time starts when its message is due, except the longest call. Another topic holds a resend window of {messages} messages.\n\
         A rewrite or snapshot runs on the server's cores.\n\
         file system: {file_system}"
    );

    for condition in &CONDITIONS {
        compare_latency(bench, condition)?;
    }

    let publisher = &bench.streams.buffered(publish::TOPIC)?;
    let saturate = |condition: &Condition| {
        condition.apply(&bench.server)?;
        bench.sync_disk()?;
        buffered::saturate(bench, BODY_BYTES, publisher)
    };
    let steady = CONDITIONS.iter().filter(|c| c.event.is_none());
    let cases = steady.map(|condition| match condition.appendfsync {
        None => Case::baseline(condition.label, move || saturate(condition)),
        Some(_) => Case::new(condition.label, move || saturate(condition)),
    });
    compare(options, &throughput_title, &load::COLUMNS, cases.collect())
}

fn compare_latency(bench: &Bench, condition: &Condition) -> BenchResult<()> {
    let load = Load {
        threads: 1,
        partitions: PARTITIONS,
        is_busy: false,
        duration: bench.options.event_second * RUN_SECONDS,
        rate: condition.rate,
        event: condition.event,
    };
    let runs = RefCell::new(BTreeMap::<_, Samples>::new());
    let run = |row: &'static str, client: &dyn Fn() -> BenchResult<Latencies>| {
        condition.apply(&bench.server)?;

        // A rewrite deletes the old file, whose size must not depend on the earlier runs.
        if condition.event.is_some() {
            REWRITE.run(&bench.server)?;
        }

        let before_ms = bench.placement.steal_ms()?;
        let latencies = client()?;
        let steal_ms = bench.placement.steal_ms()?.saturating_sub(before_ms);
        let columns = columns(&latencies);
        let sample = [&[steal_ms as f64], &*columns].concat();
        runs.borrow_mut().entry(row).or_default().push(sample);
        Ok(columns)
    };

    let bare = || paced::bare(bench, load);
    let library = || paced::library(bench, load, &Client::default());
    let cases = vec![
        Case::baseline(BARE, || run(BARE, &bare)),
        Case::new(LIBRARY, || run(LIBRARY, &library)),
    ];
    compare(&bench.options, &condition.title(), &COLUMNS, cases)?;

    for (row, samples) in runs.into_inner() {
        print_rounds(row, &samples);
    }
    Ok(())
}

/// Prints each round, so that the disturbed ones can be excluded. A sample is the steal time and then the [`COLUMNS`].
fn print_rounds(label: &str, samples: &Samples) {
    let head = [label, "steal ms"].into_iter().chain(COLUMNS);
    let mut rows = vec![head.map(String::from).collect()];
    for (round, sample) in (1..).zip(samples) {
        let mut row = vec![format!("round {round}")];
        row.extend(sample.iter().map(|value| format!("{value:.0}")));
        rows.push(row);
    }

    println!();
    print_table(&rows);
    print_steal(label, &column(samples, 0));
}

/// Returns the [`COLUMNS`].
fn columns(latencies: &Latencies) -> Vec<f64> {
    let [publish, handler] = [&latencies.publish, &latencies.handler]
        .map(|times| [0.5, 0.99, 1.0].map(|q| times.value_at_quantile(q)));
    let times = publish
        .into_iter()
        .chain([latencies.longest_call_ns])
        .chain(handler);
    times.map(|ns| ns as f64 / 1e3).collect()
}

/// Creates a directory on a disk. `TMPDIR` is often in memory, which is good enough only for a smoke test.
fn create_data_dir(options: &Options) -> BenchResult<TempDir> {
    if options.is_smoke {
        return Ok(TempDir::with_prefix("streamlane-")?);
    }

    let parent = env!("CARGO_TARGET_TMPDIR");
    fs::create_dir_all(parent)?;

    #[allow(clippy::cast_sign_loss, reason = "the type is a bit pattern")]
    let file_system = statfs(parent)?.f_type as u32;
    if MEMORY_FILE_SYSTEMS.contains(&file_system) {
        let remedy = "set CARGO_TARGET_DIR to a directory on a disk";
        return Err(format!("{parent} is on a memory file system; {remedy}").into());
    }
    Ok(TempDir::with_prefix_in("persistence-", parent)?)
}

/// Starts a server that keeps its files in `dir`.
fn start_server(bench: &Bench, dir: &Path) -> BenchResult<Bench> {
    let options = Options {
        window: bench.options.event_second * THROUGHPUT_SECONDS,
        ..bench.options.clone()
    };
    let config = [
        "auto-aof-rewrite-percentage 0",
        "enable-protected-configs yes",
    ];
    let mut bench = Bench::start(options, bench.placement.clone(), &config)?;

    // At its start, the server needs the TLS files in its first directory.
    set_config(&bench.server, "dir", &dir.to_string_lossy())?;
    bench.data_dir = Some(File::open(dir)?);
    Ok(bench)
}

/// Publishes as many messages as a topic keeps at [`RATE`], and returns their number.
///
/// The bodies vary, because a rewrite or snapshot compresses them.
fn fill_window(bench: &Bench) -> BenchResult<u64> {
    let messages = RATE * WINDOW_SECONDS * bench.options.entries / Options::default().entries;
    let topic = TopicSettings::default().partitions(PARTITIONS);
    let settings = bench.streams.settings().clone();
    let streams = Streams::open(settings.with_topic(WINDOW_TOPIC, topic))?;
    let publisher = streams.buffered(WINDOW_TOPIC)?;

    let ticks = packed::ticks();
    let records = packed::records(&ticks);
    for record in records.iter().cycle().take(messages as usize) {
        publisher.enqueue(record)?;
    }
    publisher.clone().flush(TIMEOUT).into_result()?;

    // Without a client, nothing trims the topic.
    streams.stop()?;
    Ok(messages)
}

impl Condition {
    fn title(&self) -> String {
        format!(
            "{PERSISTENCE_GROUP} {}, {} messages/s",
            self.label, self.rate
        )
    }

    fn apply(&self, server: &PrivateServer) -> BenchResult<()> {
        let Some(appendfsync) = self.appendfsync else {
            return set_config(server, "appendonly", "no");
        };

        set_config(server, "appendfsync", appendfsync)?;
        set_config(server, "appendonly", "yes")?;

        // Turning the AOF on starts a rewrite.
        REWRITE.wait(server)
    }
}

impl Job {
    /// Starts the job and waits for its end. Fails unless the server reports that it ran once, and succeeded.
    fn run(&self, server: &PrivateServer) -> BenchResult<()> {
        let before: u64 = info(server, self.started)?.parse()?;
        server.command(&[self.command])?;
        self.wait(server)?;

        let after: u64 = info(server, self.started)?.parse()?;
        if after != before + 1 {
            return Err(format!("{} ran {} times, not once", self.command, after - before).into());
        }
        Ok(())
    }

    /// Waits until the job is not running. Fails if its last run failed.
    fn wait(&self, server: &PrivateServer) -> BenchResult<()> {
        let has_ended = || info(server, self.in_progress).is_ok_and(|value| value == "0");
        if !eventually(TIMEOUT, has_ended) {
            return Err(format!("timed out waiting for {}", self.command).into());
        }

        if info(server, self.status)? != "ok" {
            return Err(format!("{} failed; the log: {}", self.command, server.log()).into());
        }
        Ok(())
    }
}

fn set_config(server: &PrivateServer, name: &str, value: &str) -> BenchResult<()> {
    server.command(&["CONFIG", "SET", name, value])?;
    Ok(())
}

/// Returns a field of `INFO persistence`.
fn info(server: &PrivateServer, name: &str) -> BenchResult<String> {
    let info = server.command(&["INFO", "persistence"])?.text();
    let value = info
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    Ok(value.ok_or_else(|| format!("INFO has no {name}"))?.into())
}
