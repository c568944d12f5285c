//! Measures the lateness of `streamlane publish --from-json --speed 1`, through the tool.

use std::{
    fs::File,
    io::{BufWriter, Write},
    path::Path,
    process::{Command, Stdio},
};

use hdrhistogram::Histogram;
use jiff::Timestamp;
use serde_json::json;

use crate::{
    Bench, BenchResult, TIMEOUT, TYPE,
    baseline::{RawConnection, command},
    machine::now_ns,
    report::{Case, compare},
};

const TITLE: &str = "replay: lateness of publish --from-json --speed 1";
const STREAM: &[u8] = b"re:s:{replay}:0";
const SECONDS: u32 = 10;
const FIRST_MS: i64 = 1_769_846_400_000;

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let Some(tool) = option_env!("CARGO_BIN_EXE_streamlane").filter(|_| cfg!(feature = "cli"))
    else {
        if bench.options.wants(TITLE, "") {
            eprintln!("skipped: replay: needs `cargo bench --features cli`");
        }
        return Ok(());
    };

    let cases = [100, 50_000].map(|rate| {
        Case::new(format!("{rate} messages/s"), move || {
            round(bench, tool, rate)
        })
    });
    let columns = ["p50 us", "p99 us", "max us"];
    compare(&bench.options, TITLE, &columns, cases.into())
}

fn round(bench: &Bench, tool: &str, rate: u64) -> BenchResult<Vec<f64>> {
    let server = bench.start_server()?;
    let program = |args: &str| {
        let mut program = Command::new(tool);
        program.args(args.split(' '));
        program.args(["--url", &server.tcp_url()]);
        program.stdout(Stdio::null());
        program
    };
    let create = "topics create replay --partitions 1 --max-len 1000000";
    if !program(create).status()?.success() {
        return Err("the topic was not created".into());
    }

    // An export has whole milliseconds, so the messages of one millisecond are due together.
    let count = (bench.options.event_second * SECONDS).as_millis() as u64 * rate / 1000;
    let offsets_ms: Vec<_> = (0..count).map(|n| n * 1000 / rate).collect();
    let input = server.dir().join("input.jsonl");
    write_export(&input, &offsets_ms)?;

    let mut reader = RawConnection::tcp(server.port())?;
    let mut replay = program("publish replay --from-json --speed 1");
    replay.stdin(File::open(input)?).stderr(Stdio::piped());
    let replay = replay.spawn()?;
    let arrivals = read_arrivals(&mut reader, offsets_ms.len());
    let output = replay.wait_with_output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }

    // The start of the schedule is the latest one at which no message is early.
    let starts = arrivals?.into_iter().zip(offsets_ms);
    let starts: Vec<_> = starts.map(|(ns, ms)| ns - ms * 1_000_000).collect();
    let start = starts.iter().min().ok_or("no message was published")?;
    let mut lateness = Histogram::<u64>::new(3)?;
    for ns in &starts {
        lateness.record(ns - start)?;
    }
    Ok([0.5, 0.99, 1.0]
        .map(|q| lateness.value_at_quantile(q) as f64 / 1e3)
        .into())
}

/// Writes lines as `tail --json` prints them.
fn write_export(path: &Path, offsets_ms: &[u64]) -> BenchResult<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for (n, offset) in offsets_ms.iter().enumerate() {
        let ms = FIRST_MS + offset.cast_signed();
        let line = json!({
            "at": format!("{:.3}", Timestamp::from_millisecond(ms)?),
            "body": format!("{n:0100}"),
            "correlation_id": null,
            "external": false,
            "headers": [],
            "id": format!("{ms}-{n}"),
            "key": format!("order-{}", n % 1000),
            "partition": 0,
            "payload": null,
            "topic": "orders",
            "traceparent": null,
            "type": TYPE,
        });
        writeln!(file, "{line}")?;
    }

    // The kernel would otherwise write the file to the disk during the replay.
    Ok(file.into_inner()?.sync_all()?)
}

/// Returns when each message was read.
fn read_arrivals(reader: &mut RawConnection, count: usize) -> BenchResult<Vec<u64>> {
    let block = TIMEOUT.as_millis().to_string();
    let mut arrivals = Vec::with_capacity(count);
    let mut cursor = b"0-0".to_vec();
    while arrivals.len() < count {
        let head: [&[u8]; 4] = [b"XREAD", b"BLOCK", block.as_bytes(), b"STREAMS"];
        reader.send(&command(&[&head[..], &[STREAM, &cursor]].concat()))?;
        match reader.entries(&mut cursor, |_| {})? {
            0 => return Err("the replay has stopped".into()),
            n => arrivals.resize(arrivals.len() + n, now_ns()),
        }
    }
    Ok(arrivals)
}
