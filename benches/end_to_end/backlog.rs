//! Compares publishing to a topic that limits its backlog with one that drops its oldest messages.

use streamlane::{
    Batch, HandlerResult, Record, Settings, Streams,
    config::{TopicSettings, WhenFull},
};

use crate::{
    Bench, BenchResult, KEY, TYPE, drain,
    load::run_single,
    publish::latency,
    report::{Case, compare},
};

const TITLE: &str = "full topics: 100 B, beside a consumer";
const BATCH: usize = 500;

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let cases = vec![
        Case::baseline("DropOldest", || round(bench, WhenFull::DropOldest)),
        Case::new("Reject", || round(bench, WhenFull::Reject)),
    ];
    let columns = ["publish p50 us", "p99 us", "p99.9 us", "batches k msg/s"];
    compare(&bench.options, TITLE, &columns, cases)
}

fn round(bench: &Bench, when_full: WhenFull) -> BenchResult<Vec<f64>> {
    let topic = format!("{when_full:?}");
    let of_topic = TopicSettings::default().partitions(1).when_full(when_full);
    let settings: Settings = bench.streams.settings().clone();
    let streams = Streams::open(settings.with_topic(&topic, of_topic))?;
    let _consumer = streams
        .consumer(&topic)
        .name("reader")
        .batch_handler(|batch: &Batch<'_>| -> HandlerResult {
            batch.done_all();
            Ok(())
        })
        .start()?;
    let publisher = streams.publisher(&topic)?;
    let body = drain::body(100);

    let times = latency(bench, || {
        Ok(publisher.publish(KEY, TYPE, &body).map(drop)?)
    })?;
    let messages = vec![Record::new(TYPE, &body).key(KEY); BATCH];
    let mut ids = Vec::with_capacity(BATCH);
    let batches = run_single(bench, BATCH, || {
        ids.clear();
        Ok(publisher.send_batch_into(&messages, &mut ids)?)
    })?;
    let at = |q| times.value_at_quantile(q) as f64 / 1e3;
    Ok(vec![at(0.5), at(0.99), at(0.999), batches[0]])
}
