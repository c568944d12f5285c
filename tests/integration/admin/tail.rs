//! Tailing a topic through the admin API.

use std::time::{Duration, SystemTime};

use streamlane::{
    ErrorKind, StreamId,
    admin::{entries::StoredEntry, reset::ResetTo},
    testing::{Relay, eventually},
};

use crate::support::*;

fn bodies(entries: &[StoredEntry]) -> Vec<String> {
    let text = |e: &StoredEntry| String::from_utf8_lossy(e.body()).into_owned();
    entries.iter().map(text).collect()
}

#[test]
fn tail_returns_each_entry_once_across_reconnects() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open(&server.url(), "followed-far", 3);
    publish(&streams, "followed-far", 0..50);
    let proxied = open(&relay.url(), "followed-far", 3);

    let mut follow = proxied
        .admin()
        .tail("followed-far", ResetTo::Start)
        .unwrap();
    let mut seen = Vec::new();
    let mut failures = 0;
    for round in 0..5 {
        publish(&streams, "followed-far", 50 + round * 10..60 + round * 10);
        let upto = 60 + 10 * round as usize;
        let there = eventually(WAIT_TIMEOUT, || {
            match follow.next(Duration::from_millis(50)) {
                Ok(entries) => seen.extend(bodies(&entries)),
                Err(e) => {
                    assert!(e.is_retryable(), "{e}");
                    failures += 1;
                }
            }
            seen.len() >= upto
        });
        assert!(there, "{} of {upto}: {seen:?}", seen.len());
        relay.reset();
    }

    let all: Vec<_> = (0..100).map(|n| n.to_string()).collect();
    assert_eq!(seen, all, "one key: in order, each once");
    assert!(failures >= 1, "the connection was never lost");
}

#[test]
fn tail_starts_at_requested_position() {
    let server = server();
    let streams = open(&server.url(), "followed-from", 1);
    publish(&streams, "followed-from", 0..3);
    let admin = streams.admin();

    let from = |to| {
        let mut follow = admin.tail("followed-from", to).unwrap();
        let entries = follow.next(Duration::ZERO).unwrap();
        let last = entries.last().map(StoredEntry::id);
        assert!(last.is_none() || follow.position(0) == last);
        assert_eq!(follow.position(1), None);
        bodies(&entries)
    };

    let first = admin
        .entries("followed-from", 0)
        .page(None, 1)
        .unwrap()
        .items[0]
        .id();
    assert_eq!(from(ResetTo::Start), ["0", "1", "2"]);
    assert_eq!(from(ResetTo::Id(first)), ["1", "2"]);
    assert_eq!(from(ResetTo::Date(first.timestamp())), ["0", "1", "2"]);
    assert_eq!(
        from(ResetTo::Date(SystemTime::now() + Duration::from_mins(1))),
        [""; 0]
    );
    assert_eq!(from(ResetTo::End), [""; 0]);
    assert_eq!(from(ResetTo::Id(StreamId::MAX)), [""; 0]);
    let nowhere = admin.tail("followed-nowhere", ResetTo::End).unwrap_err();
    assert_eq!(nowhere.kind(), ErrorKind::NotFound, "{nowhere}");
}

#[test]
fn tail_reads_new_partitions_from_start() {
    let server = server();
    let streams = open(&server.url(), "followed-grown", 1);
    publish(&streams, "followed-grown", 0..1);
    let admin = streams.admin();
    let mut follow = admin.tail("followed-grown", ResetTo::End).unwrap();
    assert_eq!(admin.grow("followed-grown", 3).apply().unwrap(), 1);

    let streams = open(&server.url(), "followed-grown", 3);
    let stored = publish_to(&streams, "followed-grown", 2, &["a", "b"]);
    let fetched = follow.next(WAIT_TIMEOUT).unwrap();
    assert_eq!(bodies(&fetched), ["a", "b"]);
    assert!(fetched.iter().all(|e| e.partition() == 2));
    assert_eq!(follow.position(2), stored.last().copied());
    assert_eq!(follow.position(1), Some(StreamId::MIN));

    publish_to(&streams, "followed-grown", 1, &["c"]);
    publish_to(&streams, "followed-grown", 0, &["d"]);
    let mut rest = Vec::new();
    while rest.len() < 2 {
        rest.extend(bodies(&follow.next(WAIT_TIMEOUT).unwrap()));
    }

    rest.sort();
    assert_eq!(rest, ["c", "d"]);

    // A new tail sees all partitions.
    let mut again = admin.tail("followed-grown", ResetTo::Start).unwrap();
    let mut all = bodies(&again.next(Duration::ZERO).unwrap());
    all.sort();
    assert_eq!(all, ["0", "a", "b", "c", "d"]);
}

#[test]
fn tail_adapts_fetch_size_to_entry_size() {
    let server = server();
    let streams = open(&server.url(), "followed-large", 1);
    let publisher = streams.publisher("followed-large").unwrap();
    let body = vec![b'x'; 400_000];
    for _ in 0..12 {
        publisher.publish("k", "T", &body).unwrap();
    }

    let mut follow = streams
        .admin()
        .tail("followed-large", ResetTo::Start)
        .unwrap();
    let mut sizes = Vec::new();
    while sizes.iter().sum::<usize>() < 12 {
        sizes.push(follow.next(Duration::from_secs(5)).unwrap().len());
    }
    assert!(sizes[1..].iter().all(|n| *n <= 2), "{sizes:?}");

    // The fetch size grows again for small entries.
    publish_batch(&streams, "followed-large", 0..3000);
    let mut largest = 0;
    let mut left = 3000;
    while left > 0 {
        let n = follow.next(Duration::from_secs(5)).unwrap().len();
        largest = largest.max(n);
        left -= n;
    }
    assert_eq!(largest, 250);
}
