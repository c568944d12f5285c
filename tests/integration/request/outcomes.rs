//! A transactional requester learns whether its request was executed.

use std::thread;

use streamlane::{
    testing::{Direction, Fault, Relay},
    *,
};

use super::*;
use crate::support::{
    harness::StubResponse,
    instance::metric,
    proxy::{has_arg, intercepting_proxy, proxy_without_info_in_scripts},
};

/// Returns a requester whose topic has been served, and has no engine now.
fn without_engine(streams: &Streams) -> Requester {
    let requester = streams.transactional_requester("t").unwrap();
    let _engine = ledger_engine(streams, |_| Ok(())).start().unwrap();
    ask(&requester, "first").unwrap();
    requester
}

#[test]
fn request_without_a_reply_is_final_and_never_executed() {
    let server = server();
    let (streams, gate) = (open(&server.url(), "t", 1), HandlerGate::default());
    let requester = without_engine(&streams);
    let unserved = ask_within(&requester, "no engine", ms(200));
    let e = assert_fails(unserved, ErrorKind::Timeout, Outcome::NotApplied);
    assert!(e.is_retryable());

    let entry = gate.clone();
    let engine = ledger_engine(&streams, move |m| match &*body_text(m) {
        "slow" => entry.enter(m),
        "rejected" => Err(Failure::reject("no")),
        "failed" => Err(LedgerDown).or_dead_letter(),
        _ => Ok(()),
    });
    let _engine = engine.start().unwrap();
    for (body, timeout, kind) in [
        ("rejected", TOO_LONG, ErrorKind::Rejected),
        ("failed", TOO_LONG, ErrorKind::Handler),
        ("slow", SECOND, ErrorKind::Timeout),
    ] {
        assert_fails(
            ask_within(&requester, body, timeout),
            kind,
            Outcome::NotApplied,
        );
    }

    gate.open();
    ask(&requester, "last").unwrap();
    assert_eq!(ledger(&server), ["first", "last"]);
}

#[test]
fn failed_request_does_not_commit_when_it_is_repeated_before_its_deadline() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let requester = without_engine(&streams);
    let failing = ledger_engine(&streams, |_| Err(LedgerDown).or_dead_letter());
    let failing = failing.start().unwrap();
    let failed = ask_within(&requester, "failed", HOUR);
    assert_fails(failed, ErrorKind::Handler, Outcome::NotApplied);
    drop(failing);

    // This consumer reads the topic from its start.
    let engine = ledger_engine(&streams, |_| Ok(())).name("other");
    let _engine = engine.start().unwrap();
    ask(&requester, "last").unwrap();
    assert_eq!(ledger(&server), ["first", "last"]);
}

#[test]
fn only_the_first_copy_of_a_request_counts() {
    for is_fenced in [true, false] {
        count_only_the_first_copy(is_fenced);
    }
}

fn count_only_the_first_copy(is_fenced: bool) {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let requesters = [streams.requester("t").unwrap(), without_engine(&streams)];
    let requester = &requesters[usize::from(is_fenced)];

    let is_accepting = Switch::default();
    let accepts = is_accepting.clone();
    let engine = ledger_engine(&streams, move |m| match m.body() {
        b"rejected" if !accepts.is_on() => Err(Failure::reject("no")),
        _ => Ok(()),
    });
    let _engine = thread::scope(|s| {
        let call = s.spawn(|| ask(requester, "same commit"));
        wait_until("the request", || stream_len(&server, "t", 0) == 2);
        copy_last(&server, 0);
        let engine = engine.start().unwrap();
        call.join().unwrap().unwrap();
        engine
    });

    ask(requester, "later commit").unwrap();
    copy_last(&server, 0);
    assert_fails(
        ask(requester, "rejected"),
        ErrorKind::Rejected,
        Outcome::NotApplied,
    );
    is_accepting.turn_on();
    copy_last(&server, 0);

    ask(requester, "last").unwrap();
    assert_eq!(
        ledger(&server),
        ["first", "same commit", "later commit", "last"]
    );
}

#[test]
fn consumer_does_not_continue_without_a_reply_handler_after_fenced_requests() {
    for (is_fenced, is_transactional) in
        [(true, true), (true, false), (false, true), (false, false)]
    {
        let server = server();
        let (streams, seen) = (open(&server.url(), "t", 1), Seen::default());
        let requester = if is_fenced {
            streams.transactional_requester("t")
        } else {
            streams.requester("t")
        };
        let requester = requester.unwrap();
        let engine = ledger_engine(&streams, |_| Ok(())).start().unwrap();
        ask(&requester, "first").unwrap();
        engine.drain(WAIT_TIMEOUT).unwrap();
        drop(engine);
        publish_to(&streams, "t", 0, &["next"]);

        let start = || {
            let (builder, record) = (streams.consumer("t").name("c"), echo(&seen));
            if is_transactional {
                builder
                    .transactional_handler(move |m, _| record(m).map(drop))
                    .start()
            } else {
                recording(builder, &seen).start()
            }
        };
        if is_fenced {
            match start() {
                Err(e) => case::assert_contains(&e.to_string(), &["HDEL"]),
                Ok(refused) => wait_until("the refusal", || {
                    refused
                        .partitions()
                        .iter()
                        .any(|p| p.reason.contains("HDEL"))
                }),
            }
            assert!(seen.all().is_empty());
            run_command(&server, &["HDEL", "re:rp:{t}:served", "c"]);
        }
        let _successor = start().unwrap();
        assert_eq!(seen.wait_for(1), ["next"]);

        let later = streams.transactional_requester("t").unwrap();
        assert_fails(
            ask_within(&later, "x", ms(200)),
            ErrorKind::Timeout,
            Outcome::NotApplied,
        );
        assert_eq!(stream_len(&server, "t", 0), 2);
    }
}

#[test]
fn other_handlers_do_not_execute_the_request() {
    let server = server();
    let (streams, seen) = (open(&server.url(), "t", 1), Seen::default());
    let requester = streams.transactional_requester("t").unwrap();

    // Nothing is stored for a handler that could not refuse it.
    let ignorant = recording(streams.consumer("t").name("ignorant"), &seen)
        .start()
        .unwrap();
    wait_until("the reason", || {
        let unserved = ask_within(&requester, "unserved", ms(200));
        let e = assert_fails(unserved, ErrorKind::Timeout, Outcome::NotApplied);
        e.to_string().contains("no transactional reply handler")
    });
    assert_eq!(stream_len(&server, "t", 0), 0);
    drop(ignorant);

    drop(without_engine(&streams));
    let _plain = Kind::Ordered
        .engine(&streams, "t", echo(&seen))
        .start()
        .unwrap();
    let e = assert_fails(
        ask(&requester, "plain"),
        ErrorKind::Handler,
        Outcome::NotApplied,
    );
    case::assert_contains(&e.to_string(), &["needs a transactional reply handler"]);
    assert!(seen.all().is_empty());
}

#[test]
fn reply_that_is_read_after_the_deadline_is_returned() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let (engines, gate) = (open(&server.url(), "t", 1), HandlerGate::default());
    let entry = gate.clone();
    let _engine = ledger_engine(&engines, move |m| entry.enter(m))
        .start()
        .unwrap();
    let callers = Streams::open(settings(&relay.url(), "t", 1).publish_timeout(TOO_LONG)).unwrap();
    let requester = callers.transactional_requester("t").unwrap();

    thread::scope(|s| {
        let call = s.spawn(|| ask_within(&requester, "x", 2 * SECOND));
        gate.wait_for(0);
        relay.fault(Direction::Replies, Fault::BlackHole);
        gate.open();
        wait_until("the commit", || ledger(&server) == ["x"]);
        thread::sleep(2 * SECOND);
        relay.heal();
        assert_eq!(call.join().unwrap().unwrap(), "x");
    });
}

#[test]
fn outcome_is_unknown_if_the_reply_of_a_commit_is_lost() {
    for loss in ["stream", "withheld", "denied", "outage"] {
        let server = PrivateServer::builder().tcp().start().unwrap();
        run_command(
            &server,
            &["ACL", "SETUSER", "engine", "on", ">pw", "~*", "+@all"],
        );
        let without_info = proxy_without_info_in_scripts(&server);
        // A script that cannot detect errors leaves the reply to a later command.
        let swallowing = intercepting_proxy(&server, |args, _| {
            (args[0] == b"XADD" && has_arg(args, "ok"))
                .then_some(StubResponse::Reply(testing::Reply::bulk("1-1")))
        });
        let url = match loss {
            "withheld" => swallowing.url(),
            "denied" => server.tcp_url().replace("//", "//engine:pw@"),
            _ => without_info.url(),
        };

        let (engines, gate) = (open(&url, "t", 1), HandlerGate::default());
        let entry = gate.clone();
        let engine = engines.consumer("t").name("c").block_timeout(SOON);
        let engine = engine.transactional_reply_handler(move |m, tx| {
            entry.enter(m)?;
            tx.command(state::Command::new("RPUSH").key("ledger").arg(m.body()))?;
            if loss == "withheld" {
                let script = "redis.pcall('INCR', KEYS[1]) return 0";
                tx.command(state::Command::new("EVAL").arg(script).arg(1).key("ledger"))?;
            }
            Ok("")
        });
        let _engine = engine.start().unwrap();

        let relay = Relay::to(&server).unwrap();
        let limit = if loss == "stream" { TOO_LONG } else { SECOND };
        let callers = Streams::open(settings(&relay.url(), "t", 1).publish_timeout(limit)).unwrap();
        let requester = callers.transactional_requester("t").unwrap();

        thread::scope(|s| {
            let call = s.spawn(|| ask_within(&requester, "x", 3 * SECOND));
            gate.wait_for(0);
            match loss {
                "denied" => drop(run_command(&server, &["ACL", "SETUSER", "engine", "-xadd"])),
                "stream" | "outage" => relay.fault(Direction::Replies, Fault::Swallow),
                _ => {}
            }

            gate.open();
            wait_until("the commit", || ledger(&server) == ["x"]);
            if loss == "stream" {
                run_command(&server, &["DEL", &reply_streams(&server)[0]]);
                relay.reset();
                relay.heal();
            }
            let e = call.join().unwrap().unwrap_err();
            assert_eq!(e.outcome(), Outcome::Unknown, "{loss}: {e}");
            assert_eq!(metric(&callers, "streams.requests.unknown"), 1, "{loss}");
        });
    }
}
