//! Requests whose commit, reply or headers affect more than the handler's call.

use std::thread;

use streamlane::{state::Command, *};

use super::*;

/// Replies with the body, which selects an effect. The key `text` has the wrong type.
fn start_with_effects(streams: &Streams) -> Consumer {
    let engine = streams.consumer("t").name("c");
    let engine = engine.transactional_reply_handler(|m, tx| {
        match &*body_text(m) {
            "reject" => return Err(Failure::reject("no")),
            "raw" => tx.command(Command::new("LPUSH").key("text").arg(1))?,
            "script" => {
                let script = "return redis.call('LPUSH', KEYS[1], 1)";
                tx.command(Command::new("EVAL").arg(script).arg(1).key("text"))?;
            }
            "handled" => {
                let script = "redis.pcall('LPUSH', KEYS[1], 1) return 0";
                tx.command(Command::new("EVAL").arg(script).arg(1).key("text"))?;
            }
            _ => tx.command(Command::new("INCR").key("count"))?,
        }
        Ok(body_text(m))
    });
    engine.start().unwrap()
}

#[test]
fn only_a_request_with_a_rejected_command_fails_in_a_partial_commit() {
    let commits: [&[&str]; 4] = [
        &["handled", "good"],
        &["raw"],
        &["good", "raw", "reject", "good", "raw"],
        &["script", "good"],
    ];
    for bodies in commits {
        let server = server();
        let streams = open(&server.url(), "t", 1);
        set_wrong_type(&server, "text");
        let requester = &streams.requester("t").unwrap();

        thread::scope(|s| {
            let mut calls = Vec::new();
            for body in bodies {
                calls.push(s.spawn(move || ask(requester, body)));
                wait_until("the request", || {
                    usize::try_from(stream_len(&server, "t", 0)) == Ok(calls.len())
                });
            }

            let _engine = start_with_effects(&streams);
            for (call, body) in calls.into_iter().zip(bodies) {
                let result = call.join().unwrap();
                let result = result.map_err(|e| (e.kind(), e.outcome()));
                let expected = match *body {
                    "raw" | "script" => Err((ErrorKind::Handler, Outcome::Unknown)),
                    "reject" => Err((ErrorKind::Rejected, Outcome::NotApplied)),
                    _ => Ok(body.to_string()),
                };
                assert_eq!(result, expected, "{body} of {bodies:?}");
            }
        });
    }
}

#[test]
fn stalled_reply_does_not_count_towards_the_handler_timeout() {
    capture_logs();
    for body in ["accept", "reject"] {
        let (server, topic) = (server(), "stalled-reply");
        let streams = open(&server.url(), topic, 1);
        let (seen, gate) = (Seen::default(), HandlerGate::default());
        let (record, entry) = (echo(&seen), gate.clone());
        let handle = move |m: &Message<'_>| {
            let body = record(m)?;
            entry.enter(m)?;
            match &*body {
                "reject" => Err(Failure::reject("no")),
                _ => Ok(body),
            }
        };
        let engine = Kind::TimedWorkQueue.engine(&streams, topic, handle);
        let engine = engine.handler_timeout(ms(500)).retry_backoff(SOON);
        let _engine = engine.start().unwrap();
        let requester = streams.requester(topic).unwrap();

        thread::scope(|s| {
            let call = s.spawn(|| ask(&requester, body));
            gate.wait_for(0);
            server.pause().unwrap();
            gate.open();
            thread::sleep(ms(1200));
            server.resume().unwrap();

            let kind = call.join().unwrap().err().map(|e| e.kind());
            assert_eq!(kind, (body == "reject").then_some(ErrorKind::Rejected));
        });

        // A retry would be due in this time.
        thread::sleep(SECOND);
        ask(&requester, "next").unwrap();
        assert_eq!(seen.all(), [body, "next"]);
        assert!(logged(&["event=handler_timed_out", topic]).is_empty());
    }
}

#[test]
fn copied_headers_do_not_make_a_message_a_request() {
    let server = server();
    let (streams, seen) = (open(&server.url(), "t", 1), Seen::default());
    let publisher = streams.publisher("t").unwrap();
    let relay = move |m: &Message<'_>| {
        assert!(m.header("streamlane-request").is_some());
        let headers = m.headers().iter().map(Result::unwrap);
        let copy = Record::new("T", m.body());
        publisher.send(&headers.fold(copy, |r, (name, value)| r.header(name, value)))?;
        Ok(())
    };
    let relay = streams.consumer("in").name("c").handler(relay);
    let _relay = relay.start().unwrap();

    // Both requests have expired. Another language can put the header anywhere.
    let expired = format!("{} 1 1 1", "0".repeat(32));
    let first = Record::new("T", "first").header("streamlane-request", &*expired);
    let last = Record::new("T", "last").header("own", "v");
    let requests = streams.publisher("in").unwrap();
    for request in [
        first.header("own", "v"),
        last.header("streamlane-request", &*expired),
    ] {
        requests.send(&request.key("k")).unwrap();
    }

    let record = echo(&seen);
    let handle = move |m: &Message<'_>| {
        assert_eq!(format!("{:?}", m.headers()), "own=v");
        record(m)
    };
    let _engine = Kind::Ordered.engine(&streams, "t", handle).start().unwrap();
    wait_until("the copies", || stream_len(&server, "t", 0) == 2);

    let end = Record::new("T", "end").header("own", "v");
    streams.publisher("t").unwrap().send(&end).unwrap();
    wait_until("the end", || seen.all().contains(&"end".into()));
    assert_eq!(seen.all(), ["first", "last", "end"]);
}
