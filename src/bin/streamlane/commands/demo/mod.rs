//! `streamlane demo`: publishes and consumes messages, measures performance and verifies delivery.
//!
//! `workload` defines the messages, `publish` and `handler` record them, `verify` compares the
//! records, and `report` and `text` present the result. `server` describes the server, and `shop`
//! is the sample system of `--ui`.

mod handler;
mod publish;
mod report;
mod server;
mod shop;
mod text;
mod verify;
mod workload;

use std::{net::SocketAddr, time::Duration};

use crossbeam_channel::{Receiver, unbounded};
use streamlane::{
    Consumer, Settings, Streams,
    config::{TopicSettings, WhenFull},
    testing::PrivateServer,
};

use self::{
    handler::{Log, RecordingHandler},
    publish::{PublishWorker, run_phase},
    report::{DemoReport, PhaseReport, PositionCheck},
    verify::{InjectedFault, verify},
    workload::{PARTITIONS, Phase, Workload},
};
use crate::{
    args::GlobalArgs,
    clock::now_ns,
    exit::{CliError, Exit, Result},
    output::{Output, progress, stderr::print_err},
};

const CONSUMER: &str = "demo";
/// How long to wait for the consumer after publishing ends.
/// A loose bound: if it is too short, a slow run reports missing messages.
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
/// a topic with a random name and deletes it afterwards, which scans the keyspace.
/// An interrupted run leaves keys containing `{demo-`.
///
/// With --ui, it instead runs a small system with failing consumers on a temporary
/// server, and serves the dashboard until it is interrupted.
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

    /// Serve the dashboard for a sample system (default: 127.0.0.1:7380)
    #[arg(long, value_name = "ADDRESS", num_args = 0..=1, default_missing_value = super::ui::DEFAULT_ADDRESS,
          conflicts_with_all = ["url", "messages", "blocking"])]
    ui: Option<SocketAddr>,

    /// Inject a fault into the recorded events to test the verifier
    #[arg(long, hide = true, value_name = "FAULT")]
    break_it: Option<InjectedFault>,
}

impl Demo {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        if let Some(listen) = self.ui {
            return shop::run(listen, out);
        }

        let temporary;
        let settings = if let Some(url) = &self.url {
            global.file_with_flags()?.url(url.as_str())
        } else {
            temporary = PrivateServer::start()?;
            log::set_max_level(log::LevelFilter::Error); // Opening warns that this server keeps no data.
            Settings::default().url(temporary.url())
        };

        let suffix = getrandom::u64().expect("the operating system provides random bytes");
        let topic = format!("demo-{suffix:016x}");
        let limits = TopicSettings::default()
            .partitions(PARTITIONS)
            .when_full(WhenFull::DropOldest)
            .max_len(self.messages.into());
        let streams = Streams::open(settings.with_topic(&topic, limits))?;
        log::set_max_level(log::LevelFilter::Warn);
        let report = self.measure(&streams, &topic);

        let deleted = if self.url.is_none() || self.keep {
            Ok(())
        } else {
            log::set_max_level(log::LevelFilter::Error); // The deletion logs a warning.
            let admin = streams.admin().with_timeout(server::TIMEOUT);
            admin.delete(&topic).force().discard().apply().map(drop)
        };

        let report = report?;
        out.show(&report, report.to_string().trim_end())?;
        deleted
            .map_err(|e| CliError::failed(format!("topic {topic} could not be deleted: {e}")))?;
        Ok(Exit::success_if(report.ok))
    }

    fn measure(&self, streams: &Streams, topic: &str) -> Result<DemoReport> {
        let started_ns = now_ns();
        let messages = self.messages as usize;
        let workload = Workload {
            messages,
            singles: messages.min(self.blocking as usize),
        };
        let server = server::describe(streams, self.url.is_none())?;
        let published = progress::bar("published", self.messages.into());

        let (consumer, logs) = consume(streams, topic, workload)?;
        let publisher = streams.publisher(topic)?;
        let worker = |number| PublishWorker::new(number, &publisher, workload);
        let mut workers: Vec<_> = (0..workload::PUBLISHERS).map(worker).collect();

        let single = run_phase(&mut workers, Phase::Single, &published)?;
        let batches = run_phase(&mut workers, Phase::Batches, &published)?;

        // Continue after an error: verification reports any missing messages.
        if let Err(e) = consumer.drain(DRAIN_TIMEOUT) {
            print_err(format_args!("error: {e}"));
        }

        drop(consumer);
        for error in workers.iter().filter_map(|s| s.error.as_ref()) {
            print_err(format_args!("error: {error}"));
        }

        let mut logs = by_partition(&logs);
        if let Some(fault) = self.break_it {
            fault.apply(&mut logs);
        }

        let phases = [(Phase::Single, single), (Phase::Batches, batches)]
            .map(|(phase, timing)| PhaseReport::of(workload, phase, timing, &logs));
        let progress = streams
            .admin()
            .with_timeout(server::TIMEOUT)
            .progress(topic, CONSUMER);
        let stored = progress.map(|c| c.partitions.iter().map(|p| p.position).collect());
        let stored = stored.unwrap_or_else(|e| {
            print_err(format_args!("error: failed to read stored positions: {e}"));
            vec![None; PARTITIONS as usize]
        });
        let positions: Vec<_> = logs
            .iter()
            .zip(stored)
            .enumerate()
            .map(|(p, (log, stored))| PositionCheck::of(p, log, stored))
            .collect();
        let sent: Vec<_> = workers.iter().map(|s| &s.ids[..]).collect();
        let verdict = verify(&sent, &logs);

        Ok(DemoReport {
            ok: verdict.is_clean() && positions.iter().all(|p| p.matches),
            server,
            topic: topic.to_owned(),
            messages,
            body_bytes: workload::BODY_BYTES,
            keys: workload::KEYS,
            publishers: workload::PUBLISHERS,
            lanes: PARTITIONS,
            phases: phases.into_iter().flatten().collect(),
            positions,
            verdict,
            seconds: Duration::from_nanos(now_ns() - started_ns).as_secs_f64(),
        })
    }
}

/// Starts the consumer. Each lane sends its log to the receiver when it stops.
fn consume(
    streams: &Streams,
    topic: &str,
    workload: Workload,
) -> streamlane::Result<(Consumer, Receiver<(u32, Log)>)> {
    let (to, logs) = unbounded();
    let bar = progress::bar("handled", workload.messages as u64);
    let consumer = streams
        .consumer(topic)
        .name(CONSUMER)
        .batch_size(workload::BATCH as u32)
        .handler_factory(move |partition| {
            RecordingHandler::new(partition, workload, to.clone(), bar.clone())
        })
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
