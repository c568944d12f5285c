//! Two competing forwarders produce one copy of each message, in order, despite repeated kills.

use std::{
    env,
    io::{self, BufRead},
    sync::Arc,
    time::Duration,
};

use streamlane::{
    Record, StreamId, Streams,
    testing::{PrivateServer, eventually},
};

use super::{PARTITIONS, serial_guard};
use crate::{
    support::{
        event_logs::Logs,
        number_from_env,
        process::{Process, current_test, is_child},
        rng::Rng,
        stream_len,
    },
    workload::{TOPIC, WAIT_TIMEOUT, load::Load, settings, untrimmed},
};

/// The target topic and the key of its high-water marks.
const TARGET: &str = "shipping";
const MARKS: &str = "re:{shipping}:state:forward:high-water";

/// The load pauses above this backlog. Forwarding takes one round trip per message, so it is slower
/// than the load on a busy machine.
const MAX_BACKLOG: i64 = 100;

/// Environment variables with the server URL and the consumer name.
const URL: &str = "STREAMLANE_FORWARD_URL";
const NAME: &str = "STREAMLANE_FORWARD_NAME";

#[test]
fn forwarders_produce_one_copy_despite_kills() {
    if is_child(URL) {
        return entry();
    }

    let _serial = serial_guard();
    let kills = number_from_env("STREAMLANE_CRASH_KILLS").unwrap_or(6);
    let mut rng = Rng::new("forwarders");
    let server = Arc::new(PrivateServer::start().unwrap());
    let logs = Logs::of(&server);
    let streams = open(&server.url());
    let weak = Arc::downgrade(&server);
    let load = Load::start_limited(
        &streams,
        &logs.published,
        Duration::from_millis(80),
        PARTITIONS,
        move || weak.upgrade().is_some_and(|s| backlog(&s) > MAX_BACKLOG),
    );

    let names = ["one", "other"];
    let url = server.url();
    let start = |name| Process::start(&current_test(), &[(URL, &*url), (NAME, name)]);
    let mut workers = names.map(|name| Some(start(name)));

    // Both processes race to advance these high-water marks.
    let marks = || {
        let source = |p| format!("{TOPIC}:{p}/one");
        let get = |p| server.command(&["HGET", MARKS, &source(p)]);
        let mark = |p| get(p).unwrap().text().parse().unwrap_or(StreamId::MIN);
        (0..PARTITIONS).map(mark).collect::<Vec<_>>()
    };

    let mut before = marks();
    for n in 0..kills {
        rng.wait_ms(100..300);

        // Kill as soon as a batch is being forwarded.
        let idle = marks();
        let busy = || {
            let now = marks();
            now != idle && !now.contains(&StreamId::MIN)
        };
        assert!(eventually(WAIT_TIMEOUT, busy), "stuck at {idle:?}");

        let i = n as usize % 2;
        workers[i].take().unwrap().kill();
        workers[i] = Some(start(names[i]));
        let now = marks();
        let behind = before.iter().zip(&now).any(|(before, now)| now < before);
        assert!(!behind, "{before:?} went back to {now:?}");
        before = now;
    }

    eprintln!("forwarders: {}", load.finish());
    let content = |topic: &str, p: u32| -> Vec<String> {
        let key = format!("re:s:{{{topic}}}:{p}");
        let range = server.command(&["XRANGE", &key, "-", "+"]).unwrap();
        range
            .items()
            .iter()
            .map(|e| e.items()[1].items()[1].text())
            .collect()
    };
    let all: Vec<_> = (0..PARTITIONS).map(|p| content(TOPIC, p)).collect();
    let total = length(&server, TOPIC);
    let is_done = eventually(WAIT_TIMEOUT, || backlog(&server) <= 0);
    assert!(is_done, "{} not forwarded", backlog(&server));

    drop(workers);
    assert!(
        before.iter().all(|mark| *mark > StreamId::MIN),
        "{before:?}"
    );

    for (p, original) in (0..).zip(all) {
        assert_eq!(content(TARGET, p), original, "partition {p}");
    }
    eprintln!("forwarders: {total} messages, {kills} kills, one copy of each");
}

fn length(server: &PrivateServer, topic: &str) -> i64 {
    (0..PARTITIONS).map(|p| stream_len(server, topic, p)).sum()
}

fn backlog(server: &PrivateServer) -> i64 {
    length(server, TOPIC) - length(server, TARGET)
}

/// Connects with identical settings for both topics.
fn open(url: &str) -> Streams {
    Streams::open(settings(url, PARTITIONS).with_topic(TARGET, untrimmed(PARTITIONS))).unwrap()
}

/// Entry point of the child process.
fn entry() {
    let url = env::var(URL).unwrap();
    let name = env::var(NAME).unwrap();

    let streams = open(&url);
    // The two consumers share their marks.
    let to = streams.forwarder(TARGET).unwrap().original_consumer("one");
    let consumer = streams.consumer(TOPIC).name(name);
    let [ttl, renew] = [5000, 150].map(Duration::from_millis);
    let _consumer = consumer
        .lease_ttl(ttl)
        .lease_renew(renew)
        .forwarding_handler(to, |m, out| {
            out.push(Record::new("Ship", m.body()).partition(m.partition()));
            Ok(())
        })
        .start()
        .unwrap();

    // Exit when the parent closes stdin.
    io::stdin().lock().lines().for_each(drop);
}
