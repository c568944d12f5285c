//! Compares the throughput of the buffered publisher's default, which sends at once, with lingering.

use std::time::Duration;

use streamlane::{
    Record, Streams, config::BufferedPublisherSettings, publisher::BufferedPublisher,
};

use crate::{
    Bench, BenchResult, KEY, TIMEOUT, TYPE, drain,
    load::{self, run_single},
    publish::QUEUE,
    report::{Case, compare},
};

pub(crate) const TOPIC: &str = "buffered";
pub(crate) const LINGER: Duration = Duration::from_millis(20);

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let open = |publisher: BufferedPublisherSettings| {
        let settings = bench.streams.settings().clone();
        Streams::open(settings.with_buffered_publisher(TOPIC, publisher.buffer_size(QUEUE)))?
            .buffered(TOPIC)
    };

    if !bench.options.wants_any_of("buffered:") {
        return Ok(());
    }

    let immediate = &open(BufferedPublisherSettings::default())?;
    let lingering = &open(BufferedPublisherSettings::default().linger(LINGER))?;
    let lingering_label = &*format!("enqueue, linger {LINGER:?}");
    for &size in &bench.options.bodies {
        let cases = vec![
            Case::baseline(lingering_label, || saturate(bench, size, lingering)),
            Case::new("enqueue", || saturate(bench, size, immediate)),
        ];
        let title = format!("buffered: saturation, {size} B");
        compare(&bench.options, &title, &load::COLUMNS, cases)?;
    }

    Ok(())
}

/// Enqueues at full speed. A full queue blocks the caller, so this measures the sender thread.
pub(crate) fn saturate(
    bench: &Bench,
    size: usize,
    publisher: &BufferedPublisher,
) -> BenchResult<Vec<f64>> {
    let body = drain::body(size);
    let message = Record::new(TYPE, &body).key(KEY);
    let results = run_single(bench, 1, || Ok(publisher.enqueue(&message)?))?;
    publisher.clone().flush(TIMEOUT).into_result()?;
    Ok(results)
}
