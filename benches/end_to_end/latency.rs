//! Compares the latency of other ways to publish and to consume with that of the defaults, on an idle and a busy core.

use std::time::Duration;

use streamlane::config::{BufferedPublisherSettings, ConsumerSettings, Delivery};

use crate::{
    Bench, BenchResult,
    buffered::LINGER,
    headline::RUN_SECONDS,
    paced::{self, Client, Durability, Latencies, Load, PARTITIONS, RATE},
    report::{Case, compare},
};

const WORKERS: u32 = 4;
/// Messages per second. With `--cores 1`, they keep the core busy for most of the time.
const HIGH_RATE: u64 = 10_000;
/// Longer than the time between two messages, so that the lane never sleeps.
const SPIN: Duration = Duration::from_micros(2_000_000 / RATE);
pub(crate) const COLUMNS: [&str; 5] = [
    "call p50 us",
    "p99",
    "handler p50 us",
    "p99",
    "client CPU us/msg",
];

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let buffered = |buffer| Client {
        buffer: Some(buffer),
        ..Client::default()
    };
    let buffer = BufferedPublisherSettings::default;
    let clients = [
        ("enqueue", buffered(buffer())),
        (
            &format!("enqueue, linger {LINGER:?}"),
            buffered(buffer().linger(LINGER)),
        ),
    ];
    compare_with_defaults(bench, "enqueue", PARTITIONS, &clients)?;

    let clients = [
        (
            "ordered, concurrency",
            consuming(|c| c.concurrency(WORKERS)),
        ),
        ("work queue", consuming(|c| c.delivery(Delivery::WorkQueue))),
        (
            "work queue, concurrency",
            consuming(|c| c.delivery(Delivery::WorkQueue).concurrency(WORKERS)),
        ),
    ];
    compare_with_defaults(bench, "workers", PARTITIONS, &clients)?;

    // Each spinning lane needs a core.
    compare_with_defaults(
        bench,
        "spin",
        1,
        &[("spinning", consuming(|c| c.spin(SPIN)))],
    )
}

/// Compares the defaults with bare sockets at [`HIGH_RATE`].
pub(crate) fn measure_high_rate(bench: &Bench) -> BenchResult<()> {
    for threads in [1, 4] {
        let load = Load {
            threads,
            partitions: PARTITIONS,
            is_busy: false,
            duration: bench.options.event_second * RUN_SECONDS,
            rate: HIGH_RATE,
            event: None,
            durability: Durability::Primary,
        };
        let cases = vec![
            Case::baseline("bare sockets", move || {
                Ok(columns(&paced::bare(bench, load)?))
            }),
            Case::new("streamlane", move || round(bench, load, &Client::default())),
        ];
        let title = format!(
            "high rate: {}, {HIGH_RATE} messages/s, from the due time",
            load.label()
        );
        compare(&bench.options, &title, &COLUMNS, cases)?;
    }
    Ok(())
}

fn consuming(configure: fn(ConsumerSettings) -> ConsumerSettings) -> Client {
    let client = Client::default();
    Client {
        consumer: configure(client.consumer),
        ..client
    }
}

fn compare_with_defaults(
    bench: &Bench,
    group: &str,
    partitions: u32,
    clients: &[(&str, Client)],
) -> BenchResult<()> {
    for is_busy in [false, true] {
        let load = Load {
            threads: 1,
            partitions,
            is_busy,
            duration: bench.options.event_second,
            rate: RATE,
            event: None,
            durability: Durability::Primary,
        };
        let mut cases = vec![Case::baseline("defaults", move || {
            round(bench, load, &Client::default())
        })];
        for (label, client) in clients {
            cases.push(Case::new(*label, move || round(bench, load, client)));
        }

        // A busy thread uses all remaining CPU time.
        let columns = &COLUMNS[..COLUMNS.len() - usize::from(is_busy)];
        let title = format!(
            "{group}: {}, {RATE} messages/s, from the due time",
            load.label()
        );
        compare(&bench.options, &title, columns, cases)?;
    }
    Ok(())
}

fn round(bench: &Bench, load: Load, client: &Client) -> BenchResult<Vec<f64>> {
    Ok(columns(&paced::library(bench, load, client)?))
}

/// Returns the [`COLUMNS`].
pub(crate) fn columns(latencies: &Latencies) -> Vec<f64> {
    let mut columns = Vec::new();
    for times in [&latencies.publish, &latencies.handler] {
        columns.extend([0.5, 0.99].map(|q| times.value_at_quantile(q) as f64 / 1e3));
    }
    columns.push(latencies.cpu_us);
    columns
}
