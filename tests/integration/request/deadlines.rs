//! A request is not started after its caller has timed out.

use std::{collections::BTreeSet, thread};

use streamlane::{
    testing::{Direction, Fault, Relay, Reply},
    *,
};

use super::*;
use crate::support::{
    harness::{Stub, StubResponse},
    instance::metric,
    proxy::{forward, is_command, pass_through},
};

#[test]
fn requests_behind_a_frozen_call_expire_and_its_late_reply_is_discarded() {
    let server = server();
    for kind in Kind::ALL {
        let topic = &format!("frozen-{kind:?}");
        let streams = open(&server.url(), topic, 1);
        let (seen, gate) = (Seen::default(), HandlerGate::default());
        let (record, entry) = (echo(&seen), gate.clone());
        let handle = move |m: &Message<'_>| entry.enter(m).and_then(|()| record(m));
        let _engine = kind.engine(&streams, topic, handle).start().unwrap();
        let requester = streams.requester(topic).unwrap();

        let e = assert_fails(
            ask_within(&requester, "slow", SECOND),
            ErrorKind::Timeout,
            Outcome::Unknown,
        );
        assert!(e.to_string().contains("no reply within 1000 ms"), "{e}");
        gate.wait_for(0);
        for _ in 0..3 {
            time_out(&requester, "expired");
        }

        gate.open();
        assert_eq!(ask(&requester, "new").unwrap(), "new");
        assert_eq!(seen.all(), ["slow", "new"], "{kind:?}");

        // The slow call of a transactional handler has no effect either.
        let expired = if kind == Kind::Transactional { 4 } else { 3 };
        assert_eq!(metric(&streams, "streams.requests.expired"), expired);
        assert!(metric(&streams, "streams.requests.timeouts") >= 4);
        // A plain requester promises no final answer.
        assert_eq!(metric(&streams, "streams.requests.unknown"), 0);
        assert_eq!(
            warned(&format!("event=request_expired topic={topic} ")).len(),
            1
        );
        assert!(read_dead_letters(&streams, topic).is_empty());
    }
}

#[test]
fn retry_and_replay_after_the_deadline_do_not_run() {
    let server = server();
    thread::scope(|s| {
        for kind in Kind::ALL {
            let server = &server;
            s.spawn(move || {
                let topic = &format!("{kind:?}");
                let streams = open(&server.url(), topic, 1);
                let seen = Seen::default();
                let record = echo(&seen);
                let fail = move |m: &Message<'_>| match &*record(m)? {
                    "retried" => Err(LedgerDown).or_retry_after(2 * SECOND),
                    _ => Err(LedgerDown).or_dead_letter(),
                };
                let _engine = kind.engine(&streams, topic, fail).start().unwrap();
                let requester = streams.requester(topic).unwrap();

                for body in ["replayed", "retried"] {
                    assert_fails(
                        ask_within(&requester, body, 2 * SECOND),
                        ErrorKind::Handler,
                        Outcome::Unknown,
                    );
                }
                let letter = wait_for_dead_letters(&streams, topic, 2)[0].id;
                thread::sleep(2 * SECOND);

                let summary = dead_letter_admin(&streams, topic)
                    .replay(&[letter])
                    .unwrap();
                assert_eq!((summary.replayed, summary.expired), (0, 1));
                assert_eq!(seen.all(), ["replayed", "retried"], "{kind:?}");
            });
        }
    });
}

#[test]
fn request_that_is_delayed_on_its_way_gains_no_time() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let (engines, seen) = (open(&server.url(), "t", 1), Seen::default());
    let _engine = Kind::Ordered
        .engine(&engines, "t", echo(&seen))
        .start()
        .unwrap();
    let requester = open(&relay.url(), "t", 1).requester("t").unwrap();
    ask(&requester, "first").unwrap();

    relay.fault(Direction::Requests, Fault::BlackHole);
    assert_fails(
        ask_within(&requester, "late", ms(500)),
        ErrorKind::Timeout,
        Outcome::Unknown,
    );
    relay.heal();

    assert_eq!(ask(&requester, "last").unwrap(), "last");
    assert_eq!(stored_bodies(&server, "t", 0), ["first", "late", "last"]);
    assert_eq!(seen.all(), ["first", "last"]);
}

/// Returns a proxy that adds `offset` seconds to the times that requesters and reply handlers read.
fn proxy_with_clock(server: &PrivateServer, offset: i64) -> Stub {
    let mut client = server.client().unwrap();
    let mut shifted = BTreeSet::new();

    let script = move |args: &[Vec<u8>], connection| {
        if is_command(args, "HELLO") || is_command(args, "CLIENT") {
            if args.iter().any(|arg| arg.starts_with(b"streams-repl")) {
                shifted.insert(connection);
            }
            return StubResponse::Default;
        }
        if !shifted.contains(&connection) || !is_command(args, "TIME") && !is_command(args, "EVAL")
        {
            return pass_through(&mut client, args);
        }

        let mut time = forward(&mut client, args).items().to_vec();
        let seconds: i64 = time[0].text().parse().unwrap();
        time[0] = Reply::bulk((seconds + offset).to_string());
        StubResponse::Reply(Reply::Array(time))
    };
    Stub::start(script).unwrap()
}

#[test]
fn clock_of_the_server_can_differ_from_that_of_the_clients() {
    for offset in [-3600, 3600] {
        let server = server();
        let proxy = proxy_with_clock(&server, offset);

        let (streams, seen) = (open(&proxy.url(), "t", 1), Seen::default());
        let requester = streams.requester("t").unwrap();
        time_out(&requester, "expired");

        let engine = Kind::Ordered
            .engine(&streams, "t", echo(&seen))
            .block_timeout(SOON);
        let _engine = engine.start().unwrap();
        assert_eq!(ask(&requester, "new").unwrap(), "new");
        assert_eq!(seen.all(), ["new"], "{offset}");

        let (id, fields) = entries(&server, "t", 0).pop().unwrap();
        let start_us: i64 = fields
            .last()
            .unwrap()
            .rsplit(' ')
            .next()
            .unwrap()
            .parse()
            .unwrap();
        let stored_ms = id.parse::<StreamId>().unwrap().ms().cast_signed();
        assert!(((start_us / 1000 - stored_ms) / 1000 - offset).abs() < 60);
    }
}

#[test]
fn expired_requests_use_no_tokens_of_the_rate_limit() {
    let server = server();
    let (streams, seen) = (open(&server.url(), "t", 1), Seen::default());
    let requester = streams.requester("t").unwrap();
    for _ in 0..3 {
        time_out(&requester, "expired");
    }

    let _engine = Kind::Ordered
        .engine(&streams, "t", echo(&seen))
        .rate_limit(1, HOUR)
        .start()
        .unwrap();
    assert_eq!(ask(&requester, "new").unwrap(), "new");
}

#[test]
fn short_calls_that_time_out_do_not_disturb_a_long_one() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let requester = streams.requester("t").unwrap();
    let reader = connections(&server, "streams-replies");

    thread::scope(|s| {
        let short = s.spawn(|| (0..5).for_each(|_| time_out(&requester, "short")));
        wait_until("the first request", || stream_len(&server, "t", 0) > 0);
        let long = s.spawn(|| ask(&requester, "long"));
        short.join().unwrap();

        let _engine = Kind::Ordered
            .engine(&streams, "t", echo(&Seen::default()))
            .start()
            .unwrap();
        assert_eq!(long.join().unwrap().unwrap(), "long");
    });
    assert_eq!(connections(&server, "streams-replies"), reader);
    assert_eq!(reader.len(), 1);
}

/// Publishes a request as a client in another language can: its timeout counts from its ID.
fn publish_without_start(streams: &Streams, topic: &str, body: &str, timeout: Duration) {
    let header = header_without_start(timeout);
    let request = Record::new("T", body).header("streamlane-request", header);
    streams.publisher(topic).unwrap().send(&request).unwrap();
}

/// Under overload, the oldest request always expires during that wait, so no request would be executed.
#[test]
fn request_that_expires_while_it_waits_for_a_token_leaves_it_to_the_next() {
    let server = server();
    let (streams, seen) = (open(&server.url(), "t", 1), Seen::default());
    for (body, timeout) in [("first", HOUR), ("expires", ms(2500)), ("next", ms(5900))] {
        publish_without_start(&streams, "t", body, timeout);
    }

    let engine = Kind::Ordered.engine(&streams, "t", echo(&seen));
    let _engine = engine.rate_limit(1, 3 * SECOND).start().unwrap();
    wait_until("all three", || metric(&streams, "streams.consumed") == 3);
    assert_eq!(seen.all(), ["first", "next"]);
}

#[test]
fn replay_of_a_request_without_a_start_gains_no_time() {
    let server = server();
    thread::scope(|s| {
        for (topic, is_to_all) in [("one", false), ("all", true)] {
            let server = &server;
            s.spawn(move || {
                let (streams, seen) = (open(&server.url(), topic, 1), Seen::default());
                let record = echo(&seen);
                let fail = move |m: &Message<'_>| record(m).and(Err(LedgerDown.into()));
                let engine = Kind::Ordered.engine(&streams, topic, fail).start().unwrap();
                publish_without_start(&streams, topic, "x", 6 * SECOND);
                let expiry = std::time::Instant::now() + 6 * SECOND;
                let letter = wait_for_dead_letters(&streams, topic, 1)[0].id;
                engine.pause();
                wait_for_state(&engine, 0, consumer::LaneState::Paused);

                let mut letters = dead_letter_admin(&streams, topic);
                if is_to_all {
                    letters = letters.to_all_consumers();
                }
                thread::sleep(SECOND);
                assert_eq!(letters.replay(&[letter]).unwrap().replayed, 1);
                thread::sleep(expiry.saturating_duration_since(std::time::Instant::now()));
                engine.resume();
                wait_until("the replay", || {
                    seen.len() > 1 || metric(&streams, "streams.requests.expired") == 1
                });
                assert_eq!(seen.all(), ["x"], "{topic}");
            });
        }
    });
}

#[test]
fn partition_does_not_wait_for_a_retry_that_would_be_skipped() {
    let server = server();
    thread::scope(|s| {
        for kind in Kind::ALL {
            let server = &server;
            s.spawn(move || {
                let topic = &format!("{kind:?}");
                let (streams, seen) = (open(&server.url(), topic, 1), Seen::default());
                let record = echo(&seen);
                let fail = move |m: &Message<'_>| match &*record(m)? {
                    "deferred" => Err(LedgerDown).or_retry_after(HOUR),
                    "slow" => {
                        thread::sleep(SECOND);
                        Err(LedgerDown.into())
                    }
                    body => Ok(body.into()),
                };
                let engine = kind.engine(&streams, topic, fail).retries(1);
                let _engine = engine.retry_backoff_with(|_| HOUR).start().unwrap();
                let requester = streams.requester(topic).unwrap();

                ask(&requester, "first").unwrap();
                for body in ["deferred", "slow"] {
                    ask_within(&requester, body, SECOND).unwrap_err();
                    assert_eq!(ask(&requester, "next").unwrap(), "next", "{kind:?}");
                }
                assert_eq!(seen.all(), ["first", "deferred", "next", "slow", "next"]);
            });
        }
    });
}
