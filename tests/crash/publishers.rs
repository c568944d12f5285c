//! Publish outcomes stay accurate when publishers or servers crash or replies are lost.
//!
//! Acknowledged messages are stored once and `NotApplied` messages are absent. Retrying an unknown
//! outcome through an idempotent API stores exactly one copy, in order.

use std::{
    collections::HashMap,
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
        Aof, Fault, Kind, Line, PrivateServer, Recorder, Relay, Rules,
        Way::{Replies, Requests},
        eventually,
    },
};

use crate::{
    PARTITIONS, PATIENCE,
    dice::Dice,
    number_from_env,
    process::Process,
    proof::{Logs, by_id, numbered, said},
    turn, untrimmed,
    ways::{Stored, Voice, Way},
};

/// Environment variables with the server URL and the log directory.
const URL: &str = "STREAMLANE_PUBLISH_URL";
const DIR: &str = "STREAMLANE_PUBLISH_DIR";

/// Interval between calls, so that no publisher thread starves.
const PAUSE: Duration = Duration::from_millis(2);

#[test]
fn killed_publisher_leaves_acknowledged_messages_stored_once() {
    let _turn = turn();
    let mut kills = number_from_env("STREAMLANE_CRASH_KILLS").unwrap_or(20);
    let mut dice = Dice::new("publishers");
    while kills > 0 {
        let server = PrivateServer::start().unwrap();
        let (url, dir) = (server.url(), server.dir().to_str().unwrap());
        // Each process reads all earlier logs, so limit their size.
        for n in 0..kills.min(20) {
            let before = lengths(&server);
            let publishers = Process::start("publishers::entry", &[(URL, &url), (DIR, dir)]);
            // Some processes are killed before their first publish.
            if n % 4 != 3 {
                await_growth(&server, &before, if n == 0 { 11 } else { 1 });
            }
            dice.wait_ms(0..100);
            publishers.kill();
        }
        Books::of(server.dir()).check(&server);
        kills = kills.saturating_sub(20);
    }
}

/// Entry point of the child process, which publishes through every API until it is killed.
#[test]
fn entry() {
    let (Ok(url), Ok(dir)) = (env::var(URL), env::var(DIR)) else {
        return;
    };
    let books = Books::of(dir.as_ref());
    let begun = books.begun();
    let streams = open(&url);
    for (way, i, voice) in voices(&streams) {
        let pen = books.pen(way);
        let next = begun.get(&(way.topic(), i)).copied();
        thread::spawn(move || {
            let forever = AtomicBool::new(false);
            Speaker {
                mortal: true,
                ..Speaker::new(way, voice, pen, next.unwrap_or(Way::first_of(i)))
            }
            .speak(&forever);
        });
    }
    // Exit when the parent closes stdin.
    io::stdin().lock().lines().for_each(drop);
    process::exit(0);
}

#[test]
fn killed_server_keeps_acknowledged_messages_without_duplicates() {
    let _turn = turn();
    let outages = number_from_env("STREAMLANE_CRASH_OUTAGES").unwrap_or(6);
    let mut dice = Dice::new("publishing through outages");
    let server = PrivateServer::builder().aof(Aof::Always).start().unwrap();
    let tallies = publish_while(&server, &server.url(), || {
        for _ in 0..outages {
            dice.wait_ms(0..100);
            server.kill();
            dice.wait_ms(0..200);
            server.restart().unwrap();
            await_growth(&server, &lengths(&server), 1);
        }
    });
    assert!(tallies.iter().any(|(_, t)| t.unknown > 0), "{tallies:?}");
}

#[test]
fn lost_replies_report_unknown_without_duplicates() {
    let _turn = turn();
    let outages = number_from_env("STREAMLANE_CRASH_OUTAGES").unwrap_or(40);
    let mut dice = Dice::new("lost replies");
    let server = PrivateServer::start().unwrap();
    let relay = Relay::to(&server).unwrap();
    let tallies = publish_while(&server, &relay.url(), || {
        for n in 0..outages {
            // Let every publisher reconnect regularly, so that faults hit publishes.
            if n % 4 == 0 {
                await_growth(&server, &lengths(&server), 1);
            }
            dice.wait_ms(30..120);
            if dice.one_in(2) {
                relay.fault_existing(Replies, Fault::Swallow);
                dice.wait_ms(1..15);
                relay.close();
            } else {
                // Cut each connection in the middle of a request or reply.
                let way = if dice.one_in(2) { Requests } else { Replies };
                relay.fault_existing(way, Fault::CutAfter(dice.below(400)));
            }
        }
    });
    for (way, tally) in tallies {
        assert!(tally.unknown > 0, "{way:?}: {tally}");
    }
}

/// Returns the number of entries published through each API.
fn lengths(server: &PrivateServer) -> Vec<i64> {
    let length = |way: &Way| {
        let of = |p| server.command(&["XLEN", &way.stream(p)]).unwrap().int();
        (0..PARTITIONS).filter_map(of).sum()
    };
    Way::ALL.iter().map(length).collect()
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
    assert!(eventually(PATIENCE, grown), "{:?}", lengths(server));
}

/// Publishes through every API while the closure injects faults, then checks the streams.
fn publish_while(server: &PrivateServer, url: &str, happens: impl FnOnce()) -> Vec<(Way, Tally)> {
    let books = Books::of(server.dir());
    let over = AtomicBool::new(false);
    let streams = open(url);
    let tallies = thread::scope(|s| {
        let speak = |(way, i, voice)| {
            let speaker = Speaker::new(way, voice, books.pen(way), Way::first_of(i));
            (way, s.spawn(|| speaker.speak(&over)))
        };
        let speakers: Vec<_> = voices(&streams).map(speak).collect();
        // Stop the publishers even after a panic, or the scope would never end.
        let result = panic::catch_unwind(AssertUnwindSafe(|| {
            await_growth(server, &lengths(server), 11);
            happens();
            await_growth(server, &lengths(server), 1);
        }));
        over.store(true, Relaxed);
        result.unwrap();
        let join = |(way, s): (Way, thread::ScopedJoinHandle<'_, Tally>)| (way, s.join().unwrap());
        speakers.into_iter().map(join).collect::<Vec<_>>()
    });
    drop(streams);
    for (way, tally) in &tallies {
        eprintln!("{way:?}: {tally}");
    }
    books.check(server);
    tallies
}

/// Connects with one topic per API.
fn open(url: &str) -> Streams {
    let settings = Settings::default().connection_string(url);
    let topic = |s: Settings, way: &Way| s.with_topic(way.topic(), untrimmed());
    Streams::open(Way::ALL.iter().fold(settings, topic)).unwrap()
}

/// Returns all publish functions, each with its API and its index within that API.
fn voices(streams: &Streams) -> impl Iterator<Item = (Way, usize, Voice)> {
    let of = |way: Way| way.voices(streams).into_iter().enumerate();
    Way::ALL
        .into_iter()
        .flat_map(move |way| of(way).map(move |(i, voice)| (way, i, voice)))
}

/// Publish counts by outcome.
#[derive(Clone, Copy, Default, Debug)]
struct Tally {
    stored: u64,
    unknown: u64,
    not_applied: u64,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (stored, unknown) = (self.stored, self.unknown);
        let not_applied = self.not_applied;
        write!(
            f,
            "stored {stored}, unknown {unknown}, not applied {not_applied}"
        )
    }
}

/// Publishes consecutive numbers and records the outcomes.
struct Speaker {
    way: Way,
    voice: Voice,
    pen: Pen,
    next: u64,
    /// Numbers below this may have been stored without an acknowledgement.
    uncertain: u64,
    /// If the process can be killed, each number is recorded as unknown before it is sent.
    mortal: bool,
}

impl Speaker {
    fn new(way: Way, voice: Voice, pen: Pen, next: u64) -> Self {
        Self {
            way,
            voice,
            pen,
            next,
            uncertain: 0,
            mortal: false,
        }
    }

    fn speak(mut self, over: &AtomicBool) -> Tally {
        let mut tally = Tally::default();
        while !over.load(Relaxed) {
            let numbers: Vec<_> = (self.next..self.next + self.way.breath()).collect();
            if self.mortal {
                self.pen.write(numbers.iter().map(|n| (*n, Told::Perhaps)));
                self.uncertain = self.next + self.way.breath();
            }
            let results = (self.voice)(&numbers);
            if self.mortal && results.iter().any(Result::is_err) {
                eprintln!("{:?}: {results:?}", self.way);
                process::abort(); // The parent detects the early exit.
            }
            let told = numbers.iter().zip(&results);
            let told: Vec<_> = told
                .filter_map(|(n, result)| Some((*n, self.hear(*n, result, &mut tally)?)))
                .collect();
            self.pen.write(told.into_iter());
            let certain = results.iter().take_while(|r| r.is_ok()).count() as u64;
            self.next += if self.way.insists() {
                certain
            } else {
                self.way.breath()
            };
            thread::sleep(PAUSE);
        }
        tally
    }

    /// Counts and classifies a result. Returns `None` if the number was definitely not stored.
    fn hear(&mut self, n: u64, result: &Result<Stored>, tally: &mut Tally) -> Option<Told> {
        match result {
            Ok(stored) => {
                let way = self.way;
                let possible = !stored.before || n < self.uncertain;
                assert!(
                    possible,
                    "{way:?}: {n} was stored but reported as not applied"
                );
                tally.stored += 1;
                Some(Told::Stored(*stored))
            }
            Err(e) if e.outcome() == Outcome::NotApplied => {
                tally.not_applied += 1;
                None
            }
            Err(e) => {
                assert_eq!(e.outcome(), Outcome::Unknown, "{e}");
                tally.unknown += 1;
                self.uncertain = n + 1;
                Some(Told::Perhaps)
            }
        }
    }
}

#[derive(Clone, Copy)]
enum Told {
    Stored(Stored),
    Perhaps,
}

/// Two pairs of event logs. The pair keyed by number detects lost, duplicate and unexpected
/// messages. The pair keyed by entry ID verifies the returned IDs.
struct Books {
    numbers: Logs,
    ids: Logs,
}

/// Records the outcomes of one publisher thread.
struct Pen {
    topic: String,
    numbers: Recorder,
    ids: Recorder,
}

impl Books {
    fn of(dir: &Path) -> Self {
        let logs = |name| Logs::named(dir, name);
        Self {
            numbers: logs("numbers-"),
            ids: logs("ids-"),
        }
    }

    fn pen(&self, way: Way) -> Pen {
        let recorder = |path: &PathBuf| Logs::recorder(path);
        Pen {
            topic: way.topic(),
            numbers: recorder(&self.numbers.published),
            ids: recorder(&self.ids.published),
        }
    }

    /// Returns the number at which each publisher resumes. Idempotent APIs resend unknown outcomes.
    fn begun(&self) -> HashMap<(String, usize), u64> {
        let log = fs::read(&self.numbers.published).unwrap_or_default();
        let insists = Way::ALL.map(|w| (w.topic(), w.insists()));
        let insists = HashMap::from(insists);
        let mut begun = HashMap::new();
        for line in log.split(|b| *b == b'\n').flat_map(Line::parse) {
            let Line::Event(e) = line.unwrap() else {
                continue;
            };
            if e.kind == Kind::Published || !insists[&*e.topic] {
                let at = (e.topic.to_string(), Way::voice_of(e.id.0));
                let next = begun.entry(at).or_insert(0);
                *next = (*next).max(e.id.0 + 1);
            }
        }
        begun
    }

    /// Checks the recorded outcomes against the streams.
    #[track_caller]
    fn check(&self, server: &PrivateServer) {
        let gone = || {
            let clients = server.command(&["CLIENT", "LIST"]).unwrap().text();
            !clients.contains("name=streams-")
        };
        assert!(
            eventually(PATIENCE, gone),
            "the server should close all publisher connections"
        );
        for way in Way::ALL {
            self.check_way(way, server);
        }
        let report = self.numbers.check(Rules::default());
        assert!(report.counts.published > 0);
        self.ids.check(Rules {
            closed: false, // Some APIs return no entry ID.
            ..Rules::default()
        });
    }

    fn check_way(&self, way: Way, server: &PrivateServer) {
        let topic = way.topic();
        let (mut numbers, mut ids, mut by_number) = (vec![], vec![], vec![]);
        for p in 0..PARTITIONS {
            let here = said(server, &way.stream(p));
            let wrong = here.windows(2).find(|w| w[0].1 >= w[1].1);
            assert_eq!(wrong, None, "{way:?} in partition {p}");
            numbers.extend(here.iter().map(|(_, n)| *n));
            for (id, n) in here {
                ids.push(by_id(Kind::Handled, &topic, id, n));
                by_number.push(numbered(Kind::Handled, &topic, n));
            }
        }
        assert!(
            numbers.len() > 10,
            "{way:?} published too few messages: {numbers:?}"
        );
        Logs::recorder(&self.ids.handled).record_all(&ids).unwrap();
        Logs::recorder(&self.numbers.handled)
            .record_all(&by_number)
            .unwrap();
        if way.insists() {
            let wrong = (0..).zip(&numbers).find(|(i, n)| i != *n);
            assert_eq!(wrong, None, "{way:?}");
        }
        way.check_state(server, &numbers);
    }
}

impl Pen {
    fn write(&self, told: impl Iterator<Item = (u64, Told)>) {
        let (mut by_number, mut ids) = (vec![], vec![]);
        for (n, told) in told {
            let (kind, id) = match told {
                Told::Stored(stored) => (Kind::Published, stored.id),
                Told::Perhaps => (Kind::Unknown, None),
            };
            by_number.push(numbered(kind, &self.topic, n));
            ids.extend(id.map(|id| by_id(kind, &self.topic, id, n)));
        }
        self.numbers.record_all(&by_number).unwrap();
        self.ids.record_all(&ids).unwrap();
    }
}
