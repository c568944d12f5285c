//! Measures the overhead of position commits and idle lanes.

use std::{fs, thread, time::Duration};

use streamlane::{
    Message, Record,
    testing::{PrivateServer, Reply},
};

use crate::{
    Bench, BenchResult, KEY, TYPE, drain,
    machine::ClockSample,
    report::{Case, compare},
    setup,
};

pub(crate) const LANES: u32 = 64;
/// The commit interval.
const INTERVAL: Duration = Duration::from_millis(100);

pub(crate) const TOPIC: &str = "overhead";

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let title = format!("positions: {LANES} active partitions, committed every {INTERVAL:?}");
    let columns = ["calls/s", "positions/call", "mean us/call", "slowest us"];
    let cases = vec![Case::new("flusher", || flushes(bench))];
    compare(&bench.options, &title, &columns, cases)?;

    let title = format!("idle: {LANES} lanes with nothing to read");
    let columns = ["% of a core", "server % of a core", "resident KiB/lane"];
    let cases = vec![Case::new("consumer", || idle(bench))];
    compare(&bench.options, &title, &columns, cases)
}

/// Publishes to every partition and reads the server-side commit cost from `SLOWLOG`.
fn flushes(bench: &Bench) -> BenchResult<Vec<f64>> {
    let consumer = setup::reader(bench, TOPIC)
        .commit_interval(INTERVAL)
        .handler_factory(|_| |_: &Message<'_>| Ok(()))
        .start()?;
    let publisher = bench.streams.publisher(TOPIC)?;
    let body = drain::body(100);
    let each: Vec<_> = (0..LANES)
        .map(|p| Record::new(TYPE, &body).key(KEY).partition(p))
        .collect();

    let publish = || -> BenchResult<()> {
        let ids = publisher.send_batch(&each);
        Ok(ids.into_iter().try_for_each(|id| id.map(drop))?)
    };
    publish()?;
    thread::sleep(2 * INTERVAL);

    let server = &bench.server;
    server.command(&[
        "CONFIG",
        "SET",
        "slowlog-log-slower-than",
        "1",
        "slowlog-max-len",
        "100000",
    ])?;

    server.command(&["CONFIG", "RESETSTAT"])?;
    server.command(&["SLOWLOG", "RESET"])?;
    let rounds = (bench.options.window.as_millis() * 4 / INTERVAL.as_millis()).max(2) as u32;
    for _ in 0..4 * rounds {
        publish()?;
        thread::sleep(INTERVAL / 4);
    }

    let seconds = f64::from(rounds) * INTERVAL.as_secs_f64();
    let calls = commits(server)?;
    server.command(&["CONFIG", "SET", "slowlog-log-slower-than", "10000"])?;
    let _ = consumer.stop();
    let n = calls.len() as f64;
    let sum = |f: fn(&CommitCall) -> f64| calls.iter().map(f).sum::<f64>();
    let slowest = calls.iter().map(|c| c.micros).fold(0.0, f64::max);

    Ok(vec![
        n / seconds,
        sum(|c| c.positions) / n,
        sum(|c| c.micros) / n,
        slowest,
    ])
}

struct CommitCall {
    micros: f64,
    positions: f64,
}

/// Returns the commits in `SLOWLOG`.
fn commits(server: &PrivateServer) -> BenchResult<Vec<CommitCall>> {
    let log = server.command(&["SLOWLOG", "GET", "-1"])?;
    let calls = log.items().iter().filter_map(|entry| {
        let [_, _, took, words, ..] = entry.items() else {
            return None;
        };

        let words: Vec<_> = words.items().iter().map(Reply::text).collect();
        let commits = words[0].eq_ignore_ascii_case("EVALSHA")
            && words.iter().any(|w| w.starts_with("re:p:"));

        // SLOWLOG keeps 31 arguments and replaces the rest with their count.
        let kept = words.len();
        let more = words.last()?;
        let more = more.strip_prefix("... (").and_then(|m| m.split(' ').next());
        let words = more
            .and_then(|m| m.parse::<usize>().ok())
            .map_or(kept, |m| kept - 1 + m);

        // Nine fixed arguments are followed by three per position.
        let positions = words.saturating_sub(9) / 3;
        commits.then(|| CommitCall {
            micros: took.int().unwrap_or_default() as f64,
            positions: positions as f64,
        })
    });
    let calls: Vec<_> = calls.collect();
    if calls.is_empty() {
        return Err("no position was stored".into());
    }
    Ok(calls)
}

/// Measures the CPU and memory use of an idle consumer after startup.
fn idle(bench: &Bench) -> BenchResult<Vec<f64>> {
    let before = resident()?;
    let consumer = setup::reader(bench, TOPIC)
        .handler_factory(|_| |_: &Message<'_>| Ok(()))
        .start()?;
    thread::sleep(bench.options.window);

    let pid = bench.server_pid()?;
    let from = ClockSample::now(pid);
    thread::sleep(10 * bench.options.window);
    let to = ClockSample::now(pid);
    let kept = resident()?.saturating_sub(before);
    let _ = consumer.stop();
    let percent = |used: u64| used as f64 * 100.0 / (to.at - from.at) as f64;

    Ok(vec![
        percent(to.client - from.client),
        percent(to.server - from.server),
        kept as f64 / f64::from(LANES),
    ])
}

/// Returns this process's resident set size in KiB.
fn resident() -> BenchResult<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:"));
    let kib = line
        .and_then(|l| l.trim().split(' ').next())
        .ok_or("no VmRSS")?;
    Ok(kib.parse()?)
}
