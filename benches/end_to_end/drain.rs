//! Measures how fast one lane consumes a prefilled stream.

use std::{cell::Cell, hint::black_box, time::Duration};

use serde::Deserialize;
use streamlane::{
    Batch, Message, MessageType,
    config::Delivery,
    consumer::ConsumerBuilder,
    handler::{Schema, typed, typed_batch},
    message::Json,
};

use crate::{
    Bench, BenchResult,
    baseline::{GroupRequest, Request, stream},
    meter::Meter,
    report::{self, Case, Samples, compare},
    setup,
};

/// Returns a JSON body of exactly this size.
pub(crate) fn body(bytes: usize) -> Vec<u8> {
    let frame = br#"{"id":1234567,"customer":""}"#.len();
    let name = "x".repeat(bytes - frame);
    format!(r#"{{"id":1234567,"customer":"{name}"}}"#).into_bytes()
}

/// A JSON document with string, integer, float and boolean fields.
const DOCUMENT: &[u8; 184] = br#"{"id":1234567,"customer":"a customer of renown","symbol":"EURUSD","side":"buy","price":1.08425,"quantity":250000,"venue":"somewhere","comment":"at the best price there is","firm":true}"#;

#[derive(Deserialize)]
struct Trade<'a> {
    id: u64,
    customer: &'a str,
    symbol: &'a str,
    side: &'a str,
    price: f64,
    quantity: u64,
    venue: &'a str,
    comment: &'a str,
    firm: bool,
}

impl MessageType for Trade<'_> {
    const MESSAGE_TYPE: &'static str = "OrderPlaced";
}

impl Schema for Trade<'static> {
    type Of<'a> = Trade<'a>;
}

impl Trade<'_> {
    /// Returns the document size if it was parsed correctly, and 0 otherwise.
    fn size(&self) -> usize {
        let texts = [
            self.customer,
            self.symbol,
            self.side,
            self.venue,
            self.comment,
        ];
        let valid = self.firm
            && self.id == 1_234_567
            && self.quantity == 250_000
            && self.price > 1.0
            && texts.iter().all(|t| !t.is_empty());
        if valid { DOCUMENT.len() } else { 0 }
    }
}

/// The library's default target size of a read.
const BATCH_BYTES: usize = 256 * 1024;
/// Approximate protocol overhead per entry, in bytes.
const FRAMING: usize = 100;
/// Simulated work per message, long enough for read-ahead to help.
const WORK: Duration = Duration::from_nanos(500);

pub(crate) fn topic(body: usize) -> String {
    format!("drain-{body}")
}

pub(crate) const DOCUMENTS: &str = "documents";
pub(crate) const QUEUE: &str = "queue";

pub(crate) const COLUMNS: [&str; 3] = ["k msg/s", "client CPU ns/msg", "server CPU ns/msg"];

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    for &body in &bench.options.bodies {
        let filled = Cell::new(false);
        for &count in &bench.options.counts {
            let title = format!("drain: {body} B, batches of {count}");
            let text = self::body(body);
            let lane = DrainBench {
                bench,
                topic: &topic(body),
                body: &text,
                count,
                filled: &filled,
            };
            let cases = vec![
                Case::baseline("bare socket", || lane.baseline()),
                Case::baseline("bare socket, indexing and reading ahead", || {
                    lane.baseline_read_ahead(|b| sum(b))
                }),
                Case::new("batch handler", || lane.batches()),
                Case::new("message handler", || lane.messages(true, sum)),
            ];
            compare(&bench.options, &title, &COLUMNS, cases)?;

            let title = format!("group: {body} B, batches of {count}, read and acknowledged");
            let cases = vec![
                Case::baseline("bare socket", || lane.baseline_group()),
                Case::baseline("an ordered consumer", || lane.batches()),
                Case::new("batch handler", || lane.group_batches()),
                Case::new("message handler", || lane.group_messages()),
            ];
            compare(&bench.options, &title, &COLUMNS, cases)?;

            let title = format!("polling: {body} B, batches of {count}");
            let cases = vec![
                Case::baseline("batch handler", || lane.batches()),
                Case::new("poll", || lane.polled()),
            ];
            compare(&bench.options, &title, &COLUMNS, cases)?;

            if body == bench.options.bodies[0] {
                lane.work()?;
            }
        }
        bench.server.command(&["DEL", &stream(&topic(body))])?;
    }

    documents(bench)
}

/// Returns the results of a bare consumer group (twice), a batch handler and a message handler.
pub(crate) fn work_queue(bench: &Bench, body: &[u8], count: u32) -> BenchResult<Vec<Samples>> {
    let lane = DrainBench {
        bench,
        topic: QUEUE,
        body,
        count,
        filled: &Cell::new(false),
    };
    let mut cases = [
        Case::baseline("bare socket", || lane.baseline_group()),
        Case::new("bare socket again", || lane.baseline_group()),
        Case::new("batch handler", || lane.group_batches()),
        Case::new("message handler", || lane.group_messages()),
    ];
    let samples = report::measure(bench.options.rounds, &mut cases);
    bench.server.command(&["DEL", &stream(QUEUE)])?;
    samples
}

/// Measures handlers that deserialize JSON.
fn documents(bench: &Bench) -> BenchResult<()> {
    let filled = Cell::new(false);
    for &count in &bench.options.counts {
        let lane = DrainBench {
            bench,
            topic: DOCUMENTS,
            body: DOCUMENT,
            count,
            filled: &filled,
        };

        let title = format!("JSON: {} B, batches of {count}", DOCUMENT.len());
        let cases = vec![
            Case::baseline("bare socket and simd-json", || {
                let mut buffers = simd_json::Buffers::new(DOCUMENT.len());
                let mut failed = false;
                let results = lane.baseline_read_ahead(|body| {
                    let trade = simd_json::serde::from_slice_with_buffers(body, &mut buffers);
                    failed |= trade.is_err();
                    trade.map_or(0, |t: Trade<'_>| t.size())
                });
                if failed {
                    Err("failed to parse a document".into())
                } else {
                    results
                }
            }),
            Case::new("JSON handler", || lane.json()),
            Case::new("JSON batch handler", || lane.json_batches()),
        ];
        compare(&bench.options, &title, &COLUMNS, cases)?;
    }

    bench.server.command(&["DEL", &stream(DOCUMENTS)])?;
    Ok(())
}

/// The benchmark handler: reads every byte and returns the length.
pub(crate) fn sum(body: &[u8]) -> usize {
    let (words, rest) = body.as_chunks::<8>();
    let words = words.iter().map(|w| u64::from_le_bytes(*w));
    let rest = rest
        .iter()
        .map(|b| u64::from(*b))
        .fold(0, u64::wrapping_add);
    black_box(words.fold(rest, u64::wrapping_add));
    body.len()
}

/// Like [`sum`], after spinning for [`WORK`].
fn sum_slowly(body: &[u8]) -> usize {
    let until = crate::machine::now_ns() + WORK.as_nanos() as u64;
    while crate::machine::now_ns() < until {}
    sum(body)
}

struct DrainBench<'a> {
    bench: &'a Bench,
    topic: &'a str,
    body: &'a [u8],
    count: u32,
    filled: &'a Cell<bool>,
}

impl DrainBench<'_> {
    /// Compares a slow handler with and without read-ahead.
    fn work(&self) -> BenchResult<()> {
        let title = format!(
            "read-ahead: {} ns of work a message, batches of {}",
            WORK.as_nanos(),
            self.count
        );
        let cases = vec![
            Case::baseline("without", || self.messages(false, sum_slowly)),
            Case::new("with", || self.messages(true, sum_slowly)),
        ];
        compare(&self.bench.options, &title, &COLUMNS, cases)
    }

    fn request(&self) -> Request {
        let fits = (BATCH_BYTES / (self.body.len() + FRAMING)) as u32;
        Request::new(&stream(self.topic), self.count.min(fits))
    }

    /// Baseline that handles each body while scanning, then sends the next read.
    fn baseline(&self) -> BenchResult<Vec<f64>> {
        let meter = self.meter()?;
        let mut lane_meter = meter.lane(0);
        let mut request = self.request();
        let mut connection = self.bench.connect()?;
        let mut cursor = b"0-0".to_vec();
        while lane_meter.is_running() {
            connection.send(request.after(&cursor))?;
            let mut bytes = 0;
            let n = connection.entries(&mut cursor, |body| bytes += sum(body))?;
            if n == 0 {
                return Err("the stream ended early".into());
            }
            lane_meter.add(n, bytes);
        }

        self.results(&meter)
    }

    /// Baseline that indexes the reply and sends the next read before handling the bodies.
    fn baseline_read_ahead(
        &self,
        mut handler: impl FnMut(&mut [u8]) -> usize,
    ) -> BenchResult<Vec<f64>> {
        let meter = self.meter()?;
        let mut lane_meter = meter.lane(0);
        let mut request = self.request();
        let mut connection = self.bench.connect()?;
        let mut cursor = b"0-0".to_vec();
        let mut spans = Vec::with_capacity(self.count as usize);
        connection.send(request.after(&cursor))?;

        while lane_meter.is_running() {
            let n = connection.index(&mut cursor, &mut spans)?;
            if n == 0 {
                return Err("the stream ended early".into());
            }
            connection.send(request.after(&cursor))?;
            let bytes = spans
                .iter()
                .map(|span| handler(connection.body(*span)))
                .sum();
            lane_meter.add(n, bytes);
        }

        self.results(&meter)
    }

    /// Consumer group baseline that pipelines `XACK` for the previous batch with each read.
    fn baseline_group(&self) -> BenchResult<Vec<f64>> {
        let key = stream(self.topic);
        let group = setup::group();
        let meter = self.meter()?;
        let create = ["XGROUP", "CREATE", &key, &group, "0"];
        self.bench.server.command(&create)?;

        let fits = (BATCH_BYTES / (self.body.len() + FRAMING)) as u32;
        let mut request = GroupRequest::new(&key, &group, self.count.min(fits));
        let mut lane_meter = meter.lane(0);
        let mut connection = self.bench.connect()?;

        let mut ids = Vec::new();
        let mut delivered = 0;
        while lane_meter.is_running() {
            connection.send(request.after(delivered, &ids))?;
            let mut bytes = 0;
            delivered =
                connection.group_entries(delivered > 0, &mut ids, |body| bytes += sum(body))?;
            if delivered == 0 {
                return Err("the stream ended early".into());
            }
            lane_meter.add(delivered, bytes);
        }

        self.results(&meter)
    }

    fn group_batches(&self) -> BenchResult<Vec<f64>> {
        self.run(|builder, meter| {
            builder
                .delivery(Delivery::WorkQueue)
                .batch_handler_factory(move |_| {
                    let mut lane_meter = meter.lane(0);
                    move |batch: &Batch<'_>| {
                        let bytes = batch.messages().map(|m| sum(m.body())).sum();
                        lane_meter.add(batch.len(), bytes);
                        batch.done_all();
                        Ok(())
                    }
                })
        })
    }

    fn group_messages(&self) -> BenchResult<Vec<f64>> {
        self.run(|builder, meter| {
            builder
                .delivery(Delivery::WorkQueue)
                .handler_factory(move |_| {
                    let mut lane_meter = meter.lane(0);
                    move |m: &Message<'_>| {
                        lane_meter.add(1, sum(m.body()));
                        Ok(())
                    }
                })
        })
    }

    fn polled(&self) -> BenchResult<Vec<f64>> {
        let meter = self.meter()?;
        let builder = setup::reader(self.bench, self.topic).batch_size(self.count);
        let mut consumer = builder.start_polling()?;
        let mut lane_meter = meter.lane(0);
        while lane_meter.is_running() {
            let batch = consumer
                .poll(Duration::from_secs(10))?
                .ok_or("the stream ended early")?;
            lane_meter.add(batch.len(), batch.messages().map(|m| sum(m.body())).sum());
            batch.commit();
        }

        let _ = consumer.stop();
        self.results(&meter)
    }

    fn batches(&self) -> BenchResult<Vec<f64>> {
        self.run(|builder, meter| {
            builder.batch_handler_factory(move |_| {
                let mut lane_meter = meter.lane(0);
                move |batch: &Batch<'_>| {
                    let bytes = batch.messages().map(|m| sum(m.body())).sum();
                    lane_meter.add(batch.len(), bytes);
                    batch.done_all();
                    Ok(())
                }
            })
        })
    }

    fn messages(&self, read_ahead: bool, handler: fn(&[u8]) -> usize) -> BenchResult<Vec<f64>> {
        self.run(|builder, meter| {
            builder.read_ahead(read_ahead).handler_factory(move |_| {
                let mut lane_meter = meter.lane(0);
                move |m: &Message<'_>| {
                    lane_meter.add(1, handler(m.body()));
                    Ok(())
                }
            })
        })
    }

    fn json(&self) -> BenchResult<Vec<f64>> {
        self.run(|builder, meter| {
            builder.handler_factory(move |_| {
                let mut lane_meter = meter.lane(0);
                typed::<Trade<'_>>(Json::default(), move |trade, _| {
                    lane_meter.add(1, trade.size());
                    Ok(())
                })
            })
        })
    }

    fn json_batches(&self) -> BenchResult<Vec<f64>> {
        self.run(|builder, meter| {
            builder.batch_handler_factory(move |_| {
                let mut lane_meter = meter.lane(0);
                typed_batch::<Trade<'_>>(Json::default(), move |trades, batch| {
                    lane_meter.add(trades.len(), trades.iter().map(Trade::size).sum());
                    batch.done_all();
                    Ok(())
                })
            })
        })
    }

    /// Drains the stream with a new consumer.
    fn run(
        &self,
        handle: impl FnOnce(ConsumerBuilder, Meter) -> ConsumerBuilder,
    ) -> BenchResult<Vec<f64>> {
        let meter = self.meter()?;
        let builder = setup::reader(self.bench, self.topic).batch_size(self.count);
        let consumer = handle(builder, meter.clone()).start()?;
        meter.wait()?;
        let _ = consumer.stop();
        self.results(&meter)
    }

    fn meter(&self) -> BenchResult<Meter> {
        let n = self.bench.options.entries_of(self.body.len());
        if !self.filled.replace(true) {
            setup::fill(self.bench, &stream(self.topic), self.body, n)?;
        }
        setup::destroy_groups(self.bench, &stream(self.topic))?;
        Meter::new(self.bench, 1, n)
    }

    fn results(&self, meter: &Meter) -> BenchResult<Vec<f64>> {
        meter.results(self.body.len())
    }
}
