//! The forwarder publishes each message exactly once, and its high-water marks never decrease.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use streamlane::{
    __private::forward_at, config::TopicSettings, idempotency::Forwarder, testing::PrivateServer, *,
};

use crate::support::{
    harness::{Stub, StubResponse},
    *,
};

const MARKS: &str = "re:{shipping}:state:forward:high-water";

fn forwarder(server: &PrivateServer) -> Forwarder {
    open(&server.url(), "shipping", 2)
        .forwarder("shipping")
        .unwrap()
}

fn at(position: &str) -> (&'static str, StreamId) {
    ("orders:0", position.parse().unwrap())
}

fn ship(body: &str) -> [Record<'_>; 1] {
    [Record::new("Ship", body).partition(0)]
}

fn bodies(server: &PrivateServer, partition: u32) -> Vec<String> {
    entries(server, "shipping", partition)
        .into_iter()
        .map(|(_, fields)| fields[1].clone())
        .collect()
}

fn mark(server: &PrivateServer, source: &str) -> String {
    command_text(server, &["HGET", MARKS, source])
}

#[test]
fn redelivered_message_is_forwarded_once() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let shipping = streams.forwarder("shipping").unwrap();
    let ids = publish_to(&streams, "orders", 0, &["a", "b", "c"]);

    // Delete the position to force redelivery.
    for _ in 0..2 {
        server.command(&["DEL", "re:p:{orders}:c"]).unwrap();
        let consumer = streams.consumer("orders").name("c");
        let consumer = consumer.forwarding_handler(shipping.clone(), |m, out| {
            out.push(Record::new("Ship", m.body()).key("k"));
            Ok(())
        });
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    }

    let all: Vec<_> = (0..2)
        .flat_map(|p| entries(&server, "shipping", p))
        .collect();
    assert_eq!(
        all.iter().map(|(_, f)| f[1].clone()).collect::<Vec<_>>(),
        ["a", "b", "c"]
    );
    assert_eq!(all[0].1, ["b", "a", "t", "Ship", "k", "k"]);
    assert_eq!(mark(&server, "orders:0/c"), ids[2].to_string());

    let marker = format!("re:{{shipping}}:forwarded:orders:0/c:{}", ids[0]);
    assert_eq!(command_text(&server, &["GET", &marker]), "");
    let week = 7 * 24 * 3600 * 1000;
    let left = command_int(&server, &["PTTL", &marker]);
    assert!(left <= week && left > week - 3_600_000, "{left}");
    let status = streams
        .publish_stats()
        .into_iter()
        .find(|s| s.topic == "shipping")
        .unwrap();
    assert_eq!((status.stored.iter().sum::<u64>(), status.repeated), (3, 3));
}

#[test]
fn position_below_mark_is_duplicate_or_out_of_order() {
    let server = server();
    let shipping = forwarder(&server);
    for (position, body) in [("5-0", "five"), ("9-0", "nine"), ("10-0", "ten")] {
        let done = forward_at(&shipping, at(position), &ship(body)).unwrap();
        assert!(done.is_some(), "{position}: {done:?}");
    }

    assert_eq!(
        forward_at(&shipping, at("5-0"), &ship("five")).unwrap(),
        None
    );

    // These have no marker: it expired or never existed.
    command_text(&server, &["DEL", "re:{shipping}:forwarded:orders:0:5-0"]);
    for position in ["5-0", "6-0", "9-18446744073709551615"] {
        let e = forward_at(&shipping, at(position), &ship("late")).unwrap_err();
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::OutOfOrder, Outcome::NotApplied)
        );
        assert!(!e.is_retryable() && e.to_string().contains("10-0"), "{e}");
    }

    // The position at the mark counts as forwarded even without a marker.
    command_text(&server, &["DEL", "re:{shipping}:forwarded:orders:0:10-0"]);
    assert_eq!(
        forward_at(&shipping, at("10-0"), &ship("ten")).unwrap(),
        None
    );
    assert_eq!(bodies(&server, 0), ["five", "nine", "ten"]);
    assert_eq!(mark(&server, "orders:0"), "10-0");
}

#[test]
fn positions_are_compared_numerically() {
    const U64_MAX: &str = "18446744073709551615";

    let server = server();
    let shipping = forwarder(&server);
    let halves = [
        "0",
        "1",
        "9",
        "10",
        "99",
        "9007199254740992",
        "9007199254740993",
        U64_MAX,
    ];
    let ids: Vec<String> = halves
        .iter()
        .flat_map(|ms| halves.iter().map(move |seq| format!("{ms}-{seq}")))
        .collect();
    for marked in &ids {
        let below: StreamId = marked.parse().unwrap();
        // Sample nearby and distant IDs.
        for position in ids.iter().step_by(5).chain([marked]) {
            let id: StreamId = position.parse().unwrap();
            command_text(&server, &["HSET", MARKS, "orders:0", marked]);
            command_text(
                &server,
                &[
                    "DEL",
                    &format!("re:{{shipping}}:forwarded:orders:0:{position}"),
                ],
            );

            let done = forward_at(&shipping, at(position), &ship("x"));
            let after = mark(&server, "orders:0");
            match done {
                Ok(Some(_)) => assert!(id > below && after == *position),
                Ok(None) => assert!(id == below && after == *marked),
                Err(e) => {
                    assert_eq!(e.kind(), ErrorKind::OutOfOrder);
                    assert!(id < below && e.to_string().contains(marked) && after == *marked);
                }
            }
        }
    }

    // Leading zeros are ignored, and an invalid mark sorts below every ID.
    for (marked, forwarded) in [
        ("007-00", false),
        ("007-0", false),
        ("000-009", true),
        ("7-1", false),
        ("nonsense", true),
        ("7", true),
        ("-", true),
        ("", true),
    ] {
        command_text(&server, &["HSET", MARKS, "orders:0", marked]);
        command_text(&server, &["DEL", "re:{shipping}:forwarded:orders:0:7-0"]);
        let done = forward_at(&shipping, at("7-0"), &ship("x"));
        if let Err(e) = &done {
            assert_eq!(e.kind(), ErrorKind::OutOfOrder);
        }
        assert_eq!(matches!(done, Ok(Some(_))), forwarded, "{marked}: {done:?}");
    }
}

#[test]
fn marker_ttl_is_configurable() {
    let server = server();
    let brief = forwarder(&server)
        .marker_ttl(Duration::from_mins(1))
        .unwrap();
    forward_at(&brief, at("6-0"), &ship("x")).unwrap();
    let left = command_int(&server, &["PTTL", "re:{shipping}:forwarded:orders:0:6-0"]);
    assert!((1..=60_000).contains(&left), "{left}");
}

#[test]
fn forward_publishes_multiple_messages_in_one_call() {
    let server = server();
    let shipping = forwarder(&server);
    let out = [
        Record::new("A", "a")
            .partition(0)
            .header("h", "v")
            .correlation_id("c"),
        Record::new("B", "b").partition(1),
        Record::new("C", "c").partition(0),
    ];
    let Some(ids) = forward_at(&shipping, at("1-0"), &out).unwrap() else {
        panic!("expected Forwarded");
    };

    let stored: Vec<_> = [0, 1].map(|p| entries(&server, "shipping", p)).concat();
    let texts = |order: [usize; 3]| order.map(|i| stored[i].0.clone());
    assert_eq!(
        ids.iter().map(StreamId::to_string).collect::<Vec<_>>(),
        texts([0, 2, 1])
    );
    assert_eq!(
        stored[0].1,
        ["b", "a", "t", "A", "k", "", "c", "c", "h", "1:h1:v"]
    );
}

#[test]
fn invalid_arguments_are_rejected_before_sending() {
    let stub = Stub::start(|_, _| StubResponse::Default).unwrap();
    let settings = settings(&stub.url(), "shipping", 2).with_topic(
        "spread",
        TopicSettings::default().co_locate_partitions(false),
    );
    let streams = Streams::open(settings).unwrap();
    let e = streams.forwarder("spread").unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config);
    assert!(e.to_string().contains("co_locate_partitions"), "{e}");

    let shipping = streams.forwarder("shipping").unwrap();
    let out = [Record::new("T", "B").dedupe("id", HOUR)];
    let result = forward_at(&shipping, at("1-0"), &out);
    let e = assert_publish_fails(result, ErrorKind::Argument, Outcome::NotApplied);
    assert!(e.to_string().contains("dedupe id"), "{e}");

    assert_eq!(stub.count("EVALSHA") + stub.count("EVAL"), 0);
    assert!(shipping.marker_ttl(Duration::from_micros(10)).is_err());
}

#[test]
fn failed_forward_leaves_no_mark_or_marker() {
    let server = server();
    let shipping = forwarder(&server);
    let out = [
        Record::new("T", "zero").partition(0),
        Record::new("T", "one").partition(1),
    ];
    let forward = || forward_at(&shipping, at("5-0"), &out);
    assert!(
        forward_at(&shipping, at("1-0"), &ship("first"))
            .unwrap()
            .is_some()
    );

    let untouched = || {
        assert_eq!(mark(&server, "orders:0"), "1-0");
        let marker = "re:{shipping}:forwarded:orders:0:5-0";
        assert_eq!(command_int(&server, &["EXISTS", marker]), 0);
        assert_eq!(bodies(&server, 0), ["first"]);
    };

    command_text(&server, &["CONFIG", "SET", "maxmemory", "1"]);
    let e = forward().unwrap_err();
    assert_eq!(
        (e.server_code(), e.outcome()),
        (Some("OOM"), Outcome::NotApplied),
        "{e}"
    );

    command_text(&server, &["CONFIG", "SET", "maxmemory", "0"]);
    untouched();

    // This fails after the first message has been added, so the script must undo that.
    let stream = "re:s:{shipping}:1";
    command_text(&server, &["SET", stream, "no stream"]);
    let e = forward().unwrap_err();
    assert_eq!(
        e.server_error_kind(),
        Some(ServerErrorKind::WrongType),
        "{e}"
    );

    untouched();
    command_text(&server, &["DEL", stream]);
    command_text(
        &server,
        &[
            "XADD",
            stream,
            "18446744073709551615-18446744073709551615",
            "x",
            "y",
        ],
    );

    let e = forward().unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Server, Outcome::NotApplied),
        "{e}"
    );

    untouched();
    for part in ["orders:0", "5-0", MARKS, "shipping"] {
        assert!(e.to_string().contains(part), "{part}: {e}");
    }

    // A failed first forward creates no mark.
    let new = ("new", StreamId::new(1, 0));
    forward_at(&shipping, new, &out).unwrap_err();
    assert_eq!(command_int(&server, &["HEXISTS", MARKS, "new"]), 0);

    command_text(&server, &["DEL", stream]);
    assert!(forward().unwrap().is_some());
    command_text(&server, &["DEL", MARKS]);
    command_text(&server, &["SET", MARKS, "no hash"]);
    let e = forward_at(&shipping, at("6-0"), &ship("six")).unwrap_err();
    assert_eq!(
        e.server_error_kind(),
        Some(ServerErrorKind::WrongType),
        "{e}"
    );
    assert_eq!(bodies(&server, 0), ["first", "zero"]);
}

#[test]
fn acl_denial_publishes_nothing_and_lists_required_permissions() {
    let server = server();
    // Measuring a backlog would find the invalid key before the script runs.
    let of_topic = crate::support::retention::dropping().partitions(2);
    publish(
        &open_with_topic(&server.url(), "shipping", of_topic),
        "shipping",
        0..1,
    );

    // The second message fails, so the script has to undo the first.
    command_text(&server, &["SET", "re:s:{shipping}:1", "no stream"]);
    let before = stream_len(&server, "shipping", 0);
    for denied in ["hset", "del", "set", "xdel"] {
        let rules = format!("ACL SETUSER u reset on >p ~* &* +@all -{denied}");
        command_text(&server, &rules.split(' ').collect::<Vec<_>>());
        let url = format!("redis://u:p@127.0.0.1:{}", server.port());
        let shipping = open(&url, "shipping", 2).forwarder("shipping").unwrap();
        let two = [0, 1].map(|p| Record::new("Ship", "five").partition(p));
        let e = forward_at(&shipping, at("5-0"), &two).unwrap_err();
        assert_eq!(
            e.server_error_kind(),
            Some(ServerErrorKind::NoPermission),
            "{e}"
        );

        let error_text = e.to_string();
        for grant in [&*format!("+{denied}"), "+xadd", "~re:{shipping}:*"] {
            assert!(error_text.contains(grant), "{error_text}");
        }
        assert_eq!(stream_len(&server, "shipping", 0), before, "{denied}");
        assert_eq!(
            command_int(&server, &["HEXISTS", MARKS, "orders:0"]),
            0,
            "{denied}"
        );
    }
}

/// Two forwarders race while a third lags behind.
#[test]
fn racing_forwarders_produce_one_copy_in_order() {
    const EVENTS: u64 = 300;

    let server = server();
    let copies = AtomicUsize::new(0);
    let duplicates = AtomicUsize::new(0);
    thread::scope(|s| {
        for start in 0..3 {
            let server = &server;
            let copies = &copies;
            let duplicates = &duplicates;
            s.spawn(move || {
                let shipping = forwarder(server);
                for n in 1..=EVENTS {
                    if start == 2 && n % 10 == 0 {
                        thread::yield_now();
                    }
                    let source = ("orders:0", StreamId::new(n, 0));
                    match forward_at(&shipping, source, &ship(&n.to_string())).unwrap() {
                        Some(_) => copies.fetch_add(1, Relaxed),
                        None => duplicates.fetch_add(1, Relaxed),
                    };
                }
            });
        }
    });

    let all: Vec<_> = (1..=EVENTS).map(|n| n.to_string()).collect();
    assert_eq!(bodies(&server, 0), all);
    assert_eq!(copies.into_inner(), EVENTS as usize);
    assert_eq!(duplicates.into_inner(), 2 * EVENTS as usize);
}
