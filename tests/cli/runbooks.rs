//! Runs every command in the documented runbooks and checks its effect.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use streamlane::{
    Consumer, HandlerResult, Message, OrAction, Streams,
    admin::consumers::ConsumerProgress,
    config::{Delivery, OnError},
    health::Cause,
    testing::{PrivateServer, Reply},
};

use crate::{
    changes::{
        page::Procedure,
        servers::{CLUSTER, COPY, with_aof},
    },
    harness::PrivateCluster,
    support::*,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_hours(1);
const PAGE: &str = include_str!("../../src/docs/runbooks.md");
const VARIABLE: &str = "STREAMLANE_URL";
const URL: &str = "redis://127.0.0.1:6379";

/// Sets up a runbook's scenario, runs its commands and checks the data in Redis.
type Scenario = fn(&mut Runbook);

const SCENARIOS: &[(&str, Scenario)] = &[
    ("Replay from a date", replay),
    ("Find a partition's owner", owners),
    ("Pause a consumer", pause),
    ("Unblock a partition", stuck),
    ("Find the bad message of a batch", stuck_batch),
    ("Free memory", full),
    ("Replay dead letters", dead_letters),
];

/// One command of a runbook.
struct Line {
    text: String,
    has_run: bool,
}

/// The commands of one code block.
struct Runbook {
    title: String,
    lines: Vec<Line>,
}

impl Runbook {
    /// Runs command `n`, repeating it with `--yes` if necessary. Also returns whether it needed
    /// confirmation.
    #[track_caller]
    fn run(&mut self, server: &PrivateServer, n: usize) -> (CliOutput, bool) {
        self.lines[n].has_run = true;

        let url = server.url();
        let line = self.lines[n].text.replace(URL, &url);
        assert!(
            !line.contains(['"', '\'', '$', '#', '|', '\\']),
            "shell syntax is not supported: {line}"
        );

        let words: Vec<_> = line.split_whitespace().collect();
        assert_eq!(words[0], "streamlane", "{line}");
        let output = |more: &[&str]| {
            let args = [&words[1..], more].concat();
            let mut command = program(&args);
            CliOutput::of(&command.env(VARIABLE, &url).output().unwrap())
        };

        let first = output(&[]);
        if first.status == 3 {
            assert!(first.err.contains("--yes"), "{line}: {first:?}");
            (output(&["--yes"]), true)
        } else {
            (first, false)
        }
    }

    /// Runs a command that must not need confirmation, and returns its stdout.
    #[track_caller]
    fn run_unconfirmed(&mut self, server: &PrivateServer, n: usize, status: i32) -> String {
        let (output, prompted) = self.run(server, n);
        assert!(
            !prompted,
            "line {n} unexpectedly requires confirmation: {output:?}"
        );
        output.stdout(status)
    }

    /// Runs a command that must need confirmation, and returns its stdout.
    #[track_caller]
    fn run_confirmed(&mut self, server: &PrivateServer, n: usize) -> String {
        let (output, prompted) = self.run(server, n);
        assert!(prompted, "line {n} must require confirmation: {output:?}");
        output.stdout(0)
    }

    /// Runs a dry run, and then the same command with `flags` instead.
    #[track_caller]
    fn preview_and_apply(&mut self, server: &PrivateServer, n: usize, flags: &str) {
        assert!(n > 0 && self.run_unconfirmed(server, n, 0).contains("Dry run"));
        self.lines[n].text = self.lines[n].text.replace("--dry-run", flags);
        self.run_confirmed(server, n);
    }
}

fn runbooks() -> Vec<Runbook> {
    let mut all: Vec<Runbook> = Vec::new();
    let mut title = "";
    let mut inside = false;
    for line in PAGE.lines() {
        if let Some(name) = line.strip_prefix("## ") {
            title = name;
        } else if line == "```sh" {
            inside = true;
            all.push(Runbook {
                title: title.to_owned(),
                lines: Vec::new(),
            });
        } else if line.starts_with("```") {
            assert_eq!(line, "```");
            inside = false;
        } else if inside {
            let is_harmful = ["--discard", "--repeat", "--force"]
                .iter()
                .any(|flag| line.contains(flag));
            assert!(!is_harmful, "not safe to paste: {line}");
            all.last_mut().unwrap().lines.push(Line {
                text: line.to_owned(),
                has_run: false,
            });
        }
    }

    all
}

#[test]
fn runbook_commands_work_as_documented() {
    assert!(PAGE.contains(&format!("`export {VARIABLE}={URL}`")));
    let mut all = runbooks();
    let titles: Vec<_> = all.iter().map(|r| &*r.title).collect();
    let covered: Vec<_> = SCENARIOS.iter().map(|(title, _)| *title).collect();
    assert_eq!(titles, covered, "every runbook needs a test scenario");

    for (runbook, (title, scenario)) in all.iter_mut().zip(SCENARIOS) {
        println!("{title}");
        scenario(runbook);
        for Line { text, has_run } in &runbook.lines {
            assert!(has_run, "{title}: command was not run: {text:?}");
        }
    }
}

/// Starts a server and creates the topic `orders`.
fn orders(partitions: u32) -> (PrivateServer, Streams) {
    let server = server();
    topic(&server, "orders", partitions);
    let streams = Streams::connect(server.url()).unwrap();
    (server, streams)
}

/// Runs `XADD` with this ID, which may be `*`, and returns the entry's ID.
fn add(server: &PrivateServer, partition: u32, id: &str, body: &str) -> String {
    let entry = format!("t OrderPlaced k customer-7 b {body}");
    query(
        server,
        &format!("XADD re:s:{{orders}}:{partition} {id} {entry}"),
    )
    .text()
}

type Ids = Arc<Mutex<Vec<String>>>;

/// Starts a consumer of `orders` that records handled IDs and blocks on the body `bad`.
fn consume(streams: &Streams, name: &str) -> (Consumer, Ids) {
    let handled = Ids::default();
    let ids = handled.clone();
    let consumer = streams.consumer("orders").name(name);
    let consumer = consumer.handler_factory(move |_| {
        let ids = ids.clone();
        move |m: &Message<'_>| -> HandlerResult {
            if m.body() == b"bad" {
                Err("no such customer").or_block()?;
            }
            ids.lock().push(m.id().to_string());
            Ok(())
        }
    });
    (consumer.start().unwrap(), handled)
}

/// Waits until exactly these IDs are handled, in any order.
#[track_caller]
fn wait_for(handled: &Ids, expected: &[&str]) {
    let sorted = || {
        let mut ids = handled.lock().clone();
        ids.sort();
        ids
    };
    eventually(TIMEOUT, || sorted().len() >= expected.len());
    assert_eq!(sorted(), expected);
}

fn position(server: &PrivateServer, consumer: &str, partition: u32) -> String {
    let stored = query(
        server,
        &format!("HGET re:p:{{orders}}:{consumer} {partition}"),
    );
    stored.text().split('|').next().unwrap().to_owned()
}

fn replay(runbook: &mut Runbook) {
    let (server, streams) = orders(2);
    // IDs just before, at and after 2026-01-31T08:00:00Z.
    let all = [
        (0, "1769846399998-0"),
        (1, "1769846399999-7"),
        (0, "1769846400000-0"),
        (0, "1769846400000-1"),
        (1, "1769846400001-0"),
        (1, "1769850000000-0"),
    ];
    for (partition, id) in all {
        add(&server, partition, id, "x");
    }

    let ids = all.map(|(_, id)| id);
    let (consumer, handled) = consume(&streams, "billing");
    wait_for(&handled, &ids);

    drop(consumer);
    let ends = ["1769846400000-1", "1769850000000-0"];
    let positions = || [0, 1].map(|p| position(&server, "billing", p));
    assert_eq!(positions(), ends);

    assert!(
        runbook
            .run_unconfirmed(&server, 0, 1)
            .contains("0 member(s)")
    );
    let shown = runbook.run_unconfirmed(&server, 1, 0);
    assert!(
        shown.contains("rewind") && shown.contains("Dry run"),
        "{shown}"
    );
    assert_eq!(positions(), ends);

    runbook.preview_and_apply(&server, 1, "--repeat");
    assert_eq!(query(&server, "XLEN re:s:{orders}:0").int(), Some(3));

    let (consumer, handled) = consume(&streams, "billing");
    wait_for(&handled, &ids[2..]);
    drop(consumer);
    assert_eq!(positions(), ends);
}

fn owners(runbook: &mut Runbook) {
    let (server, streams) = orders(3);
    let id = add(&server, 1, "*", "x");
    let (consumer, handled) = consume(&streams, "billing");
    wait_for(&handled, &[&id]);

    let all_leased = || {
        let leased = |p| number(&server, &format!("HEXISTS re:o:{{orders}}:billing {p}")) == 1;
        (0..3).all(leased)
    };
    assert!(eventually(TIMEOUT, all_leased));

    let text = runbook.run_unconfirmed(&server, 0, 0);
    for partition in 0..3 {
        let lease = query(
            &server,
            &format!("HGET re:o:{{orders}}:billing {partition}"),
        );
        let lease = lease.text();
        let mut table = text
            .lines()
            .skip_while(|line| !line.starts_with("partition"));
        let line = table.nth(1 + partition).unwrap();
        let (instance, pod) = lease.split_once('|').unwrap();
        let pod = pod.split('#').next().unwrap();
        assert!(
            line.contains(&instance[..8]) && line.contains(pod),
            "{lease}: {line}"
        );
    }

    let listed = runbook.run_unconfirmed(&server, 1, 0);
    let line = listed.lines().find(|l| l.starts_with("billing"));
    assert!(line.is_some(), "{listed}");
    assert_eq!(number(&server, "HLEN re:c:{orders}"), 1);

    drop(consumer);
    assert!(
        runbook
            .run_unconfirmed(&server, 0, 1)
            .contains("unassigned")
    );
}

fn pause(runbook: &mut Runbook) {
    let (server, streams) = orders(1);
    let (_consumer, handled) = consume(&streams, "billing");
    runbook.run_unconfirmed(&server, 0, 0);
    let resume = runbook.lines[2].text.replace("streamlane", "");
    let is_paused = |text: String| text.contains("0  paused") && text.contains(&resume);
    assert!(eventually(TIMEOUT, || is_paused(
        runbook.run_unconfirmed(&server, 1, 0)
    )));

    // The status shows a stored pause before the instance has read it.
    assert!(eventually(TIMEOUT, || streams.health().cause == Cause::Paused));
    let id = add(&server, 0, "*", "x");
    let health = streams.health();
    assert!(health.is_ready() && health.is_live(), "{health}");

    run(
        &server,
        &["resume", "orders", "billing", "--partition", "0"],
    )
    .stderr(2);
    assert!(handled.lock().is_empty());

    runbook.run_unconfirmed(&server, 2, 0);
    wait_for(&handled, &[&id]);
}

#[test]
fn copy_of_the_whole_prefix_survives_a_restart_and_its_check_finds_a_missing_key() {
    if !has_redis_cli() {
        return;
    }

    let [old, new] = [(); 2].map(|()| with_aof().start().unwrap());
    let streams = seed_topic(&old, "orders", 2, 0);
    drop(seed_topic(&old, "orders2", 1, 1));
    for (n, body) in [(1, "x"), (2, "poison"), (3, "retry")] {
        add(&old, n % 2, &format!("172600000000{n}-0"), body);
    }

    let (billing, handled) = consume(&streams, "billing");
    wait_for(
        &handled,
        &["1726000000001-0", "1726000000002-0", "1726000000003-0"],
    );

    let queue = streams
        .consumer("orders")
        .name("mail it")
        .delivery(Delivery::WorkQueue);
    let queue = queue
        .on_error(OnError::Retry)
        .retry_backoff(HOUR)
        .retry_backoff_max(HOUR);
    let queue = queue.handler(|m: &Message<'_>| match m.body() {
        b"poison" => Err("no such account").or_dead_letter(),
        b"retry" => Err("not yet".into()),
        _ => Ok(()),
    });
    let queue = queue.start().unwrap();
    let progress = |streams: &Streams| streams.admin().progress("orders", "mail it").unwrap();
    let has_failed = |p: ConsumerProgress| (p.retries, p.dead_letters, p.pending()) == (1, 1, 0);
    assert!(eventually(TIMEOUT, || has_failed(progress(&streams))));

    drop((billing, queue, streams));
    run(
        &old,
        &["publish", "orders", "--type", "T", "--delay", "1h", "later"],
    )
    .stdout(0);
    let unread = add(&old, 1, "1726000000004-0", "x");

    let keys: [&[u8]; 3] = [
        b"re:kv:{balances}:ann",
        b"re:kv:{balances}:\0\n\xff \"'&\\",
        b"re:dedupe:{payments}:1",
    ];
    for key in keys {
        old.command(&[b"SET", key, b"100", b"EX", b"3600"]).unwrap();
    }
    query(&old, "SET unrelated 1");

    let mut page = Procedure::new(COPY, &old);
    page.set_host("10.0.0.2", &new);
    page.run_until("unassigned");
    assert_eq!(page.run().replace("NOKEY\n", ""), "OK\n");
    let check = format!("{}; {}", page.take(), page.take());
    assert_eq!(page.shell(&check).stdout(0), "");
    page.run_until("unassigned");

    new.restart().unwrap();
    for key in keys {
        assert_eq!(new.command(&[b"GET", key]).unwrap().text(), "100");
        assert!(new.command(&[b"TTL", key]).unwrap().int() > Some(0));
    }
    assert_eq!(number(&new, "XLEN re:s:{orders2}:0"), 1);
    assert_eq!(number(&new, "EXISTS unrelated"), 0);

    query(&new, "DEL re:kv:{balances}:ann");
    assert_eq!(page.shell(&check).stdout(0), "\"re:kv:{balances}:ann\"\n");

    let streams = Streams::connect(new.url()).unwrap();
    assert!(has_failed(progress(&streams)));
    assert_eq!(
        run(&new, &["delayed", "list", "orders", "--json"]).object(0)["message"]["body"],
        "later"
    );
    let (_billing, handled) = consume(&streams, "billing");
    wait_for(&handled, &[&unread]);
}

fn stuck(runbook: &mut Runbook) {
    let (server, streams) = orders(4);
    for (id, body) in [(0, "x"), (5, "bad"), (6, "y"), (7, "z")] {
        add(&server, 3, &format!("172600000000{id}-0"), body);
    }

    let (consumer, handled) = consume(&streams, "billing");
    wait_for(&handled, &["1726000000000-0"]);
    let is_blocked = || {
        query(&server, "HEXISTS re:p:{orders}:billing 3").int() == Some(1)
            && position(&server, "billing", 3) == "1726000000000-0"
            && consumer.partitions().iter().any(|p| p.failures > 0)
    };
    assert!(
        eventually(TIMEOUT, is_blocked),
        "{:?}",
        consumer.partitions()
    );

    let skip = runbook.lines[2].text.replace("streamlane", "");
    let suggests_skip = || {
        let (output, _) = runbook.run(&server, 0);
        output.out.contains(&skip)
    };
    assert!(eventually(TIMEOUT, suggests_skip));

    let status = runbook.run_unconfirmed(&server, 0, 1);
    assert!(
        status.contains("message 1726000000005-0: no such customer"),
        "{status}"
    );
    assert!(runbook.run_unconfirmed(&server, 1, 0).contains("bad"));

    runbook.run_confirmed(&server, 2);
    let past = ["1726000000000-0", "1726000000006-0", "1726000000007-0"];
    wait_for(&handled, &past);
    let stored = || position(&server, "billing", 3) == past[2];
    assert!(eventually(TIMEOUT, stored));
    assert_eq!(number(&server, "XLEN re:s:{orders}:3"), 4);
    drop(consumer);
}

/// Finds the first of two bad messages in the listing, and the second with `batch_size = 1`.
fn stuck_batch(runbook: &mut Runbook) {
    for delivery in [Delivery::Ordered, Delivery::WorkQueue] {
        let (server, streams) = orders(4);
        let bodies = ["v", "w", "bad", "x", "y", "bad", "z"];
        let entries = bodies.iter().enumerate();
        let ids: Vec<_> = entries
            .map(|(n, body)| add(&server, 3, &format!("172600000000{n}-0"), body))
            .collect();

        let handled = Ids::default();
        let start = |batch_size| {
            let handled = handled.clone();
            let builder = streams.consumer("orders").name("billing");
            let builder = builder.delivery(delivery).batch_size(batch_size);
            let builder = builder.batch_handler(move |batch| {
                if batch.iter().any(|m| m.body() == b"bad") {
                    return Err("no such customer").or_block();
                }
                handled
                    .lock()
                    .extend(batch.iter().map(|m| m.id().to_string()));
                batch.done_all();
                Ok(())
            });
            builder.start().unwrap()
        };
        let wait_for_reason = |runbook: &mut Runbook, reason: &str| {
            let mut status = || runbook.run(&server, 0).0.out;
            let field = format!(r#""reason":"{reason}"#);
            assert!(
                eventually(TIMEOUT, || status().contains(&field)),
                "{}",
                status()
            );
        };
        let skip = |id| {
            let command = ["skip", "orders", "billing", id, "--partition", "3", "--yes"];
            run(&server, &command).stdout(0);
        };

        let consumer = start(100);
        wait_for_reason(runbook, "a batch of ");
        let status = runbook.run_unconfirmed(&server, 0, 1);
        assert!(status.contains("any message of the batch"), "{status}");
        assert!(runbook.run_unconfirmed(&server, 1, 0).contains(&ids[0]));
        let listed = runbook.run(&server, 2).0.objects(0);
        let bad = listed.iter().find(|message| message["body"] == "bad");
        skip(bad.unwrap()["id"].as_str().unwrap());
        assert!(eventually(TIMEOUT, || handled.lock().len() >= 2));

        drop(consumer);
        let _consumer = start(1);
        wait_for_reason(runbook, &format!("message {}: no such customer", ids[5]));
        skip(&ids[5]);
        wait_for(&handled, &[0, 1, 3, 4, 6].map(|n| &*ids[n]));
    }
}

fn full(runbook: &mut Runbook) {
    let (server, streams) = orders(2);
    let body = "x".repeat(20_000);
    let id = |n: u32| format!("1726000000{n:03}-0");
    add(&server, 0, &id(0), "x");

    // One abandoned consumer, and one that is nearly caught up.
    let (old, handled) = consume(&streams, "old-billing");
    wait_for(&handled, &[&id(0)]);

    drop(old);
    for n in 1..200 {
        add(&server, 0, &id(n), &body);
    }

    let read: Vec<_> = (0..200).map(id).collect();
    let read: Vec<_> = read.iter().map(|id| &**id).collect();
    let (billing, handled) = consume(&streams, "billing");
    wait_for(&handled, &read);

    drop(billing);
    let mut unread: Vec<_> = (200..203).map(|n| add(&server, 0, &id(n), &body)).collect();
    unread.push(add(&server, 0, "*", "young"));
    let memory = query(&server, "INFO memory").text();
    let used = memory.lines().find_map(|l| l.strip_prefix("used_memory:"));

    // The usage still includes client buffers that are about to be freed.
    let limit = used.unwrap().parse::<u64>().unwrap() * 9 / 10;
    query(&server, &format!("CONFIG SET maxmemory {limit}"));
    let publish = ["publish", "orders", "--type", "T", "--key", "k", "x"];
    let refused = run(&server, &publish);
    assert_eq!(refused.status, 2, "{refused:?}");

    // The abandoned consumer prevents trimming.
    let trim = ["trim", "orders", "--older-than", "7d", "--yes"];
    run(&server, &trim).stdout(0);
    assert_eq!(number(&server, "XLEN re:s:{orders}:0"), 204);

    let doctor = runbook.run_unconfirmed(&server, 0, 1);
    assert!(doctor.contains("error   memory"), "{doctor}");
    assert!(runbook.run_unconfirmed(&server, 1, 0).contains(" MiB"));
    assert!(
        runbook
            .run_unconfirmed(&server, 2, 0)
            .contains("204 entries")
    );
    assert!(
        runbook
            .run_unconfirmed(&server, 3, 0)
            .contains("old-billing")
    );

    runbook.preview_and_apply(&server, 4, "--discard --repeat");
    assert_eq!(number(&server, "EXISTS re:p:{orders}:old-billing"), 0);
    assert_eq!(number(&server, "HEXISTS re:c:{orders} old-billing"), 0);
    assert_eq!(number(&server, "EXISTS re:p:{orders}:billing"), 1);
    runbook.run_confirmed(&server, 5);

    // The entry at the committed position is kept too.
    unread.insert(0, id(199));
    assert_eq!(ids(&server, "re:s:{orders}:0"), unread);
    run(&server, &publish).stdout(0);
}

fn dead_letters(runbook: &mut Runbook) {
    const LETTERS: &str = "re:d:{orders}:billing";

    let (server, streams) = orders(1);
    for body in ["first", "second"] {
        add(&server, 0, "*", body);
    }

    let consumer = streams
        .consumer("orders")
        .name("billing")
        .on_error(OnError::DeadLetter)
        .retries(0);
    let consumer = consumer.handler_factory(|_| |_: &Message<'_>| Err("no such account".into()));
    let consumer = consumer.start().unwrap();
    let all_stored = || number(&server, &format!("XLEN {LETTERS}")) == 2;
    assert!(eventually(TIMEOUT, all_stored));
    drop(consumer);

    // Recreate the dead letters with the IDs that the runbook uses.
    let stored: Vec<_> = ids(&server, LETTERS)
        .into_iter()
        .map(|id| fields(&server, LETTERS, &id))
        .collect();
    query(&server, &format!("DEL {LETTERS}"));

    let names = ["1726000000000-0", "1726000000001-0"];
    for (id, fields) in names.iter().zip(&stored) {
        let mut command = vec!["XADD", LETTERS, id];
        command.extend(fields.iter().flat_map(|(name, value)| [&**name, &**value]));
        server.command(&command).unwrap();
    }
    assert_eq!(ids(&server, LETTERS), names);

    let listed = runbook.run_unconfirmed(&server, 0, 0);
    for word in ["no such account", names[0], names[1]] {
        assert!(listed.contains(word), "{word}: {listed}");
    }

    let shown = runbook.run_unconfirmed(&server, 1, 0);
    assert!(
        shown.contains("first") && !shown.contains("second"),
        "{shown}"
    );

    runbook.preview_and_apply(&server, 2, "");
    assert_eq!(number(&server, "XLEN re:s:{orders}:0"), 2);
    let replays = ids(&server, "re:rt:{orders}:billing");
    assert_eq!(replays.len(), 1);
    let again = fields(&server, "re:rt:{orders}:billing", &replays[0]);
    assert!(again.contains(&("b".into(), "first".into())), "{again:?}");
    let meta = query(&server, "HVALS re:d:{orders}:billing:meta");
    let recorded = meta.items().iter().map(Reply::text);
    assert_eq!(recorded.filter(|v| v.ends_with(&replays[0])).count(), 1);
    assert_eq!(ids(&server, LETTERS), names);

    runbook.preview_and_apply(&server, 3, "--discard");
    assert_eq!(number(&server, &format!("XLEN {LETTERS}")), 0);
    assert_eq!(ids(&server, "re:rt:{orders}:billing"), replays);
}

/// Follows "To a cluster", and returns the output of its last `status`.
fn copy_to_cluster(server: &PrivateServer, cluster: &PrivateCluster) -> String {
    let mut page = Procedure::new(CLUSTER, server);
    for (host, node) in ["10.0.0.2", "10.0.0.3", "10.0.0.4"]
        .iter()
        .zip(cluster.nodes())
    {
        page.set_host(host, node);
    }
    let list_copied = page.take();

    let mut status = String::new();
    for (n, node) in cluster.nodes().iter().enumerate() {
        let mut page = Procedure::new(COPY, server);
        page.set_host("10.0.0.2", node);
        page.run_until("unassigned");
        let is_expected =
            |line: &str| ["", "OK", "NOKEY"].contains(&line) || line.contains("MOVED");
        assert!(page.run().lines().all(is_expected));

        // The check passes only after the last primary.
        page.take();
        page.shell(&list_copied).stdout(0);
        assert_eq!(page.run().is_empty(), n == 2);
        status = page.take();
    }
    page.shell(&status).stdout(1)
}

#[test]
fn copy_to_a_cluster_has_binary_keys_and_survives_a_restart() {
    if !has_redis_cli() {
        return;
    }

    let server = PrivateServer::builder().tcp().start().unwrap();
    topic(&server, "orders", 2);
    let streams = Streams::connect(server.url()).unwrap();
    for (n, body) in [(1, "x"), (2, "poison"), (3, "x")] {
        add(&server, n % 2, &format!("172600000000{n}-0"), body);
    }

    let consumer = streams
        .consumer("orders")
        .name("billing")
        .on_error(OnError::DeadLetter)
        .retries(0);
    let consumer = consumer.handler_factory(|_| {
        |m: &Message<'_>| match m.body() {
            b"poison" => Err("no such account".into()),
            _ => Ok(()),
        }
    });
    consumer.start().unwrap().drain(TIMEOUT).unwrap();
    drop(streams);
    let unread = add(&server, 1, "1726000000004-0", "x");

    // Each primary gets one of these tables.
    let state_keys = ["a", "b", "c"].map(|table| format!("re:kv:{{{table}}}:\0\n \"&"));
    for key in &state_keys {
        server.command(&["SET", key, "100"]).unwrap();
    }

    let cluster = PrivateCluster::start_with(&with_aof(), 3, 0).unwrap();

    // Keys with a TTL can expire during the copy.
    let key_count = |server: &PrivateServer| {
        let is_persistent =
            |key: &&Reply| server.command(&["TTL", &key.text()]).unwrap().int() == Some(-1);
        query(server, "KEYS *")
            .items()
            .iter()
            .filter(is_persistent)
            .count()
    };
    let keys = key_count(&server);
    let status = copy_to_cluster(&server, &cluster);
    assert_eq!(key_count(&server), keys, "the source must not change");
    assert!(
        status.contains("1726000000003-0") && status.contains("dead letters 1"),
        "{status}"
    );

    assert_eq!(cluster.nodes().iter().map(key_count).sum::<usize>(), keys);
    let doctor = program(&["doctor", "orders", "--url", &cluster.url()]).output();
    assert!(
        CliOutput::of(&doctor.unwrap())
            .stdout(0)
            .contains("part of a cluster")
    );

    for node in cluster.nodes() {
        node.restart().unwrap();
    }
    cluster.wait_healthy().unwrap();
    for key in &state_keys {
        assert_eq!(cluster.command(key, &["GET", key]).unwrap().text(), "100");
    }

    let streams = Streams::connect(cluster.url()).unwrap();
    let (consumer, handled) = consume(&streams, "billing");
    wait_for(&handled, &[&unread]);

    streams
        .publisher("orders")
        .unwrap()
        .publish("k", "T", "new")
        .unwrap();
    assert!(eventually(TIMEOUT, || handled.lock().len() == 2));
    drop(consumer);
}
