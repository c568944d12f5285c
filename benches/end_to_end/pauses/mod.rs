//! Measures how long messages wait during a deployment, the loss of a machine or a failover.
//!
//! Three instances run one consumer of each delivery mode, with default settings. A message's wait starts when it is due
//! to be published, and ends with its first handler call. Redis's own pause is the longest time for which no server
//! accepted a write from a bare client. With `--tls`, the instances, replication and the cluster bus use TLS.

mod events;
mod servers;
mod service;
mod traffic;

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use self::{
    events::{EVENTS, Event},
    servers::Servers,
    service::Service,
    traffic::{Deliveries, MODES, PUBLISH_INTERVAL},
};
use crate::{
    Bench, BenchResult,
    options::Options,
    report::{self, Samples},
    tls::Pki,
};

const TITLE: &str = "pauses";
/// The seconds of traffic before an event.
const LEAD_SECONDS: u32 = 3;
/// The seconds to wait for the last messages. Longer than `lease_ttl`.
const DRAIN_SECONDS: u32 = 60;
/// The number of messages per value of a timeline.
const MESSAGES_PER_STEP: usize = 20;

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let options = &bench.options;
    let is_wanted = |event: &&Event| options.wants(TITLE, event.label);
    let events: Vec<_> = EVENTS.iter().filter(is_wanted).collect();
    if events.is_empty() {
        return Ok(());
    }

    log::set_logger(&LOGGED_ERRORS).map_err(|e| e.to_string())?;
    log::set_max_level(log::LevelFilter::Error);

    let pki = options.tls.then(Pki::new);
    print_table(&events, options, pki.as_ref())?;

    // Without this, a smoke test would cover only one transport.
    if cfg!(feature = "tls") && options.is_smoke && !options.tls {
        print_table(&events, options, Some(&Pki::new()))?;
    }

    log::set_max_level(log::LevelFilter::Off);
    Ok(())
}

fn print_table(events: &[&Event], options: &Options, pki: Option<&Pki>) -> BenchResult<()> {
    let transport = if pki.is_some() { ", with TLS" } else { "" };
    println!("\n**{TITLE}: longest wait of any message, ms{transport}**\n");
    println!(
        "| | Redis's pause | ordered | leased queue | work queue | undelivered | errors logged |"
    );
    println!("|---|---|---|---|---|---|---|");
    let mut timelines = Vec::new();
    for &event in events {
        let mut rounds =
            report::with_progress(options.rounds, |_| run(event, pki, options.event_second))?;
        print_row(event, &rounds);

        rounds.sort_by(|a, b| longest(&a.waits[0]).total_cmp(&longest(&b.waits[0])));
        timelines.push((event, rounds.swap_remove(rounds.len() / 2)));
    }

    print_timelines(&timelines);
    Ok(())
}

/// The result of staging one event once.
struct Round {
    redis_pause: Duration,
    /// The wait of each message in milliseconds, for each of the [`MODES`].
    waits: [Vec<f64>; MODES.len()],
    undelivered: usize,
    errors: u64,
}

fn run(event: &Event, pki: Option<&Pki>, second: Duration) -> BenchResult<Round> {
    let lead = second * LEAD_SECONDS;
    let duration = lead + second * event.seconds;
    let deliveries = Deliveries::new(duration);
    let builder = pki.map_or_default(Pki::server).tcp();
    let servers = Servers::start(event.topology, &builder)?;
    let mut service = Service::start(&servers, pki, &deliveries, event.has_relay)?;
    let publisher = service.publisher()?;

    // A random delay keeps the event from always falling on the same point between two lease renewals.
    thread::sleep(second.mul_f64(1.0 + 2.0 * fastrand::f64()));

    let errors_before = LOGGED_ERRORS.0.load(Relaxed);
    let is_finished = AtomicBool::new(false);
    let start = Instant::now();
    let deadline = start + duration + second * DRAIN_SECONDS;
    let idle_for = if event.starts_idle {
        lead
    } else {
        Duration::ZERO
    };

    let redis_pause = thread::scope(|scope| {
        let probe = scope.spawn(|| traffic::longest_pause(servers.nodes(), &is_finished));
        scope.spawn(|| traffic::publish(&publisher, deliveries.len(), start, idle_for, deadline));

        thread::sleep(lead);
        let staged = (event.stage)(&servers, &mut service, second);
        if staged.is_ok() {
            deliveries.wait(deadline);
        }

        is_finished.store(true, Relaxed);
        let pause = probe.join().map_err(|_| "the probe panicked")?;
        staged.and(pause)
    })?;

    Ok(Round {
        redis_pause,
        waits: deliveries.waits(start),
        undelivered: deliveries.missing(),
        errors: LOGGED_ERRORS.0.load(Relaxed) - errors_before,
    })
}

fn longest(waits: &[f64]) -> f64 {
    waits.iter().copied().fold(0.0, f64::max)
}

fn print_row(event: &Event, rounds: &[Round]) {
    let times = |round: &Round| {
        let mut times = vec![round.redis_pause.as_secs_f64() * 1e3];
        times.extend(round.waits.iter().map(|waits| longest(waits)));
        times
    };
    let samples: Samples = rounds.iter().map(times).collect();
    let cells: Vec<_> = (0..=MODES.len())
        .map(|c| report::spread(&report::column(&samples, c)))
        .collect();

    let undelivered: usize = rounds.iter().map(|round| round.undelivered).sum();
    let errors: u64 = rounds.iter().map(|round| round.errors).sum();
    println!(
        "| {} | {} | {undelivered} | {errors} |",
        event.label,
        cells.join(" | ")
    );
}

/// Prints the input of `chart.py`.
fn print_timelines(timelines: &[(&Event, Round)]) {
    let step = PUBLISH_INTERVAL * MESSAGES_PER_STEP as u32;
    println!("\n**timelines: ordered consumer, median round**\n");
    println!("| | longest wait in ms, for each {step:?} from {LEAD_SECONDS} s before the event |");
    println!("|---|---|");
    for (event, round) in timelines {
        let steps = round.waits[0].chunks(MESSAGES_PER_STEP);
        let values: Vec<_> = steps.map(|w| format!("{:.1}", longest(w))).collect();
        println!("| {} | {} |", event.label, values.join(" "));
    }
}

static LOGGED_ERRORS: ErrorCounter = ErrorCounter(AtomicU64::new(0));

struct ErrorCounter(AtomicU64);

impl log::Log for ErrorCounter {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() == log::Level::Error
    }

    fn log(&self, record: &log::Record<'_>) {
        if self.enabled(record.metadata()) {
            self.0.fetch_add(1, Relaxed);
        }
    }

    fn flush(&self) {}
}
