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
use redis::Value;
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
pub(crate) const RATE: u64 = 10_000;
/// How long a spinning lane polls its socket before it sleeps.
const SPIN: Duration = Duration::from_micros(100);
/// Lines per `XADD` reply.
const LINES: u64 = 2;
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    if bench.options.tls {
        return Ok(()); // The paced publisher reads replies from the raw socket.
    }

    for &size in &bench.options.bodies {
        let title = format!("publish to handler: {size} B, {RATE} messages/s");
        let columns = ["p50 us", "p99 us", "publisher and reader CPU us/msg"];
        let messages = bench.options.paced;
        let cases = vec![
            Case::baseline("bare socket", || {
                Ok(baseline(bench, size, messages)?.columns())
            }),
            Case::new("message handler", || {
                Ok(lane(bench, size, messages, Duration::ZERO)?.columns())
            }),
            Case::new("message handler, spinning", || {
                Ok(lane(bench, size, messages, SPIN)?.columns())
            }),
        ];
        compare(&bench.options, &title, &columns, cases)?;
    }

    Ok(())
}

/// The result of one round.
pub(crate) struct Round {
    pub(crate) times: Histogram<u64>,
    /// Per message.
    cpu_us: f64,
}

impl Round {
    pub(crate) fn columns(&self) -> Vec<f64> {
        let at = |q| self.times.value_at_quantile(q) as f64 / 1e3;
        vec![at(0.5), at(0.99), self.cpu_us]
    }
}

pub(crate) fn baseline(bench: &Bench, size: usize, messages: u64) -> BenchResult<Round> {
    let mut cursor = newest(bench, size)?.into_bytes();
    let mut connection = bench.connect()?;
    let mut request = Request::new(&stream(TOPIC), 100);
    run_reader(bench, size, messages, |times| {
        connection.send(request.after(&cursor))?;
        Ok(connection.entries(&mut cursor, |body| times.add(body))?)
    })
}

/// Reads raw values, which is faster than the crate's typed replies.
pub(crate) fn redis_crate(bench: &Bench, size: usize, messages: u64) -> BenchResult<Round> {
    fn items(value: &Value) -> &[Value] {
        value.as_sequence().unwrap_or_default()
    }

    let mut cursor = newest(bench, size)?.into_bytes();
    let mut connection = bench.connect_redis_crate()?;
    let key = stream(TOPIC);
    run_reader(bench, size, messages, |times| {
        let args = ("BLOCK", 1000, "COUNT", 100, "STREAMS", &key, &cursor);
        let reply: Value = redis::cmd("XREAD").arg(args).query(&mut connection)?;
        let entries = items(&reply)
            .first()
            .map_or(&[][..], |stream| items(&items(stream)[1]));
        for entry in entries {
            if let [Value::BulkString(id), fields] = items(entry)
                && let [_, Value::BulkString(body), ..] = items(fields)
            {
                times.add(body);
                cursor.clone_from(id);
            } else {
                return Err("unexpected entry".into());
            }
        }

        Ok(entries.len())
    })
}

/// Publishes while another thread calls `read`, which returns the number of messages it received.
fn run_reader(
    bench: &Bench,
    size: usize,
    messages: u64,
    mut read: impl FnMut(&mut Latencies) -> BenchResult<usize> + Send,
) -> BenchResult<Round> {
    let mut times = Latencies::new(messages)?;
    let deadline = now_ns() + TIMEOUT.as_nanos() as u64;
    thread::scope(|s| {
        let reader = s.spawn(move || -> BenchResult<Latencies> {
            while times.left > 0 {
                if read(&mut times)? == 0 && now_ns() > deadline {
                    return Err("timed out waiting for messages".into());
                }
            }
            Ok(times)
        });
        let cpu_us = publish(bench, size, messages)?;
        let times = reader.join().map_err(|_| "the reader panicked")??.took;
        Ok(Round { times, cpu_us })
    })
}

pub(crate) fn lane(
    bench: &Bench,
    size: usize,
    messages: u64,
    spin: Duration,
) -> BenchResult<Round> {
    lane_with(bench, size, messages, spin, || {
        publish(bench, size, messages)
    })
}

/// Like [`lane`], with a replacement for [`publish`].
pub(crate) fn lane_with(
    bench: &Bench,
    size: usize,
    messages: u64,
    spin: Duration,
    publish: impl FnOnce() -> BenchResult<f64>,
) -> BenchResult<Round> {
    static NEXT_ID: AtomicU32 = AtomicU32::new(0);

    newest(bench, size)?;
    let (done, all) = mpsc::sync_channel(1);
    let lent = Mutex::new(Some(Latencies::new(messages)?));
    let consumer = bench
        .streams
        .consumer(TOPIC)
        .name(format!("latency-{}", NEXT_ID.fetch_add(1, Relaxed)))
        .start_from(StartFrom::Now)
        .spin(spin)
        .handler_factory(move |_| {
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

    let cpu_us = publish()?;
    let times = all.recv_timeout(TIMEOUT)?.took;
    let _ = consumer.stop();
    Ok(Round { times, cpu_us })
}

/// Adds a message, and returns its id.
fn newest(bench: &Bench, size: usize) -> BenchResult<String> {
    let key = stream(TOPIC);
    let body = drain::body(size);
    let head: [&[u8]; 3] = [b"XADD", key.as_bytes(), b"*"];
    let id = bench
        .server
        .command(&[&head[..], &fields(&body)].concat())?;
    Ok(id.text())
}

/// Publishes timestamped messages at `RATE`. Returns the process CPU time per message, in microseconds.
fn publish(bench: &Bench, size: usize, messages: u64) -> BenchResult<f64> {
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
            for i in 0..messages {
                sleep_until(start + i * 1_000_000_000 / RATE);
                bytes[stamp..stamp + 8].copy_from_slice(&now_ns().to_le_bytes());
                connection.send(&bytes)?;
                reply_lines += connection.line_ends(RecvFlags::DONTWAIT)?;
            }

            // Wait for all replies: closing early could discard commands that the server has not
            // read.
            while reply_lines < messages * LINES {
                reply_lines += connection.line_ends(RecvFlags::empty())?;
            }

            let after = ClockSample::now(bench.server_pid()?);
            Ok((after.client - before.client) as f64 / 1e3 / messages as f64)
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
    /// The number of messages after the warm-up.
    measured: u64,
}

impl Latencies {
    fn new(messages: u64) -> BenchResult<Self> {
        Ok(Self {
            took: Histogram::new_with_max(TIMEOUT.as_nanos() as u64, 3)?,
            left: messages,
            measured: messages - messages / 20,
        })
    }

    fn add(&mut self, body: &[u8]) {
        let sent = body.first_chunk().map_or(0, |b| u64::from_le_bytes(*b));
        if self.left <= self.measured {
            self.took.saturating_record(now_ns().saturating_sub(sent));
        }
        self.left -= 1;
    }
}
