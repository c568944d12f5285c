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

use crate::{
    PARTITIONS,
    claims::Claims,
    common::{
        PATIENCE, SLACK, TOPIC,
        load::{Load, publish},
        open, positions_key,
        proof::Logs,
        worker::{Job, Keeps, Worker},
    },
};

pub const TTL: Duration = Duration::from_millis(2500);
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
    pub up: BTreeMap<String, Worker>,
    pub keeps: Keeps,
    /// Processing time per message for workers started from now on.
    pub work: Duration,
    pub shutdown_timeout: Duration,
    load: Option<Load>,
    /// Total number of processes started.
    started: usize,
}

impl Fleet {
    /// Creates a fleet with no workers and starts the load generator.
    pub fn under_load(keeps: Keeps) -> Self {
        let mut fleet = Self::new(keeps);
        let pause = Duration::from_millis(100);
        fleet.load = Some(Load::start(&fleet.streams, &fleet.logs.published, pause));
        fleet
    }

    /// Creates a fleet with no workers and no load.
    pub fn new(keeps: Keeps) -> Self {
        let server = PrivateServer::builder()
            .aof(Aof::EverySecond)
            .config("auto-aof-rewrite-percentage 0")
            .start()
            .unwrap();
        let logs = Logs::of(&server);
        Self {
            streams: open(&server.url()),
            server,
            logs,
            keeps,
            work: Duration::from_millis(1),
            shutdown_timeout: Duration::from_secs(10),
            load: None,
            up: BTreeMap::new(),
            started: 0,
        }
    }

    /// Starts a worker with leased assignment.
    pub fn join(&mut self, pod: &str) {
        self.join_as(pod, None);
    }

    /// Starts a worker with static assignment, given as `(index, count)`.
    pub fn join_numbered(&mut self, pod: &str, place: (u32, u32)) {
        self.join_as(pod, Some(place));
    }

    fn join_as(&mut self, pod: &str, place: Option<(u32, u32)>) {
        let instance = format!("{pod}.{}", self.started);
        self.started += 1;
        let worker = Worker::start(Job {
            pod: pod.into(),
            waits_for: 0,
            lease: (TTL, RENEW),
            place,
            keeps: self.keeps,
            batches: self.started.is_multiple_of(2),
            work: self.work,
            shutdown_timeout: self.shutdown_timeout,
            ..Job::new(&self.server, &self.logs, instance)
        });
        let before = self.up.insert(pod.into(), worker);
        assert!(before.is_none(), "{pod} is already running");
    }

    /// Stops a worker gracefully and returns the elapsed time.
    #[track_caller]
    pub fn leave(&mut self, pod: &str) -> Duration {
        let mut worker = self.up.remove(pod).unwrap();
        worker.await_ready();
        let told = Instant::now();
        worker.tell("stop");
        worker.await_end();
        told.elapsed()
    }

    /// Waits until the partitions are balanced over `members` members and returns the elapsed time.
    #[track_caller]
    pub fn await_even(&self, members: usize) -> Duration {
        self.await_claims(&format!("{members} members are balanced"), |claims| {
            claims.is_even(members)
        })
    }

    #[track_caller]
    pub fn await_claims(&self, what: &str, mut are: impl FnMut(&Claims) -> bool) -> Duration {
        let begun = Instant::now();
        let happened = eventually(PATIENCE, || {
            thread::sleep(Duration::from_millis(5));
            are(&Claims::read(&self.server))
        });
        assert!(happened, "{what}: {:#?}", Claims::read(&self.server));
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
    pub fn loud(&self) -> Vec<String> {
        let lines = self.lines();
        let lines = lines.iter().flat_map(|(_, text)| text.lines());
        lines
            .filter(|l| l.contains(" WARN ") || l.contains(" ERROR "))
            .map(str::to_owned)
            .collect()
    }

    /// Returns the epoch of each instance that has logged one.
    pub fn epochs(&self) -> HashMap<String, String> {
        let of = |(instance, text): (String, String)| {
            let line = text.lines().find(|l| l.contains(" owns partitions "))?;
            let (_, epoch) = line.split_once(", epoch ")?;
            let epoch = epoch.split(' ').next()?.to_owned();
            Some((instance, epoch))
        };
        self.lines().into_iter().filter_map(of).collect()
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
            eventually(PATIENCE, enough),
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
            eventually(PATIENCE, all),
            "{:?}, of {tails:?}, and {:#?}",
            stored(),
            Claims::read(&self.server)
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
        for worker in self.up.values_mut() {
            worker.await_ready();
            worker.tell("drain");
        }
        self.up.values_mut().for_each(Worker::await_end);
        self.up.clear();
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
