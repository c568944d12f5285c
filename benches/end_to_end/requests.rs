//! Compares the round trip of a request with bare sockets that send the same two `XADD`s and two `XREAD`s.
//!
//! The topic has one partition, and its handler returns the request. Each side encodes and decodes JSON.
#![allow(clippy::disallowed_types, reason = "this process does not fork")]

use std::{
    collections::HashMap,
    io::Write,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::Duration,
};

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use streamlane::{
    Consumer, ErrorKind, MessageType, Record, Streams,
    config::{Delivery, TopicSettings, WhenFull},
    consumer::LaneState,
};

use crate::{
    Bench, BenchResult, KEY, MAX_LEN, TIMEOUT, TYPE,
    baseline::{RawConnection, Request, command, stream},
    holds::wait_until,
    load,
    machine::{minimize_timer_slack, now_ns, sleep_until},
    options::Options,
    report::{Case, compare},
};

const TOPIC: &str = "requests";
const RESULTS: &str = "results";
const SHORT: Duration = Duration::from_millis(50);
const LONG: Duration = Duration::from_secs(5);
/// Requests per second of the paced load.
const RATE: u64 = 1000;
/// The approximate `MAXLEN` of a bare socket's reply stream.
const KEPT_REPLIES: u64 = 100;
const COLUMNS: [&str; 5] = [
    "k requests/s",
    "p50 us",
    "p99 us",
    "client CPU ns/request",
    "server CPU ns/request",
];

#[derive(Serialize, Deserialize)]
struct Order {
    caller: usize,
    note: String,
}

impl MessageType for Order {
    const MESSAGE_TYPE: &'static str = TYPE;
}

#[derive(Clone, Copy)]
struct Load {
    callers: usize,
    bytes: usize,
    is_paced: bool,
}

#[derive(Clone, Copy)]
enum Handler {
    Ordered,
    WorkQueue,
    Transactional,
}

/// Runs a load on an empty server.
type Client = fn(&Bench, Load) -> BenchResult<Vec<f64>>;
type Row = (&'static str, Client);

const SHORT_TIMEOUT: Row = ("request, timeout 50 ms", |bench, load| {
    library(bench, load, Handler::Ordered, SHORT, 0)
});
const LONG_TIMEOUT: Row = ("request, timeout 5 s", |bench, load| {
    library(bench, load, Handler::Ordered, LONG, 0)
});
const BESIDE_IDLE: Row = ("beside 10 idle requesters", |bench, load| {
    library(bench, load, Handler::Ordered, SHORT, 10)
});
const WORK_QUEUE: Row = ("work queue", |bench, load| {
    library(bench, load, Handler::WorkQueue, SHORT, 0)
});
const TRANSACTIONAL: Row = ("transactional", |bench, load| {
    library(bench, load, Handler::Transactional, SHORT, 0)
});
const BY_HAND: Row = ("work queue and live reader, by hand", by_hand);

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let one = Load {
        callers: 1,
        bytes: 100,
        is_paced: false,
    };
    let eight = Load { callers: 8, ..one };
    let large = Load {
        bytes: 16 << 10,
        ..one
    };
    let paced = Load {
        is_paced: true,
        ..one
    };

    let tables: [(_, _, &[Row]); 4] = [
        (
            "1 caller, 100 B",
            one,
            &[
                SHORT_TIMEOUT,
                LONG_TIMEOUT,
                BESIDE_IDLE,
                WORK_QUEUE,
                TRANSACTIONAL,
                BY_HAND,
            ],
        ),
        ("1 caller, 16 KiB", large, &[SHORT_TIMEOUT, LONG_TIMEOUT]),
        (
            "8 callers, 100 B",
            eight,
            &[SHORT_TIMEOUT, WORK_QUEUE, TRANSACTIONAL, BY_HAND],
        ),
        (
            &format!("paced at {RATE}/s, 100 B, from the start of the call"),
            paced,
            &[SHORT_TIMEOUT, BY_HAND],
        ),
    ];
    for (name, load, rows) in tables {
        let mut cases = vec![Case::baseline("bare sockets", move || {
            on_new_server(bench, load, bare)
        })];
        if load.callers > 1 {
            cases.push(Case::baseline("request, 1 caller", move || {
                on_new_server(bench, one, SHORT_TIMEOUT.1)
            }));
        }
        for &(label, client) in rows {
            cases.push(Case::new(label, move || on_new_server(bench, load, client)));
        }

        let columns = if load.is_paced {
            &COLUMNS[1..3]
        } else {
            &COLUMNS
        };
        compare(&bench.options, &format!("requests: {name}"), columns, cases)?;
    }
    crate::overload::measure(bench)
}

fn on_new_server(bench: &Bench, load: Load, client: Client) -> BenchResult<Vec<f64>> {
    // A run of a second includes a renewal of each reply stream.
    let options = Options {
        window: bench.options.event_second,
        ..bench.options.clone()
    };
    client(&Bench::start(options, bench.placement.clone(), &[])?, load)
}

impl Load {
    /// Runs the callers. Each sends an order and returns its reply, or `None` after a timeout.
    fn run<C>(self, bench: &Bench, callers: Vec<C>) -> BenchResult<Vec<f64>>
    where
        C: FnMut(&Order) -> BenchResult<Option<Order>> + Send,
    {
        let timeouts = &AtomicU64::new(0);
        let calls = callers.into_iter().enumerate().map(|(caller, mut call)| {
            let note = "x".repeat(self.bytes - r#"{"caller":0,"note":""}"#.len());
            let order = Order { caller, note };
            move || {
                match call(&order)? {
                    Some(reply) if reply.caller == caller => {}
                    Some(_) => return Err("a reply reached the wrong caller".into()),
                    // The host can pause a virtual machine for longer than a short timeout.
                    None => _ = timeouts.fetch_add(1, Relaxed),
                }
                Ok(())
            }
        });

        let mut calls: Vec<_> = calls.collect();
        let results = if self.is_paced {
            run_paced(bench, calls.remove(0))?
        } else {
            load::run_concurrent(bench, 1, calls)?
        };

        if let count @ 1.. = timeouts.load(Relaxed) {
            eprint!(" ({count} calls timed out, and count with that time)");
        }
        Ok(results)
    }
}

/// Returns p50 and p99 in microseconds.
fn run_paced(
    bench: &Bench,
    mut call: impl FnMut() -> BenchResult<()> + Send,
) -> BenchResult<Vec<f64>> {
    let measured = 2 * RATE * bench.options.window.as_millis() as u64 / 1000;
    let warm_up = measured / 10;
    let caller = move || {
        minimize_timer_slack();
        let mut times = Histogram::<u64>::new(3)?;
        let start = now_ns();
        for number in 0..warm_up + measured {
            sleep_until(start + number * 1_000_000_000 / RATE);
            let called = now_ns();
            call()?;
            if number >= warm_up {
                times.record(now_ns() - called)?;
            }
        }
        BenchResult::Ok(times)
    };

    let times = thread::scope(|s| s.spawn(caller).join()).map_err(|_| "the caller panicked")??;
    Ok([0.5, 0.99]
        .map(|q| times.value_at_quantile(q) as f64 / 1e3)
        .into())
}

fn open(bench: &Bench) -> BenchResult<Streams> {
    let topic = TopicSettings::default().partitions(1);
    let settings = bench.streams.settings().clone();
    let settings = settings
        .with_topic(RESULTS, topic.clone().when_full(WhenFull::DropOldest))
        .with_topic(TOPIC, topic);
    Ok(Streams::open(settings)?)
}

fn wait_until_running(consumer: &Consumer) -> BenchResult<()> {
    wait_until(|| {
        let lanes = consumer.partitions();
        lanes.iter().any(|lane| lane.state == LaneState::Running)
    })
}

/// The callers share one requester. The handler and each idle requester have their own client.
fn library(
    bench: &Bench,
    load: Load,
    handler: Handler,
    timeout: Duration,
    idle_requesters: usize,
) -> BenchResult<Vec<f64>> {
    let engine = open(bench)?;
    let builder = engine.consumer(TOPIC).name("engine");
    let builder = match handler {
        Handler::Ordered => builder.reply_handler(|order: Order, _| Ok(order)),
        Handler::WorkQueue => builder
            .delivery(Delivery::WorkQueue)
            .reply_handler(|order: Order, _| Ok(order)),
        Handler::Transactional => {
            builder.transactional_reply_handler(|message, _| Ok(message.typed::<Order>()?))
        }
    };
    let consumer = builder.start()?;
    wait_until_running(&consumer)?;

    let connect = || {
        let streams = open(bench)?;
        let requester = streams.requester(TOPIC)?;
        let order = Order {
            caller: 0,
            note: String::new(),
        };
        requester.request(&Record::typed(&order)?, TIMEOUT)?;
        BenchResult::Ok((streams, requester))
    };
    let idle = (0..idle_requesters).map(|_| connect());
    let _idle = idle.collect::<BenchResult<Vec<_>>>()?;
    let (_gateway, requester) = connect()?;

    let call = |order: &Order| match requester.request(&Record::typed(order)?.key(KEY), timeout) {
        Ok(reply) => Ok(Some(reply.json()?)),
        Err(e) if e.kind() == ErrorKind::Timeout => Ok(None),
        Err(e) => Err(e.into()),
    };
    load.run(bench, vec![call; load.callers])
}

/// A worker publishes each result to a second topic. A live reader passes it to the thread with that correlation ID.
fn by_hand(bench: &Bench, load: Load) -> BenchResult<Vec<f64>> {
    let engine = open(bench)?;
    let results = engine.publisher(RESULTS)?;
    let worker = engine.consumer(TOPIC).name("engine");
    let worker = worker.delivery(Delivery::WorkQueue).handler(move |job| {
        let order: Order = job.json()?;
        results.send(&Record::typed(&order)?.correlation_id(job.correlation_id()))?;
        Ok(())
    });
    let worker = worker.start()?;

    let gateway = open(bench)?;
    let waiting = Arc::new(Mutex::new(HashMap::<String, mpsc::Sender<Order>>::new()));
    let callers = Arc::clone(&waiting);
    let reader = gateway.reader(RESULTS).handler(move |result| {
        let caller = callers.lock().remove(result.correlation_id().as_str()?);
        if let Some(caller) = caller {
            let _ = caller.send(result.json()?); // The caller may have timed out.
        }
        Ok(())
    });
    let reader = reader.start()?;
    wait_until_running(&worker)?;
    wait_until_running(&reader)?;

    let jobs = gateway.publisher(TOPIC)?;
    let next_id = AtomicU64::new(0);
    let call = |order: &Order| {
        let id = next_id.fetch_add(1, Relaxed).to_string();
        let (sender, receiver) = mpsc::channel();
        waiting.lock().insert(id.clone(), sender);
        jobs.send(&Record::typed(order)?.key(KEY).correlation_id(&id))?;
        let result = receiver.recv_timeout(LONG);
        waiting.lock().remove(&id);
        Ok(result.ok())
    };
    load.run(bench, vec![call; load.callers])
}

/// Each caller has its own socket and reply stream.
fn bare(bench: &Bench, load: Load) -> BenchResult<Vec<f64>> {
    let callers = (0..load.callers).map(|caller| Ok(bare_caller(bench.connect()?, caller)));
    let callers = callers.collect::<BenchResult<Vec<_>>>()?;
    let connection = bench.connect()?;
    let is_done = &AtomicBool::new(false);

    thread::scope(|s| {
        let engine = s.spawn(move || bare_engine(connection, load.callers, is_done));
        let results = load.run(bench, callers);

        // An entry ends the engine's blocking read.
        is_done.store(true, Relaxed);
        bench
            .server
            .command(&["XADD", &stream(TOPIC), "*", "b", ""])?;
        engine.join().map_err(|_| "the engine panicked")??;
        results
    })
}

fn reply_stream(caller: usize) -> String {
    stream(&format!("replies-{caller}"))
}

fn bare_caller(
    mut connection: RawConnection,
    caller: usize,
) -> impl FnMut(&Order) -> BenchResult<Option<Order>> {
    let fields = [b"t", TYPE.as_bytes(), b"k", KEY];
    let mut add = Append::new(&stream(TOPIC), MAX_LEN, &fields);
    let mut read = Request::new(&reply_stream(caller), 100);
    let mut cursor = b"0-0".to_vec();
    let mut out = Vec::new();

    move |order| {
        out.clear();
        add.encode(order, &mut out)?;
        connection.send(&out)?;
        connection.ids(1)?;

        let mut reply = None;
        connection.send(read.after(&cursor))?;
        connection.entries(&mut cursor, |body| {
            reply = Some(serde_json::from_slice(body));
        })?;
        Ok(reply.transpose()?)
    }
}

/// Sends the replies to the requests of one read in one pipeline.
fn bare_engine(
    mut connection: RawConnection,
    callers: usize,
    is_done: &AtomicBool,
) -> BenchResult<()> {
    let append = |caller| Append::new(&reply_stream(caller), KEPT_REPLIES, &[]);
    let mut replies: Vec<_> = (0..callers).map(append).collect();
    let mut read = Request::new(&stream(TOPIC), 100);
    let mut cursor = b"0-0".to_vec();
    let (mut spans, mut out) = (Vec::new(), Vec::new());

    loop {
        connection.send(read.after(&cursor))?;
        let count = connection.index(&mut cursor, &mut spans)?;
        if is_done.load(Relaxed) {
            return Ok(());
        }

        out.clear();
        for &span in &spans {
            let order: Order = serde_json::from_slice(connection.body(span))?;
            replies[order.caller].encode(&order, &mut out)?;
        }
        connection.send(&out)?;
        connection.ids(count)?;
    }
}

/// A pre-encoded `XADD` without its final argument, the body.
struct Append {
    head: Vec<u8>,
    body: Vec<u8>,
}

impl Append {
    fn new(key: &str, max_len: u64, fields: &[&[u8]]) -> Self {
        let max_len = max_len.to_string();
        let start = ["XADD", key, "MAXLEN", "~", &max_len, "*"].map(str::as_bytes);
        let mut head = command(&[&start[..], fields, &[b"b", b""]].concat());
        head.truncate(head.len() - b"$0\r\n\r\n".len());
        Self {
            head,
            body: Vec::new(),
        }
    }

    fn encode(&mut self, order: &Order, out: &mut Vec<u8>) -> BenchResult<()> {
        self.body.clear();
        serde_json::to_writer(&mut self.body, order)?;

        out.extend_from_slice(&self.head);
        write!(out, "${}\r\n", self.body.len())?;
        out.extend_from_slice(&self.body);
        out.extend_from_slice(b"\r\n");
        Ok(())
    }
}
