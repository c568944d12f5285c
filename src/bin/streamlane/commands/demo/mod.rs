//! `streamlane demo`: publishes and consumes messages, measures performance and verifies delivery.

mod handle;
mod plan;
mod publish;
mod report;
mod server;
pub(crate) mod text;
mod verify;

use std::{
    error::Error,
    hash::{BuildHasher, RandomState},
    io::{self, Write},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use crossbeam_channel::{Receiver, unbounded};
use streamlane::{Consumer, Settings, Streams, config::TopicSettings, testing::now_ns};

pub(crate) use self::text::with_commas;
use self::{
    handle::{Log, RecordingHandler},
    plan::{PARTITIONS, Phase, Workload},
    publish::Publishers,
    report::{DemoReport, PhaseReport, PositionCheck},
    server::Server,
    verify::{InjectedFault, verify},
};
use crate::stderr::{print_err, with_progress};

const CONSUMER: &str = "demo";
/// How long to wait for the consumer after publishing ends.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(2);

/// Publish, consume and verify a million messages
///
/// Two threads publish to four partitions while a consumer reads them. Single
/// messages are published first to measure latency, then batches to measure
/// throughput. The demo then verifies that every message was handled exactly
/// once, with the published ID and in order per key, and that the stored
/// positions match the last handled messages.
///
/// Without --url, it starts a temporary redis-server on a Unix socket. Set
/// `STREAMLANE_TEST_SERVER` to use another executable, such as valkey-server.
///
/// With --url, it needs about 150 bytes of server memory per message. It creates
/// a topic with a random name and deletes it afterwards. An interrupted run
/// leaves keys containing `{demo-`.
///
/// Exits with status 1 if verification fails, and 2 if the demo cannot run.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Demo {
    /// Number of messages to publish
    #[arg(long, value_name = "N", default_value_t = 1_000_000,
          value_parser = clap::value_parser!(u32).range(1..=50_000_000))]
    messages: u32,

    /// Number of messages to publish individually before batching
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    blocking: u32,

    /// Use this server instead of a temporary one
    ///
    /// For example `redis://:password@host:6379/0` or `unix:///path`.
    #[arg(long, verbatim_doc_comment)]
    url: Option<String>,

    /// Keep the topic after the run
    #[arg(long, requires = "url")]
    keep: bool,

    /// Print the results as one JSON object
    #[arg(long)]
    json: bool,

    /// Inject a fault into the recorded history to test the verifier
    #[arg(long, hide = true, value_name = "FAULT")]
    break_it: Option<InjectedFault>,
}

impl Demo {
    /// Returns whether verification passed.
    pub(crate) fn run(&self) -> Result<bool, Box<dyn Error>> {
        let server = Server::open(self.url.as_deref())?;
        let topic = format!("demo-{:016x}", RandomState::new().hash_one(0));
        let report = self.measure(&server, &topic);
        let deleted = if server.is_private() || self.keep {
            Ok(())
        } else {
            server.delete(&topic, &keys_of("re:", &topic, CONSUMER, PARTITIONS))
        };
        let report = report?;
        let mut out = io::stdout().lock();
        if self.json {
            writeln!(out, "{}", serde_json::to_string(&report)?)?;
        } else {
            write!(out, "{report}")?;
        }
        deleted.map_err(|e| format!("topic {topic} could not be deleted: {e}"))?;
        Ok(report.ok)
    }

    fn measure(&self, server: &Server, topic: &str) -> Result<DemoReport, Box<dyn Error>> {
        let started_ns = now_ns();
        let messages = self.messages as usize;
        let plan = Workload {
            messages,
            singles: messages.min(self.blocking as usize),
        };
        let settings = Settings::default()
            .connection_string(server.url())
            .with_topic(
                topic,
                TopicSettings::default()
                    .partitions(PARTITIONS)
                    .max_len(messages as u64),
            );
        let streams = Streams::open(settings)?;
        let mut report = DemoReport::new(server.describe()?, topic.to_owned(), plan);
        let (consumer, logs) = consume(&streams, topic, plan)?;
        let mut publishers = Publishers::new(&streams.publisher(topic)?, plan);

        let published = AtomicU64::new(0);
        let progress = || progress(plan, &published, &consumer);
        let timings = with_progress(progress, || -> io::Result<_> {
            let single = publishers.run(plan, Phase::Single, &published)?;
            let batches = publishers.run(plan, Phase::Batches, &published)?;
            // Continue after an error: verification reports any missing messages.
            if let Err(e) = consumer.drain(DRAIN_TIMEOUT) {
                print_err(format_args!("error: {e}"));
            }
            Ok([(Phase::Single, single), (Phase::Batches, batches)])
        })??;
        drop(consumer);
        for error in publishers.sent.iter().filter_map(|s| s.error.as_ref()) {
            print_err(format_args!("error: {error}"));
        }

        let mut logs = by_partition(&logs);
        if let Some(fault) = self.break_it {
            fault.apply(&mut logs);
        }
        for (phase, timing) in timings {
            report
                .phases
                .extend(PhaseReport::of(plan, phase, timing, &logs));
        }
        let stored = server.positions(&positions_key(topic), PARTITIONS);
        let stored = stored.unwrap_or_else(|e| {
            print_err(format_args!("error: failed to read stored positions: {e}"));
            vec![None; PARTITIONS as usize]
        });
        report.positions = (logs.iter().zip(stored).enumerate())
            .map(|(p, (log, stored))| PositionCheck::of(p, log, stored))
            .collect();
        let sent: Vec<_> = publishers.sent.iter().map(|s| &s.ids[..]).collect();
        report.verdict = verify(&sent, &logs);
        report.ok = report.verdict.is_clean() && report.positions.iter().all(|p| p.matches);
        report.seconds = Duration::from_nanos(now_ns() - started_ns).as_secs_f64();
        Ok(report)
    }
}

/// Starts the consumer. Each lane sends its log to the receiver when it stops.
fn consume(
    streams: &Streams,
    topic: &str,
    plan: Workload,
) -> streamlane::Result<(Consumer, Receiver<(u32, Log)>)> {
    let (to, logs) = unbounded();
    let consumer = streams
        .consumer(topic)
        .name(CONSUMER)
        .batch_size(plan::BATCH as u32)
        .messages(move |partition| RecordingHandler::new(partition, plan, to.clone()))
        .start()?;
    Ok((consumer, logs))
}

fn by_partition(logs: &Receiver<(u32, Log)>) -> Vec<Log> {
    let mut sorted = vec![Log::new(); PARTITIONS as usize];
    for (partition, log) in logs.try_iter() {
        sorted[partition as usize].extend(log);
    }
    sorted
}

fn progress(plan: Workload, published: &AtomicU64, consumer: &Consumer) -> String {
    let published = published.load(Ordering::Relaxed) as usize;
    let handled: u64 = consumer.partitions().iter().map(|p| p.handled).sum();
    let phase = match published {
        n if n < plan.singles => "one at a time",
        n if n < plan.messages => "in batches",
        _ => "draining",
    };
    let percent = handled * 100 / plan.messages as u64;
    format!(
        "{percent:3}%  published {:>10}  handled {:>10}  {phase}",
        with_commas(published as u64),
        with_commas(handled)
    )
}

fn positions_key(topic: &str) -> String {
    format!("re:p:{{{topic}}}:{CONSUMER}")
}

/// Returns the keys of a topic that has one ordered consumer.
pub(crate) fn keys_of(prefix: &str, topic: &str, consumer: &str, partitions: u32) -> Vec<String> {
    let mut keys: Vec<_> = ["m", "c", "dl", "di"]
        .map(|kind| format!("{prefix}{kind}:{{{topic}}}"))
        .into();
    keys.extend(["p", "o", "e"].map(|kind| format!("{prefix}{kind}:{{{topic}}}:{consumer}")));
    keys.push(format!("{prefix}p:{{{topic}}}:{consumer}:meta"));
    keys.extend((0..partitions).map(|p| format!("{prefix}s:{{{topic}}}:{p}")));
    keys
}
