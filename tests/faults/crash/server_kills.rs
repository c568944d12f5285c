//! Repeatedly kills the server while a consumer keeps running.
#![allow(clippy::disallowed_types, reason = "this process does not fork")]

use std::{
    collections::BTreeMap,
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};
use streamlane::{
    Consumer, Message, Publisher, StreamId, Streams,
    testing::{Aof, PrivateServer, eventually},
};

use super::{PARTITIONS, serial_guard};
use crate::{
    support::{
        event_logs::Logs,
        harness::{Event, Kind, Recorder, Rules},
        number_from_env,
        process::run_isolated,
        rng::Rng,
    },
    workload::{
        CONSUMER, SLACK, TOPIC, WAIT_TIMEOUT,
        load::{Load, publish},
        positions_key,
        restarts::Restarts,
        settings,
    },
};

/// Documented time limit for lanes to resume once the server is reachable.
const RECOVERY_LIMIT: Duration = Duration::from_secs(5);

/// The consumer's activity when the server is killed.
#[derive(Clone, Copy, Debug)]
enum Phase {
    Waiting,
    UnderLoad,
    InHandler,
    StoringPositions,
    /// Still recovering from the previous outage.
    Reconnecting,
}

const PHASES: [Phase; 5] = [
    Phase::Waiting,
    Phase::UnderLoad,
    Phase::InHandler,
    Phase::StoringPositions,
    Phase::Reconnecting,
];

#[test]
fn lanes_resume_after_server_kills_without_leaks() {
    let _serial = serial_guard();
    run_isolated(kill_server_repeatedly);
}

fn kill_server_repeatedly() {
    let rounds = number_from_env("STREAMLANE_CRASH_OUTAGES").unwrap_or(PHASES.len() as u64);
    let mut fixture = Fixture::new();
    fixture.resume();

    // These threads connect lazily, so wait for them before taking the baseline.
    for late in ["streams-delays", "streams-sampler"] {
        let is_connected = || {
            let clients = fixture.server.command(&["CLIENT", "LIST"]).unwrap().text();
            clients.contains(&format!("name={late}"))
        };
        assert!(eventually(WAIT_TIMEOUT, is_connected), "{late}");
    }

    let before = ResourceUsage::settled(|_| true);
    let mut slowest = Duration::ZERO;
    for round in 0..rounds {
        let phase = PHASES[(round % PHASES.len() as u64) as usize];
        fixture.kill_in(phase);
        let took = fixture.resume();
        eprintln!("round {round}, {phase:?}: resumed after {took:?}");
        assert!(
            took < RECOVERY_LIMIT,
            "round {round}, {phase:?}: took {took:?}"
        );

        slowest = slowest.max(took);
        let now = ResourceUsage::settled(|now| now.has_no_leak_since(&before));
        assert!(
            now.has_no_leak_since(&before),
            "round {round}, {phase:?}: {now:?}, before: {before:?}"
        );
    }

    eprintln!("slowest: {slowest:?}; {}", fixture.load.finish());
    fixture.consumer.drain(WAIT_TIMEOUT).unwrap();
    let stopped = fixture.consumer.stop();
    assert!(stopped.uncommitted.is_empty() && stopped.still_running.is_empty());

    // The consumer was never killed, so it repeats only the messages that a restart has kept it from committing.
    let report = fixture.logs.check(Rules {
        duplicate_window: Duration::MAX,
        ..Rules::default()
    });
    for duplicate in &report.duplicates {
        assert!(fixture.restarts.explains(duplicate, SLACK), "{duplicate}");
    }
}

struct Fixture {
    server: PrivateServer,
    logs: Logs,
    log: Recorder,
    rng: Rng,
    restarts: Restarts,
    publisher: Publisher,
    load: Load,
    gate: Arc<HandlerGate>,
    consumer: Consumer,
}

impl Fixture {
    fn new() -> Self {
        let rng = Rng::new("outages");
        let server = PrivateServer::builder().aof(Aof::Always).start().unwrap();
        let logs = Logs::of(&server);

        // Refresh often so that this connection exists before the baseline is taken.
        let refresh = Duration::from_millis(20);
        let settings = settings(&server.url(), PARTITIONS)
            .topic_refresh(refresh)
            .sample_interval(Duration::from_secs(1));
        let streams = Streams::open(settings).unwrap();
        let gate = Arc::new(HandlerGate::default());
        let held = Arc::clone(&gate);
        let log = Logs::recorder(&logs.handled);

        let handle = move |m: &Message<'_>| {
            held.pass();
            let id = (m.id().ms(), m.id().seq());
            let key = m.key();
            let event = Event::now(Kind::Handled, TOPIC, m.partition(), id, key.as_bytes());
            log.record(&event).unwrap();
            Ok(())
        };
        let consumer = streams
            .consumer(TOPIC)
            .name(CONSUMER)
            .commit_interval(Duration::from_millis(10))
            .handler(handle)
            .start()
            .unwrap();

        Self {
            log: Logs::recorder(&logs.published),
            load: Load::start(
                &streams,
                &logs.published,
                Duration::from_millis(10),
                PARTITIONS,
            ),
            publisher: streams.publisher(TOPIC).unwrap(),
            server,
            logs,
            rng,
            restarts: Restarts::default(),
            gate,
            consumer,
        }
    }

    /// Kills the server during `phase` and restarts it after a random delay.
    fn kill_in(&mut self, phase: Phase) {
        if !matches!(phase, Phase::Waiting) {
            self.load.resume();
        }

        match phase {
            Phase::Waiting => self.rng.wait_ms(0..300),
            Phase::UnderLoad => self.rng.wait_ms(50..300),
            Phase::InHandler => self.gate.block_handler(),
            Phase::StoringPositions => self.await_flush(),
            Phase::Reconnecting => {
                self.restart_server();
                self.rng.wait_ms(0..400);
            }
        }

        self.restart_server();
        self.gate.release();
    }

    fn restart_server(&mut self) {
        self.restarts.record(|| {
            self.server.kill();
            self.rng.wait_ms(100..1500);
            self.server.restart().unwrap();
        });
    }

    /// Waits for the next position flush.
    #[track_caller]
    fn await_flush(&self) {
        let before = self.stored();
        let flushed = eventually(WAIT_TIMEOUT, || self.stored() != before);
        assert!(flushed, "positions are stored");
    }

    fn stored(&self) -> Vec<String> {
        let query = |p: u32| {
            self.server
                .command(&["HGET", &positions_key(), &p.to_string()])
        };
        (0..PARTITIONS).map(|p| query(p).unwrap().text()).collect()
    }

    /// Returns the time until every partition processes a new message. Call this right after a
    /// restart. On return, the load is paused and all connections are reestablished.
    #[track_caller]
    fn resume(&self) -> Duration {
        let restarted_at = Instant::now();
        let ids: Vec<_> = (0..PARTITIONS).map(|p| self.publish_fresh(p)).collect();
        self.await_handled(&ids);
        let took = restarted_at.elapsed();
        self.load.resume();
        self.load.pause();

        let all_stored = || {
            let stored = self.stored();
            let is_position = |p: usize| stored[p].starts_with(&format!("{}|", self.position(p)));
            (0..stored.len()).all(is_position)
        };
        assert!(eventually(WAIT_TIMEOUT, all_stored), "{:?}", self.stored());
        took
    }

    /// Publishes a message, retrying on failure.
    #[track_caller]
    fn publish_fresh(&self, partition: u32) -> StreamId {
        let mut id = Err(String::new());
        eventually(WAIT_TIMEOUT, || {
            let key = format!("fresh-{partition}");
            let result = publish(&self.publisher, &self.log, partition, &key, "");
            id = result.map_err(|e| e.to_string());
            id.is_ok()
        });
        id.unwrap()
    }

    #[track_caller]
    fn await_handled(&self, ids: &[StreamId]) {
        let all = eventually(WAIT_TIMEOUT, || {
            ids.iter()
                .enumerate()
                .all(|(p, id)| self.position(p) >= *id)
        });
        assert!(all, "handled: {:?}", self.consumer.partitions());
    }

    fn position(&self, partition: usize) -> StreamId {
        self.consumer.position(partition as u32).unwrap().id
    }
}

/// Blocks handlers on demand.
#[derive(Default)]
struct HandlerGate {
    state: Mutex<GateState>,
    changed: Condvar,
}

#[derive(Default)]
struct GateState {
    is_closed: bool,
    has_waiter: bool,
}

impl HandlerGate {
    /// Called by handlers.
    fn pass(&self) {
        let mut state = self.state.lock();
        while state.is_closed {
            state.has_waiter = true;
            self.changed.notify_all();
            self.changed.wait_for(&mut state, WAIT_TIMEOUT);
        }
    }

    /// Starts blocking handlers and waits until one is blocked.
    #[track_caller]
    fn block_handler(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.has_waiter = false;
        while !state.has_waiter {
            let late = self.changed.wait_for(&mut state, WAIT_TIMEOUT).timed_out();
            assert!(!late, "a handler is called");
        }
    }

    fn release(&self) {
        *self.state.lock() = GateState::default();
        self.changed.notify_all();
    }
}

/// Thread and socket counts of this process, excluding test harness threads.
#[derive(PartialEq, Eq, Debug)]
struct ResourceUsage {
    threads: BTreeMap<String, u32>,
    sockets: usize,
}

impl ResourceUsage {
    fn now() -> Self {
        let mut threads = BTreeMap::new();
        for task in fs::read_dir("/proc/self/task").unwrap().flatten() {
            let name = fs::read_to_string(task.path().join("comm")).unwrap_or_default();
            // Harness threads are named after their tests.
            if !name.is_empty() && !name.contains("::") {
                *threads.entry(name.trim_end().to_owned()).or_default() += 1;
            }
        }

        let fds = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let target = fds.filter_map(|fd| fs::read_link(fd.path()).ok());
        let sockets = target.filter(|t| t.to_string_lossy().starts_with("socket:"));
        Self {
            threads,
            sockets: sockets.count(),
        }
    }

    /// A pool replaces its closed sockets only as they are needed, so there can be fewer.
    fn has_no_leak_since(&self, before: &Self) -> bool {
        self.threads == before.threads && self.sockets <= before.sockets
    }

    /// Samples until the value satisfies `wanted` and is stable for 50 ms.
    fn settled(wanted: impl Fn(&Self) -> bool) -> Self {
        let mut last = Self::now();
        let mut since = Instant::now();
        eventually(RECOVERY_LIMIT, || {
            let now = Self::now();
            if now != last {
                last = now;
                since = Instant::now();
            }
            wanted(&last) && since.elapsed() > Duration::from_millis(50)
        });
        last
    }
}
