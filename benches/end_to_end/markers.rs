//! Measures the server's memory for each marker that prevents a duplicate.

use std::time::Duration;

use streamlane::{
    Record, Settings, Streams,
    config::{StartFrom, TopicSettings},
};

use crate::{
    Bench, BenchResult, KEY, TIMEOUT, TYPE,
    baseline::partition,
    report::{Case, compare},
    scale::info,
};

const SOURCE: &str = "outgoing";
const TARGET: &str = "credits";

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let count = bench.options.entries / 6;
    let cases = vec![
        Case::new("a dedupe ID as long as a UUID", move || {
            bytes_per_marker(bench, count, deduplicate)
        }),
        Case::new("a forwarded message", move || {
            bytes_per_marker(bench, count, forward)
        }),
    ];
    let title = format!("markers: the server's memory for each of {count}");
    compare(&bench.options, &title, &["bytes"], cases)
}

/// Returns how much memory `write` leaves behind for each message, on a new server whose messages are then deleted.
fn bytes_per_marker(
    bench: &Bench,
    count: u64,
    write: fn(&Streams, u64) -> BenchResult<()>,
) -> BenchResult<Vec<f64>> {
    let server = bench.start_server()?;
    let [before] = info(&server, ["used_memory"])?;

    let topic = TopicSettings::default().partitions(1);
    let settings = Settings::default()
        .url(server.url())
        .with_topic(SOURCE, topic.clone())
        .with_topic(TARGET, topic);
    let streams = Streams::open(settings)?;
    write(&streams, count)?;
    streams.stop()?;

    server.command(&["DEL", &partition(SOURCE, 0), &partition(TARGET, 0)])?;
    let [after] = info(&server, ["used_memory"])?;
    Ok(vec![(after - before) / count as f64])
}

fn deduplicate(streams: &Streams, count: u64) -> BenchResult<()> {
    let publisher = streams.publisher(TARGET)?;
    for n in 0..count {
        let id = format!("{n:036}");
        let record = Record::new(TYPE, "").key(KEY);
        publisher.send(&record.dedupe(&id, Duration::from_hours(1)))?;
    }
    Ok(())
}

fn forward(streams: &Streams, count: u64) -> BenchResult<()> {
    let publisher = streams.publisher(SOURCE)?;
    for _ in 0..count {
        publisher.publish(KEY, TYPE, "")?;
    }

    let consumer = streams
        .consumer(SOURCE)
        .name("forwarder")
        .start_from(StartFrom::Beginning)
        .forwarding_handler(streams.forwarder(TARGET)?, |message, out| {
            out.push(Record::new(TYPE, message.body()).key(message.key()));
            Ok(())
        })
        .start()?;
    consumer.drain(TIMEOUT)?;
    Ok(())
}
