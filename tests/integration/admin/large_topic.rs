//! Admin operations on a large topic use bounded memory and no slow commands.

use std::{collections::BTreeSet, env, fs, time::Duration};

use streamlane::{
    admin::{Admin, reset::ResetTo, trim::TrimTo},
    config::StartFrom,
    testing::{PrivateServer, Reply},
    *,
};

use crate::support::{
    process::{Process, current_test, is_child},
    *,
};

const MILLION: u64 = 1_000_000;
const DEAD_LETTERS: u64 = 100_000;
const PENDING: u64 = 100_000;
const STREAM: &str = "re:s:{million}:0";

/// Environment variable with the server URL.
const SERVER: &str = "STREAMLANE_MILLION_SERVER";

/// `SLOWLOG` threshold in microseconds.
const SLOWLOG_MICROS: &str = "50000";

/// A busy machine delays many of the hundreds of commands of a round, so some are slow several times by chance.
const MAX_ROUNDS: usize = 12;

/// Memory limit in KiB. Loading any one data set completely would exceed it several times.
const MAX_MEMORY_KIB: u64 = 16 * 1024;

fn id(n: u64) -> StreamId {
    StreamId::new(1_700_000_000_000 + n, 0)
}

fn create_topic(admin: &Admin, topic: &str) {
    let settings = crate::support::retention::dropping()
        .partitions(1)
        .max_len(4 * MILLION);
    admin.create(topic, settings).unwrap();
}

/// Runs a script repeatedly, passing the iteration number as `ARGV[1]`.
fn run(server: &PrivateServer, times: u64, script: &str, key: &str) {
    let mut client = server.client().unwrap();
    client.set_timeout(3 * WAIT_TIMEOUT).unwrap();
    for n in 0..times {
        let script = ["EVAL", script, "1", key, &n.to_string()];
        client.command(&script).unwrap();
    }
}

/// Creates 1,000,000 entries, 100,000 pending entries and 100,000 dead letters.
fn fill(server: &PrivateServer) {
    let streams = open(&server.url(), "million", 1);
    create_topic(&streams.admin(), "million");
    let add = "for n = 0, 99999 do
        local id = string.format('%.0f-0', 1.7e12 + ARGV[1] * 1e5 + n)
        redis.call('XADD', KEYS[1], id, 'b', 'x', 't', 'T', 'k', 'y')
    end";
    run(server, MILLION / 100_000, add, STREAM);

    let create = ["XGROUP", "CREATE", STREAM, "g", "0"];
    server.command(&create).unwrap();
    let deliver =
        "redis.call('XREADGROUP', 'GROUP', 'g', 'm', 'COUNT', 5000, 'STREAMS', KEYS[1], '>')";
    run(server, PENDING / 5000, deliver, STREAM);

    let consumer = streams.consumer("million").name("o");
    let consumer = consumer.start_from(StartFrom::Now);
    let consumer = consumer.handler(|_: &Message<'_>| Err("no").or_dead_letter());
    let consumer = consumer.start().unwrap();
    publish(&streams, "million", 0..1);
    consumer.drain(WAIT_TIMEOUT).unwrap();

    // Copy the dead letter at 1 ms intervals.
    let copy = "local letter = redis.call('XRANGE', KEYS[1], '-', '+', 'COUNT', 1)[1]
    for n = 1, 10000 do
        local ms = string.match(letter[1], '^%d+') + ARGV[1] * 1e4 + n
        redis.call('XADD', KEYS[1], string.format('%.0f-0', ms), unpack(letter[2]))
    end";
    run(server, DEAD_LETTERS / 10_000, copy, "re:d:{million}:o");

    // Unrelated keys for SCAN to skip.
    let others = ["DEBUG", "POPULATE", "20000", "re:x:{other}:"];
    server.command(&others).unwrap();
}

/// Runs the inspection calls, replays some dead letters and deletes a second topic.
fn inspect(admin: &Admin) {
    let d = admin.describe("million").unwrap().unwrap();
    assert!(d.entries() > MILLION && d.partitions[0].groups == 1);
    assert_eq!(admin.topics(None, 10).unwrap().items.len(), 2);
    assert_eq!(admin.consumers("million").unwrap(), ["g", "o"]);
    assert_eq!(
        admin.require_complete_scan().consumers("million").unwrap(),
        ["g", "o"]
    );
    assert_eq!(admin.ownership("million", "o").unwrap().owners, [None]);
    admin.progress("million", "o").unwrap();

    let g = admin.progress("million", "g").unwrap();
    assert_eq!(g.pending(), PENDING);
    assert!(g.lag() > Some(MILLION - PENDING));
    let pending = admin.pending("million", "g");
    assert_eq!(pending.count().unwrap(), PENDING);
    assert_eq!(pending.page(None, 10_000).unwrap().items.len(), 10_000);
    let nothing = pending.clone().min_idle(Duration::from_hours(10));
    assert_eq!(nothing.page(None, 10).unwrap().items, []);
    assert_eq!(pending.member("x").page(None, 10).unwrap().items, []);

    let letters = admin.dead_letters("million", "o");
    assert_eq!(letters.count().unwrap(), DEAD_LETTERS + 1);
    let page = letters.page(None, 1000).unwrap();
    assert!(page.items.len() == 1000 && page.next.is_some());

    for letter in &page.items[..100] {
        let done = letters
            .clone()
            .to_all_consumers()
            .replay(&[letter.id])
            .unwrap();
        assert_eq!(done.replayed + done.already_replayed, 1);
    }

    let late = page.items[0].id.timestamp() + Duration::from_secs(80);
    let others = letters.since(late).partition(1);
    assert_eq!(
        others.count().unwrap(),
        0,
        "none of the 20,000 scanned dead letters matches"
    );

    assert_eq!(admin.recent("million", 1000).unwrap().len(), 1000);
    let middle = admin.entries("million", 0).since(id(MILLION / 2));
    for entries in [middle.clone(), middle.newest_first()] {
        let page = entries.page(None, 10_000).unwrap();
        assert_eq!(page.items.len(), 10_000);
    }

    assert!(admin.entry("million", 0, id(700_000)).unwrap().is_some());
    let reset = admin
        .clone()
        .with_timeout(HOUR) // Counting stops after half of the timeout.
        .reset("million", "o", ResetTo::Id(id(MILLION / 2)));
    let preview = reset.preview().unwrap();
    let p = &preview.partitions[0];
    assert!(p.entries >= 250_000 && !p.exact, "{preview}");

    for to in [TrimTo::Length(1000), TrimTo::Age(Duration::from_hours(1))] {
        let preview = admin.trim("million", to).preview().unwrap();
        assert_eq!(preview.partitions.len(), 1);
    }

    admin.delete_consumer("million", "o").preview().unwrap();
    admin.adopt().unwrap();
    admin.grow("million", 0).apply().unwrap_err();
    let delete = admin.delete("short-lived").discard().force();
    assert!(delete.preview().unwrap().entries > MILLION);
    delete.apply().unwrap();
}

/// Returns the peak resident memory in KiB.
fn peak() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|l| l.strip_prefix("VmHWM:"));
    let n = line.and_then(|l| l.split_whitespace().next());
    n.unwrap().parse().unwrap()
}

/// Entry point of the child process.
fn entry() {
    let url = env::var(SERVER).unwrap();
    let admin = Streams::connect(url).unwrap().admin();
    admin.describe("million").unwrap();
    let before = peak();
    inspect(&admin);
    let took = peak() - before;
    assert!(
        took < MAX_MEMORY_KIB,
        "grew by {took} KiB from {before} KiB"
    );
}

#[test]
fn million_entry_topic_is_inspected_without_slow_commands() {
    if is_child(SERVER) {
        return entry();
    }

    let server = server();
    fill(&server);
    let slow = ["CONFIG", "SET", "slowlog-log-slower-than", SLOWLOG_MICROS];
    server.command(&slow).unwrap();
    let admin = Streams::connect(server.url()).unwrap().admin();

    // SLOWLOG measures wall time, so fail only on commands that are slow in every round.
    let mut always: Option<BTreeSet<String>> = None;
    for _ in 0..MAX_ROUNDS {
        create_topic(&admin, "short-lived");
        let copy = ["COPY", STREAM, "re:s:{short-lived}:0", "REPLACE"];
        server.command(&copy).unwrap();
        server.command(&["SLOWLOG", "RESET"]).unwrap();
        let mut child = Process::start(&current_test(), &[(SERVER, &server.url())]);
        wait_up_to(Duration::from_mins(10), "the inspection", || {
            child.exit_status().is_some()
        });
        assert!(child.exit_status().unwrap().success());

        let log = server.command(&["SLOWLOG", "GET", "100"]).unwrap();
        let command = |entry: &Reply| {
            entry.items()[3]
                .items()
                .iter()
                .map(Reply::text)
                .collect::<Vec<_>>()
                .join(" ")
        };
        let slow: BTreeSet<_> = log.items().iter().map(command).collect();
        let before = always.take().unwrap_or_else(|| slow.clone());
        let still: BTreeSet<_> = before.intersection(&slow).cloned().collect();
        if still.is_empty() {
            return;
        }
        always = Some(still);
    }
    panic!("slow every time: {always:?}");
}
