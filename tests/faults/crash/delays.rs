//! Delayed messages are published exactly once and never early, even if schedulers are killed.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, OpenOptions},
    io::{self, BufRead, Write},
    mem, process, thread,
    time::{Duration, UNIX_EPOCH},
};

use streamlane::{
    Record, StreamId,
    publisher::DeliveryTime,
    testing::{PrivateServer, eventually},
};

use super::{PARTITIONS, serial_guard};
use crate::{
    support::{
        number_from_env,
        process::{Process, current_test, is_child},
        rng::Rng,
    },
    workload::{TOPIC, WAIT_TIMEOUT, open},
};

/// Environment variables with the server URL and the log path.
const URL: &str = "STREAMLANE_DELAYS_URL";
const LOG: &str = "STREAMLANE_DELAYS_LOG";

/// Maximum delay. Exceeds both a process's lifetime and the scheduler lease.
const MAX_DELAY_MS: u64 = 4000;

#[test]
fn delayed_messages_are_published_once_despite_kills() {
    if is_child(URL) {
        return entry();
    }

    let _serial = serial_guard();
    let kills = number_from_env("STREAMLANE_CRASH_KILLS").unwrap_or(8);
    let mut rng = Rng::new("delays");
    let server = PrivateServer::start().unwrap();
    let url = server.url();
    let log = server.dir().join("scheduled");
    let log = log.to_str().unwrap();
    let start = || Process::start(&current_test(), &[(URL, &url), (LOG, log)]);
    let mut workers = [start(), start()];
    for n in 0..kills {
        rng.wait_ms(200..1500);
        mem::replace(&mut workers[n as usize % 2], start()).kill();
    }

    let enough = || fs::read_to_string(log).is_ok_and(|s| s.matches(".\n").count() > 100);
    assert!(
        eventually(WAIT_TIMEOUT, enough),
        "the workers should schedule messages"
    );

    rng.wait_ms(200..600);
    let [one, other] = workers;
    one.kill();

    // Kill the second process too, since it keeps scheduling. This process publishes the backlog.
    other.kill();
    let streams = open(&url, PARTITIONS);
    let _publisher = streams.publisher(TOPIC).unwrap();
    let int = |args: &[&str]| server.command(args).unwrap().int().unwrap();
    let bucket = format!("re:dl:{{{TOPIC}}}");
    let items = format!("re:di:{{{TOPIC}}}");
    let empty = || int(&["EXISTS", &bucket, &items]) == 0;
    assert!(
        eventually(WAIT_TIMEOUT, empty),
        "the delay queue should drain"
    );

    let mut published: BTreeMap<String, StreamId> = BTreeMap::new();
    for p in 0..PARTITIONS {
        let range = server.command(&["XRANGE", &format!("re:s:{{{TOPIC}}}:{p}"), "-", "+"]);
        for entry in range.unwrap().items() {
            let id = entry.items()[0].text().parse().unwrap();
            let body = entry.items()[1].items()[1].text();
            let twice = published.insert(body.clone(), id);
            assert_eq!(twice, None, "{body} was published twice");
        }
    }

    let scheduled = fs::read_to_string(log).unwrap();
    let mut late = Vec::new();

    // Ignore lines truncated by a kill.
    let complete_lines = scheduled
        .lines()
        .filter_map(|l| l.strip_suffix('.')?.split_once(' '));
    for (body, due) in complete_lines {
        let due: u64 = due.parse().unwrap();
        let id = published
            .get(body)
            .unwrap_or_else(|| panic!("{body} was lost"));
        assert!(
            id.ms() >= due,
            "{body} was published {} ms early",
            due - id.ms()
        );
        late.push(id.ms() - due);
    }

    late.sort_unstable();
    let n = late.len();
    let all = published.len();
    assert!(n > 100 && all >= n, "{n} of {all}");

    eprintln!(
        "delays: {all} messages, {n} acknowledged, {kills} kills; lateness p50 {} ms, p90 {} \
         ms, max {} ms",
        late[n / 2],
        late[n * 9 / 10],
        late[n - 1]
    );
}

/// Entry point of the child process.
fn entry() {
    let url = env::var(URL).unwrap();
    let log = env::var(LOG).unwrap();

    // Exit when the parent closes stdin.
    thread::spawn(|| {
        io::stdin().lock().lines().for_each(drop);
        process::exit(0);
    });

    let mut log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(log)
        .unwrap();
    let publisher = open(&url, PARTITIONS).publisher(TOPIC).unwrap();
    for n in 0..u64::MAX {
        let body = format!("{}-{n}", process::id());
        let delay = Duration::from_millis(n * 7919 % MAX_DELAY_MS);
        let m = Record::new("T", &body).key(&body);
        let delayed = publisher.schedule(&m, DeliveryTime::After(delay)).unwrap();
        let due = delayed.due().duration_since(UNIX_EPOCH).unwrap();
        let line = format!("{body} {}.\n", due.as_millis());
        log.write_all(line.as_bytes()).unwrap();
        thread::sleep(Duration::from_millis(3));
    }
}
