//! What a transaction contains, and when it commits.

use std::thread;

use streamlane::{
    admin::reset::ResetTo,
    config::{AclRole, Commit, Delivery, OnError},
    testing::{Disposition, TestConsumer, TestMessage},
    trace::Traceparent,
};

use super::*;
use crate::support::proxy::{RefusingProxy, is_command};
use crate::support::{
    cluster::single_node_cluster,
    harness::PrivateCluster,
    replication::{Replicated, wait_for_missing_replica},
};

#[test]
fn batch_commits_once_and_stores_nothing_per_message() {
    let server = server();
    let bank = Bank::open(&server.url());
    let trace = Traceparent::new([1; 16], [2; 8], 1);
    bank.order(&numbers(0..300));
    bank.streams.trace_with(move || Some(trace)).unwrap();

    let consumer = bank.start(|m, tx| {
        tx.command(Command::new("SET").key("any-slot").arg(m.body()))?;
        tx.send("audit", &Record::new("Seen", m.body()).partition(0))?;
        book(m, tx)
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
    bank.assert_booked(&numbers(0..300));
    assert_eq!(stored_bodies(&server, "audit", 0), numbers(0..300));
    assert!(
        entries(&server, "audit", 0)[0]
            .1
            .contains(&trace.to_string())
    );
    assert_eq!(command_text(&server, &["GET", "any-slot"]), "299");
    assert!(call_count(&server, "exec") < 60);
    assert!(command_int(&server, &["DBSIZE"]) < 30);
    let stats = bank.streams.publish_stats();
    assert_eq!(stats.iter().flat_map(|s| &s.stored).sum::<u64>(), 900);
}

#[test]
fn failed_call_contributes_nothing_and_its_replay_takes_effect_once() {
    let server = server();
    let bank = Bank::open(&server.url());
    bank.order(&[
        "a", "fail", "b", "panic", "c", "retry", "arity", "d", "large",
    ]);

    let builder = bank
        .builder()
        .on_error(OnError::DeadLetter)
        .retries(1)
        .retry_backoff(ms(1))
        .retry_backoff_max(ms(1));
    let builder = builder.transactional_handler(move |m, tx| {
        book(m, tx)?;
        match m.body() {
            b"fail" => Err("no".into()),
            b"panic" => panic!("out of ink"),
            b"retry" if m.attempt() == 1 => Err("not yet".into()),
            b"arity" => Ok(tx.command(Command::new("SET").key("k"))?),
            b"large" => Ok(tx.send("payments", &Record::new("T", vec![0; 64 << 20]))?),
            _ => Ok(()),
        }
    });
    let consumer = builder.start().unwrap();
    wait_for_dead_letters(&bank.streams, "orders", 4);
    let mut booked = vec!["a", "b", "c", "retry", "d"];
    bank.assert_booked(&booked);

    // The removal of the replays is lost, as in a crash after a commit.
    let _ = consumer.stop();
    let retries = "re:rt:{orders}:c";
    bank.replay(4);
    run_command(&server, &["COPY", retries, "replays"]);
    booked.extend(["fail", "panic", "arity", "large"]);

    for _ in 0..2 {
        bank.catch_up();
        bank.assert_booked(&booked);
        assert_eq!(command_int(&server, &["XLEN", retries]), 0);
        run_command(&server, &["COPY", "replays", retries, "REPLACE"]);
    }
}

#[test]
fn reads_see_earlier_messages_and_a_slow_partition_wins_a_hot_key() {
    let server = server();
    let orders = TopicSettings::default().partitions(3);
    let bank = Bank::with(Bank::settings(&server.url()).with_topic("orders", orders));
    let is_done = Switch::default();
    let calls = Seen::default();
    let done = is_done.clone();
    let attempts = calls.clone();
    publish_to(&bank.streams, "orders", 1, &["fast"; 20]);
    publish_to(&bank.streams, "orders", 2, &["fast"; 20]);

    let consumer = bank.start(move |m, tx| {
        attempts.push(m.attempt());
        let total = tx
            .read(&Command::new("GET").key("total"))?
            .int()
            .unwrap_or(0);
        tx.command(Command::new("SET").key("total").arg(total + 1))?;
        if m.body() == b"slow" {
            thread::sleep(ms(50));
            return book(m, tx);
        }
        if !done.is_on() {
            tx.send("orders", &Record::new("T", "fast").partition(m.partition()))?;
        }
        Ok(())
    });
    bank.order(&["slow"; 3]);
    bank.assert_booked(&["slow"; 3]);

    is_done.turn_on();
    let total = || {
        (0..3)
            .map(|p| stream_len(&server, "orders", p))
            .sum::<i64>()
    };
    wait_until("each message to be counted once", || {
        command_text(&server, &["GET", "total"]) == total().to_string()
    });
    assert!(calls.len() as u64 > total().unsigned_abs() && calls.all().iter().all(|n| *n == 1));
    assert!(consumer.partitions().iter().all(|p| p.failures == 0));
}

#[test]
fn failure_that_depends_on_an_outdated_read_uses_no_attempt() {
    let server = server();
    let bank = Bank::open(&server.url());
    let client = parking_lot::Mutex::new(server.client().unwrap());
    bank.order(&["a"]);
    let consumer = bank.start(move |m, tx| {
        if tx.read(&Command::new("GET").key("funds"))? == Reply::Nil {
            client.lock().command(&["SET", "funds", "1"])?;
            return Err("insufficient funds".into());
        }
        book(m, tx)
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
    bank.assert_booked(&["a"]);
}

#[test]
fn endless_conflicts_with_another_client_block_only_their_partition() {
    let server = server();
    let orders = TopicSettings::default().partitions(2);
    let bank = Bank::with(Bank::settings(&server.url()).with_topic("orders", orders));
    let client = parking_lot::Mutex::new(server.client().unwrap());
    let is_quiet = Switch::default();
    let quiet = is_quiet.clone();
    bank.order(&["hot"]);

    let _consumer = bank.start(move |m, tx| {
        if m.body() == b"hot" && !quiet.is_on() {
            tx.read(&Command::new("GET").key("hot"))?;
            client.lock().command(&["INCR", "hot"])?;
        }
        book(m, tx)
    });
    assert!(
        bank.wait_for_state(LaneState::Blocked)
            .contains("keeps changing")
    );

    publish_to(&bank.streams, "orders", 1, &["cold"]);
    bank.assert_booked(&["cold"]);
    is_quiet.turn_on();
    bank.assert_booked(&["cold", "hot"]);
}

#[test]
fn error_that_a_script_handles_does_not_stop_the_partition() {
    let server = server();
    let bank = Bank::open(&server.url());
    bank.order(&["a"]);
    let consumer = bank.start(|m, tx| {
        tx.command(Command::new("EVAL").arg("redis.pcall('GET')").arg(0))?;
        book(m, tx)
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
    bank.order(&["b"]);
    bank.catch_up();
    bank.assert_booked(&["a", "b"]);
}

#[test]
fn only_a_reset_or_deletion_repeats_effects() {
    let server = server();
    let bank = Bank::open(&server.url());
    let ids = bank.order(&["a", "b"]);
    let consumer = bank.start(book);
    bank.assert_booked(&["a", "b"]);

    bank.reset(ResetTo::Id(ids[0]));
    let mut booked = vec!["a", "b", "b"];
    bank.assert_booked(&booked);
    let _ = consumer.stop();

    let mut assert_adds = |added: &[&'static str]| {
        bank.catch_up();
        booked.extend(added);
        bank.assert_booked(&booked);
    };

    // A failover restores a reset marker that was applied.
    bank.reset(ResetTo::Start);
    let marker = command_text(&server, &["HGET", &positions_key("orders"), "__reset:0"]);
    assert_adds(&["a", "b"]);

    run_command(
        &server,
        &["HSET", &positions_key("orders"), "__reset:0", &marker],
    );
    assert_adds(&[]);

    bank.order(&["skipped"]);
    bank.reset(ResetTo::End);
    assert_adds(&[]);

    bank.order(&["plain"]);
    let plain = bank.builder().handler(|_| Ok(())).start().unwrap();
    plain.drain(WAIT_TIMEOUT).unwrap();
    assert_adds(&[]);

    run_command(
        &server,
        &["DEL", &positions_key("orders"), "re:p:{orders}:c:meta"],
    );
    assert_adds(&[]);

    let all = ["a", "b", "skipped", "plain"];
    bank.reset(ResetTo::Start);
    assert_adds(&all);

    let admin = bank.streams.admin();
    admin
        .delete_consumer("orders", "c")
        .discard()
        .repeat()
        .apply()
        .unwrap();
    assert!(!exists(&server, MARK));
    assert_adds(&all);

    run_command(&server, &["DEL", MARK]);
    let _consumer = bank.start(book);
    assert!(bank.wait_for_state(LaneState::Stopped).contains(MARK));
    bank.assert_booked(&booked);
}

#[test]
fn new_partitions_and_skipped_messages_move_the_mark() {
    let server = server();
    let bank = Bank::with(Settings::default().url(server.url()).topic_refresh(SHORT));
    let admin = bank.streams.admin();
    for topic in ["orders", "payments"] {
        admin
            .create(topic, TopicSettings::default().partitions(1))
            .unwrap();
    }

    let builder = bank.builder().filter(["Order"]).on_error(OnError::Discard);
    let builder = builder.transactional_handler(|m, tx| match m.body() {
        b"fail" => Err("no".into()),
        _ => book(m, tx),
    });
    let _consumer = builder.start().unwrap();
    admin.grow("orders", 2).apply().unwrap();

    for (message_type, body) in [("Order", "a"), ("Other", "b"), ("Order", "fail")] {
        let key = stream_key("orders", 1);
        let id = command_text(
            &server,
            &["XADD", &key, "*", "b", body, "t", message_type, "k", ""],
        );
        wait_until("the mark to move", || {
            command_text(&server, &["HGET", "re:hw:{orders}:c:1", "mark"]).starts_with(&id)
        });
    }
    bank.assert_booked(&["a"]);
}

#[test]
fn full_output_topic_blocks_unless_it_is_the_source() {
    let server = server();
    let small = TopicSettings::default().partitions(1).max_backlog(100);
    let settings = Bank::settings(&server.url()).with_topic("orders", small.clone());
    let bank = Bank::with(settings.with_topic("payments", small));
    bank.order(&["split"]);

    let consumer = bank.start(|m, tx| {
        if m.body() == b"split" {
            for n in numbers(0..300) {
                tx.send("orders", &Record::new("T", n))?;
            }
            return Ok(());
        }
        book(m, tx).map_err(|e| e.with_default_action(handler::Action::DeadLetter))
    });
    assert!(bank.wait_for_state(LaneState::Blocked).contains("payments"));
    let stored = stream_len(&server, "payments", 0);
    let position = consumer.partitions()[0].handled;
    assert!((100..250).contains(&stored) && position == stored.unsigned_abs() + 1);

    let reader = bank.streams.consumer("payments").name("reader");
    let _reader = reader
        .commit_interval(SOON)
        .handler(|_| Ok(()))
        .start()
        .unwrap();
    bank.assert_booked(&numbers(0..300));
}

#[test]
fn classify_hook_decides_only_the_failures_of_the_handler() {
    for cause in ["payments", "keeps changing"] {
        let server = server();
        let small = TopicSettings::default().partitions(1).max_backlog(100);
        let bank = Bank::with(Bank::settings(&server.url()).with_topic("payments", small));
        let bodies = numbers(0..if cause == "payments" { 250 } else { 2 });
        bank.order(&bodies);
        let failing = bank.order(&["fail"]);

        let client = parking_lot::Mutex::new(server.client().unwrap());
        let is_repaired = Switch::default();
        let repaired = is_repaired.clone();
        let classified = Seen::default();
        let seen = classified.clone();
        let builder = bank.builder().on_error(OnError::Discard);
        let builder = builder.classify(move |failure| {
            seen.push(failure.to_string());
            Some(handler::Action::DeadLetter)
        });
        let builder = builder.transactional_handler(move |m, tx| {
            if m.body() == b"fail" {
                return Err("no".into());
            }
            if cause == "keeps changing" && !repaired.is_on() {
                tx.read(&Command::new("GET").key("hot"))?;
                client.lock().command(&["INCR", "hot"])?;
            }
            book(m, tx).map_err(|e| e.with_default_action(handler::Action::Block))
        });
        let _consumer = builder.start().unwrap();
        assert!(bank.wait_for_state(LaneState::Blocked).contains(cause));

        is_repaired.turn_on();
        let reader = bank.streams.consumer("payments").name("reader");
        let _reader = reader
            .commit_interval(SOON)
            .handler(|_| Ok(()))
            .start()
            .unwrap();
        bank.assert_booked(&bodies);
        let letters = wait_for_dead_letters(&bank.streams, "orders", 1);
        assert_eq!(letters[0].first_id, failing[0]);
        assert!(classified.all().iter().all(|failure| failure == "no"));
    }
}

#[test]
fn commit_waits_for_the_replicas_of_an_output_topic() {
    let pair = Replicated::start();
    let durable = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let settings = Bank::settings(&pair.primary.url()).with_topic("audit", durable);
    let orders = settings.topic("orders").wait_for_replicas(0); // Only the commits wait.
    let settings = settings.with_topic("orders", orders);
    let bank = Bank::with(settings.publish_timeout(ms(500)));
    let consumer = bank.start(|m, tx| {
        tx.send("audit", &Record::new("Seen", ""))?;
        book(m, tx)
    });
    pair.stall();
    bank.order(&["a"]);
    assert!(bank.wait_for_state(LaneState::Blocked).contains("replicas"));

    bank.order(&["b"]);
    thread::sleep(3 * SECOND);
    bank.assert_booked(&["a"]);

    // Retention follows the position.
    let _ = consumer.stop();
    assert_eq!(
        stored_position(&pair.primary, "orders", "c", 0),
        Some(StreamId::MIN)
    );

    pair.catch_up();
    bank.catch_up();
    bank.assert_booked(&["a", "b"]);
}

#[test]
fn commit_waits_for_the_replica_and_then_for_the_disks() {
    let pair = Replicated::start_with(|server| server.aof(testing::Aof::Always));
    let server = &pair.primary;
    if !has_waitaof(server) {
        return;
    }
    let durable = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let settings = Bank::settings(&server.url()).publish_timeout(2 * SECOND);
    let orders = settings.topic("orders").wait_for_replicas(0); // Only the commits wait.
    let settings = settings.with_topic("orders", orders);
    let bank = Bank::with(settings.with_topic("payments", durable.wait_for_fsync(true)));

    run_command(server, &["ACL", "SETUSER", "default", "-wait"]);
    let consumer = bank.start(book);
    bank.order(&["a"]);
    let reason = bank.wait_for_state(LaneState::Blocked);
    assert!(reason.contains(" +wait +waitaof "), "{reason}");
    assert_eq!(stream_len(server, "payments", 0), 0);

    run_command(server, &["ACL", "SETUSER", "default", "+wait"]);
    bank.assert_booked(&["a"]);
    wait_until("a commit with one wait of each kind", || {
        run_command(server, &["CONFIG", "RESETSTAT"]);
        let id = bank.order(&["b"])[0];
        wait_until("the commit", || {
            stored_position(server, "orders", "c", 0) == Some(id)
        });
        wait_counts(server) == [1, 1]
    });

    run_command(&pair.replica, &["CONFIG", "SET", "appendonly", "no"]);
    bank.order(&["c"]);
    wait_for_missing_replica(&bank.streams);
    drop(consumer);
}

#[test]
fn consumer_is_ready_without_a_replica_but_not_without_the_primary() {
    let server = server();
    let durable = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let settings = Bank::settings(&server.url()).with_topic("payments", durable);
    let bank = Bank::with(settings.publish_timeout(ms(500)));
    let _consumer = bank.start(book);
    bank.order(&["a"]);
    wait_for_missing_replica(&bank.streams);

    server.pause().unwrap();
    wait_until("the outage", || !bank.streams.health().is_ready());

    server.resume().unwrap();
    wait_until("readiness", || bank.streams.health().is_ready());
}

#[test]
fn denied_command_blocks_and_the_documented_rules_suffice() {
    for prefix in ["re:", "{bank}:"] {
        let server = server();
        let open = |url: &str| Bank::with(Bank::settings(url).key_prefix(prefix));
        open(&server.url()).order(&["a", "fail"]);
        let mut rules = vec!["on".to_owned(), ">pw".into(), "~re:topics".into()];
        for topic in ["orders", "payments"] {
            rules.extend([format!("~re:*{{{topic}}}*"), format!("~re:s:{topic}:0")]);
        }

        rules.push("~re:kv:{balances}:*".into());
        let roles = [
            AclRole::OrderedConsumer,
            AclRole::FieldExpiry,
            AclRole::Publisher,
            AclRole::TransactionalHandler,
        ];
        rules.extend(
            roles
                .iter()
                .flat_map(|r| r.commands())
                .map(|c| format!("+{c}")),
        );

        for rule in &rules {
            // Older servers lack field expiry.
            let _ = server.command(&[
                "ACL",
                "SETUSER",
                "app",
                &rule.replace("~re:", &format!("~{prefix}")),
            ]);
        }

        let url = server.tcp_url().replace("://", "://app:pw@");
        let bank = open(&url);
        let _consumer = bank.start(|m, tx| {
            if m.body() == b"fail" {
                return Err("no".into());
            }
            let balance = tx.get(BALANCES, "ann")?.unwrap_or(0);
            tx.set(BALANCES, "ann", &balance)?;
            book(m, tx)
        });
        assert!(bank.wait_for_state(LaneState::Blocked).contains("hincrby"));

        run_command(&server, &["ACL", "SETUSER", "app", "+hincrby"]);
        let admin = open(&server.url());
        wait_for_dead_letters(&admin.streams, "orders", 1);
        admin.assert_booked(&["a"]);
    }
}

#[test]
fn unsupported_combinations_are_refused_with_the_reason() {
    type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;

    let server = server();
    let bank = Bank::open(&server.url());
    bank.order(&["a"]);
    let errors = Seen::default();
    let seen = errors.clone();
    let consumer = bank.start(move |m, tx| {
        let record = Record::new("T", "");
        let results = [
            tx.send("payments", &record.dedupe("id", HOUR)),
            tx.command(Command::new("EXEC")),
            tx.read(&Command::new("INCR").key(COUNTS)).map(drop),
        ];
        seen.push(results.map(|result| result.unwrap_err().kind()));
        book(m, tx)
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(errors.all(), [[ErrorKind::Argument; 3]]);
    bank.assert_booked(&["a"]);

    let cases: [(Configure, &str); 4] = [
        (|b| b.delivery(Delivery::WorkQueue), "ordered delivery"),
        (|b| b.delivery(Delivery::LeasedQueue), "ordered delivery"),
        (|b| b.concurrency(2), "concurrency to be unset"),
        (|b| b.commit(Commit::Never), "committed positions"),
    ];
    for (configure, reason) in cases {
        let builder = configure(bank.builder()).transactional_handler(book);
        let e = builder.start().unwrap_err();
        assert!(
            e.kind() == ErrorKind::Config && e.to_string().contains(reason),
            "{e}"
        );
    }

    let reader = bank.streams.reader("orders");
    let started = reader.transactional_handler(book).start();
    assert!(started.unwrap_err().to_string().contains("live reader"));
    let builder = bank.builder().transactional_handler(book);
    assert_eq!(
        builder.start_polling().unwrap_err().kind(),
        ErrorKind::Config
    );
}

#[test]
fn anything_in_another_slot_blocks_or_is_refused() {
    type Call = fn(&mut HandlerTransaction<'_>) -> streamlane::Result<()>;

    let server = single_node_cluster();
    let settings = Bank::settings(&server.tcp_url());
    let bank = Bank::with(settings.clone());
    bank.order(&["a"]);

    let remedy = "a new prefix starts empty";
    let calls: [(Call, &str); 6] = [
        (|tx| tx.get(BALANCES, "ann").map(drop), remedy),
        (|tx| tx.delete(BALANCES, "ann"), remedy),
        (|tx| tx.send("payments", &Record::new("T", "")), remedy),
        (|tx| tx.command(Command::new("DEL").key("other")), remedy),
        (
            |tx| tx.read(&Command::new("GET").key("other")).map(drop),
            remedy,
        ),
        (
            |tx| tx.command(Command::new("DEL").arg("other")),
            "CROSSSLOT",
        ),
    ];
    for (call, expected) in calls {
        let _consumer = bank.start(move |_, tx| call(tx).or_dead_letter());
        let reason = bank.wait_for_state(LaneState::Blocked);
        assert!(reason.contains(expected), "{reason}");
    }
    assert!(read_dead_letters(&bank.streams, "orders").is_empty());

    let spread = TopicSettings::default().co_locate_partitions(false);
    let existing = TopicSettings::default().stream_keys(["{a}:events"]);
    for topic in [spread, existing] {
        let settings = settings.clone().with_topic("source", topic);
        let streams = Streams::open(settings.clone()).unwrap();
        let builder = streams.consumer("source").name("c");
        let e = builder.transactional_handler(book).start().unwrap_err();
        assert!(e.to_string().contains("one hash slot"), "{e}");
        assert!(!exists(&server, "re:c:{source}"), "it must not register");
        let e = settings.key_prefix("{b}:").check().unwrap_err();
        assert!(e.to_string().contains("key_prefix"), "{e}");
    }
}

#[test]
fn sharded_server_that_appears_standalone_blocks_with_a_hint_about_the_prefix() {
    type Call = fn(&mut HandlerTransaction<'_>) -> streamlane::Result<()>;

    // The proxy replies to `HELLO` itself.
    let server = single_node_cluster();
    let proxy = RefusingProxy::start(&server, |args, _| is_command(args, "CLUSTER"));
    let bank = Bank::open(&proxy.url());
    bank.order(&["a"]);

    let calls: [Call; 3] = [
        |tx| tx.delete(BALANCES, "ann"),
        |tx| tx.send("payments", &Record::new("T", "")),
        |tx| tx.read(&Command::new("MGET").key("a").key("b")).map(drop),
    ];
    for call in calls {
        let _consumer = bank.start(move |_, tx| Ok(call(tx)?));
        let reason = bank.wait_for_state(LaneState::Blocked);
        assert!(reason.contains("CROSSSLOT"), "{reason}");
        assert!(reason.contains("hash tag into key_prefix"), "{reason}");
    }
}

#[test]
fn hash_tag_in_the_prefix_puts_all_topics_into_one_slot() {
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let orders = TopicSettings::default()
        .partitions(1)
        .claim_check_above(1024);
    let settings = Bank::settings(&cluster.url()).with_topic("orders", orders);
    let bank = Bank::with(settings.key_prefix("app:{bank}:"));
    let admin = bank.streams.admin();
    let large = "x".repeat(2000);
    bank.order(&["a", "fail", &large]);

    let consumer = bank.start(|m, tx| match m.body() {
        b"fail" if m.replay_id().is_none() => Err("no".into()),
        _ => {
            book(m, tx)?;
            tx.send("audit", &Record::new("Seen", ""))?;
            Ok(())
        }
    });
    bank.assert_booked(&["a", &large]);

    bank.replay(1);
    bank.assert_booked(&["a", &large, "fail"]);
    let _ = consumer.stop();

    let recent = admin.recent("orders", 3).unwrap();
    assert!(recent.iter().any(|entry| entry.body() == large.as_bytes()));
    bank.read(&Command::new("DEL").key("app:{bank}:topics"));
    assert_eq!(admin.adopt().unwrap(), ["audit", "orders", "payments"]);
    assert_eq!(admin.consumers("orders").unwrap(), ["c"]);

    admin.delete("orders").discard().force().apply().unwrap();
    let mark = Command::new("EXISTS").key("app:{bank}:hw:{orders}:c:0");
    assert_eq!(bank.read(&mark), Reply::Int(0));
}

#[test]
fn test_consumer_records_the_effects_of_successful_calls() {
    let limit = |account: &[u8]| Command::new("GET").key(account);
    let mut consumer = TestConsumer::new("orders", |builder| {
        builder.transactional_handler(move |m, tx| {
            book(m, tx)?;
            tx.read(&limit(m.body()))?.int().ok_or("no limit")?;
            Ok(())
        })
    })
    .unwrap();
    consumer.set_reply(&limit(b"ann"), Reply::Int(5));
    consumer.set_reply(&limit(b"bob"), Reply::Nil);

    let reports = ["bob", "ann", "eve"].map(|b| consumer.deliver(&TestMessage::new("k", "T", b)));
    assert_eq!(reports[1].disposition, Disposition::Processed);
    assert!(
        reports[0].errors[0].contains("no limit") && reports[2].errors[0].contains("set_reply")
    );
    assert_eq!(consumer.commands(), [format!("HINCRBY {COUNTS} ann 1")]);
    let published = consumer.published("payments");
    let bodies: Vec<_> = published.iter().map(|m| m.message().body()).collect();
    assert_eq!(bodies, [b"ann"]);
}

#[test]
fn reads_see_earlier_writes_to_keys_that_are_passed_as_arguments() {
    for is_read_as_argument in [false, true] {
        let server = server();
        let bank = Bank::open(&server.url());
        bank.order(&numbers(0..20));
        let consumer = bank.start(move |m, tx| {
            let read = Command::new("MGET").key("unused");
            let write = Command::new("MSET").key("last").arg(m.body());
            let (read, write) = if is_read_as_argument {
                (read.arg("total"), write.key("total"))
            } else {
                (read.key("total"), write.arg("total"))
            };
            let total = tx.read(&read)?.items()[1].int().unwrap_or(0);
            Ok(tx.command(write.arg(total + 1))?)
        });
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(command_text(&server, &["GET", "total"]), "20");
    }
}

#[test]
fn marks_that_were_recreated_while_running_are_deleted_with_the_consumer() {
    let server = server();
    let bank = Bank::open(&server.url());
    bank.order(&["lost"]);
    let consumer = bank.start(book);
    bank.assert_booked(&["lost"]);

    server.kill();
    server.restart().unwrap();
    let bank = Bank::open(&server.url());
    bank.order(&["a"]);
    bank.assert_booked(&["a"]);

    let _ = consumer.stop();
    let admin = bank.streams.admin();
    admin
        .delete_consumer("orders", "c")
        .discard()
        .repeat()
        .apply()
        .unwrap();
    bank.catch_up();
    bank.assert_booked(&["a", "a"]);
}
