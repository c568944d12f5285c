//! A request does not commit after its deadline, and does not start if its reply would be late.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

use streamlane::*;

use super::*;
use crate::support::{
    instance::metric,
    proxy::{intercepting_proxy, is_command},
    replication::Replicated,
};

#[test]
fn frozen_engine_commits_only_the_messages_that_are_in_time() {
    const TIMEOUT: Duration = Duration::from_secs(2);

    thread::scope(|s| {
        for freeze_at in ["handler", "WATCH", "EXEC"] {
            s.spawn(move || {
                let server = server();
                let is_armed = Arc::new(AtomicBool::new(false));
                let armed = Arc::clone(&is_armed);
                let proxy = intercepting_proxy(&server, move |args, _| {
                    if is_command(args, freeze_at) && armed.swap(false, SeqCst) {
                        thread::sleep(TIMEOUT);
                    }
                    None
                });

                let callers = open(&server.url(), "t", 1);
                let requester = callers.requester("t").unwrap();
                let seen = Seen::default();
                let record = echo(&seen);
                let engines = open(&proxy.url(), "t", 1);
                let engine = ledger_engine(&engines, move |m| {
                    if record(m)? == "late" {
                        is_armed.store(true, SeqCst);
                        if freeze_at == "handler" {
                            thread::sleep(TIMEOUT);
                        }
                    }
                    Ok(())
                });
                let engine = engine.block_timeout(SOON).start().unwrap();
                ask(&requester, "first").unwrap();
                engine.pause();
                wait_for_state(&engine, 0, consumer::LaneState::Paused);

                publish_to(&callers, "t", 0, &["ordinary"]);
                thread::scope(|s| {
                    let late = s.spawn(|| ask_within(&requester, "late", TIMEOUT));
                    wait_until("the request", || stream_len(&server, "t", 0) == 3);
                    engine.resume();
                    assert_eq!(ask(&requester, "patient").unwrap(), "patient");
                    assert_fails(late.join().unwrap(), ErrorKind::Timeout, Outcome::Unknown);
                });

                assert_eq!(
                    ledger(&server),
                    ["first", "ordinary", "patient"],
                    "{freeze_at}"
                );
                let calls = seen.all().iter().filter(|body| *body == "late").count();
                assert_eq!(calls, 1, "{freeze_at}");
            });
        }
    });
}

#[test]
fn request_is_skipped_only_if_it_has_waited_and_the_usual_call_would_be_late() {
    let server = server();
    thread::scope(|s| {
        for kind in [Kind::Ordered, Kind::WorkQueue, Kind::Transactional] {
            let server = &server;
            s.spawn(move || {
                let topic = &format!("{kind:?}");
                let (streams, seen) = (open(&server.url(), topic, 1), Seen::default());
                let record = echo(&seen);
                let handle = move |m: &Message<'_>| {
                    let body = record(m)?;
                    thread::sleep(ms(body.parse().unwrap_or(0)));
                    Ok(body)
                };
                let _engine = kind.engine(&streams, topic, handle).start().unwrap();
                let requester = &streams.requester(topic).unwrap();
                for _ in 0..3 {
                    ask(requester, "800").unwrap();
                }

                // Before a request has missed its deadline, nothing shows an overload.
                thread::scope(|s| {
                    s.spawn(|| ask(requester, "2000").unwrap());
                    seen.wait_for(4);
                    ask_within(requester, "quick", ms(2950)).unwrap();
                });
                ask_within(requester, "800", ms(700)).unwrap_err();
                ask(requester, "").unwrap();
                let earlier = seen.len();

                // Each of the two waits for more than half of its timeout.
                thread::scope(|s| {
                    s.spawn(|| ask(requester, "4500").unwrap());
                    seen.wait_for(earlier + 1);
                    s.spawn(|| ask_within(requester, "hopeless", ms(5000)).unwrap_err());
                    ask_within(requester, "in time", ms(8900)).unwrap();
                });
                assert_eq!(seen.all()[earlier + 1..], ["in time"], "{kind:?}");
                assert!(metric(&streams, "streams.requests.expired") >= 1);

                wait_until("a fresh request to run", || {
                    ask_within(requester, "fresh", ms(500)).is_ok()
                });
            });
        }
    });
}

#[test]
fn reply_is_committed_before_the_call_for_an_ordinary_message() {
    let server = server();
    let (streams, gate) = (open(&server.url(), "t", 1), HandlerGate::default());
    let requester = streams.requester("t").unwrap();
    thread::scope(|s| {
        let call = s.spawn(|| ask(&requester, "request"));
        wait_until("the request", || stream_len(&server, "t", 0) == 1);
        publish_to(&streams, "t", 0, &["ordinary"]);

        let entry = gate.clone();
        let engine = ledger_engine(&streams, move |m| {
            m.time_left().map_or_else(|| entry.enter(m), |_| Ok(()))
        });
        let _engine = engine.start().unwrap();
        call.join().unwrap().unwrap();
        gate.open();
        wait_until("both", || ledger(&server) == ["request", "ordinary"]);
    });
}

#[test]
fn handler_reads_the_time_that_its_request_has_left() {
    let server = server();
    for kind in Kind::ALL {
        let topic = &format!("{kind:?}");
        let (streams, seen) = (open(&server.url(), topic, 1), Seen::default());
        let times = seen.clone();
        let handle = move |m: &Message<'_>| {
            let first = m.time_left();
            thread::sleep(SOON);
            times.push(first.zip(m.time_left()));
            Ok(String::new())
        };
        let _engine = kind.engine(&streams, topic, handle).start().unwrap();
        ask_within(&streams.requester(topic).unwrap(), "", HOUR).unwrap();
        publish_to(&streams, topic, 0, &["not a request"]);
        seen.wait_for(2);

        let (first, later) = seen.all()[0].unwrap();
        assert!(
            first <= HOUR && later + SOON <= first && later + TOO_LONG > HOUR,
            "{kind:?}"
        );
        assert_eq!(seen.all()[1], None, "{kind:?}");
    }
}

#[test]
fn requests_are_not_sent_while_the_waits_for_the_replica_fail() {
    type Open = fn(&Streams) -> Result<Requester>;
    let opens: [Open; 2] = [|s| s.requester("t"), |s| s.transactional_requester("t")];

    for open_requester in opens {
        let pair = Replicated::start();
        let settings = settings(&pair.primary.url(), "t", 1).publish_timeout(SECOND);
        let streams = Streams::open(settings).unwrap();
        let _engine = ledger_engine(&streams, |_| Ok(())).start().unwrap();
        let requester = open_requester(&streams).unwrap();
        ask(&requester, "before").unwrap();

        pair.stall();
        let first = ask_within(&requester, "first", SECOND);
        assert_fails(first, ErrorKind::Timeout, Outcome::Unknown);
        for timeout in [ms(50), ms(50), ms(700)] {
            let refused = ask_within(&requester, "refused", timeout);
            let e = assert_fails(refused, ErrorKind::Timeout, Outcome::NotApplied);
            case::assert_contains(&e.to_string(), &["not sent", "replicas"]);
        }

        thread::scope(|s| {
            let waiting = s.spawn(|| ask(&requester, "after"));
            pair.catch_up();
            waiting.join().unwrap().unwrap();
        });
        assert_eq!(
            stored_bodies(&pair.primary, "t", 0),
            ["before", "first", "after"]
        );
    }
}
