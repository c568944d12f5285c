//! Measures how well consumers with default settings keep their workers busy.

use std::{
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    Message, Record, Settings, Streams,
    config::{Delivery, OnError},
};

use crate::{
    Bench, BenchResult,
    report::{Case, compare},
    setup,
};

/// The number of keys, which are divided between two partitions.
const KEYS: u32 = 1000;

#[derive(Clone, Copy)]
struct Workload {
    delivery: Delivery,
    jobs: u32,
    job_time: Duration,
    instances: u32,
    concurrency: Option<u32>,
    /// Whether each job fails once before it runs.
    is_retried: bool,
}

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let slow = bench.options.slow_job;
    let pool = Workload {
        delivery: Delivery::WorkQueue,
        jobs: 960,
        job_time: slow / 5,
        instances: 1,
        concurrency: Some(32),
        is_retried: false,
    };
    let fleet = Workload {
        jobs: 32,
        job_time: slow,
        instances: 4,
        concurrency: None,
        ..pool
    };

    let keyed = Workload {
        delivery: Delivery::Ordered,
        jobs: 3 * KEYS,
        job_time: slow / 10,
        concurrency: Some(64),
        ..pool
    };
    let cases = [
        ("64 workers, in order per key", keyed),
        (
            "in order per partition",
            Workload {
                jobs: 40,
                concurrency: None,
                ..keyed
            },
        ),
        ("32 workers", pool),
        (
            "32 workers, as retries",
            Workload {
                is_retried: true,
                ..pool
            },
        ),
        ("4 instances without a pool", fleet),
        (
            "4 instances with 2 workers",
            Workload {
                concurrency: Some(2),
                ..fleet
            },
        ),
    ];
    let cases = cases.map(|(label, w)| {
        Case::new(
            format!("{} jobs of {:?}, {label}", w.jobs, w.job_time),
            move || run(bench, w),
        )
    });
    compare(&bench.options, "slow jobs", &["jobs/s", "ms"], cases.into())
}

fn run(bench: &Bench, workload: Workload) -> BenchResult<Vec<f64>> {
    let topic = setup::group();
    let (sender, finished) = mpsc::channel();
    let mut instances = Vec::new();
    for n in 0..workload.instances {
        let settings = Settings::default().url(bench.server.url());
        let streams = Streams::open(settings.instance_name(format!("pod-{n}")))?;
        let mut builder = streams
            .consumer(&*topic)
            .name("jobs")
            .delivery(workload.delivery);
        if let Some(workers) = workload.concurrency {
            builder = builder.concurrency(workers);
        }

        if workload.is_retried {
            let delay = Duration::from_millis(10);
            builder = builder
                .on_error(OnError::Retry)
                .retries(1)
                .retry_backoff(delay)
                .retry_backoff_max(delay);
        }

        let sender = sender.clone();
        let builder = builder.handler(move |job: &Message<'_>| {
            if workload.is_retried && job.attempt() == 1 {
                return Err("first attempt".into());
            }
            thread::sleep(workload.job_time);
            Ok(sender.send(())?)
        });
        instances.push((builder.start()?, streams));
    }

    let publisher = bench.streams.publisher(&*topic)?;
    let mut rng = fastrand::Rng::with_seed(1);
    let mut key = |n: u32| (2 * rng.u32(..KEYS / 2) + n % 2).to_string();
    let jobs: Vec<_> = (0..workload.jobs)
        .map(|n| Record::new("Job", b"").key(key(n)).partition(n % 2))
        .collect();
    let started = Instant::now();
    for result in publisher.send_batch(&jobs) {
        result?;
        finished.recv_timeout(Duration::from_mins(1))?;
    }

    let seconds = started.elapsed().as_secs_f64();
    Ok(vec![f64::from(workload.jobs) / seconds, seconds * 1000.0])
}
