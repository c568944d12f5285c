//! The outbox commits in one round trip, inside a `MULTI` that the previous commit has opened.

use std::{thread, time::Duration};

use streamlane::{
    config::TopicSettings,
    state::{Command, CommitResult, Condition, Outbox, Reply},
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{replication::*, round_trips::RoundTrips, *};

const COUNT: &str = "re:{orders}:state:count";

fn outbox(url: &str) -> Outbox {
    open(url, "orders", 1).outbox("orders").unwrap()
}

fn commit(outbox: &Outbox) -> Result<CommitResult> {
    let transaction = outbox.transaction().send(&Record::new("T", "B"));
    let increment = Command::new("INCR").key(COUNT);
    transaction.command(increment).commit()
}

/// Returns the number of commits, which must be the same in the state and the stream.
#[track_caller]
fn commits(server: &PrivateServer) -> i64 {
    let count = command_int(server, &["INCRBY", COUNT, "0"]);
    assert_eq!(stream_len(server, "orders", 0), count);
    count
}

/// Commits until the connection stays inside a `MULTI`.
fn open_multi(server: &PrivateServer, outbox: &Outbox) {
    wait_until("an open MULTI", || {
        assert!(commit(outbox).is_ok() && commit(outbox).is_ok());
        command_text(server, &["CLIENT", "LIST"]).contains("multi=0")
    });
}

#[test]
fn busy_outbox_needs_one_round_trip_and_still_reads() {
    let server = server();
    let relay = RoundTrips::to(&server);
    let outbox = outbox(relay.url());
    let sent_with = |text: &str| {
        let trips = relay.of("streams-outbox");
        trips.iter().filter(|trip| trip.contains(text)).count()
    };

    wait_until("ten commits in ten round trips", || {
        let before = sent_with("");
        assert!((0..10).all(|_| commit(&outbox).is_ok()));
        sent_with("") == before + 10
    });

    let count = Reply::Text(commits(&server).to_string().into());
    assert_eq!(outbox.read(&Command::new("GET").key(COUNT)).unwrap(), count);

    open_multi(&server, &outbox);
    let missing = outbox.transaction().when(Condition::key_not_exists(COUNT));
    assert_eq!(missing.commit().unwrap(), CommitResult::ConditionFailed);
    commits(&server);
}

/// If `MULTI` were pipelined with the commands, `INCR` would take effect alone.
#[test]
fn permissions_revoked_on_a_live_connection_apply_nothing() {
    let server = server();
    let outbox = outbox(&server.url());
    for rules in [
        ["-multi", "-xadd"],
        ["-multi", "-exec"],
        ["-exec", "-discard"],
    ] {
        open_multi(&server, &outbox);
        let before = commits(&server);
        run_command(&server, &["ACL", "SETUSER", "default", rules[0], rules[1]]);
        for _ in 0..3 {
            let e = commit(&outbox).unwrap_err();
            assert_eq!(e.outcome(), Outcome::NotApplied, "{rules:?}: {e}");
        }

        run_command(&server, &["ACL", "SETUSER", "default", "+@all"]);
        assert_eq!(commits(&server), before, "{rules:?}");
    }

    open_multi(&server, &outbox);
    run_command(&server, &["ACL", "SETUSER", "default", "-discard"]);
    let exists = outbox.read(&Command::new("EXISTS").key(COUNT));
    assert_eq!(exists.unwrap(), Reply::Int(1));
}

#[test]
fn server_that_starts_to_refuse_writes_applies_nothing() {
    let server = server();
    let streams = open_with_timeout(&server.url(), "orders", Duration::from_secs(1));
    let outbox = streams.outbox("orders").unwrap();
    let run = |command: &str| run_command(&server, &command.split(' ').collect::<Vec<_>>());
    let assert_refused = |code| {
        let e = commit(&outbox).unwrap_err();
        let refusal = (e.outcome(), e.server_code());
        assert_eq!(refusal, (Outcome::NotApplied, Some(code)), "{e}");
    };

    for (code, refuse, accept) in [
        ("OOM", "CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
        ("READONLY", "REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE"),
    ] {
        open_multi(&server, &outbox);
        let before = commits(&server);
        run(refuse);
        assert_refused(code);
        run(accept);
        assert_eq!(commits(&server), before, "{code}");
    }

    run("CONFIG SET busy-reply-threshold 1");
    open_multi(&server, &outbox);
    let before = commits(&server);
    thread::scope(|s| {
        s.spawn(|| server.command(&["EVAL", "while true do end", "0"]));
        wait_until("BUSY", || server.command(&["PING"]).is_err());
        assert_refused("BUSY");
        run("SCRIPT KILL");
    });
    assert_eq!(commits(&server), before);
}

#[test]
fn dead_connection_is_replaced_before_the_commands_are_sent() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let outbox = outbox(&relay.url());

    open_multi(&server, &outbox);
    let before = commits(&server);
    // The client cannot see this fault until it sends, so a connection that was idle must start with a round trip.
    relay.fault_existing(Direction::Requests, Fault::CutAfter(0));
    thread::sleep(Duration::from_millis(150));
    assert!(commit(&outbox).is_ok());
    assert_eq!(commits(&server), before + 1);
}

#[test]
fn cut_at_any_byte_has_a_true_outcome() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let outbox = outbox(&relay.url());
    for (direction, end) in [(Direction::Requests, 200), (Direction::Replies, 70)] {
        for bytes in (0..end).step_by(4) {
            open_multi(&server, &outbox);
            let before = commits(&server);
            relay.fault_existing(direction, Fault::CutAfter(bytes));
            let outcome = commit(&outbox).map_or_else(|e| e.outcome(), |_| Outcome::Applied);
            relay.fault_existing(direction, Fault::Pass);
            wait_until("the server to see the cut", || {
                outcome != Outcome::Unknown || connections(&server, "streams-outbox").is_empty()
            });

            let added = commits(&server) - before;
            let is_true = match outcome {
                Outcome::Applied => added == 1,
                Outcome::NotApplied => added == 0,
                Outcome::Unknown => added <= 1,
            };
            assert!(is_true, "{direction:?} {bytes}: {outcome:?}, {added}");
        }
    }
}

/// Inside the open `MULTI`, a repeated `WAIT` would only be queued.
#[test]
fn wait_for_a_stalled_replica_is_repeated_outside_the_next_transaction() {
    let pair = Replicated::start();
    let topic = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let streams = open_with_topic(&pair.primary.url(), "orders", topic);
    let outbox = streams.outbox("orders").unwrap();

    open_multi(&pair.primary, &outbox);
    let before = call_count(&pair.primary, "discard");
    pair.stall();
    thread::scope(|s| {
        let call = s.spawn(|| commit(&outbox));
        wait_until("the second wait", || {
            call_count(&pair.primary, "discard") > before
        });
        assert!(!call.is_finished());
        pair.resume();
        assert!(call.join().unwrap().is_ok());
    });
    let stored = stream_len(&pair.replica, "orders", 0);
    assert_eq!(stored, commits(&pair.primary));
}

#[test]
fn commit_that_needs_a_barrier_opens_no_next_transaction() {
    let pair = Replicated::start();
    let topic = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let streams = open_with_topic(&pair.primary.url(), "orders", topic);
    let outbox = streams.outbox("orders").unwrap();
    for _ in 0..10 {
        let increment = Command::new("INCR").key(COUNT);
        let commit = outbox.transaction().command(increment).commit();
        assert!(commit.unwrap().committed().is_some());
    }
    assert_eq!(call_count(&pair.primary, "discard"), 0);
}

#[test]
fn large_commit_that_is_cut_off_is_repeated() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let outbox = open_with_timeout(&relay.url(), "orders", WAIT_TIMEOUT)
        .outbox("orders")
        .unwrap();
    let large = outbox
        .transaction()
        .send(&Record::new("T", vec![0; 30 << 20]));
    let large = large.command(Command::new("INCR").key(COUNT));
    open_multi(&server, &outbox);

    relay.fault_existing(Direction::Requests, Fault::CutAfter(100_000));
    assert!(large.commit().unwrap().committed().is_some());
    commits(&server);
}
