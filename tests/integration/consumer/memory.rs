//! Consumer memory is bounded by `batch_bytes`, regardless of `batch_size`.

use std::{
    env, fs,
    process::{Command, Stdio},
    sync::{
        Barrier,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use streamlane::*;

use crate::support::{
    process::{current_test, is_child},
    *,
};

const PARTITIONS: u32 = 4;
const MESSAGES_PER_PARTITION: usize = 2;
const BODY: usize = 4_000_000;

/// Default of `batch_bytes`.
const BUDGET: usize = 256 * 1024;

/// Allowance for thread stacks and allocator overhead. Too small for a second message in each lane.
const SLACK: usize = 8 << 20;

/// Environment variable with the server URL.
const URL: &str = "STREAMLANE_BUDGET_URL";

#[test]
fn lane_buffers_one_large_message_at_a_time() {
    if is_child(URL) {
        return entry();
    }

    let server = server();
    let settings = settings(&server.url(), "large", PARTITIONS).publish_timeout(TOO_LONG);
    let publisher = Streams::open(settings).unwrap().publisher("large").unwrap();
    let body = vec![b'x'; BODY];
    for n in 0..PARTITIONS * MESSAGES_PER_PARTITION as u32 {
        let message = Record::new("T", &body).partition(n % PARTITIONS);
        publisher.send(&message).unwrap();
    }

    // Measure in a child process to exclude other tests.
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", &current_test(), "--nocapture"])
        .env(URL, server.url())
        .stdout(Stdio::null())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let used: usize = stderr.trim().parse().unwrap_or_else(|_| panic!("{stderr}"));

    // Each lane holds one message plus 25% spare capacity.
    let bound = PARTITIONS as usize * (BODY + BODY / 4 + BUDGET);
    assert!(used < bound + SLACK, "used {used} bytes, limit {bound}");
    assert!(
        used > PARTITIONS as usize * BODY,
        "{used} bytes is implausibly low"
    );
}

/// Entry point of the child process. Prints the peak memory growth while every lane holds a
/// message.
fn entry() {
    let url = env::var(URL).unwrap();
    let before = resident_bytes();
    let lanes: &Barrier = Box::leak(Box::new(Barrier::new(PARTITIONS as usize)));
    let peak: &AtomicUsize = Box::leak(Box::default());

    // Large replies are slow on a busy machine.
    let settings = settings(&url, "large", PARTITIONS).connect_timeout(2 * WAIT_TIMEOUT);
    let consumer = Streams::open(settings)
        .unwrap()
        .consumer("large")
        .name("c")
        .lease_ttl(2 * TOO_LONG)
        .takeover_timeout(NEVER)
        .read_timeout(WAIT_TIMEOUT);
    let consumer = consumer.batch_size(100).handler(move |m: &Message<'_>| {
        assert_eq!(m.body().len(), BODY);
        if lanes.wait().is_leader() {
            peak.fetch_max(resident_bytes() - before, Relaxed);
        }
        lanes.wait();
        Ok(())
    });
    consumer.start().unwrap().drain(WAIT_TIMEOUT * 3).unwrap();
    eprintln!("{}", peak.load(Relaxed));
}

/// Returns the anonymous resident memory in bytes.
fn resident_bytes() -> usize {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|l| l.strip_prefix("RssAnon:"));
    let kb = line.unwrap().trim().trim_end_matches(" kB");
    kb.parse::<usize>().unwrap() * 1024
}
