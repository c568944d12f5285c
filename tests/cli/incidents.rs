//! Stages incidents, checks their diagnosis in `status`, the dashboard, health and the metrics, and runs every
//! suggested command.

use std::{
    env, fs,
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use parking_lot::Mutex;
use streamlane::{
    Consumer, HandlerResult, Message, OrAction, Record, Settings, Streams,
    config::{AckDelete, ConsumerSettings, Delivery, OnError, TopicSettings},
    consumer::{ConsumerBuilder, LaneState},
    health::{Cause, Problem, Status},
    metrics::Value,
    state::{self, HandlerTransaction},
    testing::{PrivateServer, Relay},
};

use crate::{
    harness::{no_hook, tap},
    logs,
    support::*,
    ui::Dashboard,
};

const HOUR: Duration = Duration::from_hours(1);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_mins(1);
const MESSAGES: u32 = 100;
const STREAM: &str = "re:s:{orders}:0";
const LEASES: &str = "re:o:{orders}:billing";
const REPORTS: &str = "re:st:{orders}:billing";

/// An incident of the consumer `billing` of the topic `orders`, on a server of its own.
#[derive(Clone, Copy)]
struct Incident {
    name: &'static str,
    configure: fn(ConsumerBuilder) -> ConsumerBuilder,
    is_transactional: bool,
    /// Runs before the handler's effect, until the incident is cleared.
    fault: fn(u32) -> HandlerResult,
    stage: fn(&mut Scene),
    clear: fn(&mut Scene),
    /// Whether messages keep arriving until the incident is diagnosed.
    has_traffic: bool,
    process: ProcessView,
    exit_status: i32,
    /// The start of the first problem.
    first: &'static str,
    /// What else the problems must contain.
    words: &'static [&'static str],
    /// The messages that the incident itself loses.
    lost: &'static [u32],
}

/// What the health and the metrics of the consumer's process show during an incident.
#[derive(Clone, Copy, PartialEq)]
enum ProcessView {
    /// The process cannot know the cause.
    Unaware,
    /// It names the cause, and stays ready.
    Ready,
    /// It names the cause, and is not ready.
    NotReady,
}

const ERROR: Incident = Incident {
    name: "",
    configure: |b| b,
    is_transactional: false,
    fault: |_| Ok(()),
    stage: Scene::start,
    clear: |_| {},
    has_traffic: false,
    process: ProcessView::Ready,
    exit_status: 1,
    first: "",
    words: &[],
    lost: &[],
};
const WARNING: Incident = Incident {
    exit_status: 0,
    ..ERROR
};
const BLOCKED: Incident = Incident {
    name: "blocked",
    fault: |n| fail_if(n == 1).or_block(),
    first: "error: orders[0] / billing: blocked: message ",
    words: &[
        "the ledger is down",
        " tail orders --partition 0 --id ",
        "retrying, and resumes by itself",
        " skip orders billing ",
    ],
    ..ERROR
};
const DEFERRED: Incident = Incident {
    name: "deferred",
    fault: |n| fail_if(n == 1).or_retry_after(HOUR),
    ..BLOCKED
};
const BLOCKED_REPLAY: Incident = Incident {
    name: "blocked replay",
    fault: |n| fail_if(n == 1).or_dead_letter(),
    stage: |s| {
        s.finish_and_stop();
        s.cli("dead-letters replay orders billing --all");
        s.incident.fault = BLOCKED.fault;
        s.start();
    },
    ..BLOCKED
};

const INCIDENTS: &[Incident] = &[
    BLOCKED,
    Incident {
        name: "blocked pool",
        configure: |b| b.delivery(Delivery::WorkQueue).concurrency(2),
        ..BLOCKED
    },
    Incident {
        name: "blocked transaction",
        is_transactional: true,
        ..BLOCKED
    },
    Incident {
        name: "blocked until publishes are rejected",
        stage: |s| {
            s.cli("topics alter orders --max-backlog 10");
            s.start();
            let publisher = s.streams.as_ref().unwrap().publisher("orders").unwrap();
            publisher.publish("k", "T", "0").unwrap_err();
        },
        words: &["the ledger is down", "effect: orders[0]: full: "],
        ..BLOCKED
    },
    Incident {
        name: "back pressure",
        is_transactional: true,
        stage: |s| {
            s.cli("topics alter receipts --max-backlog 1");
            s.redis("XADD re:s:{receipts}:0 * b x t T");
            s.start();
        },
        clear: |s| s.cli("topics alter receipts --max-backlog 1000"),
        first: "error: receipts[0]: full: the backlog is 100% full, so publishes are rejected",
        words: &["effect: orders[0] / billing: full: "],
        ..ERROR
    },
    BLOCKED_REPLAY,
    Incident {
        name: "blocked replay in a queue",
        configure: |b| b.delivery(Delivery::WorkQueue),
        ..BLOCKED_REPLAY
    },
    Incident {
        name: "dependency is down",
        has_traffic: true,
        configure: |b| b.retries(0),
        fault: |_| Ok(fail_if(true)?),
        clear: Scene::restart,
        first: "error: orders[0] / billing: failing: many handler calls fail",
        words: &["the ledger is down", " dead-letters list orders billing"],
        ..ERROR
    },
    Incident {
        name: "handler rejects everything",
        has_traffic: true,
        fault: |_| fail_if(true).or_dead_letter(),
        first: "error: orders[0] / billing: failing: many handler calls fail",
        words: &["the ledger is down", " dead-letters list orders billing"],
        ..ERROR
    },
    Incident {
        name: "handler timeout",
        configure: |b| b.handler_timeout(Duration::from_secs(2)),
        fault: |n| Ok(fail_if(n == 1).map_err(|_| Hang)?),
        first: "error: orders[0] / billing: stalled: the call for message ",
        words: &["handler_timeout", " tail orders --partition 0 --id "],
        ..ERROR
    },
    DEFERRED,
    Incident {
        name: "deferred with concurrency",
        configure: |b| b.concurrency(2),
        clear: |s| {
            s.consumers.clear();
            s.start();
        },
        exit_status: 0,
        first: "warning: orders[0] / billing: lagging: message ",
        words: &[" holds the position", "the ledger is down"],
        ..DEFERRED
    },
    Incident {
        name: "stopped by the handler",
        fault: |n| fail_if(n == 1).or_stop(),
        clear: Scene::restart,
        first: "error: orders[0] / billing: stopped: ",
        words: &["the ledger is down", " tail orders --partition 0 --id "],
        ..ERROR
    },
    Incident {
        name: "deployment",
        process: ProcessView::Unaware,
        stage: |s| {
            s.finish_and_stop();
            s.add(50);
        },
        clear: Scene::restart,
        first: "error: orders[0] / billing: unassigned: no instance is running",
        words: &[" consumers list orders"],
        ..ERROR
    },
    Incident {
        name: "expired lease",
        process: ProcessView::Unaware,
        configure: |b| b.lease_ttl(Duration::from_secs(3)),
        stage: Scene::start_and_cut_off,
        clear: Scene::restart,
        first: "error: orders[0] / billing: unassigned: no instance is running",
        words: &["(last report from ", "the ledger is down"],
        ..BLOCKED
    },
    Incident {
        name: "crashed owner",
        process: ProcessView::Unaware,
        configure: |b| b.lease_ttl(HOUR),
        stage: Scene::start_and_cut_off,
        clear: |s| {
            s.redis("DEL re:o:{orders}:billing");
            s.restart();
        },
        first: "error: orders[0] / billing: unassigned: the owner has stopped reporting: it has crashed",
        words: &["the ledger is down"],
        ..BLOCKED
    },
    Incident {
        name: "abandoned consumer",
        process: ProcessView::Unaware,
        stage: abandon,
        clear: Scene::start,
        first: "error: orders[0] / billing: unassigned: no instance is running; start one\n",
        words: &[
            "effect: orders[0]: full: the backlog is 1000% full, so publishes are rejected",
            "effect: carts[0] / checkout: full: ",
            " topics alter orders --max-backlog 200",
            " consumers delete orders billing --dry-run",
        ],
        ..ERROR
    },
    Incident {
        name: "nearly full server",
        stage: |s| s.fill_memory(77),
        clear: |s| s.redis("CONFIG SET maxmemory 0"),
        first: "warning: server: full: 7",
        ..WARNING
    },
    Incident {
        name: "full server",
        stage: |s| s.fill_memory(105),
        clear: |s| s.redis("CONFIG SET maxmemory 0"),
        first: "error: server: full: 10",
        words: &["raise maxmemory"],
        ..ERROR
    },
    Incident {
        name: "too few replicas",
        process: ProcessView::NotReady,
        configure: |b| b.lease_ttl(Duration::from_secs(3)),
        stage: |s| {
            s.finish_and_stop();
            s.start();
            s.redis("CONFIG SET min-replicas-to-write 1");
        },
        clear: |s| s.redis("CONFIG SET min-replicas-to-write 0"),
        first: "error: server: refused: all writes are rejected",
        words: &[
            "NOREPLICAS",
            "effect: orders[0] / billing: unassigned: the consumer cannot run",
        ],
        ..ERROR
    },
    Incident {
        name: "failed snapshot",
        process: ProcessView::NotReady,
        configure: |b| b.lease_ttl(Duration::from_secs(3)),
        stage: |s| {
            s.finish_and_stop();
            s.start();
            s.fail_snapshot();
        },
        clear: |s| s.redis("CONFIG SET stop-writes-on-bgsave-error no"),
        first: "error: server: refused: all writes are rejected",
        words: &[
            "MISCONF",
            "effect: orders[0] / billing: unassigned: the consumer cannot run",
        ],
        ..ERROR
    },
    Incident {
        name: "failing commit",
        fault: |_| sleep(),
        stage: |s| {
            s.start();
            s.wait("a message", |s| !s.applied.lock().is_empty());
            s.redis("ACL SETUSER app resetkeys %R~* ~re:[^p]* ~re:p[^:]*");
        },
        clear: |s| s.redis("ACL SETUSER app allkeys"),
        first: "error: orders[0] / billing: refused: cannot commit",
        ..ERROR
    },
    Incident {
        name: "forgotten pause",
        stage: |s| {
            s.finish_and_stop();
            s.cli("pause orders billing");
            s.add(5);
            s.start();
        },
        first: "error: orders[0] / billing: paused: an operator paused it",
        words: &[" resume orders billing"],
        ..ERROR
    },
    Incident {
        name: "retries",
        configure: |b| {
            let queue = b.delivery(Delivery::LeasedQueue).on_error(OnError::Retry);
            queue.retry_backoff(HOUR).retry_backoff_max(HOUR)
        },
        fault: |n| Ok(fail_if(n % 4 == 0)?),
        clear: |s| {
            // Stops first, so that no retry is scheduled after the command.
            s.consumers.clear();
            s.cli("retries run orders billing --all");
            s.start();
        },
        has_traffic: true,
        first: "error: orders[0] / billing: failing: many handler calls fail",
        words: &["the ledger is down", " retries list orders billing"],
        ..ERROR
    },
    Incident {
        name: "slow handler",
        fault: |_| sleep(),
        first: "warning: orders[0] / billing: lagging: the handler is busy",
        ..WARNING
    },
    Incident {
        name: "rate limit",
        configure: |b| b.rate_limit(1, Duration::from_secs(1)),
        clear: Scene::restart,
        first: "warning: orders[0] / billing: lagging: messages wait for the rate_limit",
        ..WARNING
    },
    Incident {
        name: "hung handler with a rate limit",
        configure: |b| b.rate_limit(50, Duration::from_secs(1)),
        fault: |n| Ok(fail_if(n == 60).map_err(|_| Hang)?),
        first: "warning: orders[0] / billing: lagging: a handler call has not returned",
        words: &[" tail orders --partition 0 --id "],
        ..WARNING
    },
    Incident {
        name: "held position",
        configure: |b| b.concurrency(2),
        fault: |n| Ok(fail_if(n == 1).map_err(|_| Hang)?),
        first: "warning: orders[0] / billing: lagging: message ",
        words: &[" holds the position", " tail orders --partition 0 --id "],
        ..WARNING
    },
    Incident {
        name: "skipped message",
        configure: |b| b.on_error(OnError::Discard),
        fault: |n| Ok(fail_if(n == 1)?),
        first: "warning: orders[0] / billing: lost: skipped a failed message",
        words: &["the ledger is down"],
        lost: &[1],
        ..WARNING
    },
    Incident {
        name: "every message is skipped",
        configure: |b| b.on_error(OnError::Discard),
        fault: |_| Ok(fail_if(true)?),
        stage: |s| {
            s.add(MESSAGES);
            s.start();
            s.wait("the skips", |s| {
                let partitions = s.consumers[0].partitions();
                partitions.iter().any(|p| p.skipped == u64::from(s.total))
            });
        },
        first: "error: orders[0] / billing: failing: many handler calls fail",
        words: &[
            "the ledger is down",
            ": lost: skipped a failed message",
            "200 since start",
        ],
        lost: &numbers::<200>(),
        ..ERROR
    },
    Incident {
        name: "dead letter before a restart",
        process: ProcessView::Unaware,
        fault: |n| fail_if(n == 1).or_dead_letter(),
        stage: |s| {
            s.finish_and_stop();
            s.start();
        },
        first: "warning: orders / billing: dead_letters: 1 dead letter;",
        words: &[" dead-letters replay orders billing --all --unreplayed"],
        ..WARNING
    },
    Incident {
        name: "trimmed by another client",
        stage: |s| {
            s.finish_and_stop();
            s.add(3);
            s.redis(&format!("XTRIM {STREAM} MAXLEN 1"));
            s.start();
        },
        first: "warning: orders[0] / billing: lost: ",
        words: &["lost 2 messages", "check whether another client"],
        lost: &[MESSAGES + 1, MESSAGES + 2],
        ..WARNING
    },
    Incident {
        name: "dead group of another client",
        process: ProcessView::Unaware,
        stage: |s| {
            s.redis(&format!("XGROUP CREATE {STREAM} python 0"));
            s.start();
        },
        first: "error: orders[0] / python: unassigned: no instance is running",
        ..ERROR
    },
    Incident {
        name: "pending entry of another client",
        process: ProcessView::Unaware,
        stage: |s| {
            s.redis(&format!("XGROUP CREATE {STREAM} python 0"));
            s.redis(&format!(
                "XREADGROUP GROUP python w COUNT 1 STREAMS {STREAM} >"
            ));
            s.redis(&format!(
                "XREADGROUP GROUP python w NOACK STREAMS {STREAM} >"
            ));
            s.start();
            s.cli("topics alter orders --max-backlog 10");
        },
        first: "error: orders[0] / python: lagging: message ",
        words: &[
            "-1 is unacknowledged after ",
            "python has not acknowledged message ",
            " pending orders python",
        ],
        ..ERROR
    },
];

/// Makes the handler wait until the incident is cleared.
#[derive(Debug)]
struct Hang;

impl std::fmt::Display for Hang {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("hang")
    }
}

impl std::error::Error for Hang {}

/// Returns the numbers from 1 to `N`.
const fn numbers<const N: usize>() -> [u32; N] {
    let mut all = [1; N];
    let mut i = 1;
    while i < N {
        all[i] = all[i - 1] + 1;
        i += 1;
    }
    all
}

fn fail_if(fails: bool) -> Result<(), &'static str> {
    if fails {
        Err("the ledger is down")
    } else {
        Ok(())
    }
}

#[expect(clippy::unnecessary_wraps, reason = "must match the handler signature")]
fn sleep() -> HandlerResult {
    thread::sleep(Duration::from_secs(1));
    Ok(())
}

/// A registered consumer never runs, so its backlog blocks the stage before it.
fn abandon(scene: &mut Scene) {
    scene.redis("HSET re:c:{orders} billing positions");
    scene.redis("HSET re:p:{orders}:billing 0 0-0");
    scene.cli("topics alter orders --max-backlog 10");
    let streams = seed_topic(&scene.server, "carts", 1, 1);
    scene.total += 1;
    let orders = streams.publisher("orders").unwrap();
    let body = scene.total.to_string();
    let forward = move |_: &Message<'_>| Ok(orders.publish("k", "T", &body).map(drop)?);
    let checkout = streams.consumer("carts").name("checkout").handler(forward);
    scene.consumers.push(checkout.start().unwrap());
}

struct Scene {
    incident: Incident,
    consumers: Vec<Consumer>,
    /// The client of the running consumer.
    streams: Option<Streams>,
    server: PrivateServer,
    is_cleared: Arc<AtomicBool>,
    applied: Arc<Mutex<Vec<u32>>>,
    /// The messages are the numbers from 1 to this.
    total: u32,
}

impl Scene {
    fn new(incident: Incident) -> Self {
        let mut scene = Self {
            incident,
            consumers: Vec::new(),
            streams: None,
            server: server(),
            is_cleared: Arc::default(),
            applied: Arc::default(),
            total: 0,
        };
        for user in ["app", "ops"] {
            scene.redis(&format!("ACL SETUSER {user} on >hunter2 ~* +@all"));
        }

        drop(fill_topic(&scene.server, "orders", 0));
        if incident.is_transactional {
            drop(fill_topic(&scene.server, "receipts", 0));
        }

        scene.add(MESSAGES);
        scene
    }

    fn redis(&self, command: &str) {
        query(&self.server, command);
    }

    fn cli(&self, line: &str) {
        let args: Vec<_> = line.split(' ').chain(["--yes"]).collect();
        let output = run(&self.server, &args);
        assert_eq!(output.status, 0, "{line}: {output:?}");
    }

    /// Adds messages that are ten minutes old.
    fn add(&mut self, count: u32) {
        const ADD: &str = "
            for n = ARGV[2], ARGV[3] do redis.call('XADD', KEYS[1], ARGV[1] .. '-' .. n, 'b', n, 't', 'T', 'k', n) end";

        let ms = (UNIX_EPOCH.elapsed().unwrap().as_millis() - 600_000).to_string();
        let [first, last] = [1, count].map(|n| (self.total + n).to_string());
        let add = ["EVAL", ADD, "1", STREAM, &ms, &first, &last];
        self.server.command(&add).unwrap();
        self.total += count;
    }

    fn start(&mut self) {
        self.start_at(&self.server.url());
    }

    fn start_at(&mut self, url: &str) {
        let settings = Settings::default().url(format!("{url}?user=app&pass=hunter2"));
        let settings = settings.with_topic("orders", TopicSettings::default().partitions(1));
        let streams = self.streams.insert(Streams::open(settings).unwrap());
        let builder = streams.consumer("orders");
        let is_cleared = Arc::clone(&self.is_cleared);
        let applied = Arc::clone(&self.applied);
        let fault = self.incident.fault;

        let attempt = move |m: &Message<'_>| {
            let n = str::from_utf8(m.body())?.parse()?;
            while !is_cleared.load(Relaxed) {
                match fault(n) {
                    Err(e) if e.downcast_ref::<Hang>().is_some() => thread::sleep(POLL_INTERVAL),
                    Err(e) => return Err(e),
                    Ok(()) => break,
                }
            }
            Ok(n)
        };

        let builder = (self.incident.configure)(builder.name("billing"));
        let builder = if self.incident.is_transactional {
            builder.transactional_handler(
                move |m: &Message<'_>, tx: &mut HandlerTransaction<'_>| {
                    let push = state::Command::new("RPUSH").key("applied");
                    tx.command(push.arg(u64::from(attempt(m)?)))?;
                    Ok(tx.send("receipts", &Record::new("T", m.body()))?)
                },
            )
        } else {
            builder.handler(move |m: &Message<'_>| {
                let n: u32 = attempt(m)?;
                applied.lock().push(n);
                Ok(())
            })
        };
        self.consumers.push(builder.start().unwrap());
    }

    /// Restarts with the default settings.
    fn restart(&mut self) {
        self.consumers.clear();
        self.incident.configure = |b| b;
        self.start();
    }

    fn finish_and_stop(&mut self) {
        self.start();
        self.consumers.remove(0).drain(PATIENCE).unwrap();
        self.streams = None;
    }

    fn start_and_cut_off(&mut self) {
        let relay = Relay::to(&self.server).unwrap();
        self.start_at(&relay.url());
        let report = |s: &Self| query(&s.server, &format!("HGETALL {REPORTS}"));
        let is_blocked = |value: &streamlane::testing::Reply| value.text().contains("blocked");
        self.wait("the report", |s| report(s).items().iter().any(is_blocked));
        drop(relay);

        // Makes the last report 20 s older, instead of waiting.
        let [field, value] = [0, 1].map(|i| report(self).items()[i].text());
        let mut value: serde_json::Value = serde_json::from_str(&value).unwrap();
        value["at"] = (value["at"].as_u64().unwrap() - 20_000).into();
        let set = ["HSET", REPORTS, &field, &value.to_string()];
        self.server.command(&set).unwrap();
    }

    /// Fills the server with the data of another application.
    fn fill_memory(&mut self, percent: u64) {
        // Otherwise the status can also name an old message, which the full server trims once it is processed.
        self.finish_and_stop();
        self.start();
        self.redis("SETRANGE other 30000000 x");
        let description = Streams::connect(self.server.url())
            .unwrap()
            .admin()
            .describe("orders");
        let used = description.unwrap().unwrap().server_memory.unwrap().used;
        self.redis(&format!("CONFIG SET maxmemory {}", used * 100 / percent));
    }

    /// Simulates a full disk.
    fn fail_snapshot(&mut self) {
        let name = query(&self.server, "CONFIG GET dbfilename").items()[1].text();
        fs::create_dir_all(self.server.dir().join(name).join("occupied")).unwrap();
        let enable = ["CONFIG", "SET", "save", "3600 1"];
        self.server.command(&enable).unwrap();

        self.redis("BGSAVE");
        self.wait("the failure", |s| s.server.command(&["PING"]).is_err());
    }

    #[track_caller]
    fn wait(&mut self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        // This backs off less than the usual function, because the interval sets the rate of the traffic.
        let is_met = streamlane::testing::eventually(PATIENCE, || {
            if condition(self) {
                return true;
            }
            if self.incident.has_traffic && !self.is_cleared.load(Relaxed) {
                self.add(4);
            }
            thread::sleep(POLL_INTERVAL);
            false
        });
        let health = self.streams.as_ref().map(|s| s.health().to_string());
        assert!(is_met, "{what}: {health:?} {:?}", self.status());
    }

    /// Returns whether health and the metrics both have this first cause, and readiness is as expected.
    fn process_names(&self, cause: &str) -> bool {
        let is_ready = self.streams.as_ref().unwrap().health().is_ready();
        let must_be_ready = self.incident.process != ProcessView::NotReady;
        self.has_first_cause(cause) && is_ready == must_be_ready
    }

    /// Returns whether health and the metrics both have this first cause.
    fn has_first_cause(&self, cause: &str) -> bool {
        let streams = self.streams.as_ref().unwrap();
        let mut exported = Vec::new();
        streams.metrics().visit(&mut |sample| {
            if sample.instrument.name == "streams.problems" && sample.value != Value::Gauge(0.0) {
                exported.push(sample.labels[0].1.to_owned());
            }
        });

        let is_exported = exported.first().is_some_and(|first| first == cause);
        is_exported && streams.health().cause.name() == cause
    }

    fn status(&self) -> CliOutput {
        let url = format!("{}?user=ops&pass=hunter2", self.server.url());
        CliOutput::of(
            &program(&["status"])
                .env("STREAMLANE_URL", url)
                .output()
                .unwrap(),
        )
    }

    /// Returns the messages that were applied, dead-lettered or lost by the incident, sorted.
    fn accounted(&self) -> Vec<u32> {
        let admin = Streams::connect(self.server.url()).unwrap().admin();
        let letters = admin
            .dead_letters("orders", "billing")
            .unreplayed()
            .page(None, 1000)
            .unwrap()
            .items;
        let bodies = letters
            .iter()
            .map(|letter| str::from_utf8(letter.body().unwrap()).unwrap());
        let mut all: Vec<u32> = bodies.map(|body| body.parse().unwrap()).collect();
        all.extend(self.applied.lock().iter().chain(self.incident.lost));

        let effects = query(&self.server, "LRANGE applied 0 -1");
        all.extend(
            effects
                .items()
                .iter()
                .map(|n| n.text().parse::<u32>().unwrap()),
        );
        all.sort_unstable();
        all
    }
}

/// Pastes a command into a shell whose default server is another one, and confirms it.
fn paste(line: &str) {
    let directory = Path::new(env!("CARGO_BIN_EXE_streamlane"))
        .parent()
        .unwrap();
    let mut shell = Command::new("/bin/sh");
    shell
        .args(["-c", &line.replacen("streamlane", "streamlane --yes", 1)])
        .stdin(Stdio::null());
    shell
        .env("PATH", directory)
        .env("STREAMLANE_URL", "redis://127.0.0.1:1");

    let output = CliOutput::of(
        &shell
            .env("STREAMLANE_PASSWORD", "hunter2")
            .output()
            .unwrap(),
    );
    let has_findings = line.contains(" doctor") && output.status == 1;
    assert!(output.status == 0 || has_findings, "{line}: {output:?}");
}

/// Returns the dashboard's series for a problem or an effect, as `status` prints it.
fn series_of(line: &str) -> String {
    let parts: Vec<_> = line.split(": ").collect();
    let (topic, consumer) = parts[1].split_once(" / ").unwrap_or((parts[1], ""));
    let topic = match topic.split('[').next().unwrap() {
        "server" => "",
        name => name,
    };

    let cause = parts[2];
    format!(
        r#"streams_dashboard_problems{{topic="{topic}",consumer="{consumer}",cause="{cause}"}}"#
    )
}

fn check(incident: Incident) {
    let mut scene = Scene::new(incident);
    (incident.stage)(&mut scene);
    let is_diagnosed = |text: &str| {
        text.starts_with(incident.first) && incident.words.iter().all(|w| text.contains(w))
    };

    // Most causes take seconds to appear, and the process is far cheaper to poll than the tool.
    let cause = incident.first.split(": ").nth(2).unwrap();
    if incident.process != ProcessView::Unaware {
        let health = |scene: &Scene| scene.streams.as_ref().unwrap().health();
        scene.wait("the cause", |scene| health(scene).cause.name() == cause);
    }

    let mut text = String::new();
    scene.wait("the diagnosis", |scene| {
        let output = scene.status();
        text = output.out;
        output.status == incident.exit_status && is_diagnosed(&text)
    });
    assert!(
        !text.contains("\nerror: ") && !text.contains("hunter2"),
        "{text}"
    );
    assert_eq!(
        text.contains(" consumers delete "),
        ["abandoned consumer", "dead group of another client"].contains(&incident.name),
        "{text}"
    );
    let blames_message = incident.first.contains(" blocked: ");
    assert_eq!(text.contains(" skip "), blames_message, "{text}");

    if incident.process != ProcessView::Unaware {
        scene.wait("health and metrics", |scene| scene.process_names(cause));
    }

    let ui = Dashboard::start(&scene.server);
    scene.wait("the dashboard", |_| is_diagnosed(&ui.problems()));
    let effects = incident.words.iter().filter(|w| w.starts_with("effect: "));
    for line in effects.chain([&incident.first]) {
        ui.wait_for("metrics", &series_of(line));
    }
    drop(ui);

    let commands: Vec<_> = text
        .lines()
        .filter_map(|line| line.strip_prefix("  $ "))
        .collect();
    assert!(
        commands
            .first()
            .is_none_or(|line| !line.contains("--dry-run")),
        "{text}"
    );

    for command in &commands {
        paste(command);
    }

    scene.is_cleared.store(true, Relaxed);
    (incident.clear)(&mut scene);
    scene.wait("all messages", |scene| {
        scene.accounted().len() >= scene.total as usize
    });
    for command in &commands {
        paste(command);
    }

    for consumer in std::mem::take(&mut scene.consumers) {
        consumer.drain(PATIENCE).unwrap();
    }

    // A restart applies a reset that is still pending.
    scene.start();
    scene.consumers.remove(0).drain(PATIENCE).unwrap();
    let all: Vec<_> = (1..=scene.total).collect();
    assert_eq!(scene.accounted(), all, "{text}");
}

#[test]
fn each_incident_is_diagnosed_and_its_suggestions_lose_and_repeat_nothing() {
    // The incidents mostly wait, but all at once they would starve each other and the other tests.
    const AT_ONCE: usize = 8;

    let remaining = Mutex::new(INCIDENTS.iter());
    let next = || remaining.lock().next();
    thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some(&incident) = next() {
                    // A panic shows the name of its thread.
                    let thread = thread::Builder::new().name(incident.name.into());
                    let running = thread.spawn(move || check(incident)).unwrap();
                    assert!(running.join().is_ok(), "{}", incident.name);
                }
            });
        }
    });
}

#[test]
fn status_applies_the_lag_limit_of_the_consumer() {
    let modes: [fn(ConsumerBuilder) -> ConsumerBuilder; 3] = [
        |b| b,
        |b| b.concurrency(2),
        |b| b.delivery(Delivery::WorkQueue).batch_size(1),
    ];
    for mode in modes {
        let scene = Scene::new(ERROR);
        let consumer = ConsumerSettings::new("orders").name("billing");
        let settings = Settings::default().url(scene.server.url());
        let streams = Streams::open(settings.with_consumer(consumer.degraded_lag(HOUR))).unwrap();
        let builder = mode(streams.consumer("orders")).handler(|_| sleep());
        let _consumer = builder.start().unwrap();
        let has_reported = || number(&scene.server, &format!("HLEN {REPORTS}")) == 1;
        assert!(eventually(TIMEOUT, has_reported));

        let text = scene.status().stdout(0);
        assert!(text.starts_with("no problems\n"), "{text}");
    }
}

#[test]
fn messages_that_a_queue_has_read_are_lagging_but_a_long_job_is_not() {
    for (delivery, messages, cause) in [
        (Delivery::WorkQueue, 1, Cause::Healthy),
        (Delivery::LeasedQueue, 1, Cause::Healthy),
        (Delivery::LeasedQueue, 10, Cause::Lagging),
    ] {
        let server = server();
        drop(seed_topic(&server, "orders", 1, messages));
        let settings = Settings::default().url(server.url());
        let streams = Streams::open(settings.sample_interval(Duration::from_secs(1))).unwrap();
        let builder = streams
            .consumer("orders")
            .name("billing")
            .delivery(delivery);
        let consumer = builder
            .degraded_lag(Duration::from_secs(1))
            .handler(hang_until_cancelled)
            .start()
            .unwrap();

        let has_read_all = || consumer.partitions()[0].unread == Some(0);
        assert!(eventually(TIMEOUT, has_read_all));
        thread::sleep(Duration::from_secs(3));

        let has_cause = || {
            let text = run(&server, &["status"]).stdout(0);
            let is_shown = text.contains(": lagging: ");
            streams.health().cause == cause && is_shown == (cause == Cause::Lagging)
        };
        assert!(
            eventually(TIMEOUT, has_cause),
            "{delivery:?}: {}",
            streams.health()
        );
    }
}

#[expect(clippy::unnecessary_wraps, reason = "must match the handler signature")]
fn hang_until_cancelled(message: &Message<'_>) -> HandlerResult {
    while message.check_cancelled().is_ok() {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[test]
fn outage_of_a_dependency_stays_ready_and_suggests_no_skip() {
    for delivery in [
        Delivery::Ordered,
        Delivery::LeasedQueue,
        Delivery::WorkQueue,
    ] {
        let server = server();
        drop(seed_topic(&server, "orders", 2, 20));
        let consumer = ConsumerSettings::new("orders").unhealthy_blocked(Duration::from_millis(1));
        let settings = Settings::default().url(server.url());
        let streams = Streams::open(settings.with_consumer(consumer.name("billing"))).unwrap();
        let builder = streams.consumer("orders").delivery(delivery);
        let _consumer = builder
            .handler(|_| fail_if(true).or_block())
            .start()
            .unwrap();

        let status = || run(&server, &["status"]).out;
        let is_blocked = || status().starts_with("error: orders[0,1] / billing: blocked");
        assert!(eventually(TIMEOUT, is_blocked), "{}", status());
        let health = streams.health();
        assert_eq!(
            (health.status, health.is_ready()),
            (Status::Unhealthy, true)
        );

        let text = status();
        assert!(
            text.contains("resumes by itself") && !text.contains(" skip "),
            "{text}"
        );
    }
}

/// The calls are too rare for a failure rate.
#[test]
fn consumer_whose_every_call_fails_is_failing_until_one_succeeds() {
    let deferred = Incident {
        fault: |_| fail_if(true).or_retry_after(HOUR),
        ..ERROR
    };
    let incidents = [
        Incident {
            configure: |b| b.delivery(Delivery::WorkQueue),
            ..deferred
        },
        Incident {
            configure: |b| {
                let queue = b.delivery(Delivery::LeasedQueue);
                queue.retry_backoff(HOUR).retry_backoff_max(HOUR)
            },
            fault: |_| Ok(fail_if(true)?),
            ..ERROR
        },
        Incident {
            configure: |b| b.concurrency(2),
            ..deferred
        },
    ];
    let mut scenes = incidents.map(Scene::new);
    for scene in &mut scenes {
        scene.start();
        scene.wait("the failures", |s| s.process_names("failing"));
    }

    thread::sleep(Duration::from_secs(20));
    for scene in &scenes {
        let text = scene.status().stdout(1);
        assert!(scene.process_names("failing"), "{text}");
        scene.is_cleared.store(true, Relaxed);
    }

    // In the queues, only the retry lane has a success.
    let [queues @ .., ordered] = &mut scenes;
    for queue in queues {
        queue.cli("retries run orders billing --all");
    }
    ordered.add(1);
    for scene in &mut scenes {
        scene.wait("the recovery", |s| s.status().status == 0);
    }
}

/// Partition 0 reports the number of dead letters, which is only a warning.
#[test]
fn full_dead_letters_are_an_error_whichever_lane_they_block() {
    for (delivery, retries) in [
        (Delivery::Ordered, 0),
        (Delivery::WorkQueue, 0),
        (Delivery::WorkQueue, 1),
    ] {
        let server = server();
        let settings = Settings::default().url(server.url());
        let streams = Streams::open(settings.sample_interval(Duration::from_secs(1))).unwrap();
        let publisher = streams.publisher("orders").unwrap();
        for _ in 0..3 {
            publisher.send(&Record::new("T", "x").partition(1)).unwrap();
        }

        let builder = streams.consumer("orders").name("billing");
        let builder = builder.delivery(delivery).retries(retries);
        let _consumer = builder
            .dead_letters_max_len(2)
            .handler(|_| Ok(fail_if(true)?))
            .start()
            .unwrap();
        let has_reported_both = || {
            let progress = streams.admin().progress("orders", "billing").unwrap();
            let lanes = progress.partitions.iter().flat_map(|p| &p.lanes);
            let mut problems = lanes.chain(&progress.retry_lanes).flat_map(|l| &l.problems);
            problems.any(|p| p.status == Status::Unhealthy)
                && progress.partitions[0].cause() == Cause::DeadLetters
        };
        assert!(eventually(TIMEOUT, has_reported_both), "{delivery:?}");

        let text = run(&server, &["status"]).stdout(1);
        let first = text.lines().next().unwrap();
        assert!(first.contains(": dead_letters: "), "{text}");
    }
}

#[test]
fn server_is_refused_only_while_it_rejects_writes() {
    let mut scene = Scene::new(ERROR);
    scene.fail_snapshot();
    let text = scene.status().stdout(1);
    assert!(text.starts_with("error: server: refused: "), "{text}");

    for (command, is_refused) in [
        ("CONFIG SET stop-writes-on-bgsave-error no", false),
        ("CONFIG SET min-replicas-to-write 1", true),
        ("ACL SETUSER ops -config -ping", true),
        ("CONFIG SET min-replicas-max-lag 0", false),
        ("ACL SETUSER ops +ping -info", false),
        ("ACL SETUSER ops +@all", false),
        ("CLIENT PAUSE 600000 WRITE", false),
    ] {
        scene.redis(command);
        let text = scene.status().stdout(i32::from(is_refused));
        assert_eq!(
            text.contains(": refused: "),
            is_refused,
            "{command}: {text}"
        );
    }
    scene.redis("CLIENT UNPAUSE");
}

#[test]
fn server_with_a_replica_is_refused_only_if_it_needs_more() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    drop(seed_topic(&server, "orders", 1, 0));
    query(&server, "CONFIG SET repl-diskless-sync-delay 0");
    query(&server, "CONFIG SET min-replicas-to-write 1");

    let replica = PrivateServer::builder().tcp().start().unwrap();
    query(&replica, &format!("REPLICAOF 127.0.0.1 {}", server.port()));
    let accepts_writes = || server.command(&["SET", "x", "y"]).is_ok();
    assert!(eventually(TIMEOUT, accepts_writes));
    run(&server, &["status"]).stdout(0);

    query(&server, "CONFIG SET min-replicas-to-write 2");
    for command in ["status", "doctor"] {
        let text = run(&server, &[command]).stdout(1);
        assert!(text.contains("NOREPLICAS"), "{text}");
    }
}

#[test]
fn transaction_that_waits_for_a_replica_stays_ready_and_suggests_no_skip() {
    let mut scene = Scene::new(ERROR);
    let settings = Settings::default()
        .url(scene.server.url())
        .publish_timeout(POLL_INTERVAL)
        .with_topic("receipts", TopicSettings::default().wait_for_replicas(1));
    let streams = Streams::open(settings).unwrap();
    let builder = streams.consumer("orders").name("billing");
    let builder = builder
        .transactional_handler(|m, tx| Ok(tx.send("receipts", &Record::new("T", m.body()))?));
    scene.consumers.push(builder.start().unwrap());
    scene.streams = Some(streams);

    let mut text = String::new();
    scene.wait("the diagnosis", |scene| {
        text = scene.status().out;
        text.starts_with("error: orders[0] / billing: unreplicated: ")
    });
    assert!(text.contains("0 of 1 replicas"), "{text}");
    assert!(!text.contains(" skip "), "{text}");
    scene.wait("health and metrics", |scene| {
        scene.process_names("unreplicated")
    });
}

/// A change after which the server rejects the writes of the user `app`.
struct Rejection {
    stage: fn(&mut Scene),
    fix: &'static str,
    /// The first cause in health and the metrics.
    cause: &'static str,
    /// The exit status of `status` and a part of its output, if it can detect the change.
    status: Option<(i32, &'static str)>,
}

const REJECTIONS: &[(&str, Rejection)] = &[
    (
        "NOREPLICAS",
        Rejection {
            stage: |s| s.redis("CONFIG SET min-replicas-to-write 1"),
            fix: "CONFIG SET min-replicas-to-write 0",
            cause: "refused",
            status: Some((1, "error: server: refused: ")),
        },
    ),
    (
        "MISCONF",
        Rejection {
            stage: Scene::fail_snapshot,
            fix: "CONFIG SET stop-writes-on-bgsave-error no",
            cause: "refused",
            status: Some((1, "error: server: refused: ")),
        },
    ),
    (
        "NOPERM",
        Rejection {
            stage: |s| s.redis("ACL SETUSER app -@write"),
            fix: "ACL SETUSER app +@all",
            cause: "refused",
            status: None,
        },
    ),
    (
        "READONLY",
        Rejection {
            stage: |s| s.redis("REPLICAOF 127.0.0.1 1"),
            fix: "REPLICAOF NO ONE",
            cause: "unreachable",
            status: Some((2, "the server is a replica")),
        },
    ),
];

/// Stages a rejection for a consumer, or for a publisher if `delivery` is `None`.
fn check_rejection(rejection: &Rejection, delivery: Option<Delivery>) {
    let mut scene = Scene::new(ERROR);
    let url = format!("{}?user=app&pass=hunter2", scene.server.url());
    let streams = scene.streams.insert(Streams::connect(url).unwrap()).clone();
    let publisher = delivery
        .is_none()
        .then(|| streams.publisher("orders").unwrap());
    let publish = || publisher.as_ref().map(|p| p.publish("k", "T", "0"));
    let is_healthy = |_: &Scene| {
        publish();
        streams.health().cause == Cause::Healthy
    };

    if let Some(delivery) = delivery {
        let builder = streams.consumer("orders").name("billing");
        let builder = builder.delivery(delivery).lease_ttl(Duration::from_secs(3));
        let consumer = builder.handler(|_| Ok(())).start().unwrap();
        scene.consumers.push(consumer);
    }
    scene.wait("the start", is_healthy);

    (rejection.stage)(&mut scene);
    scene.wait("the effect", |_| {
        if let Some(result) = publish() {
            return result.is_err();
        }

        let has_expired = |r: &Problem| r.cause == Cause::Unassigned;
        streams.health().problems.iter().any(has_expired)
    });
    scene.wait("the cause", |s| s.has_first_cause(rejection.cause));

    let is_ready = delivery.is_none() && rejection.cause == "refused";
    assert_eq!(streams.health().is_ready(), is_ready);

    if let Some((status, words)) = rejection.status {
        let output = scene.status();
        let is_named = output.out.starts_with(words) || output.err.contains(words);
        assert!(output.status == status && is_named, "{output:?}");
    }

    scene.redis(rejection.fix);
    scene.wait("the recovery", is_healthy);
}

#[test]
fn rejected_writes_are_the_first_cause_in_every_process() {
    let deliveries = [None, Some(Delivery::Ordered), Some(Delivery::WorkQueue)];
    thread::scope(|scope| {
        for (code, rejection) in REJECTIONS {
            for delivery in deliveries {
                let thread = thread::Builder::new().name(format!("{code}, {delivery:?}"));
                let check = move || check_rejection(rejection, delivery);
                thread.spawn_scoped(scope, check).unwrap();
            }
        }
    });
}

#[test]
fn publish_that_a_full_server_rejects_is_full_in_a_topic_without_a_backlog_limit() {
    let mut scene = Scene::new(ERROR);
    scene.cli("topics alter orders --when-full drop_oldest");
    let streams = Streams::connect(scene.server.url()).unwrap();
    let publisher = streams.publisher("orders").unwrap();
    scene.streams = Some(streams);

    scene.redis("CONFIG SET maxmemory 1");
    publisher.publish("k", "T", "0").unwrap_err();

    let text = scene.status().stdout(1);
    assert!(text.starts_with("error: server: full: "), "{text}");
    scene.wait("the cause", |s| s.process_names("full"));
}

/// Registers a live instance of `billing` that owns no partition, as after its predecessor has left.
fn stage_handover(scene: &Scene) -> String {
    let instance = "11111111-1111-1111-1111-111111111111";
    let member = format!("{instance}|pod#00000001");
    scene.redis(&format!("HSET {LEASES} i:{instance} {member}"));
    scene.redis("HSET re:c:{orders} billing positions");
    member
}

#[test]
fn partition_is_unassigned_only_if_no_live_instance_acquires_it() {
    type View = fn(&Scene, i32) -> String;

    let views: [View; 3] = [
        |scene, status| scene.status().stdout(status),
        |scene, status| {
            let watch = ["status", "--watch", "--times", "2", "--every", "1ms"];
            run(&scene.server, &watch).stdout(status)
        },
        |scene, _| Dashboard::start(&scene.server).wait_for("", "billing"),
    ];
    for (view, is_acquired) in views.into_iter().flat_map(|v| [(v, true), (v, false)]) {
        let scene = Scene::new(ERROR);
        let member = stage_handover(&scene);
        let mut monitor = scene.server.client().unwrap();
        monitor.command(&["MONITOR"]).unwrap();

        let text = thread::scope(|scope| {
            let status = scope.spawn(|| view(&scene, i32::from(!is_acquired)));

            // The tool reads the reports after the leases.
            while !monitor.receive().unwrap().text().contains(REPORTS) {}
            if is_acquired {
                scene.redis(&format!("HSET {LEASES} 0 {member}"));
            }
            status.join().unwrap()
        });

        assert_eq!(text.contains("unassigned"), !is_acquired, "{text}");
    }
}

#[test]
fn status_waits_for_no_handover_if_the_partition_is_owned_or_no_instance_runs() {
    for is_owned in [true, false] {
        let scene = Scene::new(ERROR);
        let member = stage_handover(&scene);
        if is_owned {
            scene.redis(&format!("HSET {LEASES} 0 {member}"));
        } else {
            scene.redis(&format!("DEL {LEASES}"));
        }

        let mut monitor = scene.server.client().unwrap();
        monitor.command(&["MONITOR"]).unwrap();
        scene.status().stdout(i32::from(!is_owned));
        scene.redis("ECHO finished");

        let lines = std::iter::repeat_with(|| monitor.receive().unwrap().text());
        let lines = lines.take_while(|line| !line.contains("ECHO"));
        assert_eq!(lines.filter(|line| line.contains(REPORTS)).count(), 1);
    }
}

#[test]
fn wait_for_a_handover_does_not_raise_the_publish_rate() {
    let mut scene = Scene::new(ERROR);
    stage_handover(&scene);
    let ui = Dashboard::start(&scene.server);
    ui.wait_for("", "billing");
    let script = "for n = 1, 1000 do redis.call('XADD', KEYS[1], '*', 'b', n) end";
    let add = ["EVAL", script, "1", STREAM];
    scene.server.command(&add).unwrap();

    // The wait of 3 s and the interval of 2 s are both between the first two samples.
    let mut rate = None;
    scene.wait("the second sample", |_| {
        let page = ui.wait_for("", "billing");
        let (_, rest) = page.split_once("Published/s</dt><dd>").unwrap();
        rate = rest.split('<').next().unwrap().parse::<f64>().ok();
        rate.is_some()
    });
    assert!(rate < Some(250.0), "{rate:?}");
}

#[test]
fn instance_is_silent_once_its_report_exceeds_the_age_that_it_states() {
    let scene = Scene::new(ERROR);
    let member = stage_handover(&scene);
    scene.redis(&format!("HSET {LEASES} 0 {member}"));

    // Earlier releases state no age, and report less often.
    for (age_ms, max_age, is_silent) in [
        (5_001, r#""max_age_ms":5000,"#, true),
        (5_001, r#""max_age_ms":15000,"#, false),
        (5_001, "", false),
        (15_001, "", true),
        (15_001, r#""max_age_ms":18446744073709551615,"#, true),
    ] {
        let at = UNIX_EPOCH.elapsed().unwrap().as_millis() - age_ms;
        scene.redis(&format!(
            r#"HSET {REPORTS} {member} {{"at":{at},{max_age}"lanes":[]}}"#
        ));
        let text = scene.status().stdout(i32::from(is_silent));
        assert_eq!(text.contains("0 member(s), 1 silent"), is_silent, "{text}");
    }
}

#[test]
fn silent_member_of_a_work_queue_is_a_warning_while_another_runs() {
    let server = server();
    drop(fill_topic(&server, "orders", 0));
    let relay = Relay::to(&server).unwrap();
    let _consumers = [("near", server.url()), ("far", relay.url())].map(|(name, url)| {
        let streams = Streams::open(Settings::default().url(url).instance_name(name)).unwrap();
        let queue = streams
            .consumer("orders")
            .name("billing")
            .delivery(Delivery::WorkQueue);
        let queue = queue.lease_ttl(HOUR).shutdown_timeout(POLL_INTERVAL);
        queue.handler(|_| Ok(())).start().unwrap()
    });
    assert!(eventually(TIMEOUT, || number(
        &server,
        &format!("HLEN {REPORTS}")
    ) == 2));
    drop(relay);

    let status = || run(&server, &["status"]).stdout(0);
    assert!(eventually(TIMEOUT, || status().contains(" has not reported for ")));
    assert!(status().contains("1 member(s), 1 silent"), "{}", status());
}

#[test]
fn cause_from_a_newer_release_is_a_problem() {
    let scene = Scene::new(ERROR);
    let member = "11111111-1111-1111-1111-111111111111|pod#00000001";
    let (instance, _) = member.split_once('|').unwrap();
    scene.redis(&format!(
        "HSET re:o:{{orders}}:billing i:{instance} {member} 0 {member}"
    ));
    scene.redis("HSET re:c:{orders} billing positions");
    let at = (UNIX_EPOCH.elapsed().unwrap() + HOUR).as_millis();
    let lane = r#"{"partition":0,"cause":"novel","since":1,"reason":"why"}"#;
    scene.redis(&format!(
        r#"HSET {REPORTS} {member} {{"at":{at},"lanes":[{lane}]}}"#
    ));

    let text = scene.status().stdout(1);
    assert!(text.contains("novel: why"), "{text}");
}

#[test]
fn unassigned_partition_with_a_lease_names_its_holder() {
    let leases = "re:o:{orders}:billing";
    let instance = "11111111-1111-1111-1111-111111111111";
    let member = format!("{instance}|pod#00000001");
    let departed = "22222222-2222-2222-2222-222222222222|old#00000002";
    let expired = r#"{"partition":0,"cause":"unassigned","since":1,"reason":"expired"}"#;

    for (owner, lanes, expected) in [
        (departed, "", "old(22222222) has left without releasing"),
        (&member, expired, "unassigned: expired (for "),
    ] {
        let scene = Scene::new(ERROR);
        scene.redis(&format!("HSET {leases} i:{instance} {member} 0 {owner}"));
        scene.redis("HSET re:c:{orders} billing positions");
        let at = (UNIX_EPOCH.elapsed().unwrap() + HOUR).as_millis();
        scene.redis(&format!(
            r#"HSET {REPORTS} {member} {{"at":{at},"lanes":[{lanes}]}}"#
        ));

        let text = scene.status().stdout(1);
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn messages_that_a_paused_queue_has_read_are_lagging() {
    let server = server();
    drop(seed_topic(&server, "orders", 1, 10));
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.sample_interval(Duration::from_secs(1))).unwrap();
    let builder = streams.consumer("orders").name("billing");

    let (release, released) = crossbeam_channel::bounded::<()>(0);
    let consumer = builder
        .delivery(Delivery::LeasedQueue)
        .degraded_lag(Duration::from_secs(1))
        .handler(move |_| Ok(released.recv()?))
        .start()
        .unwrap();
    assert!(eventually(TIMEOUT, || consumer.in_flight() == 1));

    consumer.pause();
    release.send(()).unwrap();
    let is_paused = || consumer.partitions()[0].state == LaneState::Paused;
    assert!(eventually(TIMEOUT, is_paused));

    thread::sleep(Duration::from_secs(3));
    let is_lagging = eventually(TIMEOUT, || streams.health().cause == Cause::Lagging);
    assert!(is_lagging, "{:?}", consumer.partitions());
}

#[test]
fn paused_work_queue_is_lagging_only_if_it_holds_jobs() {
    thread::scope(|scope| {
        for workers in [1, 2] {
            for slow_jobs in [0, 4] {
                scope.spawn(move || check_paused_work_queue(workers, slow_jobs));
            }
        }
    });
}

/// Pauses the instance when each worker has started a slow job, or when there are no more jobs.
fn check_paused_work_queue(workers: u32, slow_jobs: u32) {
    const FAST_JOBS: u32 = 540;

    let server = server();
    drop(fill_topic(&server, "orders", 2));
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.sample_interval(Duration::from_secs(1))).unwrap();

    // Another member has two long jobs.
    query(&server, &format!("XGROUP CREATE {STREAM} billing 0"));
    query(
        &server,
        &format!("XREADGROUP GROUP billing w STREAMS {STREAM} >"),
    );

    // After fast jobs, the instance reads many at once.
    let add = |count: u32, body: &str| {
        let fill =
            "for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'b', ARGV[2], 't', 'T') end";
        let count = count.to_string();
        server
            .command(&["EVAL", fill, "1", STREAM, &count, body])
            .unwrap();
    };
    add(FAST_JOBS, "fast");
    add(slow_jobs, "slow");

    let (release, released) = crossbeam_channel::bounded::<()>(0);
    let (started, calls) = crossbeam_channel::unbounded();
    let mut builder = streams.consumer("orders").name("billing");
    if workers > 1 {
        builder = builder.concurrency(workers);
    }
    let consumer = builder
        .delivery(Delivery::WorkQueue)
        .degraded_lag(Duration::from_secs(1))
        .handler(move |m| {
            let _ = started.send(());
            if m.body() == b"slow" {
                let _ = released.recv();
            }
            Ok(())
        })
        .start()
        .unwrap();
    for _ in 0..FAST_JOBS + slow_jobs.min(workers) {
        calls.recv_timeout(TIMEOUT).unwrap();
    }

    consumer.pause();
    drop(release);

    // A lag needs a sample and `degraded_lag` to appear.
    thread::sleep(Duration::from_secs(4));

    let holds_jobs = slow_jobs > 0;
    let has_cause = || {
        let is_shown = run(&server, &["status"]).stdout(0).contains(": lagging: ");
        let is_lagging = streams.health().cause == Cause::Lagging;
        is_shown == holds_jobs && is_lagging == holds_jobs
    };
    assert!(
        eventually(TIMEOUT, has_cause),
        "{workers} workers, {slow_jobs} slow jobs: {}",
        streams.health()
    );
}

#[test]
fn stopped_instance_reports_its_hung_call_until_it_returns() {
    let server = server();
    let streams = seed_topic(&server, "orders", 1, 1);
    let builder = streams.consumer("orders").name("billing");
    let (release, released) = crossbeam_channel::bounded::<()>(0);
    let consumer = builder
        .shutdown_timeout(Duration::from_secs(1))
        .degraded_stalled(Duration::from_secs(5))
        .handler(move |_| Ok(released.recv()?))
        .start()
        .unwrap();
    let reports = || number(&server, &format!("HLEN {REPORTS}"));
    assert!(eventually(TIMEOUT, || consumer.in_flight() == 1 && reports() == 1));

    assert_eq!(consumer.stop().still_running, [0]);

    let is_stalled = || {
        streams
            .health()
            .problems
            .iter()
            .any(|p| p.cause == Cause::Stalled)
    };
    assert!(eventually(TIMEOUT, is_stalled));
    query(&server, &format!("DEL {REPORTS}"));
    assert!(eventually(TIMEOUT, || reports() == 1));
    assert!(run(&server, &["status"]).stdout(1).contains(": stalled: "));
    drop(release);

    // A running instance rewrites its report every 5 s.
    let stays_deleted = || {
        query(&server, &format!("DEL {REPORTS}"));
        thread::sleep(Duration::from_secs(8));
        reports() == 0
    };
    assert!(eventually(TIMEOUT, stays_deleted));
}

#[test]
fn status_mentions_a_hung_call_that_outlives_its_client() {
    let (_release, released) = crossbeam_channel::bounded::<()>(0);
    let servers = [Delivery::Ordered, Delivery::LeasedQueue].map(|delivery| {
        let server = server();
        let streams = seed_topic(&server, "orders", 1, 1);
        let released = released.clone();
        let consumer = streams
            .consumer("orders")
            .name("billing")
            .delivery(delivery)
            .shutdown_timeout(Duration::from_secs(1))
            .handler(move |_| Ok(released.recv()?))
            .start()
            .unwrap();
        let reports = || number(&server, &format!("HLEN {REPORTS}"));
        assert!(eventually(TIMEOUT, || consumer.in_flight() == 1 && reports() == 1));

        // The call keeps its lease, but the reports end with the client.
        drop(consumer);
        drop(streams);
        server
    });

    for server in servers {
        let mut text = String::new();
        let is_shown = eventually(PATIENCE, || {
            thread::sleep(POLL_INTERVAL);
            text = run(&server, &["status"]).out;
            text.contains(": unassigned: ")
        });
        assert!(is_shown && text.contains("hung handler call"), "{text}");
    }
}

#[test]
fn hung_handler_of_a_lost_partition_is_stalled_and_not_lagging() {
    let server = server();
    drop(seed_topic(&server, "orders", 1, 5));
    // The consumer ranks these names in this order, so only the stall moves the partition.
    let [first, second] = ["first", "next"].map(|name| {
        let settings = Settings::default().url(server.url()).instance_name(name);
        Streams::open(settings.sample_interval(Duration::from_secs(1))).unwrap()
    });
    let builder = |streams: &Streams| {
        let builder = streams.consumer("orders").name("billing");
        builder.lease_ttl(Duration::from_secs(6))
    };

    let (release, released) = crossbeam_channel::bounded::<()>(0);
    let hung = builder(&first)
        .release_stalled(true)
        .degraded_stalled(Duration::from_secs(1))
        .degraded_lag(Duration::from_secs(1))
        .handler(move |_| Ok(released.recv()?))
        .start()
        .unwrap();
    assert!(eventually(TIMEOUT, || hung.in_flight() == 1));

    let _owner = builder(&second).handler(|_| Ok(())).start().unwrap();
    let progress = || second.admin().progress("orders", "billing").unwrap();
    assert!(eventually(TIMEOUT, || progress().lag() == Some(0)));

    let mut text = String::new();
    let is_shown = eventually(TIMEOUT, || {
        text = run(&server, &["status"]).out;
        text.starts_with("error: orders[0] / billing: stalled: ")
    });
    assert!(is_shown && text.contains("; restart first"), "{text}");

    // The lag would need a sample and `degraded_lag` to appear.
    thread::sleep(Duration::from_secs(3));
    let causes: Vec<_> = first.health().problems.iter().map(|r| r.cause).collect();
    assert!(!causes.contains(&Cause::Lagging), "{causes:?}");

    drop(release);
    assert!(eventually(TIMEOUT, || run(&server, &["status"]).status == 0));
}

#[test]
fn group_that_reads_only_some_partitions_is_a_problem() {
    for (read, unread) in [(0, 1), (1, 0)] {
        let server = server();
        drop(seed_topic(&server, "orders", 2, 20));
        let stream = format!("re:s:{{orders}}:{read}");
        query(&server, &format!("XGROUP CREATE {stream} python 0"));
        query(
            &server,
            &format!("XREADGROUP GROUP python w NOACK STREAMS {stream} >"),
        );

        let text = run(&server, &["status"]).stdout(1);
        let first =
            format!("error: orders[{unread}] / python: unassigned: the group does not exist");
        assert!(text.starts_with(&first), "{text}");
    }
}

#[test]
fn slow_stop_is_not_a_crash() {
    let server = server();
    let streams = seed_topic(&server, "orders", 1, 1);
    let builder = streams.consumer("orders").name("billing");
    let consumer = builder
        .shutdown_timeout(PATIENCE)
        .handler(|_| {
            thread::sleep(Duration::from_secs(25));
            Ok(())
        })
        .start()
        .unwrap();
    let has_reported = || number(&server, &format!("HLEN {REPORTS}")) == 1;
    assert!(eventually(TIMEOUT, || consumer.in_flight() == 1 && has_reported()));

    thread::scope(|scope| {
        scope.spawn(|| streams.stop().unwrap());

        // A report is stale after at most 15 s.
        thread::sleep(Duration::from_secs(17));
        let text = run(&server, &["status"]).out;
        let has_stopped = consumer.in_flight() == 0;
        assert!(text.starts_with("no problems\n") || has_stopped, "{text}");
    });
}

#[test]
fn full_topic_without_consumers_mentions_drop_oldest() {
    let scene = Scene::new(ERROR);
    scene.cli("topics alter orders --max-backlog 10");
    let streams = Streams::connect(scene.server.url()).unwrap();
    let error = streams
        .publisher("orders")
        .unwrap()
        .publish("k", "T", "x")
        .unwrap_err();
    for text in [error.to_string(), scene.status().stdout(1)] {
        assert!(text.contains("drop_oldest"), "{text}");
    }
}

#[test]
fn memory_of_other_keys_is_not_blamed_on_a_consumer() {
    let mut scene = Scene::new(ERROR);
    scene.finish_and_stop();
    scene.add(5);
    let streams = Streams::connect(scene.server.url()).unwrap();
    scene.redis("SETRANGE other 30000000 x");
    scene.redis("CONFIG SET maxmemory 30000000");

    let status = scene.status().stdout(1);
    let backlog = streams.admin().backlogs("orders").unwrap()[0].to_string();
    for text in [status, backlog] {
        assert!(
            text.contains("dedupe IDs") && !text.contains("slowest"),
            "{text}"
        );
    }
}

#[test]
fn memory_warning_mentions_deletion_only_if_a_topic_trims() {
    for (trim, deletes) in [("none", false), ("approx", true)] {
        let mut scene = Scene::new(ERROR);
        scene.cli(&format!("topics alter orders --trim {trim}"));
        scene.fill_memory(73);
        scene.wait("the warning", |scene| scene.process_names("full"));

        let health = scene.streams.as_ref().unwrap().health();
        for text in [health.description, scene.status().out] {
            assert_eq!(text.contains("deleted"), deletes, "{text}");
        }
    }
}

#[test]
fn trim_for_memory_is_a_warning_for_an_hour() {
    let server = server();
    seed_topic(&server, "orders", 1, 0);
    let now = UNIX_EPOCH.elapsed().unwrap();
    for (at, is_shown) in [
        (now, true),
        (now.saturating_sub(2 * HOUR), false),
        (now + 9 * HOUR, false),
    ] {
        let ms = at.as_millis();
        query(
            &server,
            &format!("HSET re:m:{{orders}} memoryTrimmedMs {ms}"),
        );
        let text = run(&server, &["status"]).stdout(0);
        let warning = "warning: orders: full: processed messages were deleted ";
        assert_eq!(text.contains(warning), is_shown, "{text}");
    }
}

#[test]
fn unused_group_of_another_client_is_offered_for_deletion() {
    // The group fills the backlog with new messages, or lacks the partition that has them.
    for (partition, backlog) in [(0, "2"), (1, "1000")] {
        let server = server();
        seed_topic(&server, "orders", 2, 0);
        let alter = ["topics", "alter", "orders", "--max-backlog", backlog, "-y"];
        run(&server, &alter).stdout(0);
        query(
            &server,
            &format!("XGROUP CREATE {STREAM} python 0 MKSTREAM"),
        );
        for _ in 0..2 {
            query(
                &server,
                &format!("XADD re:s:{{orders}}:{partition} * b x t T"),
            );
        }

        let text = run(&server, &["status"]).stdout(1);
        let offer = " consumers delete orders python --dry-run";
        assert!(text.contains(offer), "{text}");
    }
}

/// The evicted keys could be dedupe IDs or state.
#[test]
fn memory_of_a_server_that_evicts_is_a_problem() {
    let mut scene = Scene::new(ERROR);
    scene.redis("CONFIG SET maxmemory-policy volatile-lru");
    scene.fill_memory(85);
    let value = "x".repeat(100_000);
    for n in 0..100 {
        scene.redis(&format!("SET cached:{n} {value} EX 3600"));
    }

    scene.wait("the warning", |scene| {
        scene.process_names("full") && scene.status().out.contains("of maxmemory is used")
    });
}

/// Starts a proxy that closes each connection on which the server has sent nothing for `idle`. Returns its URL.
fn impatient_proxy(server: &PrivateServer, idle: Duration) -> String {
    let target = SocketAddr::from(([127, 0, 0, 1], server.port()));
    let address = tap(target, move |server| {
        server.set_read_timeout(Some(idle)).unwrap();
        [no_hook(), no_hook()]
    });
    format!("redis://{address}")
}

#[test]
fn healthy_mixed_workload_shows_no_problem() {
    let seconds = env::var("STREAMLANE_HEALTHY_SECONDS").map_or(10, |n| n.parse().unwrap());
    let server = PrivateServer::builder().tcp().start().unwrap();
    let streams = seed_topic(&server, "orders", 1, 0);
    let publisher = streams.publisher("orders").unwrap();
    let modes: [fn(ConsumerBuilder) -> ConsumerBuilder; 5] = [
        |b| b.name("ordered"),
        |b| b.name("keyed").concurrency(4),
        |b| b.name("leased").delivery(Delivery::LeasedQueue),
        |b| b.name("pool").delivery(Delivery::WorkQueue).concurrency(4),
        // The bursts wait for the limit, and use at most 41% of it.
        |b| b.name("limited").rate_limit(1, Duration::from_millis(41)),
    ];

    let work = |_: &Message<'_>| {
        thread::sleep(Duration::from_millis(2));
        Ok(())
    };
    let _consumers = modes.map(|mode| {
        mode(streams.consumer("orders"))
            .handler(work)
            .start()
            .unwrap()
    });

    drop(seed_topic(&server, "quiet", 1, 1));
    let proxied = Streams::connect(impatient_proxy(&server, Duration::from_secs(6))).unwrap();
    let _idle = modes.map(|mode| {
        mode(proxied.consumer("quiet"))
            .handler(work)
            .start()
            .unwrap()
    });

    query(
        &server,
        &format!("XGROUP CREATE {STREAM} python $ MKSTREAM"),
    );
    let read = format!("XREADGROUP GROUP python w NOACK STREAMS {STREAM} >");
    let is_healthy = || [&streams, &proxied].map(|s| s.health().cause) == [Cause::Healthy; 2];
    assert!(eventually(TIMEOUT, || is_healthy()
        && run(&server, &["status"]).status == 0));

    let started = Instant::now();
    while started.elapsed().as_secs() < seconds {
        query(&server, &read);
        for key in ["a", "b", "c", "a", "b"] {
            publisher.publish(key, "T", "x").unwrap();
        }

        let text = run(&server, &["status"]).stdout(0);
        assert!(
            text.starts_with("no problems\n")
                && text.lines().count() == 15
                && text.contains("server memory: "),
            "{text}"
        );
        assert!(is_healthy(), "{} {}", streams.health(), proxied.health());
        thread::sleep(POLL_INTERVAL);
    }
}

#[test]
fn commands_in_library_errors_and_logs_work_as_printed() {
    // Unquoted, the first would turn `--dry-run` into a comment, and the second is an option.
    const TOPIC: &str = "orders #1";
    const CONSUMER: &str = "-it's; exit 3";

    logs::capture_logs();
    let server = PrivateServer::builder()
        .tcp()
        .password("hunter2")
        .start()
        .unwrap();
    let address = format!("127.0.0.1:{}", server.port());
    for (index, base) in [
        Settings::default().url(server.tcp_url()),
        Settings::default()
            .url(format!("redis://{address}"))
            .password("hunter2"),
        Settings::default().url(address).password("hunter2"),
    ]
    .into_iter()
    .enumerate()
    {
        let base = base.key_prefix(format!("pasted {index}:"));
        let open = |topic| Streams::open(base.clone().with_topic(TOPIC, topic)).unwrap();
        let start = |streams: &Streams, name, set: fn(ConsumerBuilder) -> ConsumerBuilder| {
            let builder = set(streams.consumer(TOPIC).name(name));
            builder.handler(|_: &Message<'_>| Ok(())).start().map(drop)
        };

        let refusal = |result: streamlane::Result<()>| result.unwrap_err().to_string();
        let limited = |hours| {
            TopicSettings::default()
                .max_len(100)
                .retention(hours * HOUR)
        };
        let streams = open(limited(2));
        start(&streams, CONSUMER, |c| c).unwrap();
        start(&open(limited(1)), CONSUMER, |c| c).unwrap();

        let ignored = logs::wait_for_log(&["retention_setting_ignored", TOPIC]);
        let existing = open(TopicSettings::default().stream_keys(["other"]));
        let texts = [
            refusal(start(&streams, CONSUMER, |c| {
                c.delivery(Delivery::WorkQueue)
            })),
            refusal(start(&streams, "other", |c| {
                c.delivery(Delivery::WorkQueue)
                    .ack_delete(AckDelete::Immediate)
            })),
            refusal(start(&existing, "other", |c| c)),
            ignored[index].clone(),
        ];
        for text in texts {
            assert!(!text.contains("hunter2"), "{text}");
            paste(text.split('`').nth(1).unwrap());
        }

        let consumers = streams.admin().consumers(TOPIC).unwrap();
        assert_eq!(consumers.len(), 1, "a preview changes nothing");
    }
}
