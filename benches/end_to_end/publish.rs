//! Measures every publishing API from a single thread.

use std::time::{Duration, SystemTime};

use hdrhistogram::Histogram;
use streamlane::{
    __private::forward_at,
    MessageType, Record, StreamId,
    state::{Command, Condition},
};

use crate::{
    Bench, BenchResult, KEY, TYPE,
    baseline::{command, fields, stream, xadd},
    drain,
    load::{self, run_single},
    machine::now_ns,
    report::{Case, compare},
};

pub(crate) const TOPIC: &str = "paths";

/// A small buffer capacity, so that messages left over after a round do not distort the result.
pub(crate) const QUEUE: u32 = 2000;
const BURST: usize = 100;

/// A short dedupe TTL that keeps markers from filling the server.
const MARKER_TTL: Duration = Duration::from_secs(1);

#[derive(serde::Serialize)]
struct Placed(String);

impl MessageType for Placed {
    const MESSAGE_TYPE: &'static str = "OrderPlaced";
}

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let counts = || bench.options.counts.iter().map(|n| *n as usize);
    for &size in &bench.options.bodies {
        let title = format!("one publisher: {size} B");
        let body = &*drain::body(size);
        let publisher = &bench.streams.publisher(TOPIC)?;
        let outbox = &bench.streams.outbox(TOPIC)?;

        let mut cases = vec![bare(bench, "bare socket".into(), body, 1)?];
        for n in counts() {
            cases.push(bare(bench, format!("bare pipeline of {n}"), body, n)?);
        }

        let dedicated = publisher.dedicated();
        cases.push(single(bench, "dedicated", move || {
            dedicated.publish(KEY, TYPE, body)
        }));
        cases.push(single(bench, "shared", || {
            publisher.publish(KEY, TYPE, body)
        }));

        // With its quotes, this JSON string is as long as the other bodies.
        let text = Placed("x".repeat(size - 2));
        cases.push(single(bench, "shared, JSON", move || {
            Ok(publisher.send(&Record::typed(&text)?.key(KEY))?.id)
        }));

        let once = publisher.dedicated();
        let mut ids = 0_u64..;
        cases.push(single(bench, "dedicated, dedupe id", move || {
            let id = ids.next().map_or_default(u64::to_be_bytes);
            let m = Record::new(TYPE, body).key(KEY);
            once.send(&m.dedupe([id, body.len().to_be_bytes()].concat(), MARKER_TTL))
                .map(StreamId::from)
        }));

        let forwarder = bench.streams.forwarder(TOPIC)?;
        let mut positions = 1_u64..;
        let forwarder = forwarder.marker_ttl(MARKER_TTL)?;
        let source = format!("{size} B at {:?}", SystemTime::now());
        cases.push(many(bench, "forwarder".into(), 1, move || {
            let position = StreamId::new(positions.next().unwrap_or_default(), 0);
            let source = (&*source, position);
            let message = [Record::new(TYPE, body).key(KEY)];
            forward_at(&forwarder, source, &message).map(drop)
        }));

        let state = outbox.state_key("count")?;
        let none = outbox.state_key("none")?;
        let counted = move || {
            let message = Record::new(TYPE, body).key(KEY);
            let count = Command::new("INCR").key(&state);
            outbox.transaction().command(count).send(&message)
        };
        let conditional = {
            let counted = counted.clone();
            move || counted().when(Condition::key_not_exists(&none))
        };
        cases.push(many(bench, "outbox".into(), 1, move || {
            counted().commit().map(drop)
        }));
        cases.push(many(bench, "outbox, one condition".into(), 1, move || {
            conditional().commit().map(drop)
        }));

        let store = bench.streams.event_store(TOPIC)?;
        let event = [Record::new(TYPE, body).key(KEY)];
        cases.push(many(bench, "event store".into(), 1, move || {
            store.append_always("events", &event).map(drop)
        }));

        // Enqueueing blocks when the buffer is full, so this measures the sender thread.
        let buffered = bench.streams.buffered(TOPIC)?;
        cases.push(many(bench, "buffered".into(), BURST, move || {
            let message = Record::new(TYPE, body).key(KEY);
            (0..BURST).try_for_each(|_| buffered.enqueue(&message))
        }));

        for n in counts() {
            let messages = vec![Record::new(TYPE, body).key(KEY); n];
            let dedicated = publisher.dedicated();
            let mut ids = Vec::with_capacity(n);
            cases.push(many(
                bench,
                format!("dedicated, batches of {n}"),
                n,
                move || {
                    ids.clear();
                    dedicated.send_batch_into(&messages, &mut ids)
                },
            ));
            cases.push(Case::new(format!("shared, batches of {n}"), move || {
                shared_batches(bench, body, n)
            }));
        }
        compare(&bench.options, &title, &load::COLUMNS, cases)?;
    }

    Ok(())
}

/// Runs bare pipelines of `n` messages without `MAXLEN`.
pub(crate) fn untrimmed_pipeline(bench: &Bench, body: &[u8], n: usize) -> BenchResult<Vec<f64>> {
    let mut connection = bench.connect()?;
    let key = stream("plain");
    let head: [&[u8]; 3] = [b"XADD", key.as_bytes(), b"*"];
    let bytes = command(&[&head[..], &fields(body)].concat()).repeat(n);
    let results = run_single(bench, n, || {
        connection.send(&bytes)?;
        Ok(connection.ids(n)?)
    });
    bench.server.command(&["DEL", &key])?;
    results
}

pub(crate) fn shared_batches(bench: &Bench, body: &[u8], n: usize) -> BenchResult<Vec<f64>> {
    let publisher = bench.streams.publisher(TOPIC)?;
    let messages = vec![Record::new(TYPE, body).key(KEY); n];
    run_single(bench, n, || {
        let ids = publisher.send_batch(&messages);
        Ok(ids.into_iter().try_for_each(|id| id.map(drop))?)
    })
}

/// Times enough consecutive calls for the 99.9th percentile, after a warm-up.
pub(crate) fn latency(
    bench: &Bench,
    mut call: impl FnMut() -> BenchResult<()>,
) -> BenchResult<Histogram<u64>> {
    let window = bench.options.window.as_nanos() as u64;
    load::time(&mut call, now_ns() + window / 10)?;
    load::time(&mut call, now_ns() + 3 * window)
}

/// A baseline that pipelines `n` messages per write.
fn bare<'a>(bench: &'a Bench, label: String, body: &[u8], n: usize) -> BenchResult<Case<'a>> {
    let mut connection = bench.connect()?;
    let bytes = xadd(TOPIC, body).repeat(n);
    Ok(Case::baseline(label, move || {
        run_single(bench, n, || {
            connection.send(&bytes)?;
            Ok(connection.ids(n)?)
        })
    }))
}

/// A case that publishes one message per call.
fn single<'a>(
    bench: &'a Bench,
    label: &str,
    mut publish: impl FnMut() -> streamlane::Result<StreamId> + Send + 'a,
) -> Case<'a> {
    many(bench, label.into(), 1, move || publish().map(drop))
}

/// A case that publishes `n` messages per call.
fn many<'a>(
    bench: &'a Bench,
    label: String,
    n: usize,
    mut publish: impl FnMut() -> streamlane::Result<()> + Send + 'a,
) -> Case<'a> {
    Case::new(label, move || run_single(bench, n, || Ok(publish()?)))
}
