//! Measures blocking calls through a relay that delays each reply, beside the `redis` crate with a pool.
//!
//! On loopback, a needless round trip is too short to notice.

use std::{
    sync::{
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use streamlane::{
    OrAction, Record, Settings, Streams,
    config::{Delivery, TopicSettings},
    consumer::ConsumerBuilder,
    publisher::DeliveryTime,
    state::KeyedState,
    testing::PrivateServer,
};

use crate::{
    Bench, BenchResult, KEY, TYPE, options::Options, report::spread, setup, slow_link::SlowLink,
};

const TITLE: &str = "round trips: replies delayed by 10 ms";
const DELAY: Duration = Duration::from_millis(10);
const TOPIC: &str = "trips";
const THREADS: usize = 16;
const LOW_MEMORY_PARTITIONS: u32 = 4;
const BACKLOG: u32 = 120;
const BODY: &[u8] = &[b'x'; 1000];
const HOUR: Duration = Duration::from_hours(1);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const FREEZE: Duration = Duration::from_millis(50);
const RESTART: Duration = Duration::from_millis(100);

/// Pools shrink after a multiple of `topic_refresh`, so a thirtieth of its default turns a minute into `QUIET`.
const FAST_REFRESH: Duration = Duration::from_millis(5000 / 30);
const QUIET: Duration = Duration::from_millis(2500);

const DEDUPE_SCRIPT: &str = "if redis.call('SET', KEYS[2], '', 'NX', 'EX', 3600) then \
                             return redis.call('XADD', KEYS[1], '*', 'b', ARGV[1]) end";

#[derive(Clone, Copy)]
enum Operation {
    Send,
    /// Each message has another key.
    SendToAll,
    Dedupe,
    Batch,
    Schedule,
    ReadState,
    Transaction,
    Flush,
    Replicated,
    ReplicatedTransaction,
    /// Like `Dedupe`, with [`FAST_REFRESH`].
    Burst,
}

#[derive(Clone, Copy)]
enum Situation {
    Shared(Operation),
    ManyFlushes,
    AfterQuiet { has_grown: bool },
    FirstCall,
    ShortTimeout,
    LowMemory,
    Freeze,
    Restart,
}

const ROWS: [(&str, Situation); 17] = [
    (
        "16 threads: `send` (round trips)",
        Situation::Shared(Operation::Send),
    ),
    (
        "16 threads: `send` with a dedupe ID (round trips)",
        Situation::Shared(Operation::Dedupe),
    ),
    (
        "16 threads: a batch of 3 (round trips)",
        Situation::Shared(Operation::Batch),
    ),
    (
        "16 threads: `schedule` (round trips)",
        Situation::Shared(Operation::Schedule),
    ),
    (
        "16 threads: `StateReader::get` (round trips)",
        Situation::Shared(Operation::ReadState),
    ),
    (
        "16 threads: an outbox transaction (round trips)",
        Situation::Shared(Operation::Transaction),
    ),
    (
        "16 threads: `enqueue` and `flush` (round trips)",
        Situation::Shared(Operation::Flush),
    ),
    (
        "64 threads: `enqueue` and `flush` (round trips)",
        Situation::ManyFlushes,
    ),
    (
        "16 threads: `send` with `wait_for_replicas` (round trips)",
        Situation::Shared(Operation::Replicated),
    ),
    (
        "16 threads: an outbox transaction with `wait_for_replicas` (round trips)",
        Situation::Shared(Operation::ReplicatedTransaction),
    ),
    (
        "16 threads: a dedupe ID after a quiet minute (round trips)",
        Situation::AfterQuiet { has_grown: true },
    ),
    (
        "16 threads: a dedupe ID on new connections (round trips)",
        Situation::AfterQuiet { has_grown: false },
    ),
    ("The first `send` (round trips)", Situation::FirstCall),
    (
        "A timeout of five round trips (% of calls that fail)",
        Situation::ShortTimeout,
    ),
    (
        "85% of `maxmemory` (round trips of the slowest call)",
        Situation::LowMemory,
    ),
    (
        "A 20 ms timeout and a 50 ms freeze (ms from its end to a success)",
        Situation::Freeze,
    ),
    (
        "A restart of 100 ms (ms from its end to a success)",
        Situation::Restart,
    ),
];

type Measure = fn(&Options) -> BenchResult<f64>;

/// These are not compared with the `redis` crate.
const CONSUMER_ROWS: [(&str, Measure); 8] = [
    (
        "An ordered consumer (round trips of the slowest message)",
        slowest_message,
    ),
    (
        "`start` until the first message: ordered, 64 partitions (round trips)",
        |_| first_message(Delivery::Ordered, 1),
    ),
    (
        "`start` until the first message: a new ordered consumer (round trips)",
        |_| first_message(Delivery::Ordered, 0),
    ),
    (
        "`start` until the first message: work queue, 64 partitions (round trips)",
        |_| first_message(Delivery::WorkQueue, 1),
    ),
    (
        "`start` until the first message: a new work queue (round trips)",
        |_| first_message(Delivery::WorkQueue, 0),
    ),
    (
        "A forwarder to the distant server (messages per round trip)",
        forwarded_messages,
    ),
    ("`StateReader::get_many` (keys per round trip)", |options| {
        read_keys(options, false)
    }),
    (
        "`LatestReader::get_many` (keys per round trip)",
        |options| read_keys(options, true),
    ),
];

type Call = Box<dyn Fn() -> BenchResult<()> + Sync>;

/// Creates a handle for a URL, with a timeout for each call.
type Client = fn(&str, Operation, Duration) -> BenchResult<Call>;

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let options = &bench.options;
    if options.tls || options.unix {
        return Ok(());
    }

    let mut rows = ROWS.to_vec();
    rows.retain(|(label, _)| options.wants(TITLE, label));
    let mut consumer_rows = CONSUMER_ROWS.to_vec();
    consumer_rows.retain(|(label, _)| options.wants(TITLE, label));
    if rows.is_empty() && consumer_rows.is_empty() {
        return Ok(());
    }

    println!("\n**{TITLE}**\n");
    println!("| Situation | streamlane | `redis` with a pool |\n|---|--:|--:|");
    for (label, situation) in rows {
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..options.rounds {
            ours.push(run(options, situation, streamlane_client)?);
            theirs.push(run(options, situation, pooled_client)?);
        }
        println!("| {label} | {} | {} |", spread(&ours), spread(&theirs));
    }

    for (label, measure) in consumer_rows {
        let ours = (0..options.rounds).map(|_| measure(options));
        let ours = ours.collect::<BenchResult<Vec<_>>>()?;
        println!("| {label} | {} | |", spread(&ours));
    }
    Ok(())
}

/// Measures one client on a new server.
fn run(options: &Options, situation: Situation, client: Client) -> BenchResult<f64> {
    let server = PrivateServer::builder()
        .tcp()
        .config("repl-diskless-sync no")
        .start()?;
    let relay = SlowLink::to(&server, DELAY)?;
    let sender = |timeout| client(&relay.url(), Operation::Send, timeout);
    let calls = options.delayed_calls;

    match situation {
        Situation::Shared(operation) => {
            let needs_replica = matches!(
                operation,
                Operation::Replicated | Operation::ReplicatedTransaction
            );
            let _replica = needs_replica.then(|| replica_of(&server)).transpose()?;

            let call = client(&relay.url(), operation, DEFAULT_TIMEOUT)?;
            call_concurrently(&call, THREADS, 1)?; // Fills the pool.
            Ok(mean(&call_concurrently(
                &call,
                THREADS,
                calls.div_ceil(10),
            )?))
        }
        Situation::ManyFlushes => {
            let call = client(&relay.url(), Operation::Flush, DEFAULT_TIMEOUT)?;
            call_concurrently(&call, 64, 1)?;
            Ok(mean(&call_concurrently(&call, 64, calls.div_ceil(10))?))
        }
        Situation::AfterQuiet { has_grown } => {
            let call = client(&relay.url(), Operation::Burst, DEFAULT_TIMEOUT)?;
            call_concurrently(&call, if has_grown { THREADS } else { 1 }, 2)?;
            thread::sleep(QUIET);
            Ok(mean(&call_concurrently(&call, THREADS, 1)?))
        }
        Situation::FirstCall => {
            let call = sender(DEFAULT_TIMEOUT)?;
            thread::sleep(DELAY * calls);
            round_trips(&call)
        }
        Situation::ShortTimeout => {
            let call = sender(5 * DELAY)?;
            let failed = (0..calls).filter(|_| call().is_err()).count();
            Ok(100.0 * failed as f64 / f64::from(calls))
        }
        Situation::LowMemory => {
            // The consumer also trims, so it has the delay too.
            let topic = TopicSettings::default().partitions(LOW_MEMORY_PARTITIONS);
            let streams = Streams::open(settings(&relay.url()).with_topic(TOPIC, topic))?;
            let _consumer = streams
                .consumer(TOPIC)
                .name("reader")
                .handler(|_| Ok(()))
                .start()?;
            fill_memory(&server)?;

            let call = client(&relay.url(), Operation::SendToAll, DEFAULT_TIMEOUT)?;
            call_concurrently(&call, THREADS, 1)?;
            let trips = call_concurrently(&call, THREADS, calls)?;
            Ok(trips.into_iter().fold(0.0, f64::max))
        }
        Situation::Freeze => {
            let call = sender(2 * DELAY)?;
            server.pause()?;
            recovery_ms(&call, FREEZE, || server.resume())
        }
        Situation::Restart => {
            let call = sender(DEFAULT_TIMEOUT)?;
            call()?;
            server.kill();
            recovery_ms(&call, RESTART, || server.restart())
        }
    }
}

/// Publishes without a delay, several times per round trip, and returns the longest time until the handler's call.
fn slowest_message(options: &Options) -> BenchResult<f64> {
    const WARM_UP: u32 = 50;

    let server = PrivateServer::builder().tcp().start()?;
    let relay = SlowLink::to(&server, DELAY)?;
    let publisher = Streams::open(settings(&server.url()))?.publisher(TOPIC)?;
    let streams = Streams::open(settings(&relay.url()))?;
    let (sender, calls) = mpsc::channel();
    let builder = streams.consumer(TOPIC).name("reader");
    let _consumer = builder
        .handler(move |_| Ok(sender.send(Instant::now())?))
        .start()?;
    publisher.send(&Record::new(TYPE, BODY))?;
    calls.recv_timeout(DEFAULT_TIMEOUT)?;

    // By default, this takes longer than the interval between two gap checks.
    let mut sent = Vec::new();
    for _ in 0..WARM_UP + 10 * options.delayed_calls {
        publisher.send(&Record::new(TYPE, BODY))?;
        sent.push(Instant::now());
        thread::sleep(DELAY / 4);
    }

    let mut waits = Vec::new();
    for at in sent {
        let called = calls.recv_timeout(DEFAULT_TIMEOUT)?;
        waits.push(called.saturating_duration_since(at));
    }
    let slowest = waits.into_iter().skip(WARM_UP as usize).max();
    Ok(slowest.unwrap_or_default().div_duration_f64(DELAY))
}

/// Returns the round trips from `start` to the first call, for a consumer that has had `earlier_starts`.
fn first_message(delivery: Delivery, earlier_starts: u32) -> BenchResult<f64> {
    let server = PrivateServer::builder().tcp().start()?;
    let relay = SlowLink::to(&server, DELAY)?;
    let open = |url: &str| {
        let topic = TopicSettings::default().partitions(64);
        Streams::open(settings(url).with_topic(TOPIC, topic))
    };
    let publisher = open(&server.url())?.publisher(TOPIC)?;

    let mut took = Duration::ZERO;
    for _ in 0..=earlier_starts {
        publisher.send(&Record::new(TYPE, BODY).partition(0))?;
        let streams = open(&relay.url())?;
        let (sender, calls) = mpsc::channel();
        let builder = streams.consumer(TOPIC).name("reader").delivery(delivery);
        let builder = builder.handler(move |_| Ok(sender.send(Instant::now())?));

        let start = Instant::now();
        let _consumer = builder.start()?;
        took = calls.recv_timeout(DEFAULT_TIMEOUT)? - start;
    }
    Ok(took.div_duration_f64(DELAY))
}

/// Forwards a backlog of one partition from a near server.
fn forwarded_messages(options: &Options) -> BenchResult<f64> {
    let (source, target) = (PrivateServer::start()?, PrivateServer::start()?);
    let relay = SlowLink::to(&target, DELAY)?;
    let from = Streams::open(settings(&source.url()))?;
    let backlog = vec![Record::new(TYPE, BODY).key(KEY); 100 * options.delayed_calls as usize];
    from.publisher(TOPIC)?
        .send_batch_into(&backlog, &mut Vec::new())?;

    let forwarder = Streams::open(settings(&relay.url()))?.forwarder(TOPIC)?;
    let builder = from.consumer(TOPIC).name("forwarder");
    let builder = builder.forwarding_handler(forwarder, |m, out| {
        out.push(Record::new(TYPE, m.body()).key(m.key()));
        Ok(())
    });
    let start = Instant::now();
    builder.start()?.drain(HOUR)?;
    Ok(backlog.len() as f64 / start.elapsed().div_duration_f64(DELAY))
}

/// Reads 100 known keys with each call.
fn read_keys(options: &Options, is_table: bool) -> BenchResult<f64> {
    const VALUES: KeyedState<u64> = KeyedState::new("values");
    const KEYS: u32 = 100;

    let server = PrivateServer::start()?;
    let relay = SlowLink::to(&server, DELAY)?;
    let table = TopicSettings::default().partitions(8).keep_latest(true);
    let open = |url: &str| Streams::open(settings(url).with_topic(TOPIC, table.clone()));
    let publisher = open(&server.url())?.publisher(TOPIC)?;
    let keys: Vec<_> = (0..KEYS).map(|n| n.to_string()).collect();
    for key in &keys {
        publisher.publish(key, TYPE, key)?;
        server.command(&["SET", &format!("re:kv:{{values}}:{key}"), key])?;
    }

    let streams = open(&relay.url())?;
    let (latest, state) = (streams.latest_reader(TOPIC)?, streams.state_reader(VALUES));
    let call: Call = Box::new(move || {
        let is_complete = if is_table {
            latest.get_many(&keys)?.iter().all(Option::is_some)
        } else {
            state.get_many(&keys)?.iter().all(Option::is_some)
        };
        Ok(is_complete.ok_or("a key is missing")?)
    });
    call()?;
    Ok(f64::from(KEYS) / mean(&call_concurrently(&call, 1, options.delayed_calls)?))
}

/// Returns the duration of a call, in units of the relay's delay.
fn round_trips(call: &Call) -> BenchResult<f64> {
    let start = Instant::now();
    call()?;
    Ok(start.elapsed().div_duration_f64(DELAY))
}

/// Makes `calls` on each thread, and returns the round trips of all.
fn call_concurrently(call: &Call, threads: usize, calls: u32) -> BenchResult<Vec<f64>> {
    let work = || {
        (0..calls)
            .map(|_| round_trips(call))
            .collect::<BenchResult<Vec<_>>>()
    };
    thread::scope(|s| {
        let threads: Vec<_> = (0..threads).map(|_| s.spawn(work)).collect();
        let mut trips = Vec::new();
        for thread in threads {
            trips.extend(thread.join().map_err(|_| "a caller panicked")??);
        }
        Ok(trips)
    })
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// Starts a replica, and waits until it confirms writes.
fn replica_of(primary: &PrivateServer) -> BenchResult<PrivateServer> {
    let replica = PrivateServer::start()?;
    setup::replicate(primary, &replica)?;
    Ok(replica)
}

/// Repeats a call during an outage. Returns the time from the end of the outage to the first success.
fn recovery_ms(
    call: &Call,
    outage: Duration,
    end_outage: impl FnOnce() -> std::io::Result<()>,
) -> BenchResult<f64> {
    let give_up = Instant::now() + 4 * DEFAULT_TIMEOUT;
    thread::scope(|s| {
        let caller = s.spawn(|| {
            while let Err(e) = call() {
                if Instant::now() > give_up {
                    return Err(e);
                }
                thread::sleep(Duration::from_millis(1));
            }
            Ok(Instant::now())
        });

        thread::sleep(outage);
        end_outage()?;
        let ended = Instant::now();
        let succeeded = caller.join().map_err(|_| "the caller panicked")??;
        Ok(succeeded.saturating_duration_since(ended).as_secs_f64() * 1000.0)
    })
}

/// Stores another key, and sets `maxmemory` so that 85% is used. The messages of a run nearly fill their reserves.
fn fill_memory(server: &PrivateServer) -> BenchResult<()> {
    server.command(&["SETRANGE", "other", "40000000", "x"])?;
    let info = server.command(&["INFO", "memory"])?.text();
    let used = info
        .lines()
        .find_map(|line| line.strip_prefix("used_memory:"));
    let used: u64 = used.ok_or("INFO has no used_memory")?.parse()?;
    server.command(&["CONFIG", "SET", "maxmemory", &(used * 100 / 85).to_string()])?;
    Ok(())
}

fn unique() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Relaxed).to_string()
}

fn settings(url: &str) -> Settings {
    Settings::default()
        .url(url)
        .with_topic(TOPIC, TopicSettings::default().partitions(1))
}

fn streamlane_client(url: &str, operation: Operation, timeout: Duration) -> BenchResult<Call> {
    fn boxed<T>(call: impl Fn() -> streamlane::Result<T> + Sync + 'static) -> Call {
        Box::new(move || Ok(call().map(drop)?))
    }

    let settings = settings(url).publish_timeout(timeout);
    let streams = Streams::open(match operation {
        Operation::Replicated | Operation::ReplicatedTransaction => {
            let topic = settings.topic(TOPIC).wait_for_replicas(1);
            settings.with_topic(TOPIC, topic)
        }
        Operation::Burst => settings.topic_refresh(FAST_REFRESH),
        _ => settings,
    })?;
    let publisher = streams.publisher(TOPIC)?;
    let record = || Record::new(TYPE, BODY).key(KEY);
    Ok(match operation {
        Operation::Send | Operation::Replicated => boxed(move || publisher.send(&record())),
        Operation::SendToAll => boxed(move || publisher.send(&record().key(unique()))),
        Operation::Flush => {
            let buffered = streams.buffered(TOPIC)?;
            boxed(move || {
                let mut own = buffered.clone();
                own.enqueue(&record())?;
                own.flush(timeout).into_result()
            })
        }
        Operation::Dedupe | Operation::Burst => {
            boxed(move || publisher.send(&record().dedupe(unique(), HOUR)))
        }
        Operation::Batch => boxed(move || {
            let results = publisher.send_batch(&[record(), record(), record()]);
            results.into_iter().try_for_each(|result| result.map(drop))
        }),
        Operation::Schedule => {
            boxed(move || publisher.schedule(&record(), DeliveryTime::After(HOUR)))
        }
        Operation::ReadState => {
            let reader = streams.state_reader(KeyedState::<u64>::new("state"));
            boxed(move || reader.get(KEY))
        }
        Operation::Transaction | Operation::ReplicatedTransaction => {
            let outbox = streams.outbox(TOPIC)?;
            boxed(move || outbox.transaction().send(&record()).commit())
        }
    })
}

/// The pool starts with one connection, grows on demand and drops a connection after an error.
fn pooled_client(url: &str, operation: Operation, timeout: Duration) -> BenchResult<Call> {
    let client = redis::Client::open(url)?;
    let connect = move || -> BenchResult<redis::Connection> {
        let connection = client.get_connection_with_timeout(DEFAULT_TIMEOUT)?;
        connection.set_read_timeout(Some(timeout))?;
        Ok(connection)
    };

    let pool = Mutex::new(vec![connect()?]);
    Ok(Box::new(move || {
        let idle = pool.lock().pop();
        let mut connection = idle.map_or_else(&connect, Ok)?;
        equivalent_commands(operation).exec(&mut connection)?;
        pool.lock().push(connection);
        Ok(())
    }))
}

fn equivalent_commands(operation: Operation) -> redis::Pipeline {
    let mut xadd = redis::cmd("XADD");
    xadd.arg((TOPIC, "*", "b", BODY));

    let mut pipeline = redis::pipe();
    match operation {
        Operation::Send | Operation::SendToAll | Operation::Flush => pipeline.add_command(xadd),
        Operation::Replicated => pipeline.add_command(xadd).cmd("WAIT").arg((1, 500)),
        Operation::Dedupe | Operation::Burst => {
            pipeline
                .cmd("EVAL")
                .arg((DEDUPE_SCRIPT, 2, TOPIC, unique(), BODY))
        }
        Operation::Batch => pipeline
            .add_command(xadd.clone())
            .add_command(xadd.clone())
            .add_command(xadd),
        Operation::Schedule => pipeline.cmd("ZADD").arg(("delayed", unique(), BODY)),
        Operation::ReadState => pipeline.cmd("GET").arg(KEY),
        Operation::Transaction => pipeline.atomic().add_command(xadd),
        Operation::ReplicatedTransaction => {
            pipeline.cmd("MULTI").add_command(xadd).cmd("EXEC");
            pipeline.cmd("WAIT").arg((1, 500))
        }
    };
    pipeline
}

/// Measures what failures add to the time that a consumer needs for a backlog.
pub(crate) fn measure_failures(bench: &Bench) -> BenchResult<()> {
    type Drain = fn(bool) -> BenchResult<f64>;

    let options = &bench.options;
    let mut rows: Vec<(_, Drain, _)> = vec![
        (
            "A transactional handler dead-letters every second message (for each)",
            drain_payments,
            BACKLOG / 2,
        ),
        (
            "A leased queue's successor after one crash (for 120 pending messages)",
            drain_jobs,
            1,
        ),
    ];
    rows.retain(|(label, ..)| !options.tls && !options.unix && options.wants(TITLE, label));
    if rows.is_empty() {
        return Ok(());
    }

    println!("\n| Failure | Additional round trips |\n|---|--:|");
    for (label, drain, failures) in rows {
        let round = |_| Ok((drain(true)? - drain(false)?) / f64::from(failures));
        let added: BenchResult<Vec<_>> = (0..options.rounds).map(round).collect();
        println!("| {label} | {} |", spread(&added?));
    }
    Ok(())
}

/// Starts a server whose topic has the numbers below [`BACKLOG`].
fn server_with_backlog() -> BenchResult<PrivateServer> {
    let server = PrivateServer::builder().tcp().start()?;
    let publisher = Streams::open(settings(&server.url()))?.publisher(TOPIC)?;
    for n in 0..BACKLOG {
        publisher.publish(KEY, TYPE, n.to_string())?;
    }
    Ok(server)
}

/// Returns the round trips from the start of a consumer until it has finished the backlog.
fn time_backlog(
    server: &PrivateServer,
    configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) -> BenchResult<f64> {
    let relay = SlowLink::to(server, DELAY)?;
    let streams = Streams::open(settings(&relay.url()))?;
    let start = Instant::now();
    let consumer = configure(streams.consumer(TOPIC).name("c")).start()?;

    let finished = || -> u64 {
        let lanes = consumer.partitions().into_iter();
        lanes.map(|lane| lane.handled + lane.dead_lettered).sum()
    };
    while finished() < BACKLOG.into() {
        if start.elapsed() > 12 * DEFAULT_TIMEOUT {
            return Err("the consumer has not finished the backlog".into());
        }
        thread::sleep(Duration::from_millis(1));
    }
    Ok(start.elapsed().div_duration_f64(DELAY))
}

fn drain_payments(has_failures: bool) -> BenchResult<f64> {
    const BALANCES: KeyedState<u32> = KeyedState::new("balances");

    time_backlog(&server_with_backlog()?, |builder| {
        builder.transactional_handler(move |m, tx| {
            let balance = tx.get(BALANCES, m.key())?.unwrap_or(0);
            let amount: u32 = m.json()?;
            if has_failures && amount.is_multiple_of(2) {
                return Err("insufficient funds").or_dead_letter();
            }
            Ok(tx.set(BALANCES, m.key(), &(balance + amount))?)
        })
    })
}

/// A crash leaves the messages that were read pending with one delivery. A graceful stop undoes that count.
fn drain_jobs(has_crashed: bool) -> BenchResult<f64> {
    const READ: &str = "redis.call('XGROUP', 'CREATE', KEYS[1], 'c', 0)
        local read = redis.call('XREADGROUP', 'GROUP', 'c', 'gone', 'STREAMS', KEYS[1], '>')
        for _, entry in ipairs(read[1][2]) do
          redis.call('XCLAIM', KEYS[1], 'c', 'gone', 0, entry[1], 'RETRYCOUNT', ARGV[1], 'JUSTID')
        end";

    let server = server_with_backlog()?;
    let stream = format!("re:s:{{{TOPIC}}}:0");
    let deliveries = if has_crashed { "1" } else { "0" };
    server.command(&["EVAL", READ, "1", &stream, deliveries])?;
    time_backlog(&server, |builder| {
        builder.delivery(Delivery::LeasedQueue).handler(|_| Ok(()))
    })
}
