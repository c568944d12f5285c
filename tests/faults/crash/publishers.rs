//! Publish outcomes stay accurate when publishers or servers crash or replies are lost.
//!
//! Acknowledged messages are stored once and `NotApplied` messages are absent. Retrying an unknown
//! outcome through an idempotent API stores exactly one copy, in order.

use std::{
    collections::{HashMap, HashSet},
    env, fmt, fs,
    io::{self, BufRead},
    panic::{self, AssertUnwindSafe},
    path::{Path, PathBuf},
    process,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use streamlane::{
    Outcome, Result, Settings, Streams,
    testing::{
        Aof,
        Direction::{Replies, Requests},
        Fault, PrivateServer, Relay, Reply, eventually,
    },
};

use super::{
    PARTITIONS,
    publish_apis::{PublishApi, PublishFn, Stored},
    serial_guard,
};
use crate::{
    support::{
        Seen,
        event_logs::{Logs, by_id, numbered, numbered_entries},
        harness::{Kind, Line, Recorder, Rules},
        number_from_env,
        process::{Process, current_test, is_child},
        rng::Rng,
    },
    workload::{WAIT_TIMEOUT, untrimmed},
};

/// Environment variables with the server URL and the log directory.
const URL: &str = "STREAMLANE_PUBLISH_URL";
const DIR: &str = "STREAMLANE_PUBLISH_DIR";

/// Interval between calls, so that no publisher thread starves.
const PAUSE: Duration = Duration::from_millis(2);

#[test]
fn killed_publisher_leaves_acknowledged_messages_stored_once() {
    if is_child(URL) {
        return entry();
    }

    let _serial = serial_guard();
    let mut kills = number_from_env("STREAMLANE_CRASH_KILLS").unwrap_or(6);
    let mut rng = Rng::new("publishers");
    while kills > 0 {
        let server = PrivateServer::start().unwrap();
        let url = server.url();
        let dir = server.dir().to_str().unwrap();

        // Each process reads all earlier logs, so limit their size.
        for n in 0..kills.min(20) {
            let before = lengths(&server);
            let publishers = Process::start(&current_test(), &[(URL, &url), (DIR, dir)]);
            // Some processes are killed before their first publish.
            if n % 4 != 3 {
                await_growth(&server, &before, if n == 0 { 11 } else { 1 });
            }
            rng.wait_ms(0..100);
            publishers.kill();
        }

        PublishLogs::of(server.dir()).check(&server);
        kills = kills.saturating_sub(20);
    }
}

/// Entry point of the child process, which publishes through every API until it is killed.
fn entry() {
    let url = env::var(URL).unwrap();
    let dir = env::var(DIR).unwrap();

    let publish_logs = PublishLogs::of(dir.as_ref());
    let resume_points = publish_logs.resume_points();
    let streams = open(&url);
    for PublishPath {
        api,
        index,
        publish_fn,
    } in publish_fns(&streams)
    {
        let outcome_recorder = publish_logs.outcome_recorder(api);
        let next = resume_points.get(&(api.topic(), index)).copied();
        thread::spawn(move || {
            let forever = AtomicBool::new(false);
            SequencePublisher {
                killable: true,
                ..SequencePublisher::new(
                    api,
                    publish_fn,
                    outcome_recorder,
                    next.unwrap_or(PublishApi::first_of(index)),
                )
            }
            .run(&forever, &Seen::default());
        });
    }

    // Exit when the parent closes stdin.
    io::stdin().lock().lines().for_each(drop);
    process::exit(0);
}

#[test]
fn killed_server_keeps_acknowledged_messages_without_duplicates() {
    let _serial = serial_guard();
    let outages = number_from_env("STREAMLANE_CRASH_OUTAGES").unwrap_or(6);
    let mut rng = Rng::new("publishing through outages");
    let server = PrivateServer::builder().aof(Aof::Always).start().unwrap();
    let all_counts = publish_while(&server, &server.url(), |_| {
        for _ in 0..outages {
            rng.wait_ms(0..100);
            server.kill();
            rng.wait_ms(0..200);
            server.restart().unwrap();
            await_growth(&server, &lengths(&server), 1);
        }
    });
    for (api, counts) in all_counts {
        assert!(!api.resends() || counts.unknown == 0, "{api:?}: {counts}");
    }
}

#[test]
fn lost_replies_are_resolved_or_report_unknown_without_duplicates() {
    let _serial = serial_guard();
    let outages = number_from_env("STREAMLANE_CRASH_OUTAGES").unwrap_or(12);
    let mut rng = Rng::new("lost replies");
    let server = PrivateServer::start().unwrap();
    let relay = Relay::to(&server).unwrap();
    let all_counts = publish_while(&server, &relay.url(), |unknown| {
        // A fault can miss the one request that stores, so continue until both of these were hit.
        let is_hit = |api| unknown.all().contains(&api);
        let are_hit = || is_hit(PublishApi::Outbox) && is_hit(PublishApi::EventStore);
        for n in (0..outages + 100).take_while(|n| *n < outages || !are_hit()) {
            // Let every publisher reconnect regularly, so that faults hit publishes.
            if n % 4 == 0 {
                await_growth(&server, &lengths(&server), 1);
            }

            rng.wait_ms(30..120);
            if n % 3 == 0 {
                relay.fault_existing(Replies, Fault::Swallow);
                rng.wait_ms(1..15);
                relay.close();
            } else {
                // Cut each connection in the middle of a request or reply.
                let direction = if n % 3 == 1 { Requests } else { Replies };
                relay.fault_existing(direction, Fault::CutAfter(rng.below(400)));
            }
        }
    });
    for (api, counts) in all_counts {
        // A forward has two attempts, and a fault may or may not hit the second.
        if !matches!(api, PublishApi::Forwarder) {
            assert_eq!(counts.unknown == 0, api.resends(), "{api:?}: {counts}");
        }
    }
}

/// Returns the number of entries published through each API.
fn lengths(server: &PrivateServer) -> Vec<i64> {
    // A request for each stream would take seconds on a busy machine, while the publishers keep running.
    const SCRIPT: &str =
        "for i, key in ipairs(ARGV) do ARGV[i] = redis.call('XLEN', key) end return ARGV";

    let mut eval = ["EVAL", SCRIPT, "0"].map(String::from).to_vec();
    for api in PublishApi::ALL {
        eval.extend((0..PARTITIONS).map(|p| api.stream(p)));
    }

    let reply = server.command(&eval).unwrap();
    let topics = reply.items().chunks(PARTITIONS as usize);
    topics
        .map(|topic| topic.iter().filter_map(Reply::int).sum())
        .collect()
}

/// Waits until each API has published `count` entries more than `before`.
#[track_caller]
fn await_growth(server: &PrivateServer, before: &[i64], count: i64) {
    let grown = || {
        thread::sleep(5 * PAUSE);
        lengths(server)
            .iter()
            .zip(before)
            .all(|(now, b)| *now >= b + count)
    };
    assert!(eventually(WAIT_TIMEOUT, grown), "{:?}", lengths(server));
}

/// Publishes through every API while the closure injects faults, then checks the streams. The closure
/// receives the API of each unknown outcome so far.
fn publish_while(
    server: &PrivateServer,
    url: &str,
    inject_faults: impl FnOnce(&Seen<PublishApi>),
) -> Vec<(PublishApi, OutcomeCounts)> {
    let publish_logs = PublishLogs::of(server.dir());
    let stop_flag = AtomicBool::new(false);
    let unknown = Seen::default();
    let streams = open(url);
    let all_counts = thread::scope(|s| {
        let run = |PublishPath {
                       api,
                       index,
                       publish_fn,
                   }| {
            let publisher = SequencePublisher::new(
                api,
                publish_fn,
                publish_logs.outcome_recorder(api),
                PublishApi::first_of(index),
            );
            (api, s.spawn(|| publisher.run(&stop_flag, &unknown)))
        };
        let threads: Vec<_> = publish_fns(&streams).map(run).collect();

        // Stop the publishers even after a panic, or the scope would never end.
        let result = panic::catch_unwind(AssertUnwindSafe(|| {
            await_growth(server, &lengths(server), 11);
            inject_faults(&unknown);
            await_growth(server, &lengths(server), 1);
        }));

        stop_flag.store(true, Relaxed);
        result.unwrap();
        threads
            .into_iter()
            .map(|(api, thread)| (api, thread.join().unwrap()))
            .collect::<Vec<_>>()
    });

    drop(streams);
    for (api, counts) in &all_counts {
        eprintln!("{api:?}: {counts}");
    }

    publish_logs.check(server);
    all_counts
}

/// Connects with one topic per API.
fn open(url: &str) -> Streams {
    let settings = Settings::default().url(url).publish_timeout(WAIT_TIMEOUT);
    let topic = |s: Settings, api: &PublishApi| s.with_topic(api.topic(), untrimmed(PARTITIONS));
    Streams::open(PublishApi::ALL.iter().fold(settings, topic)).unwrap()
}

/// The publish function of one thread.
struct PublishPath {
    api: PublishApi,
    /// The index among the threads of `api`.
    index: usize,
    publish_fn: PublishFn,
}

/// Returns the publish functions of all APIs.
fn publish_fns(streams: &Streams) -> impl Iterator<Item = PublishPath> {
    PublishApi::ALL.into_iter().flat_map(move |api| {
        api.publish_fns(streams)
            .into_iter()
            .enumerate()
            .map(move |(index, publish_fn)| PublishPath {
                api,
                index,
                publish_fn,
            })
    })
}

/// Publish counts by outcome.
#[derive(Clone, Copy, Default, Debug)]
struct OutcomeCounts {
    stored: u64,
    unknown: u64,
    not_applied: u64,
}

impl fmt::Display for OutcomeCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stored = self.stored;
        let unknown = self.unknown;
        let not_applied = self.not_applied;
        write!(
            f,
            "stored {stored}, unknown {unknown}, not applied {not_applied}"
        )
    }
}

/// Publishes consecutive numbers and records the outcomes.
struct SequencePublisher {
    api: PublishApi,
    publish_fn: PublishFn,
    outcome_recorder: OutcomeRecorder,
    next: u64,
    /// Numbers below this may have been stored without an acknowledgement.
    uncertain: u64,
    /// If the process can be killed, each number is recorded as unknown before it is sent.
    killable: bool,
}

impl SequencePublisher {
    fn new(
        api: PublishApi,
        publish_fn: PublishFn,
        outcome_recorder: OutcomeRecorder,
        next: u64,
    ) -> Self {
        Self {
            api,
            publish_fn,
            outcome_recorder,
            next,
            uncertain: 0,
            killable: false,
        }
    }

    fn run(mut self, stop_flag: &AtomicBool, unknown: &Seen<PublishApi>) -> OutcomeCounts {
        let mut counts = OutcomeCounts::default();
        while !stop_flag.load(Relaxed) {
            let numbers: Vec<_> = (self.next..self.next + self.api.batch_size()).collect();
            if self.killable {
                self.outcome_recorder
                    .write(numbers.iter().map(|n| (*n, RecordedOutcome::Unknown)));
                self.uncertain = self.next + self.api.batch_size();
            }

            let results = (self.publish_fn)(&numbers);
            if self.killable && results.iter().any(Result::is_err) {
                eprintln!("{:?}: {results:?}", self.api);
                process::abort(); // The parent detects the early exit.
            }

            let mut outcomes = Vec::new();
            for (&n, result) in numbers.iter().zip(&results) {
                let outcome = self.classify(n, result, &mut counts);
                if matches!(outcome, Some(RecordedOutcome::Unknown)) {
                    unknown.push(self.api);
                }
                if let Some(outcome) = outcome {
                    outcomes.push((n, outcome));
                }
            }
            self.outcome_recorder.write(outcomes.into_iter());

            let certain = results.iter().take_while(|r| r.is_ok()).count() as u64;
            self.next += if self.api.is_idempotent() {
                certain
            } else {
                self.api.batch_size()
            };
            thread::sleep(PAUSE);
        }

        counts
    }

    /// Counts and classifies a result. Returns `None` if the number was definitely not stored.
    fn classify(
        &mut self,
        n: u64,
        result: &Result<Stored>,
        counts: &mut OutcomeCounts,
    ) -> Option<RecordedOutcome> {
        match result {
            Ok(stored) => {
                let api = self.api;
                // The second attempt of a forward reports the first as a duplicate.
                let possible =
                    !stored.duplicate || n < self.uncertain || matches!(api, PublishApi::Forwarder);
                assert!(
                    possible,
                    "{api:?}: {n} was stored but reported as not applied"
                );
                counts.stored += 1;
                Some(RecordedOutcome::Stored(*stored))
            }
            Err(e) if e.outcome() == Outcome::NotApplied => {
                counts.not_applied += 1;
                None
            }
            Err(e) => {
                assert_eq!(e.outcome(), Outcome::Unknown, "{e}");
                counts.unknown += 1;
                self.uncertain = n + 1;
                Some(RecordedOutcome::Unknown)
            }
        }
    }
}

#[derive(Clone, Copy)]
enum RecordedOutcome {
    Stored(Stored),
    Unknown,
}

/// Two pairs of event logs. The pair keyed by number detects lost, duplicate and unexpected
/// messages. The pair keyed by entry ID verifies the returned IDs.
struct PublishLogs {
    numbers: Logs,
    ids: Logs,
}

/// Records the outcomes of one publisher thread.
struct OutcomeRecorder {
    topic: String,
    numbers: Recorder,
    ids: Recorder,
}

impl PublishLogs {
    fn of(dir: &Path) -> Self {
        let logs = |name| Logs::named(dir, name);
        Self {
            numbers: logs("numbers-"),
            ids: logs("ids-"),
        }
    }

    fn outcome_recorder(&self, api: PublishApi) -> OutcomeRecorder {
        let recorder = |path: &PathBuf| Logs::recorder(path);
        OutcomeRecorder {
            topic: api.topic(),
            numbers: recorder(&self.numbers.published),
            ids: recorder(&self.ids.published),
        }
    }

    /// Returns the number at which each publisher resumes. Idempotent APIs resend unknown outcomes.
    fn resume_points(&self) -> HashMap<(String, usize), u64> {
        let log = fs::read(&self.numbers.published).unwrap_or_default();
        let idempotent = PublishApi::ALL.map(|w| (w.topic(), w.is_idempotent()));
        let idempotent = HashMap::from(idempotent);
        let mut resume_points = HashMap::new();
        for line in log.split(|b| *b == b'\n').flat_map(Line::parse) {
            let Line::Event(e) = line.unwrap() else {
                continue;
            };
            if e.kind == Kind::Published || !idempotent[&*e.topic] {
                let at = (e.topic.to_string(), PublishApi::publisher_of(e.id.0));
                let next = resume_points.entry(at).or_insert(0);
                *next = (*next).max(e.id.0 + 1);
            }
        }

        resume_points
    }

    /// Checks the recorded outcomes against the streams.
    #[track_caller]
    fn check(&self, server: &PrivateServer) {
        let gone = || {
            let clients = server.command(&["CLIENT", "LIST"]).unwrap().text();
            !clients.contains("name=streams-")
        };
        assert!(
            eventually(WAIT_TIMEOUT, gone),
            "the server should close all publisher connections"
        );

        let mut unknown = HashSet::new();
        self.numbers.each_published(|e| {
            let message = (e.topic.to_string(), e.id.0);
            if e.kind == Kind::Unknown {
                unknown.insert(message);
            } else {
                unknown.remove(&message);
            }
        });
        for api in PublishApi::ALL {
            self.check_api(api, server, &unknown);
        }

        let report = self.numbers.check(Rules::default());
        assert!(report.counts.published > 0);
        self.ids.check(Rules {
            closed: false, // Some APIs return no entry ID.
            ..Rules::default()
        });
    }

    fn check_api(&self, api: PublishApi, server: &PrivateServer, unknown: &HashSet<(String, u64)>) {
        let topic = api.topic();
        let may_be_late = |n: u64| {
            // A request on a closed connection can still be in the server's socket buffer, and be executed
            // after the next request on another connection. Its outcome is unknown.
            !api.is_idempotent() && unknown.contains(&(topic.clone(), n))
        };

        let mut numbers = vec![];
        let mut ids = vec![];
        let mut by_number = vec![];
        for p in 0..PARTITIONS {
            let entries = numbered_entries(server, &api.stream(p));
            let mut highest = None;
            for (id, n) in &entries {
                assert!(
                    highest < Some(n) || may_be_late(*n),
                    "{api:?} in partition {p}: {n} ({id}) follows {highest:?}"
                );
                highest = highest.max(Some(n));
            }

            numbers.extend(entries.iter().map(|(_, n)| *n));
            for (id, n) in entries {
                ids.push(by_id(Kind::Handled, &topic, id, n));
                by_number.push(numbered(Kind::Handled, &topic, n));
            }
        }

        assert!(
            numbers.len() > 10,
            "{api:?} published too few messages: {numbers:?}"
        );

        Logs::recorder(&self.ids.handled).record_all(&ids).unwrap();
        Logs::recorder(&self.numbers.handled)
            .record_all(&by_number)
            .unwrap();
        if api.is_idempotent() {
            let wrong = (0..).zip(&numbers).find(|(i, n)| i != *n);
            assert_eq!(wrong, None, "{api:?}");
        }
        api.check_state(server, &numbers);
    }
}

impl OutcomeRecorder {
    fn write(&self, outcomes: impl Iterator<Item = (u64, RecordedOutcome)>) {
        let mut by_number = vec![];
        let mut ids = vec![];
        for (n, outcome) in outcomes {
            let (kind, id) = match outcome {
                RecordedOutcome::Stored(stored) => (Kind::Published, stored.id),
                RecordedOutcome::Unknown => (Kind::Unknown, None),
            };
            by_number.push(numbered(kind, &self.topic, n));
            ids.extend(id.map(|id| by_id(kind, &self.topic, id, n)));
        }

        self.numbers.record_all(&by_number).unwrap();
        self.ids.record_all(&ids).unwrap();
    }
}
