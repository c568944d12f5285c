//! A group member in a child process that tests can kill.

use std::{
    env,
    fs::{self, File},
    io::{self, BufRead, Write},
    path::{Path, PathBuf},
    process, thread,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use streamlane::{
    config::{Delivery, OnError},
    testing::{PrivateServer, eventually},
    *,
};

use crate::support::{harness::now_ns, process::Process, *};

/// Environment variable that holds the [`ChildConfig`] as JSON.
pub(crate) const JOB: &str = "STREAMLANE_MEMBER_JOB";
/// The test that calls the entry point in a child process.
const HOST: &str =
    "consumer::queue::dead_members::entry_of_frozen_member_is_claimed_after_idle_time";

/// Configuration of a child member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ChildConfig {
    pub(crate) url: String,
    pub(crate) topic: String,
    pub(crate) partitions: u32,
    pub(crate) pod: String,
    pub(crate) leased: bool,
    /// Overrides the heartbeat TTL.
    pub(crate) ttl: Option<Duration>,
    /// Overrides the claim idle time and the claim interval.
    pub(crate) claims: Option<(Duration, Duration)>,
    pub(crate) retries: Option<u32>,
    pub(crate) concurrency: Option<u32>,
    pub(crate) batched: bool,
    /// Processing time per message. With [`None`], the handler hangs.
    pub(crate) work: Option<Duration>,
    pub(crate) log: PathBuf,
}

impl ChildConfig {
    /// Configures a member with default settings and a handler that hangs.
    pub(crate) fn new(server: &PrivateServer, topic: &str, pod: &str) -> Self {
        Self {
            url: server.url(),
            topic: topic.into(),
            partitions: 1,
            pod: pod.into(),
            leased: false,
            ttl: None,
            claims: None,
            retries: None,
            concurrency: None,
            batched: false,
            work: None,
            log: server.dir().join(format!("{topic}.members")),
        }
    }

    pub(crate) fn start(&self) -> Process {
        let job = serde_json::to_string(self).unwrap();
        Process::start(HOST, &[(JOB, &job)])
    }

    /// Returns the body and attempt number of each call that any member started.
    pub(crate) fn begun(&self) -> Vec<(String, u32)> {
        let begun = read_records(&self.log, "begun ");
        let split = |line: String| {
            let (attempt, body) = line.split_once(' ').unwrap();
            (body.to_owned(), attempt.parse().unwrap())
        };
        begun.into_iter().map(split).collect()
    }

    /// Returns the processed bodies.
    pub(crate) fn processed(&self) -> Vec<String> {
        read_records(&self.log, "finished ")
    }

    /// Returns the last 50 log lines of all members.
    fn lines(&self) -> Vec<String> {
        let lines = read_records(&self.log.with_extension("lines"), "");
        lines[lines.len().saturating_sub(50)..].to_vec()
    }

    #[track_caller]
    pub(crate) fn wait_for_calls(&self, calls: usize) {
        let begun = eventually(WAIT_TIMEOUT, || self.begun().len() >= calls);
        assert!(
            begun,
            "expected {calls} calls, got {:?}; log: {:#?}",
            self.begun(),
            self.lines()
        );
    }
}

/// Returns the complete lines that start with the prefix, without it.
fn read_records(log: &Path, prefix: &str) -> Vec<String> {
    let all = fs::read_to_string(log).unwrap_or_default();
    let complete_lines = all
        .split_inclusive('\n')
        .filter_map(|l| l.strip_suffix('\n'));
    complete_lines
        .filter_map(|l| l.strip_prefix(prefix).map(str::to_owned))
        .collect()
}

fn append(path: &Path) -> File {
    let file = File::options().create(true).append(true).open(path);
    file.unwrap()
}

/// Entry point of the child process.
pub(crate) fn entry() {
    let job = env::var(JOB).unwrap();
    let job: ChildConfig = serde_json::from_str(&job).unwrap();
    let lines = append(&job.log.with_extension("lines"));
    capture_logs();
    on_log(move |line| {
        let line = format!("{} {} {line}\n", process::id(), now_ns() / 1_000_000);
        (&lines).write_all(line.as_bytes()).unwrap();
    });

    let settings = settings(&job.url, &job.topic, job.partitions).instance_name(&*job.pod);
    let streams = Streams::open(settings).unwrap();
    let mut builder = streams.consumer(&*job.topic).name("c").block_timeout(SHORT);
    builder = builder.delivery(if job.leased {
        Delivery::LeasedQueue
    } else {
        Delivery::WorkQueue
    });

    if let Some(ttl) = job.ttl {
        builder = builder.lease_ttl(ttl).lease_renew(ttl / 6);
    }
    if let Some((idle, interval)) = job.claims {
        builder = builder.claim_idle(idle).claim_interval(interval);
    }

    if let Some(attempts) = job.retries {
        builder = builder
            .on_error(OnError::Retry)
            .retries(attempts)
            .retry_backoff(SHORT)
            .retry_backoff_max(SHORT);
    }

    if let Some(workers) = job.concurrency {
        builder = builder.concurrency(workers);
    }

    let log = append(&job.log);
    let work = job.work;
    let handle = move |m: &Message<'_>| -> HandlerResult {
        let note = |line: String| (&log).write_all(line.as_bytes()).unwrap();
        note(format!("begun {} {}\n", m.attempt(), body_text(m)));
        match work {
            None => loop {
                thread::park();
            },
            Some(work) => thread::sleep(work),
        }
        note(format!("finished {}\n", body_text(m)));
        Ok(())
    };

    let builder = if job.batched {
        builder.batch_handler(queue::batched(handle))
    } else {
        builder.handler(handle)
    };
    let _consumer = builder.start().unwrap();
    io::stdin().lock().lines().for_each(drop);
    process::exit(2); // The parent has exited.
}
