//! Reads a topic that changes between any two requests of a command, through a relay that delays replies.

use std::{
    io::{self, BufRead, BufReader},
    net::SocketAddr,
    process::{Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use serde_json::Value;
use streamlane::{
    Record,
    config::{Delivery, OnError},
    publisher::DeliveryTime,
    testing::{Client, Direction, Fault, PrivateServer, Relay},
};

use crate::{
    harness::{no_hook, tap},
    support::*,
    time::ms,
};

struct DistantServer {
    server: PrivateServer,
    relay: Relay,
}

impl DistantServer {
    fn start() -> Self {
        Self::start_with(Relay::to)
    }

    fn start_with(relay: fn(&PrivateServer) -> io::Result<Relay>) -> Self {
        let builder = PrivateServer::builder().tcp();
        let server = builder.start().unwrap();
        let relay = relay(&server).unwrap();
        relay.fault(Direction::Replies, Fault::Delay(ms(10)));
        Self { server, relay }
    }

    fn program(&self, line: &str) -> Command {
        let mut command = program(&line.split(' ').collect::<Vec<_>>());
        command.args(["--json", "--url", &self.relay.url()]);
        command
    }

    fn run(&self, line: &str) -> CliOutput {
        CliOutput::of(&self.program(line).output().unwrap())
    }
}

/// Starts a relay that adds a message to the topic `t` before each request, so the traffic does not depend on time.
fn publishing_relay(server: &PrivateServer) -> io::Result<Relay> {
    // A command that chases the end of the topic fails instead of running forever.
    const MAX_REQUESTS: u32 = 1000;

    let target = SocketAddr::from(([127, 0, 0, 1], server.port()));
    Relay::to_addr(tap(target, move |_| {
        let mut publisher = Client::connect(target).unwrap();
        let mut requests = 0..MAX_REQUESTS;
        let publish = move |_: &[u8]| {
            let n = requests.next().ok_or(io::ErrorKind::QuotaExceeded)?;
            let stream = format!("re:s:{{t}}:{}", n % 2);
            publisher
                .command(&["XADD", &stream, "*", "b", "x", "t", "T"])
                .map(drop)
        };
        [Box::new(publish), no_hook()]
    }))
}

/// Calls a function with consecutive numbers, up to 500 times a second, until it is dropped.
struct Traffic {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Traffic {
    fn start(mut step: impl FnMut(u32) + Send + 'static) -> Self {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut n = 0;
            while stopped.recv_timeout(ms(2)) == Err(RecvTimeoutError::Timeout) {
                step(n);
                n += 1;
            }
        });
        Self {
            stop,
            thread: Some(thread),
        }
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let result = self.thread.take().unwrap().join();
        assert!(
            result.is_ok() || thread::panicking(),
            "the traffic has failed"
        );
    }
}

/// Asserts that the bodies are `count` numbers, each `step` above the one before.
#[track_caller]
fn assert_consecutive(lines: &[Value], count: usize, step: u32) {
    let number = |line: &Value| line["body"].as_str().unwrap().parse().unwrap();
    let numbers: Vec<u32> = lines.iter().map(number).collect();
    assert_eq!(numbers.len(), count, "{numbers:?}");
    assert!(numbers.is_sorted_by(|a, b| a + step == *b), "{numbers:?}");
}

#[test]
fn tail_prints_the_newest_messages_and_follows_without_a_gap() {
    let distant = DistantServer::start();
    let streams = seed_topic(&distant.server, "t", 4, 0);
    let publisher = streams.publisher("t").unwrap();
    let _traffic = Traffic::start(move |n| {
        let record = Record::new("T", n.to_string()).partition(n % 4);
        publisher.send(&record).unwrap();
    });
    assert!(eventually(TIMEOUT, || number(
        &distant.server,
        "XLEN re:s:{t}:3"
    ) >= 10));

    for (line, count, step) in [
        ("tail t", 10, 1),
        ("tail t -n 1", 1, 1),
        ("tail t --type T", 10, 1),
        ("tail t --partition 2", 10, 4),
    ] {
        assert_consecutive(&distant.run(line).objects(0), count, step);
    }

    let mut follow = distant.program("tail t --follow --partition 1");
    let mut child = follow.stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .take(50);
    let lines: Vec<Value> = lines
        .map(|line| serde_json::from_str(&line.unwrap()).unwrap())
        .collect();
    child.kill().unwrap();
    child.wait().unwrap();
    assert_consecutive(&lines, 50, 4);
}

#[test]
fn tail_finds_a_quiet_partition_and_reports_an_incomplete_search() {
    let server = server();
    topic(&server, "t", 2);
    query(&server, "XADD re:s:{t}:1 1-0 b 0 t Rare");
    let fill = "for n = 1, 1500 do redis.call('XADD', KEYS[1], '*', 'b', n, 't', 'T') end";
    server.command(&["EVAL", fill, "1", "re:s:{t}:0"]).unwrap();
    let tail = |option, value| run(&server, &["tail", "t", "--json", option, value]);

    assert_consecutive(&tail("--partition", "1").objects(0), 1, 1);

    let note = "only the newest 1000 messages were read; use --from to read more";
    assert_eq!(tail("--type", "Rare").expect_stderr(note).stdout(0), "");
    assert_consecutive(&tail("-n", "1200").expect_stderr(note).objects(0), 1000, 1);
}

#[test]
fn status_reports_no_loss_if_only_processed_messages_are_trimmed() {
    let server = server();
    let streams = seed_topic(&server, "t", 1, 5);
    let builder = || streams.consumer("t").name("c").handler(|_| Ok(()));
    builder().start().unwrap().drain(TIMEOUT).unwrap();

    // On a busy topic, all this happens between two commits, or between two requests of the tool.
    let consumer = builder()
        .commit_interval(Duration::from_hours(1))
        .start()
        .unwrap();
    drop(seed_topic(&server, "t", 1, 5));
    assert!(eventually(TIMEOUT, || consumer
        .partitions()
        .iter()
        .any(|p| p.handled == 5)));
    query(&server, "XTRIM re:s:{t}:0 MAXLEN 1");

    // The instance stores its first report within a second.
    let status = || run(&server, &["status", "t", "--json"]);
    assert!(
        eventually(TIMEOUT, || status().status == 0),
        "{:?}",
        status()
    );
    let line = status().object(0);
    assert_ne!(line["position"], line["tail"]);
}

#[test]
fn delayed_messages_are_listed_while_they_fall_due() {
    let distant = DistantServer::start();
    let streams = seed_topic(&distant.server, "t", 1, 0);
    let publisher = streams.publisher("t").unwrap();

    // A fixed number of timers wait, however slow the machine is: each new one takes the place of the earliest.
    let schedule = move |n: u32| {
        let due = DeliveryTime::After(Duration::from_secs(u64::from(3600 + n)));
        publisher
            .schedule_named(&n.to_string(), &Record::new("T", n.to_string()), due)
            .unwrap();
        if let Some(earliest) = n.checked_sub(200) {
            publisher.cancel_named(&earliest.to_string()).unwrap();
        }
    };
    (0..200).for_each(&schedule);

    // With a round trip for each, the timers would leave faster than they are read.
    query(&distant.server, "CONFIG RESETSTAT");
    let lines = distant.run("delayed list t --limit 200").objects(0);
    let messages: Vec<_> = lines.iter().map(|line| line["message"].clone()).collect();
    assert_consecutive(&messages, 200, 1);

    let info = query(&distant.server, "INFO stats").text();
    let writes = info
        .lines()
        .find_map(|line| line.strip_prefix("total_writes_processed:"));
    assert!(writes.unwrap().parse::<u32>().unwrap() < 150, "{writes:?}");

    let _traffic = Traffic::start(move |n| schedule(200 + n));
    assert_eq!(
        distant.run("delayed list t --limit 50").objects(0).len(),
        50
    );
}

#[test]
fn every_reading_command_ends_with_a_result() {
    let distant = DistantServer::start_with(publishing_relay);
    query(&distant.server, "CONFIG SET appendonly yes"); // For `doctor`.
    let streams = seed_topic(&distant.server, "t", 2, 20);
    let consumer = |name: &str| streams.consumer("t").name(name);
    let queue = |name| consumer(name).delivery(Delivery::WorkQueue);
    let _consumers = [
        consumer("ordered").handler(|_| Ok(())),
        queue("queue").handler(|_| Ok(())),
        consumer("dead")
            .on_error(OnError::DeadLetter)
            .retries(0)
            .handler(|_| Err("no".into())),
        queue("retrying")
            .retry_backoff_with(|_| Duration::from_hours(1))
            .handler(|_| Err("no".into())),
    ]
    .map(|builder| builder.start().unwrap());
    for count in ["XLEN re:d:{t}:dead", "ZCARD re:r:{t}:retrying"] {
        assert!(eventually(TIMEOUT, || number(&distant.server, count) >= 20));
    }

    for (line, min_lines) in [
        ("status t ordered", 2),
        ("status t queue", 2),
        ("doctor t", 1),
        ("topics list", 1),
        ("topics describe t", 1),
        ("consumers list t", 4),
        ("tail t --from start", 20),
        ("pending t queue", 0),
        ("retries list t retrying", 20),
        ("dead-letters list t dead --limit 1000000", 20),
        ("dead-letters list t dead --count --unreplayed", 1),
        ("dead-letters list t dead --type Other", 0),
        ("dead-letters replay t dead --all --dry-run", 1),
        ("reset t ordered --to start --dry-run", 1),
        ("reset t queue --to end --dry-run", 1),
        ("trim t --max-len 10 --dry-run", 1),
        ("topics alter t --max-len 10 --dry-run", 1),
        ("topics delete t --dry-run", 1),
        ("consumers delete t dead --dry-run", 1),
    ] {
        let output = distant.run(line);
        assert!(
            output.status == 0 && output.out.lines().count() >= min_lines,
            "{line}: {output:?}"
        );
    }
}
