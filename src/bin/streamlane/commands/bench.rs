//! `streamlane bench`: measures throughput and latency against a server.

use std::time::Duration;

use indicatif::ProgressBar;
use serde::Serialize;
use streamlane::{
    HandlerResult, Message, Publisher, Record, Streams,
    config::{TopicSettings, WhenFull},
    testing::eventually,
};

use crate::{
    args::GlobalArgs,
    clock::{now_ns, per_second},
    exit::{CliError, Exit, Result},
    output::{Output, format::with_commas, progress, table::Table},
};

const CONSUMER: &str = "bench";

/// Measure publish and consume performance on a server
///
///   streamlane bench
///   streamlane bench --messages 200000 --size 1000 --partitions 8
///
/// Publishes single messages and then batches to a temporary topic, consumes
/// them, and deletes the topic, which scans the keyspace. An interrupted run
/// leaves keys containing `{bench-`.
///
/// JSON output: one object with "messages", "size", "partitions", and "single",
/// "batches" and "handled" (each with "messages", "per_s", and the publish
/// latencies "p50_us" and "p99_us").
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Bench {
    /// Number of messages
    #[arg(long, value_name = "N", default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(1000..=5_000_000))]
    messages: u32,

    /// Body size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=1_048_576))]
    size: u32,

    /// Number of partitions
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    partitions: u32,

    /// Messages per batch
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=5000))]
    batch: u32,
}

#[derive(Serialize)]
struct BenchReport {
    messages: u32,
    size: u32,
    partitions: u32,
    single: BenchRates,
    batches: BenchRates,
    handled: BenchRates,
}

#[derive(Serialize)]
struct BenchRates {
    messages: u64,
    per_s: u64,
    p50_us: Option<u64>,
    p99_us: Option<u64>,
}

impl Bench {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let suffix = getrandom::u64().expect("the operating system provides random bytes");
        let topic = format!("bench-{suffix:016x}");
        let settings = global.settings()?.with_topic(
            &topic,
            TopicSettings::default()
                .partitions(self.partitions)
                .when_full(WhenFull::DropOldest)
                .max_len(u64::from(self.messages)),
        );
        let streams = Streams::open(settings)?;
        let report = self.measure(&streams, &topic);
        let removed = (streams.admin().timeout(global.timeout).delete(&topic))
            .force()
            .apply();
        let report = report?;
        let rows = [
            ("published one at a time", &report.single),
            ("published in batches", &report.batches),
            ("handled", &report.handled),
        ];
        let micros = |us: Option<u64>| us.map_or(String::new(), |us| format!("{us} µs"));
        let table = Table::new(&rows)
            .left("", |(phase, _)| phase)
            .right("messages", |(_, rates)| with_commas(rates.messages))
            .right("messages/s", |(_, rates)| with_commas(rates.per_s))
            .right("p50", |(_, rates)| micros(rates.p50_us))
            .right("p99", |(_, rates)| micros(rates.p99_us));
        out.show(&report, table)?;
        removed
            .map_err(|e| CliError::failed(format!("topic {topic} could not be removed: {e}")))?;
        Ok(Exit::Success)
    }

    fn measure(&self, streams: &Streams, topic: &str) -> Result<BenchReport> {
        let publisher = streams.publisher(topic)?;
        let total = u64::from(self.messages);
        let singles = (total / 10).min(5_000);
        let bar = progress::bar("published", total);
        Ok(BenchReport {
            messages: self.messages,
            size: self.size,
            partitions: self.partitions,
            single: self.publish(&publisher, singles, 1, &bar)?,
            batches: self.publish(&publisher, total - singles, self.batch as usize, &bar)?,
            handled: drain(streams, topic, total)?,
        })
    }

    fn publish(
        &self,
        publisher: &Publisher,
        n: u64,
        batch_size: usize,
        bar: &ProgressBar,
    ) -> Result<BenchRates> {
        let mut dedicated = publisher.dedicated();
        let body = vec![b'.'; self.size as usize];
        let keys: Vec<_> = (0..64).map(|k| format!("key-{k}")).collect();
        let (mut elapsed, mut results) = (Vec::new(), Vec::new());
        let (started, mut next) = (now_ns(), 0);
        while next < n {
            let count = batch_size.min(usize::try_from(n - next).unwrap_or(batch_size));
            let key = |i| &keys[usize::try_from(next).unwrap_or(0).wrapping_add(i) % keys.len()];
            let call = now_ns();
            if batch_size == 1 {
                results.push(dedicated.send(&Record::new("Bench", &body).key(key(0))));
            } else {
                let messages = (0..count).map(|i| Record::new("Bench", &body).key(key(i)));
                let messages: Vec<_> = messages.collect();
                dedicated.send_batch_into(&messages, &mut results);
            }
            elapsed.push(now_ns() - call);
            for result in results.drain(..) {
                result?;
            }
            next += count as u64;
            bar.inc(count as u64);
        }
        let elapsed_ns = now_ns() - started;
        elapsed.sort_unstable();
        let at = |percent: usize| elapsed[elapsed.len() * percent / 100] / 1000;
        Ok(BenchRates {
            messages: n,
            per_s: per_second(n, elapsed_ns),
            p50_us: Some(at(50)),
            p99_us: Some(at(99)),
        })
    }
}

fn drain(streams: &Streams, topic: &str, total: u64) -> Result<BenchRates> {
    let bar = progress::bar("handled", total);
    let started = now_ns();
    let consumer = streams.consumer(topic).name(CONSUMER).batch_size(1000);
    let consumer = consumer.messages(|_| |_: &Message<'_>| -> HandlerResult { Ok(()) });
    let consumer = consumer.start()?;
    let handled = || consumer.partitions().iter().map(|p| p.handled).sum::<u64>();
    let finished = eventually(Duration::from_mins(5), || {
        bar.set_position(handled());
        handled() >= total
    });
    let elapsed_ns = now_ns() - started;
    if !finished {
        return Err(CliError::failed(format!(
            "only {} of {total} messages were handled within 5 minutes",
            handled()
        )));
    }
    drop(consumer);
    Ok(BenchRates {
        messages: total,
        per_s: per_second(total, elapsed_ns),
        p50_us: None,
        p99_us: None,
    })
}
