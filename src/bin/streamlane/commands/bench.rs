//! `streamlane bench`: measures throughput and latency against a server.

use std::{
    hash::{BuildHasher, RandomState},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use serde::Serialize;
use streamlane::{
    HandlerResult, Message, Publisher, Streams,
    config::TopicSettings,
    outbox::Command,
    producer::Record,
    testing::{eventually, now_ns},
};

use crate::{
    demo::{keys_of, text::with_commas},
    exit::{CliError, Exit, Result},
    global_args::GlobalArgs,
    out::{Output, Table},
    stderr::with_progress,
    topic_lookup,
};

const CONSUMER: &str = "bench";

/// Measure publish and consume performance on a server
///
///   streamlane bench
///   streamlane bench --messages 200000 --size 1000 --partitions 8
///
/// Publishes single messages and then batches to a temporary topic, consumes
/// them, and deletes the topic. An interrupted run leaves keys containing
/// `{bench-`.
///
/// JSON output: one object with "messages", "size", "partitions", "single" and
/// "batches" (each with "messages", "per_s", "p50_us", "p99_us"), and "handled"
/// ("messages", "per_s").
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
    single: PublishRates,
    batches: PublishRates,
    handled: ConsumeRates,
}

#[derive(Serialize)]
struct PublishRates {
    messages: u64,
    per_s: u64,
    p50_us: u64,
    p99_us: u64,
}

#[derive(Serialize)]
struct ConsumeRates {
    messages: u64,
    per_s: u64,
}

impl Bench {
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let topic = format!("bench-{:016x}", RandomState::new().hash_one(0));
        let settings = global.settings()?.with_topic(
            &topic,
            TopicSettings::default()
                .partitions(self.partitions)
                .max_len(u64::from(self.messages)),
        );
        let streams = Streams::open(settings)?;
        let report = self.measure(&streams, &topic);
        let removed = remove(&streams, &topic, self.partitions, global.timeout);
        let report = report?;
        let mut out = Output::new(global);
        out.object(&report)?;
        if !out.is_json() {
            out.raw(table(&report).to_string().as_bytes())?;
        }
        out.flush()?;
        removed
            .map_err(|e| CliError::failed(format!("topic {topic} could not be removed: {e}")))?;
        Ok(Exit::Success)
    }

    fn measure(&self, streams: &Streams, topic: &str) -> Result<BenchReport> {
        let publisher = streams.publisher(topic)?;
        let done = AtomicU64::new(0);
        let all = u64::from(self.messages);
        let singles = (all / 10).min(5_000);
        let progress = || {
            let done = done.load(Relaxed);
            let (label, n) = if done < all {
                ("published", done)
            } else {
                ("handled", done - all)
            };
            format!("{label} {} of {}", with_commas(n), with_commas(all))
        };
        with_progress(progress, || {
            let single = self.publish(&publisher, singles, 1, &done)?;
            let batches = self.publish(&publisher, all - singles, self.batch as usize, &done)?;
            let handled = drain(streams, topic, all, &done)?;
            Ok(BenchReport {
                messages: self.messages,
                size: self.size,
                partitions: self.partitions,
                single,
                batches,
                handled,
            })
        })?
    }

    fn publish(
        &self,
        publisher: &Publisher,
        n: u64,
        batch_size: usize,
        done: &AtomicU64,
    ) -> Result<PublishRates> {
        let mut dedicated = publisher.dedicated();
        let body = vec![b'.'; self.size as usize];
        let keys: Vec<_> = (0..64).map(|k| format!("key-{k}")).collect();
        let (mut took, mut results) = (Vec::new(), Vec::new());
        let (started, mut next) = (now_ns(), 0);
        while next < n {
            let count = batch_size.min(usize::try_from(n - next).unwrap_or(batch_size));
            let key = |i| &keys[usize::try_from(next).unwrap_or(0).wrapping_add(i) % keys.len()];
            let call = now_ns();
            if batch_size == 1 {
                results.push(dedicated.publish(key(0), "Bench", &body));
            } else {
                let messages = (0..count).map(|i| Record::new("Bench", &body).key(key(i)));
                let messages: Vec<_> = messages.collect();
                dedicated.publish_batch_into(&messages, &mut results);
            }
            took.push(now_ns() - call);
            for result in results.drain(..) {
                result?;
            }
            next += count as u64;
            done.fetch_add(count as u64, Relaxed);
        }
        let seconds = Duration::from_nanos(now_ns() - started).as_secs_f64();
        took.sort_unstable();
        let at = |percent: usize| took[(took.len() * percent / 100).min(took.len() - 1)] / 1000;
        Ok(PublishRates {
            messages: n,
            per_s: rate(n, seconds),
            p50_us: at(50),
            p99_us: at(99),
        })
    }
}

fn drain(streams: &Streams, topic: &str, all: u64, done: &AtomicU64) -> Result<ConsumeRates> {
    let started = now_ns();
    let consumer = streams.consumer(topic).name(CONSUMER).batch_size(1000);
    let consumer = consumer.messages(|_| |_: &Message<'_>| -> HandlerResult { Ok(()) });
    let consumer = consumer.start()?;
    let handled = || consumer.partitions().iter().map(|p| p.handled).sum::<u64>();
    let finished = eventually(Duration::from_mins(5), || {
        done.store(all + handled(), Relaxed);
        handled() >= all
    });
    let seconds = Duration::from_nanos(now_ns() - started).as_secs_f64();
    if !finished {
        return Err(CliError::failed(format!(
            "only {} of {all} messages were handled within 5 minutes",
            handled()
        )));
    }
    drop(consumer);
    Ok(ConsumeRates {
        messages: all,
        per_s: rate(all, seconds),
    })
}

fn remove(streams: &Streams, topic: &str, partitions: u32, timeout: Duration) -> Result<()> {
    let keys = keys_of(topic_lookup::prefix(streams), topic, CONSUMER, partitions);
    let unlink = keys.iter().fold(Command::new("UNLINK"), Command::key);
    let listed = format!("{}topics", topic_lookup::prefix(streams));
    let unlist = Command::new("ZREM").key(listed).arg(topic);
    for reply in streams
        .admin()
        .session()?
        .call_all(&[unlink, unlist], timeout)?
    {
        reply?;
    }
    Ok(())
}

#[expect(
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "the value is only displayed"
)]
fn rate(n: u64, seconds: f64) -> u64 {
    (n as f64 / seconds.max(1e-9)) as u64
}

fn table(f: &BenchReport) -> Table {
    let us = |us: u64| format!("{us} µs");
    let published = |label: &str, p: &PublishRates| {
        let numbers = [p.messages, p.per_s].map(with_commas);
        let [messages, per_s] = numbers;
        vec![
            label.to_owned(),
            messages,
            per_s,
            us(p.p50_us),
            us(p.p99_us),
        ]
    };
    let handled = [f.handled.messages, f.handled.per_s].map(with_commas);
    let [messages, per_s] = handled;
    Table::rows(
        &["", ">messages", ">messages/s", ">p50", ">p99"],
        [
            published("published one at a time", &f.single),
            published("published in batches", &f.batches),
            vec![
                "handled".into(),
                messages,
                per_s,
                String::new(),
                String::new(),
            ],
        ],
    )
}
