//! Fixture with a server, a load generator and worker processes.

use std::{
    collections::{BTreeMap, HashMap},
    fs, thread,
    time::{Duration, Instant},
};

use streamlane::{
    StreamId, Streams,
    testing::{Aof, PrivateServer, eventually},
};

use super::{PARTITIONS, leases::LeaseTable};
use crate::{
    support::event_logs::Logs,
    workload::{
        SLACK, TOPIC, WAIT_TIMEOUT,
        load::{Load, publish},
        open, positions_key,
        worker::{CommitPolicy, Worker, WorkerConfig},
    },
};

pub const TTL: Duration = Duration::from_millis(2500);
/// For tests in which no lease may expire, even on a busy machine.
pub const LONG_TTL: Duration = Duration::from_secs(30);
pub const RENEW: Duration = Duration::from_millis(400);
/// Position commit interval.
pub const INTERVAL: Duration = Duration::from_millis(200);
/// Maximum age of a processed message that may be redelivered after a kill.
pub const WINDOW: Duration = INTERVAL.saturating_add(SLACK);

pub struct Fleet {
    pub server: PrivateServer,
    streams: Streams,
    pub logs: Logs,
    /// Running workers by pod name.
    pub workers: BTreeMap<String, Worker>,
    pub commit_mode: CommitPolicy,
    /// Processing time per message for workers started from now on.
    pub work: Duration,
    pub shutdown_timeout: Duration,
    pub lease_ttl: Duration,
    load: Option<Load>,
    /// Total number of processes started.
    started: usize,
}

impl Fleet {
    /// Creates a fleet with no workers and starts the load generator.
    pub fn under_load(commit_mode: CommitPolicy) -> Self {
        let mut fleet = Self::new(commit_mode);
        let pause = Duration::from_millis(100);
        fleet.load = Some(Load::start(
            &fleet.streams,
            &fleet.logs.published,
            pause,
            PARTITIONS,
        ));
        fleet
    }

    /// Creates a fleet with no workers and no load.
    pub fn new(commit_mode: CommitPolicy) -> Self {
        let server = PrivateServer::builder()
            .aof(Aof::EverySecond)
            .config("auto-aof-rewrite-percentage 0")
            .start()
            .unwrap();
        let logs = Logs::of(&server);

        Self {
            streams: open(&server.url(), PARTITIONS),
            server,
            logs,
            commit_mode,
            work: Duration::from_millis(1),
            shutdown_timeout: Duration::from_secs(10),
            lease_ttl: TTL,
            load: None,
            workers: BTreeMap::new(),
            started: 0,
        }
    }

    /// Starts a worker with leased assignment.
    pub fn join(&mut self, pod: &str) {
        self.join_as(pod, None);
    }

    /// Starts a worker with static assignment, as instance `index` of `count`.
    pub fn join_static(&mut self, pod: &str, index: u32, count: u32) {
        self.join_as(pod, Some((index, count)));
    }

    fn join_as(&mut self, pod: &str, static_slot: Option<(u32, u32)>) {
        let instance = format!("{pod}.{}", self.started);
        self.started += 1;
        let worker = Worker::start(WorkerConfig {
            pod: pod.into(),
            min_partitions: 0,
            lease: (self.lease_ttl, RENEW),
            static_slot,
            commit_policy: self.commit_mode,
            batches: self.started.is_multiple_of(2),
            work: self.work,
            shutdown_timeout: self.shutdown_timeout,
            ..WorkerConfig::new(&self.server, &self.logs, instance, PARTITIONS)
        });
        let before = self.workers.insert(pod.into(), worker);
        assert!(before.is_none(), "{pod} is already running");
    }

    /// Stops a worker gracefully and returns the elapsed time.
    #[track_caller]
    pub fn leave(&mut self, pod: &str) -> Duration {
        let mut worker = self.workers.remove(pod).unwrap();
        worker.await_ready();
        let requested_at = Instant::now();
        worker.send_command("stop");
        worker.await_exit();
        requested_at.elapsed()
    }

    /// Waits until the partitions are balanced over `members` members and returns the elapsed time.
    #[track_caller]
    pub fn await_balanced(&self, members: usize) -> Duration {
        self.await_leases(&format!("{members} members are balanced"), |claims| {
            claims.is_balanced(members)
        })
    }

    #[track_caller]
    pub fn await_leases(
        &self,
        description: &str,
        mut condition: impl FnMut(&LeaseTable) -> bool,
    ) -> Duration {
        let begun = Instant::now();
        let happened = eventually(WAIT_TIMEOUT, || {
            thread::sleep(Duration::from_millis(5));
            condition(&LeaseTable::read(&self.server))
        });
        assert!(
            happened,
            "{description}: {:#?}",
            LeaseTable::read(&self.server)
        );
        begun.elapsed()
    }

    /// Publishes messages with the same key to a partition.
    pub fn publish(&self, partition: u32, messages: usize) {
        let publisher = self.streams.publisher(TOPIC).unwrap();
        let log = Logs::recorder(&self.logs.published);
        for _ in 0..messages {
            let key = format!("key-{partition}");
            publish(&publisher, &log, partition, &key, "").unwrap();
        }
    }

    /// Returns the warnings and errors that any worker logged.
    pub fn warnings(&self) -> Vec<String> {
        let lines = self.lines();
        let lines = lines.iter().flat_map(|(_, text)| text.lines());
        lines
            .filter(|l| l.contains(" WARN ") || l.contains(" ERROR "))
            .map(str::to_owned)
            .collect()
    }

    /// Returns the epoch of each instance that has logged one.
    pub fn epochs(&self) -> HashMap<String, String> {
        let logged_epoch = |(instance, text): (String, String)| {
            let line = text.lines().find(|l| l.contains(" owns partitions "))?;
            let (_, epoch) = line.split_once(", epoch ")?;
            let epoch = epoch.split(' ').next()?.to_owned();
            Some((instance, epoch))
        };
        self.lines().into_iter().filter_map(logged_epoch).collect()
    }

    /// Returns the log of every worker, including those that have exited.
    fn lines(&self) -> Vec<(String, String)> {
        let files = fs::read_dir(self.server.dir()).unwrap().flatten();
        let lines = files.filter_map(|file| {
            let name = file.file_name().into_string().ok()?;
            let instance = name.strip_prefix("lines-")?.to_owned();
            Some((instance, fs::read_to_string(file.path()).ok()?))
        });
        lines.collect()
    }

    /// Waits until at least `count` messages are published.
    #[track_caller]
    pub fn await_published(&self, count: usize) {
        let enough = || {
            let mut published = 0;
            self.logs.each_published(|_| published += 1);
            published >= count
        };
        assert!(
            eventually(WAIT_TIMEOUT, enough),
            "the load should make progress"
        );
    }

    pub fn finish_load(&mut self) {
        if let Some(load) = self.load.take() {
            eprintln!("{}", load.finish());
        }
    }

    /// Stops the load and waits until all messages are processed and committed.
    #[track_caller]
    pub fn settle(&mut self) {
        self.finish_load();
        let tail = |p: u32| {
            let stream = format!("re:s:{{{TOPIC}}}:{p}");
            let last = ["XREVRANGE", &stream, "+", "-", "COUNT", "1"];
            let last = self.server.command(&last).unwrap();
            let id = last.items().first().map(|e| e.items()[0].text());
            id.map_or(StreamId::MIN, |id| id.parse().unwrap())
        };
        let tails: Vec<_> = (0..PARTITIONS).map(tail).collect();
        let stored = || (0..PARTITIONS).map(|p| self.stored(p)).collect::<Vec<_>>();
        let all = || stored() == tails;
        assert!(
            eventually(WAIT_TIMEOUT, all),
            "{:?}, of {tails:?}, and {:#?}",
            stored(),
            LeaseTable::read(&self.server)
        );
    }

    pub fn stored(&self, partition: u32) -> StreamId {
        let get = ["HGET", &positions_key(), &partition.to_string()];
        let value = self.server.command(&get).unwrap().text();
        let id = value.split('|').next().unwrap();
        id.parse().unwrap_or(StreamId::MIN)
    }

    /// Drains all workers and waits for them to exit.
    #[track_caller]
    pub fn end(&mut self) {
        for worker in self.workers.values_mut() {
            worker.await_ready();
            worker.send_command("drain");
        }
        self.workers.values_mut().for_each(Worker::await_exit);
        self.workers.clear();
    }
}

impl Drop for Fleet {
    /// Prints the end of each worker's log if the test failed.
    fn drop(&mut self) {
        const SHOWN: usize = 25;

        if !thread::panicking() {
            return;
        }

        for (instance, text) in self.lines() {
            let lines = text.lines().filter(|l| !l.contains(" DEBUG "));
            let lines: Vec<_> = lines.collect();
            eprintln!("the last of {} lines of {instance}:", lines.len());
            for line in &lines[lines.len().saturating_sub(SHOWN)..] {
                eprintln!("  {line}");
            }
        }
    }
}
