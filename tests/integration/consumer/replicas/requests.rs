//! Plain reply handlers during a failover or a restart.

use std::sync::Arc;

use streamlane::{
    request::Requester,
    testing::{Aof, PrivateServer},
};

use super::*;

fn start_engine(
    servers: &Deployment,
    mode: Mode,
    handle: impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + 'static,
) -> (Consumer, Streams) {
    let (streams, handle) = (servers.open(), Arc::new(handle));
    let builder = mode.builder(&streams, &servers.topic);
    let builder = builder.commit_interval(NEVER).retries(0);
    let builder = builder.reply_handler_factory(move |_| {
        let handle = Arc::clone(&handle);
        move |m| handle(m).map(|()| Record::new("T", "ok"))
    });
    (builder.start().unwrap(), streams)
}

fn ask(requester: &Requester, body: &str, timeout: Duration) -> Result<()> {
    let request = Record::new("T", body).key("k");
    requester.request(&request, timeout).map(drop)
}

fn wait_until_requests_succeed(requester: &Requester) {
    wait_until("a reply", || ask(requester, "probe", 2 * SECOND).is_ok());
}

#[test]
fn caller_gets_no_reply_for_an_order_that_a_failover_undoes() {
    let rows = ORDERED_AND_QUEUE.into_iter().flat_map(|(name, mode)| {
        [("after", true), ("before", false)]
            .map(|(when, replies)| (format!("{name}, {when} the reply"), (mode, replies)))
    });

    check_rows(rows, |(mode, replies_first)| {
        let servers = Arc::new(Deployment::start(Topology::Pair, mode));
        let (write, reply) = (HandlerGate::default(), HandlerGate::default());
        let (own, gates) = (Arc::clone(&servers), [write.clone(), reply.clone()]);
        let _engine = start_engine(&servers, mode, move |m| {
            if m.body() == b"order" {
                gates[0].enter(m)?;
                own.primary().command(&["SET", "order", "1"]).or_block()?;
                gates[1].enter(m)?;
            }
            Ok(())
        });
        let requester = servers.open().requester(&servers.topic).unwrap();
        wait_until_requests_succeed(&requester);

        thread::scope(|s| {
            let caller = s.spawn(|| {
                let is_confirmed = ask(&requester, "order", 5 * SECOND).is_ok();
                (is_confirmed, exists(servers.replica(), "order"))
            });
            write.wait_for(0);
            servers.freeze();
            write.open();
            reply.wait_for(0);
            if replies_first {
                reply.open();
                thread::sleep(QUIET_TIME);
            }
            servers.fail_over();
            reply.open();

            let (is_confirmed, is_kept) = caller.join().unwrap();
            assert!(is_kept || !is_confirmed, "an undone order is confirmed");
        });
        wait_until_requests_succeed(&requester);
    });
}

/// Each row changes the server, or only its replication ID, while a request runs.
#[test]
fn request_is_answered_across_a_restart_or_a_first_replica() {
    let rows = ORDERED_AND_QUEUE.into_iter().flat_map(|(name, mode)| {
        [("restart", 2), ("first replica in a cluster", 1)]
            .map(|(event, calls)| (format!("{name}, {event}"), (mode, calls)))
    });

    check_rows(rows, |(mode, expected_calls)| {
        let restarts = expected_calls == 2;
        let server = if restarts {
            PrivateServer::builder().aof(Aof::Always).start().unwrap()
        } else {
            cluster::single_node_cluster_with(&["enable-debug-command yes"])
        };
        let (streams, calls) = (open(&server.url(), "t", 1), Calls::default());
        let handler = Arc::new(calls.handler());
        let builder = mode.builder(&streams, "t").reply_handler_factory(move |_| {
            let handler = Arc::clone(&handler);
            move |m| handler(m).map(|()| Record::new("T", "ok"))
        });
        let _engine = builder.start().unwrap();
        let requester = open(&server.url(), "t", 1).requester("t").unwrap();
        wait_until_requests_succeed(&requester);

        thread::scope(|s| {
            let caller = s.spawn(|| ask(&requester, "hold", WAIT_TIMEOUT));
            calls.wait_for("hold");
            if restarts {
                server.kill();
                server.restart().unwrap();
            } else {
                run_command(&server, &["DEBUG", "CHANGE-REPL-ID"]);
                let clients = command_text(&server, &["CLIENT", "LIST"]);
                let of_replies = clients.lines().find(|c| c.contains(" name=streams-reply"));
                let id = of_replies.unwrap().split(['=', ' ']).nth(1).unwrap();
                run_command(&server, &["CLIENT", "KILL", "ID", id]);
            }
            calls.gate.open();
            caller.join().unwrap().unwrap();
        });
        assert_eq!(calls.attempts("hold").len(), expected_calls);
    });
}

fn assert_answered_requests_are_not_repeated(topology: Topology) {
    const REQUESTS: u32 = 5;

    let modes = [("concurrency", Mode::KEYED)].into_iter();
    let rows = modes.chain(ORDERED_AND_QUEUE).flat_map(|(name, mode)| {
        [("with", true), ("without", false)]
            .map(|(with, fails)| (format!("{name}, {with} a dead letter"), (mode, fails)))
    });

    check_rows(rows, |(mode, has_dead_letter)| {
        let (servers, seen) = (Deployment::start(topology, mode), Seen::default());
        let calls = seen.clone();
        let (_engine, streams) = start_engine(&servers, mode, move |m| {
            if m.body() != b"probe" {
                calls.push(body_text(m));
            }
            if m.body() == b"fail" {
                return Err(LedgerDown.into());
            }
            Ok(())
        });
        let requester = servers.open().requester(&servers.topic).unwrap();

        // The requests must not expire, because the consumer would then skip them.
        let mut expected = Vec::new();
        if has_dead_letter {
            let e = ask(&requester, "fail", TOO_LONG).unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Handler, "{e}");
            wait_for_dead_letters(&streams, &servers.topic, 1);
            expected.push("fail".to_owned());
        }
        for body in numbers(0..REQUESTS) {
            ask(&requester, &body, TOO_LONG).unwrap();
            expected.push(body);
        }

        servers.freeze();
        servers.fail_over();
        wait_until_requests_succeed(&requester);
        thread::sleep(QUIET_TIME);
        assert_eq!(seen.all(), expected);
    });
}

#[test]
fn answered_requests_do_not_run_again_after_a_failover() {
    assert_answered_requests_are_not_repeated(Topology::Pair);
}

#[test]
fn answered_requests_do_not_run_again_after_a_restart() {
    assert_answered_requests_are_not_repeated(Topology::Lone);
}
