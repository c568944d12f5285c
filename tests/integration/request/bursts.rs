//! The replies to requests that a lane reads together.

use std::thread;

use super::*;
use crate::support::{
    harness::StubResponse,
    proxy::{has_arg, intercepting_proxy, is_command},
};

#[test]
fn no_reply_waits_for_a_later_call_or_is_lost_with_its_connection() {
    const BODIES: [&str; 6] = ["a", "b", "c", "d", "slow", "last"];

    for fault in ["none", "close", "error"] {
        let server = server();
        let mut is_armed = fault != "none";
        let proxy = intercepting_proxy(&server, move |args, _| {
            let is_reply = is_command(args, "XADD") && has_arg(args, "\"b\"");
            (is_reply && std::mem::take(&mut is_armed)).then(|| match fault {
                "close" => StubResponse::Close,
                _ => StubResponse::Reply(testing::Reply::Error("NOREPLICAS for now".into())),
            })
        });
        let requester = &open(&server.url(), "t", 1).requester("t").unwrap();
        let (seen, gate) = (Seen::default(), HandlerGate::default());

        thread::scope(|s| {
            let mut calls = Vec::new();
            for body in BODIES {
                calls.push(s.spawn(move || ask(requester, body)));
                wait_until("the request", || {
                    usize::try_from(stream_len(&server, "t", 0)) == Ok(calls.len())
                });
            }

            let (record, entry) = (echo(&seen), gate.clone());
            let handle = move |m: &Message<'_>| {
                if m.body() == b"slow" {
                    entry.enter(m)?;
                }
                record(m)
            };
            let engines = open(&proxy.url(), "t", 1);
            let _engine = Kind::Ordered
                .engine(&engines, "t", handle)
                .block_timeout(SOON)
                .start()
                .unwrap();
            if fault == "none" {
                wait_until("the replies before the slow call", || {
                    calls[..4].iter().all(thread::ScopedJoinHandle::is_finished)
                });
            }

            gate.open();
            for (call, body) in calls.into_iter().zip(BODIES) {
                assert_eq!(call.join().unwrap().unwrap(), body, "{fault}");
            }
        });
        assert_eq!(seen.all(), BODIES, "{fault}");
    }
}
