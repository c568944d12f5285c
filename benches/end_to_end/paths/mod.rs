//! Times each way to write through the public API, with and without span hooks, beside a bare socket that does the same job.
//!
//! All settings are the defaults, except that a topic has one partition, and backlog limits that let it accept a whole run.

mod bare;
mod library;

use std::{hint::black_box, ops::Range, time::Duration};

use streamlane::{
    Streams,
    config::{EntryFormat, TopicSettings},
    trace::{Span, SpanEnd, SpanHooks},
};

use crate::{
    Bench, BenchResult,
    baseline::stream,
    bulk, load,
    machine::{ClockSample, now_ns},
    meter::Meter,
    packed::{self, Tick},
    report::{Case, compare},
    setup,
};

const GROUP: &str = "paths:";
const COLUMNS: [&str; 3] = ["ns/msg", "client CPU ns/msg", "server CPU ns/msg"];

const TOPIC: &str = "written";
const PACKED_TOPIC: &str = "written-packed";
/// The topic that the handlers read.
const SOURCE: &str = "source";
/// The number of messages in a batch or a bare pipeline.
const BATCH: usize = 500;
/// The lifetime of a marker, and the delay of a scheduled message.
const HOUR: Duration = Duration::from_hours(1);

type Bare = fn(&Run<'_>) -> BenchResult<Vec<f64>>;
type Library = fn(&Run<'_>, &Streams) -> BenchResult<Vec<f64>>;

const PATHS: [(&str, Bare, Library); 10] = [
    ("blocking", bare::blocking, library::blocking),
    ("deduplicated", bare::deduplicated, library::deduplicated),
    ("batch", bare::pipeline, library::batch),
    ("buffered", bare::pipeline, library::buffered),
    ("packed buffered", bare::packed, library::packed),
    ("delayed", bare::delayed, library::delayed),
    ("outbox", bare::outbox, library::outbox),
    ("event store", bare::event_store, library::event_store),
    ("forwarder", bare::forwarder, library::forwarder),
    (
        "transactional handler",
        bare::transactional,
        library::transactional,
    ),
];

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    if !bench.options.wants_any_of(GROUP) {
        return Ok(());
    }

    // Each run ends with `FLUSHALL`, so the group has its own server.
    let bench = &Bench::start(bench.options.clone(), bench.placement.clone(), &[])?;
    for (size, messages) in [("100 B", packed::ticks()), ("4 KiB", bulk::orders(4096))] {
        let run = Run {
            bench,
            messages: &messages,
        };
        for (name, bare, library) in PATHS {
            let cases = vec![
                Case::baseline("bare socket", move || run.clean_up(bare(&run))),
                Case::new("streamlane", move || run.library(library, None)),
                Case::new("streamlane, span hooks", move || {
                    run.library(library, Some(IdleHooks))
                }),
            ];
            let title = format!("{GROUP} {size}, {name}");
            compare(&bench.options, &title, &COLUMNS, cases)?;
        }
    }
    Ok(())
}

/// Does almost nothing, so that a row shows the library's own cost of tracing.
struct IdleHooks;

impl SpanHooks for IdleHooks {
    fn start(&self, span: &Span<'_>) -> u64 {
        black_box(span).messages as u64
    }

    fn end(&self, span: u64, end: &SpanEnd<'_>) {
        black_box((span, end));
    }
}

/// The server and the messages of a run.
#[derive(Clone, Copy)]
struct Run<'a> {
    bench: &'a Bench,
    /// Their number is a multiple of [`BATCH`].
    messages: &'a [Tick],
}

impl Run<'_> {
    /// Each run has its own client, so that its background work cannot slow down a baseline.
    fn library(&self, write: Library, hooks: Option<IdleHooks>) -> BenchResult<Vec<f64>> {
        let topic = TopicSettings::default()
            .partitions(1)
            .max_backlog(100_000_000)
            .max_backlog_bytes(1 << 34);
        let settings = self.bench.streams.settings().clone();
        let settings = settings
            .with_topic(PACKED_TOPIC, topic.clone().format(EntryFormat::Packed))
            .with_topic(SOURCE, topic.clone())
            .with_topic(TOPIC, topic);
        let streams = Streams::open(settings)?;
        if let Some(hooks) = hooks {
            streams.trace_spans(hooks)?;
        }

        let results = write(self, &streams);
        streams.stop()?;
        self.clean_up(results)
    }

    fn clean_up(&self, results: BenchResult<Vec<f64>>) -> BenchResult<Vec<f64>> {
        self.bench.server.command(&["FLUSHALL", "SYNC"])?;
        results
    }

    /// Repeats `write` for `step` messages, and returns the [`COLUMNS`].
    fn time(
        &self,
        step: usize,
        write: impl FnMut(Step) -> BenchResult<()>,
    ) -> BenchResult<Vec<f64>> {
        self.time_with_flush(step, write, || Ok(()))
    }

    /// Like [`time`](Self::time), but the warm-up and the measurement each end with `flush`.
    fn time_with_flush(
        &self,
        step: usize,
        mut write: impl FnMut(Step) -> BenchResult<()>,
        mut flush: impl FnMut() -> BenchResult<()>,
    ) -> BenchResult<Vec<f64>> {
        let mut number = 0;
        let mut call = || {
            let first = number as usize * step % self.messages.len();
            let messages = first..first + step;
            write(Step { number, messages })?;
            number += 1;
            Ok(())
        };

        let window = self.bench.options.window.as_nanos() as u64;
        load::time(&mut call, now_ns() + window / 10)?;
        flush()?;

        let before = ClockSample::now(self.bench.server_pid()?);
        let calls = load::time(&mut call, now_ns() + window)?.len();
        flush()?;
        let after = ClockSample::now(self.bench.server_pid()?);

        let count = (calls * step as u64) as f64;
        Ok(vec![
            (after.at - before.at) as f64 / count,
            (after.client - before.client) as f64 / count,
            (after.server - before.server) as f64 / count,
        ])
    }

    /// Fills [`SOURCE`], and returns the [`COLUMNS`] of `consume`, which must handle every message.
    fn time_handler(
        &self,
        pace: Pace,
        consume: impl FnOnce(&Meter) -> BenchResult<()>,
    ) -> BenchResult<Vec<f64>> {
        let (_, body) = &self.messages[0];
        let count = match pace {
            Pace::PerMessage => self.bench.options.entries / 60,
            Pace::PerBatch => self.bench.options.entries_of(body.len()) / 4,
        };
        setup::fill(self.bench, &stream(SOURCE), body, count)?;

        let meter = Meter::new(self.bench, 1, count)?;
        consume(&meter)?;
        let mut results = meter.results(body.len())?;
        results[0] = 1e6 / results[0];
        Ok(results)
    }
}

/// One call of a writer.
struct Step {
    /// The number of earlier calls in this run.
    number: u64,
    /// Indexes into [`Run::messages`].
    messages: Range<usize>,
}

/// How often a handler's outputs cost a round trip. It decides the length of the backlog.
#[derive(Clone, Copy)]
enum Pace {
    PerMessage,
    PerBatch,
}
