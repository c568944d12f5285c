//! Measures publish-to-handler latency under a fixed-rate, open-loop load.

use std::{
    sync::{
        atomic::{AtomicU32, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::Duration,
};

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use rustix::net::RecvFlags;
use streamlane::{Message, config::StartFrom, consumer::LaneState, testing::eventually};

use crate::{
    Bench, BenchResult,
    baseline::{Request, fields, stream, xadd},
    drain,
    machine::{ClockSample, minimize_timer_slack, now_ns, sleep_until},
    report::{Case, compare},
};

pub(crate) const TOPIC: &str = "latency";

/// Messages per second.
const RATE: u64 = 10_000;
/// How long a spinning lane polls its socket before it sleeps.
const SPIN: Duration = Duration::from_micros(100);
/// Lines per `XADD` reply.
const LINES: u64 = 2;
const TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    for &size in &bench.options.bodies {
        let title = format!("publish to handler: {size} B, {RATE} messages/s");
        let columns = ["p50 us", "p99 us", "publisher and reader CPU us/msg"];
        let cases = vec![
            Case::baseline("bare socket", || baseline(bench, size)),
            Case::new("message handler", || lane(bench, size, Duration::ZERO)),
            Case::new("message handler, spinning", || lane(bench, size, SPIN)),
        ];
        compare(&bench.options, &title, &columns, cases)?;
    }
    Ok(())
}

fn baseline(bench: &Bench, size: usize) -> BenchResult<Vec<f64>> {
    let mut cursor = newest(bench, size)?.into_bytes();
    let (mut connection, mut request) = (bench.connect()?, Request::new(&stream(TOPIC), 100));
    let mut times = Latencies::new(bench.options.paced)?;
    let deadline = now_ns() + TIMEOUT.as_nanos() as u64;
    thread::scope(|s| {
        let reader = s.spawn(move || -> BenchResult<Latencies> {
            while times.left > 0 {
                connection.send(request.after(&cursor))?;
                if connection.entries(&mut cursor, |body| times.add(body))? == 0
                    && now_ns() > deadline
                {
                    return Err("timed out waiting for messages".into());
                }
            }
            Ok(times)
        });
        let used = publish(bench, size)?;
        let times = reader.join().map_err(|_| "the reader panicked")??;
        Ok(times.results(used))
    })
}

fn lane(bench: &Bench, size: usize, spin: Duration) -> BenchResult<Vec<f64>> {
    static NEXT_ID: AtomicU32 = AtomicU32::new(0);
    newest(bench, size)?;
    let (done, all) = mpsc::sync_channel(1);
    let lent = Mutex::new(Some(Latencies::new(bench.options.paced)?));
    let consumer = bench
        .streams
        .consumer(TOPIC)
        .name(format!("latency-{}", NEXT_ID.fetch_add(1, Relaxed)))
        .start_from(StartFrom::Now)
        .spin(spin)
        .messages(move |_| {
            let times = lent.lock().take();
            let mut times = times.expect("the topic has one partition");
            let done = done.clone();
            move |m: &Message<'_>| {
                times.add(m.body());
                if times.left == 0 {
                    let _ = done.try_send(times.clone());
                }
                Ok(())
            }
        })
        .start()?;
    if !eventually(TIMEOUT, || {
        consumer.partitions()[0].state == LaneState::Running
    }) {
        return Err("the lane did not start".into());
    }
    let used = publish(bench, size)?;
    let results = all.recv_timeout(TIMEOUT)?.results(used);
    consumer.stop();
    Ok(results)
}

/// Adds a message, and returns its id.
fn newest(bench: &Bench, size: usize) -> BenchResult<String> {
    let (key, body) = (stream(TOPIC), drain::body(size));
    let head: [&[u8]; 3] = [b"XADD", key.as_bytes(), b"*"];
    let id = bench
        .server
        .command(&[&head[..], &fields(&body)].concat())?;
    Ok(id.text())
}

/// Publishes timestamped messages at `RATE`. Returns the process CPU time used, in microseconds.
fn publish(bench: &Bench, size: usize) -> BenchResult<f64> {
    thread::scope(|s| {
        let publisher = s.spawn(|| -> BenchResult<f64> {
            minimize_timer_slack();
            let mut connection = bench.connect()?;
            let body = drain::body(size);
            let mut bytes = xadd(TOPIC, &body);
            let stamp = offset_of(&body, &bytes).ok_or("no body in the command")?;
            let before = ClockSample::now(bench.server_pid()?);
            let start = now_ns();
            let mut reply_lines = 0;
            for i in 0..bench.options.paced {
                sleep_until(start + i * 1_000_000_000 / RATE);
                bytes[stamp..stamp + 8].copy_from_slice(&now_ns().to_le_bytes());
                connection.send(&bytes)?;
                reply_lines += connection.line_ends(RecvFlags::DONTWAIT)?;
            }
            // Wait for all replies: closing early could discard commands that the server has not
            // read.
            while reply_lines < bench.options.paced * LINES {
                reply_lines += connection.line_ends(RecvFlags::empty())?;
            }
            let after = ClockSample::now(bench.server_pid()?);
            Ok((after.client - before.client) as f64 / 1e3)
        });
        publisher.join().map_err(|_| "the publisher panicked")?
    })
}

fn offset_of(part: &[u8], whole: &[u8]) -> Option<usize> {
    whole.windows(part.len()).position(|w| w == part)
}

/// The latency histogram and the number of messages still expected.
#[derive(Clone)]
struct Latencies {
    took: Histogram<u64>,
    left: u64,
}

impl Latencies {
    fn new(messages: u64) -> BenchResult<Self> {
        Ok(Self {
            took: Histogram::new(3)?,
            left: messages,
        })
    }

    fn add(&mut self, body: &[u8]) {
        let sent = body.first_chunk().map_or(0, |b| u64::from_le_bytes(*b));
        // The histogram resizes automatically, so recording cannot fail.
        let _ = self.took.record(now_ns().saturating_sub(sent));
        self.left -= 1;
    }

    fn results(&self, used_us: f64) -> Vec<f64> {
        let at = |q| self.took.value_at_quantile(q) as f64 / 1e3;
        vec![at(0.5), at(0.99), used_us / self.took.len() as f64]
    }
}
