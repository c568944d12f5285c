//! The load of the latency benchmarks: typed messages with keys at a fixed rate, to a topic with default settings that
//! is consumed and trimmed.
//!
//! Each time starts when its message is due, so a slow call also counts against the messages that it delays.

use std::{
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use streamlane::{
    MessageType, Record, Streams,
    config::{BufferedPublisherSettings, ConsumerSettings, Delivery, StartFrom, TopicSettings},
    consumer::LaneState,
    testing::{PrivateServer, eventually},
};

use crate::{
    Bench, BenchResult, MAX_LEN, TIMEOUT, TYPE,
    baseline::{GroupRequest, RawConnection, Request, barrier_and_wait, command, partition},
    drain,
    machine::{ClockSample, minimize_timer_slack, now_ns, sleep_until, with_busy_thread},
    setup,
};

/// The usual [`Load::rate`].
pub(crate) const RATE: u64 = 5000;
pub(crate) const PARTITIONS: u32 = 16;
/// The approximate size of an [`OrderPlaced`] as JSON.
pub(crate) const BODY_BYTES: usize = 100;

const TOPIC: &str = "paced";
/// IDs from 2023. The library would keep the messages of the last two minutes instead of trimming them.
const OLD_IDS: &str = "1700000000000-*";
const KEYS: usize = 1024;
/// The default of a consumer.
const BATCH_SIZE: u32 = 100;
/// Long enough for all threads to start before the first message is due.
const HEAD_START_NS: u64 = 20_000_000;

#[derive(Serialize, Deserialize)]
struct OrderPlaced {
    number: usize,
    item: String,
    cents: u64,
}

impl MessageType for OrderPlaced {
    const MESSAGE_TYPE: &'static str = "OrderPlaced";
}

/// Starts work on the server, and returns when it has ended.
pub(crate) type Event = fn(&PrivateServer) -> BenchResult<()>;

/// When a publish succeeds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    /// The primary has the message.
    Primary,
    /// The same, with `wait_for_replicas = 0` on a server that has a replica.
    OptedOut,
    /// One replica has it too.
    Replica,
    /// Both have it on disk.
    Disks,
}

impl Durability {
    /// By default, a publish waits for the server's replica if it has one.
    pub(crate) fn apply(self, topic: TopicSettings) -> TopicSettings {
        match self {
            Self::Primary | Self::Replica => topic,
            Self::OptedOut => topic.wait_for_replicas(0),
            Self::Disks => topic.wait_for_replicas(1).wait_for_fsync(true),
        }
    }

    fn needs_replica(self) -> bool {
        matches!(self, Self::Replica | Self::Disks)
    }
}

/// The conditions of a run, which are the same for each client.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) threads: usize,
    pub(crate) partitions: u32,
    /// Whether another thread of the client computes all the time.
    pub(crate) is_busy: bool,
    /// Excludes the warm-up.
    pub(crate) duration: Duration,
    /// Messages per second, of all threads together.
    pub(crate) rate: u64,
    /// Starts after the warm-up, and must end before the last message is due.
    pub(crate) event: Option<Event>,
    pub(crate) durability: Durability,
}

impl Load {
    pub(crate) fn label(self) -> String {
        let plural = if self.threads == 1 { "" } else { "s" };
        let core = if self.is_busy { "busy" } else { "idle" };
        format!("{} thread{plural}, {core} core", self.threads)
    }

    /// Returns the share of the time in which a publishing thread had no message to send.
    pub(crate) fn idle_share(self, latencies: &Latencies) -> f64 {
        let interval_ns = 1e9 * self.threads as f64 / self.rate as f64;
        (1.0 - latencies.busy_ns / interval_ns).max(0.0)
    }

    fn measured(self) -> usize {
        (self.duration.as_millis() as u64 * self.rate / 1000) as usize
    }

    /// The first round of housekeeping starts after 5 s. With this warm-up, a run of 5 s includes all of it.
    fn warm_up(self) -> usize {
        self.measured() / 5
    }

    fn messages(self) -> usize {
        self.warm_up() + self.measured()
    }

    fn due(self, start: u64, number: usize) -> u64 {
        start + number as u64 * 1_000_000_000 / self.rate
    }
}

/// The settings of the library in a run.
#[derive(Clone)]
pub(crate) struct Client {
    /// Set to enqueue instead of blocking.
    pub(crate) buffer: Option<BufferedPublisherSettings>,
    pub(crate) consumer: ConsumerSettings,
}

impl Default for Client {
    fn default() -> Self {
        Self {
            buffer: None,
            consumer: ConsumerSettings::new(TOPIC)
                .name(TOPIC)
                .start_from(StartFrom::Now),
        }
    }
}

/// The result of a run. The histograms are in nanoseconds.
pub(crate) struct Latencies {
    /// Until the publishing call returns.
    pub(crate) publish: Histogram<u64>,
    /// The longest publishing call, from its own start. Unlike `publish`, it excludes the time to catch up after a pause.
    pub(crate) longest_call_ns: u64,
    /// The mean time for which a message occupies its thread: the wake-up, if the thread was idle, and the call.
    pub(crate) busy_ns: f64,
    /// Until the handler has the decoded message.
    pub(crate) handler: Histogram<u64>,
    /// The CPU time of this process per message, including any busy thread.
    pub(crate) cpu_us: f64,
}

/// A timestamp for each message, or 0 until it is set. Setting one takes no lock.
#[derive(Clone)]
struct Timestamps(Arc<[AtomicU64]>);

impl Timestamps {
    fn new(load: Load) -> Self {
        Self((0..load.messages()).map(|_| AtomicU64::new(0)).collect())
    }

    fn set(&self, number: usize) {
        self.0[number].store(now_ns(), Relaxed);
    }

    fn get(&self, number: usize) -> u64 {
        self.0[number].load(Relaxed)
    }

    fn is_complete(&self) -> bool {
        self.0.iter().rev().all(|at| at.load(Relaxed) != 0)
    }

    fn since_due(&self, load: Load, start: u64) -> BenchResult<Histogram<u64>> {
        let mut times = Histogram::new(3)?;
        for (number, at) in self.0.iter().enumerate().skip(load.warm_up()) {
            times.record(at.load(Relaxed).saturating_sub(load.due(start, number)))?;
        }
        Ok(times)
    }

    /// Returns [`Latencies::busy_ns`], if these are the times at which the calls returned.
    fn mean_busy_ns(&self, load: Load, start: u64) -> f64 {
        let busy_ns = |number: usize| {
            let previous = number.checked_sub(load.threads).map_or(0, |n| self.get(n));
            let busy_since = previous.max(load.due(start, number));
            self.get(number).saturating_sub(busy_since)
        };

        let total_ns: u64 = (load.warm_up()..load.messages()).map(busy_ns).sum();
        total_ns as f64 / load.measured() as f64
    }
}

/// Runs the load through the library. The threads share one publisher.
pub(crate) fn library(bench: &Bench, load: Load, client: &Client) -> BenchResult<Latencies> {
    // Each run has its own client, so that its background work cannot slow down a baseline.
    let mut settings = bench
        .streams
        .settings()
        .clone()
        .with_topic(TOPIC, load.durability.apply(TopicSettings::default()))
        .with_consumer(client.consumer.clone());
    if let Some(buffer) = &client.buffer {
        settings = settings.with_buffered_publisher(TOPIC, buffer.clone());
    }

    with_full_topic(bench, load, || {
        let streams = Streams::open(settings)?;
        let handled = Timestamps::new(load);
        let of_handler = handled.clone();
        let consumer = streams
            .consumer(TOPIC)
            .name(TOPIC)
            .json_handler(move |order: OrderPlaced, _| {
                of_handler.set(order.number);
                Ok(())
            })
            .start()?;

        let is_running = || {
            let lanes = consumer.partitions();
            lanes.len() >= load.partitions as usize
                && lanes.iter().all(|lane| lane.state == LaneState::Running)
        };
        if !eventually(TIMEOUT, is_running) {
            return Err("the lanes did not start".into());
        }

        let publisher = streams.publisher(TOPIC)?;
        let buffered = client
            .buffer
            .as_ref()
            .map(|_| streams.buffered(TOPIC))
            .transpose()?;
        let send = |key: &str, order: &OrderPlaced| -> BenchResult<()> {
            let record = Record::typed(order)?.key(key);
            match &buffered {
                Some(buffered) => Ok(buffered.enqueue(&record)?),
                None => Ok(publisher.send(&record).map(drop)?),
            }
        };

        let latencies = run(bench, load, vec![send; load.threads], &handled)?;
        if load.durability == Durability::Replica {
            setup::check_in_sync(&streams, 1)?;
        }
        streams.stop()?;
        Ok(latencies)
    })
}

/// Runs the load with a bare socket for each publishing thread and each partition. They also encode and decode JSON.
pub(crate) fn bare(bench: &Bench, load: Load) -> BenchResult<Latencies> {
    bare_as(bench, load, Delivery::Ordered)
}

/// Like [`bare`], but the readers of a queue use a consumer group.
pub(crate) fn bare_as(bench: &Bench, load: Load, delivery: Delivery) -> BenchResult<Latencies> {
    with_full_topic(bench, load, || {
        let handled = &Timestamps::new(load);
        let senders = (0..load.threads).map(|_| Ok(bare_sender(bench.connect()?, load)));
        let senders = senders.collect::<BenchResult<_>>()?;

        thread::scope(|scope| {
            let mut readers = Vec::new();
            for p in 0..load.partitions {
                let key = partition(TOPIC, p);
                let reader = BareReader::new(&bench.server, &key, delivery)?;
                let wait = load
                    .durability
                    .needs_replica()
                    .then(|| barrier_and_wait(&key));
                let count = (p as usize..load.messages())
                    .step_by(load.partitions as usize)
                    .count();
                let connection = bench.connect()?;
                let read = move || read_bare(connection, reader, wait.as_deref(), count, handled);
                readers.push(scope.spawn(read));
            }

            let latencies = run(bench, load, senders, handled)?;
            for reader in readers {
                reader.join().map_err(|_| "a reader panicked")??;
            }
            Ok(latencies)
        })
    })
}

/// Returns a function that appends to the partitions in turn, and trims with each `XADD`.
///
/// It sends `WAIT` with the write, and `WAITAOF` after their replies.
fn bare_sender(
    mut connection: RawConnection,
    load: Load,
) -> impl FnMut(&str, &OrderPlaced) -> BenchResult<()> + Send {
    // The command up to the value of `k`. The two empty arguments and `b` only make its count right.
    let head = |p| {
        let stream = partition(TOPIC, p);
        let max_len = MAX_LEN.to_string();
        let trim: [&[u8]; 6] = [
            b"XADD",
            stream.as_bytes(),
            b"MAXLEN",
            b"~",
            max_len.as_bytes(),
            b"*",
        ];
        let fields: [&[u8]; 6] = [b"t", TYPE.as_bytes(), b"k", b"", b"b", b""];
        let mut bytes = command(&[trim, fields].concat());
        bytes.truncate(bytes.len() - b"$0\r\n\r\n$1\r\nb\r\n$0\r\n\r\n".len());
        bytes
    };
    let heads: Vec<_> = (0..load.partitions).map(head).collect();

    let timeout = TIMEOUT.as_millis().to_string();
    let wait = command(&[b"WAIT", b"1", timeout.as_bytes()]);
    let wait_aof = command(&[b"WAITAOF", b"1", b"1", timeout.as_bytes()]);

    let mut body = Vec::new();
    let mut bytes = Vec::new();
    move |key, order| {
        body.clear();
        serde_json::to_writer(&mut body, order)?;

        bytes.clone_from(&heads[order.number % heads.len()]);
        write!(
            bytes,
            "${}\r\n{key}\r\n$1\r\nb\r\n${}\r\n",
            key.len(),
            body.len()
        )?;
        bytes.extend_from_slice(&body);
        bytes.extend_from_slice(b"\r\n");

        if !load.durability.needs_replica() {
            connection.send(&bytes)?;
            return Ok(connection.ids(1)?);
        }

        bytes.extend_from_slice(&wait);
        connection.send(&bytes)?;
        connection.lines_ending_with(3, b":1\r\n")?;

        if load.durability == Durability::Disks {
            connection.send(&wait_aof)?;
            connection.lines_ending_with(3, b":1\r\n:1\r\n")?;
        }
        Ok(())
    }
}

/// The requests of a bare reader, and its progress.
enum BareReader {
    Ordered {
        request: Request,
        cursor: Vec<u8>,
    },
    Queue {
        request: GroupRequest,
        /// The number of entries to acknowledge, and their IDs.
        delivered: usize,
        ids: Vec<u8>,
    },
}

impl BareReader {
    /// Returns a reader that starts at the end of the stream.
    fn new(server: &PrivateServer, key: &str, delivery: Delivery) -> BenchResult<Self> {
        if delivery == Delivery::Ordered {
            let newest = server.command(&["XREVRANGE", key, "+", "-", "COUNT", "1"])?;
            return Ok(Self::Ordered {
                request: Request::new(key, BATCH_SIZE),
                cursor: newest.items()[0].items()[0].text().into_bytes(),
            });
        }

        server.command(&["XGROUP", "CREATE", key, TOPIC, "$"])?;
        Ok(Self::Queue {
            request: GroupRequest::new(key, TOPIC, BATCH_SIZE),
            delivered: 0,
            ids: Vec::new(),
        })
    }

    fn request(&mut self) -> &[u8] {
        match self {
            Self::Ordered { request, cursor } => request.after(cursor),
            Self::Queue {
                request,
                delivered,
                ids,
            } => request.after(*delivered, ids),
        }
    }

    fn entries(&mut self, from: &mut RawConnection, each: impl FnMut(&[u8])) -> io::Result<usize> {
        match self {
            Self::Ordered { cursor, .. } => from.entries(cursor, each),
            Self::Queue { delivered, ids, .. } => {
                *delivered = from.group_entries(*delivered > 0, ids, each)?;
                Ok(*delivered)
            }
        }
    }
}

/// Sends any `wait` with each read, and handles the messages after its reply.
fn read_bare(
    mut connection: RawConnection,
    mut reader: BareReader,
    wait: Option<&[u8]>,
    mut left: usize,
    handled: &Timestamps,
) -> BenchResult<()> {
    let mut pipeline = Vec::new();
    let timeout_ns = TIMEOUT.as_nanos() as u64;
    let mut deadline = now_ns() + timeout_ns;
    while left > 0 && now_ns() < deadline {
        if let Some(wait) = wait {
            pipeline.clear();
            pipeline.extend_from_slice(reader.request());
            pipeline.extend_from_slice(wait);
            connection.send(&pipeline)?;
            connection.confirmation()?;
        } else {
            connection.send(reader.request())?;
        }

        left -= reader.entries(&mut connection, |body| {
            // `run` fails if a message is missing.
            if let Ok(order) = serde_json::from_slice::<OrderPlaced>(body) {
                handled.set(order.number);
                deadline = handled.get(order.number) + timeout_ns;
            }
        })?;
    }
    Ok(())
}

/// Creates the topic for one run. Its partitions already have their default length, so all new messages cause trimming.
fn with_full_topic(
    bench: &Bench,
    load: Load,
    run: impl FnOnce() -> BenchResult<Latencies>,
) -> BenchResult<Latencies> {
    let topic = TopicSettings::default().partitions(load.partitions);
    Streams::open(bench.streams.settings().clone())?
        .admin()
        .create(TOPIC, topic)?;

    let length = MAX_LEN
        .min(bench.options.entries / u64::from(PARTITIONS))
        .max(1);
    for p in 0..load.partitions {
        setup::fill_on(
            bench.connect()?,
            &partition(TOPIC, p),
            OLD_IDS,
            &drain::body(BODY_BYTES),
            length,
        )?;
    }

    bench.sync_disk()?;
    let latencies = run()?;

    // Unlike `UNLINK`, `DEL` leaves no work that the server would do during the next run.
    for key in bench
        .server
        .command(&["KEYS", &format!("*{{{TOPIC}}}*")])?
        .items()
    {
        bench.server.command(&["DEL", &key.text()])?;
    }
    Ok(latencies)
}

/// Publishes with a thread for each sender, and waits until every message is handled.
fn run<S>(
    bench: &Bench,
    load: Load,
    senders: Vec<S>,
    handled: &Timestamps,
) -> BenchResult<Latencies>
where
    S: FnMut(&str, &OrderPlaced) -> BenchResult<()> + Send,
{
    let keys: Vec<_> = (0..KEYS).map(|n| format!("customer-{n}")).collect();
    let published = Timestamps::new(load);
    let longest_call_ns = AtomicU64::new(0);
    let before = ClockSample::now(bench.server_pid()?);
    let start = before.at + HEAD_START_NS;

    let publish = &|first: usize, mut send: S| -> BenchResult<()> {
        minimize_timer_slack();
        let mut order = OrderPlaced {
            number: 0,
            item: "tea ".repeat(16),
            cents: 450,
        };
        let mut longest_ns = 0;
        for number in (first..load.messages()).step_by(load.threads) {
            order.number = number;
            sleep_until(load.due(start, number));
            let called = now_ns();
            send(&keys[number % KEYS], &order)?;
            published.set(number);
            if number >= load.warm_up() {
                longest_ns = longest_ns.max(published.get(number) - called);
            }
        }
        longest_call_ns.fetch_max(longest_ns, Relaxed);
        Ok(())
    };

    with_busy_thread(load.is_busy, || {
        thread::scope(|scope| -> BenchResult<()> {
            let spawn = |(first, send)| scope.spawn(move || publish(first, send));
            let threads: Vec<_> = senders.into_iter().enumerate().map(spawn).collect();
            run_event(bench, load, start)?;
            for thread in threads {
                thread.join().map_err(|_| "a publisher panicked")??;
            }

            if !eventually(TIMEOUT, || handled.is_complete()) {
                return Err("timed out waiting for messages".into());
            }
            Ok(())
        })
    })?;

    let after = ClockSample::now(bench.server_pid()?);
    Ok(Latencies {
        publish: published.since_due(load, start)?,
        longest_call_ns: longest_call_ns.into_inner(),
        busy_ns: published.mean_busy_ns(load, start),
        handler: handled.since_due(load, start)?,
        cpu_us: (after.client - before.client) as f64 / 1e3 / load.messages() as f64,
    })
}

fn run_event(bench: &Bench, load: Load, start: u64) -> BenchResult<()> {
    let Some(event) = load.event else {
        return Ok(());
    };

    sleep_until(load.due(start, load.warm_up()));
    event(&bench.server)?;

    // The runs of a smoke test are shorter than any event.
    if now_ns() > load.due(start, load.messages()) && !bench.options.is_smoke {
        return Err("the server's work outlasted the run; use an idle machine".into());
    }
    Ok(())
}
