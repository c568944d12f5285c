//! Idempotency under crashes. Work guarded by `try_begin` runs at most once. Work guarded by
//! `claim` runs at least once, and is repeated only after a crash.

use std::{
    array,
    collections::BTreeSet,
    env, mem,
    path::Path,
    process,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use streamlane::{
    Publisher, Result, Settings, Streams,
    idempotency::{ClaimResult, Idempotency},
    testing::{Aof, PrivateServer, eventually},
};

use super::serial_guard;
use crate::{
    support::{
        event_logs::{Logs, numbered, numbered_entries},
        harness::{Kind, Line, Recorder, Rules},
        number_from_env,
        process::{Process, current_test, is_child},
        rng::Rng,
    },
    workload::{WAIT_TIMEOUT, untrimmed},
};

/// Environment variables with the server URL and the log directory.
const URL: &str = "STREAMLANE_CLAIM_URL";
const DIR: &str = "STREAMLANE_CLAIM_DIR";

/// Claim TTL, well above the processing time.
const CLAIM_TTL: Duration = Duration::from_secs(3);
const COMPLETED_TTL: Duration = Duration::from_hours(1);

const PAUSE: Duration = Duration::from_millis(1);

/// Output topics for `try_begin` and `claim`, respectively.
const TOPICS: [&str; 2] = ["once-or-never", "until-done"];

#[test]
fn idempotency_guarantees_hold_when_workers_are_killed() {
    if is_child(URL) {
        return entry();
    }

    let _serial = serial_guard();
    let kills = number_from_env("STREAMLANE_CRASH_KILLS").unwrap_or(20);
    let mut rng = Rng::new("claims");
    let server = PrivateServer::start().unwrap();
    let url = server.url();

    let dir = server.dir().to_str().unwrap();
    let start = || Process::start(&current_test(), &[(URL, &url), (DIR, dir)]);
    let mut workers = [start(), start()];
    for n in 0..kills as usize {
        let length = || {
            server
                .command(&["XLEN", &stream(TOPICS[0])])
                .unwrap()
                .int()
                .unwrap()
        };
        let target = (length() + 1).max(31);
        let progressed = || length() >= target;
        assert!(
            eventually(WAIT_TIMEOUT, progressed),
            "the workers should make progress"
        );

        rng.wait_ms(50..200);
        mem::replace(&mut workers[n % 2], start()).kill();
    }

    workers.into_iter().for_each(Process::kill);
    check(&server, kills + 2);
}

/// Entry point of the child process.
fn entry() {
    let url = env::var(URL).unwrap();
    let dir = env::var(DIR).unwrap();

    let begun = highest_started(dir.as_ref());
    let worker = Worker::new(&url, dir.as_ref());
    for n in begun.saturating_sub(10).. {
        for done in [worker.begin(n), worker.claim(n)] {
            if let Err(e) = done {
                eprintln!("{n}: {e}");
                process::abort(); // The parent detects the early exit.
            }
        }
    }
}

#[test]
fn idempotency_guarantees_hold_when_server_is_killed() {
    let _serial = serial_guard();
    let outages = number_from_env("STREAMLANE_CRASH_OUTAGES").unwrap_or(4);
    let mut rng = Rng::new("claims through outages");
    let server = PrivateServer::builder().aof(Aof::Always).start().unwrap();
    let stop_flag = AtomicBool::new(false);
    let failed: u64 = thread::scope(|s| {
        let work = || {
            let worker = Worker::new(&server.url(), server.dir());
            let mut failed = 0;
            for n in (0..).take_while(|_| !stop_flag.load(Relaxed)) {
                let results = [worker.begin(n), worker.claim(n)];
                failed += results.iter().filter(|result| result.is_err()).count() as u64;
            }
            failed
        };
        let workers = [s.spawn(work), s.spawn(work)];

        let length = |topic| server.command(&["XLEN", &stream(topic)]).unwrap().int();
        let lengths = || TOPICS.map(|topic| length(topic).unwrap());
        for _ in 0..outages {
            let before = lengths();
            let more = || (0..2).all(|mode| lengths()[mode] > before[mode] + 10);
            assert!(eventually(WAIT_TIMEOUT, more), "{:?}", lengths());
            rng.wait_ms(0..50);
            server.kill();
            server.restart().unwrap();
        }

        stop_flag.store(true, Relaxed);
        workers.into_iter().map(|w| w.join().unwrap()).sum()
    });
    eprintln!("{failed} calls failed");
    check(&server, failed);
}

struct Worker {
    /// One element per entry of `TOPICS`.
    ids: [Idempotency; 2],
    publishers: [Publisher; 2],
    logs: [Recorder; 2],
}

impl Worker {
    fn new(url: &str, dir: &Path) -> Self {
        let settings = Settings::default().url(url);
        let settings = TOPICS
            .iter()
            .fold(settings, |s, topic| s.with_topic(*topic, untrimmed(1)));
        let streams = Streams::open(settings).unwrap();
        Self {
            ids: TOPICS.map(|topic| streams.idempotency(topic).unwrap()),
            publishers: TOPICS.map(|topic| streams.publisher(topic).unwrap()),
            logs: TOPICS.map(|topic| Logs::recorder(&Logs::named(dir, topic).published)),
        }
    }

    /// Runs the work at most once.
    fn begin(&self, n: u64) -> Result<()> {
        if self.ids[0].try_begin(n.to_string(), COMPLETED_TTL)? {
            self.work(0, n)?;
            self.record(0, Kind::Published, n);
        }
        Ok(())
    }

    /// Runs the work at least once.
    fn claim(&self, n: u64) -> Result<()> {
        let result = match self.ids[1].claim(n.to_string(), CLAIM_TTL) {
            // A later round tries this number again.
            Err(e) if e.kind() == streamlane::ErrorKind::Conflict => return Ok(()),
            result => result?,
        };
        if let ClaimResult::Acquired(claim) = result {
            self.work(1, n)?;
            let _in_time = claim.complete(COMPLETED_TTL)?;
            self.record(1, Kind::Published, n);
        }
        Ok(())
    }

    /// Sleeps so that most kills interrupt the work.
    fn work(&self, mode: usize, n: u64) -> Result<()> {
        thread::sleep(PAUSE);
        self.record(mode, Kind::Unknown, n);
        self.publishers[mode].publish("", "T", n.to_string())?;
        thread::sleep(PAUSE);
        Ok(())
    }

    fn record(&self, mode: usize, kind: Kind, n: u64) {
        self.logs[mode]
            .record(&numbered(kind, TOPICS[mode], n))
            .unwrap();
    }
}

fn stream(topic: &str) -> String {
    format!("re:s:{{{topic}}}:0")
}

/// Returns the highest number started in either mode; a kill can fall between the two.
fn highest_started(dir: &Path) -> u64 {
    let logs = TOPICS.map(|topic| Logs::named(dir, topic).published);
    let logs = logs.map(|log| std::fs::read(log).unwrap_or_default());
    let lines = logs.iter().flat_map(|log| log.split(|b| *b == b'\n'));
    let numbers = lines
        .flat_map(Line::parse)
        .filter_map(|line| match line.unwrap() {
            Line::Event(e) => Some(e.id.0),
            Line::Torn => None,
        });
    numbers.max().unwrap_or(0)
}

/// Completes abandoned work once its claims expire, then checks the event logs. `lost` is the number
/// of killed workers or failed calls.
#[track_caller]
fn check(server: &PrivateServer, lost: u64) {
    let all = 0..=highest_started(server.dir());
    let worker = Worker::new(&server.url(), server.dir());
    let numbers = || -> [Vec<u64>; 2] {
        array::from_fn(|mode| {
            numbered_entries(server, &stream(TOPICS[mode]))
                .into_iter()
                .map(|(_, n)| n)
                .collect()
        })
    };
    let all_completed = || {
        let [_, claimed] = numbers();
        let completed: BTreeSet<_> = claimed.into_iter().collect();
        let missing: Vec<_> = all.clone().filter(|n| !completed.contains(n)).collect();
        for n in &missing {
            worker.claim(*n).unwrap();
        }
        missing.is_empty()
    };
    assert!(
        eventually(WAIT_TIMEOUT, all_completed),
        "abandoned claims should expire"
    );

    let reports = numbers().into_iter().zip(TOPICS).map(|(numbers, topic)| {
        let logs = Logs::named(server.dir(), topic);
        let handled = Logs::recorder(&logs.handled);
        for n in numbers {
            let event = numbered(Kind::Handled, topic, n);
            handled.record(&event).unwrap();
        }

        logs.check(Rules {
            ordered: false,
            // Checked below.
            duplicate_window: Duration::MAX,
            ..Rules::default()
        })
    });
    let reports: Vec<_> = reports.collect();
    let [begun, claimed] = &reports[..] else {
        unreachable!()
    };

    assert!(begun.counts.handled > 30, "{begun}");
    assert!(begun.duplicates.is_empty(), "{begun}");
    let missing = all.count() as u64 - begun.counts.handled;
    assert!(missing <= lost, "{missing} never done: {begun}");
    assert!(claimed.duplicates.len() as u64 <= lost, "{claimed}");
}
