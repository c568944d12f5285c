//! The measured code paths.

use std::{sync::mpsc, thread, time::Duration};

use serde::Deserialize;
use streamlane::{
    Batch, Message, MessageType, Publisher, Record, Settings, Streams,
    config::{BufferedPublisherSettings, EntryFormat, TopicSettings, WhenFull},
    consumer::ConsumerBuilder,
    handler::{Schema, typed},
    message::Json,
    testing::PrivateServer,
};

use crate::BenchResult;

pub(crate) const TYPE: &str = "OrderPlaced";
pub(crate) const KEY: &[u8] = b"order-123456";

/// An opaque body.
const PLAIN: &[u8] = &[b'x'; 100];
const JSON: &[u8; 184] = br#"{"id":1234567,"customer":"a customer of renown","symbol":"EURUSD","side":"buy","price":1.08425,"quantity":250000,"venue":"somewhere","comment":"at the best price there is","firm":true}"#;

#[derive(Deserialize)]
struct Order<'a> {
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

impl MessageType for Order<'_> {
    const MESSAGE_TYPE: &'static str = "OrderPlaced";
}

impl Schema for Order<'static> {
    type Of<'a> = Order<'a>;
}

/// Messages per read or publish batch.
const BATCH: u32 = 100;
/// Generous because valgrind is slow.
const TIMEOUT: Duration = Duration::from_mins(5);

pub(crate) struct Path {
    pub(crate) name: &'static str,
    run: fn(&Streams, u64) -> BenchResult<()>,
}

pub(crate) const PATHS: [Path; 7] = [
    Path {
        name: "drain-batches",
        run: batches,
    },
    Path {
        name: "drain-messages",
        run: messages,
    },
    Path {
        name: "drain-json",
        run: json,
    },
    Path {
        name: "publish-shared",
        run: shared,
    },
    Path {
        name: "publish-batches",
        run: publish_batches,
    },
    Path {
        name: "publish-buffered",
        run: buffered,
    },
    Path {
        name: "publish-packed",
        run: packed,
    },
];

/// Returns the body that the stub server uses for a stream.
pub(crate) fn body_of(stream: &[u8]) -> &'static [u8] {
    if stream.windows(4).any(|w| w == b"json") {
        JSON
    } else {
        PLAIN
    }
}

/// Creates streams with a very high last ID, so that the stub's IDs never look ahead of the stream.
pub(crate) fn prepare(server: &PrivateServer) -> BenchResult<()> {
    for topic in ["plain", "json"] {
        let stream = format!("re:s:{{{topic}}}:0");
        server.command(&["HSET", &format!("re:m:{{{topic}}}"), "partitions", "1"])?;
        server.command(&["XADD", &stream, "1-1", "b", "", "t", "first"])?;
        server.command(&[
            "XSETID",
            &stream,
            "9000000000000-0",
            "ENTRIESADDED",
            "1",
            "MAXDELETEDID",
            "0-0",
        ])?;
    }

    Ok(())
}

/// Runs one path once.
pub(crate) fn run(name: &str, messages: &str, url: &str) -> BenchResult<()> {
    let path = PATHS
        .iter()
        .find(|p| p.name == name)
        .ok_or("no such path")?;
    // Only a flush sends a buffered batch, so that its size does not depend on thread scheduling.
    let buffered = BufferedPublisherSettings::default().linger(TIMEOUT);
    let packed = TopicSettings::default()
        .partitions(1)
        .format(EntryFormat::Packed)
        .when_full(WhenFull::DropOldest);
    let streams = Streams::open(
        Settings::default()
            .url(url)
            .with_topic("packed", packed)
            .with_buffered_publisher("plain", buffered),
    )?;
    (path.run)(&streams, messages.parse()?)?;
    Ok(streams.stop()?)
}

/// Consumes `n` messages. `handler` receives the countdown that ends the run.
fn drain(
    streams: &Streams,
    topic: &str,
    n: u64,
    handler: impl FnOnce(ConsumerBuilder, Countdown) -> ConsumerBuilder,
) -> BenchResult<()> {
    let (all, done) = mpsc::sync_channel(1);
    let builder = streams.consumer(topic).name("counted").batch_size(BATCH);
    let consumer = handler(
        builder,
        Countdown {
            left: n,
            bytes: 0,
            all,
        },
    )
    .start()?;
    done.recv_timeout(TIMEOUT)?;
    let _ = consumer.stop();
    Ok(())
}

/// Counts down the messages, then blocks the lane until it is cancelled.
#[derive(Clone)]
struct Countdown {
    left: u64,
    bytes: usize,
    all: mpsc::SyncSender<()>,
}

impl Countdown {
    fn add(&mut self, messages: u64, bytes: usize, cancelled: impl Fn() -> bool) {
        self.left = self.left.saturating_sub(messages);
        self.bytes += bytes;
        if self.left == 0 {
            assert!(self.bytes > 0);
            let _ = self.all.try_send(());
            while !cancelled() {
                thread::sleep(Duration::from_millis(1));
            }
        }
    }
}

fn batches(streams: &Streams, n: u64) -> BenchResult<()> {
    drain(streams, "plain", n, |builder, countdown| {
        builder.batch_handler_factory(move |_| {
            let mut countdown = countdown.clone();
            move |batch: &Batch<'_>| {
                let bytes = batch.messages().map(|m| m.body().len()).sum();
                countdown.add(batch.len() as u64, bytes, || {
                    batch.check_cancelled().is_err()
                });
                batch.done_all();
                Ok(())
            }
        })
    })
}

fn messages(streams: &Streams, n: u64) -> BenchResult<()> {
    drain(streams, "plain", n, |builder, countdown| {
        builder.handler_factory(move |_| {
            let mut countdown = countdown.clone();
            move |m: &Message<'_>| {
                countdown.add(1, m.body().len(), || m.check_cancelled().is_err());
                Ok(())
            }
        })
    })
}

fn json(streams: &Streams, n: u64) -> BenchResult<()> {
    drain(streams, "json", n, |builder, countdown| {
        builder.handler_factory(move |_| {
            let mut countdown = countdown.clone();
            typed::<Order<'_>>(Json::default(), move |o, m| {
                let texts = [o.customer, o.symbol, o.side, o.venue, o.comment];
                let bytes = texts.iter().map(|t| t.len()).sum::<usize>();
                let valid = o.firm && o.id == 1_234_567 && o.quantity == 250_000 && o.price > 1.0;
                countdown.add(1, if valid { bytes } else { 0 }, || {
                    m.check_cancelled().is_err()
                });
                Ok(())
            })
        })
    })
}

fn shared(streams: &Streams, n: u64) -> BenchResult<()> {
    let publisher = streams.publisher("plain")?;
    for _ in 0..n {
        publisher.publish(KEY, TYPE, PLAIN)?;
    }
    Ok(())
}

fn publish_batches(streams: &Streams, n: u64) -> BenchResult<()> {
    let messages = vec![Record::new(TYPE, PLAIN).key(KEY); BATCH as usize];
    send_batches(&streams.publisher("plain")?, &messages, n)
}

/// The bodies differ in their numbers, so that the compressor has typical work.
fn packed(streams: &Streams, n: u64) -> BenchResult<()> {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut vary = |byte: &u8| {
        if byte.is_ascii_digit() {
            rng.u8(b'1'..=b'9')
        } else {
            *byte
        }
    };
    let order = |_| Record::new(TYPE, Vec::from_iter(JSON.iter().map(&mut vary))).key(KEY);
    let messages = Vec::from_iter((0..BATCH).map(order));
    send_batches(&streams.publisher("packed")?, &messages, n)
}

fn send_batches(publisher: &Publisher, messages: &[Record<'_>], n: u64) -> BenchResult<()> {
    let mut ids = Vec::with_capacity(messages.len());
    for _ in 0..n / u64::from(BATCH) {
        ids.clear();
        publisher.send_batch_into(messages, &mut ids)?;
    }
    Ok(())
}

fn buffered(streams: &Streams, n: u64) -> BenchResult<()> {
    let mut publisher = streams.buffered("plain")?;
    let message = Record::new(TYPE, PLAIN).key(KEY);
    for i in 1..=n {
        publisher.enqueue(&message)?;
        if i % u64::from(BATCH) == 0 {
            publisher.flush(TIMEOUT).into_result()?;
        }
    }
    Ok(())
}
