//! Publish failures: outcome classification, deadlines and reply matching.

use std::{
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    testing::{Direction, Fault, PrivateServer, Relay, Reply},
    *,
};

use crate::support::{harness::StubResponse, *};

/// Allowed overrun of a deadline on a slow machine.
const MARGIN: Duration = Duration::from_secs(5);

/// Returns the clients whose last command was `XADD`.
fn xadd_clients(server: &PrivateServer) -> Vec<String> {
    let list = server.command(&["CLIENT", "LIST"]).unwrap().text();
    let ids = list.lines().filter(|l| l.contains("cmd=xadd"));
    ids.filter_map(|l| l.split(' ').next())
        .map(str::to_owned)
        .collect()
}

#[test]
fn batch_reconnects_after_readonly() {
    let mut n = 0;
    let stub = xadd_stub(move |_| {
        n += 1;
        StubResponse::Reply(match n {
            ..=3 => Reply::Error("READONLY You can't write".into()),
            _ => Reply::bulk(format!("{n}-0")),
        })
    });
    let publisher = open(&stub.url(), "orders", 1).publisher("orders").unwrap();
    let results = publisher.send_batch(&vec![Record::new("T", "B"); 3]);
    let ids: Vec<_> = results.into_iter().map(|r| r.unwrap().id.ms()).collect();
    assert_eq!((ids, xadd_connections(&stub).len()), (vec![4, 5, 6], 2));
}

#[test]
fn disconnect_before_write_reports_not_applied() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), "orders", Duration::from_secs(1));
    let publisher = streams.publisher("orders").unwrap();
    publisher.publish("k", "T", "first").unwrap();
    relay.refuse_new(true).unwrap();
    relay.reset();
    idle();

    let start = Instant::now();
    let e = assert_publish_fails(
        publisher.publish("k", "T", "down"),
        ErrorKind::Connect,
        Outcome::NotApplied,
    );
    assert!(e.is_retryable(), "{e}");
    assert!(start.elapsed() < Duration::from_secs(1) + MARGIN);

    for result in publisher.send_batch(&vec![Record::new("T", "down"); 2]) {
        assert_eq!(result.unwrap_err().outcome(), Outcome::NotApplied);
    }
    assert_eq!(stream_len(&server, "orders", 0), 1);

    relay.refuse_new(false).unwrap();
    wait_until("publishing to work again", || {
        publisher.publish("k", "T", "up").is_ok()
    });
    let bodies: Vec<_> = entries(&server, "orders", 0)
        .into_iter()
        .map(|(_, f)| f[1].clone())
        .collect();
    assert_eq!(bodies, ["first", "up"]);
}

/// Waits until connections count as idle.
fn idle() {
    let start = Instant::now();
    wait_until("the idle threshold", || {
        start.elapsed() > Duration::from_millis(30)
    });
}

#[test]
fn late_reply_is_not_matched_to_next_publish() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let timeout = Duration::from_millis(500);
    let publisher = open_with_timeout(&relay.url(), "orders", timeout)
        .publisher("orders")
        .unwrap();

    // Retry, because the short timeout can expire on a slow machine.
    wait_until("the first message", || {
        publisher.publish("k", "T", "first").is_ok()
    });

    relay.fault_existing(Direction::Replies, Fault::BlackHole);
    let start = Instant::now();
    let e = assert_publish_fails(
        publisher.publish("k", "T", "late"),
        ErrorKind::Timeout,
        Outcome::Unknown,
    );
    let took = start.elapsed();
    assert!(took > timeout / 2 && took < timeout + MARGIN, "{took:?}");
    assert!(e.to_string().contains("500 ms"), "{e}");

    relay.heal();
    let mut id = None;
    wait_until("the next message", || {
        id = publisher.publish("k", "T", "next").ok();
        id.is_some()
    });
    let stored = entries(&server, "orders", 0);
    let (stored_id, fields) = stored.last().unwrap();
    assert_eq!((stored_id, &*fields[1]), (&id.unwrap().to_string(), "next"));
}

#[test]
fn unsolicited_reply_is_not_matched_to_next_publish() {
    let mut n = 0;
    let stub = xadd_stub(move |_| {
        n += 1;
        let twice = format!("$3\r\n{n}-0\r\n$3\r\n{n}-1\r\n");
        StubResponse::Bytes(twice.into_bytes())
    });
    let publisher = open(&stub.url(), "orders", 1).publisher("orders").unwrap();
    for n in 1..4 {
        assert_eq!(
            publisher.publish("k", "T", "B").unwrap(),
            StreamId::new(n, 0)
        );
    }
}

#[test]
fn topic_creation_does_not_count_toward_publish_timeout() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), "orders", 1).connect_timeout(WAIT_TIMEOUT);
    let streams = Streams::open(settings.publish_timeout(ms(1900))).unwrap();

    // Each reply is within the timeout, but their sum is not.
    relay.fault(Direction::Replies, Fault::Delay(ms(300)));
    let publisher = streams.publisher("orders").unwrap();
    publisher.publish("k", "T", "B").unwrap();
}

#[test]
fn oom_rejection_keeps_connection_open() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let publisher = streams.publisher("orders").unwrap();
    let memory = |bytes: &str| {
        let set = ["CONFIG", "SET", "maxmemory", bytes];
        server.command(&set).unwrap();
    };
    memory("1");

    let out_of_memory = |result| {
        let e = assert_publish_fails(result, ErrorKind::Server, Outcome::NotApplied);
        assert_eq!(
            (e.server_error_kind(), e.server_code()),
            (Some(ServerErrorKind::OutOfMemory), Some("OOM"))
        );
        assert!(
            e.is_retryable() && e.key().is_some() && e.endpoint().is_some(),
            "{e}"
        );
    };

    out_of_memory(publisher.publish("k", "T", "no topic yet"));
    memory("0");
    publisher
        .publish("k", "T", "a failure to make the topic is not remembered")
        .unwrap();
    for result in publisher.send_batch(&[Record::new("T", "batches have another connection")]) {
        result.unwrap();
    }

    let writers = xadd_clients(&server);
    assert_eq!(writers.len(), 2);
    memory("1");
    out_of_memory(publisher.publish("k", "T", "B"));
    for result in publisher.send_batch(&vec![Record::new("T", "B"); 3]) {
        out_of_memory(result.map(StreamId::from));
    }

    memory("0");
    publisher.publish("k", "T", "B").unwrap();
    for result in publisher.send_batch(&[Record::new("T", "B")]) {
        result.unwrap();
    }
    assert_eq!(xadd_clients(&server), writers);
    assert_eq!(stream_len(&server, "orders", 0), 4);
}

#[test]
fn concurrent_publishes_each_respect_timeout() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let timeout = Duration::from_millis(700);
    let publisher = open_with_timeout(&relay.url(), "orders", timeout)
        .publisher("orders")
        .unwrap();
    wait_until("the first message", || {
        publisher.publish("k", "T", "first").is_ok()
    });

    relay.fault(Direction::Replies, Fault::BlackHole);
    let threads: Vec<_> = (0..8)
        .map(|_| {
            let publisher = publisher.clone();
            thread::spawn(move || {
                let start = Instant::now();
                (publisher.publish("k", "T", "B"), start.elapsed())
            })
        })
        .collect();
    for thread in threads {
        let (result, took) = thread.join().unwrap();
        let e = result.unwrap_err();
        assert!(
            matches!(e.kind(), ErrorKind::Timeout | ErrorKind::Connect),
            "{e}"
        );
        assert!(took < timeout + MARGIN, "{took:?}");
    }

    relay.heal();
    wait_until("publishing to work again", || {
        publisher.publish("k", "T", "B").is_ok()
    });
}

#[test]
fn closed_idle_connection_is_detected_before_write() {
    let server = server();
    let publisher = open(&server.url(), "orders", 1)
        .publisher("orders")
        .unwrap();
    let dedicated = publisher.dedicated();
    for round in 0..4 {
        publisher.publish("k", "T", "B").unwrap();
        dedicated.publish("k", "T", "B").unwrap();
        assert_eq!(xadd_clients(&server).len(), 2);

        if round < 2 {
            server
                .command(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"])
                .unwrap();
        } else {
            server.command(&["CONFIG", "SET", "timeout", "1"]).unwrap();
        }

        wait_until("the server to close the connections", || {
            xadd_clients(&server).is_empty()
        });

        server.command(&["CONFIG", "SET", "timeout", "0"]).unwrap();
        idle();
    }

    publisher.publish("k", "T", "B").unwrap();
    assert_eq!(stream_len(&server, "orders", 0), 9);
}

#[test]
fn outcome_is_unknown_if_the_time_runs_out() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), "no-resend", 2 * SECOND);
    let publisher = streams.publisher("no-resend").unwrap();
    publisher.publish("k", "T", "0").unwrap();
    relay.fault(Direction::Replies, Fault::Swallow);
    let e = publisher.publish("k", "T", "1").unwrap_err();
    assert_eq!(e.outcome(), Outcome::Unknown, "{e}");

    relay.heal();
    publisher.publish("k", "T", "2").unwrap();
    assert_eq!(stream_len(&server, "no-resend", 0), 3);

    // Resending is safe with a dedupe ID.
    let again = || {
        publisher.send(
            &Record::new("T", "3")
                .key("k")
                .dedupe("id", Duration::from_mins(1)),
        )
    };
    assert!(!again().unwrap().repeated);

    relay.fault(Direction::Replies, Fault::Swallow);
    assert_eq!(again().unwrap_err().outcome(), Outcome::Unknown);
    relay.heal();
    assert!(again().unwrap().repeated);
    assert_eq!(stream_len(&server, "no-resend", 0), 4);
}
