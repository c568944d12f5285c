//! Idempotency markers: `try_begin` and `claim`.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use streamlane::{
    idempotency::{Claim, ClaimResult, Completion, Idempotency},
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{
    harness::{Stub, StubResponse},
    proxy::{forward, has_arg, intercepting_proxy, is_command},
    *,
};

const MARKER: &str = "re:dedupe:{bets}:id";

fn marked(server: &PrivateServer) -> bool {
    server.command(&["EXISTS", MARKER]).unwrap().int() == Some(1)
}

/// Expires the marker.
fn expire_marker(server: &PrivateServer) {
    command_text(server, &["PEXPIRE", MARKER, "1"]);
    wait_until("the marker to expire", || !marked(server));
}

fn bets(url: &str) -> Idempotency {
    open(url, "orders", 1).idempotency("bets").unwrap()
}

#[test]
fn only_one_concurrent_caller_acquires_id() {
    let server = server();
    let bets = bets(&server.url());
    let winners = AtomicUsize::new(0);
    thread::scope(|s| {
        for t in 0..8 {
            let bets = bets.clone();
            let winners = &winners;
            s.spawn(move || {
                let first = match t % 2 {
                    0 => bets.try_begin("id", HOUR).unwrap(),
                    _ => match bets.claim("id", HOUR) {
                        Ok(ClaimResult::Acquired(claim)) => {
                            assert!(claim.remaining() > HOUR / 2 && claim.remaining() <= HOUR);
                            claim.complete(HOUR).unwrap() == Completion::InTime
                        }
                        Ok(ClaimResult::Completed) => false,
                        Err(e) => {
                            assert_eq!(e.kind(), ErrorKind::Conflict);
                            false
                        }
                    },
                };
                winners.fetch_add(first.into(), Relaxed);
            });
        }
    });

    assert_eq!(winners.load(Relaxed), 1);
    assert_eq!(command_text(&server, &["GET", MARKER]), "1");
    let left = server.command(&["PTTL", MARKER]).unwrap().int().unwrap();
    assert!(left > 3_000_000 && left <= 3_600_000, "{left}");

    // Markers from other implementations count, as do the forwarder's empty ones.
    for value in ["1", ""] {
        command_text(&server, &["SET", MARKER, value]);
        assert!(!bets.try_begin("id", HOUR).unwrap());
        assert!(matches!(
            bets.claim("id", HOUR).unwrap(),
            ClaimResult::Completed
        ));
    }

    // Scopes are independent.
    let other = open(&server.url(), "orders", 1)
        .idempotency("payments")
        .unwrap();
    assert!(other.try_begin("id", HOUR).unwrap());
}

#[test]
fn try_begin_marker_persists_until_ttl() {
    let server = server();
    // The first caller exits without doing the work.
    assert!(bets(&server.url()).try_begin("id", HOUR).unwrap());
    let bets = bets(&server.url());
    assert!(!bets.try_begin("id", HOUR).unwrap());
    expire_marker(&server);
    assert!(bets.try_begin("id", Duration::from_micros(1_999)).unwrap());
}

#[test]
fn claim_is_released_on_drop_error_or_panic() {
    let server = server();
    let bets = bets(&server.url());
    let claim = || bets.claim("id", HOUR).unwrap().acquired();
    assert!(claim().unwrap().release().unwrap());
    assert!(!marked(&server));

    drop(claim().unwrap());
    assert!(!marked(&server));
    let work = || -> Result<()> {
        let _claim = claim().unwrap();
        bets.try_begin("", HOUR).map(drop)
    };
    work().unwrap_err();
    assert!(!marked(&server));

    let panics = thread::scope(|s| {
        let work = s.spawn(|| {
            let _claim = claim().unwrap();
            panic!("intentional panic");
        });
        work.join().is_err()
    });
    assert!(panics && !marked(&server));
    assert_eq!(claim().unwrap().complete(HOUR).unwrap(), Completion::InTime);
    assert!(matches!(
        bets.claim("id", HOUR).unwrap(),
        ClaimResult::Completed
    ));

    // Simulate a crash by never releasing the claim.
    expire_marker(&server);
    let dead = claim().unwrap();

    // Reporting this as completed would lose the work.
    assert_publish_fails(
        bets.claim("id", HOUR),
        ErrorKind::Conflict,
        Outcome::NotApplied,
    );

    expire_marker(&server);
    assert!(claim().is_some());
    drop(dead);
}

#[test]
fn expired_claim_does_not_affect_next_holder() {
    type End = fn(Claim) -> bool;

    let server = server();
    let bets = bets(&server.url());
    let claim = || bets.claim("id", HOUR).unwrap().acquired().unwrap();
    let release: End = |c| c.release().unwrap();
    let complete: End = |c| c.complete(HOUR).unwrap() == Completion::InTime;

    let forget: End = |c| {
        drop(c);
        false
    };
    for end in [release, complete, forget] {
        let late = claim();
        expire_marker(&server);
        let next = claim();
        let held = command_text(&server, &["GET", MARKER]);
        assert!(!end(late), "the claim has a new holder");
        assert_eq!(command_text(&server, &["GET", MARKER]), held);
        assert!(next.release().unwrap());
    }

    // Without a new holder, completion succeeds but is reported as late.
    let late = claim();
    expire_marker(&server);
    assert_eq!(late.complete(HOUR).unwrap(), Completion::Late);
    assert!(marked(&server));

    // `remaining` uses the local clock.
    let brief = bets
        .claim("other", Duration::from_millis(1))
        .unwrap()
        .acquired()
        .unwrap();
    wait_until("the claim to expire", || brief.remaining().is_zero());
}

#[test]
fn invalid_ids_and_scopes_are_rejected_before_sending() {
    let stub = Stub::start(|_, _| StubResponse::Default).unwrap();
    let streams = open(&stub.url(), "orders", 1);
    for scope in ["", " ", "{a}", "a}", "a\n"] {
        let e = streams.idempotency(scope).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Argument, "{e}");
        assert!(e.to_string().contains("scope"), "{e}");
    }

    let bets = streams.idempotency("bets").unwrap();
    for (id, ttl) in [
        ("", HOUR),
        (&*"x".repeat(1025), HOUR),
        ("id", Duration::ZERO),
        ("id", Duration::from_micros(400)),
        ("id", Duration::MAX),
    ] {
        for e in [
            bets.try_begin(id, ttl).unwrap_err(),
            bets.claim(id, ttl).unwrap_err(),
        ] {
            assert_eq!(
                (e.kind(), e.outcome()),
                (ErrorKind::Argument, Outcome::NotApplied)
            );
            assert!(e.to_string().contains("re:dedupe:{bets}:"), "{e}");
        }
    }

    assert_eq!(stub.count("SET"), 0);
    let server = server();
    let claims = open(&server.url(), "orders", 1)
        .idempotency("bets")
        .unwrap();
    assert!(claims.try_begin(b"\0\xff{}\r\n", HOUR).unwrap());
    assert!(!claims.try_begin(b"\0\xff{}\r\n", HOUR).unwrap());
}

#[test]
fn lost_reply_reports_unknown_and_keeps_marker() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open(&relay.url(), "orders", 1);
    let bets = streams.idempotency("bets").unwrap();

    // Load the script into the server's cache.
    let warm = bets.claim("warm", HOUR).unwrap().acquired().unwrap();
    assert_eq!(warm.complete(HOUR).unwrap(), Completion::InTime);

    relay.fault_existing(Direction::Replies, Fault::Swallow);
    let other = bets.clone();
    let lost = thread::spawn(move || other.try_begin("id", HOUR));
    wait_until("the marker", || marked(&server));

    relay.close();
    let e = lost.join().unwrap().unwrap_err();
    assert_eq!(
        (e.operation(), e.outcome()),
        ("claim", Outcome::Unknown),
        "{e}"
    );
    assert_eq!(e.key(), Some(MARKER));
    assert!(
        !bets.try_begin("id", HOUR).unwrap(),
        "the marker was set despite the lost reply"
    );

    expire_marker(&server);
    let claim = bets.claim("id", HOUR).unwrap().acquired().unwrap();
    relay.fault_existing(Direction::Replies, Fault::Swallow);
    let done = thread::spawn(move || claim.complete(HOUR));
    wait_until("the claim to be completed", || {
        command_text(&server, &["GET", MARKER]) == "1"
    });

    // The retries fail too.
    relay.refuse_new(true).unwrap();
    relay.close();
    let e = done.join().unwrap().unwrap_err();
    assert_eq!(
        (e.operation(), e.outcome()),
        ("complete", Outcome::Unknown),
        "{e}"
    );
    assert!(marked(&server), "a completed claim must not be released");
}

#[test]
fn complete_is_retried_after_a_brief_outage() {
    use Completion::{InTime, Late};
    let error = |text: &str| StubResponse::Bytes(format!("-{text}\r\n").into_bytes());

    // Columns: the response to the first attempt, whether that is executed, the claim's TTL and the result.
    for (response, is_executed, ttl, expected) in [
        (StubResponse::Close, false, HOUR, InTime),
        (StubResponse::Close, true, HOUR, InTime),
        (StubResponse::Close, true, ms(1), Late),
        (StubResponse::Nothing, false, HOUR, InTime),
        (
            error("READONLY You can't write against a read only replica."),
            false,
            HOUR,
            InTime,
        ),
        (
            error("LOADING Redis is loading the dataset in memory"),
            false,
            HOUR,
            InTime,
        ),
        (
            error("BUSY Redis is busy running a script."),
            false,
            HOUR,
            InTime,
        ),
    ] {
        let server = server();
        let mut response = Some(response);
        let proxy = intercepting_proxy(&server, move |args, client| {
            let response =
                response.take_if(|_| is_command(args, "EVALSHA") && has_arg(args, MARKER))?;
            if is_executed {
                assert!(forward(client, args).int().is_some());
            }
            Some(response)
        });

        let claim = bets(&proxy.url())
            .claim("id", ttl)
            .unwrap()
            .acquired()
            .unwrap();
        if expected == Late {
            expire_marker(&server);
        }

        assert_eq!(claim.complete(HOUR).unwrap(), expected);
        assert_eq!(command_text(&server, &["GET", MARKER]), "1");
        assert_eq!(proxy.count("EVALSHA"), 2);
    }
}

#[test]
fn complete_is_late_after_a_lost_reply_if_the_server_has_lost_the_claim() {
    for is_claimed_again in [true, false] {
        let server = server();
        let mut response = Some(StubResponse::Close);
        let proxy = intercepting_proxy(&server, move |args, _| {
            response.take_if(|_| is_command(args, "EVALSHA") && has_arg(args, MARKER))
        });
        let claim = |url: &str| bets(url).claim("id", HOUR).unwrap().acquired().unwrap();

        let lost = claim(&proxy.url());
        expire_marker(&server);
        let other = is_claimed_again.then(|| claim(&server.url()));

        assert_eq!(lost.complete(HOUR).unwrap(), Completion::Late);
        if let Some(other) = other {
            assert_eq!(other.complete(HOUR).unwrap(), Completion::InTime);
        }
    }
}

#[test]
fn oom_rejects_new_claims_but_allows_complete_and_release() {
    let server = server();
    let bets = bets(&server.url());
    let [done, given_up] =
        ["done", "given up"].map(|id| bets.claim(id, HOUR).unwrap().acquired().unwrap());
    command_text(&server, &["CONFIG", "SET", "maxmemory", "1"]);

    let e = bets.claim("id", HOUR).unwrap_err();
    assert_eq!(
        (e.server_code(), e.outcome()),
        (Some("OOM"), Outcome::NotApplied),
        "{e}"
    );
    assert_eq!(done.complete(HOUR).unwrap(), Completion::InTime);
    assert!(given_up.release().unwrap());
}

#[test]
fn completing_without_script_permission_lists_required_acl() {
    let server = server();
    let rules = "ACL SETUSER u reset on >p ~* &* +@all -@scripting";
    command_text(&server, &rules.split(' ').collect::<Vec<_>>());
    let bets = bets(&format!("redis://u:p@127.0.0.1:{}", server.port()));
    assert!(bets.try_begin("simple", HOUR).unwrap());

    for end in [
        |c: Claim| c.complete(HOUR).map(drop),
        |c: Claim| c.release().map(drop),
    ] {
        let claim = bets.claim("id", HOUR).unwrap().acquired().unwrap();
        let e = end(claim).unwrap_err();
        assert_eq!(
            e.server_error_kind(),
            Some(ServerErrorKind::NoPermission),
            "{e}"
        );

        let text = e.to_string();
        assert!(
            text.contains("+evalsha") && text.contains("~re:dedupe:{bets}:*"),
            "{text}"
        );
        assert!(marked(&server));
        expire_marker(&server);
    }

    drop(bets.claim("id", HOUR).unwrap());
    let warnings = warned("re:dedupe:{bets}:id");
    assert!(
        warnings
            .iter()
            .any(|l| l.contains("event=claim_release_failed")),
        "{warnings:?}"
    );
}

#[test]
fn claim_of_a_crashed_process_blocks_the_message() {
    let server = server();
    let bets = bets(&server.url());
    let _abandoned = bets.claim("id", HOUR).unwrap();

    let handle = move |_: &Message<'_>| {
        if let ClaimResult::Acquired(claim) = bets.claim("id", HOUR)? {
            let _ = claim.complete(HOUR)?;
        }
        Ok(())
    };
    let mut consumer = testing::TestConsumer::new("bets", |c| c.handler(handle)).unwrap();
    let report = consumer.deliver(&testing::TestMessage::new("k", "T", ""));
    assert_eq!(report.disposition, testing::Disposition::Blocked);
}
