//! Compares the packed formats with a plain topic. All other settings are the defaults, except for backlog limits
//! that let a topic without a consumer accept a whole round. [`crate::bulk`] measures writing alone.

use std::hint::black_box;

use streamlane::{
    Message, Record, Streams,
    config::{EntryFormat, TopicSettings},
};

use crate::{
    Bench, BenchResult, TYPE,
    baseline::stream,
    drain,
    load::run_single,
    meter::Meter,
    publish::latency,
    report::{Case, compare},
    setup,
};

const BATCH: usize = 500;
const TICK_BYTES: usize = 100;
/// More than fit in one packed entry, so that compression finds no repeated message.
const TICKS: usize = 20 * BATCH;

/// The key and body of a message.
pub(crate) type Tick = (String, Vec<u8>);
type Round = fn(&Bench, &Streams, &str, &[Tick]) -> BenchResult<Vec<f64>>;

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let ticks = ticks();
    let single = ["p50 us", "p99 us"];
    let drained = [&drain::COLUMNS[..], &["server bytes/msg"]].concat();
    let tables: [(_, &[_], Round); 3] = [
        (
            "batches of 500, beside a consumer",
            &drain::COLUMNS,
            batches_with_consumer,
        ),
        ("one blocking publish", &single, blocking),
        ("drain", &drained, drain),
    ];
    for (name, columns, round) in tables {
        let run = |format| {
            let topic = setup::group();
            let of_topic = TopicSettings::default().partitions(1).format(format);
            let of_topic = if name.contains("consumer") {
                of_topic
            } else {
                of_topic.max_backlog(100_000_000).max_backlog_bytes(1 << 34)
            };

            let settings = bench.streams.settings().clone();
            let streams = Streams::open(settings.with_topic(&topic, of_topic))?;
            let results = round(bench, &streams, &topic, &ticks);
            drop(streams);
            bench.server.command(&["DEL", &stream(&topic)])?;
            results
        };

        let cases = vec![
            Case::baseline("plain", || run(EntryFormat::Plain)),
            Case::new("packed", || run(EntryFormat::Packed)),
        ];
        let title = format!("packed: {TICK_BYTES} B JSON ticks, {name}");
        compare(&bench.options, &title, columns, cases)?;
    }

    Ok(())
}

/// Returns quotes of 50 symbols, whose prices follow a random walk.
pub(crate) fn ticks() -> Vec<Tick> {
    let mut rng = fastrand::Rng::with_seed(1);
    let symbol = |_| (0..4).map(|_| rng.uppercase()).collect::<String>();
    let symbols: Vec<_> = (0..50).map(symbol).collect();
    let mut cents: Vec<_> = symbols.iter().map(|_| rng.u32(20_000..80_000)).collect();
    let mut micros = 1_790_000_000_000_000_u64;

    let tick = |_| {
        let i = rng.usize(..symbols.len());
        cents[i] = cents[i] + rng.u32(..=4) - 2;
        micros += rng.u64(..200);
        let [bid, ask] = [0, rng.u32(1..4)].map(|spread| f64::from(cents[i] + spread) / 100.0);
        let [bid_size, ask_size] = [(); 2].map(|()| 100 * rng.u32(1..100));
        let json = format!(
            r#"{{"symbol":"{}","bid":{bid:.2},"ask":{ask:.2},"bid_size":{bid_size},"ask_size":{ask_size},"time":{micros}}}"#,
            symbols[i]
        );

        (
            symbols[i].clone(),
            format!("{json:TICK_BYTES$}").into_bytes(),
        )
    };
    (0..TICKS).map(tick).collect()
}

pub(crate) fn records(ticks: &[Tick]) -> Vec<Record<'_>> {
    let records = ticks
        .iter()
        .map(|(key, body)| Record::new(TYPE, body).key(key));
    records.collect()
}

/// Selects the [`drain::COLUMNS`] from the results of [`run_single`].
fn throughput(results: &[f64]) -> Vec<f64> {
    vec![results[0], results[3], results[4]]
}

fn batches(bench: &Bench, streams: &Streams, topic: &str, ticks: &[Tick]) -> BenchResult<Vec<f64>> {
    let publisher = streams.publisher(topic)?;
    let records = records(ticks);
    let mut batches = records.chunks(BATCH).cycle();
    let mut results = Vec::new();
    let call = || {
        results.clear();
        Ok(publisher.send_batch_into(batches.next().ok_or("no ticks")?, &mut results)?)
    };
    Ok(throughput(&run_single(bench, BATCH, call)?))
}

/// Includes the cost of reading and trimming.
fn batches_with_consumer(
    bench: &Bench,
    streams: &Streams,
    topic: &str,
    ticks: &[Tick],
) -> BenchResult<Vec<f64>> {
    let consumer = streams.consumer(topic).name("reader").handler(|m| {
        black_box(m.body());
        Ok(())
    });
    let _consumer = consumer.start()?;
    batches(bench, streams, topic, ticks)
}

fn blocking(
    bench: &Bench,
    streams: &Streams,
    topic: &str,
    ticks: &[Tick],
) -> BenchResult<Vec<f64>> {
    let publisher = streams.publisher(topic)?;
    let (key, body) = &ticks[0];
    let publish = || Ok(publisher.publish(key, TYPE, body).map(drop)?);
    let times = latency(bench, publish)?;
    Ok([0.5, 0.99]
        .map(|q| times.value_at_quantile(q) as f64 / 1e3)
        .into())
}

fn drain(bench: &Bench, streams: &Streams, topic: &str, ticks: &[Tick]) -> BenchResult<Vec<f64>> {
    let publisher = streams.publisher(topic)?;
    let records = records(ticks);
    let batches = bench.options.entries as usize / BATCH;
    for batch in records.chunks(BATCH).cycle().take(batches) {
        publisher
            .send_batch(batch)
            .into_iter()
            .try_for_each(|result| result.map(drop))?;
    }

    let messages = (batches * BATCH) as u64;
    let usage = ["MEMORY", "USAGE", &stream(topic), "SAMPLES", "0"];
    let bytes = bench
        .server
        .command(&usage)?
        .int()
        .ok_or("no memory usage")?;

    let meter = Meter::new(bench, 1, messages)?;
    let lanes = meter.clone();
    let consumer = streams
        .consumer(topic)
        .name("reader")
        .handler_factory(move |_| {
            let mut lane = lanes.lane(0);
            move |m: &Message<'_>| {
                lane.add(1, drain::sum(m.body()));
                Ok(())
            }
        });
    let consumer = consumer.start()?;
    meter.wait()?;
    let _ = consumer.stop();
    let mut results = meter.results(TICK_BYTES)?;
    results.push(bytes as f64 / messages as f64);
    Ok(results)
}
