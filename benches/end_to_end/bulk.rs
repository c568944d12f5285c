//! Measures the throughput of writing in bulk, to a server with the AOF. All settings are the defaults, except for
//! backlog limits that let a topic without a consumer accept a whole run.
//!
//! Each run has a new server, so that it cannot reuse the memory of the run before it.

use std::{fmt::Write, thread, time::Duration};

use streamlane::{
    Record, Settings, Streams,
    config::{EntryFormat, TopicSettings},
};

use crate::{
    Bench, BenchResult, TIMEOUT,
    baseline::partition,
    drain,
    machine::{ClockSample, now_ns},
    packed::{self, Tick},
    persistence::{self, BETWEEN_REWRITES},
    report::{Case, compare},
};

const TOPIC: &str = "bulk";
const PARTITIONS: u32 = 4;
const BATCH: usize = 1000;
/// More than fit in one request, so that compression finds no repeated message.
const ORDERS: usize = 4 * BATCH;

#[derive(Clone, Copy)]
pub(crate) enum Method {
    Enqueue,
    SendBatch,
}

pub(crate) struct Workload {
    pub(crate) label: String,
    format: EntryFormat,
    messages: Vec<Tick>,
}

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let columns = [&drain::COLUMNS[..], &["server bytes/msg"]].concat();
    for workload in &workloads() {
        let cases = vec![
            Case::baseline("enqueue", || run(bench, workload, Method::Enqueue, 1)),
            Case::new("send_batch of 1000", || {
                run(bench, workload, Method::SendBatch, 1)
            }),
            Case::new("two buffered publishers", || {
                run(bench, workload, Method::Enqueue, 2)
            }),
        ];
        let title = format!("bulk: {}, {PARTITIONS} partitions, AOF", workload.label);
        compare(&bench.options, &title, &columns, cases)?;
    }
    Ok(())
}

pub(crate) fn workloads() -> Vec<Workload> {
    let mut workloads = Vec::new();
    for (name, format) in [
        ("packed", EntryFormat::Packed),
        ("plain", EntryFormat::Plain),
    ] {
        for (size, messages) in [("100 B", packed::ticks()), ("1 KiB", orders(1024))] {
            workloads.push(Workload {
                label: format!("{name} {size}"),
                format,
                messages,
            });
        }
    }
    workloads
}

/// Returns orders of this size, with repeated field names, words from a small vocabulary, and random IDs and numbers.
pub(crate) fn orders(bytes: usize) -> Vec<Tick> {
    let mut rng = fastrand::Rng::with_seed(1);
    let word = |_| (0..rng.usize(4..10)).map(|_| rng.lowercase()).collect();
    let words: Vec<String> = (0..500).map(word).collect();

    let order = |number| {
        let word = |rng: &mut fastrand::Rng| &words[rng.usize(..words.len())];
        let customer = format!("customer-{}", rng.u32(..100_000));
        let mut json = format!(
            r#"{{"id":"{:032x}","number":{number},"customer":"{customer}","street":"{} {}","city":"{}","items":["#,
            rng.u128(..),
            rng.u32(1..200),
            word(&mut rng),
            word(&mut rng),
        );
        while json.len() < bytes - 120 {
            // Writing to a `String` cannot fail.
            let _ = write!(
                json,
                r#"{{"sku":"{:08X}","name":"{} {}","quantity":{},"cents":{}}},"#,
                rng.u32(..),
                word(&mut rng),
                word(&mut rng),
                rng.u32(1..10),
                rng.u32(100..50_000),
            );
        }

        json.pop();
        json.push_str(r#"],"note":""#);
        while json.len() < bytes {
            json.extend([word(&mut rng), " "]);
        }
        json.truncate(bytes - 2);
        json.push_str(r#""}"#);
        (customer, json.into_bytes())
    };
    (0..ORDERS).map(order).collect()
}

impl Workload {
    /// Opens a client, and makes it create the topic and load its scripts.
    pub(crate) fn open(&self, settings: Settings) -> BenchResult<Streams> {
        let topic = TopicSettings::default()
            .partitions(PARTITIONS)
            .format(self.format)
            .max_backlog(100_000_000)
            .max_backlog_bytes(1 << 34);
        let streams = Streams::open(settings.with_topic(TOPIC, topic))?;
        self.write(&streams, Method::SendBatch, Duration::ZERO)?;
        Ok(streams)
    }

    /// Writes at least one batch, and continues for `duration`. Returns the number of messages once all are stored.
    pub(crate) fn write(
        &self,
        streams: &Streams,
        method: Method,
        duration: Duration,
    ) -> BenchResult<usize> {
        let records = packed::records(&self.messages);
        let repeat = |send: &mut dyn FnMut(&[Record<'_>]) -> streamlane::Result<()>| {
            let until = now_ns() + duration.as_nanos() as u64;
            let mut count = 0;
            for batch in records.chunks(BATCH).cycle() {
                send(batch)?;
                count += batch.len();
                if now_ns() >= until {
                    break;
                }
            }
            BenchResult::Ok(count)
        };

        match method {
            Method::Enqueue => {
                let mut publisher = streams.buffered(TOPIC)?;
                let count =
                    repeat(&mut |batch| batch.iter().try_for_each(|r| publisher.enqueue(r)))?;
                if !publisher.flush(TIMEOUT).is_clean() {
                    return Err("messages were not stored".into());
                }
                Ok(count)
            }
            Method::SendBatch => {
                let publisher = streams.publisher(TOPIC)?;
                let mut results = Vec::new();
                repeat(&mut |batch| {
                    results.clear();
                    publisher.send_batch_into(batch, &mut results)
                })
            }
        }
    }
}

/// Each publisher has its own client and thread.
fn run(
    bench: &Bench,
    workload: &Workload,
    method: Method,
    publishers: usize,
) -> BenchResult<Vec<f64>> {
    // Declared first, so that it is deleted after the server has stopped.
    let dir = persistence::create_data_dir(&bench.options)?;
    let bench = &persistence::start_server(bench, dir.path())?;
    BETWEEN_REWRITES.apply(&bench.server)?;

    let clients = (0..publishers).map(|_| workload.open(bench.streams.settings().clone()));
    let clients = clients.collect::<BenchResult<Vec<_>>>()?;
    let duration = bench.options.event_second / 2;
    let bytes_before = stored_bytes(bench)?;

    let before = ClockSample::now(bench.server_pid()?);
    let count = thread::scope(|s| {
        let threads: Vec<_> = clients
            .iter()
            .map(|streams| s.spawn(move || workload.write(streams, method, duration)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| "a publisher panicked")?)
            .sum::<BenchResult<usize>>()
    })? as f64;
    let after = ClockSample::now(bench.server_pid()?);

    Ok(vec![
        count * 1e6 / (after.at - before.at) as f64,
        (after.client - before.client) as f64 / count,
        (after.server - before.server) as f64 / count,
        (stored_bytes(bench)? - bytes_before) as f64 / count,
    ])
}

fn stored_bytes(bench: &Bench) -> BenchResult<i64> {
    let usage = |p| {
        let command = ["MEMORY", "USAGE", &partition(TOPIC, p), "SAMPLES", "0"];
        Ok(bench.server.command(&command)?.int().unwrap_or(0))
    };
    (0..PARTITIONS).map(usage).sum()
}
