//! Measures what the server's persistence adds to the latency of a [typical load](crate::paced), and takes from the
//! throughput of a buffered publisher.
//!
//! The server never starts a rewrite or snapshot by itself, so each run contains only those of its row.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, btree_map::Entry},
    fs::{self, File},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use rustix::fs::statfs;
use streamlane::{
    Streams,
    config::TopicSettings,
    testing::{PrivateServer, eventually},
};
use tempfile::TempDir;

use crate::{
    Bench, BenchResult, TIMEOUT,
    baseline::command,
    buffered,
    headline::{RUN_SECONDS, print_steal},
    load,
    machine::describe_file_system,
    options::{Options, PERSISTENCE_GROUP},
    paced::{self, BODY_BYTES, Client, Durability, Event, Latencies, Load, PARTITIONS, RATE},
    packed, publish,
    report::{Case, Samples, column, compare, print_table},
};

const WINDOW_TOPIC: &str = "window";
/// The length of the library's resend window.
const WINDOW_SECONDS: u64 = 120;
/// A run in which the sender is idle for less of the time causes a warning.
const MIN_IDLE_SHARE: f64 = 2.0 / 3.0;
/// Half of what [`MIN_IDLE_SHARE`] allows, because a rewrite or a change in the machine's speed slows the calls.
const TARGET_BUSY_SHARE: f64 = (1.0 - MIN_IDLE_SHARE) / 2.0;
/// The rate of the run that times the calls. Its result is also valid if the sender cannot keep up.
const PROBE_RATE: u64 = 500;
/// Leaves 20 messages of a run above the 99th percentile.
const MIN_MESSAGES: u64 = 2000;
/// The label and the size in MiB of each AOF that a rewrite deletes.
const OLD_AOFS: [(&str, u64); 2] = [("64 MB", 64), ("1 GB", 1024)];
const FILLER_BYTES: usize = 64 << 10;
/// The server deletes the old AOF in the background, and the disk frees it at a later `fsync`.
const DELETION_SECONDS: u32 = 3;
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
pub(crate) struct Condition {
    pub(crate) label: &'static str,
    /// `None` turns the AOF off.
    pub(crate) appendfsync: Option<&'static str>,
    pub(crate) event: Option<Event>,
    pub(crate) durability: Durability,
}

pub(crate) const NO_PERSISTENCE: Condition = Condition {
    label: "no persistence",
    appendfsync: None,
    event: None,
    durability: Durability::Primary,
};

pub(crate) const BETWEEN_REWRITES: Condition = Condition {
    label: "AOF, between rewrites",
    appendfsync: Some("everysec"),
    ..NO_PERSISTENCE
};

pub(crate) const SYNCED: Condition = Condition {
    label: "AOF, appendfsync always",
    appendfsync: Some("always"),
    ..NO_PERSISTENCE
};

const CONDITIONS: [Condition; 5] = [
    NO_PERSISTENCE,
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
    SYNCED,
];

/// These also run at the [`RATE`] of the [headline](crate::headline), however busy that keeps the sender.
const HEADLINE_CONDITIONS: [&Condition; 2] = [&NO_PERSISTENCE, &BETWEEN_REWRITES];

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
    let old_aof_title = title("deleting the old AOF of an almost empty server");
    let headline_title = title(&format!("a fixed rate of {RATE} messages/s"));
    let throughput_title = title(&format!(
        "throughput of a buffered publisher, {BODY_BYTES} B"
    ));

    let wants_old_aof = OLD_AOFS
        .iter()
        .any(|(label, _)| options.wants(&old_aof_title, label));
    let wants_others = wants_latency(options, &headline_title, &HEADLINE_CONDITIONS)
        || CONDITIONS.iter().any(|condition| {
            condition.is_wanted(options, PERSISTENCE_GROUP)
                || options.wants(&throughput_title, condition.label)
        });
    if !wants_old_aof && !wants_others {
        return Ok(());
    }

    // Declared first, so that it is deleted after the server has stopped.
    let dir = create_data_dir(options)?;
    let bench = &start_server(bench, dir.path())?;
    let file_system = describe_file_system(dir.path()).unwrap_or_else(|| "unknown".into());
    println!("\nA rewrite or snapshot runs on the server's cores.\nfile system: {file_system}");

    let cases = OLD_AOFS
        .map(|(label, megabytes)| Case::new(label, move || delete_old_aof(bench, megabytes)));
    compare(options, &old_aof_title, &["longest call ms"], cases.into())?;
    if !wants_others {
        return Ok(());
    }

    let messages = fill_window(bench)?;
    println!(
        "\nOne thread publishes typed messages of {BODY_BYTES} B with keys to {PARTITIONS} partitions, beside a consumer.\n\
         Each time starts when its message is due, except the longest call. Another topic holds a resend window of {messages} messages.\n\
         The thread is idle while no message is due or in flight."
    );

    let headline = load_at(options, RATE);
    compare_latency(bench, &headline_title, headline, &HEADLINE_CONDITIONS)?;
    compare_conditions(bench, PERSISTENCE_GROUP, &CONDITIONS)?;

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

fn title(subject: &str) -> String {
    format!("{PERSISTENCE_GROUP} {subject}")
}

/// Returns the longest call of a writer on a bare socket, in ms, across the rewrite of an AOF of this size.
fn delete_old_aof(bench: &Bench, megabytes: u64) -> BenchResult<Vec<f64>> {
    let mut connection = bench.connect()?;
    let append = |body: &[u8]| command(&[b"XADD", b"filler", b"MAXLEN", b"1", b"*", b"b", body]);
    let mut call = |request: &[u8]| -> BenchResult<Duration> {
        let start = Instant::now();
        connection.send(request)?;
        connection.ids(1)?;
        Ok(start.elapsed())
    };

    BETWEEN_REWRITES.apply(&bench.server)?;
    REWRITE.run(&bench.server)?;

    let large = append(&vec![b'x'; FILLER_BYTES]);
    let bytes = scaled(&bench.options, megabytes << 20);
    for _ in 0..bytes / FILLER_BYTES as u64 {
        call(&large)?;
    }
    bench.sync_disk()?;

    let small = append(&[b'x'; BODY_BYTES]);
    thread::scope(|scope| {
        let rewrite = scope.spawn(|| -> BenchResult<()> {
            REWRITE.run(&bench.server)?;
            thread::sleep(bench.options.event_second * DELETION_SECONDS);
            Ok(())
        });

        let mut longest = Duration::ZERO;
        while !rewrite.is_finished() {
            longest = longest.max(call(&small)?);
        }

        rewrite.join().map_err(|_| "the rewrite panicked")??;
        Ok(vec![longest.as_secs_f64() * 1e3])
    })
}

/// Runs each condition at a rate that leaves the sender mostly idle.
///
/// A busier sender catches up so slowly after a pause that the percentiles show its own backlog.
pub(crate) fn compare_conditions(
    bench: &Bench,
    group: &str,
    conditions: &[Condition],
) -> BenchResult<()> {
    // The conditions in which no call waits for a disk or a replica share a rate, so that they are comparable.
    let mut rates = BTreeMap::new();
    for condition in conditions {
        if !condition.is_wanted(&bench.options, group) {
            continue;
        }

        let waits = condition.appendfsync == SYNCED.appendfsync
            || condition.durability != Durability::Primary;
        let probed = if waits { condition } else { &BETWEEN_REWRITES };
        let rate = match rates.entry(probed.label) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => *unknown.insert(probe_rate(bench, probed)?),
        };

        let title = condition.title(group);
        let load = load_at(&bench.options, rate);
        let least_idle = compare_latency(bench, &title, load, &[condition])?;
        if least_idle < MIN_IDLE_SHARE {
            println!(
                "warning: the sender was idle for only {:.0}% of a run, so the high percentiles for \"{}\" are unreliable",
                least_idle * 100.0,
                condition.label
            );
        }
    }
    Ok(())
}

/// Times the library's calls for a second, and returns the rate at which they take [`TARGET_BUSY_SHARE`] of the time.
fn probe_rate(bench: &Bench, condition: &Condition) -> BenchResult<u64> {
    let load = Load {
        duration: bench.options.event_second,
        durability: condition.durability,
        ..load_at(&bench.options, PROBE_RATE)
    };
    condition.apply(&bench.server)?;
    let latencies = paced::library(bench, load, &Client::default())?;

    #[allow(clippy::cast_sign_loss, reason = "the times are positive")]
    let rate = (TARGET_BUSY_SHARE * 1e9 / latencies.busy_ns) as u64;
    Ok(rate.clamp(1, RATE))
}

/// Returns a load that lasts for [`RUN_SECONDS`] or [`MIN_MESSAGES`], whichever is longer.
fn load_at(options: &Options, rate: u64) -> Load {
    let messages = if options.is_smoke { 1 } else { MIN_MESSAGES };
    let needed = Duration::from_millis((messages * 1000).div_ceil(rate));
    Load {
        threads: 1,
        partitions: PARTITIONS,
        is_busy: false,
        duration: needed.max(options.event_second * RUN_SECONDS),
        rate,
        event: None,
        durability: Durability::Primary,
    }
}

/// Returns the label, condition and client of each row of a latency table.
fn latency_rows<'a>(conditions: &[&'a Condition]) -> Vec<(String, &'a Condition, &'static str)> {
    let mut rows = Vec::new();
    for &condition in conditions {
        for client in [BARE, LIBRARY] {
            let label = match conditions {
                [_] => client.to_owned(),
                _ => format!("{client}, {}", condition.label),
            };
            rows.push((label, condition, client));
        }
    }
    rows
}

fn wants_latency(options: &Options, title: &str, conditions: &[&Condition]) -> bool {
    let rows = latency_rows(conditions);
    rows.iter().any(|(label, ..)| options.wants(title, label))
}

/// Runs both clients under each condition, in interleaved rounds. Returns the lowest idle share of any run.
fn compare_latency(
    bench: &Bench,
    title: &str,
    load: Load,
    conditions: &[&Condition],
) -> BenchResult<f64> {
    let runs = RefCell::new(BTreeMap::<_, Samples>::new());
    let least_idle = Cell::new(1.0_f64);
    let run = &|label: &str, condition: &Condition, client: &str| {
        let load = Load {
            event: condition.event,
            durability: condition.durability,
            ..load
        };
        condition.apply(&bench.server)?;

        // A rewrite deletes the old file, whose size must not depend on the earlier runs.
        if condition.event.is_some() {
            REWRITE.run(&bench.server)?;
        }

        let before_ms = bench.placement.steal_ms()?;
        let latencies = match client {
            BARE => paced::bare(bench, load)?,
            _ => paced::library(bench, load, &Client::default())?,
        };
        let steal_ms = bench.placement.steal_ms()?.saturating_sub(before_ms);

        let idle = load.idle_share(&latencies);
        least_idle.set(least_idle.get().min(idle));

        let columns = columns(&latencies);
        let sample = [&[steal_ms as f64, idle * 100.0], &*columns].concat();
        let mut runs = runs.borrow_mut();
        runs.entry(label.to_owned()).or_default().push(sample);
        Ok(columns)
    };

    let rows = latency_rows(conditions);
    let cases = rows.iter().map(|(label, condition, client)| {
        let run = move || run(label, condition, client);
        match *client {
            BARE => Case::baseline(label, run),
            _ => Case::new(label, run),
        }
    });
    compare(&bench.options, title, &COLUMNS, cases.collect())?;

    let runs = runs.into_inner();
    if !runs.is_empty() {
        let seconds = load.duration.as_secs_f64();
        println!("\nload: {} messages/s for {seconds:.1} s", load.rate);
    }
    for (label, samples) in runs {
        print_rounds(&label, &samples);
    }
    Ok(least_idle.get())
}

/// Prints each round, so that the disturbed ones can be excluded. A sample is the steal time, the idle share and then the [`COLUMNS`].
fn print_rounds(label: &str, samples: &Samples) {
    let head = [label, "steal ms", "idle %"].into_iter().chain(COLUMNS);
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
pub(crate) fn create_data_dir(options: &Options) -> BenchResult<TempDir> {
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
pub(crate) fn start_server(bench: &Bench, dir: &Path) -> BenchResult<Bench> {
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
    let messages = scaled(&bench.options, RATE * WINDOW_SECONDS);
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

/// Scales an amount of data with `--entries`, which a smoke test lowers.
fn scaled(options: &Options, amount: u64) -> u64 {
    amount * options.entries / Options::default().entries
}

impl Condition {
    fn title(&self, group: &str) -> String {
        format!("{group} {}", self.label)
    }

    /// Returns whether `--only` selects a row of this condition's latency table.
    pub(crate) fn is_wanted(&self, options: &Options, group: &str) -> bool {
        wants_latency(options, &self.title(group), &[self])
    }

    pub(crate) fn apply(&self, server: &PrivateServer) -> BenchResult<()> {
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
