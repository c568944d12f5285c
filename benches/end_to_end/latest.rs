//! Measures `keep_latest`: its cost for publishers, the load of a reader, and how long its requests hold the server.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    Record, Settings, Streams,
    config::{BufferedPublisherSettings, StartFrom, TopicSettings, WhenFull},
    testing::PrivateServer,
};

use crate::{
    Bench, BenchResult, KEY, MAX_LEN, TIMEOUT, TYPE,
    baseline::{RawConnection, command, partition},
    drain,
    holds::{REFRESH, Stage, wait_until},
    load::{self, run_single},
    machine::now_ns,
    persistence::{self, BETWEEN_REWRITES},
    publish::QUEUE,
    report::{Case, compare},
    setup,
};

const TOPIC: &str = "latest";
const BODY_BYTES: usize = 100;
const PARTITIONS: u32 = 4;
/// The number of keys that a publisher updates in turn.
const UPDATED_KEYS: u64 = 10_000;
const BATCH: usize = 100;

const WITHOUT: &str = "without keep_latest";
const WITH: &str = "with keep_latest";

/// Publishes at full speed for one round, and returns the [`load::COLUMNS`].
type Api = fn(&Bench, &Streams, &str, &[Record<'_>]) -> BenchResult<Vec<f64>>;

const APIS: [(&str, Api); 3] = [
    ("blocking publish", publish),
    ("send_batch of 100", send_batch),
    ("buffered publisher", enqueue),
];

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    compare_publishing(bench, "no persistence")?;
    compare_publishing_with_aof(bench)?;
    compare_loads(bench, 100_000)?;
    compare_loads(bench, 100)?;
    compare_delays(bench)?;
    compare_holds(bench)
}

fn publishing_title(api: &str, persistence: &str) -> String {
    format!("latest: {api}, {BODY_BYTES} B, {persistence}")
}

fn compare_publishing_with_aof(bench: &Bench) -> BenchResult<()> {
    let mut titles = APIS.iter().map(|(api, _)| publishing_title(api, "AOF"));
    let is_wanted = |title: String| {
        [WITHOUT, WITH]
            .iter()
            .any(|row| bench.options.wants(&title, row))
    };
    if !titles.any(is_wanted) {
        return Ok(());
    }

    // Declared first, so that it is deleted after the server has stopped.
    let dir = persistence::create_data_dir(&bench.options)?;
    let bench = persistence::start_server(bench, dir.path())?;
    BETWEEN_REWRITES.apply(&bench.server)?;
    compare_publishing(&bench, "AOF")
}

fn compare_publishing(bench: &Bench, persistence: &str) -> BenchResult<()> {
    let body = drain::body(BODY_BYTES);
    let records = (0..UPDATED_KEYS).map(|n| Record::new(TYPE, &body).key(key(n)));
    let records = &*records.collect::<Vec<_>>();

    for (label, api) in APIS {
        let run = |name: &str, keeps_latest| {
            let topic = topic(1, MAX_LEN).keep_latest(keeps_latest);
            let buffer = BufferedPublisherSettings::default().buffer_size(QUEUE);
            let settings = bench.streams.settings().clone().with_topic(name, topic);
            let streams = Streams::open(settings.with_buffered_publisher(name, buffer))?;

            bench.sync_disk()?;
            let results = api(bench, &streams, name, records);
            streams.stop()?;
            results
        };

        let cases = vec![
            Case::baseline(WITHOUT, || run("not-latest", false)),
            Case::new(WITH, || run(TOPIC, true)),
        ];
        let title = publishing_title(label, persistence);
        compare(&bench.options, &title, &load::COLUMNS, cases)?;
    }
    Ok(())
}

fn publish(
    bench: &Bench,
    streams: &Streams,
    topic: &str,
    records: &[Record<'_>],
) -> BenchResult<Vec<f64>> {
    let publisher = streams.publisher(topic)?;
    let mut records = records.iter().cycle();
    run_single(bench, 1, || {
        publisher.send(records.next().ok_or("no records")?)?;
        Ok(())
    })
}

fn send_batch(
    bench: &Bench,
    streams: &Streams,
    topic: &str,
    records: &[Record<'_>],
) -> BenchResult<Vec<f64>> {
    let publisher = streams.publisher(topic)?;
    let mut batches = records.chunks(BATCH).cycle();
    run_single(bench, BATCH, || {
        let acks = publisher.send_batch(batches.next().ok_or("no records")?);
        Ok(acks.into_iter().try_for_each(|ack| ack.map(drop))?)
    })
}

/// A full queue blocks the caller, so this measures the sender thread.
fn enqueue(
    bench: &Bench,
    streams: &Streams,
    topic: &str,
    records: &[Record<'_>],
) -> BenchResult<Vec<f64>> {
    let mut publisher = streams.buffered(topic)?;
    let mut records = records.iter().cycle();
    let results = run_single(bench, 1, || {
        Ok(publisher.enqueue(records.next().ok_or("no records")?)?)
    })?;
    publisher.flush(TIMEOUT).into_result()?;
    Ok(results)
}

/// Compares `start` and `wait_until_loaded` with one `HGETALL` on an open connection.
fn compare_loads(bench: &Bench, keys: u64) -> BenchResult<()> {
    let bare = || {
        let stage = Stage::start(bench)?;
        Ok(vec![ms(read_hash(&stage.server, stage.scaled(keys))?)])
    };
    let library = |partitions| {
        let stage = Stage::start(bench)?;
        let keys = stage.scaled(keys);
        let streams = open(&stage.server, topic(partitions, MAX_LEN))?;
        fill(&streams, keys)?;
        Ok(vec![ms(load_keys(&streams, keys)?)])
    };

    let cases = vec![
        Case::baseline("bare HGETALL", bare),
        Case::new("reader, 1 partition", || library(1)),
        Case::new(format!("reader, {PARTITIONS} partitions"), || {
            library(PARTITIONS)
        }),
    ];
    let title = format!("latest: load of {keys} keys, {BODY_BYTES} B");
    compare(&bench.options, &title, &["ms"], cases)
}

/// Fills a plain hash, and times its `HGETALL`.
fn read_hash(server: &PrivateServer, keys: u64) -> BenchResult<Duration> {
    let mut connection = RawConnection::tcp(server.port())?;
    let body = drain::body(BODY_BYTES);
    let set = |n| command(&[b"HSET", b"hash", key(n).as_bytes(), &body]);
    for commands in (0..keys).map(set).collect::<Vec<_>>().chunks(1000) {
        connection.send(&commands.concat())?;
        connection.lines(commands.len())?;
    }

    let start = Instant::now();
    connection.send(&command(&[b"HGETALL", b"hash"]))?;
    connection.lines(1 + 4 * keys as usize)?;
    Ok(start.elapsed())
}

/// Times a reader until it is loaded. Fails unless it has received `keys` messages.
fn load_keys(streams: &Streams, keys: u64) -> BenchResult<Duration> {
    let received = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&received);
    let builder = streams.reader(TOPIC).start_from(StartFrom::LatestPerKey);
    let builder = builder.handler(move |_| {
        counter.fetch_add(1, Relaxed);
        Ok(())
    });

    let start = Instant::now();
    let reader = builder.start()?;
    reader.wait_until_loaded(TIMEOUT)?;
    let elapsed = start.elapsed();

    match received.load(Relaxed) {
        count if count == keys => Ok(elapsed),
        count => Err(format!("the reader loaded {count} of {keys} keys").into()),
    }
}

fn compare_delays(bench: &Bench) -> BenchResult<()> {
    let mut cases = Vec::new();
    for start in [StartFrom::Beginning, StartFrom::LatestPerKey] {
        for (state, has_traffic) in [("idle", false), ("endless traffic", true)] {
            cases.push(Case::new(format!("{start:?}, {state}"), move || {
                Ok(vec![ms(delay(bench, start, has_traffic)?)])
            }));
        }
    }
    let title = "latest: delay from the last old message until wait_until_loaded returns";
    compare(&bench.options, title, &["ms"], cases)
}

fn delay(bench: &Bench, start: StartFrom, has_traffic: bool) -> BenchResult<Duration> {
    let stage = Stage::start(bench)?;
    let streams = open(&stage.server, topic(PARTITIONS, 100_000_000))?;
    fill(&streams, stage.scaled(UPDATED_KEYS))?;

    let publisher = streams.publisher(TOPIC)?;
    let body = drain::body(BODY_BYTES);
    let is_done = AtomicBool::new(!has_traffic);
    let traffic = || -> BenchResult<()> {
        let mut keys = (0..UPDATED_KEYS).cycle();
        while !is_done.load(Relaxed) {
            let key = format!("new-{}", keys.next().unwrap_or_default());
            publisher.publish(&key, TYPE, &body)?;
        }
        Ok(())
    };

    // The load also includes the few new messages that precede the start, so the result is an upper bound.
    let measure = || -> BenchResult<Duration> {
        let last_old_ns = Arc::new(AtomicU64::new(0));
        let handled_ns = Arc::clone(&last_old_ns);
        let builder = streams.reader(TOPIC).start_from(start).handler(move |m| {
            if !m.key().as_bytes().starts_with(b"new-") {
                handled_ns.fetch_max(now_ns(), Relaxed);
            }
            Ok(())
        });

        let reader = builder.start()?;
        reader.wait_until_loaded(TIMEOUT)?;
        let last_old_ns = last_old_ns.load(Relaxed);
        Ok(Duration::from_nanos(now_ns() - last_old_ns))
    };

    thread::scope(|scope| {
        let traffic = scope.spawn(traffic);
        let delay = measure();
        is_done.store(true, Relaxed);
        traffic.join().map_err(|_| "the publisher panicked")??;
        delay
    })
}

fn compare_holds(bench: &Bench) -> BenchResult<()> {
    let columns = [
        "filling ms",
        "no request for as long",
        "load",
        "transactional handler",
        "removing half of the keys",
    ];
    let title = "latest: longest wait of a second client";
    let case = Case::new("a million keys", || holds(bench));
    compare(&bench.options, title, &columns, vec![case])
}

/// The operations share a server, because filling it takes most of the time.
fn holds(bench: &Bench) -> BenchResult<Vec<f64>> {
    let stage = Stage::start(bench)?;
    let keys = stage.scaled(1_000_000);
    let streams = open(&stage.server, topic(PARTITIONS, MAX_LEN))?;

    let start = Instant::now();
    let filling = stage.longest_hold(|| fill(&streams, keys))?;
    let filling_time = start.elapsed();
    let idle = stage.longest_hold(|| {
        thread::sleep(filling_time);
        Ok(())
    })?;

    let load = stage.longest_hold(|| load_keys(&streams, keys).map(drop))?;
    let transactional = transactional_hold(&stage, &streams)?;
    let removal = removal_hold(&stage, &streams, keys)?;
    Ok([filling, idle, load, transactional, removal].map(ms).into())
}

/// Runs a handler that updates one key for each message of a backlog.
fn transactional_hold(stage: &Stage<'_>, streams: &Streams) -> BenchResult<Duration> {
    const SOURCE: &str = "source";
    let source = TopicSettings::default().partitions(1);
    streams.admin().create(SOURCE, source)?;

    let connection = RawConnection::tcp(stage.server.port())?;
    let body = drain::body(BODY_BYTES);
    setup::fill_on(
        connection,
        &partition(SOURCE, 0),
        "*",
        &body,
        stage.scaled(50_000),
    )?;

    let calls = AtomicU64::new(0);
    let builder = streams.consumer(SOURCE).name("updater");
    let builder = builder.transactional_handler(move |m, tx| {
        let key = key(calls.fetch_add(1, Relaxed));
        Ok(tx.send(TOPIC, &Record::new(TYPE, m.body()).key(key))?)
    });
    stage.longest_hold(|| Ok(builder.start()?.drain(TIMEOUT).map(drop)?))
}

/// Publishes deletions, and waits until the background work has removed most of them.
fn removal_hold(stage: &Stage<'_>, streams: &Streams, keys: u64) -> BenchResult<Duration> {
    let streams = Streams::open(streams.settings().clone().topic_refresh(REFRESH))?;
    let mut publisher = streams.buffered(TOPIC)?;
    let mut client = stage.server.client()?;
    let mut stored = || {
        let indexes = (0..PARTITIONS).map(|p| format!("re:xl:{{{TOPIC}}}:{p}"));
        let lengths = indexes.map(|index| client.command(&["HLEN", &index]).ok()?.int());
        lengths.sum::<Option<i64>>()
    };

    stage.longest_hold(|| {
        (0..keys / 2).try_for_each(|n| publisher.enqueue(&Record::deletion(key(n))))?;
        publisher.flush(TIMEOUT).into_result()?;

        // Up to an eighth of an index can remain deletions.
        wait_until(|| stored().is_some_and(|count| count.unsigned_abs() <= keys * 6 / 10))
    })
}

fn topic(partitions: u32, max_len: u64) -> TopicSettings {
    let topic = TopicSettings::default().partitions(partitions);
    let topic = topic.when_full(WhenFull::DropOldest).max_len(max_len);
    topic.keep_latest(true)
}

fn open(server: &PrivateServer, topic: TopicSettings) -> BenchResult<Streams> {
    let settings = Settings::default().url(server.tcp_url());
    Ok(Streams::open(settings.with_topic(TOPIC, topic))?)
}

/// Publishes one message for each of `keys` keys.
fn fill(streams: &Streams, keys: u64) -> BenchResult<()> {
    let mut publisher = streams.buffered(TOPIC)?;
    let body = drain::body(BODY_BYTES);
    (0..keys).try_for_each(|n| publisher.enqueue(&Record::new(TYPE, &body).key(key(n))))?;
    Ok(publisher.flush(TIMEOUT).into_result()?)
}

/// Returns a key that is as long as [`KEY`].
fn key(n: u64) -> String {
    format!("{n:00$}", KEY.len())
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
