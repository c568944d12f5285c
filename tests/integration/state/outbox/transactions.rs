//! Outbox transactions: conditions, isolation and the outcome reported after each failure.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::TopicSettings,
    state::{Command, CommitResult, Committed, Condition, Outbox, Reply, Transaction},
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{
    harness::{Stub, StubResponse},
    *,
};

const STATE: &str = "re:{orders}:state:o1";

fn outbox(url: &str) -> Outbox {
    open(url, "orders", 1).outbox("orders").unwrap()
}

/// A transaction that sets the version in the state and publishes a message about it.
fn set_version(outbox: &Outbox, version: u64) -> Transaction {
    outbox
        .transaction()
        .command(Command::new("HSET").key(STATE).arg("version").arg(version))
        .send(&Record::new("Set", "B").key("o1"))
}

#[track_caller]
fn unwrap_committed(commit: Result<CommitResult>) -> Committed {
    commit.unwrap().committed().expect("the conditions hold")
}

#[track_caller]
fn assert_fails(commit: Result<CommitResult>, kind: ErrorKind, outcome: Outcome) -> Error {
    let e = commit.unwrap_err();
    assert_eq!((e.kind(), e.outcome()), (kind, outcome), "{e}");
    assert!(e.key().is_some() && e.endpoint().is_some(), "{e}");
    e
}

/// Asserts that [`set_version`] had no effect.
#[track_caller]
fn assert_not_applied(server: &PrivateServer) {
    assert_eq!(command_text(server, &["EXISTS", STATE]), "0");
    assert_eq!(stream_len(server, "orders", 0), 0);
}

#[test]
fn commit_applies_commands_and_messages_and_returns_replies() {
    let server = server();
    let streams = open(&server.url(), "orders", 4);
    let outbox = streams.outbox("orders").unwrap();
    let key = outbox.state_key("o1").unwrap();
    assert_eq!(key, STATE);

    let message = || {
        Record::new("OrderPaid", "naïve\0日本")
            .key("o1")
            .correlation_id("c")
            .header("n", "v")
    };
    let committed = unwrap_committed(
        outbox
            .transaction()
            .command(
                Command::new("HSET")
                    .key(&key)
                    .arg("n")
                    .arg(5)
                    .arg("s")
                    .arg("a b"),
            )
            .command(Command::new("HINCRBY").key(&key).arg("n").arg(-7))
            .command(Command::new("HGETALL").key(&key))
            .send(&message())
            .send(&Record::new("T", "0").partition(3))
            .commit(),
    );
    let text = |transaction: &str| Reply::Text(transaction.into());
    let all = [text("n"), text("-2"), text("s"), text("a b")];
    assert_eq!(
        committed.replies,
        [Reply::Int(2), Reply::Int(-2), Reply::Array(all.into())]
    );

    // The entry matches a direct publish.
    let published = streams
        .publisher("orders")
        .unwrap()
        .send_batch(&[message()]);
    let all: Vec<_> = (0..4).flat_map(|p| entries(&server, "orders", p)).collect();
    let (explicit, stored): (Vec<_>, Vec<_>) = all.iter().partition(|(_, f)| f[1] == "0");
    assert_eq!(explicit[0].0, committed.ids[1].to_string());

    let [(first, ours), (second, direct)] = &stored[..] else {
        panic!("{stored:?}");
    };
    assert_eq!(ours, direct);
    assert_eq!(*first, committed.ids[0].to_string());
    assert_eq!(*second, published[0].as_ref().unwrap().id.to_string());
    let counts = &streams.publish_stats()[0];
    assert_eq!(counts.stored.iter().sum::<u64>(), 3);
    assert_eq!((counts.refused, counts.unknown), (0, 0));
}

#[test]
fn commit_requires_all_conditions() {
    let server = server();
    server
        .command(&["HSET", STATE, "version", "7", "gone", ""])
        .unwrap();
    server.command(&["SET", "{orders}s", "text"]).unwrap();
    server
        .command(&["XADD", "{orders}x", "*", "a", "b"])
        .unwrap();
    let streams = open(&server.url(), "orders", 1);
    let outbox = streams.outbox("orders").unwrap();
    let mut stored = 0;

    let version = |test: fn(&Reply) -> bool| {
        Condition::check(Command::new("HGET").key(STATE).arg("version"), test)
    };
    for (conditions, holds) in [
        (vec![Condition::hash_equal(STATE, "version", 7)], true),
        (vec![Condition::hash_equal(STATE, "version", 8)], false),
        (vec![Condition::hash_equal(STATE, "none", "")], false),
        (vec![Condition::hash_not_equal(STATE, "version", 8)], true),
        (vec![Condition::hash_not_equal(STATE, "none", 8)], true),
        (vec![Condition::hash_not_equal(STATE, "version", 7)], false),
        (vec![Condition::hash_not_exists(STATE, "none")], true),
        (vec![Condition::hash_not_exists(STATE, "gone")], false),
        (vec![Condition::key_exists("{orders}s")], true),
        (vec![Condition::key_exists("{orders}no")], false),
        (vec![Condition::key_not_exists("{orders}no")], true),
        (vec![Condition::key_not_exists("{orders}s")], false),
        (vec![Condition::string_equal("{orders}s", "text")], true),
        (vec![Condition::string_equal("{orders}s", "Text")], false),
        (vec![Condition::string_equal("{orders}no", "")], false),
        (vec![Condition::stream_len("{orders}x", 1)], true),
        (vec![Condition::stream_len("{orders}x", 2)], false),
        (vec![Condition::stream_len("{orders}no", 0)], true),
        (vec![version(|r| r.int() > Some(6))], true),
        (vec![version(|r| r.int() > Some(7))], false),
        (
            vec![
                Condition::key_exists(STATE),
                Condition::stream_len("{orders}x", 1),
                version(|r| *r == Reply::Nil),
            ],
            false,
        ),
        (
            vec![
                Condition::key_exists(STATE),
                Condition::key_exists("{orders}s"),
            ],
            true,
        ),
    ] {
        let shown = format!("{conditions:?}");
        let set = Command::new("HINCRBY").key(STATE).arg("count").arg(1);
        let mut transaction = outbox.transaction().command(set);
        for condition in conditions {
            transaction = transaction.when(condition);
        }

        let commit = transaction.send(&Record::new("T", "B")).commit().unwrap();
        stored += i64::from(holds);
        assert_eq!(
            matches!(commit, CommitResult::Committed(_)),
            holds,
            "{shown}"
        );
        assert_eq!(stream_len(&server, "orders", 0), stored, "{shown}");
        assert_eq!(
            command_text(&server, &["HGET", STATE, "count"]),
            stored.to_string()
        );
    }

    assert_eq!(
        connections(&server, "streams-outbox").len(),
        1,
        "the connection is reused"
    );
    let counts = &streams.publish_stats()[0];
    assert_eq!(
        (counts.refused, counts.unknown),
        (0, 0),
        "a failed condition is not counted as an error"
    );
}

/// Starts a stub server with an existing topic. The closure handles all other commands.
fn topic_stub(mut answer: impl FnMut(&[Vec<u8>]) -> StubResponse + Send + 'static) -> Stub {
    Stub::start(move |args, _| match &args[0][..] {
        b"HMGET" => StubResponse::Reply(one_partition_metadata(args)),
        b"EXISTS" => StubResponse::Reply(testing::Reply::Int((args.len() == 2).into())),
        _ => answer(args),
    })
    .unwrap()
}

#[test]
fn invalid_transaction_is_rejected_before_sending() {
    let stub = topic_stub(|_| StubResponse::Default);
    let streams = open(&stub.url(), "orders", 1);
    let outbox = streams.outbox("orders").unwrap();
    let before = stub.count("HMGET");
    let message = || Record::new("T", "B");
    let with = |c: Command| outbox.transaction().command(c).send(&message());
    let when = |c: Condition| outbox.transaction().when(c).send(&message());

    for (transaction, expected) in [
        (outbox.transaction(), vec!["at least one message"]),
        (
            with(Command::new("SET").key("re:{other}:state:1").arg(1)),
            vec!["re:{other}:state:1", "orders", "other", "cannot span slots"],
        ),
        (
            with(Command::new("SET").key("plain").arg(1)),
            vec!["plain", "orders"],
        ),
        (
            with(Command::new("RENAME").key(STATE).key("{Orders}x")),
            vec!["{Orders}x"],
        ),
        (
            with(Command::new("SET").key("").arg(1)),
            vec!["SET", "empty"],
        ),
        (with(Command::new("exec")), vec!["EXEC"]),
        (with(Command::new("SUBSCRIBE").arg("c")), vec!["SUBSCRIBE"]),
        (when(Condition::key_exists("{x}")), vec!["{x}"]),
        (
            when(Condition::check(Command::new("GET").arg(STATE), |_| true)),
            vec!["GET", "Command::key"],
        ),
    ] {
        let shown = format!("{transaction:?}");
        let e = assert_fails(
            transaction.commit(),
            ErrorKind::Argument,
            Outcome::NotApplied,
        );
        for text in expected {
            assert!(e.to_string().contains(text), "{text} in {e} for {shown}");
        }
    }

    assert_eq!(stub.count("HMGET"), before, "nothing is sent");
    assert_fails(
        outbox.transaction().send(&message().partition(1)).commit(),
        ErrorKind::Argument,
        Outcome::NotApplied,
    );
    let small = settings(&stub.url(), "orders", 1).max_message_bytes(10);
    let small = Streams::open(small).unwrap().outbox("orders").unwrap();
    let large = Record::new("T", "more than ten bytes");
    assert_fails(
        small.transaction().send(&large).commit(),
        ErrorKind::TooLarge,
        Outcome::NotApplied,
    );

    for name in ["MULTI", "WATCH", "SET", "XADD"] {
        assert_eq!(stub.count(name), 0, "{name}");
    }
    assert!(outbox.state_key(" ").is_err());
    assert_eq!(
        streams.publish_stats()[0].refused,
        9,
        "messages are counted"
    );
}

#[test]
fn non_colocated_transaction_is_limited_to_one_partition() {
    let server = server();
    let topic = TopicSettings::default()
        .partitions(4)
        .co_locate_partitions(false);
    let settings = settings(&server.url(), "x", 1).with_topic("orders", topic);
    let outbox = Streams::open(settings).unwrap().outbox("orders").unwrap();
    let to = |p: u32| Record::new("T", "B").partition(p);
    let two = outbox.transaction().send(&to(0)).send(&to(1));
    let e = assert_fails(two.commit(), ErrorKind::Argument, Outcome::NotApplied);
    assert!(e.to_string().contains("co_locate_partitions=false"), "{e}");

    let key = outbox.state_key("o1").unwrap();
    let elsewhere = outbox
        .transaction()
        .command(Command::new("SET").key(&key).arg(1))
        .send(&to(0));
    let e = assert_fails(elsewhere.commit(), ErrorKind::Argument, Outcome::NotApplied);
    assert!(e.to_string().contains("re:s:orders:0"), "{e}");

    let committed = unwrap_committed(
        outbox
            .transaction()
            .command(Command::new("SET").key("{re:s:orders:2}:mine").arg(1))
            .send(&to(2))
            .send(&Record::new("T", "keyless ones follow"))
            .commit(),
    );
    assert_eq!(committed.ids.len(), 2);
    assert_eq!(command_text(&server, &["XLEN", "re:s:orders:2"]), "2");
}

#[test]
fn concurrent_write_fails_condition() {
    let server = Arc::new(server());
    let outbox = outbox(&server.url());
    server.command(&["HSET", STATE, "version", "1"]).unwrap();
    let other = Arc::clone(&server);

    // WATCH fires on any write, even of the same value.
    let interfere = move |reply: &Reply| {
        other.command(&["HSET", STATE, "version", "1"]).unwrap();
        reply.int() == Some(1)
    };

    let read = Command::new("HGET").key(STATE).arg("version");
    let commit = set_version(&outbox, 2)
        .when(Condition::check(read, interfere))
        .commit();
    assert_eq!(commit.unwrap(), CommitResult::ConditionFailed);
    assert_eq!(command_text(&server, &["HGET", STATE, "version"]), "1");
    assert_eq!(stream_len(&server, "orders", 0), 0);

    let unchanged = Condition::hash_equal(STATE, "version", 1);
    unwrap_committed(set_version(&outbox, 2).when(unchanged).commit());
    assert_eq!(connections(&server, "streams-outbox").len(), 1);
}

#[test]
fn concurrent_write_to_any_key_of_a_read_fails_condition() {
    let server = Arc::new(server());
    let outbox = outbox(&server.url());
    let keys = ["a", "b", "c"].map(|name| format!("{STATE}:{name}"));

    for written in &keys {
        let other = Arc::clone(&server);
        let key = written.clone();
        let interfere = move |_: &Reply| {
            run_command(&other, &["SET", &key, "1"]);
            true
        };

        let read = keys.iter().fold(Command::new("EXISTS"), Command::key);
        let commit = set_version(&outbox, 1)
            .when(Condition::check(read, interfere))
            .commit();
        assert_eq!(commit.unwrap(), CommitResult::ConditionFailed, "{written}");
        assert_not_applied(&server);
    }
}

#[test]
fn shared_outbox_loses_no_updates() {
    let server = server();
    let outbox = outbox(&server.url());
    let threads = 4;
    let each = 25;
    thread::scope(|s| {
        for _ in 0..threads {
            s.spawn(|| {
                let own = outbox.clone();
                let mut seen = 0;
                for _ in 0..each {
                    // Compare-and-set loop that tries successive versions.
                    loop {
                        let unchanged = if seen == 0 {
                            Condition::hash_not_exists(STATE, "version")
                        } else {
                            Condition::hash_equal(STATE, "version", seen)
                        };
                        let next = set_version(&own, seen + 1)
                            .when(unchanged)
                            .commit()
                            .unwrap();
                        seen += 1;

                        if next != CommitResult::ConditionFailed {
                            break;
                        }
                    }
                }
            });
        }
    });

    let total = threads * each;
    assert_eq!(
        command_text(&server, &["HGET", STATE, "version"]),
        total.to_string()
    );
    assert_eq!(stream_len(&server, "orders", 0), total);
}

#[test]
fn reader_never_sees_partial_transaction() {
    let server = server();
    let outbox = outbox(&server.url());
    let stop_flag = AtomicBool::new(false);
    let key = outbox.state_key("count").unwrap();
    thread::scope(|s| {
        let observer = s.spawn(|| {
            let mut client = server.client().unwrap();
            let mut reads = 0;
            while !stop_flag.load(Relaxed) {
                client.command(&["MULTI"]).unwrap();
                client.command(&["GET", &key]).unwrap();
                client.command(&["XLEN", "re:s:{orders}:0"]).unwrap();
                let seen = client.command(&["EXEC"]).unwrap();
                let [count, len] = seen.items() else {
                    panic!("{seen:?}")
                };
                assert_eq!(count.int().unwrap_or(0), len.int().unwrap());
                reads += 1;
            }

            reads
        });
        let end = StopOnDrop(&stop_flag);

        for n in 0..300 {
            let add = Command::new("INCR").key(&key);
            let mut transaction = outbox
                .transaction()
                .command(add)
                .send(&Record::new("T", "B"));
            if n > 0 {
                transaction = transaction.when(Condition::string_equal(&key, n));
            }
            unwrap_committed(transaction.commit());
        }

        drop(end);
        assert!(observer.join().unwrap() > 0);
    });
    assert_eq!(stream_len(&server, "orders", 0), 300);
}

#[test]
fn acl_denial_applies_nothing_and_names_command() {
    let server = server();

    for (denied, operation, expected) in [
        ("-multi", "MULTI: ", "multi"),
        ("-watch", "WATCH: ", "watch"),
        ("-hget", "HGET: ", "hget"),
        ("-hset", "command 0 of the transaction, HSET", "hset"),
        ("-hdel", "command 1 of the transaction, HDEL", "hdel"),
        ("-xadd", "command 2 of the transaction, XADD", "xadd"),
        ("-exec", "EXEC: ", "exec"),
    ] {
        let user = &denied[1..];
        let rule = [
            "ACL", "SETUSER", user, "reset", "on", ">pw", "~*", "&*", "+@all", denied,
        ];
        server.command(&rule).unwrap();

        let streams = Streams::open(
            Settings::default()
                .url(server.url())
                .username(user)
                .password("pw")
                .with_topic("orders", TopicSettings::default().partitions(1)),
        )
        .unwrap();

        let outbox = streams.outbox("orders").unwrap();
        let transaction = set_version(&outbox, 1)
            .command(Command::new("HDEL").key(STATE).arg("old"))
            .when(Condition::hash_not_equal(STATE, "version", 1));
        let e = assert_fails(transaction.commit(), ErrorKind::Server, Outcome::NotApplied);
        assert_eq!(
            e.server_error_kind(),
            Some(ServerErrorKind::NoPermission),
            "{e}"
        );
        assert!(!e.is_retryable(), "{e}");
        assert!(e.to_string().contains(expected), "{e}");
        assert!(
            e.to_string().contains(operation),
            "{e} should contain {operation}"
        );
        assert_not_applied(&server);
        assert_eq!(streams.publish_stats()[0].refused, 1);
    }
}

#[test]
fn oom_rejects_whole_transaction() {
    let server = server();
    let outbox = outbox(&server.url());
    unwrap_committed(set_version(&outbox, 1).commit());
    server
        .command(&["CONFIG", "SET", "maxmemory", "1"])
        .unwrap();

    for _ in 0..2 {
        let transaction = set_version(&outbox, 2).when(Condition::hash_equal(STATE, "version", 1));
        let e = assert_fails(transaction.commit(), ErrorKind::Server, Outcome::NotApplied);
        assert_eq!(
            e.server_error_kind(),
            Some(ServerErrorKind::OutOfMemory),
            "{e}"
        );
        assert!(e.is_retryable(), "{e}");
        assert!(
            e.to_string().contains("command 0 of the transaction, HSET"),
            "{e}"
        );
        assert_eq!(e.key(), Some(STATE));
    }
    assert_eq!(stream_len(&server, "orders", 0), 1);

    server
        .command(&["CONFIG", "SET", "maxmemory", "0"])
        .unwrap();
    unwrap_committed(
        set_version(&outbox, 2)
            .when(Condition::hash_equal(STATE, "version", 1))
            .commit(),
    );
    assert_eq!(connections(&server, "streams-outbox").len(), 1);
}

#[test]
fn runtime_error_in_exec_reports_partial_failure() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let outbox = streams.outbox("orders").unwrap();
    unwrap_committed(
        outbox
            .transaction()
            .send(&Record::new("T", "first"))
            .commit(),
    );

    server.command(&["SET", STATE, "a string"]).unwrap();
    let transaction = outbox
        .transaction()
        .command(Command::new("INCR").key("{orders}n"))
        .command(Command::new("HSET").key(STATE).arg("a").arg("secret"))
        .send(&Record::new("T", "1"))
        .send(&Record::new("T", "2"));
    let e = assert_fails(transaction.commit(), ErrorKind::Server, Outcome::Applied);
    assert_eq!(e.server_error_kind(), Some(ServerErrorKind::WrongType));
    assert_eq!((e.server_code(), e.key()), (Some("WRONGTYPE"), Some(STATE)));
    assert!(!e.is_retryable(), "{e}");

    let stored = entries(&server, "orders", 0);
    let partly = e.partial_failure().unwrap();
    assert_eq!(partly.command, 1);
    let ids: Vec<_> = partly
        .published
        .iter()
        .map(|id| id.unwrap().to_string())
        .collect();
    assert_eq!(ids, [&*stored[1].0, &*stored[2].0]);

    for expected in [
        "command 1",
        "HSET",
        "WRONGTYPE",
        &*ids[0],
        &*ids[1],
        "applied",
    ] {
        assert!(e.to_string().contains(expected), "{expected} in {e}");
    }
    assert!(!format!("{e} {e:?}").contains("secret"));

    // The stream key has the wrong type.
    server
        .command(&["SET", "re:s:{orders}:0", "a string"])
        .unwrap();
    let transaction = set_version(&outbox, 1).command(Command::new("DEL").key(STATE));
    let e = assert_fails(transaction.commit(), ErrorKind::Server, Outcome::Applied);
    assert_eq!(e.partial_failure().unwrap().command, 0);
    assert_eq!(e.partial_failure().unwrap().published, [None]);

    let alone = outbox.transaction().send(&Record::new("T", "B")).commit();
    let e = assert_fails(alone, ErrorKind::Server, Outcome::NotApplied);
    assert!(
        e.partial_failure().is_none() && e.key() == Some("re:s:{orders}:0"),
        "{e}"
    );

    let counts = &streams.publish_stats()[0];
    assert_eq!(
        (counts.stored[0], counts.refused, counts.unknown),
        (3, 2, 0)
    );

    // A condition on a key of the wrong type fails before any write.
    server.command(&["SET", STATE, "a string"]).unwrap();
    let transaction = set_version(&outbox, 1).when(Condition::hash_equal(STATE, "a", 1));
    let e = assert_fails(transaction.commit(), ErrorKind::Server, Outcome::NotApplied);
    assert_eq!(
        (e.server_error_kind(), e.key()),
        (Some(ServerErrorKind::WrongType), Some(STATE))
    );
    assert_eq!(connections(&server, "streams-outbox").len(), 1);
}

/// Returns an always-true condition that runs `act` between the two round trips.
fn between_round_trips(act: impl Fn() + Send + Sync + 'static) -> Condition {
    Condition::check(Command::new("EXISTS").key(STATE), move |_| {
        act();
        true
    })
}

#[test]
fn disconnect_before_exec_reports_not_applied() {
    let server = server();
    let relay = Arc::new(Relay::to(&server).unwrap());
    let outbox = outbox(&relay.url());
    unwrap_committed(outbox.transaction().send(&Record::new("T", "B")).commit());
    let r = Arc::clone(&relay);
    let cut = between_round_trips(move || {
        r.close();
        wait_until("the relay to have closed", || r.open() == 0);
    });
    let e = assert_fails(
        set_version(&outbox, 1).when(cut).commit(),
        ErrorKind::Io,
        Outcome::NotApplied,
    );
    assert!(e.is_retryable(), "{e}");
    assert_eq!(command_text(&server, &["EXISTS", STATE]), "0");
    assert_eq!(stream_len(&server, "orders", 0), 1);

    // The next commit reconnects.
    unwrap_committed(set_version(&outbox, 1).commit());

    // A disconnect while idle causes no error.
    relay.reset();
    unwrap_committed(set_version(&outbox, 2).commit());
}

#[test]
fn lost_exec_reply_reports_unknown() {
    let server = server();
    let relay = Arc::new(Relay::to(&server).unwrap());
    let streams =
        Streams::open(settings(&relay.url(), "orders", 1).publish_timeout(Duration::from_secs(2)))
            .unwrap();
    let outbox = streams.outbox("orders").unwrap();
    unwrap_committed(outbox.transaction().send(&Record::new("T", "B")).commit());

    let r = Arc::clone(&relay);
    let mute = between_round_trips(move || r.fault_existing(Direction::Replies, Fault::Swallow));
    let lost = thread::scope(|s| {
        let call = s.spawn(|| set_version(&outbox, 1).when(mute).commit());
        wait_until("the transaction to be applied", || {
            stream_len(&server, "orders", 0) == 2
        });
        relay.close();
        call.join().unwrap()
    });
    assert_fails(lost, ErrorKind::Io, Outcome::Unknown);
    assert_eq!(
        command_text(&server, &["HGET", STATE, "version"]),
        "1",
        "the state was written with the message"
    );

    // A delayed reply.
    let r = Arc::clone(&relay);
    let mute = between_round_trips(move || r.fault_existing(Direction::Replies, Fault::BlackHole));
    let start = Instant::now();
    let e = assert_fails(
        set_version(&outbox, 2).when(mute).commit(),
        ErrorKind::Timeout,
        Outcome::Unknown,
    );
    assert!(
        start.elapsed() < Duration::from_secs(2) + WAIT_TIMEOUT,
        "{e}"
    );
    relay.heal();

    // The late reply must not be matched to the next request.
    let after = unwrap_committed(outbox.transaction().send(&Record::new("T", "B")).commit());
    let stored = entries(&server, "orders", 0);
    assert_eq!(stored[stored.len() - 1].0, after.ids[0].to_string());
    assert_eq!(streams.publish_stats()[0].unknown, 2);
}

/// Commits a transaction that writes `n` to both the state and a message.
fn commit_number(outbox: &Outbox, n: u64) -> Result<CommitResult> {
    let body = n.to_string();
    let set = Command::new("HSET").key(STATE).arg(n).arg("");
    let transaction = outbox
        .transaction()
        .when(Condition::hash_not_exists(STATE, n));
    transaction
        .command(set)
        .send(&Record::new("T", &body))
        .commit()
}

/// The numbers in the state and those in messages, sorted.
fn numbers(server: &PrivateServer) -> [Vec<u64>; 2] {
    let state = server.command(&["HKEYS", STATE]).unwrap();
    let state = state.items().iter().map(|n| n.text().parse().unwrap());
    let messages = entries(server, "orders", 0);
    let messages = messages.iter().map(|(_, f)| f[1].parse().unwrap());
    let mut both = [state.collect::<Vec<_>>(), messages.collect()];
    for numbers in &mut both {
        numbers.sort_unstable();
    }
    both
}

/// Asserts that the state and the stream match each other and the reported outcomes.
#[track_caller]
fn assert_matches_outcomes(server: &PrivateServer, outcomes: &[(u64, Result<CommitResult>)]) {
    let [state, messages] = numbers(server);
    assert_eq!(state, messages);
    for (n, commit) in outcomes {
        let there = state.contains(n);
        match commit {
            Ok(commit) => assert_eq!(there, *commit != CommitResult::ConditionFailed, "{n}"),
            Err(e) if e.outcome() == Outcome::NotApplied => assert!(!there, "{n}: {e}"),
            Err(e) => assert_eq!(e.outcome(), Outcome::Unknown, "{n}: {e}"),
        }
    }
}

#[test]
fn disconnect_at_any_byte_keeps_state_and_stream_consistent() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let outbox = outbox(&relay.url());
    let mut outcomes = vec![];
    let mut kinds = [0; 3];
    let mut n = 0;
    for direction in [Direction::Requests, Direction::Replies] {
        for bytes in (0..400).step_by(3) {
            n += 1;
            outcomes.push((n, commit_number(&outbox, n)));
            relay.fault_existing(direction, Fault::CutAfter(bytes));
            n += 1;
            let cut = commit_number(&outbox, n);
            let kind = match &cut {
                Ok(_) => 0,
                Err(e) if e.outcome() == Outcome::NotApplied => 1,
                Err(_) => 2,
            };
            kinds[kind] += 1;
            outcomes.push((n, cut));
            relay.fault_existing(direction, Fault::Pass);
        }
    }

    assert_matches_outcomes(&server, &outcomes);
    let [committed, _, unknown] = kinds;
    assert!(committed > 10 && unknown > 10, "{kinds:?}");
}

#[test]
fn server_kill_keeps_state_and_stream_consistent() {
    let server = PrivateServer::builder()
        .aof(testing::Aof::Always)
        .start()
        .unwrap();
    let streams = open(&server.url(), "orders", 1);
    commit_number(&streams.outbox("orders").unwrap(), 0)
        .unwrap()
        .committed()
        .unwrap();

    let stop_flag = AtomicBool::new(false);
    let outcomes: Vec<_> = thread::scope(|s| {
        let end = StopOnDrop(&stop_flag);
        let writers: Vec<_> = (1..=3)
            .map(|w| {
                let outbox = streams.outbox("orders").unwrap();
                let stop_flag = &stop_flag;
                s.spawn(move || {
                    let numbers = (w * 1_000_000..).take_while(|_| !stop_flag.load(Relaxed));
                    numbers
                        .map(|n| (n, commit_number(&outbox, n)))
                        .collect::<Vec<_>>()
                })
            })
            .collect();

        for _ in 0..3 {
            let before = stream_len(&server, "orders", 0);
            wait_until("more to be written", || {
                stream_len(&server, "orders", 0) > before + 20
            });
            server.kill();
            server.restart().unwrap();
        }

        let before = stream_len(&server, "orders", 0);
        wait_until("commits to resume", || {
            stream_len(&server, "orders", 0) > before
        });

        drop(end);
        writers
            .into_iter()
            .flat_map(|w| w.join().unwrap())
            .collect()
    });
    assert_matches_outcomes(&server, &outcomes);
}

#[test]
fn readonly_error_closes_connection() {
    let server = server();
    let outbox = outbox(&server.url());
    unwrap_committed(set_version(&outbox, 1).commit());
    server.command(&["REPLICAOF", "127.0.0.1", "1"]).unwrap();
    let e = assert_fails(
        set_version(&outbox, 2).commit(),
        ErrorKind::Server,
        Outcome::NotApplied,
    );
    assert_eq!(
        e.server_error_kind(),
        Some(ServerErrorKind::ReadOnly),
        "{e}"
    );
    assert!(e.is_retryable(), "{e}");
    wait_until("the connection to be gone", || {
        connections(&server, "streams-outbox").is_empty()
    });

    server.command(&["REPLICAOF", "NO", "ONE"]).unwrap();
    unwrap_committed(set_version(&outbox, 2).commit());
    assert_eq!(stream_len(&server, "orders", 0), 2);
}

#[test]
fn disconnect_on_multi_is_retried_once() {
    let stub = topic_stub(|args| match &args[0][..] {
        b"MULTI" => StubResponse::Close,
        _ => StubResponse::Default,
    });
    let outbox = outbox(&stub.url());
    assert_fails(
        set_version(&outbox, 1).commit(),
        ErrorKind::Io,
        Outcome::NotApplied,
    );
    assert_eq!(
        (stub.count("MULTI"), stub.count("HSET"), stub.count("XADD")),
        (2, 0, 0)
    );
}

#[test]
fn missing_queued_reply_reports_unknown() {
    use testing::Reply::{Int, Status};

    let stub = topic_stub(|args| match &args[0][..] {
        b"MULTI" => StubResponse::Reply(Status("OK".into())),
        // Simulates a proxy that drops the MULTI state.
        b"HSET" => StubResponse::Reply(Int(1)),
        b"XADD" => StubResponse::Reply(testing::Reply::bulk("1-1")),
        _ => StubResponse::Default,
    });
    let outbox = outbox(&stub.url());
    let e = assert_fails(
        set_version(&outbox, 1).commit(),
        ErrorKind::Protocol,
        Outcome::Unknown,
    );
    assert!(e.to_string().contains("queue"), "{e}");
}

#[test]
fn panicking_condition_applies_nothing_and_closes_connection() {
    let server = server();
    let outbox = outbox(&server.url());
    let transaction = set_version(&outbox, 1).when(between_round_trips(|| panic!("on purpose")));
    assert!(catch_unwind(AssertUnwindSafe(|| transaction.commit())).is_err());
    assert_eq!(command_text(&server, &["EXISTS", STATE]), "0");
    wait_until("the connection to be gone", || {
        connections(&server, "streams-outbox").is_empty()
    });
    unwrap_committed(set_version(&outbox, 1).commit());
}

#[test]
fn waiting_for_connection_respects_timeout() {
    let server = server();
    let streams =
        Streams::open(settings(&server.url(), "orders", 1).publish_timeout(2 * SECOND)).unwrap();
    let outbox = streams.outbox("orders").unwrap();
    let (enter, entered) = mpsc::channel();
    let (leave, left) = mpsc::channel::<()>();
    let left = std::sync::Arc::new(std::sync::Mutex::new(left));
    let hold = || {
        let enter = enter.clone();
        let left = std::sync::Arc::clone(&left);
        between_round_trips(move || {
            enter.send(()).unwrap();
            let _ = left.lock().unwrap().recv();
        })
    };
    thread::scope(|s| {
        let slow = [(); 64].map(|()| {
            let call = s.spawn(|| set_version(&outbox, 1).when(hold()).commit());
            entered.recv_timeout(WAIT_TIMEOUT).unwrap();
            call
        });
        let e = assert_fails(
            set_version(&outbox, 2).commit(),
            ErrorKind::Timeout,
            Outcome::NotApplied,
        );
        assert!(e.to_string().contains("other callers"), "{e}");

        // Each outbox has its own limit.
        unwrap_committed(
            streams
                .outbox("orders")
                .unwrap()
                .transaction()
                .send(&Record::new("T", "B"))
                .commit(),
        );

        // A waiter continues when any one call ends.
        let waiter = s.spawn(|| set_version(&outbox, 2).commit());
        thread::sleep(SHORT);
        leave.send(()).unwrap();
        unwrap_committed(waiter.join().unwrap());
        drop(leave);

        // The first callers have also exceeded their deadlines.
        for call in slow {
            assert_fails(
                call.join().unwrap(),
                ErrorKind::Timeout,
                Outcome::NotApplied,
            );
        }
    });
}
