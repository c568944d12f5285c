//! Measures the default wait for the replicas in sync, with one and two replicas on the server's cores.

mod consumers;

use streamlane::{Record, Streams, config::TopicSettings, testing::PrivateServer};

use crate::{
    Bench, BenchResult, KEY, TIMEOUT, TYPE,
    baseline::{RawConnection, command, xadd},
    drain,
    load::{self, run_concurrent, run_single},
    publish::TOPIC,
    report::{Case, compare},
    setup,
};

const GROUP: &str = "replicas:";
const THREADS: usize = 8;

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    // A replica needs a server with plain TCP.
    if !bench.options.wants_any_of(GROUP) || bench.options.tls {
        return Ok(());
    }

    let config = ["repl-diskless-sync no"];
    let bench = &Bench::start(bench.options.clone(), bench.placement.clone(), &config)?;
    let mut replicas: Vec<PrivateServer> = Vec::new();
    for count in 1..=2 {
        let replica = bench.start_server()?;
        setup::replicate(&bench.server, &replica)?;
        replicas.push(replica);

        for &size in &bench.options.bodies {
            let title = |load| format!("{GROUP} {count}, {load}, {size} B");
            let body = drain::body(size);
            compare_sends(bench, &title("one thread"), count, 1, &body)?;
            compare_sends(bench, &title("eight threads"), count, THREADS, &body)?;
            compare_backlogs(bench, &title("buffered"), count, &body)?;
        }
    }
    drop(replicas);
    consumers::measure(bench)
}

/// Opens a client whose topic has this `wait_for_replicas`.
fn open(bench: &Bench, name: &str, replicas: Option<u32>) -> BenchResult<Streams> {
    let mut settings = bench.streams.settings().clone();
    settings.buffered_publishers.clear();
    let topic = replicas
        .into_iter()
        .fold(settings.topic(name), TopicSettings::wait_for_replicas);
    Ok(Streams::open(settings.with_topic(name, topic))?)
}

fn compare_sends(
    bench: &Bench,
    title: &str,
    count: u32,
    threads: usize,
    body: &[u8],
) -> BenchResult<()> {
    let wait = command(&[b"WAIT", count.to_string().as_bytes(), b"5000"]);
    let bytes = [xadd(TOPIC, body), wait].concat();
    let confirmation = format!(":{count}\r\n");
    let round_trip = |connection: &mut RawConnection| -> BenchResult<()> {
        connection.send(&bytes)?;
        Ok(connection.lines_ending_with(3, confirmation.as_bytes())?)
    };
    let sockets = (0..threads).map(|_| bench.connect());
    let mut sockets = sockets.collect::<Result<Vec<_>, _>>()?;

    let streams = open(bench, TOPIC, None)?;
    let publisher = streams.publisher(TOPIC)?;
    let publish = || -> BenchResult<()> {
        publisher.publish(KEY, TYPE, body)?;
        Ok(())
    };

    let cases = vec![
        Case::baseline("XADD and WAIT, a socket per thread", || {
            let callers = sockets.iter_mut().map(|socket| || round_trip(socket));
            run_concurrent(bench, 1, callers.collect())
        }),
        Case::new("publish", || {
            setup::check_in_sync(&streams, count)?;
            run_concurrent(bench, 1, vec![publish; threads])
        }),
    ];
    compare(&bench.options, title, &load::COLUMNS, cases)
}

/// Each call enqueues a backlog and flushes it.
fn compare_backlogs(bench: &Bench, title: &str, count: u32, body: &[u8]) -> BenchResult<()> {
    let messages = (bench.options.entries / 10) as usize;
    let record = Record::new(TYPE, body).key(KEY);
    let run = |streams: &Streams| {
        let mut publisher = streams.buffered(TOPIC)?;
        run_single(bench, messages, || {
            for _ in 0..messages {
                publisher.enqueue(&record)?;
            }
            publisher.flush(TIMEOUT).into_result()?;
            Ok(())
        })
    };

    let unconfirmed = open(bench, TOPIC, Some(0))?;
    let confirmed = open(bench, TOPIC, None)?;
    let cases = vec![
        Case::baseline("enqueue, wait_for_replicas = 0", || {
            let results = run(&unconfirmed)?;
            // Otherwise the next case would wait for these messages too.
            setup::wait_for_replicas(&bench.server)?;
            Ok(results)
        }),
        Case::new("enqueue", || {
            let results = run(&confirmed)?;
            setup::check_in_sync(&confirmed, count)?;
            Ok(results)
        }),
    ];
    compare(&bench.options, title, &load::COLUMNS, cases)
}
