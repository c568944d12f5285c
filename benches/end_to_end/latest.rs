//! Measures `keep_latest`: publishing, loading, reading one key, freeing deletions, and how long its requests hold the server.
//!
//! The topics have default settings and no consumer, unless a row names `drop_oldest`.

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
    admin::trim::TrimTo,
    config::{BufferedPublisherSettings, StartFrom, TopicSettings, WhenFull},
    testing::{Client, PrivateServer},
};

use crate::{
    Bench, BenchResult, KEY, MAX_LEN, TIMEOUT, TYPE,
    baseline::{RawConnection, command, partition},
    drain,
    holds::{REFRESH, Stage, wait_until},
    load::{self, run_single},
    machine::{ClockSample, now_ns},
    persistence::{self, BETWEEN_REWRITES},
    publish::QUEUE,
    report::{Case, compare},
    setup,
};

const TOPIC: &str = "latest";
const HASH: &[u8] = b"latest-baseline";
const BODY_BYTES: usize = 100;
const PARTITIONS: u32 = 4;
/// The number of keys that a publisher updates in turn.
const UPDATED_KEYS: u64 = 10_000;
const BATCH: usize = 100;

/// The messages that a publisher sends.
#[derive(Clone, Copy)]
struct Workload {
    body_bytes: usize,
    keys: u64,
    partitions: u32,
}

const USUAL: Workload = Workload {
    body_bytes: BODY_BYTES,
    keys: UPDATED_KEYS,
    partitions: 1,
};
const OTHER_WORKLOADS: [Workload; 3] = [
    Workload {
        body_bytes: 1024,
        ..USUAL
    },
    Workload { keys: 10, ..USUAL },
    Workload {
        partitions: 64,
        ..USUAL
    },
];

impl Workload {
    fn title(self, api: &str, persistence: &str) -> String {
        let Self {
            body_bytes, keys, ..
        } = self;
        let partitions = describe_partitions(self.partitions);
        format!("latest: {api}, {body_bytes} B, {keys} keys, {partitions}, {persistence}")
    }
}

/// The label of a row, and the topic's `keep_latest` and `when_full`. A plain topic is a baseline.
type Row = (&'static str, bool, WhenFull);

/// The first two have default settings. Within one round, neither of them is trimmed.
const ROWS: [Row; 4] = [
    ("plain", false, WhenFull::Reject),
    ("keep_latest", true, WhenFull::Reject),
    ("plain, drop_oldest", false, WhenFull::DropOldest),
    ("keep_latest, drop_oldest", true, WhenFull::DropOldest),
];
const DEFAULT_ROWS: &[Row] = ROWS.split_at(2).0;

/// Publishes at full speed for one round, and returns the [`load::COLUMNS`].
type Api = fn(&Bench, &Streams, &str, &[Record<'_>]) -> BenchResult<Vec<f64>>;

const APIS: [(&str, Api); 3] = [
    ("blocking publish", publish),
    ("send_batch of 100", send_batch),
    ("buffered publisher", enqueue),
];

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    compare_publishing(bench, USUAL, &ROWS, "no persistence")?;
    for workload in OTHER_WORKLOADS {
        compare_publishing(bench, workload, DEFAULT_ROWS, "no persistence")?;
    }
    compare_publishing_with_aof(bench)?;
    compare_loads(bench, 100_000, BODY_BYTES, &[1, PARTITIONS, 64])?;
    compare_loads(bench, 20_000, 1024, &[1])?;
    compare_loads(bench, 100, BODY_BYTES, &[1, PARTITIONS, 64])?;
    compare_delays(bench)?;
    compare_gets(bench)?;
    compare_freeing(bench)?;
    compare_holds(bench)
}

fn compare_publishing_with_aof(bench: &Bench) -> BenchResult<()> {
    let mut titles = APIS.iter().map(|(api, _)| USUAL.title(api, "AOF"));
    let is_wanted = |title: String| {
        let mut rows = DEFAULT_ROWS.iter();
        rows.any(|(label, ..)| bench.options.wants(&title, label))
    };
    if !titles.any(is_wanted) {
        return Ok(());
    }

    // Declared first, so that it is deleted after the server has stopped.
    let dir = persistence::create_data_dir(&bench.options)?;
    let bench = persistence::start_server(bench, dir.path())?;
    BETWEEN_REWRITES.apply(&bench.server)?;
    compare_publishing(&bench, USUAL, DEFAULT_ROWS, "AOF")
}

fn compare_publishing(
    bench: &Bench,
    workload: Workload,
    rows: &[Row],
    persistence: &str,
) -> BenchResult<()> {
    let Workload {
        body_bytes,
        keys,
        partitions,
    } = workload;
    let body = drain::body(body_bytes);
    let records = (0..UPDATED_KEYS).map(|n| Record::new(TYPE, &body).key(key(n % keys)));
    let records = &*records.collect::<Vec<_>>();

    for (api_name, api) in APIS {
        let run = move |keeps_latest, when_full| {
            let name =
                format!("{TOPIC}-{body_bytes}-{keys}-{partitions}-{keeps_latest}-{when_full:?}");
            let mut topic = topic(partitions).keep_latest(keeps_latest);
            if when_full == WhenFull::DropOldest {
                topic = topic.when_full(when_full).max_len(MAX_LEN);
            }
            let buffer = BufferedPublisherSettings::default().buffer_size(QUEUE);
            let settings = bench.streams.settings().clone().with_topic(&name, topic);
            let streams = Streams::open(settings.with_buffered_publisher(&name, buffer))?;

            bench.sync_disk()?;
            let results = api(bench, &streams, &name, records);
            // A plain topic without a consumer would fill up after a few rounds.
            if when_full == WhenFull::Reject {
                streams
                    .admin()
                    .trim(name, TrimTo::Length(0))
                    .discard()
                    .apply()?;
            }
            streams.stop()?;
            results
        };

        let case = |&(label, keeps_latest, when_full): &Row| {
            let run = move || run(keeps_latest, when_full);
            if keeps_latest {
                Case::new(label, run)
            } else {
                Case::baseline(label, run)
            }
        };
        let title = workload.title(api_name, persistence);
        let cases = rows.iter().map(case).collect();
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
fn compare_loads(
    bench: &Bench,
    keys: u64,
    body_bytes: usize,
    partitions: &[u32],
) -> BenchResult<()> {
    let bare = || {
        let stage = Stage::start(bench)?;
        let keys = stage.scaled(keys);
        let mut connection = RawConnection::tcp(stage.server.port())?;
        fill_hash(&mut connection, keys, body_bytes)?;

        let start = Instant::now();
        connection.send(&command(&[b"HGETALL", HASH]))?;
        connection.lines(1 + 4 * keys as usize)?;
        Ok(vec![ms(start.elapsed())])
    };
    let library = |partitions| {
        let stage = Stage::start(bench)?;
        let keys = stage.scaled(keys);
        let streams = open(&stage.server, partitions)?;
        fill(&streams, TOPIC, keys, body_bytes)?;
        Ok(vec![ms(load_keys(&streams, keys)?)])
    };

    let mut cases = vec![Case::baseline("bare HGETALL", bare)];
    for &count in partitions {
        let label = format!("reader, {}", describe_partitions(count));
        cases.push(Case::new(label, move || library(count)));
    }
    let title = format!("latest: load of {keys} keys, {body_bytes} B");
    compare(&bench.options, &title, &["ms"], cases)
}

/// Fills the plain hash of the baselines.
fn fill_hash(connection: &mut RawConnection, keys: u64, body_bytes: usize) -> BenchResult<()> {
    let body = drain::body(body_bytes);
    let set = |n| command(&[b"HSET", HASH, key(n).as_bytes(), &body]);
    for commands in (0..keys).map(set).collect::<Vec<_>>().chunks(1000) {
        connection.send(&commands.concat())?;
        connection.lines(commands.len())?;
    }
    Ok(())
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
    let streams = open(&stage.server, PARTITIONS)?;
    fill(&streams, TOPIC, stage.scaled(UPDATED_KEYS), BODY_BYTES)?;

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

/// Compares `LatestReader::get` with `HGET`. Both read keys that exist, in turn.
fn compare_gets(bench: &Bench) -> BenchResult<()> {
    const KEYS: u64 = 1000;
    let keys = &(0..KEYS).map(key).collect::<Vec<_>>();

    let bare = || {
        let mut connection = bench.connect()?;
        fill_hash(&mut connection, KEYS, BODY_BYTES)?;
        let get = |key: &String| command(&[b"HGET", HASH, key.as_bytes()]);
        let commands: Vec<_> = keys.iter().map(get).collect();
        let mut commands = commands.iter().cycle();
        run_single(bench, 1, || {
            connection.send(commands.next().ok_or("no keys")?)?;
            Ok(connection.lines(2)?)
        })
    };
    let library = |partitions| {
        let name = format!("{TOPIC}-get-{partitions}");
        let settings = bench.streams.settings().clone();
        let settings = settings.with_topic(&name, topic(partitions));
        fill(&Streams::open(settings.clone())?, &name, KEYS, BODY_BYTES)?;

        let streams = Streams::open(settings)?;
        let reader = streams.latest_reader(&name)?;
        let mut keys = keys.iter().cycle();
        run_single(bench, 1, || {
            let found = reader.get(keys.next().ok_or("no keys")?)?;
            Ok(found.map(drop).ok_or("a key is missing")?)
        })
    };

    let mut cases = vec![Case::baseline("bare HGET", bare)];
    for count in [1, PARTITIONS, 64] {
        cases.push(Case::new(describe_partitions(count), move || {
            library(count)
        }));
    }
    let title = format!("latest: latest_reader.get, {BODY_BYTES} B");
    compare(&bench.options, &title, &load::COLUMNS, cases)
}

fn compare_freeing(bench: &Bench) -> BenchResult<()> {
    let cases = vec![
        Case::baseline(describe_partitions(PARTITIONS), || free(bench, PARTITIONS)),
        Case::new(describe_partitions(128), || free(bench, 128)),
    ];
    let title = format!("latest: freeing {UPDATED_KEYS} deletions");
    compare(&bench.options, &title, &["ms", "server CPU ms"], cases)
}

/// Deletes every key. Then times a new client, from its start until it has emptied the indexes in the background.
fn free(bench: &Bench, partitions: u32) -> BenchResult<Vec<f64>> {
    let stage = Stage::start(bench)?;
    let keys = stage.scaled(UPDATED_KEYS);

    // Without a refresh, this client frees nothing.
    let settings = settings(&stage.server, partitions);
    let streams = Streams::open(settings.clone().topic_refresh(TIMEOUT))?;
    fill(&streams, TOPIC, keys, BODY_BYTES)?;
    delete(&streams, keys)?;
    streams.stop()?;

    let pid = stage.server.pid().ok_or("the server is down")?;
    let mut client = stage.server.client()?;
    let before = ClockSample::now(pid);
    let streams = Streams::open(settings.topic_refresh(REFRESH))?;
    let publisher = streams.publisher(TOPIC)?;
    publisher.send(&Record::deletion(key(0)))?;
    for partition in 0..partitions {
        wait_until(|| count_keys(&mut client, partition) == Some(0))?;
    }
    let after = ClockSample::now(pid);

    let nanos = [after.at - before.at, after.server - before.server];
    Ok(nanos.map(|n| ms(Duration::from_nanos(n))).into())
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
    let streams = open(&stage.server, PARTITIONS)?;

    let start = Instant::now();
    let filling = stage.longest_hold(|| fill(&streams, TOPIC, keys, BODY_BYTES))?;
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
    // A publisher keeps the background work running.
    let _publisher = streams.publisher(TOPIC)?;
    let mut client = stage.server.client()?;
    let mut stored = || {
        let counts = (0..PARTITIONS).map(|p| count_keys(&mut client, p));
        counts.sum::<Option<u64>>()
    };

    stage.longest_hold(|| {
        delete(&streams, keys / 2)?;
        // Up to an eighth of an index can remain deletions.
        wait_until(|| stored().is_some_and(|count| count <= keys * 6 / 10))
    })
}

/// Returns the number of keys in a partition's index, including deletions.
fn count_keys(client: &mut Client, partition: u32) -> Option<u64> {
    let index = format!("re:xl:{{{TOPIC}}}:{partition}");
    let fields = client.command(&["HLEN", &index]).ok()?.int()?;
    Some(fields.unsigned_abs().saturating_sub(1)) // One field is the head.
}

fn topic(partitions: u32) -> TopicSettings {
    TopicSettings::default()
        .partitions(partitions)
        .keep_latest(true)
}

fn settings(server: &PrivateServer, partitions: u32) -> Settings {
    let settings = Settings::default().url(server.tcp_url());
    settings.with_topic(TOPIC, topic(partitions))
}

fn open(server: &PrivateServer, partitions: u32) -> BenchResult<Streams> {
    Ok(Streams::open(settings(server, partitions))?)
}

/// Publishes one message for each of `keys` keys.
fn fill(streams: &Streams, topic: &str, keys: u64, body_bytes: usize) -> BenchResult<()> {
    let mut publisher = streams.buffered(topic)?;
    let body = drain::body(body_bytes);
    (0..keys).try_for_each(|n| publisher.enqueue(&Record::new(TYPE, &body).key(key(n))))?;
    Ok(publisher.flush(TIMEOUT).into_result()?)
}

/// Publishes a deletion for each of the first `keys` keys.
fn delete(streams: &Streams, keys: u64) -> BenchResult<()> {
    let mut publisher = streams.buffered(TOPIC)?;
    (0..keys).try_for_each(|n| publisher.enqueue(&Record::deletion(key(n))))?;
    Ok(publisher.flush(TIMEOUT).into_result()?)
}

fn describe_partitions(count: u32) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} partition{plural}")
}

/// Returns a key that is as long as [`KEY`].
fn key(n: u64) -> String {
    format!("{n:00$}", KEY.len())
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
