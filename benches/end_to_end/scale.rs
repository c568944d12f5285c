//! Measures a service with many topics: its idle cost, its latency beside idle lanes, and its throughput.

use std::{
    collections::BTreeSet,
    fs, thread,
    time::{Duration, Instant},
};

use streamlane::{
    Consumer, Message, Publisher, Streams,
    config::{Delivery, TopicSettings},
    consumer::LaneState,
    testing::{PrivateServer, eventually},
};

use crate::{
    Bench, BenchResult, KEY, TYPE, drain, load,
    machine::now_ns,
    publish,
    report::{self, Case, Samples, column, ratio, spread},
};

const BODY_BYTES: usize = 100;
const PARTITIONS: usize = 4;
const TOPICS_PER_CONSUMER: usize = 4;
const TAILS: [f64; 2] = [99.0, 99.9];

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let wants = |part| !bench.options.tls && bench.options.wants("scale", part);
    if wants("idle cost") {
        idle_cost(bench)?;
    }
    if wants("idle latency") {
        idle_latency(bench)?;
    }
    if wants("throughput") {
        throughput(bench)?;
    }
    Ok(())
}

/// An idle process and its server.
struct IdleService {
    label: String,
    partitions: usize,
    /// Excludes one thread per partition.
    threads: usize,
    _publishers: Vec<Publisher>,
    _consumers: Vec<Consumer>,
    _streams: Streams,
    server: PrivateServer,
}

impl IdleService {
    /// Starts consumers with this delivery mode, or only publishers.
    fn start(bench: &Bench, mode: Option<Delivery>) -> BenchResult<Self> {
        let threads = || fs::read_dir("/proc/self/task").map(Iterator::count);
        let server = PrivateServer::builder().start()?;
        let before = threads()?;
        let streams = Streams::connect(server.url())?;

        let count = bench.options.idle_consumers;
        let mut publishers = Vec::new();
        let mut consumers = Vec::new();
        let label = if let Some(delivery) = mode {
            create_topics(bench, &streams)?;
            consumers = start_consumers(bench, &streams, delivery)?;
            format!("{count} {delivery:?} consumers x {PARTITIONS} partitions")
        } else {
            for n in 0..count * TOPICS_PER_CONSUMER {
                let publisher = streams.publisher(topic(n))?;
                publisher.publish(KEY, TYPE, "")?;
                publishers.push(publisher);
            }
            format!("publishers of {} topics", publishers.len())
        };

        let partitions = consumers.len() * PARTITIONS;
        Ok(Self {
            label,
            partitions,
            threads: threads()?.saturating_sub(before + partitions),
            _publishers: publishers,
            _consumers: consumers,
            _streams: streams,
            server,
        })
    }
}

/// Runs the idle services at the same time, each on its own server.
fn idle_cost(bench: &Bench) -> BenchResult<()> {
    let options = &bench.options;
    let mut services = vec![IdleService::start(bench, None)?];
    for delivery in [Delivery::Ordered, Delivery::WorkQueue] {
        services.push(IdleService::start(bench, Some(delivery))?);
    }

    thread::sleep(options.idle_window);
    for service in &services {
        service.server.command(&["CONFIG", "RESETSTAT"])?;
    }

    let start = Instant::now();
    let mut readings = vec![Vec::new(); services.len()];
    for round in 0..=options.rounds {
        if round > 0 {
            thread::sleep(options.idle_window);
        }
        for (IdleService { server, .. }, readings) in services.iter().zip(&mut readings) {
            let [commands, user, system] = info(
                server,
                ["total_commands_processed", "used_cpu_user", "used_cpu_sys"],
            )?;
            // Each `INFO` is itself a command.
            readings.push([
                start.elapsed().as_secs_f64(),
                commands - round as f64,
                (user + system) * 100.0,
            ]);
        }
    }

    println!(
        "\n**scale: idle cost**\n\nThreads and connections exclude one per consumed partition.\n"
    );
    println!(
        "| | threads | connections | commands/s, including those in scripts | server CPU, % | most frequent |"
    );
    println!("|---|---|---|---|---|---|");

    for (service, readings) in services.iter().zip(readings) {
        let [clients] = info(&service.server, ["connected_clients"])?;
        let rate = |c: usize| {
            let rates = readings
                .windows(2)
                .map(|r| (r[1][c] - r[0][c]) / (r[1][0] - r[0][0]));
            spread(&rates.collect::<Vec<_>>())
        };
        println!(
            "| {} | {} | {} | {} | {} | {} |",
            service.label,
            service.threads,
            clients - 1.0 - service.partitions as f64,
            rate(1),
            rate(2),
            frequent_commands(&service.server, start.elapsed())?,
        );
    }

    Ok(())
}

pub(crate) fn info<const N: usize>(
    server: &PrivateServer,
    names: [&str; N],
) -> BenchResult<[f64; N]> {
    let text = server.command(&["INFO"])?.text();
    let mut values = [0.0; N];
    for (name, value) in names.into_iter().zip(&mut values) {
        let found = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        *value = found.ok_or("a field is missing from INFO")?.parse()?;
    }
    Ok(values)
}

/// Lists the most frequent commands with their calls per second.
pub(crate) fn frequent_commands(server: &PrivateServer, elapsed: Duration) -> BenchResult<String> {
    let text = server.command(&["INFO", "commandstats"])?.text();
    let counts = text.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
        let rate = rest.split(',').next()?.parse::<f64>().ok()? / elapsed.as_secs_f64();
        (rate >= 0.5).then(|| (rate.round() as i64, name.replace('|', " ")))
    });
    let counts: BTreeSet<_> = counts.collect();
    let top = counts
        .iter()
        .rev()
        .take(6)
        .map(|(rate, name)| format!("{name} {rate}"));
    Ok(top.collect::<Vec<_>>().join(", "))
}

fn topic(n: usize) -> String {
    format!("idle-{n}")
}

fn create_topics(bench: &Bench, streams: &Streams) -> BenchResult<()> {
    let admin = streams.admin();
    for n in 0..bench.options.idle_consumers {
        admin.create(
            topic(n),
            TopicSettings::default().partitions(PARTITIONS as u32),
        )?;
    }
    Ok(())
}

/// Starts one consumer per topic, and lets each process a message per partition.
fn start_consumers(
    bench: &Bench,
    streams: &Streams,
    delivery: Delivery,
) -> BenchResult<Vec<Consumer>> {
    let mut consumers = Vec::new();
    for n in 0..bench.options.idle_consumers {
        let builder = streams.consumer(topic(n)).name("idle").delivery(delivery);
        consumers.push(builder.handler(|_: &Message<'_>| Ok(())).start()?);
    }

    let is_running = |c: &Consumer| {
        c.partitions()
            .iter()
            .filter(|p| p.state == LaneState::Running)
            .count()
            >= PARTITIONS
    };
    if !eventually(Duration::from_mins(1), || consumers.iter().all(is_running)) {
        return Err("the idle consumers did not start".into());
    }

    // A separate client, so that the measured one has no publisher state.
    let writer = Streams::open(streams.settings().clone())?;
    for n in 0..consumers.len() {
        let publisher = writer.publisher(topic(n))?;
        for _ in 0..PARTITIONS {
            publisher.publish("", TYPE, "")?;
        }
    }

    drop(writer);
    thread::sleep(bench.options.idle_window / 5);
    Ok(consumers)
}

/// Times blocking publishes beside idle consumers. A round is long enough to include a read of every lane.
fn idle_latency(bench: &Bench) -> BenchResult<()> {
    create_topics(bench, &bench.streams)?;
    let publisher = bench.streams.publisher(publish::TOPIC)?;
    let body = drain::body(BODY_BYTES);
    let alone = || {
        let mut call = || Ok(publisher.publish(KEY, TYPE, &body).map(drop)?);
        let window = bench.options.idle_window.as_nanos() as u64;
        load::time(&mut call, now_ns() + window / 100)?;
        let times = load::time(&mut call, now_ns() + window)?;
        Ok(Vec::from(
            TAILS.map(|p| times.value_at_percentile(p) as f64 / 1e3),
        ))
    };
    let mut cases = [
        Case::baseline("alone", alone),
        Case::new("alone again", alone),
        Case::new("beside idle consumers", || {
            let _idle = start_consumers(bench, &bench.streams, Delivery::Ordered)?;
            alone()
        }),
    ];
    let results = report::measure(bench.options.rounds, &mut cases)?;
    print_header("idle latency, us");

    let lanes = bench.options.idle_consumers * PARTITIONS;
    for (c, p) in TAILS.iter().enumerate() {
        let label = format!("blocking publish p{p}, beside {lanes} idle lanes against none");
        print_row(&label, c, &results[2], &results[0], &results[1]);
    }
    Ok(())
}

fn throughput(bench: &Bench) -> BenchResult<()> {
    let body = &drain::body(BODY_BYTES);
    print_header("throughput");
    for &count in &bench.options.counts {
        let bare = || publish::untrimmed_pipeline(bench, body, count as usize);
        let mut cases = [
            Case::baseline("bare pipeline", bare),
            Case::new("bare pipeline again", bare),
            Case::new("streamlane", || {
                publish::shared_batches(bench, body, count as usize)
            }),
        ];
        let results = report::measure(bench.options.rounds, &mut cases)?;
        for c in [0, 3, 4] {
            let label = format!(
                "batches of {count} against an untrimmed pipeline, {}",
                load::COLUMNS[c]
            );
            print_row(&label, c, &results[2], &results[0], &results[1]);
        }

        let results = drain::work_queue(bench, body, count)?;
        for (handler, samples) in [("batch", &results[2]), ("message", &results[3])] {
            for (c, unit) in drain::COLUMNS.iter().enumerate() {
                let label = format!("work queue, batches of {count}, {handler} handler, {unit}");
                print_row(&label, c, samples, &results[0], &results[1]);
            }
        }
    }

    Ok(())
}

fn print_header(title: &str) {
    println!("\n**scale: {title}**\n");
    println!("| | result | baseline | x | baseline against itself |\n|---|---|---|---|---|");
}

/// Prints column `c` with its ratio to the baseline. `repeated` is a second run of the baseline.
fn print_row(label: &str, c: usize, result: &Samples, baseline: &Samples, repeated: &Samples) {
    let [result, baseline, repeated] = [result, baseline, repeated].map(|s| column(s, c));
    let noise = repeated.iter().zip(&baseline).map(|(a, b)| a / b);
    println!(
        "| {label} | {} | {} | {:.2} | {:.2} [{:.2}-{:.2}] |",
        spread(&result),
        spread(&baseline),
        ratio(&result, &baseline),
        ratio(&repeated, &baseline),
        noise.clone().fold(f64::INFINITY, f64::min),
        noise.fold(0.0, f64::max),
    );
}
